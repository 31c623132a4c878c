//! Parses a Java properties file.

use serde_json::{Map, Value};

use crate::config::normalize;

/// Parses the file. If a name occurs twice, the last value applies.
pub(super) fn parse(text: &str) -> Result<Map<String, Value>, String> {
    let mut options = Map::new();
    let mut lines = text.lines().map(str::trim_start).zip(1..);
    while let Some((first, number)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut line = String::new();
        let mut part = first;
        while part.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1 {
            line.push_str(&part[..part.len() - 1]);
            part = lines.next().map_or("", |(next, _)| next);
        }
        line.push_str(part);
        let (name, value) = split(&line);
        let unescaped = |text| unescape(text).ok_or_else(|| format!("line {number} has an invalid \\u escape"));
        let (name, value) = (unescaped(name)?, unescaped(value)?);
        if name.ends_with(super::CLASS) && normalize::quoted(normalize::trim(&value)).is_some() {
            return Err(format!(
                "line {number} has quotes around its value; a properties file needs none, and keeps them"
            ));
        }
        // A variable in an environment file can have quotes around its value. Those of a property belong to the value.
        let is_variable = !name.contains(char::is_lowercase);
        options.insert(name, if is_variable { normalize::clean(&value) } else { normalize::trim(&value) }.into());
    }
    Ok(options)
}

/// Splits a line into its name and value at the first unescaped `=`, `:` or whitespace.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let ends_name = |character: char| {
        let ends = !is_escaped && matches!(character, '=' | ':' | ' ' | '\t');
        is_escaped = !is_escaped && character == '\\';
        ends
    };
    let (name, rest) = line.split_at(line.find(ends_name).unwrap_or(line.len()));
    let rest = rest.trim_start();
    (name, rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start())
}

fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::new();
    let mut characters = text.chars();
    while let Some(mut character) = characters.next() {
        if character == '\\' {
            character = match characters.next().unwrap_or('\\') {
                'u' => {
                    units.push(u16::from_str_radix(&characters.by_ref().take(4).collect::<String>(), 16).ok()?);
                    continue;
                }
                't' => '\t',
                'n' => '\n',
                'r' => '\r',
                'f' => '\u{c}',
                other => other,
            };
        }
        units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

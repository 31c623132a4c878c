//! Repairs characters that editors and chat programs introduce into TOML, and recognizes files in other formats.

/// Replaces unusual whitespace and typographic quotes with plain ones, and INI comments with TOML comments. Quoted text
/// and line numbers stay unchanged.
pub(crate) fn tidied(text: &str) -> String {
    let mut tidied = String::with_capacity(text.len());
    // Classic Mac OS ends lines with a carriage return.
    let text = if text.contains('\n') { text.to_owned() } else { text.replace('\r', "\n") };
    for line in text.split_inclusive('\n') {
        let (start, rest) = line.split_at(line.len() - line.trim_start().len());
        let rest = rest.strip_prefix(';').map_or_else(|| rest.to_owned(), |comment| format!("#{comment}"));
        let mut quote = None;
        for character in start.chars().chain(rest.chars()) {
            let plain = match character {
                _ if quote.is_some() && !matches!(character, '“' | '”' | '„' | '‘' | '’') => character,
                '“' | '”' | '„' => '"',
                '‘' | '’' => '\'',
                '\n' | '\r' | '\t' => character,
                _ if character.is_whitespace() || character.is_control() || character == '\u{feff}' => ' ',
                _ => character,
            };
            match quote {
                None if matches!(plain, '"' | '\'') => quote = Some(plain),
                Some(open) if open == plain => quote = None,
                _ => {}
            }
            tidied.push(plain);
        }
    }
    tidied
}

/// Returns the name of the format if the text looks like JSON or YAML.
pub(crate) fn other_format(text: &str) -> Option<&'static str> {
    let line = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with(['#', ';']))?;
    let name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "_-.\"'".contains(c));
    match line.split_once(':') {
        _ if line.starts_with('{') => Some("JSON"),
        _ if line == "---" => Some("YAML"),
        Some((key, value)) if name(key) && (value.is_empty() || value.starts_with(' ')) => Some("YAML"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_and_quotes_are_normalized_outside_of_strings() {
        assert_eq!(tidied("a\u{a0}=\u{a0}\"b\u{a0}c\"\r\n\u{1a}"), "a = \"b\u{a0}c\"\r\n ");
        assert_eq!(tidied("a = 1\rb = 2\r"), "a = 1\nb = 2\n");
        assert_eq!(tidied("; note\n  ;x\na = “b”"), "# note\n  #x\na = \"b\"");
    }

    #[test]
    fn a_format_other_than_toml_is_identified() {
        for (text, format) in [
            ("{\"a\": 1}", Some("JSON")),
            ("# x\npostgres:\n  slot: a", Some("YAML")),
            ("slot: a", Some("YAML")),
            ("slot = a", None),
            ("[a]\nb", None),
        ] {
            assert_eq!(other_format(text), format, "{text}");
        }
    }
}

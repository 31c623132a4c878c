//! Parses YAML with limits on its depth and on the expansion of aliases. Every scalar remains a string, as Kafka
//! Connect receives it.

use std::collections::HashMap;

use serde_json::{Map, Value};
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle;

use crate::config::redact;

const DEPTH_MAX: usize = 64;
/// The maximum total size of the values that anchors and aliases copy.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// Returns the documents of `text`.
pub(super) fn parse(text: &str) -> Result<Vec<Value>, String> {
    let mut reader = YamlReader { text, parser: Parser::new_from_str(text), anchors: HashMap::new(), copied_bytes: 0 };
    let mut documents = Vec::new();
    loop {
        match reader.event()? {
            Event::StreamEnd => return Ok(documents),
            Event::StreamStart | Event::DocumentStart | Event::DocumentEnd => {}
            event => documents.push(reader.node(event, 0)?),
        }
    }
}

/// Builds JSON values from the events of the YAML parser.
struct YamlReader<'a> {
    text: &'a str,
    parser: Parser<std::str::Chars<'a>>,
    /// Each anchor's value, as JSON.
    anchors: HashMap<usize, String>,
    copied_bytes: usize,
}

impl YamlReader<'_> {
    fn event(&mut self) -> Result<Event, String> {
        self.parser.next_token().map(|(event, _)| event).map_err(|error| {
            let problem = error.info().split(['`', '\'']).next().unwrap_or_default();
            let line = error.marker().line();
            // A line without a valid key continues the previous one, so the parser may notice an odd character late.
            let mut odd = redact::odd_character(self.text, line);
            if odd.is_empty() && line > 1 {
                odd = redact::odd_character(self.text, line - 1).replace("the line", "the line before it");
            }
            format!("it is not valid YAML: line {line}: {problem}{odd}")
        })
    }

    fn node(&mut self, event: Event, depth: usize) -> Result<Value, String> {
        let too_deep = || format!("it is nested more than {DEPTH_MAX} levels deep");
        if depth > DEPTH_MAX {
            return Err(too_deep());
        }
        let (value, anchor) = match event {
            Event::Scalar(text, TScalarStyle::Plain, anchor, _) if ["", "~", "null"].contains(&&*text) => {
                (Value::Null, anchor)
            }
            Event::Scalar(text, _, anchor, _) => (text.into(), anchor),
            Event::Alias(anchor) => {
                let json = self.anchors.get(&anchor).cloned().ok_or("it has an alias that refers to itself")?;
                self.count(&json)?;
                (serde_json::from_str(&json).map_err(|_| too_deep())?, 0)
            }
            Event::SequenceStart(anchor, _) => {
                let mut elements = Vec::new();
                while let Some(event) = Some(self.event()?).filter(|event| *event != Event::SequenceEnd) {
                    elements.push(self.node(event, depth + 1)?);
                }
                (elements.into(), anchor)
            }
            Event::MappingStart(anchor, _) => (self.mapping(depth + 1)?.into(), anchor),
            _ => return Err("it is not valid YAML".to_owned()),
        };
        if anchor != 0 {
            let json = value.to_string();
            self.count(&json)?;
            self.anchors.insert(anchor, json);
        }
        Ok(value)
    }

    fn mapping(&mut self, depth: usize) -> Result<Map<String, Value>, String> {
        let mut members = Map::new();
        while let Some(event) = Some(self.event()?).filter(|event| *event != Event::MappingEnd) {
            let Value::String(name) = self.node(event, depth)? else {
                return Err("it has a key that is not a string; if it is a Helm template, render it first".to_owned());
            };
            let event = self.event()?;
            match self.node(event, depth)? {
                Value::Object(merged) if name == "<<" => {
                    merged.into_iter().for_each(|(name, value)| _ = members.entry(name).or_insert(value));
                }
                value => _ = members.insert(name, value),
            }
        }
        Ok(members)
    }

    fn count(&mut self, copy: &str) -> Result<(), String> {
        self.copied_bytes += copy.len();
        if self.copied_bytes > COPIED_BYTES_MAX {
            Err("its aliases expand to more than 1 MiB".to_owned())
        } else {
            Ok(())
        }
    }
}

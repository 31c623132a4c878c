//! Reads the options of a connector or a worker from a file. Errors never quote the file, which may contain secrets.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use super::strimzi;
use crate::config::{normalize, redact};
use crate::files;

mod properties;
mod yaml;

/// The size limit is generous, because a connector's configuration has only a few kilobytes.
const BYTES_MAX: u64 = 1 << 20;
const CLASS: &str = "connector.class";

/// A map from option names to values.
pub(super) type Properties = BTreeMap<String, String>;

/// A file does not contain the configuration of a connector or a worker.
#[derive(Debug, thiserror::Error)]
#[error("cannot import {}: {problem}", .path.display())]
pub(crate) struct FileError {
    path: PathBuf,
    problem: String,
}

/// Reads a file, or standard input for `-`, and parses it.
pub(super) fn read(path: &Path, parse: fn(&str) -> Result<Properties, String>) -> Result<Properties, FileError> {
    let text = || {
        let input: Box<dyn io::Read> =
            if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(std::fs::File::open(path)?) };
        let mut bytes = Vec::new();
        if input.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
            return Err(io::Error::other("it is larger than 1 MiB, so it cannot be a connector's configuration"));
        }
        files::text(&bytes)
    };
    let parsed = text().map_err(|error| error.to_string()).and_then(|text| parse(&text));
    parsed.map_err(|problem| FileError { path: path.to_owned(), problem })
}

/// Returns the options of the one connector in `text`.
pub(super) fn connector(text: &str) -> Result<Properties, String> {
    let mut found = Vec::new();
    for document in documents(text)? {
        find_connectors(document, &mut found);
    }
    if found.len() > 1 {
        found.retain(|options| {
            options.values().any(|value| value.as_str().is_some_and(|it| it.ends_with("EventRouter")))
        });
        if found.len() != 1 {
            return Err("it defines several connectors; put the outbox connector into a separate file".to_owned());
        }
    }
    let expected = "it has no option connector.class; the file must be a connector in the JSON or properties format of \
        Kafka Connect, a Strimzi KafkaConnector, or the application.properties of Debezium Server";
    flatten(found.pop().ok_or(expected)?)
}

/// Returns the options of a worker: its properties, its container's variables, or a `KafkaConnect` of Strimzi.
pub(super) fn worker(text: &str) -> Result<Properties, String> {
    let documents = documents(text)?;
    let resources: Vec<&Value> = documents.iter().flat_map(strimzi::find_workers).collect();
    match resources[..] {
        [] => {}
        [resource] => return flatten(strimzi::worker_options(resource)),
        _ => return Err("it defines several workers; put the connector's KafkaConnect into a separate file".to_owned()),
    }
    for mut document in documents {
        let Some(options) = document.as_object_mut().map(std::mem::take) else { continue };
        let of_variable = |name: &str| name.trim_start_matches("CONNECT_").to_lowercase().replace('_', ".");
        let renamed =
            |(name, value): (String, Value)| (if name.contains('.') { name } else { of_variable(&name) }, value);
        let options: Map<String, Value> = options.into_iter().map(renamed).collect();
        let is_worker =
            ["bootstrap.servers", "key.converter", "value.converter"].iter().any(|it| options.contains_key(*it));
        if is_worker && !options.contains_key(CLASS) {
            return flatten(options);
        }
    }
    Err("it has neither bootstrap.servers nor a converter, or it is a connector's file; --worker expects the \
        properties of a Kafka Connect worker or a Strimzi KafkaConnect"
        .to_owned())
}

/// Parses the file, and detects its format from the first line that is not a comment.
fn documents(text: &str) -> Result<Vec<Value>, String> {
    let text = normalize::trim(text).replace("\r\n", "\n").replace('\r', "\n");
    let lines = || text.lines().map(str::trim_end).filter(|line| !line.trim_start().starts_with(['#', '!']));
    let first = lines().find(|line| !line.is_empty()).ok_or("it is empty")?.trim_start();
    if first.starts_with(['{', '[', '/']) && !first.starts_with("{{") {
        return json(&text).map(|document| vec![document]);
    }
    if first.starts_with("```") {
        return Err("it is a Markdown code block; remove the lines with ```".to_owned());
    }
    // A line of a properties file does not open a block.
    let opens_block =
        |line: &str| ["spec:", "config:", "metadata:"].iter().any(|key| line.trim_start().starts_with(key));
    if first.starts_with("---") || lines().any(opens_block) || lines().any(|line| line.starts_with("connector.class: "))
    {
        return yaml::parse(&text);
    }
    properties::parse(&text).map(|options| vec![Value::Object(options)])
}

/// Parses JSON. The parser limits the depth, and its syntax errors quote no text.
fn json(text: &str) -> Result<Value, String> {
    serde_json::from_str(text).map_err(|error| {
        let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
        let rest = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
        let cause = match rest.starts_with(['/', '#']) {
            true => "; remove the comment there".to_owned(),
            false => redact::odd_character(text, error.line()),
        };
        format!("it is not valid JSON: {error}{cause}")
    })
}

/// Collects the objects that contain a connector's options, wherever an API response or a manifest nests them.
fn find_connectors(value: Value, found: &mut Vec<Map<String, Value>>) {
    match value {
        Value::Object(options)
            if options.keys().any(|name| name == CLASS || name.ends_with("source.connector.class")) =>
        {
            found.push(options);
        }
        // This is the `spec` of a KafkaConnector.
        Value::Object(mut spec) if spec.contains_key("class") && spec.get("config").is_some_and(Value::is_object) => {
            let mut options = spec["config"].as_object_mut().map(std::mem::take).unwrap_or_default();
            options.insert(CLASS.to_owned(), spec["class"].take());
            found.push(options);
        }
        Value::Object(members) => members.into_iter().for_each(|(_, value)| find_connectors(value, found)),
        Value::Array(elements) => elements.into_iter().for_each(|value| find_connectors(value, found)),
        _ => {}
    }
}

fn flatten(options: Map<String, Value>) -> Result<Properties, String> {
    let text = |(name, value): (String, Value)| match value {
        Value::String(text) => Ok((name, text)),
        Value::Bool(_) | Value::Number(_) => Ok((name, value.to_string())),
        _ => Err(format!("the option {} is not a string, a number or a boolean", super::output::word(&name))),
    };
    options.into_iter().filter(|(_, value)| !value.is_null()).map(text).collect()
}

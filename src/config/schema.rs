//! Generates the JSON Schema of the configuration file, which editors use for completion and validation.
//!
//! The schema accepts every value in the form that `config show` prints. It does not check what only walpost can
//! validate, such as the syntax of a template.

use serde_json::{Map, Value, json};

use super::settings::{Kind, SETTINGS, Setting};
use super::template::{description, names};
use super::{kafka, tables};

/// The schema uses draft 7, because TOML editors support it.
const DRAFT: &str = "http://json-schema.org/draft-07/schema#";

const PROPERTIES_HELP: &str = "The properties of librdkafka. walpost rejects values that would break its guarantees.";

/// Returns the whole schema.
pub(crate) fn schema() -> Value {
    let mut top = sections(SETTINGS.iter());
    members(&mut top, "kafka").insert("properties".to_owned(), librdkafka());
    let per_table = sections(SETTINGS.iter().filter(|setting| tables::is_per_table(setting)));
    top.insert(
        tables::TABLES.to_owned(),
        json!({
            "type": "object",
            "description": "Additional outbox tables that share the slot. Each key is the name of a table with its \
                schema.",
            "additionalProperties": { "type": "object", "additionalProperties": false, "properties": per_table },
        }),
    );
    json!({
        "$schema": DRAFT,
        "title": "walpost configuration",
        "type": "object",
        "additionalProperties": false,
        "properties": top,
    })
}

fn sections<'a>(settings: impl Iterator<Item = &'a Setting>) -> Map<String, Value> {
    let mut top = Map::new();
    for setting in settings {
        let (members, leaf) = match setting.key.split_once('.') {
            Some((section, leaf)) => (members(&mut top, section), leaf),
            None => (&mut top, setting.key),
        };
        members.insert(leaf.to_owned(), property(setting));
        if setting.is_secret() {
            members.insert(format!("{leaf}_file"), secret_file(leaf));
        }
    }
    top
}

/// Returns the settings of a section, which is created if it is missing.
fn members<'a>(top: &'a mut Map<String, Value>, section: &str) -> &'a mut Map<String, Value> {
    let blank = || json!({ "type": "object", "additionalProperties": false, "properties": {} });
    let section = top.entry(section).or_insert_with(blank);
    section["properties"].as_object_mut().expect("every section is created with properties")
}

fn property(setting: &Setting) -> Value {
    let mut schema = match &setting.kind {
        Kind::Text(_) | Kind::Sql(_) | Kind::Path(_) | Kind::Secret(_) => json!({ "type": "string" }),
        Kind::Joined(_) => json!({ "type": ["string", "array", "object"] }),
        Kind::Integer { min, max, .. } => {
            json!({ "type": ["integer", "string"], "minimum": min, "maximum": max, "pattern": r"^\s*\+?[0-9]+\s*$" })
        }
        Kind::Size { min, max, .. } => json!({
            "type": ["integer", "string"], "minimum": min, "maximum": max,
            "pattern": r"^\s*[0-9]+\s*(([kKmMgG][iI]?)?[bB])?\s*$",
        }),
        Kind::Duration { .. } => json!({ "type": "string", "pattern": r"^\s*[0-9]+\s*(ms|s|m|min|h|d)\s*$" }),
        Kind::Choice(choices) => {
            let booleans = choices.iter().filter_map(|(name, _)| Some(json!(name.parse::<bool>().ok()?)));
            json!({ "enum": choices.iter().map(|(name, _)| json!(name)).chain(booleans).collect::<Vec<_>>() })
        }
        Kind::Switch(_) => json!({ "enum": [true, false, "true", "false"] }),
        Kind::List(_) => json!({ "type": ["array", "string"], "items": scalar() }),
        Kind::Map(_) => json!({ "type": ["object", "string"], "additionalProperties": scalar() }),
    };
    schema["description"] = format!("{} {}", description(setting, ""), names(setting)).into();
    if setting.empty.is_none() && schema.get("pattern").is_none() && schema.get("enum").is_none() {
        schema["minLength"] = 1.into();
    }
    if let Some(default) = setting.default {
        schema["default"] = match setting.kind {
            Kind::Integer { .. } | Kind::Switch(_) => default.parse().unwrap_or_default(),
            _ => default.into(),
        };
    } else if let Some(example) = in_json(setting.example) {
        schema["examples"] = json!([example]);
    }
    schema
}

fn scalar() -> Value {
    json!({ "type": ["string", "integer"], "minLength": 1 })
}

/// Converts a setting's example from TOML to JSON.
fn in_json(example: &str) -> Option<Value> {
    let table: toml::Table = format!("example = {example}").parse().ok()?;
    serde_json::to_value(table.get("example")?).ok()
}

fn secret_file(of: &str) -> Value {
    let description = format!(
        "The path of a file that contains {of}, as an alternative to {of} itself. A relative path is relative to the \
         configuration file."
    );
    json!({ "type": "string", "minLength": 1, "description": description })
}

fn librdkafka() -> Value {
    let mut known = Map::new();
    for name in kafka::passed_on() {
        known.insert(name.to_owned(), json!({ "type": ["string", "integer", "number", "boolean", "array"] }));
        if kafka::canonical(name).is_some_and(kafka::is_secret) {
            known.insert(format!("{name}_file"), secret_file(name));
        }
    }
    // Without quotes around the name, TOML reads `linger.ms = 5` as a table named `linger`.
    let nested = json!({ "type": "object" });
    json!({ "type": "object", "description": PROPERTIES_HELP, "properties": known, "additionalProperties": nested })
}

#[cfg(test)]
#[path = "../../tests/kit/skip.rs"]
#[expect(unreachable_pub, reason = "the test kit exports this file")]
mod skip;

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};

    use super::*;
    use crate::config::{CommandLineSettings, Environment, RequiredServers, load, show, template};

    /// Runs an independent validator, from Debian's package python3-jsonschema.
    const VALIDATOR: &str = "
import json, sys
from jsonschema import Draft7Validator
schema, files = json.load(sys.stdin)
Draft7Validator.check_schema(schema)
validator = Draft7Validator(schema)
print(json.dumps([[error.message for error in validator.iter_errors(file)] for file in files]))
";

    /// Returns the validator's errors for each file, or `None` if the validator is not installed.
    fn complaints<T: AsRef<str>>(files: &[T]) -> Option<Vec<Vec<String>>> {
        // The module can belong to the distribution's Python or to another one.
        let has_it = |python: &&str| {
            let import = Command::new(python).args(["-c", "from jsonschema import Draft7Validator"]).output();
            import.is_ok_and(|output| output.status.success())
        };
        let Some(python) = ["/usr/bin/python3", "python3"].into_iter().find(has_it) else {
            skip::skip("no Python with jsonschema is installed (package python3-jsonschema)");
            return None;
        };
        let in_json = |toml: &T| {
            let table: toml::Table = toml.as_ref().parse().unwrap_or_else(|error| panic!("{error}: {}", toml.as_ref()));
            serde_json::to_value(table).unwrap()
        };
        let asked = json!([schema(), files.iter().map(in_json).collect::<Vec<_>>()]);
        let mut child =
            Command::new(python).args(["-c", VALIDATOR]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(asked.to_string().as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "the validator refuses the schema itself");
        Some(serde_json::from_slice(&output.stdout).unwrap())
    }

    fn in_section(key: &str, value: &str) -> String {
        match key.split_once('.') {
            Some((section, leaf)) => format!("[{section}]\n{leaf} = {value}\n"),
            None => format!("{key} = {value}\n"),
        }
    }

    #[test]
    fn the_example_file_is_valid_with_all_settings_uncommented() {
        let template = template::template();
        let bare = |line| str::strip_prefix(line, "#").filter(|setting| !setting.starts_with(' ')).unwrap_or(line);
        let uncommented = template.lines().map(bare).collect::<Vec<_>>().join("\n");
        assert!(uncommented.contains("\nurl_file = "));
        if let Some(complaints) = complaints(&[uncommented]) {
            assert_eq!(complaints, [Vec::<String>::new()]);
        }
    }

    #[test]
    fn the_schema_accepts_the_canonical_values_that_walpost_accepts() {
        let values = r#"
            "" ; " " ; "x" ; 0 ; 1 ; -1 ; 64 ; 1.5 ; 99999999999999 ; true ; "true" ; "+7" ; " 7 " ; "7" ; "2MiB"
            ; "2 mb" ; "2M" ; "2097152b" ; "7s" ; "7 min" ; "7 sec" ; "500ms" ; "json" ; "skip" ; [] ; ["a"] ; [""]
            ; [1] ; [1.5] ; {} ; { a = "b" } ; { a = "" } ; { a = 1 } ; { a = true }
            ; { partitions = 6, replication = 3 } ; "a:1,b:1" ; "a=b"
        "#;
        let values = || values.split(';').map(str::trim);
        let files: Vec<String> =
            SETTINGS.iter().flat_map(|setting| values().map(|value| in_section(setting.key, value))).collect();
        let Some(complaints) = complaints(&files) else { return };
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("walpost.toml");
        let mut both_take = 0;
        let mut both_refuse = 0;
        for (text, complaints) in files.iter().zip(complaints) {
            std::fs::write(&path, text).unwrap();
            let given = CommandLineSettings { file: Some(path.clone()), ..CommandLineSettings::default() };
            let loaded = load(&given, &Environment::default(), RequiredServers::default());
            let is_plain =
                |loaded: &crate::config::LoadedConfig| show::toml(loaded).contains(text.lines().last().unwrap());
            let is_taken = loaded.as_ref().is_ok_and(is_plain);
            assert!(!is_taken || complaints.is_empty(), "walpost takes {text}: {complaints:?}");
            both_take += usize::from(is_taken);
            both_refuse += usize::from(!is_taken && !complaints.is_empty());
        }
        assert!(both_take > 200 && both_refuse > 900, "{both_take} taken, {both_refuse} refused by both");
    }

    #[test]
    fn a_misspelt_name_is_refused_and_a_property_has_two_forms() {
        let wrong = ["slto = 1", "[postgres]\nslto = 1", "[windw]", "[kafka.properties]\n\"linger.mss\" = 5"];
        let right =
            ["\"linger.ms\" = 5", "linger.ms = 5", "\"sasl.password_file\" = \"a\"", "\"compression.type\" = \"lz4\""]
                .map(|property| format!("[kafka.properties]\n{property}"));
        let Some(of_wrong) = complaints(&wrong) else { return };
        assert!(of_wrong.iter().all(|complaints| !complaints.is_empty()), "{of_wrong:?}");
        assert_eq!(complaints(&right).unwrap().concat(), Vec::<String>::new());
    }
}

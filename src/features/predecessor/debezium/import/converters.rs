//! Translates the converters of Kafka Connect and the formats of Debezium Server.

use super::ConnectorTranslator;
use super::output::word;
use crate::config::Converter;

const NO_REGISTRY: &str = "which walpost does not contact. If the application stores its serializer's output in a \
    bytea column, import a copy with ByteArrayConverter; see docs/formats.md#schema-registries";

/// The converters that the routing depends on.
pub(super) struct ValueAndHeaderConverters {
    pub value: Converter,
    pub headers: Converter,
}

impl ConnectorTranslator<'_> {
    pub(super) fn converters(&mut self, has_envelope: bool) -> ValueAndHeaderConverters {
        let [_, value, headers] = [("key", "key"), ("value", "value"), ("header", "headers")].map(|(part, setting)| {
            let mut origins = Vec::new();
            let converter = match self.options.is_server {
                true => self.server_format(part, &mut origins),
                false => self.connect_converter(part, has_envelope, &mut origins),
            };
            if part == "header" && converter == Converter::Bytes {
                self.refuse("header.converter", "this converter cannot write the header id, which is not binary");
            }
            self.set(
                &format!("connect.{setting}"),
                converter.as_str(),
                &Vec::from_iter(origins.iter().map(String::as_str)),
            );
            converter
        });
        for (key, setting, names) in [
            (
                "time.precision.mode",
                "times",
                &["adaptive", "adaptive_time_microseconds", "connect", "microseconds", "nanoseconds", "isostring"][..],
            ),
            ("decimal.handling.mode", "decimals", &["precise", "double", "string"]),
            ("binary.handling.mode", "binary", &["bytes", "base64", "base64-url-safe", "hex"]),
        ] {
            if self.options.has(key) {
                let mode = self.choice(key, names).trim_end_matches("_time_microseconds");
                self.set(&format!("connect.{setting}"), mode, &[key]);
            }
        }
        ValueAndHeaderConverters { value, headers }
    }

    fn connect_converter(&mut self, part: &str, has_envelope: bool, origins: &mut Vec<String>) -> Converter {
        let key = format!("{part}.converter");
        if !self.options.has(&key) {
            // A converter takes its options only from the file that names its class.
            for option in self.options.remaining(&key) {
                self.not_needed(
                    &option,
                    "Kafka Connect ignores this, because the connector uses the worker's converter",
                );
                self.options.remove(&option);
            }
            match &self.worker {
                Some(worker) => self.options.inherit(worker, &key, &key),
                None if part == "header" => {}
                None => self.out.assume(format!(
                    "The connector uses its worker's {key}. walpost assumes JsonConverter with schemas, which is the \
                     default of Kafka Connect. If the worker uses another converter, the records will differ, so \
                     import again with --worker FILE."
                )),
            }
        }
        let Some(class) = self.value(&key) else {
            return if part == "header" { Converter::Simple } else { Converter::JsonWithSchema };
        };
        origins.push(key.clone());
        let converter = self.converter_class(&key, &class, part == "value" && !has_envelope, origins);
        for option in self.options.remaining(&format!("{key}.")) {
            let harmless = [
                "schemas.enable",
                "schemas.cache.size",
                "converter.type",
                ".encoding",
                "decimal.format",
                "schema.registry.url",
            ];
            if harmless.iter().any(|name| option.ends_with(name)) {
                self.not_needed(&option, "this does not change what the converter writes for an outbox row");
            } else {
                self.unknown(&option);
            }
        }
        converter
    }

    /// Translates a converter's class. `is_payload` tells that the converter receives only the payload, which is never
    /// a decimal number.
    fn converter_class(&mut self, key: &str, class: &str, is_payload: bool, origins: &mut Vec<String>) -> Converter {
        let (package, name) = class.rsplit_once('.').unwrap_or(("", class));
        let is_shipped = package.is_empty()
            || package.starts_with("org.apache.kafka.connect.")
            || package == "io.debezium.converters";
        match name.strip_suffix("Converter").unwrap_or(name) {
            "String" if is_shipped => {
                for option in ["converter.encoding", "serializer.encoding"].map(|name| format!("{key}.{name}")) {
                    if self.options.peek(&option).is_some_and(|it| !["utf8", "utf-8"].contains(&&*it.to_lowercase())) {
                        self.refuse(&option, "walpost writes text only as UTF-8");
                    }
                }
                Converter::String
            }
            "Json" if is_shipped => {
                let option = format!("{key}.decimal.format");
                if !is_payload && self.choice(&option, &["base64", "numeric"]) == "numeric" {
                    self.refuse(
                        &option,
                        "walpost writes decimals only as base64; remove the option if no numeric column is published",
                    );
                }
                self.json(&[format!("{key}.schemas.enable")], origins)
            }
            "SimpleHeader" if is_shipped && key == "header.converter" => Converter::Simple,
            "ByteArray" if is_shipped => Converter::Bytes,
            "BinaryData" | "ByteBuffer" if is_shipped && key == "value.converter" => {
                let delegate_key = format!("{key}.delegate.converter.type");
                // Any other delegate handles only heartbeats, and `bytes` rejects a payload that is not a bytea.
                let is_known = |it: &str| it.ends_with(".JsonConverter") || it.ends_with(".StringConverter");
                if !self.options.peek(&delegate_key).is_some_and(is_known) {
                    return Converter::Bytes;
                }
                let delegate = self.value(&delegate_key).unwrap_or_default();
                self.set("connect.keep_bytea", true, &[key]);
                origins.push(delegate_key.clone());
                self.converter_class(&delegate_key, &delegate, is_payload, origins)
            }
            "BinaryData" | "ByteBuffer" if is_shipped => Converter::Bytes,
            _ => self.refuse_format(key, class),
        }
    }

    fn server_format(&mut self, part: &str, origins: &mut Vec<String>) -> Converter {
        let key = format!("debezium.format.{part}");
        origins.push(key.clone());
        match self.value(&key).unwrap_or_else(|| "json".to_owned()).to_lowercase().as_str() {
            "json" | "jsonbytearray" => {
                self.json(&[format!("{key}.schemas.enable"), "debezium.format.schemas.enable".to_owned()], origins)
            }
            "simplestring" => Converter::String,
            "binary" => Converter::Bytes,
            format => self.refuse_format(&key, format),
        }
    }

    /// Returns the JSON converter. The first of `keys` that is set determines whether it writes a schema.
    fn json(&mut self, keys: &[String], origins: &mut Vec<String>) -> Converter {
        let Some(key) = keys.iter().find(|key| self.options.has(key)) else { return Converter::JsonWithSchema };
        origins.push(key.clone());
        if self.flag(key) { Converter::JsonWithSchema } else { Converter::Json }
    }

    fn refuse_format(&mut self, key: &str, class: &str) -> Converter {
        let formats = [("avro", "Avro"), ("protobuf", "Protobuf"), ("jsonschema", "JSON Schema")];
        let why = match formats.iter().find(|(part, _)| class.to_lowercase().contains(part)) {
            Some((_, format)) => format!("{} writes {format} through a schema registry, {NO_REGISTRY}", word(class)),
            None => format!(
                "walpost cannot reproduce the format of {}; it supports the string, byte array and JSON converters",
                word(class)
            ),
        };
        self.refuse(key, why);
        Converter::String
    }
}

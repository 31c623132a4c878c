//! Translates the connector's connections to Postgres and Kafka, and its settings for creating topics.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use toml::{Table, Value};

use super::ConnectorTranslator;
use super::output::word;
use super::references::{self, ValuePart};
use crate::config::kafka;

/// The characters that are percent-encoded in each part of a URL.
const IN_NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-').remove(b'~');
const IN_HOSTS: &AsciiSet = &IN_NAME.remove(b',').remove(b':').remove(b'[').remove(b']');
const IN_PARAMETER: &AsciiSet = &IN_NAME.remove(b'/');

const PRODUCER: &str = "producer.override.";
const CREATION: &str = "topic.creation.default.";
/// The producer's options that librdkafka has under the same name and with the same values.
const SHARED_PROPERTIES: [&str; 4] = ["security.protocol", "sasl.mechanism", "compression.type", "client.id"];

impl ConnectorTranslator<'_> {
    pub(super) fn connect_to_postgres(&mut self) {
        let mut url = "postgres://".to_owned();
        let mut origins = Vec::new();
        let mut is_literal = true;
        for (key, before, after) in [
            ("database.user", "", "@"),
            ("database.hostname", "", ""),
            ("database.port", ":", ""),
            ("database.dbname", "/", ""),
            ("database.sslmode", "sslmode=", ""),
            ("database.sslrootcert", "sslrootcert=", ""),
            ("database.sslcert", "sslcert=", ""),
            ("database.sslkey", "sslkey=", ""),
        ] {
            let Some(mut value) = self.options.take(key) else { continue };
            if key == "database.sslmode" && references::first(&value).is_none() {
                value =
                    self.choice(key, &["prefer", "disable", "allow", "require", "verify-ca", "verify-full"]).to_owned();
            }
            if before.ends_with('=') {
                url.push(if url.contains('?') { '&' } else { '?' });
            }
            url += before;
            for part in references::parts(&value) {
                is_literal &= matches!(part, ValuePart::Text(_));
                match part {
                    // A host that contains credentials is not copied.
                    ValuePart::Text(text) if key == "database.hostname" && text.contains(['@', '/']) => {
                        is_literal = false;
                        url += "HOSTNAME";
                    }
                    ValuePart::Text(text) if key == "database.hostname" => {
                        url.extend(utf8_percent_encode(text, IN_HOSTS))
                    }
                    ValuePart::Text(text) if before.ends_with('=') => {
                        url.extend(utf8_percent_encode(text, IN_PARAMETER))
                    }
                    ValuePart::Text(text) => url.extend(utf8_percent_encode(text, IN_NAME)),
                    ValuePart::Reference(reference) => match reference.variable {
                        Some(variable) => url += &format!("${variable}"),
                        None => url += &key.trim_start_matches("database.").to_uppercase(),
                    },
                }
            }
            url += after;
            origins.push(key);
        }
        if is_literal && origins.contains(&"database.hostname") {
            self.set("postgres.url", url, &origins);
        } else {
            let origins = Vec::from_iter(origins.iter().map(|key| self.options.name(key))).join(", ");
            let form = if origins.is_empty() { String::new() } else { format!(", in the form {url} ({origins})") };
            self.out.step(format!("Set WALPOST_DATABASE_URL to the connection string of the database{form}."));
        }
        self.password();
        if self.options.has("database.sslkey") {
            self.out.step(
                "Convert the key in database.sslkey to PEM if it is in the DER format that JDBC uses.".to_owned(),
            );
        }
        if self.options.take("database.sslpassword").is_some() {
            self.out.step(
                "Add sslpassword to the connection string in WALPOST_DATABASE_URL (database.sslpassword).".to_owned(),
            );
        }
        let slot = self.options.take("slot.name").unwrap_or_else(|| "debezium".to_owned());
        let slot = if references::first(&slot).is_some() { "SLOT" } else { word(&slot) };
        let origin = if self.options.has("slot.name") {
            format!(" ({})", self.options.name("slot.name"))
        } else {
            String::new()
        };
        self.out.step(format!("To continue where the connector stops, run `walpost take-over {slot}`{origin}."));
        for (key, setting) in [("slot.name", "postgres.slot"), ("publication.name", "postgres.publication")] {
            // The connector already uses walpost's default name, so walpost needs another one.
            if self.options.peek(key) == Some("walpost") {
                self.set(setting, "walpost_relay", &[]);
            }
        }
        if self.options.peek("publication.autocreate.mode") == Some("disabled") {
            self.out.step("If the connector's publication has a row filter, copy it to route.row_filter.".to_owned());
        }
        if self.flag("slot.drop.on.stop") {
            self.out.step(
                "Set slot.drop.on.stop to false first, because the connector drops its slot when it stops.".to_owned(),
            );
        } else {
            self.not_needed("slot.drop.on.stop", super::remaining::OF_THE_SLOT);
        }
    }

    fn password(&mut self) {
        let key = "database.password";
        let Some(password) = self.options.take(key) else { return };
        // Only a value that consists of one reference is described. Any other value may be the password itself.
        let reference = match references::parts(&password).as_slice() {
            [ValuePart::Reference(_)] if password.starts_with("${") => references::first(&password),
            _ => None,
        };
        if let Some(file) = reference.as_ref().and_then(|reference| reference.file.clone()) {
            return self.set("postgres.password_file", file, &[key]);
        }
        let source =
            reference.map(|reference| format!(", which the connector takes from {reference}")).unwrap_or_default();
        self.out.step(format!(
            "Set WALPOST_POSTGRES_PASSWORD or WALPOST_POSTGRES_PASSWORD_FILE for {}{source}.",
            self.options.name(key)
        ));
    }

    pub(super) fn connect_to_kafka(&mut self) {
        if let Some(worker) = &self.worker {
            self.options.inherit(worker, "producer.", PRODUCER);
            self.options.inherit(worker, "bootstrap.servers", &format!("{PRODUCER}bootstrap.servers"));
        }
        let sink = "debezium.sink.type";
        if self.options.is_server && self.value(sink).is_some_and(|sink| sink != "kafka") {
            self.refuse(sink, "walpost publishes only to Kafka");
        }
        let brokers = format!("{PRODUCER}bootstrap.servers");
        match self.options.take(&brokers).filter(|list| references::first(list).is_none() && !list.contains('@')) {
            Some(list) => self.set("kafka.brokers", list, &[sink, &brokers]),
            None => {
                let origin = if self.options.has(&brokers) {
                    self.options.name(&brokers)
                } else {
                    "the worker's bootstrap.servers".to_owned()
                };
                self.not_needed(sink, super::remaining::OF_THE_PLATFORM);
                self.out.step(format!("Set WALPOST_BROKERS to the brokers in {origin}."));
            }
        }
        // The producer's own options follow, because they take precedence.
        self.strimzi_security();
        let worker_protocol = self.worker.as_ref().and_then(|worker| worker.peek("security.protocol"));
        let is_secured = worker_protocol.is_some_and(|protocol| protocol != "PLAINTEXT");
        if is_secured && !self.options.has(&format!("{PRODUCER}security.protocol")) {
            self.out.step(
                "Configure TLS and the SASL login that the worker's security.protocol requires, as described in \
                 docs/security.md#kafka."
                    .to_owned(),
            );
        }
        for key in self.options.remaining(PRODUCER) {
            self.producer_option(&key);
        }
    }

    fn producer_option(&mut self, key: &str) {
        let Some(value) = self.options.take(key) else { return };
        let property = &key[PRODUCER.len()..];
        let name = self.options.name(key);
        match property {
            "partitioner.class" if !value.ends_with(".DefaultPartitioner") => {
                self.refuse(
                    key,
                    "walpost cannot run a Java partitioner; remove the option if route.partitioner selects the same \
                     hash function",
                );
            }
            "partitioner.ignore.keys" if value != "false" => {
                self.refuse(key, "walpost always chooses the partition by the key")
            }
            "interceptor.classes" => self.out.differs(format!(
                "{name}: walpost does not run interceptors, so it does not write the headers that they add."
            )),
            "key.serializer" | "value.serializer"
                if !value.ends_with(".StringSerializer") && !value.ends_with(".ByteArraySerializer") =>
            {
                self.refuse(key, format!("walpost cannot reproduce the format of {}", word(&value)));
            }
            "sasl.mechanism" if value == "AWS_MSK_IAM" => self.set("kafka.aws_iam", true, &[key]),
            "sasl.jaas.config" | "sasl.client.callback.handler.class" if value.contains("software.amazon.msk") => {
                self.out
                    .step(format!("Give walpost the AWS credentials from {name}, as described in docs/guides/aws.md."));
            }
            "sasl.mechanism" if !["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"].contains(&value.as_str()) => {
                self.out.step(format!(
                    "Configure the Kafka login as described in docs/security.md#logging-in-with-tokens ({name})."
                ));
            }
            _ if SHARED_PROPERTIES.contains(&property) && references::first(&value).is_some() => {
                self.out.step(format!("Set {} for {name}.", kafka::variable(property)));
            }
            _ if SHARED_PROPERTIES.contains(&property) => {
                self.set(&format!("kafka.properties.{property}"), value, &[key])
            }
            "sasl.jaas.config" => {
                self.out.step(format!(
                    "Set WALPOST_KAFKA_SASL_USERNAME and WALPOST_KAFKA_SASL_PASSWORD to the credentials in {name}."
                ));
            }
            _ if property.starts_with("ssl.") || property.starts_with("sasl.") => {
                self.out.step(format!(
                    "Configure the equivalent of {name} in [kafka.properties], as described in docs/security.md#kafka."
                ));
            }
            _ => self.not_needed(
                key,
                "walpost has its own producer, which waits for all in-sync replicas and preserves the order",
            ),
        }
    }

    pub(super) fn topic_creation(&mut self) {
        let keys = ["partitions", "replication.factor"].map(|name| format!("{CREATION}{name}"));
        if !self.options.has(&keys[0]) {
            return;
        }
        let shape = keys.each_ref().map(|key| self.value(key).and_then(|it| it.parse::<i16>().ok()));
        let ([Some(partitions @ 1..), Some(replication @ (-1 | 1..))], false) =
            (shape, self.options.has("topic.creation.groups"))
        else {
            let options = self.options.remaining("topic.creation.");
            options.iter().for_each(|key| _ = self.options.take(key));
            self.set("topics.create", "never", &Vec::from_iter(keys.iter().chain(&options).map(String::as_str)));
            let text = "Create new topics yourself, because walpost can create topics only with one explicit number of \
                partitions for all of them.";
            return self.out.step(text.to_owned());
        };
        let shape = [("partitions", partitions), ("replication", replication)];
        let shape = Table::from_iter(shape.map(|(name, number)| (name.to_owned(), Value::Integer(number.into()))));
        self.set("topics.create", shape, &[&keys[0], &keys[1]]);
        let mut options = self.options.remaining(CREATION);
        options.retain(|key| !key.ends_with(".include") && !key.ends_with(".exclude"));
        let config = options.iter().filter_map(|key| Some((key[CREATION.len()..].to_owned(), self.value(key)?.into())));
        let config = Table::from_iter(config);
        if !config.is_empty() {
            self.set("topics.config", config, &Vec::from_iter(options.iter().map(String::as_str)));
        }
    }
}

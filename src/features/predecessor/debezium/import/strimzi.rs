//! Reads a worker from Strimzi's resource `KafkaConnect`, which has its TLS and its login outside of its properties.
//! Neither a credential nor the name of a secret is copied.

use serde_json::{Map, Value};

use super::ConnectorTranslator;

/// The names under which these parts of the resource appear among the worker's options.
const TLS: &str = "spec.tls";
const CERTIFICATES: &str = "spec.tls.trustedCertificates";
const AUTHENTICATION: &str = "spec.authentication";

/// Returns the workers in a document, wherever a template or a list nests them.
pub(super) fn find_workers(value: &Value) -> Vec<&Value> {
    match value {
        // A reference to a worker has its kind too, but no `spec`.
        Value::Object(_) if value["kind"] == "KafkaConnect" && value["spec"].is_object() => vec![value],
        Value::Object(fields) => fields.values().flat_map(find_workers).collect(),
        Value::Array(elements) => elements.iter().flat_map(find_workers).collect(),
        _ => Vec::new(),
    }
}

pub(super) fn worker_options(resource: &Value) -> Map<String, Value> {
    let spec = &resource["spec"];
    let mut options = spec["config"].as_object().cloned().unwrap_or_default();
    options.insert("bootstrap.servers".to_owned(), spec["bootstrapServers"].clone());
    if !spec["tls"].is_null() {
        options.insert(TLS.to_owned(), true.into());
    }
    let certificates = &spec["tls"]["trustedCertificates"];
    if certificates.is_string() || certificates.get(0).is_some() {
        options.insert(CERTIFICATES.to_owned(), true.into());
    }
    let authentication = &spec["authentication"];
    if !authentication.is_null() {
        options.insert(AUTHENTICATION.to_owned(), authentication["type"].as_str().unwrap_or("custom").into());
    }
    options
}

impl ConnectorTranslator<'_> {
    pub(super) fn strimzi_security(&mut self) {
        let Some(worker) = &self.worker else { return };
        let login = worker.name(AUTHENTICATION);
        let mut uses_sasl = false;
        match worker.peek(AUTHENTICATION) {
            None => {}
            Some(mechanism @ ("plain" | "scram-sha-256" | "scram-sha-512")) => {
                uses_sasl = true;
                self.out.set("kafka.properties.sasl.mechanism", mechanism.to_uppercase().into(), vec![login.clone()]);
                self.out.step(format!(
                    "Set WALPOST_KAFKA_SASL_USERNAME and WALPOST_KAFKA_SASL_PASSWORD to the credentials in {login}."
                ));
            }
            Some("tls") => self.out.step(format!(
                "Set ssl.certificate.location and ssl.key.location in [kafka.properties] to the client certificate \
                 and the key in {login}."
            )),
            Some("oauth") => self.out.step(format!(
                "Configure the OAuth login in {login}, with its security.protocol, as described in \
                 docs/security.md#logging-in-with-tokens."
            )),
            Some(_) => self.out.step(format!(
                "Configure the login in {login}, with its security.protocol, as described in docs/security.md#kafka."
            )),
        }
        if worker.has(CERTIFICATES) {
            let certificates = worker.name(CERTIFICATES);
            self.out.step(format!("Set ssl.ca.location in [kafka.properties] to a PEM file with {certificates}."));
        }
        let (protocol, origins) = match (worker.has(TLS), uses_sasl) {
            (true, true) => ("SASL_SSL", vec![worker.name(TLS), login]),
            (true, false) => ("SSL", vec![worker.name(TLS)]),
            (false, true) => ("SASL_PLAINTEXT", vec![login]),
            (false, false) => return,
        };
        self.out.set("kafka.properties.security.protocol", protocol.into(), origins);
    }
}

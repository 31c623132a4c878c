//! Checks for certificates that have expired or will expire soon.

use super::CheckResult;
use crate::commands::certificates::configured;
use crate::config::Settings;
use crate::postgres::Connector;
use crate::status::certificates::{Certificate, CertificatePeer, PemSource};
use crate::units::human_estimate;

/// Returns one check for each certificate that expires soon. If there is none, it returns one passing check, or no
/// check if no certificate is configured.
pub(super) fn checks(settings: &Settings) -> Vec<CheckResult> {
    // Another check reports an invalid connection string.
    let Ok(connector) = Connector::new(&settings.postgres) else { return Vec::new() };
    let name = "certificates";
    let configured = configured(settings, &connector);
    let known: Vec<_> =
        configured.iter().filter_map(|certificate| Some((certificate, certificate.validity()?.ends_soon()))).collect();
    let late: Vec<CheckResult> =
        known.iter().filter_map(|(certificate, left)| Some(late(name, settings, certificate, (*left)?))).collect();
    if late.is_empty() && !known.is_empty() {
        return vec![CheckResult::ok(name, format!("{} configured, and none expires soon", known.len()))];
    }
    late
}

/// Returns the file of the Kafka certificate, or `None` if the certificate is given as text. As in librdkafka, a key
/// store takes precedence over the text, and the text over a PEM file.
fn kafka_file(settings: &Settings) -> Option<String> {
    let property = |name: &str| settings.kafka.properties.get(name).map(|value| value.expose().to_owned());
    let pem_file = property("ssl.certificate.location").filter(|_| property("ssl.certificate.pem").is_none());
    property("ssl.keystore.location").or(pem_file)
}

fn late(name: &'static str, settings: &Settings, certificate: &Certificate, left: f64) -> CheckResult {
    let file = match &certificate.pem {
        PemSource::File(path) => Some(path.display().to_string()),
        PemSource::Text(_) | PemSource::InUse(_) => kafka_file(settings),
    };
    let place = file.as_deref().unwrap_or("ssl.certificate.pem");
    let in_place = "replace the certificate; the next connection uses the new one";
    let (whom, why, remedy) = match certificate.shown_to {
        CertificatePeer::Http => (
            "clients of the admin server",
            "clients that verify an expired certificate cannot read the metrics or the status",
            in_place,
        ),
        CertificatePeer::Postgres => (
            "Postgres",
            "Postgres rejects new connections with an expired certificate, so no rows can be read",
            in_place,
        ),
        CertificatePeer::Kafka => (
            "Kafka",
            "the brokers reject new connections with an expired certificate, so no rows can be published",
            match file {
                Some(_) => "replace the certificate; the relay reloads the file automatically",
                None => "replace the certificate, and restart the relay",
            },
        ),
    };
    if left <= 0.0 {
        return CheckResult::fail(
            name,
            format!("{place}, which walpost presents to {whom}, expired {} ago", human_estimate(-left)),
            why,
            remedy,
        );
    }
    CheckResult::warn(
        name,
        format!("{place}, which walpost presents to {whom}, expires in {}", human_estimate(left)),
        why,
        remedy,
    )
}

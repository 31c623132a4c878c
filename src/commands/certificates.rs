//! Lists the certificates that this process presents: the admin server's certificate, and the client certificates for
//! Postgres and Kafka.

use crate::config::Settings;
use crate::kafka::credentials::{CredentialFiles, Credentials};
use crate::postgres::Connector;
use crate::status::certificates::{Certificate, CertificatePeer, PemSource};

/// Returns the certificates that the settings and their files currently describe.
pub(crate) fn configured(settings: &Settings, connector: &Connector) -> Vec<Certificate> {
    let files = CredentialFiles::read(&settings.kafka).unwrap_or_default();
    with_kafka(settings, connector, files.certificate(&settings.kafka).map(PemSource::Text))
}

/// Returns the certificates of a running relay. Its Kafka certificate changes when a renewed one is put into use.
pub(crate) fn in_use(settings: &Settings, connector: &Connector, kafka: &Credentials) -> Vec<Certificate> {
    with_kafka(settings, connector, Some(PemSource::InUse(kafka.certificate())))
}

fn with_kafka(settings: &Settings, connector: &Connector, kafka: Option<PemSource>) -> Vec<Certificate> {
    let all = [
        (CertificatePeer::Http, settings.http.tls_certificate.clone().map(PemSource::File)),
        (CertificatePeer::Postgres, connector.client_certificate().map(PemSource::File)),
        (CertificatePeer::Kafka, kafka),
    ];
    all.into_iter().filter_map(|(shown_to, pem)| Some(Certificate { shown_to, pem: pem? })).collect()
}

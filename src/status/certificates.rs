//! The validity periods of the certificates that this process presents. Something else renews them, and a failed
//! renewal otherwise goes unnoticed until they expire.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use openssl::asn1::{Asn1Time, Asn1TimeRef};
use openssl::error::ErrorStack;
use openssl::x509::X509;
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts, Registry};

use super::metrics::add;
use crate::files::{TLS_BYTES_MAX, read_limited};

/// A renewal is overdue if less than this time and less than [`LEFT_SHARE`] of the validity period remain.
const LEFT_SECONDS: f64 = 7.0 * 86_400.0;
const LEFT_SHARE: f64 = 0.2;

label_enum! {
    /// The peer to which a certificate is presented.
    CertificatePeer {
        /// Clients of the admin server.
        Http = "http",
        Postgres = "postgres",
        Kafka = "kafka",
    }
}

/// The source of a certificate in PEM format.
#[derive(Clone, Debug)]
pub enum PemSource {
    File(PathBuf),
    Text(String),
    /// The certificate that is in use, which its owner replaces. A renewed file may not be in use yet.
    InUse(Arc<Mutex<String>>),
}

/// A certificate that this process presents to a peer.
#[derive(Clone, Debug)]
pub struct Certificate {
    pub shown_to: CertificatePeer,
    pub pem: PemSource,
}

/// The validity period of a certificate, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Validity {
    pub not_before: f64,
    pub not_after: f64,
}

impl Certificate {
    /// Reads the current validity period. Returns `None` if the certificate is unreadable, which the connection that
    /// uses it reports.
    pub fn validity(&self) -> Option<Validity> {
        let pem = match &self.pem {
            PemSource::File(path) => read_limited(path, TLS_BYTES_MAX).ok()?,
            PemSource::InUse(text) => text.lock().ok()?.as_bytes().to_vec(),
            PemSource::Text(text) => text.as_bytes().to_vec(),
        };
        // The first certificate of a chain is the leaf.
        let own = X509::stack_from_pem(&pem).ok()?.into_iter().next()?;
        Some(Validity { not_before: unix(own.not_before()).ok()?, not_after: unix(own.not_after()).ok()? })
    }
}

impl Validity {
    /// Returns the remaining seconds if the renewal is overdue. The number is negative if the certificate has expired.
    pub fn ends_soon(&self) -> Option<f64> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let left = self.not_after - now;
        let whole = self.not_after - self.not_before;
        (left < LEFT_SECONDS && left < LEFT_SHARE * whole).then_some(left)
    }
}

fn unix(time: &Asn1TimeRef) -> Result<f64, ErrorStack> {
    let since = Asn1Time::from_unix(0)?.diff(time)?;
    Ok(f64::from(since.days) * 86_400.0 + f64::from(since.secs))
}

/// The source of the certificate metrics. It reads the files for each scrape, so that a renewal is visible at once.
#[derive(Default)]
pub struct CertificateMetrics {
    shown: OnceLock<Vec<Certificate>>,
}

impl CertificateMetrics {
    /// Sets the certificates to report. Only the first call has an effect.
    pub fn watch(&self, shown: Vec<Certificate>) {
        let _ = self.shown.set(shown);
    }

    pub(super) fn gather(&self) -> Vec<MetricFamily> {
        let registry = Registry::new();
        let gauges = |name, help| add(&registry, GaugeVec::new(Opts::new(name, help), &["shown_to"]));
        let not_before = gauges(
            "walpost_certificate_not_before_timestamp_seconds",
            "Start of the validity period of the certificate that the relay presents to this peer, in Unix time. NaN \
             if there is no certificate.",
        );
        let not_after = gauges(
            "walpost_certificate_not_after_timestamp_seconds",
            "Expiry of the certificate that the relay presents to this peer, in Unix time. NaN if there is no \
             certificate.",
        );
        for end in CertificatePeer::ALL {
            let shown = self.shown.get().into_iter().flatten().find(|certificate| certificate.shown_to == end);
            let validity = shown.and_then(Certificate::validity);
            let known = |value: Option<f64>| value.unwrap_or(f64::NAN);
            not_before.with_label_values(&[end.as_str()]).set(known(validity.map(|validity| validity.not_before)));
            not_after.with_label_values(&[end.as_str()]).set(known(validity.map(|validity| validity.not_after)));
        }
        registry.gather()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validity(age_days: f64, left_days: f64) -> Validity {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        Validity { not_before: now - age_days * 86_400.0, not_after: now + left_days * 86_400.0 }
    }

    #[test]
    fn an_overdue_certificate_expires_soon_but_a_short_lived_certificate_does_not() {
        for (age, left, soon) in
            [(80.0, 10.0, false), (84.0, 6.0, true), (91.0, -1.0, true), (0.5, 0.5, false), (0.9, 0.1, true)]
        {
            assert_eq!(validity(age, left).ends_soon().is_some(), soon, "{age} days old, {left} left");
        }
    }

    #[test]
    fn the_metrics_reflect_the_current_certificate_file() {
        let names = vec!["relay".to_owned()];
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("tls.crt");
        let certificates = CertificateMetrics::default();
        certificates.watch(vec![Certificate { shown_to: CertificatePeer::Kafka, pem: PemSource::File(path.clone()) }]);
        let shown = || {
            let families = certificates.gather();
            let after = families.iter().find(|family| family.name().contains("not_after")).unwrap();
            let kafka = after.get_metric().iter().find(|metric| metric.get_label()[0].value() == "kafka").unwrap();
            kafka.get_gauge().get_value()
        };
        assert!(shown().is_nan(), "there is no file yet");
        for year in [2031, 2032] {
            let mut own = rcgen::CertificateParams::new(names.clone()).unwrap();
            own.not_after = rcgen::date_time_ymd(year, 1, 1);
            let pem = own.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
            std::fs::write(&path, pem).unwrap();
            let expected = if year == 2031 { 1_924_992_000.0 } else { 1_956_528_000.0 };
            assert_eq!(shown(), expected, "{year}");
        }
    }
}

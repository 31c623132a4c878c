//! A certificate authority for one test, and the certificates that it issues.

use std::fs;
use std::path::PathBuf;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::run::new_dir;

/// A CA that issues certificates for one test.
pub struct CertificateAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// The CA certificate, for `sslrootcert` and `ssl.ca.location`.
    pub path: PathBuf,
}

/// A certificate and its key in PEM format. The key uses PKCS#8, which Kafka requires.
#[derive(Clone)]
pub struct Certificate {
    pub chain_pem: String,
    pub key_pem: String,
    /// The files that hold the certificate chain and the key.
    pub chain_path: PathBuf,
    pub key_path: PathBuf,
}

impl CertificateAuthority {
    pub fn new(name: &str) -> CertificateAuthority {
        CertificateAuthority::with_key(name, KeyPair::generate().expect("a key"))
    }

    /// Returns the CA of [`crate::Kafka::shared_with_scram`]. It has the same name and key in all tests of a run.
    pub fn shared() -> CertificateAuthority {
        let dir = super::shared::once_per_run("authority", |dir| {
            let key = KeyPair::generate().expect("a key");
            fs::write(dir.join("key.pem"), key.serialize_pem()).expect("writing a key");
        });
        let key = fs::read_to_string(dir.join("key.pem")).expect("the authority's key");
        CertificateAuthority::with_key("walpost tests", KeyPair::from_pem(&key).expect("a key"))
    }

    fn with_key(name: &str, key: KeyPair) -> CertificateAuthority {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters without names");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, key).expect("an authority");
        let path = new_dir("authority").join("ca.pem");
        fs::write(&path, issuer.pem()).expect("writing the authority's certificate");
        CertificateAuthority { issuer, path }
    }

    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Issues a certificate for a server with these host names or addresses, or for a client. The first name is the
    /// common name.
    pub fn issue(&self, names: &[&str]) -> Certificate {
        self.issue_until(names, 4000)
    }

    /// Like [`Self::issue`], but the certificate expires at the beginning of `year`.
    pub fn issue_until(&self, names: &[&str], year: i32) -> Certificate {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let mut params = CertificateParams::new(names.clone()).expect("names for a certificate");
        params.distinguished_name.push(DnType::CommonName, names[0].as_str());
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a signature");
        let (chain_pem, key_pem) = (certificate.pem(), key.serialize_pem());
        let dir = new_dir("certificate");
        let (chain_path, key_path) = (dir.join("cert.pem"), dir.join("key.pem"));
        fs::write(&chain_path, &chain_pem).expect("writing a certificate");
        fs::write(&key_path, &key_pem).expect("writing a key");
        Certificate { chain_pem, key_pem, chain_path, key_path }
    }
}

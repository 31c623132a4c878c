//! Reads all files that a Kafka login depends on, at one moment.
//!
//! Clients receive the certificate and its key as text, so that they can still be created while the files are being
//! replaced.

use std::collections::BTreeMap;
use std::path::Path;

use openssl::pkcs12::Pkcs12;
use openssl::pkey::{PKey, Private};
use openssl::x509::X509;
use rdkafka::ClientConfig;

use crate::config::{self, SecretSource, redact};
use crate::diagnosis::ErrorChainText as _;
use crate::files::{TLS_BYTES_MAX, read_limited};

const CERTIFICATE: &str = "ssl.certificate.location";
const KEY: &str = "ssl.key.location";
const KEY_STORE: &str = "ssl.keystore.location";
/// The paths that librdkafka reads once for each client.
const PATHS: [&str; 5] = ["ssl.ca.location", "ssl.crl.location", CERTIFICATE, KEY, KEY_STORE];

/// The contents of the files, by property. The type does not implement `Debug`, because it holds secrets.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct CredentialFiles {
    secrets: BTreeMap<String, config::Secret>,
    tls: BTreeMap<String, Vec<u8>>,
}

/// Returns the properties that name a file, each with its path.
pub(crate) fn paths(settings: &config::Kafka) -> impl Iterator<Item = (&str, &Path)> {
    let secrets = settings.secret_files.iter().map(|(name, path)| (name.as_str(), path.as_path()));
    let tls = PATHS.into_iter().filter_map(|name| Some((name, settings.properties.get(name)?.expose())));
    secrets.chain(
        tls.filter(|(name, path)| !config::kafka::is_probe(name, path)).map(|(name, path)| (name, Path::new(path))),
    )
}

impl CredentialFiles {
    pub(crate) fn read(settings: &config::Kafka) -> Result<CredentialFiles, String> {
        let mut files = CredentialFiles::default();
        for (name, path) in paths(settings) {
            // A directory of CA certificates is searched for each connection, and a pipe can be read only once.
            if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
                continue;
            }
            if settings.secret_files.contains_key(name) {
                let secret = SecretSource::File(path.to_owned()).read().map_err(|error| error.text())?;
                files.secrets.insert(name.to_owned(), secret);
            } else {
                let unreadable = |error| format!("cannot read {} ({name}): {error}", redact::path(path));
                files.tls.insert(name.to_owned(), read_limited(path, TLS_BYTES_MAX).map_err(unreadable)?);
            }
        }
        Ok(files)
    }

    /// Returns the properties whose files differ from those of `earlier`.
    pub(crate) fn changed_since(&self, earlier: &CredentialFiles) -> Vec<&str> {
        let secrets = self.secrets.iter().filter(|(name, secret)| earlier.secrets.get(*name) != Some(secret));
        let tls = self.tls.iter().filter(|(name, bytes)| earlier.tls.get(*name) != Some(bytes));
        secrets.map(|(name, _)| name.as_str()).chain(tls.map(|(name, _)| name.as_str())).collect()
    }

    /// Returns the client certificate that these files and `settings` result in, in PEM format.
    pub(crate) fn certificate(&self, settings: &config::Kafka) -> Option<String> {
        self.properties(settings).get("ssl.certificate.pem").map(str::to_owned)
    }

    /// Returns the user's properties, with the contents of these files.
    pub(crate) fn properties(&self, settings: &config::Kafka) -> ClientConfig {
        let mut client = ClientConfig::new();
        for (name, value) in &settings.properties {
            client.set(name, value.expose());
        }
        self.apply(&mut client);
        client
    }

    /// Puts the contents of the files into `settings`. A file that cannot be decoded here keeps its path, so that
    /// librdkafka either decodes it or names the right property in its error.
    pub(crate) fn apply(&self, settings: &mut ClientConfig) {
        for (name, secret) in &self.secrets {
            settings.set(name, secret.expose());
        }
        // As in librdkafka, text takes precedence over a path, and a key store over both.
        if settings.get("ssl.certificate.pem").is_none()
            && let Some(chain) = self.tls.get(CERTIFICATE).and_then(|pem| chain_pem(X509::stack_from_pem(pem).ok()?))
        {
            settings.remove(CERTIFICATE).set("ssl.certificate.pem", chain);
        }
        let password = settings.get("ssl.key.password").unwrap_or_default().as_bytes();
        let decode = |pem: &Vec<u8>| key_pem(&PKey::private_key_from_pem_passphrase(pem, password).ok()?);
        if settings.get("ssl.key.pem").is_none()
            && !password.contains(&0)
            && let Some(key) = self.tls.get(KEY).and_then(decode)
        {
            settings.remove(KEY).set("ssl.key.pem", key);
        }
        let password = settings.get("ssl.keystore.password").filter(|password| !password.contains('\0'));
        if let Some((chain, key)) = self.tls.get(KEY_STORE).and_then(|der| key_store_pem(der, password?)) {
            settings.remove(KEY_STORE).remove(CERTIFICATE).remove(KEY);
            settings.set("ssl.certificate.pem", chain).set("ssl.key.pem", key);
        }
    }
}

fn key_store_pem(der: &[u8], password: &str) -> Option<(String, String)> {
    let store = Pkcs12::from_der(der).ok()?.parse2(password).ok()?;
    Some((chain_pem([store.cert?].into_iter().chain(store.ca.into_iter().flatten()))?, key_pem(&store.pkey?)?))
}

fn chain_pem(chain: impl IntoIterator<Item = X509>) -> Option<String> {
    let parts: Vec<Vec<u8>> = chain.into_iter().map(|certificate| certificate.to_pem().ok()).collect::<Option<_>>()?;
    String::from_utf8(parts.concat()).ok().filter(|pem| !pem.is_empty())
}

fn key_pem(key: &PKey<Private>) -> Option<String> {
    String::from_utf8(key.private_key_to_pem_pkcs8().ok()?).ok()
}

//! TLS for the direct producer. It trusts the same certificates as librdkafka does with the same properties.

use std::path::Path;
use std::pin::Pin;

use openssl::error::ErrorStack;
use openssl::pkey::PKey;
use openssl::ssl::{SslConnector, SslConnectorBuilder, SslFiletype, SslMethod, SslVerifyMode};
use openssl::x509::store::X509StoreBuilder;
use openssl::x509::{X509, X509VerifyResult};
use rdkafka::ClientConfig;
use tokio::net::TcpStream;
use tokio_openssl::SslStream;

use super::ConnectionError;
use crate::files::system_ca_bundle;

/// The TLS settings of all connections of a producer.
pub(super) struct Tls {
    connector: SslConnector,
    verifies_host: bool,
}

impl Tls {
    pub(super) fn new(properties: &ClientConfig) -> Result<Tls, String> {
        let unusable = |what: &'static str| move |error: ErrorStack| format!("cannot use {what}: {error}");
        // `Credentials` replaces a key store that it can decode by its certificate and its key.
        if properties.get("ssl.keystore.location").is_some() {
            return Err("cannot use the key store (ssl.keystore.location, ssl.keystore.password)".to_owned());
        }
        let mut builder = SslConnector::builder(SslMethod::tls_client()).map_err(unusable("OpenSSL"))?;
        trust(&mut builder, properties).map_err(unusable("the CA certificates (ssl.ca.location, ssl.ca.pem)"))?;
        identify(&mut builder, properties).map_err(unusable("the client certificate and its key"))?;
        if properties.get("enable.ssl.certificate.verification") == Some("false") {
            builder.set_verify(SslVerifyMode::NONE);
        }
        let verifies_host = properties.get("ssl.endpoint.identification.algorithm") != Some("none");
        Ok(Tls { connector: builder.build(), verifies_host })
    }

    /// Performs the handshake, which sends the server's name unless `host` is an IP address.
    pub(super) async fn connect(&self, host: &str, socket: TcpStream) -> Result<SslStream<TcpStream>, ConnectionError> {
        // The final dot of an absolute name concerns only the resolver. Neither SNI nor a certificate may contain it.
        let host = host.strip_suffix('.').unwrap_or(host);
        let failed = |why: String| ConnectionError::Transport(format!("SSL handshake failed: {why}"));
        let session =
            self.connector.configure().and_then(|session| session.verify_hostname(self.verifies_host).into_ssl(host));
        let stream = session.and_then(|session| SslStream::new(session, socket));
        let mut stream = stream.map_err(|error| failed(error.to_string()))?;
        let Err(error) = Pin::new(&mut stream).connect().await else { return Ok(stream) };
        Err(match stream.ssl().verify_result() {
            X509VerifyResult::OK if error.ssl_error().is_none() => ConnectionError::Disconnected,
            X509VerifyResult::OK => failed(error.to_string()),
            reason => failed(format!("{error}: {reason}")),
        })
    }
}

/// Configured CA certificates replace those of the system.
fn trust(builder: &mut SslConnectorBuilder, properties: &ClientConfig) -> Result<(), ErrorStack> {
    let (location, pem) = (properties.get("ssl.ca.location"), properties.get("ssl.ca.pem"));
    let path = location.filter(|location| *location != "probe").map(Path::new);
    if path.is_none() && pem.is_none() {
        // The builder has OpenSSL's default paths, which a library that is compiled in does not know on every system.
        let has_variable = ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| std::env::var_os(name).is_some());
        let wants_bundle = location.is_some() || !has_variable;
        if wants_bundle && let Some(bundle) = system_ca_bundle() {
            builder.set_ca_file(bundle)?;
        }
        return Ok(());
    }
    let mut store = X509StoreBuilder::new()?;
    for certificate in pem.map(|pem| X509::stack_from_pem(pem.as_bytes())).transpose()?.unwrap_or_default() {
        store.add_cert(certificate)?;
    }
    builder.set_cert_store(store.build());
    match path {
        Some(path) if path.is_dir() => builder.load_verify_locations(None, Some(path)),
        Some(path) => builder.set_ca_file(path),
        None => Ok(()),
    }
}

/// `Credentials` has replaced the paths by text, unless it could not read or decode the files.
fn identify(builder: &mut SslConnectorBuilder, properties: &ClientConfig) -> Result<(), ErrorStack> {
    if let Some(pem) = properties.get("ssl.certificate.pem") {
        let mut chain = X509::stack_from_pem(pem.as_bytes())?.into_iter();
        if let Some(own) = chain.next() {
            builder.set_certificate(&own)?;
        }
        chain.try_for_each(|issuer| builder.add_extra_chain_cert(issuer))?;
    } else if let Some(path) = properties.get("ssl.certificate.location") {
        builder.set_certificate_chain_file(path)?;
    }
    let password = properties.get("ssl.key.password").filter(|password| !password.contains('\0')).unwrap_or_default();
    match (properties.get("ssl.key.pem"), properties.get("ssl.key.location")) {
        (Some(pem), _) => {
            let key = PKey::private_key_from_pem_passphrase(pem.as_bytes(), password.as_bytes())?;
            builder.set_private_key(&key)?;
        }
        (None, Some(path)) => builder.set_private_key_file(path, SslFiletype::PEM)?,
        (None, None) => return Ok(()),
    }
    builder.check_private_key()
}

#[cfg(test)]
mod tests {
    use openssl::ssl::{NameType, SslAcceptor};

    use super::*;

    /// Connects to a server whose certificate names only `broker`. Returns the name that the server was asked for.
    async fn handshake(host: &str, properties: &[(&str, &str)]) -> Result<Option<String>, ConnectionError> {
        let issued = rcgen::generate_simple_self_signed(["broker".to_owned()]).unwrap();
        let mut acceptor = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls_server()).unwrap();
        acceptor.set_certificate(&X509::from_pem(issued.cert.pem().as_bytes()).unwrap()).unwrap();
        acceptor.set_private_key(&PKey::private_key_from_der(&issued.signing_key.serialize_der()).unwrap()).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = std::thread::spawn(move || {
            let stream = acceptor.build().accept(listener.accept().unwrap().0).ok()?;
            stream.ssl().servername(NameType::HOST_NAME).map(str::to_owned)
        });
        let mut settings = ClientConfig::new();
        for (name, value) in properties {
            settings.set(*name, value.replace("OWN", &issued.cert.pem()));
        }
        let _stream = Tls::new(&settings).unwrap().connect(host, socket).await?;
        Ok(server.join().unwrap())
    }

    #[tokio::test]
    async fn the_final_dot_is_not_part_of_the_servers_name() {
        assert_eq!(handshake("broker.", &[("ssl.ca.pem", "OWN")]).await.unwrap().as_deref(), Some("broker"));
    }

    #[tokio::test]
    async fn the_broker_is_verified_unless_a_property_turns_that_off() {
        let trusted = ("ssl.ca.pem", "OWN");
        for (host, properties, is_accepted) in [
            ("broker", &[trusted][..], true),
            ("broker", &[], false),
            ("other", &[trusted], false),
            ("other", &[trusted, ("ssl.endpoint.identification.algorithm", "none")], true),
            ("other", &[("ssl.endpoint.identification.algorithm", "none")], false),
            ("other", &[("enable.ssl.certificate.verification", "false")], true),
        ] {
            match handshake(host, properties).await {
                Ok(name) => assert!(is_accepted && name.as_deref() == Some(host), "{host} {properties:?}: {name:?}"),
                Err(error) => assert!(!is_accepted && format!("{error:?}").contains("certificate verify failed")),
            }
        }
    }
}

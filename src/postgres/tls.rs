//! TLS with libpq's six modes, default files and host name rules. The replication connection and the SQL sessions share
//! this implementation. It uses OpenSSL, because libpq's behavior depends on it and librdkafka links it anyway.
//!
//! A vendored OpenSSL does not know where the system's CA certificates are, so this module searches for them.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Private};
use openssl::ssl::{Ssl, SslContext, SslContextBuilder, SslFiletype, SslMethod, SslOptions, SslVerifyMode, SslVersion};
use openssl::x509::store::X509Lookup;
use openssl::x509::verify::X509VerifyFlags;
use openssl::x509::{X509, X509Ref, X509VerifyResult};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_openssl::SslStream;

use crate::config::{Secret, redact};
use crate::diagnosis::first_reason;
use crate::files::{TLS_BYTES_MAX, read_limited, system_ca_bundle};

/// The values of libpq's `sslmode`, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl fmt::Display for SslMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SslMode::Disable => "disable",
            SslMode::Allow => "allow",
            SslMode::Prefer => "prefer",
            SslMode::Require => "require",
            SslMode::VerifyCa => "verify-ca",
            SslMode::VerifyFull => "verify-full",
        })
    }
}

/// The values of libpq's `sslcertmode`, which controls whether a client certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CertMode {
    Disable,
    Allow,
    Require,
}

/// The `ssl*` settings of a connection string.
#[derive(Clone, Debug)]
pub(crate) struct TlsSettings {
    pub mode: SslMode,
    /// Whether `sslnegotiation` is `direct`.
    pub direct: bool,
    /// The setting `sslrootcert`. The name `system` stands for the system's CA certificates.
    pub root: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub key_password: Option<Secret>,
    pub certificate_mode: CertMode,
    /// The setting `sslcrl`.
    pub revoked: Option<PathBuf>,
    /// The setting `sslcrldir`.
    pub revoked_folder: Option<PathBuf>,
    pub sni: bool,
    pub version_min: Option<SslVersion>,
    pub version_max: Option<SslVersion>,
}

impl TlsSettings {
    /// Returns the path of the client certificate, if the settings allow presenting one.
    pub(crate) fn own_certificate(&self, home: Option<&Path>) -> Option<PathBuf> {
        let may_be_shown = self.mode != SslMode::Disable && self.certificate_mode != CertMode::Disable;
        self.certificate.clone().or_else(|| default_file(home, "postgresql.crt")).filter(|_| may_be_shown)
    }
}

/// The reasons why a TLS connection could not be established.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the server does not offer TLS, but sslmode={0}")]
    Refused(SslMode),
    #[error("TLS handshake failed ({0})")]
    Handshake(String),
    #[error("the server's certificate is not trusted ({reason}; CA certificates from {authorities})")]
    Untrusted { reason: String, authorities: String },
    #[error("the server's certificate is for {}, not for {host:?}", names(.found))]
    Name { host: String, found: Vec<String> },
    #[error("sslmode={mode} needs a file of CA certificates, but {} does not exist", redact::path(path))]
    NoRoot { mode: SslMode, path: PathBuf },
    #[error("sslmode={0} needs a host name, but the connection string has none")]
    NoHost(SslMode),
    #[error("the system's CA certificates were not found")]
    NoSystemRoots,
    #[error("{what} {} cannot be used ({cause})", redact::path(path))]
    File { what: &'static str, path: PathBuf, cause: String },
    #[error("the server does not support direct TLS, which requires PostgreSQL 17 or later")]
    NotDirect,
    #[error("cannot set up TLS ({0})")]
    Setup(#[from] ErrorStack),
}

fn names(found: &[String]) -> String {
    match found {
        [] => "no host name".to_owned(),
        found => found.join(", "),
    }
}

impl TlsError {
    pub(crate) fn remedy(&self) -> String {
        match self {
            TlsError::Refused(_) => {
                "set ssl = on in postgresql.conf, or use sslmode=prefer if the network is trusted. A login with a \
                 token always requires TLS, even with sslmode=prefer"
                    .into()
            }
            TlsError::Handshake(_) => {
                "see the server's log: it may require a client certificate (sslcert, sslkey), or other TLS versions"
                    .into()
            }
            TlsError::Untrusted { .. } => {
                "set sslrootcert to the CA certificate that signed the server's certificate (`system` for a public \
                 CA), and check that neither has expired (Postgres loads a renewed certificate after SELECT \
                 pg_reload_conf())"
                    .into()
            }
            TlsError::Name { .. } => "use one of the names in the certificate as the host, or have it reissued; \
                                      sslmode=verify-ca does not check the name"
                .into(),
            TlsError::NoRoot { .. } | TlsError::NoSystemRoots => {
                "set sslrootcert to the CA certificate file, or to `system` with sslmode=verify-full (package \
                 ca-certificates, or SSL_CERT_FILE)"
                    .into()
            }
            TlsError::NoHost(_) => "add host=... to hostaddr=...".into(),
            TlsError::File { .. } => "check the path, its permissions, and that the file is in PEM format; an \
                                      encrypted key needs sslpassword"
                .into(),
            TlsError::NotDirect => "remove sslnegotiation".into(),
            TlsError::Setup(_) => "check the ssl settings in the connection string".into(),
        }
    }
}

/// A TLS client context with its certificates loaded, and the settings that a handshake needs.
pub(crate) struct Tls {
    context: SslContext,
    verifies: bool,
    mode: SslMode,
    sni: bool,
    direct: bool,
    authorities: String,
}

impl Tls {
    /// Builds the context. This blocks while it reads the files.
    pub(crate) fn new(settings: &TlsSettings, home: Option<&Path>) -> Result<Tls, TlsError> {
        let mut context = SslContext::builder(SslMethod::tls_client())?;
        context.set_options(SslOptions::NO_COMPRESSION | SslOptions::NO_RENEGOTIATION);
        context.set_min_proto_version(settings.version_min)?;
        context.set_max_proto_version(settings.version_max)?;
        // Direct negotiation requires ALPN, and older servers ignore it.
        context.set_alpn_protos(b"\x0apostgresql")?;
        let authorities = authorities(&mut context, settings, home)?;
        revocation(&mut context, settings, home, authorities.is_some())?;
        identity(&mut context, settings, home)?;
        // CA certificates are used in every mode if they exist, so `require` with a root file behaves like `verify-ca`.
        let verifies = authorities.is_some();
        context.set_verify(if verifies { SslVerifyMode::PEER } else { SslVerifyMode::NONE });
        Ok(Tls {
            context: context.build(),
            verifies,
            mode: settings.mode,
            sni: settings.sni,
            direct: settings.direct,
            authorities: authorities.unwrap_or_default(),
        })
    }

    /// Performs the handshake and verifies the server. `host` is the configured host name, or `None` for a Unix socket.
    pub(crate) async fn handshake<S>(&self, host: Option<&str>, socket: S) -> Result<SslStream<S>, TlsError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut ssl = Ssl::new(&self.context)?;
        let name = host.filter(|host| host.parse::<IpAddr>().is_err() && !host.is_empty());
        if let Some(name) = name.filter(|_| self.sni) {
            ssl.set_hostname(name.trim_end_matches('.'))?;
        }
        let mut stream = SslStream::new(ssl, socket)?;
        if let Err(error) = Pin::new(&mut stream).connect().await {
            let verdict = stream.ssl().verify_result();
            return Err(if self.verifies && verdict != X509VerifyResult::OK {
                let reason = verdict.error_string().to_owned();
                TlsError::Untrusted { reason, authorities: self.authorities.clone() }
            } else {
                TlsError::Handshake(error.to_string())
            });
        }
        if self.direct && stream.ssl().selected_alpn_protocol() != Some(b"postgresql") {
            return Err(TlsError::NotDirect);
        }
        if self.mode == SslMode::VerifyFull {
            let host = host.filter(|host| !host.is_empty()).ok_or(TlsError::NoHost(self.mode))?;
            let certificate = stream.ssl().peer_certificate();
            let found = certificate.map(|certificate| CertificateNames::of(&certificate)).unwrap_or_default();
            if !found.allow(host) {
                return Err(TlsError::Name { host: host.to_owned(), found: found.list() });
            }
        }
        Ok(stream)
    }
}

/// Returns the hash that SCRAM-SHA-256-PLUS binds to, or `None` if the signature has no hash of its own, as with
/// Ed25519.
pub(crate) fn server_end_point(certificate: &X509Ref) -> Option<Vec<u8>> {
    let algorithm = certificate.signature_algorithm().object().nid().signature_algorithms()?;
    let digest = match algorithm.digest {
        Nid::MD5 | Nid::SHA1 => MessageDigest::sha256(),
        Nid::UNDEF => return None,
        digest => MessageDigest::from_nid(digest)?,
    };
    certificate.digest(digest).ok().map(|digest| digest.to_vec())
}

fn default_file(home: Option<&Path>, name: &str) -> Option<PathBuf> {
    home.map(|home| home.join(".postgresql").join(name))
}

fn unusable(what: &'static str, path: &Path) -> impl FnOnce(ErrorStack) -> TlsError {
    move |error| TlsError::File { what, path: path.to_owned(), cause: first_reason(&error) }
}

fn read(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    read_limited(path, TLS_BYTES_MAX).map_err(|error| TlsError::File {
        what,
        path: path.to_owned(),
        cause: error.to_string(),
    })
}

/// Loads the trusted CA certificates and returns their location. Returns `None` if there are none and none are needed.
fn authorities(
    context: &mut SslContextBuilder,
    settings: &TlsSettings,
    home: Option<&Path>,
) -> Result<Option<String>, TlsError> {
    if settings.root.as_deref() == Some(Path::new("system")) {
        return system_authorities(context).map(Some);
    }
    let path = settings.root.clone().or_else(|| default_file(home, "root.crt"));
    match path.filter(|path| path.exists()) {
        Some(path) => {
            let what = "the file of CA certificates";
            let certificates = X509::stack_from_pem(&read(what, &path)?).map_err(unusable(what, &path))?;
            if certificates.is_empty() {
                return Err(TlsError::File { what, path, cause: "it contains no PEM certificate".into() });
            }
            for certificate in certificates {
                context.cert_store_mut().add_cert(certificate)?;
            }
            Ok(Some(path.display().to_string()))
        }
        None if settings.mode >= SslMode::VerifyCa => {
            let path = settings.root.clone().or_else(|| default_file(home, "root.crt"));
            let path = path.unwrap_or_else(|| "~/.postgresql/root.crt".into());
            Err(TlsError::NoRoot { mode: settings.mode, path })
        }
        None => Ok(None),
    }
}

fn system_authorities(context: &mut SslContextBuilder) -> Result<String, TlsError> {
    let given = |variable| std::env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
    let file = given("SSL_CERT_FILE");
    let folder = given("SSL_CERT_DIR");
    let usual = || system_ca_bundle().map(PathBuf::from);
    let file = if folder.is_none() { file.or_else(usual) } else { file };
    let path = file.as_ref().or(folder.as_ref()).ok_or(TlsError::NoSystemRoots)?;
    context
        .load_verify_locations(file.as_deref(), folder.as_deref())
        .map_err(unusable("the system's CA certificates", path))?;
    Ok(path.display().to_string())
}

fn revocation(
    context: &mut SslContextBuilder,
    settings: &TlsSettings,
    home: Option<&Path>,
    verifies: bool,
) -> Result<(), TlsError> {
    let explicit = settings.revoked.is_some() || settings.revoked_folder.is_some();
    let file = if explicit { settings.revoked.clone() } else { default_file(home, "root.crl") };
    let file = file.filter(|file| explicit || file.exists());
    if !verifies || (file.is_none() && settings.revoked_folder.is_none()) {
        return Ok(());
    }
    let what = "the certificate revocation list";
    let store = context.cert_store_mut();
    if let Some(file) = file {
        read(what, &file)?;
        let lookup = store.add_lookup(X509Lookup::file())?;
        lookup.load_crl_file(&file, SslFiletype::PEM).map_err(unusable(what, &file))?;
    }
    if let Some(folder) = &settings.revoked_folder {
        let lookup = store.add_lookup(X509Lookup::hash_dir())?;
        lookup.add_dir(&folder.to_string_lossy(), SslFiletype::PEM).map_err(unusable(what, folder))?;
    }
    store.set_flags(X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL)?;
    Ok(())
}

/// Loads the client certificate and its key, in case the server requests them.
fn identity(context: &mut SslContextBuilder, settings: &TlsSettings, home: Option<&Path>) -> Result<(), TlsError> {
    let must = settings.certificate.is_some() || settings.certificate_mode == CertMode::Require;
    let Some(certificate) = settings.own_certificate(home).filter(|file| must || file.exists()) else { return Ok(()) };
    let what = "the client certificate";
    read(what, &certificate)?;
    context.set_certificate_chain_file(&certificate).map_err(unusable(what, &certificate))?;
    let key = settings.key.clone().or_else(|| default_file(home, "postgresql.key")).unwrap_or_else(|| {
        // Without a home directory there is no default key, but the certificate file may contain it.
        certificate.clone()
    });
    let what = "the key of the client certificate";
    warn_if_shared(&key);
    let private = private_key(&read(what, &key)?, settings.key_password.as_ref()).map_err(unusable(what, &key))?;
    context.set_private_key(&private).map_err(unusable(what, &key))?;
    context.check_private_key().map_err(unusable(what, &key))?;
    Ok(())
}

fn private_key(bytes: &[u8], password: Option<&Secret>) -> Result<PKey<Private>, ErrorStack> {
    let password = password.map(|password| password.expose().as_bytes()).unwrap_or_default();
    if bytes.starts_with(b"-----") || bytes.windows(11).any(|window| window == b"-----BEGIN ") {
        // Given a passphrase, even an empty one, OpenSSL never prompts on the terminal.
        PKey::private_key_from_pem_passphrase(bytes, password)
    } else {
        PKey::private_key_from_der(bytes).or_else(|_| PKey::private_key_from_pkcs8_passphrase(bytes, password))
    }
}

fn warn_if_shared(key: &Path) {
    #[cfg(unix)]
    if let Ok(metadata) = std::fs::metadata(key) {
        use std::os::unix::fs::MetadataExt;
        // As in libpq, a file that root owns may be readable by its group. Unlike libpq, this only warns, because
        // mounted secrets often have wider permissions.
        let allowed = if metadata.uid() == 0 { 0o640 } else { 0o600 };
        if metadata.mode() & 0o777 & !allowed != 0 {
            tracing::warn!(path = %key.display(), "the TLS key can be read by other users; run chmod 600 on it");
        }
    }
}

/// The host names and IP addresses for which a certificate is valid.
#[derive(Debug, Default, PartialEq, Eq)]
struct CertificateNames {
    dns: Vec<String>,
    ip: Vec<IpAddr>,
    common: Option<String>,
}

impl CertificateNames {
    fn of(certificate: &X509Ref) -> CertificateNames {
        let mut names = CertificateNames::default();
        for name in certificate.subject_alt_names().iter().flatten() {
            names.dns.extend(name.dnsname().map(str::to_owned));
            names.ip.extend(name.ipaddress().and_then(|bytes| match bytes.len() {
                4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
                _ => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
            }));
        }
        names.common = certificate
            .subject_name()
            .entries_by_nid(Nid::COMMONNAME)
            .next()
            .and_then(|entry| entry.data().to_string().ok());
        names
    }

    /// Matches a host by libpq's rules. An IP address may appear among the IP or the DNS names. The common name applies
    /// only if there is no alternative name of the host's kind.
    fn allow(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        let ip = host.parse::<IpAddr>().ok();
        let matches = |pattern: &String| match ip {
            Some(_) => pattern == host,
            None => fits(pattern, host),
        };
        if ip.is_some_and(|ip| self.ip.contains(&ip)) || self.dns.iter().any(matches) {
            return true;
        }
        let named = if ip.is_some() { !self.ip.is_empty() } else { !self.dns.is_empty() };
        !named && self.common.as_ref().is_some_and(matches)
    }

    fn list(&self) -> Vec<String> {
        let quoted = |name: &String| format!("{name:?}");
        let found: Vec<String> = self.dns.iter().map(quoted).chain(self.ip.iter().map(IpAddr::to_string)).collect();
        if found.is_empty() { self.common.iter().map(quoted).collect() } else { found }
    }
}

/// Matches a DNS name, in which `*` stands for exactly the first label.
fn fits(pattern: &str, host: &str) -> bool {
    let pattern = pattern.strip_suffix('.').unwrap_or(pattern);
    match pattern.strip_prefix("*.") {
        Some(domain) => {
            host.split_once('.').is_some_and(|(label, rest)| !label.is_empty() && rest.eq_ignore_ascii_case(domain))
        }
        None => !pattern.contains('\0') && pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests;

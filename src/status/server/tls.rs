//! TLS for the admin server. The certificate and the key are reloaded when their files change, so a renewal needs no
//! restart. While the new files are invalid, the previous certificate stays in use.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use openssl::error::ErrorStack;
use openssl::pkey::PKey;
use openssl::ssl::{Ssl, SslAcceptor, SslContext, SslMethod};
use openssl::x509::X509;
use tokio::net::TcpStream;
use tokio_openssl::SslStream;

use crate::config::Http;
use crate::diagnosis::first_reason;
use crate::files::{TLS_BYTES_MAX, read_limited};

/// The reasons why `http.tls_certificate` and `http.tls_key` cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsFileError {
    #[error("http.tls_key is set, but http.tls_certificate is not: set it to the certificate file")]
    NoCertificate,
    #[error("{what} {} cannot be used ({why}): it must be a PEM file that this user can read{more}", path.display())]
    Unusable { what: &'static str, path: PathBuf, why: String, more: &'static str },
    #[error("cannot set up TLS ({0})")]
    Setup(#[from] ErrorStack),
}

/// The admin server's TLS context, and the files from which it is loaded.
pub(super) struct Tls {
    certificate: PathBuf,
    key: PathBuf,
    context: SslContext,
    /// The versions of the files at the last attempt to load them.
    tried: [FileVersion; 2],
}

/// The inode, size and modification time of a file, which change whenever it is replaced or written.
type FileVersion = Option<(u64, u64, i64, i64)>;

fn file_version(path: &Path) -> FileVersion {
    let file = std::fs::metadata(path).ok()?;
    Some((file.ino(), file.size(), file.mtime(), file.mtime_nsec()))
}

impl Tls {
    /// Loads the certificate and the key. Returns `None` if the settings specify plain HTTP.
    pub(super) fn of(http: &Http) -> Result<Option<Tls>, TlsFileError> {
        let certificate = match (&http.tls_certificate, &http.tls_key) {
            (Some(certificate), _) => certificate.clone(),
            (None, Some(_)) => return Err(TlsFileError::NoCertificate),
            (None, None) => return Ok(None),
        };
        let key = http.tls_key.clone().unwrap_or_else(|| certificate.clone());
        let tried = [file_version(&certificate), file_version(&key)];
        Ok(Some(Tls { context: context(&certificate, &key)?, certificate, key, tried }))
    }

    /// Wraps a socket in TLS. The first read performs the handshake, so a client that hangs in it delays no other
    /// client.
    pub(super) fn accept(&mut self, stream: TcpStream) -> io::Result<SslStream<TcpStream>> {
        self.reload_if_changed();
        let mut ssl = Ssl::new(&self.context)?;
        ssl.set_accept_state();
        Ok(SslStream::new(ssl, stream)?)
    }

    fn reload_if_changed(&mut self) {
        let now = [file_version(&self.certificate), file_version(&self.key)];
        if now != self.tried {
            // If one file changes before the other, loading fails now and is retried after the second change.
            self.tried = now;
            match context(&self.certificate, &self.key) {
                Ok(context) => {
                    tracing::info!("the admin server has reloaded its certificate");
                    self.context = context;
                }
                Err(error) => tracing::warn!("the admin server keeps its previous certificate: {error}"),
            }
        }
    }
}

fn context(certificate: &Path, key: &Path) -> Result<SslContext, TlsFileError> {
    let unusable = |what, path: &Path, why: String, more| TlsFileError::Unusable { what, path: path.into(), why, more };
    let of_certificate = |why| unusable("http.tls_certificate", certificate, why, "");
    let of_key =
        |why| unusable("http.tls_key", key, why, ", and its key must be unencrypted and match the certificate");
    let chain = read_limited(certificate, TLS_BYTES_MAX).map_err(|error| of_certificate(error.to_string()))?;
    let chain = X509::stack_from_pem(&chain).map_err(|error| of_certificate(first_reason(&error)))?;
    let mut chain = chain.into_iter();
    let own = chain.next().ok_or_else(|| of_certificate("it contains no certificate".to_owned()))?;
    let pem = read_limited(key, TLS_BYTES_MAX).map_err(|error| of_key(error.to_string()))?;
    // Given a passphrase, even an empty one, OpenSSL never prompts on the terminal.
    let private = PKey::private_key_from_pem_passphrase(&pem, b"").map_err(|error| of_key(first_reason(&error)))?;
    let mut acceptor = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls_server())?;
    acceptor.set_certificate(&own).map_err(|error| of_certificate(first_reason(&error)))?;
    for further in chain {
        acceptor.add_extra_chain_cert(further)?;
    }
    acceptor.set_private_key(&private).map_err(|error| of_key(first_reason(&error)))?;
    acceptor.check_private_key().map_err(|error| of_key(first_reason(&error)))?;
    Ok(acceptor.build().into_context())
}

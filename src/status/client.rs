//! Requests the status of a running relay from its admin server, with TLS and a token if the settings specify them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use curl::easy::{Easy, List};
use openssl::x509::X509;

use super::Status;
use crate::config::{Http, Secret, SecretFileError};
use crate::diagnosis::ErrorChainText as _;
use crate::files::{TLS_BYTES_MAX, read_limited};
use crate::transfer;

/// A relay normally responds within a millisecond, so one that takes this long is considered hung.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// A larger response cannot be from a relay.
const ANSWER_BYTES_MAX: u64 = 4 << 20;

/// libcurl's `CURLE_SSL_PINNEDPUBKEYNOTMATCH`, for which the crate has no predicate.
const OTHER_KEY: u32 = 90;

/// The response of a running relay to a request for `/status`.
pub(crate) struct StatusResponse {
    /// The relay's address, including the scheme.
    pub from: String,
    /// The unmodified JSON, which may contain fields from a newer version.
    pub document: serde_json::Value,
    pub status: Status,
}

/// The reasons why the status of a relay could not be requested.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("cannot query the relay, because http.listen is off")]
    Off,
    #[error("cannot query the relay, because http.listen has port 0")]
    AnyPort,
    #[error("no relay responds at {0} (http.listen): {1}")]
    Unreachable(String, io::Error),
    #[error("the server at {0} (http.listen) accepted the connection, but did not respond within {1:?}")]
    Timeout(String, Duration),
    #[error("the server at {0} (http.listen) is not a compatible version of walpost: {1}")]
    Unexpected(String, String),
    #[error(
        "the relay at {0} rejected the request: set http.token (WALPOST_HTTP_TOKEN or WALPOST_HTTP_TOKEN_FILE) to the \
         relay's token"
    )]
    Unauthorized(String),
    #[error("cannot query the relay at {0}, because the token cannot be read: {why}", why = .1.text())]
    Token(String, SecretFileError),
    #[error(
        "the server at {0} (http.listen) closed the connection: if it uses TLS, set http.tls_certificate to its \
         certificate file"
    )]
    Closed(String),
    #[error("the server at {from} did not present the certificate in {} (http.tls_certificate): {why}", path.display())]
    Certificate { from: String, path: PathBuf, why: String },
}

/// Requests the status once, with the timeout `within`.
pub(crate) async fn request_status(http: &Http, within: Duration) -> Result<StatusResponse, RequestError> {
    let mut address = http.listen.ok_or(RequestError::Off)?;
    if address.port() == 0 {
        return Err(RequestError::AnyPort);
    }
    // A server can listen on the unspecified address, but not every system can connect to it.
    if address.ip().is_unspecified() {
        address.set_ip(match address.ip() {
            IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    let from = format!("{}://{address}", http.scheme());
    let request = {
        let (http, from) = (http.clone(), from.clone());
        move || fetch(&http, &from, within)
    };
    let answer = tokio::task::spawn_blocking(request).await;
    let (code, body) = answer.map_err(|error| RequestError::Unreachable(from.clone(), error.into()))??;
    let unexpected = |what: String| RequestError::Unexpected(from.clone(), what);
    match code {
        200 => {
            let document = serde_json::from_slice(&body).map_err(|error| unexpected(error.to_string()))?;
            let status = serde_json::from_slice(&body).map_err(|error| unexpected(error.to_string()))?;
            Ok(StatusResponse { from, document, status })
        }
        401 => Err(RequestError::Unauthorized(from)),
        code => Err(unexpected(format!("it responded with HTTP status {code}"))),
    }
}

/// Returns the status code and the body of the response. It blocks for at most `within`.
fn fetch(http: &Http, from: &str, within: Duration) -> Result<(u32, Vec<u8>), RequestError> {
    let token = http.token.as_ref().map(|token| token.read()).transpose();
    let token = token.map_err(|error| RequestError::Token(from.to_owned(), error))?;
    let certificate = http.tls_certificate.as_deref();
    let wrong_certificate =
        |path: &Path, why| RequestError::Certificate { from: from.to_owned(), path: path.to_owned(), why };
    let key = certificate.map(|path| pinned_key(path).map_err(|why| wrong_certificate(path, why))).transpose()?;
    let mut curl = Easy::new();
    get(&mut curl, &format!("{from}/status"), token.as_ref(), key.as_deref(), within).map_err(|error| {
        let from = from.to_owned();
        match certificate {
            _ if error.is_operation_timedout() => RequestError::Timeout(from, within),
            _ if error.is_couldnt_connect() => {
                RequestError::Unreachable(from, io::Error::from_raw_os_error(curl.os_errno().unwrap_or_default()))
            }
            Some(path) if error.code() == OTHER_KEY => {
                wrong_certificate(path, "it presented a different certificate".to_owned())
            }
            Some(path) if error.is_ssl_connect_error() => {
                wrong_certificate(path, "the TLS handshake failed".to_owned())
            }
            // A relay with TLS closes a connection in plain text.
            None if error.is_got_nothing() || error.is_recv_error() => RequestError::Closed(from),
            _ if error.is_unsupported_protocol() => {
                RequestError::Unexpected(from, "the response is not HTTP".to_owned())
            }
            _ => RequestError::Unexpected(from, error.description().to_owned()),
        }
    })
}

fn get(
    curl: &mut Easy,
    url: &str,
    token: Option<&Secret>,
    key: Option<&str>,
    within: Duration,
) -> Result<(u32, Vec<u8>), curl::Error> {
    curl.url(url)?;
    curl.noproxy("*")?;
    curl.timeout(within)?;
    if let Some(key) = key {
        // The certificate need not name the address that is used here, so its key is checked instead of its names.
        curl.pinned_public_key(key)?;
        curl.ssl_verify_peer(false)?;
        curl.ssl_verify_host(false)?;
    }
    if let Some(token) = token {
        let mut headers = List::new();
        headers.append(&format!("Authorization: Bearer {}", token.expose()))?;
        curl.http_headers(headers)?;
    }
    transfer::perform(curl, ANSWER_BYTES_MAX)
}

/// Returns the digest of a certificate's public key, in the form that curl expects.
fn pinned_key(certificate: &Path) -> Result<String, String> {
    let pem = read_limited(certificate, TLS_BYTES_MAX).map_err(|error| error.to_string())?;
    let key = X509::from_pem(&pem).and_then(|certificate| certificate.public_key()?.public_key_to_der());
    let digest = openssl::sha::sha256(&key.map_err(|error| error.to_string())?);
    Ok(format!("sha256//{}", base64::engine::general_purpose::STANDARD.encode(digest)))
}

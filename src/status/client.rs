//! Requests the status of a running relay from its admin server, with TLS and a token if the settings specify them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use openssl::ssl::{Ssl, SslContext, SslMethod, SslVerifyMode};
use openssl::x509::X509;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_openssl::SslStream;

use super::Status;
use crate::config::{Http, SecretFileError};
use crate::diagnosis::ErrorChainText as _;
use crate::files::{TLS_BYTES_MAX, read_limited};

/// A relay normally responds within a millisecond, so one that takes this long is considered hung.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// A larger response cannot be from a relay.
const ANSWER_BYTES_MAX: u64 = 4 << 20;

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
    let answer = match tokio::time::timeout(within, fetch(http, address, &from)).await {
        Ok(answer) => answer?,
        Err(_) => return Err(RequestError::Timeout(from, within)),
    };
    // A TLS server responds to plain text with an alert, or with nothing.
    if answer.is_empty() || answer.starts_with(&[0x15, 0x03]) {
        return Err(RequestError::Closed(from));
    }
    let unexpected = |what: String| RequestError::Unexpected(from.clone(), what);
    match parse_http(&String::from_utf8_lossy(&answer)) {
        Some((200, body)) => {
            let document = serde_json::from_str(body).map_err(|error| unexpected(error.to_string()))?;
            let status = serde_json::from_str(body).map_err(|error| unexpected(error.to_string()))?;
            Ok(StatusResponse { from, document, status })
        }
        Some((401, _)) => Err(RequestError::Unauthorized(from)),
        Some((code, _)) => Err(unexpected(format!("it responded with HTTP status {code}"))),
        None => Err(unexpected("the response is not HTTP".to_owned())),
    }
}

async fn fetch(http: &Http, address: SocketAddr, from: &str) -> Result<Vec<u8>, RequestError> {
    let token = http.token.as_ref().map(|token| token.read()).transpose();
    let token = token.map_err(|error| RequestError::Token(from.to_owned(), error))?;
    let token = token.map(|token| format!("Authorization: Bearer {}\r\n", token.expose())).unwrap_or_default();
    // With HTTP/1.0, the response ends when the connection closes, so no HTTP library is needed.
    let request = format!("GET /status HTTP/1.0\r\nHost: {address}\r\n{token}Connection: close\r\n\r\n");
    let unreachable = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => RequestError::Closed(from.to_owned()),
        _ => RequestError::Unreachable(from.to_owned(), error),
    };
    let stream = TcpStream::connect(address).await.map_err(unreachable)?;
    match &http.tls_certificate {
        None => exchange(stream, &request).await.map_err(unreachable),
        Some(path) => {
            let wrong = |why| RequestError::Certificate { from: from.to_owned(), path: path.clone(), why };
            let pem = read_limited(path, TLS_BYTES_MAX).map_err(|error| wrong(error.to_string()))?;
            let stream = handshake(stream, &pem).await.map_err(wrong)?;
            exchange(stream, &request).await.map_err(unreachable)
        }
    }
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> io::Result<Vec<u8>> {
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
    Ok(answer)
}

/// Performs the TLS handshake. The certificate need not name the address that is used here, so instead of verifying the
/// host name, this requires exactly the certificate in `pem`.
async fn handshake(stream: TcpStream, pem: &[u8]) -> Result<SslStream<TcpStream>, String> {
    let text = |error: openssl::error::ErrorStack| error.to_string();
    let wanted = X509::from_pem(pem).map_err(text)?.to_der().map_err(text)?;
    let mut context = SslContext::builder(SslMethod::tls_client()).map_err(text)?;
    context.set_verify(SslVerifyMode::NONE);
    let mut stream = SslStream::new(Ssl::new(&context.build()).map_err(text)?, stream).map_err(text)?;
    Pin::new(&mut stream).connect().await.map_err(|error| format!("the TLS handshake failed ({error})"))?;
    let shown = stream.ssl().peer_certificate().and_then(|shown| shown.to_der().ok());
    if shown.as_ref() == Some(&wanted) { Ok(stream) } else { Err("it presented a different certificate".to_owned()) }
}

/// Splits a response into its status code and its body.
fn parse_http(response: &str) -> Option<(u16, &str)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.strip_prefix("HTTP/1.")?.split_whitespace().nth(1)?.parse().ok()?, body.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_parsed_into_status_code_and_body() {
        let response = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 9\r\n\r\nstarting\n";
        assert_eq!(parse_http(response), Some((503, "starting")));
        assert_eq!(parse_http("HTTP/1.1 200 OK\r\n\r\n"), Some((200, "")));
        assert_eq!(parse_http("SSH-2.0"), None);
        assert_eq!(parse_http("HTTP/1.1 x\r\n\r\n"), None);
    }
}

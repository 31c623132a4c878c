//! Asks a running relay for its status at the admin server that the settings name, as it has to be asked: by TLS where it has a
//! certificate, with the token where there is one.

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
use crate::diagnosis::ErrorText as _;
use crate::files::{TLS_BYTES_MAX, read_limited};

/// A relay answers in a millisecond; one that takes this long hangs.
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// More than this is not from a relay.
const ANSWER_BYTES_MAX: u64 = 4 << 20;

/// What a running relay said.
pub struct StatusResponse {
    /// Its address, with the scheme.
    pub from: String,
    /// As the relay wrote it: a newer one may say more than this version knows.
    pub document: serde_json::Value,
    pub status: Status,
}

/// Why no relay could be asked. One sentence each.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("no relay can be asked, because http.listen is off")]
    Off,
    #[error("no relay can be asked, because http.listen has port 0")]
    AnyPort,
    #[error("no relay answers at {0} (http.listen): {1}")]
    Unreachable(String, io::Error),
    #[error("something listens at {0} (http.listen), but it did not answer within {1:?}")]
    Timeout(String, Duration),
    #[error("what answers at {0} (http.listen) is no walpost of a version that this one understands: {1}")]
    Unexpected(String, String),
    #[error("the relay at {0} requires another token than http.token (WALPOST_HTTP_TOKEN, or _FILE) says here")]
    Unauthorized(String),
    #[error("the relay at {0} cannot be asked, because its token is not known here: {why}", why = .1.text())]
    Token(String, SecretFileError),
    #[error(
        "what listens at {0} (http.listen) hangs up: if it speaks TLS, name the file of its certificate (http.tls_certificate)"
    )]
    Closed(String),
    #[error("what answers at {from} does not show the certificate in {} (http.tls_certificate): {why}", path.display())]
    Certificate { from: String, path: PathBuf, why: String },
}

/// Asks once. Ends after `within`, whatever is there.
pub async fn request_status(http: &Http, within: Duration) -> Result<StatusResponse, RequestError> {
    let mut address = http.listen.ok_or(RequestError::Off)?;
    if address.port() == 0 {
        return Err(RequestError::AnyPort);
    }
    // "All addresses" can be listened at, but not everywhere called.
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
    // Nothing, or the alert with which a TLS server answers plain text.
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
        Some((code, _)) => Err(unexpected(format!("it answers with the code {code}"))),
        None => Err(unexpected("the answer is not HTTP".to_owned())),
    }
}

async fn fetch(http: &Http, address: SocketAddr, from: &str) -> Result<Vec<u8>, RequestError> {
    let token = http.token.as_ref().map(|token| token.read()).transpose();
    let token = token.map_err(|error| RequestError::Token(from.to_owned(), error))?;
    let token = token.map(|token| format!("Authorization: Bearer {}\r\n", token.expose())).unwrap_or_default();
    // HTTP 1.0 needs no client: the answer ends where the connection ends.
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

/// The relay is called by an address that its certificate need not name: so it has to be the very certificate in the file.
async fn handshake(stream: TcpStream, pem: &[u8]) -> Result<SslStream<TcpStream>, String> {
    let text = |error: openssl::error::ErrorStack| error.to_string();
    let wanted = X509::from_pem(pem).map_err(text)?.to_der().map_err(text)?;
    let mut context = SslContext::builder(SslMethod::tls_client()).map_err(text)?;
    context.set_verify(SslVerifyMode::NONE);
    let mut stream = SslStream::new(Ssl::new(&context.build()).map_err(text)?, stream).map_err(text)?;
    Pin::new(&mut stream).connect().await.map_err(|error| format!("the TLS handshake failed ({error})"))?;
    let shown = stream.ssl().peer_certificate().and_then(|shown| shown.to_der().ok());
    if shown.as_ref() == Some(&wanted) { Ok(stream) } else { Err("it shows another one".to_owned()) }
}

/// The status code and the body.
fn parse_http(response: &str) -> Option<(u16, &str)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.strip_prefix("HTTP/1.")?.split_whitespace().nth(1)?.parse().ok()?, body.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_its_status_code_and_its_body() {
        let response = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 9\r\n\r\nstarting\n";
        assert_eq!(parse_http(response), Some((503, "starting")));
        assert_eq!(parse_http("HTTP/1.1 200 OK\r\n\r\n"), Some((200, "")));
        assert_eq!(parse_http("SSH-2.0"), None);
        assert_eq!(parse_http("HTTP/1.1 x\r\n\r\n"), None);
    }
}

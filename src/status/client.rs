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

/// More than this is not from a relay.
const ANSWER_BYTES_MAX: u64 = 4 << 20;

/// What a running relay said.
pub struct Answer {
    /// Its address, with the scheme.
    pub from: String,
    /// As the relay wrote it: a newer one may say more than this version knows.
    pub document: serde_json::Value,
    pub status: Status,
}

/// Why no relay could be asked. One sentence each.
#[derive(Debug, thiserror::Error)]
pub enum Silence {
    #[error("no relay can be asked, because http.listen is off")]
    Off,
    #[error("no relay can be asked, because http.listen has port 0")]
    AnyPort,
    #[error("no relay answers at {0} (http.listen): {1}")]
    Unreachable(String, io::Error),
    #[error("something listens at {0} (http.listen), but it did not answer within {1:?}")]
    Slow(String, Duration),
    #[error("what answers at {0} (http.listen) is no walpost of a version that this one understands: {1}")]
    Stranger(String, String),
    #[error("the relay at {0} wants another token than http.token (WALPOST_HTTP_TOKEN, or _FILE) says here")]
    Refused(String),
    #[error("the relay at {0} cannot be asked, because its token is not known here: {why}", why = .1.text())]
    Token(String, SecretFileError),
    #[error(
        "what listens at {0} (http.listen) hangs up: if it speaks TLS, name the file of its certificate (http.tls_certificate)"
    )]
    HangsUp(String),
    #[error("what answers at {from} does not show the certificate in {} (http.tls_certificate): {why}", path.display())]
    Certificate { from: String, path: PathBuf, why: String },
}

impl Silence {
    /// Whether something is there that may well be a relay, or is in its place.
    pub fn is_somebody(&self) -> bool {
        !matches!(self, Silence::Off | Silence::AnyPort | Silence::Unreachable(..))
    }
}

/// Asks once. Ends after `within`, whatever is there.
pub async fn ask(http: &Http, within: Duration) -> Result<Answer, Silence> {
    let mut address = http.listen.ok_or(Silence::Off)?;
    if address.port() == 0 {
        return Err(Silence::AnyPort);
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
        Err(_) => return Err(Silence::Slow(from, within)),
    };
    // Nothing, or the alert by which TLS answers what is none.
    if answer.is_empty() || answer.starts_with(&[0x15, 0x03]) {
        return Err(Silence::HangsUp(from));
    }
    let document = match document(&answer) {
        Ok(document) => document,
        Err(Odd::Code(401)) => return Err(Silence::Refused(from)),
        Err(odd) => return Err(Silence::Stranger(from, odd.to_string())),
    };
    match serde_json::from_value(document.clone()) {
        Ok(status) => Ok(Answer { from, document, status }),
        Err(error) => Err(Silence::Stranger(from, error.to_string())),
    }
}

async fn fetch(http: &Http, address: SocketAddr, from: &str) -> Result<Vec<u8>, Silence> {
    let token = match &http.token {
        Some(token) => Some(token.read().map_err(|error| Silence::Token(from.to_owned(), error))?),
        None => None,
    };
    let token = token.map(|token| format!("Authorization: Bearer {}\r\n", token.expose())).unwrap_or_default();
    // HTTP 1.0 needs no client: the answer ends where the connection ends.
    let request = format!("GET /status HTTP/1.0\r\nHost: {address}\r\n{token}Connection: close\r\n\r\n");
    let unreachable = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Silence::HangsUp(from.to_owned()),
        _ => Silence::Unreachable(from.to_owned(), error),
    };
    let stream = TcpStream::connect(address).await.map_err(unreachable)?;
    match &http.tls_certificate {
        None => exchange(stream, &request).await.map_err(unreachable),
        Some(path) => {
            let wrong = |why| Silence::Certificate { from: from.to_owned(), path: path.clone(), why };
            let pem = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
            let stream = shake_hands(stream, &pem).await.map_err(wrong)?;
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
async fn shake_hands(stream: TcpStream, pem: &[u8]) -> Result<SslStream<TcpStream>, String> {
    let text = |error: openssl::error::ErrorStack| error.to_string();
    let wanted = X509::from_pem(pem).map_err(text)?.to_der().map_err(text)?;
    let mut context = SslContext::builder(SslMethod::tls_client()).map_err(text)?;
    context.set_verify(SslVerifyMode::NONE);
    let mut stream = SslStream::new(Ssl::new(&context.build()).map_err(text)?, stream).map_err(text)?;
    Pin::new(&mut stream).connect().await.map_err(|error| format!("the TLS handshake failed ({error})"))?;
    let shown = stream.ssl().peer_certificate().and_then(|shown| shown.to_der().ok());
    if shown.as_ref() == Some(&wanted) { Ok(stream) } else { Err("it shows another one".to_owned()) }
}

/// An answer that is no status.
#[derive(Debug, thiserror::Error)]
enum Odd {
    #[error("the answer is not HTTP")]
    NoHttp,
    #[error("it answers with the code {0}")]
    Code(u16),
    #[error("{0}")]
    NoJson(serde_json::Error),
}

/// The JSON of an HTTP answer, or what is wrong with it.
fn document(answer: &[u8]) -> Result<serde_json::Value, Odd> {
    let text = std::str::from_utf8(answer).map_err(|_| Odd::NoHttp)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or(Odd::NoHttp)?;
    let mut first = head.lines().next().unwrap_or_default().split(' ');
    let version = first.next().filter(|version| version.starts_with("HTTP/1."));
    match version.and_then(|_| first.next()?.parse().ok()) {
        Some(200) => serde_json::from_str(body).map_err(Odd::NoJson),
        Some(code) => Err(Odd::Code(code)),
        None => Err(Odd::NoHttp),
    }
}

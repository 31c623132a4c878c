//! One connection to a broker. It carries one request at a time, and is not used again after an error.
//!
//! Opening it includes TLS, the choice of versions, the login, and a request for the cluster's id.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, timeout};
use tokio_openssl::SslStream;

use super::FailedAddresses;
use super::options::ConnectionOptions;
use super::protocol::requests::Frame;
use super::protocol::responses::{ApiVersions, Reader};
use super::protocol::{Api, Metadata, Request, Response};
use crate::config::Settings;
use crate::config::kafka::PROTOCOL;
use crate::kafka::cluster::stable_id;
use crate::kafka::credentials::Credentials;

mod sasl;
mod tls;

use sasl::Login;
use tls::Tls;

const DEFAULT_PORT: u16 = 9092;
/// A listener with TLS answers a plaintext request with these bytes, and closes the connection.
const TLS_ALERT: [u8; 2] = [0x15, 0x03];
/// The time after which the next address of a host is tried.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection is replaced after this share of its SASL session, so that no request arrives too late.
const SESSION_SHARE: f64 = 0.8;

/// Why a connection cannot be used.
#[derive(Debug)]
pub(super) enum ConnectionError {
    /// The broker has closed it.
    Disconnected,
    Transport(String),
    /// The login has failed. The text is in the form that `ConnectionDiagnoser` recognizes.
    Login(String),
}

impl ConnectionError {
    /// Returns the code that librdkafka would report, which is none for a closed connection, and the text.
    pub(super) fn into_parts(self) -> (Option<Code>, String) {
        match self {
            ConnectionError::Disconnected => (None, "Disconnected".to_owned()),
            ConnectionError::Transport(why) => (Some(Code::BrokerTransportFailure), why),
            ConnectionError::Login(why) => (Some(Code::Authentication), why),
        }
    }
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> ConnectionError {
        match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Self::Disconnected,
            _ => Self::Transport(error.to_string()),
        }
    }
}

/// A socket with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin {
    fn socket(&self) -> &TcpStream;
}

impl Stream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl Stream for SslStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref()
    }
}

/// Opens connections with the credentials that were current at its creation. Only a token is read for each login.
pub(super) struct Connector {
    options: ConnectionOptions,
    tls: Option<Tls>,
    login: Option<Login>,
    failed_addresses: Arc<FailedAddresses>,
}

/// A connection that is ready for a request.
pub(super) struct Connection<'a> {
    options: &'a ConnectionOptions,
    peer: SocketAddr,
    stream: BufReader<Box<dyn Stream>>,
    versions: ApiVersions,
    correlation_id: i32,
    used_at: Instant,
    expires_at: Option<Instant>,
    pub cluster_id: String,
    /// The duration of the first request, which the broker answers from its memory.
    pub round_trip: Duration,
}

impl Connector {
    /// Fails if the certificates or the key cannot be used.
    pub(super) fn new(
        settings: &Settings,
        credentials: &Arc<Credentials>,
        failed_addresses: Arc<FailedAddresses>,
    ) -> Result<Connector, String> {
        let properties = credentials.files().properties(&settings.kafka);
        let protocol = properties.get(PROTOCOL).unwrap_or_default();
        Ok(Connector {
            options: ConnectionOptions::new(settings),
            tls: protocol.ends_with("ssl").then(|| Tls::new(&properties)).transpose()?,
            login: protocol.starts_with("sasl").then(|| Login::new(&properties, credentials)).transpose()?,
            failed_addresses,
        })
    }

    /// `address` is a host with an optional port.
    pub(super) async fn open(&self, address: &str) -> Result<Connection<'_>, ConnectionError> {
        let limit = self.options.setup_timeout;
        timeout(limit, self.try_addresses(address)).await.unwrap_or_else(|_| Err(timed_out("Connection setup", limit)))
    }

    /// Lets later connections prefer the host's other addresses.
    pub(super) fn avoid_address_of(&self, connection: &Connection<'_>) {
        self.failed_addresses.add(connection.peer);
    }

    /// Resolves the host for each connection, and tries its addresses in turn.
    async fn try_addresses(&self, address: &str) -> Result<Connection<'_>, ConnectionError> {
        let (host, port) = host_and_port(address);
        let unresolved = |why: String| ConnectionError::Transport(format!("Failed to resolve '{host}:{port}': {why}"));
        let is_allowed =
            |peer: &SocketAddr| if peer.is_ipv4() { self.options.allows_ipv4 } else { self.options.allows_ipv6 };
        let resolved = lookup_host((host, port)).await.map_err(|error| unresolved(error.to_string()))?;
        let mut peers: Vec<SocketAddr> = resolved.filter(is_allowed).collect();
        self.failed_addresses.sort(&mut peers);
        let mut connect_error = unresolved("it has no address of broker.address.family".to_owned());
        // The error of an address that has accepted the connection says more.
        let mut setup_error = None;
        for (index, &peer) in peers.iter().enumerate() {
            // The address counts as failed until it has worked, because an attempt that hangs is canceled.
            self.failed_addresses.add(peer);
            let limit = if index + 1 < peers.len() { ADDRESS_TIMEOUT } else { self.options.setup_timeout };
            let socket =
                match timeout(limit, TcpStream::connect(peer)).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                    Ok(socket) => socket,
                    Err(error) => {
                        connect_error = ConnectionError::Transport(format!("Connect to {peer} failed: {error}"));
                        continue;
                    }
                };
            match self.set_up(host, peer, socket).await {
                Ok(connection) => {
                    self.failed_addresses.remove(peer);
                    return Ok(connection);
                }
                Err(error @ ConnectionError::Login(_)) => return Err(error),
                Err(error) => setup_error = Some(error),
            }
        }
        Err(setup_error.unwrap_or(connect_error))
    }

    async fn set_up(&self, host: &str, peer: SocketAddr, socket: TcpStream) -> Result<Connection<'_>, ConnectionError> {
        socket.set_nodelay(true)?;
        SockRef::from(&socket).set_keepalive(self.options.uses_keepalive)?;
        // An abandoned connection is reset, so that the kernel discards a request that it has not sent yet.
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        let stream: Box<dyn Stream> = match &self.tls {
            Some(tls) => Box::new(tls.connect(host, socket).await?),
            None => Box::new(socket),
        };
        let mut connection = Connection {
            options: &self.options,
            peer,
            stream: BufReader::new(stream),
            versions: vec![(Api::Versions as i16, Api::Versions.versions())],
            correlation_id: 0,
            used_at: Instant::now(),
            expires_at: None,
            cluster_id: String::new(),
            round_trip: Duration::ZERO,
        };
        let asked_at = Instant::now();
        connection.versions = connection.call(Api::Versions, |_| {}, |reader| reader.api_versions()).await?;
        connection.round_trip = asked_at.elapsed();
        if let Some(login) = &self.login {
            let started_at = Instant::now();
            let lifetime = login.perform(&mut connection).await?;
            connection.expires_at =
                lifetime.and_then(|lifetime| started_at.checked_add(lifetime.mul_f64(SESSION_SHARE)));
        }
        connection.cluster_id = stable_id(connection.describe_cluster().await?.cluster_id);
        Ok(connection)
    }
}

impl Connection<'_> {
    pub(super) async fn describe_cluster(&mut self) -> Result<Metadata, ConnectionError> {
        self.call(Api::Metadata, |frame| frame.put_metadata(&[]), |reader| reader.metadata()).await
    }

    /// Fails unless the broker accepts the requests with which records are produced.
    pub(super) fn check_versions(&self) -> Result<(), ConnectionError> {
        self.version(Api::InitProducerId)?;
        self.version(Api::Produce).map(drop)
    }

    /// `limit` applies to a Produce request.
    pub(super) async fn send(&mut self, request: Request, limit: Duration) -> Result<Response, ConnectionError> {
        let ConnectionOptions { codec, replication_timeout, .. } = *self.options;
        Ok(match request {
            Request::Produce(id, batches) => {
                let body = |frame: &mut Frame| frame.put_produce(id, &batches, codec, replication_timeout);
                Response::Produce(self.call_within(limit, Api::Produce, body, |reader| reader.produce()).await?)
            }
            Request::Metadata(topics) => {
                let body = |frame: &mut Frame| frame.put_metadata(&topics);
                Response::Metadata(self.call(Api::Metadata, body, |reader| reader.metadata()).await?)
            }
            Request::ProducerId => {
                let body = Frame::put_init_producer_id;
                Response::ProducerId(self.call(Api::InitProducerId, body, |reader| reader.producer_id()).await?)
            }
        })
    }

    /// Returns the time at which an idle connection must be closed. Load balancers drop idle connections silently.
    pub(super) fn usable_until(&self) -> Option<Instant> {
        self.options.idle_timeout.map(|idle| self.used_at + idle).into_iter().chain(self.expires_at).min()
    }

    /// Whether an idle connection can take a request. A broker sends nothing unasked, unless it closes the connection.
    pub(super) fn is_usable(&self, now: Instant) -> bool {
        let is_silent = || self.socket().try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        self.usable_until().is_none_or(|until| now < until) && is_silent()
    }

    /// Lets an idle connection end without a reset when it is dropped, which the broker would log.
    pub(super) fn close_gracefully(&self) {
        let _ = SockRef::from(self.socket()).set_linger(None);
    }

    fn socket(&self) -> &TcpStream {
        self.stream.get_ref().socket()
    }

    /// Returns the highest version that both sides know.
    fn version(&self, api: Api) -> Result<i16, ConnectionError> {
        let is_accepted =
            |version: &i16| self.versions.iter().any(|(key, known)| *key == api as i16 && known.contains(version));
        api.versions().rfind(is_accepted).ok_or_else(|| {
            ConnectionError::Transport(format!(
                "the broker accepts none of the versions of {api:?} requests that the direct producer sends; set \
                 kafka.producer to librdkafka"
            ))
        })
    }

    /// Sends a request that the broker answers from its memory, and parses the response.
    async fn call<T>(
        &mut self,
        api: Api,
        put_body: impl FnOnce(&mut Frame),
        parse: impl FnOnce(&mut Reader<'_>) -> Option<T>,
    ) -> Result<T, ConnectionError> {
        self.call_within(self.options.lookup_timeout, api, put_body, parse).await
    }

    async fn call_within<T>(
        &mut self,
        limit: Duration,
        api: Api,
        put_body: impl FnOnce(&mut Frame),
        parse: impl FnOnce(&mut Reader<'_>) -> Option<T>,
    ) -> Result<T, ConnectionError> {
        let version = self.version(api)?;
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let mut frame = Frame::new(api, version, self.correlation_id, &self.options.client_id);
        put_body(&mut frame);
        let response = timeout(limit, self.exchange(frame)).await;
        let response = response.unwrap_or_else(|_| Err(timed_out(&format!("{api:?} request"), limit)))?;
        self.used_at = Instant::now();
        let parsed = Reader::new(&response, version, self.correlation_id).and_then(|mut reader| parse(&mut reader));
        parsed.ok_or_else(|| ConnectionError::Transport(format!("the response to a {api:?} request is malformed")))
    }

    async fn exchange(&mut self, frame: Frame) -> Result<Vec<u8>, ConnectionError> {
        for part in frame.finish() {
            self.stream.write_all(&part).await?;
        }
        let length = self.stream.read_u32().await?;
        if length.to_be_bytes().starts_with(&TLS_ALERT) {
            return Err(ConnectionError::Disconnected);
        }
        if length as usize > self.options.response_bytes_max {
            return Err(ConnectionError::Transport(format!(
                "a response of {length} bytes exceeds receive.message.max.bytes; check that the address belongs to a \
                 Kafka listener with this security.protocol"
            )));
        }
        // The buffer grows with the bytes that arrive, and not with the length that the broker claims.
        let mut response = Vec::with_capacity((length as usize).min(4096));
        (&mut self.stream).take(length.into()).read_to_end(&mut response).await?;
        if response.len() == length as usize { Ok(response) } else { Err(ConnectionError::Disconnected) }
    }
}

fn timed_out(what: &str, limit: Duration) -> ConnectionError {
    ConnectionError::Transport(format!("{what} timed out after {} ms", limit.as_millis()))
}

fn host_and_port(address: &str) -> (&str, u16) {
    let with_port = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = with_port.unwrap_or((address, DEFAULT_PORT));
    (host.trim_start_matches('[').trim_end_matches(']'), port)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_address_may_omit_its_port() {
        let parsed = ["kafka:1", "kafka", "[::1]:2", "[::1]"].map(super::host_and_port);
        assert_eq!(parsed, [("kafka", 1), ("kafka", 9092), ("::1", 2), ("::1", 9092)]);
    }
}

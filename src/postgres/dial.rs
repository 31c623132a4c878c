//! Opens the socket for a session. It tries each host in order and each of its IP addresses, negotiates TLS according
//! to `sslmode`, and applies `connect_timeout`. The replication connection and the SQL sessions differ only in the
//! `SessionHandshake` that they run on the socket.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream, lookup_host};

use crate::config::Secret;
use crate::postgres::address::{ConnectionConfig, Host, Keepalive, PasswordSource, Server, SessionAttrs};
use crate::postgres::connect_error::{ConnectError, FailedAttempt};
use crate::postgres::error::{ConnectionFailure, ErrorKind};
use crate::postgres::replication::protocol::ProtocolError;
use crate::postgres::socket::Socket;
use crate::postgres::tls::{SslMode, Tls, TlsError};
use crate::postgres::{passfile, token};

/// The default socket directories of Debian's libpq and of upstream libpq.
const SOCKET_FOLDERS: &[&str] = &["/var/run/postgresql", "/tmp"];

/// The startup and authentication that a kind of session performs on a new socket.
pub(crate) trait SessionHandshake: Sync {
    type Session: Send;
    fn begin(
        &self,
        socket: Socket,
        entry: &LoginParameters,
    ) -> impl Future<Output = Result<Self::Session, ConnectionFailure>> + Send;
}

/// The settings and the password for logging in to one server.
pub(crate) struct LoginParameters<'a> {
    pub address: &'a ConnectionConfig,
    pub server: &'a Server,
    pub password: Option<Secret>,
    pub session_attrs: SessionAttrs,
    /// The host, port and IP address, for use in messages.
    pub target: String,
}

impl LoginParameters<'_> {
    /// Checks that the server is of the kind that `target_session_attrs` requires. From PostgreSQL 14 on, a server
    /// reports its kind in two parameters. A server that does not is accepted.
    pub(crate) fn check_attrs(&self, parameter: impl Fn(&str) -> Option<String>) -> Result<(), ConnectionFailure> {
        let on = |name| parameter(name).map(|value| value == "on");
        let standby = on("in_hot_standby");
        let read_only = match (standby, on("default_transaction_read_only")) {
            (Some(standby), Some(default)) => Some(standby || default),
            _ => None,
        };
        let (wanted, refused, found) = match self.session_attrs {
            SessionAttrs::Any | SessionAttrs::PreferStandby => return Ok(()),
            SessionAttrs::ReadWrite => ("read-write", read_only == Some(true), "read-only or a standby"),
            SessionAttrs::ReadOnly => ("read-only", read_only == Some(false), "writable"),
            SessionAttrs::Primary => ("primary", standby == Some(true), "a standby"),
            SessionAttrs::Standby => ("standby", standby == Some(false), "a primary"),
        };
        if refused { Err(ConnectionFailure::SessionAttrs { wanted, found }) } else { Ok(()) }
    }
}

/// Tries the servers until one accepts the login. The error lists every attempt.
pub(crate) async fn connect<L: SessionHandshake>(
    address: &ConnectionConfig,
    login: &L,
) -> Result<L::Session, ConnectError> {
    match search(address, login, false).await {
        // The cached token may have been revoked, or may have expired without saying when it would.
        Err(error) if matches!(address.password_from, PasswordSource::Token(_)) && error.is_refused_login() => {
            search(address, login, true).await
        }
        outcome => outcome,
    }
}

async fn search<L: SessionHandshake>(
    address: &ConnectionConfig,
    login: &L,
    token_refused: bool,
) -> Result<L::Session, ConnectError> {
    let mut attempts = Vec::new();
    let refused = |attempts| ConnectError::Connect {
        user: address.user.clone(),
        database: address.database.clone(),
        password_from: password_from(address),
        attempts,
    };
    let tls = match (address.tls.mode > SslMode::Disable).then(|| Tls::new(&address.tls, address.home.as_deref())) {
        None => None,
        Some(Ok(tls)) => Some(tls),
        Some(Err(error)) => {
            let target = address.servers.first().map(Server::to_string).unwrap_or_default();
            attempts.push(FailedAttempt { target, failure: error.into() });
            return Err(refused(attempts));
        }
    };
    // With prefer-standby, the first pass accepts only standbys and the second accepts any server.
    let passes: &[SessionAttrs] = match address.session_attrs {
        SessionAttrs::PreferStandby => &[SessionAttrs::Standby, SessionAttrs::Any],
        _ => std::slice::from_ref(&address.session_attrs),
    };
    for session_attrs in passes {
        for server in shuffled(&address.servers, address.shuffle) {
            let endpoints = match within(address, endpoints(server)).await {
                Ok(endpoints) => endpoints,
                Err(failure) => {
                    attempts.push(FailedAttempt { target: server.to_string(), failure });
                    continue;
                }
            };
            let password = match &address.password_from {
                PasswordSource::Token(method) => match token::obtain(method, address, server, token_refused).await {
                    Ok(token) => Some(token),
                    Err(failure) => {
                        attempts.push(FailedAttempt { target: server.to_string(), failure });
                        return Err(refused(attempts));
                    }
                },
                _ => password(address, server),
            };
            for endpoint in shuffled(&endpoints, address.shuffle) {
                let entry = LoginParameters {
                    address,
                    server,
                    password: password.clone(),
                    session_attrs: *session_attrs,
                    target: describe(server, endpoint),
                };
                for &step in steps(address.tls.mode, endpoint) {
                    let outcome = within(address, async {
                        let socket = open(server, endpoint, step, tls.as_ref(), address).await?;
                        login.begin(socket, &entry).await
                    })
                    .await;
                    let failure = match outcome {
                        Ok(session) => return Ok(session),
                        Err(failure) => failure,
                    };
                    let ends = ends_the_search(&failure);
                    let other_way = helped_by_other_way(step, &failure);
                    attempts.push(FailedAttempt { target: entry.target.clone(), failure });
                    if other_way {
                        continue;
                    }
                    if ends {
                        return Err(refused(attempts));
                    }
                    break;
                }
            }
        }
    }
    Err(refused(attempts))
}

async fn within<T>(
    address: &ConnectionConfig,
    work: impl Future<Output = Result<T, ConnectionFailure>>,
) -> Result<T, ConnectionFailure> {
    match address.connect_timeout {
        Some(limit) => {
            tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(ConnectionFailure::Timeout(limit.as_secs())))
        }
        None => work.await,
    }
}

/// Returns whether to stop trying other servers. If one has rejected the login, the others would reject it too.
fn ends_the_search(failure: &ConnectionFailure) -> bool {
    use ErrorKind::*;
    !matches!(failure.kind(), Unreachable | ShuttingDown | TooManyConnections | ReadOnly | Tls | Protocol)
}

fn shuffled<T>(items: &[T], shuffle: bool) -> Vec<&T> {
    let mut order: Vec<&T> = items.iter().collect();
    if shuffle {
        let mut random = [0; 8];
        for at in (1..order.len()).rev() {
            // If no random bytes are available, an unshuffled order is acceptable.
            let _ = openssl::rand::rand_bytes(&mut random);
            order.swap(at, (u64::from_ne_bytes(random) % (at as u64 + 1)) as usize);
        }
    }
    order
}

/// One resolved socket address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Endpoint {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

async fn endpoints(server: &Server) -> Result<Vec<Endpoint>, ConnectionFailure> {
    if let Some(ip) = server.hostaddr {
        return Ok(vec![Endpoint::Tcp(SocketAddr::new(ip, server.port))]);
    }
    let name = match &server.host {
        Host::Unix(folder) => return Ok(vec![Endpoint::Unix(socket_file(folder, server.port))]),
        Host::Tcp(name) => name,
        Host::Default => {
            let file = SOCKET_FOLDERS.iter().map(|folder| socket_file(Path::new(folder), server.port));
            if let Some(file) = file.into_iter().find(|file| file.exists()) {
                return Ok(vec![Endpoint::Unix(file)]);
            }
            "localhost"
        }
    };
    let found: Vec<Endpoint> =
        lookup_host((name, server.port)).await.map_err(ConnectionFailure::Resolve)?.map(Endpoint::Tcp).collect();
    if found.is_empty() {
        return Err(ConnectionFailure::Resolve(io::Error::new(io::ErrorKind::NotFound, "it has no address")));
    }
    Ok(found)
}

fn socket_file(folder: &Path, port: u16) -> PathBuf {
    folder.join(format!(".s.PGSQL.{port}"))
}

fn describe(server: &Server, endpoint: &Endpoint) -> String {
    match endpoint {
        Endpoint::Unix(path) => path.display().to_string(),
        Endpoint::Tcp(socket) => {
            let family = if socket.is_ipv4() { "IPv4" } else { "IPv6" };
            match &server.host {
                Host::Tcp(name) if *name == socket.ip().to_string() => format!("{server} ({family})"),
                Host::Default if server.hostaddr.is_some() => format!("{server} ({family})"),
                _ => format!("{server} ({family} {})", socket.ip()),
            }
        }
    }
}

fn passfile(address: &ConnectionConfig) -> Option<PathBuf> {
    address.passfile.clone().or_else(|| Some(address.home.as_ref()?.join(".pgpass")))
}

/// Returns the origin of the password that was sent.
fn password_from(address: &ConnectionConfig) -> PasswordSource {
    match (&address.password, passfile(address)) {
        _ if matches!(address.password_from, PasswordSource::Token(_)) => address.password_from.clone(),
        (Some(_), _) | (None, None) => address.password_from.clone(),
        (None, Some(path)) => PasswordSource::File(path),
    }
}

fn password(address: &ConnectionConfig, server: &Server) -> Option<Secret> {
    if address.password.is_some() {
        return address.password.clone();
    }
    let path = passfile(address)?;
    // As in libpq, a default socket directory matches the host name localhost.
    let host = match (&server.host, server.hostaddr) {
        (Host::Tcp(name), _) => name.clone(),
        (Host::Unix(folder), _) if SOCKET_FOLDERS.iter().any(|usual| folder == Path::new(usual)) => "localhost".into(),
        (Host::Unix(folder), _) => folder.display().to_string(),
        (Host::Default, Some(ip)) => ip.to_string(),
        (Host::Default, None) => "localhost".into(),
    };
    passfile::look_up(&path, &host, server.port, &address.database, &address.user)
}

/// How one connection attempt uses TLS. Each `sslmode` is a sequence of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TlsAttempt {
    Plain,
    Tls,
    /// Use TLS if the server offers it, and otherwise continue unencrypted on the same socket.
    Offered,
}

fn steps(mode: SslMode, endpoint: &Endpoint) -> &'static [TlsAttempt] {
    match (mode, endpoint) {
        // Postgres offers no TLS on a Unix socket, and libpq does not ask.
        (_, Endpoint::Unix(_)) | (SslMode::Disable, _) => &[TlsAttempt::Plain],
        (SslMode::Allow, _) => &[TlsAttempt::Plain, TlsAttempt::Tls],
        (SslMode::Prefer, _) => &[TlsAttempt::Offered, TlsAttempt::Plain],
        (SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull, _) => &[TlsAttempt::Tls],
    }
}

/// Returns whether the mode's next attempt could succeed. It cannot after a wrong password, which would only be sent a
/// second time.
fn helped_by_other_way(step: TlsAttempt, failure: &ConnectionFailure) -> bool {
    let refused = failure
        .sqlstate()
        .is_some_and(|sqlstate| (sqlstate.starts_with("28") && sqlstate != "28P01") || sqlstate.starts_with("08"));
    match step {
        TlsAttempt::Plain => refused,
        TlsAttempt::Offered => refused || matches!(failure, ConnectionFailure::Tls(_)),
        TlsAttempt::Tls => false,
    }
}

async fn open(
    server: &Server,
    endpoint: &Endpoint,
    step: TlsAttempt,
    tls: Option<&Tls>,
    address: &ConnectionConfig,
) -> Result<Socket, ConnectionFailure> {
    let mut raw = match endpoint {
        Endpoint::Unix(path) => Socket::unix(UnixStream::connect(path).await.map_err(ConnectionFailure::Connect)?),
        Endpoint::Tcp(socket) => {
            let stream = TcpStream::connect(socket).await.map_err(ConnectionFailure::Connect)?;
            tune(&stream, &address.keepalive).map_err(ConnectionFailure::Connect)?;
            Socket::tcp(stream)
        }
    };
    let Some(tls) = tls.filter(|_| step != TlsAttempt::Plain) else { return Ok(raw) };
    if !address.tls.direct && !offers_tls(&mut raw).await? {
        return match step {
            TlsAttempt::Offered => Ok(raw),
            _ => Err(TlsError::Refused(address.tls.mode).into()),
        };
    }
    let host = match &server.host {
        Host::Tcp(name) => Some(name.as_str()),
        Host::Default if server.hostaddr.is_none() => Some("localhost"),
        _ => None,
    };
    Ok(raw.encrypt(tls, host).await?)
}

/// Asks whether the server supports TLS. Exactly one byte is read, so that any data that a man in the middle appends
/// goes into the handshake and breaks it.
async fn offers_tls(raw: &mut Socket) -> Result<bool, ConnectionFailure> {
    const DURING: &str = "requesting TLS";
    let mut request = bytes::BytesMut::new();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    raw.write_all(&request).await.map_err(|error| ConnectionFailure::io(DURING, error))?;
    match raw.read_u8().await.map_err(|error| ConnectionFailure::io(DURING, error))? {
        b'S' => Ok(true),
        b'N' => Ok(false),
        // An error message before TLS is unauthenticated, so it is not read.
        tag => Err(ProtocolError::Unexpected { tag, during: "in response to the TLS request" }.into()),
    }
}

/// Sets the socket options. SO_RCVBUF is left alone, because setting it would disable the kernel's automatic tuning.
fn tune(stream: &TcpStream, keepalive: &Keepalive) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    if keepalive.enabled {
        socket.set_tcp_keepalive(
            &TcpKeepalive::new()
                .with_time(keepalive.idle)
                .with_interval(keepalive.interval)
                .with_retries(keepalive.count),
        )?;
    }
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(keepalive.user_timeout)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::error::ServerError;

    fn refusal(sqlstate: &str) -> ConnectionFailure {
        ConnectionFailure::server(ServerError { sqlstate: sqlstate.to_owned(), ..ServerError::default() })
    }

    #[test]
    fn a_wrong_password_is_sent_only_once() {
        for step in [TlsAttempt::Plain, TlsAttempt::Offered, TlsAttempt::Tls] {
            assert!(!helped_by_other_way(step, &refusal("28P01")), "{step:?}");
        }
        assert!(helped_by_other_way(TlsAttempt::Plain, &refusal("28000")));
        assert!(helped_by_other_way(TlsAttempt::Offered, &refusal("28000")));
        assert!(!helped_by_other_way(TlsAttempt::Plain, &refusal("3D000")));
        assert!(!helped_by_other_way(TlsAttempt::Tls, &TlsError::NotDirect.into()));
        assert!(helped_by_other_way(TlsAttempt::Offered, &TlsError::NotDirect.into()));
    }

    #[test]
    fn the_next_host_is_tried_unless_this_one_refused_us() {
        for sqlstate in ["57P03", "53300", "08006"] {
            assert!(!ends_the_search(&refusal(sqlstate)), "{sqlstate}");
        }
        for sqlstate in ["28P01", "28000", "3D000", "42501"] {
            assert!(ends_the_search(&refusal(sqlstate)), "{sqlstate}");
        }
        assert!(!ends_the_search(&ConnectionFailure::Timeout(1)));
        assert!(!ends_the_search(&ConnectionFailure::SessionAttrs { wanted: "primary", found: "a standby" }));
    }

    #[test]
    fn target_session_attrs_go_by_what_the_server_reports() {
        let address = ConnectionConfig::parse("host=h user=u", &|_| None).unwrap();
        let accepts = |session_attrs, standby: &str, read_only: &str| {
            let (address, server) = (&address, &address.servers[0]);
            let entry = LoginParameters { address, server, password: None, session_attrs, target: String::new() };
            let parameter = |name: &str| match name {
                "in_hot_standby" => (!standby.is_empty()).then(|| standby.to_owned()),
                _ => (!read_only.is_empty()).then(|| read_only.to_owned()),
            };
            entry.check_attrs(parameter).is_ok()
        };
        use SessionAttrs::*;
        assert!(
            accepts(ReadWrite, "off", "off") && !accepts(ReadWrite, "on", "off") && !accepts(ReadWrite, "off", "on")
        );
        assert!(accepts(ReadOnly, "on", "off") && accepts(ReadOnly, "off", "on") && !accepts(ReadOnly, "off", "off"));
        assert!(accepts(Primary, "off", "on") && !accepts(Primary, "on", "on"));
        assert!(accepts(Standby, "on", "off") && !accepts(Standby, "off", "off"));
        for session_attrs in [Any, ReadWrite, ReadOnly, Primary, Standby] {
            assert!(accepts(session_attrs, "", ""), "{session_attrs:?}");
        }
    }

    #[test]
    fn a_target_names_host_port_and_family() {
        let server = |host: &str| Server { host: Host::Tcp(host.into()), hostaddr: None, port: 5 };
        let v4 = Endpoint::Tcp("10.0.0.1:5".parse().unwrap());
        let v6 = Endpoint::Tcp("[::1]:5".parse().unwrap());
        assert_eq!(describe(&server("db"), &v4), "db:5 (IPv4 10.0.0.1)");
        assert_eq!(describe(&server("10.0.0.1"), &v4), "10.0.0.1:5 (IPv4)");
        assert_eq!(describe(&server("::1"), &v6), "[::1]:5 (IPv6)");
        assert_eq!(describe(&server("db"), &v6), "db:5 (IPv6 ::1)");
    }
}

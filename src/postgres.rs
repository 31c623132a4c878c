//! A general Postgres client, which knows nothing about outboxes. The replication connection and the SQL sessions share
//! one connection string, one TLS implementation and one set of session settings.
//!
//! `dsn` splits a connection string into names and values, `keys` recognizes the names, and `settings` combines them
//! with the `PG*` variables and the defaults into a `ConnectionConfig`. `dial` then tries its hosts until one accepts
//! the login.

use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::oneshot;
use tokio_postgres::AsyncMessage;
use tokio_postgres::config::{SslMode, SslNegotiation};

use crate::config::{self, Secret, SecretSource};

pub(crate) mod address;
mod client;
mod connection_string_error;
pub(crate) mod connect_error;
pub(crate) mod dial;
mod dsn;
pub(crate) mod error;
mod host_list;
mod keys;
mod passfile;
mod primary;
pub(crate) mod query;
mod remedy;
pub mod replication;
mod settings;
pub(crate) mod socket;
mod tls;
mod token;
mod transaction;

pub use address::ConnectionStringError;
pub use client::Client;
pub use connect_error::ConnectError;
pub use error::{CloseReason, ConnectionFailure, ErrorKind, ServerError, StatementError, StreamError, kind_of};
pub use host_list::HostList;
pub use query::QueryError;
pub(crate) use remedy::{grants_command, grants_command_for, own_role_sql};
pub use tokio_postgres::Error as SqlError;
pub use transaction::Transaction;

use address::{ChannelBinding, ConnectionConfig, PasswordSource, Server, SessionAttrs};
use dial::{LoginParameters, SessionHandshake};
use socket::Socket;

/// The settings of every session. They fix the text formats of values, as Postgres' own logical replication does. They
/// also override timeouts and read-only defaults of the role or the database, because a session may wait for a long
/// time and must write the checkpoint. A serializable reader could make the application's transactions fail, and JIT
/// compilation takes longer than walpost's statements. The last setting is a marker for [`after_login`].
const SESSION_OPTIONS: &str = "-c bytea_output=hex -c datestyle=ISO -c intervalstyle=postgres -c extra_float_digits=3 \
                               -c statement_timeout=0 -c lock_timeout=0 \
                               -c idle_in_transaction_session_timeout=0 -c idle_session_timeout=0 \
                               -c default_transaction_read_only=off -c standard_conforming_strings=on \
                               -c default_transaction_isolation=read\\ committed -c jit=off -c walpost.session=on";

/// If walpost's machine disappears, the server ends its idle sessions within half a minute, which releases their locks.
const KEEPALIVES: &str = "-c tcp_keepalives_idle=10 -c tcp_keepalives_interval=5 -c tcp_keepalives_count=3";

/// An SQL expression for the time zone that the session had before [`after_login`] changed it to UTC. The name may
/// begin with a colon, which distinguishes it from an abbreviation.
pub(crate) const DEFAULT_ZONE: &str = "coalesce(current_setting('walpost.zone', true), 'UTC')";

static REFUSALS: AtomicU64 = AtomicU64::new(0);

/// Returns how often a connection limit or a shutdown has refused this process, so that less urgent work can release its
/// connection.
pub fn refusals() -> u64 {
    REFUSALS.load(Ordering::Relaxed)
}

/// Returns the first statements of a session. They fail before setting anything if [`SESSION_OPTIONS`] did not arrive,
/// because a pooler may be configured to ignore them, and would then pass later settings on to other clients.
///
/// `transaction_timeout` would end a WAL sender in the middle of a long transaction. It cannot be among the options,
/// because it exists only from PostgreSQL 17 on.
pub(crate) fn after_login(server_version: u32, further: &str) -> String {
    let timeout = if server_version >= 170_000 { "SET transaction_timeout = 0" } else { "" };
    format!("SELECT current_setting('walpost.session'); {}; {further}; {timeout}", statement!(session, use_utc))
}

/// Interprets a failure of [`after_login`].
pub(crate) fn options_lost(failure: ConnectionFailure) -> ConnectionFailure {
    match failure.kind() {
        ErrorKind::UndefinedObject => ConnectionFailure::OptionsLost,
        _ => failure,
    }
}

/// Returns the startup parameter `options`. Later settings take precedence, so the user can set only the keepalives
/// and [`DEFAULT_ZONE`].
pub(crate) fn session_options(address: &ConnectionConfig) -> String {
    match &address.options {
        Some(options) => format!("{KEEPALIVES} {options} {SESSION_OPTIONS}"),
        None => format!("{KEEPALIVES} {SESSION_OPTIONS}"),
    }
}

/// Parses a version such as "17.11" into `170011`. Returns 0 for text that is not a version.
pub(crate) fn version_number(text: &str) -> u32 {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(|digits| digits.parse::<u32>().unwrap_or(0));
    let major = numbers.next().unwrap_or(0);
    let minor = numbers.next().unwrap_or(0);
    // "18beta1" must not be read as 18.1.
    let minor = if text.trim_start_matches(|c: char| c.is_ascii_digit()).starts_with('.') { minor } else { 0 };
    major.saturating_mul(10_000).saturating_add(minor)
}

/// Opens connections to the configured Postgres server. Secret files and the password file are read again for each
/// connection.
#[derive(Clone, Debug)]
pub struct Connector {
    postgres: Arc<config::Postgres>,
    description: String,
    place: String,
    /// The one host to connect to, whether it is a primary or a standby.
    only: Option<Server>,
}

impl Connector {
    /// Creates a connector, and validates the connection string before anything starts.
    pub fn new(postgres: &config::Postgres) -> Result<Connector, ConnectionStringError> {
        Connector::to(Arc::new(postgres.clone()), None)
    }

    fn to(postgres: Arc<config::Postgres>, only: Option<Server>) -> Result<Connector, ConnectionStringError> {
        let mut connector = Connector { postgres, description: String::new(), place: String::new(), only };
        let address = connector.address()?;
        (connector.description, connector.place) = (address.describe(), address.place());
        Ok(connector)
    }

    /// Returns `host:port/database as user`, which contains no secret.
    pub fn describe(&self) -> String {
        self.description.clone()
    }

    /// Returns `host:port/database`, which is the same for every relay with these settings.
    pub fn place(&self) -> &str {
        &self.place
    }

    /// Returns a connector for each host of the connection string, which also accepts a standby.
    pub fn each_host(&self) -> Vec<Connector> {
        let servers = self.address().map(|address| address.servers).unwrap_or_default();
        servers.into_iter().filter_map(|server| Connector::to(self.postgres.clone(), Some(server)).ok()).collect()
    }

    /// Returns the one of [`Connector::each_host`] that leads to the server of a session.
    pub(crate) fn host_of(&self, session: &SqlSession) -> Option<Connector> {
        Connector::to(self.postgres.clone(), Some(session.server.clone())).ok()
    }

    /// Returns the hosts that the connection string now lists.
    pub fn hosts(&self) -> Result<HostList, ConnectionStringError> {
        Ok(HostList::of(&self.address()?))
    }

    /// Returns the path of the client certificate. The file need not exist.
    pub fn client_certificate(&self) -> Option<std::path::PathBuf> {
        let address = self.address().ok()?;
        address.tls.own_certificate(address.home.as_deref())
    }

    /// Reads and parses the current connection string.
    pub(crate) fn address(&self) -> Result<ConnectionConfig, ConnectionStringError> {
        let url = read(self.postgres.url.as_ref(), "the Postgres connection string")?;
        let mut address =
            ConnectionConfig::parse(url.as_ref().map_or("", Secret::expose), &|name| std::env::var(name).ok())?;
        if let Some(server) = &self.only {
            (address.servers, address.session_attrs) = (vec![server.clone()], SessionAttrs::Any);
        }
        if let Some(method) = self.postgres.token.method() {
            token::require_tls(&mut address)?;
            (address.password, address.password_from) = (None, PasswordSource::Token(method));
        } else if let Some(password) = read(self.postgres.password.as_ref(), "the Postgres password")? {
            address.password = Some(password);
            address.password_from = PasswordSource::of(self.postgres.password.as_ref(), "postgres.password");
        } else if address.password_from == PasswordSource::Address {
            address.password_from = PasswordSource::of(self.postgres.url.as_ref(), "postgres.url");
        }
        Ok(address)
    }

    /// Opens an SQL session.
    pub async fn sql(&self, application_name: &str) -> Result<SqlSession, ConnectError> {
        let address = self.address()?;
        let follows_primary = primary::is_sought(&address);
        self.connect(&address, &SqlSessionHandshake { application_name, follows_primary }).await
    }

    async fn connect<L: SessionHandshake>(
        &self,
        address: &ConnectionConfig,
        login: &L,
    ) -> Result<L::Session, ConnectError> {
        let session = match primary::is_sought(address) {
            true => Box::pin(primary::connect(self, address, login)).await,
            false => dial::connect(address, login).await,
        };
        let refusal = session.as_ref().err().map(ConnectError::kind);
        if refusal == Some(ErrorKind::ShuttingDown)
            || self.only.is_none() && refusal == Some(ErrorKind::TooManyConnections)
        {
            REFUSALS.fetch_add(1, Ordering::Relaxed);
        }
        session
    }
}

fn read(source: Option<&SecretSource>, what: &'static str) -> Result<Option<Secret>, ConnectionStringError> {
    let secret = source.map(SecretSource::read).transpose();
    secret.map_err(|source| ConnectionStringError::File { what, source })
}

/// An open SQL connection. Dropping it closes the connection gracefully.
pub struct SqlSession {
    pub client: Client,
    server_version: u32,
    server: Server,
    target: String,
    ending: oneshot::Receiver<CloseReason>,
    closed: Option<CloseReason>,
}

impl SqlSession {
    /// Waits until the connection has closed, and returns the reason. This is cancel safe, and may be called again.
    pub async fn closed(&mut self) -> CloseReason {
        if self.closed.is_none() {
            let closed = (&mut self.ending).await.unwrap_or_else(|_| CloseReason {
                server: None,
                reason: "the task of the SQL session was cancelled because walpost is exiting".to_owned(),
            });
            self.closed = Some(closed);
        }
        self.closed.clone().unwrap_or_else(|| unreachable!("set above"))
    }

    /// Returns the server's version, such as `170011` for 17.11.
    pub fn server_version(&self) -> u32 {
        self.server_version
    }

    /// Returns the host, port and IP address of the connected server.
    pub fn target(&self) -> &str {
        &self.target
    }
}

impl Deref for SqlSession {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl std::fmt::Debug for SqlSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SqlSession({})", self.target)
    }
}

/// The login of an SQL session, which `tokio_postgres` performs.
struct SqlSessionHandshake<'a> {
    application_name: &'a str,
    /// Whether the session is closed when another host becomes the primary.
    follows_primary: bool,
}

impl SessionHandshake for SqlSessionHandshake<'_> {
    type Session = SqlSession;

    async fn begin(&self, socket: Socket, entry: &LoginParameters<'_>) -> Result<SqlSession, ConnectionFailure> {
        let address = entry.address;
        let mut config = tokio_postgres::Config::new();
        config
            .user(&address.user)
            .dbname(&address.database)
            .application_name(self.application_name)
            .options(session_options(address))
            .channel_binding(match address.channel_binding {
                ChannelBinding::Disable => tokio_postgres::config::ChannelBinding::Disable,
                ChannelBinding::Prefer => tokio_postgres::config::ChannelBinding::Prefer,
                ChannelBinding::Require => tokio_postgres::config::ChannelBinding::Require,
            })
            // The socket already has its TLS. Direct negotiation makes the client skip its own request and call
            // `PassthroughTlsConnector`.
            .ssl_mode(SslMode::Require)
            .ssl_negotiation(SslNegotiation::Direct);
        if let Some(password) = &entry.password {
            config.password(password.expose());
        }
        let (client, mut connection) = config
            .connect_raw(socket, PassthroughTlsConnector)
            .await
            .map_err(|error| ConnectionFailure::from_client(&error))?;
        entry.check_attrs(|name| connection.parameter(name).map(str::to_owned))?;
        let server_version = connection.parameter("server_version").map_or(0, version_number);
        remedy::on_login(connection.parameter("session_authorization").unwrap_or(&address.user));
        let (report, ending) = oneshot::channel();
        let (server, follows_primary) = (entry.server.clone(), self.follows_primary);
        tokio::spawn(async move {
            let serving = async {
                loop {
                    match poll_fn(|cx| connection.poll_message(cx)).await {
                        Some(Ok(AsyncMessage::Notice(notice))) => {
                            tracing::debug!(
                                sqlstate = notice.code().code(),
                                "notice from Postgres: {}",
                                notice.message()
                            );
                        }
                        Some(Ok(_)) => {}
                        Some(Err(error)) => break ended(&error),
                        None => {
                            break CloseReason { server: None, reason: "the session was closed by walpost".to_owned() };
                        }
                    }
                }
            };
            let closed = tokio::select! {
                closed = serving => closed,
                () = primary::deposed(&server), if follows_primary => {
                    let reason = format!("another host has replaced {server} as the primary");
                    CloseReason { server: None, reason }
                }
            };
            // The session may already have been dropped.
            let _ = report.send(closed);
        });
        let session = SqlSession {
            client: client.into(),
            server_version,
            server: entry.server.clone(),
            target: entry.target.clone(),
            ending,
            closed: None,
        };
        let begun =
            session.batch_execute(&after_login(server_version, statement!(session, end_if_unacknowledged))).await;
        begun.map_err(|error| options_lost(ConnectionFailure::from_client(&error)))?;
        Ok(session)
    }
}

fn ended(error: &tokio_postgres::Error) -> CloseReason {
    match ConnectionFailure::from_client(error) {
        ConnectionFailure::Server(server) => CloseReason { reason: server.to_string(), server: Some(*server) },
        failure => CloseReason { server: None, reason: failure.to_string() },
    }
}

/// A TLS connector that returns the socket unchanged, because its TLS is already established.
struct PassthroughTlsConnector;

impl tokio_postgres::tls::TlsConnect<Socket> for PassthroughTlsConnector {
    type Stream = Socket;
    type Error = std::io::Error;
    type Future = std::future::Ready<Result<Socket, std::io::Error>>;

    fn connect(self, socket: Socket) -> Self::Future {
        std::future::ready(Ok(socket))
    }
}

impl tokio_postgres::tls::TlsStream for Socket {
    fn channel_binding(&self) -> tokio_postgres::tls::ChannelBinding {
        match self.server_end_point.clone() {
            Some(hash) => tokio_postgres::tls::ChannelBinding::tls_server_end_point(hash),
            None => tokio_postgres::tls::ChannelBinding::none(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_strings_are_parsed_as_numbers() {
        let table = [
            ("17.11", 170_011),
            ("15.19 (Debian 15.19-1.pgdg12+1)", 150_019),
            ("18beta1", 180_000),
            ("19devel", 190_000),
            ("", 0),
            ("x", 0),
        ];
        for (text, number) in table {
            assert_eq!(version_number(text), number, "{text}");
        }
    }

    #[test]
    fn walpost_session_settings_come_last_and_take_precedence() {
        let address = ConnectionConfig::parse("host=h user=u options='-c datestyle=SQL'", &|_| None).unwrap();
        let options = session_options(&address);
        assert!(options.find("datestyle=SQL") < options.find("datestyle=ISO"), "{options}");
    }

    #[test]
    fn a_secret_file_is_read_at_each_connect() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let postgres = config::Postgres {
            url: Some(SecretSource::Value(Secret::new("postgres://u:old@h/d"))),
            password: Some(SecretSource::File(file.path().to_owned())),
            ..config::Settings::default().postgres
        };
        assert!(Connector::new(&postgres).is_err(), "an empty file is no password");
        std::fs::write(file.path(), "zeroth").unwrap();
        let connector = Connector::new(&postgres).unwrap();
        assert_eq!(connector.describe(), "h:5432/d as u");
        for password in ["first", "second"] {
            std::fs::write(file.path(), format!("{password}\n")).unwrap();
            assert_eq!(connector.address().unwrap().password, Some(Secret::new(password)));
        }
        drop(file);
        let error = connector.address().unwrap_err();
        assert!(error.to_string().contains("the Postgres password"), "{error}");
    }
}

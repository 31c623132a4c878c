//! A replication connection before it starts streaming. It logs in as a walsender of one database, and runs replication
//! commands and simple queries. A walsender does not support the extended query protocol.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::postgres::connect_error::ConnectError;
use crate::postgres::dial::{LoginParameters, SessionHandshake};
use crate::postgres::error::{ConnectionFailure, ServerError};
use crate::postgres::replication::auth::{log_in, unexpected};
use crate::postgres::replication::protocol::{
    self, MESSAGE_BYTES_MAX, PgoutputOptions, ProtocolError, RawBackendMessage, message_bytes, take_message, take_text,
};
use crate::postgres::replication::stream::Stream;
use crate::postgres::socket::Socket;
use crate::postgres::{Connector, after_login, options_lost, version_number};
use crate::units::Lsn;

/// The size limit for responses to commands, which protects against a peer that is not Postgres.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// A new buffer is allocated when less than [`ROOM_BYTES_MIN`] is left, so that reads never become tiny. Rows point
/// into a buffer, which is freed with the last of them.
const CHUNK_BYTES: usize = 64 * 1024;
const ROOM_BYTES_MIN: usize = 8 * 1024;

/// The timeout for IDENTIFY_SYSTEM and START_REPLICATION, neither of which waits for anything on the server.
const COMMAND_WITHIN: Duration = Duration::from_secs(30);

type TextRows = Vec<Vec<Option<String>>>;

/// The result of IDENTIFY_SYSTEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemIdentity {
    /// The unique identifier of the cluster. A failover preserves it, but a dump and restore does not.
    pub system_identifier: String,
    /// The current timeline, which increases at each failover.
    pub timeline: u32,
    /// The position up to which the server has flushed its WAL.
    pub xlogpos: Lsn,
    pub dbname: String,
}

/// A connection to a walsender that is ready for commands.
pub struct Connection {
    wire: MessageSocket,
    identity: ConnectionErrorContext,
    options: PgoutputOptions,
}

/// A query that has been sent. Reading its answer discards the answers to all earlier queries, including their errors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentQuery(u64);

/// The details of a connection that its error messages name.
struct ConnectionErrorContext {
    target: String,
    user: String,
    database: String,
}

impl Connection {
    /// Connects with `replication=database`.
    pub async fn connect(connector: &Connector, application_name: &str) -> Result<Connection, ConnectError> {
        connector.connect(&connector.address()?, &ReplicationLogin { application_name, replicates: true }).await
    }

    /// Connects to an ordinary backend, which runs only SQL. The role needs no `REPLICATION` attribute.
    pub(crate) async fn connect_for_sql(
        connector: &Connector,
        application_name: &str,
    ) -> Result<Connection, ConnectError> {
        connector.connect(&connector.address()?, &ReplicationLogin { application_name, replicates: false }).await
    }

    /// Returns the server's system identifier, timeline and WAL position.
    pub async fn identify_system(&mut self) -> Result<SystemIdentity, ConnectError> {
        const COMMAND: &str = "IDENTIFY_SYSTEM";
        let outcome = tokio::time::timeout(COMMAND_WITHIN, self.wire.query(COMMAND)).await;
        let outcome = outcome.unwrap_or(Err(ConnectionFailure::Timeout(COMMAND_WITHIN.as_secs()))).and_then(identity);
        outcome.map_err(|failure| self.identity.failed(COMMAND, no_walsender(failure)))
    }

    /// Runs SQL or a replication command, and returns the rows of all its statements as text. There is no timeout. The
    /// connection remains usable after an error from the server.
    pub async fn simple_query(&mut self, sql: &str) -> Result<TextRows, ConnectError> {
        self.wire.query(sql).await.map_err(|failure| self.identity.failed(sql, failure))
    }

    /// Sends a query without waiting for its answer, or for those to earlier queries. This is not cancel-safe.
    pub(crate) async fn send_query(&mut self, sql: &str) -> Result<SentQuery, ConnectError> {
        self.wire.send_query(sql).await.map_err(|failure| self.identity.failed(sql, failure))
    }

    /// Returns the rows of a query as text. An error names `operation`.
    pub(crate) async fn answer(&mut self, query: SentQuery, operation: &str) -> Result<TextRows, ConnectError> {
        self.wire.answer(query).await.map_err(|failure| self.identity.failed(operation, failure))
    }

    /// Returns the body of a query's next DataRow, which may have any size that Postgres allows, or None at its end.
    /// This is cancel-safe.
    pub(crate) async fn data_row(&mut self, query: SentQuery) -> Result<Option<Bytes>, ConnectionFailure> {
        self.wire.data_row(query, MESSAGE_BYTES_MAX, "reading the rows of a query").await
    }

    /// Builds the error for an operation that failed on this connection.
    pub(crate) fn failed(&self, operation: &str, failure: ConnectionFailure) -> ConnectError {
        self.identity.failed(operation, failure)
    }

    /// Returns the server's version, such as `170011` for 17.11.
    pub fn server_version(&self) -> u32 {
        self.parameter("server_version").map_or(0, version_number)
    }

    /// Returns a parameter that the server has reported, such as `server_version`, `in_hot_standby` or `TimeZone`.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.wire.parameters.get(name).map(String::as_str)
    }

    /// Returns the host, port and IP address of the connected server.
    pub fn target(&self) -> &str {
        &self.identity.target
    }

    /// Returns whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        self.wire.socket.is_tls
    }

    /// Makes the server also send logical decoding messages.
    pub fn ask_for_messages(&mut self, wanted: bool) {
        self.options.messages = wanted;
    }

    /// Makes the server send large transactions before they end, with protocol version 2.
    pub fn ask_for_streaming(&mut self, wanted: bool) {
        self.options.streaming = wanted;
    }

    /// Starts streaming. `at` is the last confirmed position, or 0/0 for the slot's own. It must never be ahead of
    /// that, because the server would skip to it.
    pub async fn start_replication(self, slot: &str, publication: &str, at: Lsn) -> Result<Stream, ConnectError> {
        self.start_replication_of(slot, &[publication], at).await
    }

    /// Starts streaming from several publications, which must all publish the same columns.
    pub async fn start_replication_of(
        mut self,
        slot: &str,
        publications: &[&str],
        at: Lsn,
    ) -> Result<Stream, ConnectError> {
        let command = protocol::start_replication(slot, publications, at, self.options);
        let outcome = tokio::time::timeout(COMMAND_WITHIN, async {
            self.wire.send("starting replication", |out| frontend::query(&command, out)).await?;
            let message = self.wire.message("starting replication").await?;
            match message.tag {
                b'W' => Ok(()),
                _ => Err(unexpected(message, "as the answer to START_REPLICATION")),
            }
        })
        .await;
        match outcome.unwrap_or(Err(ConnectionFailure::Timeout(COMMAND_WITHIN.as_secs()))) {
            Ok(()) => Ok(Stream::new(self.wire.socket, self.wire.buffer)),
            Err(failure) => {
                let operation = format!("START_REPLICATION on slot {slot:?}");
                Err(self.identity.failed(&operation, no_walsender(failure)))
            }
        }
    }
}

/// A server that does not know the replication commands is not a walsender, so a pooler must have dropped the startup
/// parameter.
fn no_walsender(failure: ConnectionFailure) -> ConnectionFailure {
    match failure {
        ConnectionFailure::Server(error) if error.sqlstate == "42601" => ConnectionFailure::Pooler(error),
        failure => failure,
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({})", self.identity.target)
    }
}

impl ConnectionErrorContext {
    fn failed(&self, operation: &str, failure: ConnectionFailure) -> ConnectError {
        ConnectError::Command {
            operation: operation.to_owned(),
            server: self.target.clone(),
            user: self.user.clone(),
            database: self.database.clone(),
            failure: Box::new(failure),
        }
    }
}

fn identity(rows: TextRows) -> Result<SystemIdentity, ConnectionFailure> {
    let mut columns = rows.into_iter().next().unwrap_or_default().into_iter();
    let mut next = || columns.next().flatten();
    let parsed = (|| {
        Some(SystemIdentity {
            system_identifier: next()?,
            timeline: next()?.parse().ok()?,
            xlogpos: next()?.parse().ok()?,
            dbname: next().unwrap_or_default(),
        })
    })();
    parsed.ok_or_else(|| ProtocolError::Other("IDENTIFY_SYSTEM returned a row in an unexpected format".into()).into())
}

struct ReplicationLogin<'a> {
    application_name: &'a str,
    replicates: bool,
}

impl SessionHandshake for ReplicationLogin<'_> {
    type Session = Connection;

    async fn begin(&self, socket: Socket, entry: &LoginParameters<'_>) -> Result<Connection, ConnectionFailure> {
        let (buffer, parameters) = (BytesMut::new(), HashMap::new());
        let mut wire = MessageSocket { socket, buffer, parameters, failure: None, sent: 0, answered: 0 };
        log_in(&mut wire, entry, self.application_name, self.replicates).await?;
        entry.check_attrs(|name| wire.parameters.get(name).cloned())?;
        let identity = ConnectionErrorContext {
            target: entry.target.clone(),
            user: entry.address.user.clone(),
            database: entry.address.database.clone(),
        };
        let mut connection = Connection { wire, identity, options: PgoutputOptions::default() };
        let first = after_login(connection.server_version(), statement!(session, end_if_silent));
        connection.wire.query(&first).await.map_err(options_lost)?;
        if connection.parameter("server_encoding") == Some("SQL_ASCII") {
            // SQL_ASCII does not validate text. If asked for UTF-8, the server would always fail at the first
            // invalid row. Kafka's values are bytes, so they need no conversion.
            connection.wire.query("SET client_encoding = 'SQL_ASCII'").await?;
        }
        Ok(connection)
    }
}

/// A socket with its read buffer. It handles the messages that the server may send at any time.
pub(crate) struct MessageSocket {
    pub(super) socket: Socket,
    /// The error of the query whose rows are being read. It is returned at the end of the query.
    failure: Option<ConnectionFailure>,
    buffer: BytesMut,
    parameters: HashMap<String, String>,
    /// The numbers of queries that were sent, and whose answers were read to the end.
    sent: u64,
    answered: u64,
}

impl MessageSocket {
    pub(crate) async fn send(
        &mut self,
        during: &'static str,
        write: impl FnOnce(&mut BytesMut) -> io::Result<()>,
    ) -> Result<(), ConnectionFailure> {
        let mut out = BytesMut::new();
        write(&mut out).map_err(|error| ProtocolError::Other(error.to_string()))?;
        self.socket.write_all(&out).await.map_err(|error| ConnectionFailure::io(during, error))?;
        self.socket.flush().await.map_err(|error| ConnectionFailure::io(during, error))
    }

    /// Returns the next response. An error from the server is returned as a message, because some callers must continue
    /// to read after it.
    pub(crate) async fn message(&mut self, during: &'static str) -> Result<RawBackendMessage, ConnectionFailure> {
        self.message_up_to(ANSWER_BYTES_MAX, during).await
    }

    /// Returns the next response, with another size limit. This is cancel-safe.
    async fn message_up_to(
        &mut self,
        bytes_max: usize,
        during: &'static str,
    ) -> Result<RawBackendMessage, ConnectionFailure> {
        loop {
            while message_bytes(&self.buffer, bytes_max)?.is_none_or(|total| self.buffer.len() < total) {
                if self.buffer.capacity() - self.buffer.len() < ROOM_BYTES_MIN {
                    self.buffer.reserve(CHUNK_BYTES);
                }
                let count = self
                    .socket
                    .read_buf(&mut self.buffer)
                    .await
                    .map_err(|error| ConnectionFailure::io(during, error))?;
                if count == 0 {
                    return Err(ConnectionFailure::Closed(during));
                }
            }
            match take_message(&mut self.buffer, bytes_max)? {
                Some(RawBackendMessage { tag: b'S', body }) => self.set_parameter(body)?,
                Some(RawBackendMessage { tag: b'N', body }) => {
                    let notice = ServerError::parse(&body);
                    tracing::debug!(sqlstate = notice.sqlstate, "Postgres says: {}", notice.message);
                }
                Some(message) => return Ok(message),
                None => {}
            }
        }
    }

    fn set_parameter(&mut self, body: Bytes) -> Result<(), ProtocolError> {
        let mut rest = &body[..];
        let name = take_text(&mut rest)?;
        self.parameters.insert(name, take_text(&mut rest)?);
        Ok(())
    }

    async fn query(&mut self, sql: &str) -> Result<TextRows, ConnectionFailure> {
        let query = self.send_query(sql).await?;
        self.answer(query).await
    }

    async fn send_query(&mut self, sql: &str) -> Result<SentQuery, ConnectionFailure> {
        self.send("sending a command", |out| frontend::query(sql, out)).await?;
        self.sent += 1;
        Ok(SentQuery(self.sent - 1))
    }

    async fn answer(&mut self, query: SentQuery) -> Result<TextRows, ConnectionFailure> {
        let mut rows = Vec::new();
        while let Some(row) = self.data_row(query, ANSWER_BYTES_MAX, "waiting for the answer to a command").await? {
            rows.push(protocol::data_row(&row)?);
        }
        Ok(rows)
    }

    async fn data_row(
        &mut self,
        SentQuery(number): SentQuery,
        bytes_max: usize,
        during: &'static str,
    ) -> Result<Option<Bytes>, ConnectionFailure> {
        if self.answered > number {
            return Err(ProtocolError::Other("the answer to a query was already discarded".into()).into());
        }
        loop {
            let is_wanted = self.answered == number;
            let message = self.message_up_to(if is_wanted { bytes_max } else { MESSAGE_BYTES_MAX }, during).await?;
            match message.tag {
                b'D' if is_wanted => return Ok(Some(message.body)),
                b'D' | b'T' | b'C' | b'I' => {}
                b'E' => {
                    let error = ServerError::parse(&message.body);
                    if matches!(error.severity.as_str(), "FATAL" | "PANIC") {
                        return Err(ConnectionFailure::server(error));
                    }
                    self.failure = Some(ConnectionFailure::server(error));
                }
                b'Z' => {
                    self.answered += 1;
                    let failure = self.failure.take();
                    if is_wanted {
                        return failure.map_or(Ok(None), Err);
                    }
                }
                _ => return Err(unexpected(message, "among the rows of a query")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identify_system_is_read_or_refused_whole() {
        let row = |cells: &[&str]| vec![cells.iter().map(|cell| Some((*cell).to_owned())).collect::<Vec<_>>()];
        let seen = identity(row(&["7412345678901234567", "2", "16/B374D848", "shop"])).unwrap();
        let expected = SystemIdentity {
            system_identifier: "7412345678901234567".into(),
            timeline: 2,
            xlogpos: Lsn(0x16_B374_D848),
            dbname: "shop".into(),
        };
        assert_eq!(seen, expected);
        for odd in [row(&[]), row(&["1", "x", "0/0", "d"]), row(&["1", "1", "0", "d"]), vec![]] {
            assert!(identity(odd).is_err());
        }
    }
}

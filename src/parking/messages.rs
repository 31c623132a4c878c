//! Reads and writes `walpost.parked_messages`. [`crate::parking::queues`] decides what is parked.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio_postgres::Row;

use crate::database::state::receipts::ReceiptStore;
use crate::message::identity::RowIdentity;
use crate::message::router::Header;
use crate::parking::queues::{
    OrderingScope, ParkedMessage, ParkedRow, ParkingCause, headers_from_json, headers_to_json,
};
use crate::parking::waiting_rows::WaitingRow;
use crate::postgres::query::{self, ErrorLabelingClient, FromRow, Params};
use crate::postgres::{Client, QueryError, SqlError};
use crate::sql::fill;
use crate::units::{Lsn, StreamPosition};

pub(crate) mod in_table;
pub(crate) mod left_behind;
mod loading;
mod misrouted;
mod outbox_rows;
pub(crate) mod outcomes;
pub(crate) mod recognition;
mod scans;
mod watch;

pub use loading::Rerouting;
pub(crate) use scans::{scan_time, within_scan};
pub use watch::{ChangeCounts, RequestWatch, changes};

/// The limits of one batch. The first message is read even if it exceeds the byte limit.
const BATCH_MESSAGES: i64 = 500;
const BATCH_BYTES: i64 = 8 << 20;

/// A queue changes faster than its statistics, and with stale statistics the planner would read all of it.
pub(super) const BY_INDEX: &str = "SET LOCAL enable_seqscan = off; SET LOCAL jit = off";
/// The settings for reading the table in batches by id. Without statistics, each batch would sort all later messages.
const IN_ID_ORDER: &str = "SET LOCAL enable_sort = off; SET LOCAL jit = off";

/// Gives one relay access to its parked messages.
#[derive(Clone, Debug)]
pub struct ParkedStore {
    pub slot: String,
    pub system_identifier: String,
    pub epoch: i64,
    /// The streaming process. It may park only unconfirmed rows, only in this epoch, and only while it is the
    /// checkpoint's holder. `None` if the rows are read from the table.
    pub holder: Option<String>,
}

/// The number and total size of parked messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ParkedSize {
    pub messages: u64,
    pub bytes: u64,
}

/// A parked message that the relay may publish or discard now.
#[derive(Clone, Debug, PartialEq)]
pub struct ActionableMessage {
    pub id: i64,
    pub epoch: u64,
    pub position: StreamPosition,
    pub message_id: String,
    pub topic: Option<String>,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    pub headers: Vec<Header>,
    pub row: Option<ParkedRow>,
    /// The texts of the columns of `row` that stayed in the outbox, by the index of the column.
    pub large_columns: Vec<(usize, Bytes)>,
    /// The reason why a value that stayed in the outbox is unavailable.
    pub missing: Option<String>,
    pub resolution: ParkedAction,
    pub parked_at: SystemTime,
}

impl ActionableMessage {
    /// Returns the topic and key within which the message is ordered.
    pub fn scope(&self) -> Option<OrderingScope> {
        OrderingScope::of(&self.topic.as_deref()?.into(), self.key.as_ref())
    }

    /// Returns the time of the message's commit if it is known, and otherwise the time at which it was parked.
    pub fn waiting_since(&self) -> SystemTime {
        let committed_ms = self.row.as_ref().and_then(|row| row.details()?.committed_ms);
        committed_ms.and_then(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms))).unwrap_or(self.parked_at)
    }

    /// Returns whether another connection has parked messages behind this one, as it does when it closes a gap.
    pub(crate) fn precedes_uncounted_messages(&self) -> bool {
        self.is_gap(crate::parking::gaps::CLOSED)
    }

    /// Returns whether this is a gap in the given state, which is `gaps::OPEN` or `gaps::CLOSED`.
    pub(crate) fn is_gap(&self, state: &str) -> bool {
        self.missing.is_some() && self.message_id == state && self.scope().is_some_and(|scope| scope.is_table())
    }
}

/// What the relay should do with a parked message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParkedAction {
    /// The message was retried, or no message is ahead of it any longer.
    Publish,
    Discard,
}

/// The results of processing a batch of parked messages.
#[derive(Clone, Debug, Default)]
pub struct RetryBatchResults {
    pub done: Vec<i64>,
    /// The ids in `done` that were not published.
    pub discarded: Vec<i64>,
    /// The ids in `done` whose rows are not due yet, and are listed instead.
    pub waiting: Vec<(i64, WaitingRow)>,
    /// The id, reason and error of each message that was rejected again.
    pub failed: Vec<(i64, String, String)>,
    /// The queues that may now be empty.
    pub scopes: Vec<OrderingScope>,
}

fn read(client: &Client) -> ErrorLabelingClient<'_, '_> {
    query::read(client, "walpost.parked_messages")
}

fn write(client: &Client) -> ErrorLabelingClient<'_, '_> {
    query::to(client, "write to", "walpost.parked_messages")
}

/// Returns the number and size of a slot's parked messages.
pub async fn size(client: &Client, slot: &str) -> Result<ParkedSize, QueryError> {
    read(client).one(statement!(parked, size), &[&slot]).await
}

/// Returns whether a message is to be retried or discarded.
pub(crate) async fn has_requests(client: &Client, slot: &str) -> Result<bool, QueryError> {
    read(client).one(statement!(parked, has_requests), &[&slot]).await
}

impl ParkedStore {
    /// Parks messages in the given order, skipping those that already exist or have since been confirmed. Returns the
    /// size of what was added, and a WAL flush position that includes this commit.
    pub async fn park(&self, client: &Client, messages: &[ParkedMessage]) -> Result<(ParkedSize, Lsn), QueryError> {
        let states = column(messages, |message| match &message.state {
            ParkingCause::Parked { reason, error } => ("parked", reason.as_str(), error.as_str()),
            ParkingCause::Deferred { reason, error } => ("retry", reason.as_str(), error.as_str()),
            ParkingCause::Waiting => ("waiting", "waiting", ""),
        });
        let params: Params<'_> = &[
            &self.slot,
            &self.system_identifier,
            &self.epoch,
            &column(messages, |message| message.position.commit_lsn),
            &column(messages, |message| i64::from(message.position.ordinal)),
            &column(messages, |message| message.message_id.as_deref()),
            &column(messages, |message| message.topic.as_deref()),
            &column(messages, |message| message.key.as_deref()),
            &column(messages, |message| message.value.as_deref()),
            &column(messages, |message| headers_to_json(&message.headers)),
            &column(messages, |message| message.row.as_ref().map(ParkedRow::to_json)),
            &column(messages, |message| i64::try_from(message.bytes()).unwrap_or(i64::MAX)),
            &column(&states, |(state, ..)| *state),
            &column(&states, |(_, reason, _)| *reason),
            &column(&states, |(.., error)| without_nul(error)),
            &self.holder,
            &column(messages, |message| message.identity.as_ref().map(RowIdentity::to_json)),
        ];
        let (messages, bytes, superseded): (i64, i64, i64) =
            write(client).one(statement!(parked, insert), params).await?;
        if superseded > 0 {
            return Err(QueryError::Superseded(superseded));
        }
        let added = ParkedSize { messages: messages.unsigned_abs(), bytes: bytes.unsigned_abs() };
        Ok((added, write(client).one(statement!(parked, flushed), &[]).await?))
    }

    /// Returns the position after the messages that are parked with this commit LSN.
    pub(crate) async fn next_position(&self, client: &Client, commit_lsn: Lsn) -> Result<StreamPosition, QueryError> {
        let ordinal = read(client).one(statement!(parked, next_ordinal), &[&self.slot, &commit_lsn]).await?;
        Ok(position((commit_lsn, ordinal)))
    }

    /// Writes the outcome. Returns the size of the deleted messages and, from the same transaction, which of their
    /// queues are empty.
    pub async fn settle(
        &self,
        client: &Client,
        outcome: &RetryBatchResults,
        receipts: Option<&ReceiptStore>,
    ) -> Result<(ParkedSize, Vec<OrderingScope>), QueryError> {
        let RetryBatchResults { done, failed, scopes, .. } = outcome;
        let ids = column(failed, |(id, ..)| *id);
        let reasons = column(failed, |(_, reason, _)| reason);
        let errors = column(failed, |(.., error)| without_nul(error));
        let topics = column(scopes, |scope| &*scope.topic);
        let keys = column(scopes, |scope| &*scope.key);
        let table = write(client);
        let transaction = table.begin(BY_INDEX).await?;
        self.list_parked(client, &outcome.waiting).await?;
        if let Some(receipts) = receipts {
            receipts.resolve_parked(client, &outcome.done, &outcome.discarded).await?;
        }
        let gone = table.one(statement!(parked, settle), &[&self.slot, done, &ids, &reasons, &errors]).await?;
        let empty = table.all(statement!(parked, empty), &[&self.slot, &topics, &keys]).await?;
        table.commit(transaction).await?;
        Ok((gone, empty.into_iter().map(scope).collect()))
    }
}

/// Builds one array parameter for `unnest`.
fn column<'a, R, T>(rows: &'a [R], value: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(value).collect()
}

/// Replaces zero bytes, which the Postgres type `text` cannot contain.
fn without_nul(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

fn scope((topic, key): (String, Vec<u8>)) -> OrderingScope {
    OrderingScope { topic: topic.into(), key: key.into() }
}

/// An invalid ordinal is treated as 0, which blocks the most rows.
fn position((commit_lsn, ordinal): (Lsn, i64)) -> StreamPosition {
    StreamPosition { commit_lsn, ordinal: ordinal.try_into().unwrap_or(0) }
}

fn unsigned(row: &Row, index: usize) -> Result<u64, SqlError> {
    row.try_get(index).map(i64::unsigned_abs)
}

impl FromRow for ParkedSize {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        Ok(ParkedSize { messages: unsigned(row, 0)?, bytes: unsigned(row, 1)? })
    }
}

impl FromRow for ActionableMessage {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        let headers = headers_from_json(row.try_get(8)?);
        let stored = row.try_get::<_, Option<String>>(9)?.map(ParkedRow::parse);
        let missing = match (&headers, &stored) {
            (None, _) => Some("its headers are not in the format that walpost writes"),
            (_, Some(None)) => Some("it cannot be read, because it was parked by another version of walpost"),
            _ => None,
        };
        Ok(ActionableMessage {
            id: row.try_get(0)?,
            epoch: unsigned(row, 1)?,
            position: position((row.try_get(2)?, row.try_get(3)?)),
            message_id: row.try_get(4)?,
            topic: row.try_get(5)?,
            key: row.try_get::<_, Option<Vec<u8>>>(6)?.map(Bytes::from),
            value: row.try_get::<_, Option<Vec<u8>>>(7)?.map(Bytes::from),
            missing: missing.map(str::to_owned),
            headers: headers.unwrap_or_default(),
            row: stored.flatten(),
            large_columns: Vec::new(),
            parked_at: row.try_get(11)?,
            resolution: if row.try_get::<_, &str>(10)? == "discard" {
                ParkedAction::Discard
            } else {
                ParkedAction::Publish
            },
        })
    }
}

/// The summary of a parked message that `walpost parked list` shows.
#[derive(Clone, Debug)]
pub struct ParkedMessageSummary {
    pub id: i64,
    /// `parked`, `waiting`, `retry` or `discard`.
    pub state: String,
    pub topic: Option<String>,
    pub key: Option<Vec<u8>>,
    pub message_id: String,
    pub reason: String,
    pub error: String,
    pub attempts: i32,
    pub value_bytes: u64,
    /// An RFC 3339 timestamp in UTC.
    pub parked_at: String,
    pub age_seconds: f64,
    /// The number of messages that wait behind it.
    pub behind: u64,
}

/// A parked message with its full contents.
#[derive(Clone, Debug)]
pub struct ParkedDetails {
    pub message: ParkedMessageSummary,
    pub value: Option<Vec<u8>>,
    /// JSON of the form `[[name, value], ...]`.
    pub headers: String,
    /// JSON of the form `[[column, type oid, text], ...]`, if no record could be built.
    pub row: Option<String>,
    pub position: StreamPosition,
    pub epoch: i64,
}

/// Lists the parked messages of these slots, with the oldest first. `all` includes those that wait behind others.
pub async fn list(
    client: &Client,
    slots: &[String],
    all: bool,
    limit: i64,
) -> Result<Vec<ParkedMessageSummary>, QueryError> {
    list_without(client, slots, all, limit, None).await
}

/// Does the same as [`list`], but omits the messages that were parked for `reason`.
pub(super) async fn list_without(
    client: &Client,
    slots: &[String],
    all: bool,
    limit: i64,
    reason: Option<&str>,
) -> Result<Vec<ParkedMessageSummary>, QueryError> {
    read(client).all(&with_summary(statement!(parked, list)), &[&slots, &all, &limit, &reason]).await
}

fn with_summary(statement: &str) -> String {
    fill(statement, &[("summary", statement!(parked, summary))])
}

/// Reads one parked message, or returns `None` if it does not exist.
pub async fn show(client: &Client, slots: &[String], id: i64) -> Result<Option<ParkedDetails>, QueryError> {
    read(client).first(&with_summary(statement!(parked, show)), &[&slots, &id]).await
}

/// Sets `state` to `retry` or `discard` for these messages, or for all unresolved ones. Returns the ids that changed.
pub async fn wish(
    client: &Client,
    slots: &[String],
    state: &str,
    ids: &[i64],
    all: bool,
) -> Result<Vec<i64>, QueryError> {
    write(client).all(statement!(parked, wish), &[&slots, &state, &ids, &all]).await
}

/// A message that is still in the table after a request.
#[derive(serde::Deserialize)]
pub(crate) struct RemainingMessage {
    pub id: i64,
    pub state: String,
    pub error: String,
    pub has_relay: bool,
}

pub(crate) async fn remaining(client: &Client, ids: &[i64]) -> Result<Vec<RemainingMessage>, QueryError> {
    read(client).json(statement!(parked, remaining), &[&ids]).await
}

impl FromRow for ParkedDetails {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        Ok(ParkedDetails {
            message: ParkedMessageSummary::from_row(row)?,
            value: row.try_get(12)?,
            headers: row.try_get(13)?,
            row: row.try_get(14)?,
            epoch: row.try_get(15)?,
            position: position((row.try_get(16)?, row.try_get(17)?)),
        })
    }
}

impl FromRow for ParkedMessageSummary {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        Ok(ParkedMessageSummary {
            id: row.try_get(0)?,
            state: row.try_get(1)?,
            topic: row.try_get(2)?,
            key: row.try_get(3)?,
            message_id: row.try_get(4)?,
            reason: row.try_get(5)?,
            error: row.try_get(6)?,
            attempts: row.try_get(7)?,
            value_bytes: unsigned(row, 8)?,
            parked_at: row.try_get(9)?,
            age_seconds: row.try_get(10)?,
            behind: unsigned(row, 11)?,
        })
    }
}

/// Makes the running relay discard the parked messages of a table that has been replaced.
pub(crate) async fn discard_of_table(client: &Client, slot: &str, table_oid: u32) -> Result<(), QueryError> {
    query::write(client, "walpost.parked_messages")
        .execute(statement!(development, discard_parked), &[&slot, &table_oid])
        .await
        .map(drop)
}

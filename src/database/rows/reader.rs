//! Reads rows from the outbox table in one snapshot.
//!
//! The reader uses a replication connection, so the values have the same text forms as in the stream and become the
//! same [`Row`]s. That connection can also create a slot in the transaction that then reads. The snapshot is therefore
//! exactly the slot's consistent point, and no second session has to keep it open.
//!
//! Rows are read from the socket one by one, so memory use is bounded by the largest row. Several fetches are requested
//! ahead, and TCP holds the server back. The reader does not wait for a statement such as `BEGIN` or `SET LOCAL`,
//! because the next statement fails if that one has failed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::due_rule::Standing;
use super::merged_rows::MergedRows;
use crate::database::catalog::TableFacts;
use crate::names::quote_literal;
use crate::pgoutput::{Relation, Row, Value};
use crate::postgres::Connector;
use crate::postgres::connect_error::ConnectError;
use crate::postgres::error::ConnectionFailure;
use crate::postgres::replication::connection::{Connection, SentQuery};
use crate::postgres::replication::protocol::{self, ProtocolError};
use crate::sql::fill;
use crate::units::Lsn;

const FETCH_ROWS: usize = 1_000;
/// The number of fetches that are in flight after the first one has returned a full set of rows.
const FETCHES_AHEAD: usize = 16;
const CURSOR: &str = "walpost_rows";

/// Reads one table, in one transaction at a time. It must be dropped after an error. No row of a cursor may be read
/// after another query.
pub struct TableReader {
    connection: Connection,
    /// The id of the server process, so that it can be terminated.
    pid: Option<i32>,
    cursor: Option<Cursor>,
    is_in_transaction: bool,
    /// The last `ROLLBACK`, unless its answer was read.
    rollback: Option<SentQuery>,
    /// The rows that the cursors of this transaction return with those of a table, by its OID.
    merged: BTreeMap<u32, MergedRows>,
    /// The number of rows that the server has sent on this connection.
    pub(crate) rows_read: u64,
}

/// The open cursor of a [`TableReader`].
struct Cursor {
    relation: Arc<Relation>,
    state: FetchState,
    /// The fetches in flight, beginning with the current one.
    fetches: VecDeque<SentQuery>,
    /// The number of rows that were received from the current fetch.
    taken: usize,
}

/// Whether a cursor is between fetches, in a fetch, or exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchState {
    Idle,
    Fetching,
    /// The server has no further rows, but merged ones may remain.
    Ending,
    Ended,
}

/// A row that was read from the table, and whether it is marked as published.
#[derive(Clone, Debug)]
pub struct TableRow {
    pub row: Row,
    /// The boolean that follows the relation's columns, or false if none was selected.
    pub marked: bool,
    /// The value that follows that boolean, if any.
    pub standing: Standing,
}

impl TableReader {
    /// Connects. If the server's platform supports the check, the server process exits within seconds of a disconnect,
    /// even while it waits for other transactions.
    pub async fn connect(connector: &Connector, application_name: &str) -> Result<TableReader, ConnectError> {
        TableReader::over(Connection::connect(connector, application_name).await?).await
    }

    /// Connects without the `REPLICATION` attribute. Such a reader cannot create a slot.
    pub(crate) async fn connect_for_sql(
        connector: &Connector,
        application_name: &str,
    ) -> Result<TableReader, ConnectError> {
        TableReader::over(Connection::connect_for_sql(connector, application_name).await?).await
    }

    async fn over(mut connection: Connection) -> Result<TableReader, ConnectError> {
        connection.send_query("SET client_connection_check_interval = '2s'").await?;
        // Only a query starts the timer for that check, not a replication command. The timer then keeps running.
        let rows = connection.simple_query("SELECT pg_backend_pid()").await?;
        let pid = rows.into_iter().flatten().next().flatten();
        let pid = pid.and_then(|pid| pid.parse().ok());
        Ok(TableReader {
            connection,
            pid,
            cursor: None,
            is_in_transaction: false,
            rollback: None,
            merged: BTreeMap::new(),
            rows_read: 0,
        })
    }

    /// Returns the id of the server process.
    pub fn pid(&self) -> Option<i32> {
        self.pid
    }

    /// Begins a read-only transaction. Its snapshot is taken when it first creates a slot or reads rows. Reading fails
    /// if row security would hide rows.
    pub async fn begin(&mut self) -> Result<(), ConnectError> {
        let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL row_security = off";
        (self.is_in_transaction, self.rollback) = (true, None);
        self.connection.send_query(begin).await.map(drop)
    }

    /// Begins a transaction, and takes its snapshot at once. This allows [`TableReader::unlock`].
    pub(crate) async fn begin_with_snapshot(&mut self) -> Result<(), ConnectError> {
        self.begin().await?;
        self.connection.simple_query("SELECT 1; SAVEPOINT unlocked").await.map(drop)
    }

    /// Closes the cursor and releases the locks on all tables, but keeps the snapshot.
    pub(crate) async fn unlock(&mut self) -> Result<(), ConnectError> {
        self.cursor = None;
        self.connection.simple_query("ROLLBACK TO unlocked").await.map(drop)
    }

    /// Ends the transaction, if there is one, without waiting for the server. [`TableReader::end`] waits.
    pub(crate) async fn release(&mut self) -> Result<(), ConnectError> {
        self.cursor = None;
        self.merged.clear();
        if std::mem::take(&mut self.is_in_transaction) {
            self.rollback = Some(self.connection.send_query("ROLLBACK").await?);
        }
        Ok(())
    }

    /// Ends the transaction.
    pub async fn end(&mut self) -> Result<(), ConnectError> {
        self.release().await?;
        let Some(rollback) = self.rollback.take() else { return Ok(()) };
        self.connection.answer(rollback, "ROLLBACK").await.map(drop)
    }

    /// Adds rows to every later cursor that this transaction opens on a table.
    pub(crate) fn merge(&mut self, table: &TableFacts, rows: MergedRows) {
        self.merged.insert(table.oid, rows);
    }

    pub(crate) fn has_merged_rows(&self, table: &TableFacts) -> bool {
        self.merged.contains_key(&table.oid)
    }

    /// Returns whether a query has a result.
    pub(crate) async fn has_rows(&mut self, select: &str) -> Result<bool, ConnectError> {
        Ok(!self.connection.simple_query(&format!("SELECT 1 WHERE EXISTS ({select})")).await?.is_empty())
    }

    /// Counts the rows that the transaction sees in a table. Returns `None` if the table was rewritten after the snapshot.
    pub(crate) async fn count(&mut self, table: &TableFacts) -> Result<Option<u64>, ConnectError> {
        let words = [("outbox_messages", &*table.sql()), ("outbox_oid", &table.oid.to_string())];
        let rows = self.connection.simple_query(&fill(statement!(new_tables, count), &words)).await?;
        Ok(rows.into_iter().flatten().next().flatten().and_then(|count| count.parse().ok()))
    }

    /// Creates a slot as the first step of a transaction, and returns its consistent point. The transaction sees
    /// everything that was committed before that point, and the slot sends everything after it. The slot persists even
    /// if the transaction is rolled back.
    ///
    /// This waits without a timeout for all transactions that are open at that moment.
    pub async fn create_slot(&mut self, slot: &str) -> Result<Lsn, ConnectError> {
        let command = protocol::create_slot_with_snapshot(slot, self.connection.server_version());
        self.create(&command).await
    }

    async fn create(&mut self, command: &str) -> Result<Lsn, ConnectError> {
        let rows = self.connection.simple_query(command).await?;
        let text = rows.into_iter().next().and_then(|row| row.into_iter().nth(1)).flatten().unwrap_or_default();
        text.parse().map_err(|_| {
            let odd = ProtocolError::Other(format!("the new slot has the invalid consistent point {text:?}"));
            self.connection.failed(command, ConnectionFailure::from(odd))
        })
    }

    /// Returns the transaction's `pg_snapshot` as text. If the transaction has created a slot, this is the slot's
    /// snapshot.
    pub async fn snapshot(&mut self) -> Result<String, ConnectError> {
        // A slot's snapshot can have an xmax below its xmin, which is not valid as input.
        let select = "SELECT CASE WHEN pg_snapshot_xmax(s) < low THEN concat(low, ':', low, ':') ELSE s::text END \
                      FROM pg_current_snapshot() s, pg_snapshot_xmin(s) low";
        let rows = self.connection.simple_query(select).await?;
        Ok(rows.into_iter().flatten().next().flatten().unwrap_or_default())
    }

    /// Like [`TableReader::create_slot`], but creates a temporary slot that serves only to obtain a snapshot and its
    /// position.
    pub async fn create_temporary_slot(&mut self) -> Result<Lsn, ConnectError> {
        let slot = format!("walpost_moment_{}", self.pid.unwrap_or_default());
        let command = protocol::create_temporary_slot_with_snapshot(&slot);
        self.create(&command).await
    }

    /// Opens a cursor for `select`, and closes any previous one. The statement must return the columns of `relation`,
    /// optionally followed by those of [`TableRow`]. Fails if the role may not read the table.
    pub async fn open(&mut self, select: &str, relation: Arc<Relation>) -> Result<(), ConnectError> {
        self.declare("NO SCROLL", select, relation).await
    }

    /// Like [`TableReader::open`], but allows [`TableReader::rewind`].
    pub(crate) async fn open_for_two_passes(
        &mut self,
        select: &str,
        relation: Arc<Relation>,
    ) -> Result<(), ConnectError> {
        self.declare("SCROLL", select, relation).await
    }

    /// Returns from the end to the first row. If Postgres has sorted the rows, it does not read the table again.
    pub(crate) async fn rewind(&mut self) -> Result<(), ConnectError> {
        self.connection.simple_query(&format!("MOVE ABSOLUTE 0 IN {CURSOR}")).await?;
        if let Some(cursor) = self.cursor.take() {
            self.cursor = Some(self.begin_pass(cursor.relation).await?);
        }
        Ok(())
    }

    /// Requests the first rows.
    async fn begin_pass(&mut self, relation: Arc<Relation>) -> Result<Cursor, ConnectError> {
        if let Some(merged) = self.merged.get_mut(&relation.oid) {
            merged.rewind();
        }
        let fetches = VecDeque::from([send_fetch(&mut self.connection).await?]);
        Ok(Cursor { relation, state: FetchState::Fetching, fetches, taken: 0 })
    }

    /// Locks a table with its partitions, and only then takes the snapshot if the transaction has none, because a table
    /// that is rewritten after a snapshot looks empty in it. Returns false if the name now belongs to another table.
    pub(crate) async fn lock(&mut self, table: &TableFacts) -> Result<bool, ConnectError> {
        let query = self.connection.send_query(&lock_sql(table)).await?;
        self.has_locked(query, table).await
    }

    /// Like [`TableReader::lock`], but also verifies that `select` could be opened, and leaves the result to
    /// [`TableReader::has_locked`]. The transaction can be released before that.
    pub(crate) async fn request_check(&mut self, table: &TableFacts, select: &str) -> Result<SentQuery, ConnectError> {
        self.connection
            .send_query(&format!("{}; DECLARE {CURSOR} NO SCROLL CURSOR FOR {select}", lock_sql(table)))
            .await
    }

    pub(crate) async fn has_locked(&mut self, query: SentQuery, table: &TableFacts) -> Result<bool, ConnectError> {
        Ok(!self.connection.answer(query, &format!("opening the table {}", table.sql())).await?.is_empty())
    }

    /// Sets whether the transaction's next cursors avoid reading the whole table. The planner overestimates the cost of
    /// a BRIN index in a table whose space was reused. In either case, they are planned for reading all their rows.
    pub(crate) async fn prefer_index(&mut self, is_preferred: bool) -> Result<(), ConnectError> {
        let scans = if is_preferred { "off" } else { "DEFAULT" };
        let settings =
            format!("SET LOCAL enable_seqscan = {scans}; SET LOCAL jit = off; SET LOCAL cursor_tuple_fraction = 1");
        self.connection.send_query(&settings).await.map(drop)
    }

    /// Limits the time for which this connection waits for a lock in the current transaction.
    pub(crate) async fn limit_lock_waits(&mut self) -> Result<(), ConnectError> {
        self.connection.send_query("SET LOCAL lock_timeout = '2s'").await.map(drop)
    }

    async fn declare(&mut self, scroll: &str, select: &str, relation: Arc<Relation>) -> Result<(), ConnectError> {
        if self.cursor.take().is_some() {
            self.connection.send_query(&format!("CLOSE {CURSOR}")).await?;
        }
        let declare = format!("DECLARE {CURSOR} {scroll} CURSOR FOR {select}");
        let declared = self.connection.send_query(&declare).await?;
        let cursor = self.begin_pass(relation).await?;
        self.connection.answer(declared, &declare).await?;
        self.cursor = Some(cursor);
        Ok(())
    }

    /// Returns whether all rows have been read.
    pub fn is_at_end(&self) -> bool {
        self.cursor.as_ref().is_none_or(|cursor| cursor.state == FetchState::Ended)
    }

    /// Returns whether [`TableReader::fetch`] must be called before [`TableReader::row`].
    pub fn needs_fetch(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.state == FetchState::Idle)
    }

    /// Requests the next rows without waiting for them. This is not cancel safe.
    pub async fn fetch(&mut self) -> Result<(), ConnectError> {
        let Some(cursor) = self.cursor.as_mut().filter(|cursor| cursor.state == FetchState::Idle) else {
            return Ok(());
        };
        (cursor.state, cursor.taken) = (FetchState::Fetching, 0);
        while cursor.fetches.len() < FETCHES_AHEAD {
            cursor.fetches.push_back(send_fetch(&mut self.connection).await?);
        }
        Ok(())
    }

    /// Returns the next row of the current fetch, or `None` at its end. This is cancel safe.
    pub async fn row(&mut self) -> Result<Option<TableRow>, ConnectError> {
        let Some(cursor) = &mut self.cursor else { return Ok(None) };
        let mut merged = self.merged.get_mut(&cursor.relation.oid);
        while matches!(cursor.state, FetchState::Fetching | FetchState::Ending) {
            let is_ending = cursor.state == FetchState::Ending;
            if let row @ Some(_) = merged.as_mut().and_then(|merged| merged.next(is_ending)) {
                return Ok(row);
            }
            if is_ending {
                cursor.state = FetchState::Ended;
                break;
            }
            let body = self.connection.data_row(cursor.fetches[0]).await;
            match body.and_then(|body| body.map(|body| table_row(body, &cursor.relation)).transpose()) {
                Ok(Some(row)) => {
                    cursor.taken += 1;
                    self.rows_read += 1;
                    let Some(merged) = &mut merged else { return Ok(Some(row)) };
                    merged.hold(row);
                }
                Ok(None) if cursor.taken < FETCH_ROWS => cursor.state = FetchState::Ending,
                Ok(None) => {
                    cursor.fetches.pop_front();
                    cursor.state = FetchState::Idle;
                }
                Err(failure) => return Err(self.reading(failure)),
            }
        }
        Ok(None)
    }

    fn reading(&self, failure: ConnectionFailure) -> ConnectError {
        let table = self.cursor.as_ref().map(|cursor| &cursor.relation);
        let name = table.map_or(String::new(), |relation| format!(" of {}.{}", relation.schema, relation.name));
        self.connection.failed(&format!("reading the rows{name}"), failure)
    }
}

async fn send_fetch(connection: &mut Connection) -> Result<SentQuery, ConnectError> {
    connection.send_query(&format!("FETCH FORWARD {FETCH_ROWS} FROM {CURSOR}")).await
}

/// Returns statements that lock a table, and return a row if its name still belongs to it.
fn lock_sql(table: &TableFacts) -> String {
    let name = table.sql();
    let is_same = format!("{}::regclass = {}::oid", quote_literal(&name), table.oid);
    format!("LOCK TABLE {name} IN ACCESS SHARE MODE; SELECT 1 WHERE {is_same}")
}

fn table_row(body: Bytes, relation: &Arc<Relation>) -> Result<TableRow, ConnectionFailure> {
    let mut values = protocol::data_row_values(&body)?;
    let columns = relation.columns.len();
    if values.len() < columns {
        let text = format!("a row has {} values for {columns} columns", values.len());
        return Err(ProtocolError::Other(text).into());
    }
    let more = values.split_off(columns);
    let text = |index: usize| match more.get(index)? {
        Value::Text(range) => body.get(range.clone()),
        Value::Null => None,
    };
    let marked = text(0) == Some(b"t");
    let standing = match text(1) {
        Some(text) => Standing::parse(text).ok_or(ProtocolError::Other("a row has an invalid due time".to_owned()))?,
        None => Standing::Ordinary,
    };
    Ok(TableRow { row: Row { relation: Arc::clone(relation), frame: body, values }, marked, standing })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pgoutput::Column;

    fn body(values: &[Option<&str>]) -> Bytes {
        let mut body = u16::try_from(values.len()).unwrap().to_be_bytes().to_vec();
        for value in values {
            body.extend(value.map_or(-1, |value| i32::try_from(value.len()).unwrap()).to_be_bytes());
            body.extend(value.unwrap_or_default().as_bytes());
        }
        body.into()
    }

    fn relation(columns: &[&str]) -> Arc<Relation> {
        let column = |name: &&str| Column { name: (*name).to_owned(), type_oid: 25, key: false };
        let columns = columns.iter().map(column).collect();
        Arc::new(Relation { oid: 1, schema: "public".into(), name: "outbox".into(), columns })
    }

    #[test]
    fn a_row_has_the_values_of_its_columns_and_its_mark() {
        let relation = relation(&["a", "b"]);
        let read = table_row(body(&[Some("x"), None, Some("t")]), &relation).unwrap();
        assert_eq!((read.row.text(0).as_deref(), read.row.text(1)), (Some(&b"x"[..]), None));
        assert_eq!((read.row.values.len(), read.marked), (2, true));
        assert!(!table_row(body(&[None, None, Some("f")]), &relation).unwrap().marked);
        assert!(!table_row(body(&[None, None]), &relation).unwrap().marked);
        assert!(table_row(body(&[None]), &relation).is_err());
    }
}

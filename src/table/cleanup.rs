//! Rows of the outbox that are in Kafka, told by the record alone, and what becomes of them in the table: they are marked, as a
//! polling relay would, or deleted. Nothing here is on the way of a message.
//!
//! A row is in Kafka if its `xmin` is older than the record's horizon, its id is not below the first of walpost's rows, and nothing of
//! it is parked. An UPDATE renews `xmin`: then the row is told of later, never too early.

use std::time::Duration;

use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::recovery::{self, COMPARABLE, MARK};
use crate::catalog::{self, CatalogError, ColumnFacts, Identity, TableFacts};
use crate::config::{AfterPublish, Config};
use crate::message::outbox::{Field, Mapping, Mark};
use crate::names::{fill, quote_ident, statement_of};
use crate::store::checkpoint::{self, CheckpointError, State};
use crate::store::division::{self, ShardState};
use crate::store::first_rows::FIRST_ROWS;

pub use super::cleanup_unsupported::CleanupUnsupported;

/// So many rows are looked at with one statement.
pub const ROWS_A_LOOK: usize = 5_000;

/// What is done with a row that is in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanupMode {
    /// `published_at` is set.
    Mark,
    /// The row is deleted once it is so old.
    Delete { older_than: Duration },
}

/// A statement of a sweep failed; nothing of it was done.
#[derive(Debug, thiserror::Error)]
pub enum CleanupError {
    #[error(
        "the role may not {operation} {table}; run `walpost setup --grants ROLE` as the owner, with the same settings"
    )]
    NotPermitted { operation: &'static str, table: String, source: tokio_postgres::Error },
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error("could not {operation} {table}")]
    Failed { operation: &'static str, table: String, source: tokio_postgres::Error },
}

impl CleanupError {
    /// Postgres' code for the failure, where it answered.
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            CleanupError::NotPermitted { source, .. } | CleanupError::Failed { source, .. } => {
                source.code().map(|code| code.code())
            }
            CleanupError::Catalog(error) => error.sqlstate(),
        }
    }
}

impl CleanupMode {
    /// Nothing is too young.
    pub const DELETE_ALL: CleanupMode = CleanupMode::Delete { older_than: Duration::ZERO };

    /// What it does to a row, for texts.
    pub fn verb(self) -> &'static str {
        match self {
            CleanupMode::Mark => "set published_at in",
            CleanupMode::Delete { .. } => "delete from",
        }
    }

    /// What the settings ask a relay for.
    pub fn asked_for(config: &Config) -> Vec<CleanupMode> {
        let after = match config.after_publish {
            AfterPublish::Keep => None,
            AfterPublish::Mark => Some(CleanupMode::Mark),
            // Nothing is left to prune.
            AfterPublish::Delete => return vec![CleanupMode::DELETE_ALL],
        };
        after.into_iter().chain(config.prune.older_than.map(|older_than| CleanupMode::Delete { older_than })).collect()
    }
}

/// Which rows the record says are in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Published {
    /// Those of transactions older than this one.
    pub horizon: u64,
    /// And from this id on.
    pub first_row: i64,
}

/// Why it is not known now which rows are in Kafka.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untold {
    #[error("there is no record of slot {slot} yet")]
    NoRecord { slot: String },
    #[error("slot {slot} is being recovered, or that was interrupted")]
    Recovering { slot: String },
    #[error("the record of slot {slot} is of another server, database or table, until a relay has begun here")]
    Elsewhere { slot: String },
    #[error(
        "the record of slot {slot} is too old to tell (its horizon is transaction {horizon}, the next one {next}); begin with `walpost status`"
    )]
    TooOld { slot: String, horizon: u64, next: u64 },
    #[error(
        "the publication or the table is not as the relay last saw it, so rows may have passed it by; `walpost status` says what to do"
    )]
    PublicationChanged,
    #[error("it was not noted from which row on the outbox is walpost's; run `walpost setup` again, which notes it")]
    NoFirstRow,
}

/// The outbox, as whoever goes through its rows has to know it.
#[derive(Clone, Debug)]
pub struct Outbox {
    pub table: TableFacts,
    /// Of the table that the record is of: this one, or the first of several.
    pub recorded_oid: u32,
    pub mapping: Mapping,
    /// Of the publication: what it leaves out is never in Kafka.
    pub row_filter: Option<String>,
    /// A row comes with its [`MARK`], by which one that moves to another partition is told from a new one.
    pub publishes_mark: bool,
    /// Of the publication and the table, as [`catalog::fingerprint`] gives it. None: shards have a publication each.
    pub fingerprint: Option<String>,
}

impl Outbox {
    /// Which rows pass the publication, as a condition.
    pub(crate) fn passes(&self) -> String {
        let mark = self.table.columns.iter().find(|column| column.name == MARK);
        let filter = match (&self.row_filter, mark) {
            (None, _) => "true".to_owned(),
            (Some(filter), None) => format!("({filter})"),
            // As the row was when it was inserted: the inner name hides that of the table.
            (Some(filter), Some(mark)) => {
                format!("EXISTS (SELECT FROM (SELECT NULL::{} AS {MARK}) inserted WHERE ({filter}))", mark.type_name)
            }
        };
        // Another table may have taken the name in this moment, and its rows were never published.
        let name = self.table.sql().replace('\'', "''");
        format!("'{name}'::regclass = {} AND {filter}", self.table.oid)
    }
}

/// Asks the record, or those of all shards, as they were at one moment: a division may take over in the next.
pub async fn published(
    client: &Client,
    slot: &str,
    identity: &Identity,
    outbox: &Outbox,
) -> Result<Result<Published, Untold>, CheckpointError> {
    client.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await.map_err(failed_read)?;
    let told = ask(client, slot, identity, outbox).await;
    let ended = client.batch_execute("ROLLBACK").await.map_err(failed_read);
    told.and_then(|told| ended.map(|()| told))
}

async fn ask(
    client: &Client,
    of_outbox: &str,
    identity: &Identity,
    outbox: &Outbox,
) -> Result<Result<Published, Untold>, CheckpointError> {
    let table_oid = outbox.table.oid;
    let division = division::read(client, of_outbox).await.map_err(unread)?;
    let used = |state| matches!(state, ShardState::Open | ShardState::Closing);
    let mut slots: Vec<&str> =
        division.places.iter().filter(|place| used(place.state)).map(|place| place.slot.as_str()).collect();
    if !division.is_divided() {
        slots = vec![of_outbox];
    }
    let next = recovery::next_transaction(client).await.map_err(unread)?;
    let mut oldest = u64::MAX;
    for slot in slots {
        let slot_name = || slot.to_owned();
        let Some(record) = checkpoint::read(client, slot).await? else {
            return Ok(Err(Untold::NoRecord { slot: slot_name() }));
        };
        if record.state == State::Recovering {
            return Ok(Err(Untold::Recovering { slot: slot_name() }));
        }
        let home = (&record.system_identifier, record.database_oid, record.table_oid);
        if home != (&identity.system_identifier, identity.database_oid, outbox.recorded_oid) {
            return Ok(Err(Untold::Elsewhere { slot: slot_name() }));
        }
        // One that is closing has another publication.
        let is_closing = division.in_state(ShardState::Closing).any(|place| place.slot == slot);
        let recorded = (division.in_state(ShardState::Open).count() < 2).then_some(&record.fingerprint);
        if !is_closing && outbox.fingerprint.as_ref() != recorded {
            return Ok(Err(Untold::PublicationChanged));
        }
        match record.horizon {
            // Ids of 32 bits compare as older or newer within half of their range.
            Some(horizon) if next.checked_sub(horizon).is_none_or(|age| age >= COMPARABLE) => {
                return Ok(Err(Untold::TooOld { slot: slot_name(), horizon, next }));
            }
            Some(horizon) => oldest = oldest.min(horizon),
            None => return Ok(Err(Untold::NoRecord { slot: slot_name() })),
        }
    }
    // The table came later than the rest of the schema.
    if !catalog::has_own_table(client, FIRST_ROWS).await.map_err(unread)? {
        return Ok(Err(Untold::NoFirstRow));
    }
    let first = statement_of(statement!(cleanup, first_row));
    let first = client.query_typed(&first, &[(&of_outbox, Type::TEXT), (&table_oid, Type::OID)]).await;
    let first = first.map_err(failed_read)?.first().map(|row| row.try_get(0)).transpose().map_err(failed_read)?;
    Ok(first.map_or(Err(Untold::NoFirstRow), |first_row| Ok(Published { horizon: oldest, first_row })))
}

fn unread(error: CatalogError) -> CheckpointError {
    match error {
        CatalogError::Read { source, .. } => failed_read(source),
        _ => error,
    }
}

fn failed_read(source: tokio_postgres::Error) -> CheckpointError {
    CheckpointError::Read { what: "walpost.checkpoint", source }
}

pub(crate) fn number<'a>(table: &'a TableFacts, mapping: &Mapping) -> Option<&'a ColumnFacts> {
    let id = mapping.column(Field::Id).and_then(|index| table.columns.get(index))?;
    matches!(id.type_name.as_str(), "bigint" | "integer").then_some(id)
}

pub(crate) fn failure(operation: &'static str, table: &str) -> impl FnOnce(tokio_postgres::Error) -> CleanupError {
    let table = table.to_owned();
    move |source| match source.code().map(|code| code.code()) {
        Some("42501") => CleanupError::NotPermitted { operation, table, source },
        _ => CleanupError::Failed { operation, table, source },
    }
}

/// Whether this session is the one that sweeps the outbox; it stays so until it ends.
pub async fn take_turn(client: &Client, outbox: &str) -> Result<bool, CatalogError> {
    let read = |source| CatalogError::Read { what: "the lock of the sweeper", source };
    let statement = statement_of(statement!(cleanup, lock));
    let rows = client.query_typed(&statement, &[(&outbox, Type::TEXT)]).await.map_err(read)?;
    rows.first().map_or(Ok(false), |row| row.try_get(0)).map_err(read)
}

/// A table whose rows are swept, with the columns to go by.
#[derive(Clone, Debug)]
pub struct Cleaner {
    table: String,
    oid: u32,
    sweep: CleanupMode,
    look: String,
    row_id: String,
    /// Which rows could be marked, as a condition.
    unmarked: String,
    /// Which rows are old enough to be deleted, as a condition.
    old: String,
    mark: Option<Mark>,
}

/// A row as one transaction wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowVersion {
    pub id: i64,
    /// That transaction's id, as Postgres prints it.
    pub written_by: String,
}

/// A row that was looked at.
#[derive(Clone, Debug, PartialEq)]
pub struct SweptRow {
    pub version: RowVersion,
    /// The record is past it.
    pub confirmed: bool,
    /// Then it is not in Kafka all the same.
    pub parked: bool,
    /// None: nobody knows.
    pub age_seconds: Option<f64>,
}

/// Where a pass over the table stands.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pass {
    /// Every row up to this one was looked at.
    pub at: i64,
    /// Every row up to this one is confirmed; the next pass may begin here.
    pub done_to: i64,
    /// Rows that were marked or deleted.
    pub swept: u64,
    /// Of the oldest row that should be swept and is not in Kafka.
    pub oldest_left_seconds: Option<f64>,
    pub is_over: bool,
}

impl Pass {
    /// Begins behind this row.
    pub fn after(id: i64) -> Pass {
        Pass { at: id, done_to: id, swept: 0, oldest_left_seconds: None, is_over: false }
    }

    /// Takes note of rows in the order of their ids, and returns those to be swept.
    fn sort(&mut self, rows: &[SweptRow], sweep: CleanupMode) -> Vec<RowVersion> {
        let is_due = |row: &SweptRow| match sweep {
            CleanupMode::Mark | CleanupMode::DELETE_ALL => true,
            CleanupMode::Delete { older_than } => row.age_seconds.is_some_and(|age| age >= older_than.as_secs_f64()),
        };
        let mut ids = Vec::new();
        let mut due = 0;
        // What is not confirmed yet holds the next pass there. What is parked may be so for days, and does not.
        let mut is_held = self.done_to < self.at;
        for row in rows {
            due += usize::from(is_due(row));
            let swept = is_due(row) && row.confirmed && !row.parked;
            if swept {
                ids.push(row.version.clone());
            } else if is_due(row) {
                self.oldest_left_seconds =
                    [self.oldest_left_seconds, row.age_seconds].into_iter().flatten().reduce(f64::max);
            }
            if !is_held {
                let id = row.version.id;
                is_held = !row.confirmed || !is_due(row);
                self.done_to = if is_held { id - 1 } else { id };
            }
            self.at = row.version.id;
        }
        // Ids follow time but for the order of commits: behind thousands of young rows there are no old ones, and behind thousands that
        // wait for Kafka none that do not.
        self.is_over = rows.len() < ROWS_A_LOOK || due == 0 || rows.iter().all(|row| !row.confirmed);
        ids
    }
}

impl Cleaner {
    pub fn new(outbox: &Outbox, sweep: CleanupMode) -> Result<Cleaner, CleanupUnsupported> {
        let Outbox { table, mapping, .. } = outbox;
        let name = table.sql();
        let column = |field| mapping.sql(field);
        if mapping.found(Field::MessageId).is_some() && column(Field::MessageId).is_none() {
            return Err(CleanupUnsupported::NoMessageId { table: name });
        }
        let mark = mapping.mark().cloned();
        if sweep == CleanupMode::Mark && mark.is_none() {
            return Err(CleanupUnsupported::NoMark { table: name });
        }
        if sweep == CleanupMode::Mark
            && !outbox.publishes_mark
            && table.moving_columns.iter().any(|column| column == MARK)
        {
            return Err(CleanupUnsupported::MarkNotPublished { table: name });
        }
        if let Some(Mark { column, .. }) = mark.as_ref().filter(|_| sweep == CleanupMode::Mark)
            && column != MARK
            && table.moving_columns.contains(column)
        {
            return Err(CleanupUnsupported::MarkMoves { table: name, column: column.clone() });
        }
        let Some(row_id) = number(table, mapping).map(|id| quote_ident(&id.name)) else {
            return Err(CleanupUnsupported::NoNumber { table: name });
        };
        let created_at = column(Field::CreatedAt);
        if let (CleanupMode::Delete { older_than }, None) = (sweep, &created_at)
            && older_than > Duration::ZERO
        {
            return Err(CleanupUnsupported::NoTime { table: name });
        }
        let passes = outbox.passes();
        let old = match (sweep, &created_at) {
            (CleanupMode::Delete { older_than }, Some(created_at)) => {
                format!("{passes} AND {created_at} < now() - interval '{} seconds'", older_than.as_secs())
            }
            _ => passes.clone(),
        };
        let unmarked = mark.as_ref().map_or("true".to_owned(), |mark| format!("{} IS NULL AND {passes}", mark.value));
        let words: [(&str, &str); 5] = [
            ("outbox_messages", &name),
            ("row_id", &row_id),
            ("row_message_id", &column(Field::MessageId).unwrap_or_else(|| "NULL".to_owned())),
            ("row_created_at", &created_at.unwrap_or_else(|| "NULL::timestamptz".to_owned())),
            ("among_them", if sweep == CleanupMode::Mark { &unmarked } else { &passes }),
        ];
        let look = fill(statement!(cleanup, swept_rows), &words);
        Ok(Cleaner { table: name, oid: table.oid, sweep, look, row_id, unmarked, old, mark })
    }

    /// Whether the session's role may sweep.
    pub async fn is_permitted(&self, client: &Client) -> Result<bool, CleanupError> {
        let right = if self.sweep == CleanupMode::Mark { "UPDATE" } else { "DELETE" };
        let statement = statement_of(statement!(cleanup, right));
        let rows = client.query_typed(&statement, &[(&self.oid, Type::OID), (&right, Type::TEXT)]).await;
        let rows = rows.map_err(failure("read the rights on", &self.table))?;
        rows.first().map_or(Ok(false), |row| row.try_get(0)).map_err(failure("read the rights on", &self.table))
    }

    /// Ids and transactions of the rows that are not marked, as a statement.
    pub fn unmarked(&self, published: Published) -> String {
        let Cleaner { table, row_id, unmarked, .. } = self;
        let first = published.first_row;
        format!("SELECT {row_id}, xmin::text FROM {table} WHERE {row_id} >= {first} AND {unmarked} ORDER BY {row_id}")
    }

    /// How many rows are not marked, and older than walpost's first.
    pub async fn unmarked_before(&self, client: &Client, published: Published) -> Result<i64, CleanupError> {
        self.count_before(client, published, &self.unmarked).await
    }

    /// How many rows would be deleted if they were not older than walpost's first.
    pub async fn old_before(&self, client: &Client, published: Published) -> Result<i64, CleanupError> {
        self.count_before(client, published, &self.old).await
    }

    async fn count_before(&self, client: &Client, published: Published, which: &str) -> Result<i64, CleanupError> {
        let Cleaner { table, row_id, .. } = self;
        let first = published.first_row;
        let count = format!("SELECT count(*) FROM {table} WHERE {row_id} < {first} AND {which}");
        let rows = client.query_typed(&count, &[]).await.map_err(failure("read", table))?;
        rows.first().map_or(Ok(0), |row| row.try_get(0)).map_err(failure("read", table))
    }

    /// Looks at the next rows of a pass, and sweeps those that are in Kafka.
    pub async fn step(&self, client: &Client, published: Published, pass: &mut Pass) -> Result<(), CleanupError> {
        let rows = self.look(client, published, pass.at).await?;
        let ids = pass.sort(&rows, self.sweep);
        pass.swept += self.sweep_rows(client, &ids).await?;
        Ok(())
    }

    /// How many rows of a pass would be swept by [`Cleaner::step`].
    pub async fn count(&self, client: &Client, published: Published, pass: &mut Pass) -> Result<(), CleanupError> {
        let rows = self.look(client, published, pass.at).await?;
        pass.swept += pass.sort(&rows, self.sweep).len() as u64;
        Ok(())
    }

    async fn look(&self, client: &Client, published: Published, after: i64) -> Result<Vec<SweptRow>, CleanupError> {
        let count = i64::try_from(ROWS_A_LOOK).unwrap_or(i64::MAX);
        let after = after.max(published.first_row.saturating_sub(1));
        let horizon = published.horizon.to_string();
        let params: [(&(dyn ToSql + Sync), Type); 3] =
            [(&after, Type::INT8), (&count, Type::INT8), (&horizon, Type::TEXT)];
        let rows = client.query_typed(&self.look, &params).await.map_err(failure("read", &self.table))?;
        let row = |row: &tokio_postgres::Row| {
            let version = RowVersion { id: row.try_get(0)?, written_by: row.try_get(1)? };
            Ok(SweptRow { version, confirmed: row.try_get(2)?, parked: row.try_get(3)?, age_seconds: row.try_get(4)? })
        };
        rows.iter().map(row).collect::<Result<_, _>>().map_err(failure("read", &self.table))
    }

    /// Marks or deletes these rows, whoever has published them. Returns how many there were.
    pub async fn sweep_rows(&self, client: &Client, rows: &[RowVersion]) -> Result<u64, CleanupError> {
        if rows.is_empty() {
            return Ok(0);
        }
        let (statement, operation) = match self.sweep {
            CleanupMode::Mark => (statement!(cleanup, mark_rows), "update"),
            CleanupMode::Delete { .. } => (statement!(cleanup, delete_rows), "delete from"),
        };
        let mut words = vec![("outbox_messages", self.table.as_str()), ("row_id", &self.row_id)];
        let mut statement = statement.to_owned();
        if let Some(mark) = &self.mark {
            statement = statement.replace("published_at = now()", "the_mark");
            words.extend([("the_mark", mark.assignment.as_str()), ("published_at", &mark.value)]);
        }
        let statement = fill(&statement, &words);
        let ids: Vec<i64> = rows.iter().map(|row| row.id).collect();
        let written_by: Vec<&str> = rows.iter().map(|row| row.written_by.as_str()).collect();
        let params: [(&(dyn ToSql + Sync), Type); 2] = [(&ids, Type::INT8_ARRAY), (&written_by, Type::TEXT_ARRAY)];
        client.execute_typed(&statement, &params).await.map_err(failure(operation, &self.table))
    }
}

#[cfg(test)]
#[path = "cleanup_tests.rs"]
mod tests;

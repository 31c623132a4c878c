//! Which rows of the outbox are in Kafka, decided from the checkpoint alone.
//!
//! A row is in Kafka if its `xmin` is older than the checkpoint's horizon, it passes the publication's filter, it is not from before
//! walpost, and it is not parked. An UPDATE renews `xmin`, which delays the answer but never makes it wrong.

use tokio_postgres::Client;

use super::recovery::{self, COMPARABLE};
use crate::catalog::{self, TableFacts};
use crate::message::outbox::{Field, MARK, Mapping};
use crate::pgoutput::oid::{DATE, TIMESTAMP, TIMESTAMPTZ};
use crate::postgres::query::{self, QueryError};
use crate::store::checkpoint::{self, CheckpointState};
use crate::store::first_rows::{self, KeyHash, LISTED, integer_id};
use crate::store::shard_layout::{self, ShardState};

/// The rows that the checkpoint proves to be in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedRows {
    /// Rows of transactions older than this one.
    pub horizon: u64,
    /// Where walpost's rows begin: see [`first_rows`].
    pub first_row: i64,
}

/// Why the published rows cannot be determined now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishedUnknown {
    #[error("slot {0} has no checkpoint yet")]
    NoCheckpoint(String),
    #[error("slot {0} is being recovered, or its recovery was interrupted")]
    Recovering(String),
    #[error("the checkpoint of slot {0} belongs to another server, database or table, until a relay has started here")]
    OtherDatabase(String),
    #[error(
        "the checkpoint of slot {slot} is too old (horizon {horizon}, next transaction {next}); see `walpost status`"
    )]
    TooOld { slot: String, horizon: u64, next: u64 },
    #[error("the publication or table is not as the relay last saw it, so rows may be missing; see `walpost status`")]
    PublicationChanged,
    #[error("it was not recorded which rows are from before walpost; run `walpost setup` again, which records it")]
    NoFirstRow,
}

/// An outbox table with its mapping and publication.
#[derive(Clone, Debug)]
pub struct Outbox {
    /// `postgres.slot`, also if the outbox has shards.
    pub name: String,
    pub table: TableFacts,
    /// The table that the checkpoint names: this one, or the first of several.
    pub recorded_oid: u32,
    pub mapping: Mapping,
    /// The publication's filter: rows that it excludes are never in Kafka.
    pub row_filter: Option<String>,
    /// The publication includes [`MARK`], which distinguishes a row that moves to another partition from a new one.
    pub publishes_mark: bool,
    /// Of the publication and the table. None: each shard has its own publication.
    pub fingerprint: Option<String>,
}

impl Outbox {
    /// SQL condition: the row passes the publication.
    pub(super) fn passes(&self) -> String {
        let mark = self.table.columns.iter().find(|column| column.name == MARK);
        let filter = match (&self.row_filter, mark) {
            (None, _) => "true".to_owned(),
            (Some(filter), None) => format!("({filter})"),
            // Evaluated as at the insert: the inner name hides the table's column.
            (Some(filter), Some(mark)) => {
                format!("EXISTS (SELECT FROM (SELECT NULL::{} AS {MARK}) inserted WHERE ({filter}))", mark.type_name)
            }
        };
        // Another table may have just taken the name, and its rows were never published.
        let name = self.table.sql().replace('\'', "''");
        format!("'{name}'::regclass = {} AND {filter}", self.table.oid)
    }

    /// SQL condition: the row is from before walpost.
    pub fn is_earlier(&self, published: PublishedRows) -> String {
        match (published.first_row, integer_id(&self.table, &self.mapping)) {
            (LISTED, _) => KeyHash::new(&self.name, &self.table, &self.mapping).is_earlier(),
            (first, Some(id)) => format!("{id} < {first}"),
            (first, None) => (first > 0).to_string(),
        }
    }

    /// Reads the checkpoints of all shards in one snapshot, because a new division may take over at any time.
    pub async fn published(&self, client: &Client, include_earlier: bool) -> OutboxLookup {
        let query = query::read(client, "walpost.checkpoint");
        query.batch("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await?;
        let published = self.read_checkpoints(client, include_earlier).await;
        query.batch("ROLLBACK").await.and(published)
    }

    async fn read_checkpoints(&self, client: &Client, include_earlier: bool) -> OutboxLookup {
        let identity = catalog::identity(client).await?;
        let division = shard_layout::read(client, &self.name).await?;
        let in_use = division.in_state(ShardState::Open).chain(division.in_state(ShardState::Closing));
        let mut slots: Vec<_> = in_use.map(|shard| (shard.slot.clone(), shard.state)).collect();
        if !division.is_divided() {
            slots = vec![(self.name.clone(), ShardState::Open)];
        }
        let next = recovery::next_transaction(client).await?;
        let mut oldest = u64::MAX;
        for (slot, state) in slots {
            let Some(checkpoint) = checkpoint::read(client, &slot).await? else {
                return Ok(Err(PublishedUnknown::NoCheckpoint(slot)));
            };
            if checkpoint.state == CheckpointState::Recovering {
                return Ok(Err(PublishedUnknown::Recovering(slot)));
            }
            let origin = (&checkpoint.system_identifier, checkpoint.database_oid, checkpoint.table_oid);
            if origin != (&identity.system_identifier, identity.database_oid, self.recorded_oid) {
                return Ok(Err(PublishedUnknown::OtherDatabase(slot)));
            }
            // A closing shard has another publication.
            let recorded = (division.in_state(ShardState::Open).count() < 2).then_some(&checkpoint.fingerprint);
            if state == ShardState::Open && self.fingerprint.as_ref() != recorded {
                return Ok(Err(PublishedUnknown::PublicationChanged));
            }
            let Some(horizon) = checkpoint.horizon else { return Ok(Err(PublishedUnknown::NoCheckpoint(slot))) };
            if next.checked_sub(horizon).is_none_or(|age| age >= COMPARABLE) {
                return Ok(Err(PublishedUnknown::TooOld { slot, horizon, next }));
            }
            oldest = oldest.min(horizon);
        }
        let first_row = first_rows::read(client, &self.name, &self.table, &self.mapping).await?;
        let first_row = if include_earlier { Some(i64::MIN) } else { first_row };
        Ok(first_row.map(|first_row| PublishedRows { horizon: oldest, first_row }).ok_or(PublishedUnknown::NoFirstRow))
    }
}

type OutboxLookup = Result<Result<PublishedRows, PublishedUnknown>, QueryError>;

/// A row's creation time, in SQL. None: the table has none, or stores it as a number, whose unit is unknown.
pub(super) fn created_at(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    let column = mapping.column(Field::CreatedAt).and_then(|index| table.columns.get(index));
    let is_time = column.is_none_or(|column| matches!(column.value_type_oid, DATE | TIMESTAMP | TIMESTAMPTZ));
    mapping.sql(Field::CreatedAt).filter(|_| is_time).map(|time| format!("{time}::timestamptz"))
}

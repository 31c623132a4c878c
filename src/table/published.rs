//! Which rows of the outbox are in Kafka, decided from the checkpoint alone.
//!
//! A row is in Kafka if its `xmin` is older than the checkpoint's horizon, it passes the publication's filter, it is not from before
//! walpost, and it is not parked. An UPDATE renews `xmin`, which delays the answer but never makes it wrong.

use tokio_postgres::Client;

use super::recovery::{self, COMPARABLE};
use crate::catalog::{self, PublicationFacts, PublishedTable, RelationKind, RelationName, TableFacts};
use crate::message::outbox::{Field, MARK, Mapping};
use crate::names::quote_literal;
use crate::pgoutput::oid::{DATE, TIMESTAMP, TIMESTAMPTZ};
use crate::postgres::query::{self, QueryError};
use crate::store::checkpoint::{self, CheckpointState};
use crate::store::first_rows;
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
    /// One for each open shard. Together they pass every row that is for Kafka.
    pub publications: Vec<SlotPublication>,
}

/// The publication that one slot streams.
#[derive(Clone, Debug)]
pub struct SlotPublication {
    pub slot: String,
    /// Of the publication and the table, as they were when `facts` was read.
    pub fingerprint: String,
    /// None if the publication does not exist.
    pub facts: Option<PublicationFacts>,
}

impl Outbox {
    /// Whether the publications include [`MARK`], which distinguishes a row that moves to another partition from a new one.
    pub(super) fn publishes_mark(&self) -> bool {
        self.publication_facts().all(|publication| publication.without(&[MARK.to_owned()]).is_empty())
    }

    fn publication_facts(&self) -> impl Iterator<Item = &PublicationFacts> {
        self.publications.iter().filter_map(|publication| publication.facts.as_ref())
    }

    /// SQL condition: the row passes the filter of some publication. None if one of them has no filter.
    fn row_filter(&self) -> Option<String> {
        let filters: Option<Vec<&str>> = self.publication_facts().map(PublicationFacts::row_filter).collect();
        filters.filter(|filters| !filters.is_empty()).map(|filters| format!("({})", filters.join(") OR (")))
    }

    /// SQL condition: the row is not in a child table that the publications lack. It lists the tables that are published,
    /// because a child can be created at any time.
    fn is_in_published_table(&self) -> String {
        if self.table.kind == RelationKind::Partitioned {
            return "true".to_owned();
        }
        let is_published = |child: &&RelationName| {
            let is_child = |table: &PublishedTable| table.schema == child.schema && table.name == child.name;
            self.publication_facts().all(|publication| publication.published.iter().any(is_child))
        };
        let children = self.table.children.iter().filter(is_published);
        let children = children.map(|child| format!(", to_regclass({})::oid", quote_literal(&child.sql())));
        format!("tableoid IN ({}::oid{})", self.table.oid, children.collect::<String>())
    }

    /// SQL condition: the row passes the publication.
    pub(super) fn passes(&self) -> String {
        let mark = self.table.columns.iter().find(|column| column.name == MARK);
        let filter = match (self.row_filter(), mark) {
            (None, _) => "true".to_owned(),
            (Some(filter), None) => format!("({filter})"),
            // Evaluated as at the insert: the inner name hides the table's column.
            (Some(filter), Some(mark)) => {
                format!("EXISTS (SELECT FROM (SELECT NULL::{} AS {MARK}) inserted WHERE ({filter}))", mark.type_name)
            }
        };
        // Another table may have just taken the name, and its rows were never published.
        let name = self.table.sql().replace('\'', "''");
        format!("'{name}'::regclass = {} AND {} AND {filter}", self.table.oid, self.is_in_published_table())
    }

    /// SQL condition: the row is from before walpost.
    pub fn is_earlier(&self, published: PublishedRows) -> String {
        first_rows::is_earlier(&self.name, &self.table, &self.mapping, published.first_row)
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
            let is_unchanged = |seen: &SlotPublication| seen.slot == slot && seen.fingerprint == checkpoint.fingerprint;
            if state == ShardState::Open && !self.publications.iter().any(is_unchanged) {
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

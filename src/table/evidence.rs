//! Decides which rows of the outbox are known to be in Kafka. Every command that marks, deletes or drops rows relies on
//! this module.
//!
//! There are two kinds of evidence. A *receipt* identifies a row as it was sent. The *horizon* covers all rows of older
//! transactions, but only in a plain table, where every such row must have been in the stream. A row without evidence
//! is kept.

use tokio_postgres::Client;

use super::recovery::{self, COMPARABLE};
use crate::catalog::row_filter::RowFilter;
use crate::catalog::{self, PublicationFacts, RelationKind, RelationName, TableFacts, row_moves};
use crate::config::Config;
use crate::message::outbox::{Field, MARK, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::oid::{DATE, TIMESTAMP, TIMESTAMPTZ};
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;
use crate::store::checkpoint::{self, LastHolderState};
use crate::store::first_rows;
use crate::store::receipts::ReceiptAccess;
use crate::store::shard_layout::{self, ShardState};
use crate::store::shards::reopened;

/// The rows of a table that the horizon can cover.
#[derive(Clone, Debug)]
pub struct HorizonScope {
    /// An SQL condition on a row. `None` means that the horizon covers no row.
    pub condition: Option<String>,
    /// The reason why new rows of the table need receipts. `None` means that the table is plain.
    pub not_plain: Option<&'static str>,
}

impl HorizonScope {
    /// Determines the scope. `filter` is the row filter of any of the outbox's publications, which differ only in their
    /// shard.
    pub async fn read(
        client: &Client,
        config: &Config,
        table: &TableFacts,
        mapping: &Mapping,
        filter: Option<&str>,
    ) -> Result<HorizonScope, QueryError> {
        let outbox = config.postgres.outbox();
        let oid = table.oid;
        let none = |why| Ok(HorizonScope { condition: None, not_plain: Some(why) });
        if RowFilter::parse(filter.map(reopened)).own.is_some_and(|own| own != "true") {
            return none("the publication has a row filter");
        }
        if !row_moves::moving_columns_of(&table.moving_columns, config, mapping).is_empty() {
            return none("rows can move between partitions");
        }
        let no_integer_id = first_rows::integer_id(table, mapping).is_none().then_some("the table has no integer id");
        let Some(is_earlier) = first_rows::earlier_rows(client, outbox, table, mapping).await? else {
            return none(no_integer_id.unwrap_or("`walpost setup` has not recorded where walpost's rows begin"));
        };
        let (place, other_rows) = if table.kind == RelationKind::Partitioned {
            let attached = first_rows::attached_partitions(outbox, oid);
            let attaching =
                fill(statement!(first_rows, attaching_transactions), &[("outbox_oid", &format!("{oid}::oid"))]);
            let has_attached = !query::read(client, "the partitions").all::<u32>(&attached, &[]).await?.is_empty();
            let place = format!("tableoid <> ALL (ARRAY({attached})) AND xmin <> ALL (ARRAY({attaching}))");
            (place, has_attached.then_some("a partition existed before it was attached"))
        } else {
            (format!("tableoid = {oid}::oid"), (!table.children.is_empty()).then_some("other tables inherit from it"))
        };
        let condition = format!("{} AND {place} AND NOT ({is_earlier})", is_same_table(table));
        Ok(HorizonScope { condition: Some(condition), not_plain: no_integer_id.or(other_rows) })
    }
}

/// Returns an SQL condition that is true unless another table has taken this table's name since the inspection.
fn is_same_table(table: &TableFacts) -> String {
    format!("{}::regclass = {}::oid", quote_literal(&table.sql()), table.oid)
}

/// The evidence that the checkpoints provide at one point in time.
#[derive(Clone, Debug)]
pub struct HorizonEvidence {
    /// Kafka has acknowledged the streamed rows of all transactions that are older than this one.
    pub horizon: u64,
    /// The SQL condition for rows that are known to have been streamed. `None` means that there are none.
    pub covers: Option<String>,
    /// A query for the ids of the messages among those rows that are not in Kafka.
    pub exceptions: String,
}

/// The reasons why the checkpoints currently provide no horizon.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HorizonUnavailable {
    #[error("slot {0} has no checkpoint yet")]
    NoCheckpoint(String),
    #[error("slot {0} is being recovered, or its recovery was interrupted")]
    Recovering(String),
    #[error(
        "the checkpoint of slot {0} belongs to another server, database or table, and is unusable until a relay has \
         started here"
    )]
    OtherDatabase(String),
    #[error(
        "the checkpoint of slot {slot} is too old (horizon {horizon}, next transaction {next}); see `walpost status`"
    )]
    TooOld { slot: String, horizon: u64, next: u64 },
    #[error(
        "the publication or the table has changed since the relay last saw it, so rows may be missing; see `walpost \
         status`"
    )]
    PublicationChanged,
}

/// An outbox table with its mapping and publications.
#[derive(Clone, Debug)]
pub struct InspectedOutbox {
    /// The setting `postgres.slot`, even if the outbox has shards.
    pub name: String,
    pub table: TableFacts,
    /// The table that the checkpoint refers to, which is this table or the first of several.
    pub recorded_oid: u32,
    pub mapping: Mapping,
    /// The publication of each open shard. Together, they pass every row that should be published.
    pub publications: Vec<SlotPublication>,
    pub scope: HorizonScope,
    pub receipts: ReceiptAccess,
}

/// The publication that one slot streams.
#[derive(Clone, Debug)]
pub struct SlotPublication {
    pub slot: String,
    /// The fingerprint at the time when `facts` was read.
    pub fingerprint: String,
    /// `None` if the publication does not exist.
    pub facts: Option<PublicationFacts>,
}

impl InspectedOutbox {
    /// Returns whether the publications include [`MARK`], which distinguishes a row that moves to another partition
    /// from a new one.
    pub(super) fn publishes_mark(&self) -> bool {
        self.publication_facts().all(|publication| publication.without(&[MARK.to_owned()]).is_empty())
    }

    fn publication_facts(&self) -> impl Iterator<Item = &PublicationFacts> {
        self.publications.iter().filter_map(|publication| publication.facts.as_ref())
    }

    /// Returns an SQL condition that is true if the publication would pass the row with its current values. That is not
    /// evidence that it did pass.
    pub(super) fn passes(&self) -> String {
        let own = self.publication_facts().find_map(|it| RowFilter::parse(it.row_filter().map(reopened)).own);
        let filter = match (own, self.table.column(MARK)) {
            (None, _) => "true".to_owned(),
            (Some(filter), None) => format!("({filter}) IS TRUE"),
            // A new row has no mark. The inner name hides the table's column.
            (Some(filter), Some(mark)) => {
                format!("EXISTS (SELECT FROM (SELECT NULL::{} AS {MARK}) inserted WHERE ({filter}))", mark.type_name)
            }
        };
        if self.table.kind == RelationKind::Partitioned {
            return filter;
        }
        // The published tables are listed, because a child can be created at any time.
        let is_published = |child: &&RelationName| self.publication_facts().all(|it| it.publishes(child));
        let children = self.table.children.iter().filter(is_published).map(|child| format!(", {}::oid", child.oid));
        format!("tableoid IN ({}::oid{}) AND {filter}", self.table.oid, children.collect::<String>())
    }

    /// Returns a query for the ids of parked messages. A `char(n)` id is parked with its padding.
    pub(super) fn parked_ids(&self) -> &'static str {
        "SELECT rtrim(message_id) FROM walpost.parked_messages"
    }

    /// Returns a query for the ids of this outbox's unsent messages that meet an SQL condition.
    pub(super) fn unsent_ids(&self, condition: &str) -> String {
        if self.receipts == ReceiptAccess::Missing {
            return "SELECT NULL::text WHERE false".to_owned();
        }
        let outbox = quote_literal(&self.name);
        format!("SELECT rtrim(message_id) FROM walpost.unsent_messages WHERE outbox = {outbox} AND {condition}")
    }

    pub async fn has_unsent_messages(&self, client: &Client) -> Result<bool, QueryError> {
        query::read(client, "walpost.unsent_messages")
            .one(&format!("SELECT EXISTS ({})", self.unsent_ids("true")), &[])
            .await
    }

    /// Returns an SQL condition that is true if the row's message was discarded, skipped or sent as a dead letter, and
    /// the row has not been written since. The second part keeps a recovery from omitting a new row that reuses the id.
    pub fn was_given_up(&self, only_discarded: bool) -> String {
        let Some(id) = self.mapping.message_id_sql().filter(|_| self.receipts != ReceiptAccess::Missing) else {
            return "false".to_owned();
        };
        let words = [
            ("outbox_name", &*quote_literal(&self.name)),
            ("row_message_id", &id),
            ("any_outcome", if only_discarded { "false" } else { "true" }),
        ];
        fill(statement!(cleanup, was_given_up), &words)
    }

    /// Returns an SQL condition that is true if the row has no receipt. It must be a term of a top-level AND to be
    /// planned as a join.
    pub async fn has_no_receipt(&self, client: &Client) -> Result<String, QueryError> {
        let mut conditions = vec!["true".to_owned()];
        if self.receipts != ReceiptAccess::Missing {
            let receipts = query::read(client, "walpost.receipts");
            let lists: Vec<Vec<String>> =
                receipts.all(statement!(receipts, witness_columns), &[&self.name, &self.table.oid]).await?;
            for columns in lists {
                let Some(witness) = self.witness(&columns) else { continue };
                let names: Vec<String> = columns.iter().map(|column| quote_literal(column)).collect();
                let words = [
                    ("outbox_name", &*quote_literal(&self.name)),
                    ("outbox_oid", &format!("{}::oid", self.table.oid)),
                    ("column_array", &format!("ARRAY[{}]::text[]", names.join(", "))),
                    ("row_witness", &witness),
                ];
                conditions.push(fill(statement!(receipts, has_none), &words));
            }
        }
        Ok(conditions.join(" AND "))
    }

    /// Returns the SQL expression for a witness of these columns, or `None` if one of them no longer exists.
    pub(super) fn witness(&self, columns: &[String]) -> Option<String> {
        let names: Option<Vec<String>> =
            columns.iter().map(|it| self.table.has_column(it).then(|| quote_ident(it))).collect();
        let words = [("column_list", &*names?.join(", ")), ("stream_encoding", statement!(receipts, encoding))];
        Some(fill(statement!(receipts, witness), &words))
    }

    /// Reads the horizon. With `include_earlier`, the operator's assurance replaces the evidence: every row that the
    /// publication would now pass is considered streamed, unless it is parked.
    pub async fn horizon(
        &self,
        client: &Client,
        include_earlier: bool,
    ) -> Result<Result<HorizonEvidence, HorizonUnavailable>, QueryError> {
        // All shards are read in one snapshot, because a new generation may take over at any time.
        let query = query::read(client, "walpost.checkpoint");
        query.batch("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await?;
        let horizon = self.read_checkpoints(client).await;
        let horizon = query.batch("ROLLBACK").await.and(horizon)?;
        let (covers, exceptions) = if include_earlier {
            (Some(format!("{} AND {}", is_same_table(&self.table), self.passes())), self.parked_ids().to_owned())
        } else {
            (self.scope.condition.clone(), format!("{} UNION {}", self.parked_ids(), self.unsent_ids(WITHHELD)))
        };
        let covers = covers.map(|covers| format!("{covers} AND {}", self.is_not_parked_by_row_id()));
        Ok(horizon.map(|horizon| HorizonEvidence { horizon, covers, exceptions }))
    }

    /// Returns an SQL condition that excludes the rows that were parked under their `id`, because their message id
    /// column was missing. The settings may name that column by now, so the message id does not find these rows.
    fn is_not_parked_by_row_id(&self) -> String {
        match self.mapping.found(Field::MessageId).and(self.mapping.sql(Field::Id)) {
            Some(id) => format!("({id}::text IN ({})) IS NOT TRUE", self.parked_ids()),
            None => "true".to_owned(),
        }
    }

    async fn read_checkpoints(&self, client: &Client) -> Result<Result<u64, HorizonUnavailable>, QueryError> {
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
                return Ok(Err(HorizonUnavailable::NoCheckpoint(slot)));
            };
            if checkpoint.state == LastHolderState::Recovering {
                return Ok(Err(HorizonUnavailable::Recovering(slot)));
            }
            let origin = (&checkpoint.system_identifier, checkpoint.database_oid, checkpoint.table_oid);
            if origin != (&identity.system_identifier, identity.database_oid, self.recorded_oid) {
                return Ok(Err(HorizonUnavailable::OtherDatabase(slot)));
            }
            // A closing shard has another publication.
            let is_unchanged = |seen: &SlotPublication| seen.slot == slot && checkpoint.fingerprint == seen.fingerprint;
            if state == ShardState::Open && !self.publications.iter().any(is_unchanged) {
                return Ok(Err(HorizonUnavailable::PublicationChanged));
            }
            let Some(horizon) = checkpoint.horizon else { return Ok(Err(HorizonUnavailable::NoCheckpoint(slot))) };
            if next.checked_sub(horizon).is_none_or(|age| age >= COMPARABLE) {
                return Ok(Err(HorizonUnavailable::TooOld { slot, horizon, next }));
            }
            oldest = oldest.min(horizon);
        }
        Ok(Ok(oldest))
    }
}

/// The condition for unsent messages whose rows are kept, because the row may be the only complete copy.
pub(super) const WITHHELD: &str = "outcome <> 'discarded'";

/// Returns the SQL expression for a row's creation time. Returns `None` if the table has none, or stores it as a number
/// of unknown unit.
pub(super) fn created_at(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    let column = mapping.column(Field::CreatedAt).and_then(|index| table.columns.get(index));
    let is_time = column.is_none_or(|column| matches!(column.value_type_oid, DATE | TIMESTAMP | TIMESTAMPTZ));
    mapping.sql(Field::CreatedAt).filter(|_| is_time).map(|time| format!("{time}::timestamptz"))
}

//! Decides which rows of the outbox are known to be in Kafka. Every command that marks, deletes or drops rows relies on
//! this module.
//!
//! It attaches to the stream only as data: `receipt_policy` tells each session which rows need a receipt.
//!
//! There are two kinds of evidence. A *receipt* identifies a row as it was sent. The *horizon* covers all rows of older
//! transactions, but only in a plain table, where every such row must have been in the stream. A row without evidence
//! is kept.
//!
//! The horizon and the start of its interval appear here only as SQL that reads them, so the statement that marks or
//! deletes a row sees both in one snapshot, however long ago the table was inspected.

use std::sync::Arc;

use crate::config::Table;
use crate::database::catalog::row_filter::RowFilter;
use crate::database::catalog::{PublicationFacts, RelationKind, RelationName, TableFacts, row_moves};
use crate::database::rows::selection;
use crate::database::state::checkpoint::COMPARABLE;
use crate::database::state::interval::{self, Interval};
use crate::database::state::shards::reopened;
use crate::features::evidence::unsent::UnsentKind;
use crate::message::identity::IdentityColumns;
use crate::message::outbox::{MARK, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

pub mod find;
pub(crate) mod inserted_by;
pub(crate) mod last_row;
pub(crate) mod lookup;
pub mod mode;
pub(crate) mod outbox;
pub(crate) mod pruned_rows;
mod receipt_policy;
pub(crate) mod unsent;

/// The rows of a table that the horizon can cover.
#[derive(Clone, Debug)]
pub(crate) struct HorizonScope {
    /// An SQL condition on a row. `None` means that the horizon covers no row.
    pub condition: Option<String>,
    /// The reason why new rows of the table need receipts. `None` means that the table is plain.
    pub not_plain: Option<&'static str>,
    /// See [`Interval::first_id`].
    pub first_id: Option<(String, i64)>,
}

const NO_INTERVAL: &str = "`walpost setup` has not recorded where walpost's rows begin";

impl HorizonScope {
    const BEFORE_SETUP: HorizonScope = HorizonScope { condition: None, not_plain: Some(NO_INTERVAL), first_id: None };

    /// Determines the scope. `filter` is the row filter of any of the outbox's publications, which differ only in their
    /// shard.
    pub(crate) async fn read(
        client: &Client,
        table: &Table,
        facts: &TableFacts,
        mapping: &Mapping,
        filter: Option<&str>,
    ) -> Result<HorizonScope, QueryError> {
        let outbox_name = table.postgres.outbox_name();
        let oid = facts.oid;
        let none = |why| Ok(HorizonScope { condition: None, not_plain: Some(why), first_id: None });
        if RowFilter::parse(filter.map(reopened)).own.is_some_and(|own| own != "true") {
            return none("the publication has a row filter");
        }
        if !row_moves::moving_columns_of(&facts.moving_columns, table, mapping).is_empty() {
            return none("rows can move between partitions");
        }
        let no_integer_id = interval::integer_id(facts, mapping).is_none().then_some("the table has no integer id");
        let Some(Interval { contains, first_id }) = interval::read(client, table, facts, mapping).await? else {
            return none(no_integer_id.unwrap_or(NO_INTERVAL));
        };
        let (place, other_rows) = if facts.kind == RelationKind::Partitioned {
            let attached = interval::attached_partitions(outbox_name, oid);
            let attaching =
                fill(statement!(interval, attaching_transactions), &[("outbox_oid", &format!("{oid}::oid"))]);
            let has_attached = !query::read(client, "the partitions").all::<u32>(&attached, &[]).await?.is_empty();
            let place = format!("tableoid <> ALL (ARRAY({attached})) AND xmin <> ALL (ARRAY({attaching}))");
            (place, has_attached.then_some("a partition existed before it was attached"))
        } else {
            (format!("tableoid = {oid}::oid"), (!facts.children.is_empty()).then_some("other tables inherit from it"))
        };
        let is_replaced =
            |(column, _): &(String, i64)| interval::integer_id(facts, mapping) != Some(quote_ident(column));
        let other_id = first_id.as_ref().is_some_and(is_replaced).then_some("another column has become its id");
        let mut condition = format!("{} AND {place} AND {contains}", is_same_table(facts));
        if let Some(is_doubtful) =
            crate::features::evidence::inserted_by::is_doubtful(client, table, facts, mapping).await?
        {
            condition += &format!(" AND NOT ({is_doubtful})");
        }
        Ok(HorizonScope { condition: Some(condition), not_plain: no_integer_id.or(other_rows).or(other_id), first_id })
    }
}

/// Returns an SQL condition that is true unless another table has taken this table's name since the inspection.
fn is_same_table(table: &TableFacts) -> String {
    format!("{}::regclass = {}::oid", quote_literal(&table.sql()), table.oid)
}

/// The SQL conditions under which the checkpoints are evidence for a row.
#[derive(Clone, Debug)]
pub(crate) struct HorizonEvidence {
    /// The row is known to have been streamed. `None` means that there is no such row.
    pub covers: Option<String>,
    /// The horizon has passed the row.
    pub is_confirmed: String,
    /// The checkpoints still belong to the inspected publications, wherever their horizon is.
    pub is_current: String,
    /// The row's message may not be in Kafka, although it was streamed. That includes a row that is not due yet.
    pub is_exception: String,
    /// The horizon when these conditions were built. It only tells whether another sweep could find more rows.
    pub progress: u64,
}

impl HorizonEvidence {
    /// Returns the values of the placeholders in `cleanup.sql`.
    pub(super) fn words(&self) -> [(&'static str, &str); 3] {
        let covers = self.covers.as_deref().unwrap_or("false");
        [("is_covered", covers), ("is_confirmed", &self.is_confirmed), ("is_exception", &self.is_exception)]
    }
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
    /// If the slot is shared, this is the SQL expression for its current fingerprint.
    pub shared_fingerprint: Option<Arc<str>>,
    pub mapping: Mapping,
    /// The publication of each open shard. Together, they pass every row that should be published.
    pub(crate) publications: Vec<SlotPublication>,
    /// The slots that still have rows to send after a resharding.
    pub closing_slots: Vec<String>,
    pub identity: IdentityColumns,
    /// The columns and expressions that have served as the message id.
    pub earlier_message_ids: Vec<String>,
    pub(crate) scope: HorizonScope,
    /// Whether `walpost.waiting_rows` exists, and may list rows of the table.
    pub(crate) may_have_waiting_rows: bool,
    /// The SQL condition that a row's published mark has cancelled it.
    pub(crate) is_cancelled: String,
}

/// The publication that one slot streams.
#[derive(Clone, Debug)]
pub(crate) struct SlotPublication {
    pub slot: String,
    /// The fingerprint at the time when `facts` was read. If the slot is shared, it covers only the table's own entry.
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

    /// Returns an SQL condition that is true if the row has no receipt. It must be a term of a top-level AND to be
    /// planned as a join.
    pub(crate) async fn has_no_receipt(&self, client: &Client) -> Result<String, QueryError> {
        self.has_no_receipt_that_applies(client, None).await
    }

    /// Does the same, but with a `condition`, a receipt applies only to a row that meets it.
    pub(super) async fn has_no_receipt_that_applies(
        &self,
        client: &Client,
        condition: Option<&str>,
    ) -> Result<String, QueryError> {
        let mut conditions = vec!["true".to_owned()];
        let receipts = query::read(client, "walpost.receipts");
        let lists: Vec<Vec<String>> =
            receipts.all(statement!(receipts, witness_columns), &[&self.name, &self.table.oid]).await?;
        for columns in lists {
            let Some(mut witness) = self.witness(&columns) else { continue };
            if let Some(condition) = condition {
                witness = format!("(CASE WHEN {condition} THEN {witness} END)");
            }
            let names: Vec<String> = columns.iter().map(|column| quote_literal(column)).collect();
            let words = [
                ("outbox_name", &*quote_literal(&self.name)),
                ("outbox_oid", &format!("{}::oid", self.table.oid)),
                ("column_array", &format!("ARRAY[{}]::text[]", names.join(", "))),
                ("row_witness", &witness),
            ];
            conditions.push(fill(statement!(receipts, has_none), &words));
        }
        Ok(conditions.join(" AND "))
    }

    /// Returns the SQL expression for the digest of these columns, or `None` if one of them no longer exists.
    pub(super) fn digest(&self, columns: &[String]) -> Option<String> {
        let names: Option<Vec<String>> =
            columns.iter().map(|it| self.table.has_column(it).then(|| quote_ident(it))).collect();
        let names = names.filter(|names| !names.is_empty())?.join(", ");
        let words = [("column_list", &*names), ("stream_encoding", statement!(receipts, encoding))];
        Some(fill(statement!(receipts, witness), &words))
    }

    /// Returns the SQL expression that is compared with a witness of these columns.
    ///
    /// Without the whole primary key, a witness also matches any row with the same content. Such a row would have had
    /// the same record, unless the publication excludes it.
    pub(super) fn witness(&self, columns: &[String]) -> Option<String> {
        let digest = self.digest(columns)?;
        let is_exact = self.identity.is_unique && self.identity.columns.iter().all(|it| columns.contains(&it.name));
        Some(if is_exact { digest } else { format!("(CASE WHEN {} THEN {digest} END)", self.passes()) })
    }

    /// Returns the conditions of the horizon, if the checkpoints currently provide one. With `include_earlier`, the
    /// operator's assurance replaces the interval: every row that the publication would now pass is considered
    /// streamed, unless it is parked.
    pub(crate) async fn horizon(
        &self,
        client: &Client,
        include_earlier: bool,
    ) -> Result<Result<HorizonEvidence, HorizonUnavailable>, QueryError> {
        let checkpoints = self.checkpoints();
        let mut progress = u64::MAX;
        let slots = query::checkpoint(client, "read").all::<(String, Option<i64>, Option<String>)>(&checkpoints, &[]);
        for (slot, horizon, problem) in slots.await? {
            let horizon = horizon.unwrap_or_default().unsigned_abs();
            progress = progress.min(horizon);
            return Ok(Err(match problem.as_deref() {
                None => continue,
                Some("missing") => HorizonUnavailable::NoCheckpoint(slot),
                Some("recovering") => HorizonUnavailable::Recovering(slot),
                Some("elsewhere") => HorizonUnavailable::OtherDatabase(slot),
                Some("changed") => HorizonUnavailable::PublicationChanged,
                Some(_) => {
                    HorizonUnavailable::TooOld { slot, horizon, next: selection::next_transaction(client).await? }
                }
            }));
        }
        let (covers, kinds): (_, &[UnsentKind]) = match include_earlier {
            true => (Some(format!("{} AND {}", is_same_table(&self.table), self.passes())), &[UnsentKind::Parked]),
            false => (self.scope.condition.clone(), &[UnsentKind::Parked, UnsentKind::Withheld]),
        };
        let age = fill(statement!(cleanup, horizon_age), &[("inspected_checkpoints", &checkpoints)]);
        // A row without a message id cannot have been published, and earlier releases did not list it.
        let message_id = self.mapping.message_id_sql().unwrap_or_else(|| "NULL".to_owned());
        Ok(Ok(HorizonEvidence {
            covers,
            is_confirmed: fill(statement!(cleanup, is_confirmed), &[("horizon_age", &age)]),
            is_current: format!("{age} IS NOT NULL"),
            is_exception: format!("({message_id} IS NULL OR {} OR {})", self.may_be_unsent(kinds), self.is_waiting()),
            progress,
        }))
    }

    /// Returns the query for the checkpoints of the inspected slots. A resharding changes the fingerprint of every open
    /// slot, so the query cannot overlook a newer shard.
    fn checkpoints(&self) -> String {
        let open = self.publications.iter().map(|it| (&it.slot, quote_literal(&it.fingerprint)));
        let closing = self.closing_slots.iter().map(|slot| (slot, "NULL".to_owned()));
        let slots = open.chain(closing).map(|(slot, fingerprint)| format!("({}, {fingerprint})", quote_literal(slot)));
        let oid = format!("{}::oid", self.table.oid);
        let (recorded_oid, has_changed) = match &self.shared_fingerprint {
            Some(whole) => (
                "c.table_oid",
                fill(statement!(cleanup, entry_has_changed), &[("whole_fingerprint", whole), ("outbox_oid", &oid)]),
            ),
            None => (&*oid, "c.fingerprint <> inspected.fingerprint".to_owned()),
        };
        let words = [
            ("inspected_slots", &*slots.collect::<Vec<_>>().join(", ")),
            ("recorded_oid", recorded_oid),
            ("has_changed", &has_changed),
            ("comparable", &COMPARABLE.to_string()),
        ];
        fill(statement!(cleanup, checkpoints), &words)
    }
}

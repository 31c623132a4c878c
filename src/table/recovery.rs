//! The SQL steps of a recovery. The command decides their order:
//!
//! ```text
//!  lock      one recovery of a slot at a time, for as long as its session lives
//!  begin     the checkpoint says `recovering`: nothing streams, and the horizon stays for another attempt
//!  finish    the checkpoint of the new slot, in the same statement that ends that state
//!  give_up   the user continues without the recovery
//! ```
//!
//! A session that begins or finishes must not run with `synchronous_commit = off`.

use std::collections::BTreeMap;

use serde::Deserialize;
use tokio_postgres::Client;

use crate::catalog::slot::SlotHolder;
use crate::catalog::{self, DatabaseIdentity, GENERATED_COLUMNS, GeneratedColumn, PublicationFacts, TableFacts};
use crate::names::quote_ident;
use crate::pgoutput::{Column, Relation};
use crate::postgres::query::{self, Json, Params, ParsedText, QueryError};
use crate::sql::fill;
use crate::store::checkpoint::{Checkpoint, CheckpointState, EpochStart, execute};
use crate::units::Lsn;

/// Ids of 32 bits compare as older or newer within half of their range; less what may be given out meanwhile.
pub(crate) const COMPARABLE: u64 = 2_000_000_000;

/// The oldest transaction first. Its rows are stored in about the order in which they were inserted. (What is older than 2^31
/// transactions has a negative age: see `statement!(catalog, rows_at_risk)`.)
pub const BY_AGE: &str = "age(xmin) < -100000000 DESC, age(xmin) DESC, ctid";

/// The condition for rows that this transaction or a later one has written; `statement!(catalog, rows_at_risk)` has the same.
pub fn written_since(horizon: u64) -> String {
    format!("age(xmin) BETWEEN -100000000 AND age('{horizon}'::xid8::xid)")
}

/// The condition for the rows at risk: those written since the horizon, and all rows of a child table that was added to the
/// publication since.
pub fn at_risk_condition(table: &TableFacts, publication: &PublicationFacts, horizon: u64) -> String {
    let is_new = written_since(horizon);
    if table.children.is_empty() {
        return is_new;
    }
    let added = format!("SELECT prrelid FROM pg_publication_rel WHERE prpubid = {}::oid AND {is_new}", publication.oid);
    format!("{is_new} OR tableoid <> {}::oid AND tableoid IN ({added})", table.oid)
}

/// Takes the lock, which is held until the session ends. Some: it is held by somebody else, whom the text names.
pub async fn lock(client: &Client, slot: &str) -> Result<Option<String>, QueryError> {
    let query = query::to(client, "take", "the recovery lock");
    if query.one::<bool>(statement!(recovery, lock), &[&slot]).await? {
        return Ok(None);
    }
    let holder: Option<Json<SlotHolder>> = query.first(statement!(recovery, lock_holder), &[&slot]).await?;
    Ok(Some(holder.map_or("a session that has just ended".to_owned(), |holder| holder.0.to_string())))
}

/// Gives the lock back, for a session that lives on.
pub async fn unlock(client: &Client, slot: &str) -> Result<(), QueryError> {
    query::to(client, "release", "the recovery lock").execute(statement!(recovery, unlock), &[&slot]).await.map(drop)
}

/// Commits the state `recovering`. False: the checkpoint is not the one that was inspected.
pub async fn begin(client: &Client, record: &Checkpoint, holder: &str) -> Result<bool, QueryError> {
    execute(client, statement!(recovery, begin), &[&record.slot_name, &record.epoch, &record.confirmed_lsn, &holder])
        .await
}

/// What the checkpoint holds after a recovery.
#[derive(Clone, Copy, Debug)]
pub struct RecoveredSlot<'a> {
    /// As it was inspected.
    pub record: &'a Checkpoint,
    /// The new slot's: everything that committed before it is in Kafka.
    pub consistent_point: Lsn,
    pub identity: &'a DatabaseIdentity,
    pub table_oid: u32,
    pub kafka_cluster_id: Option<&'a str>,
    /// From before the slot was made, so that a later change of the publication is noticed.
    pub fingerprint: &'a str,
}

/// Ends the recovery. None, and nothing is changed: the checkpoint is not `recovering` any more, or the slot is not the one that
/// was made, or it is lost again.
pub async fn finish(client: &Client, new: RecoveredSlot<'_>) -> Result<Option<EpochStart>, QueryError> {
    let params: Params<'_> = &[
        &new.record.slot_name,
        &new.record.epoch,
        &new.consistent_point,
        &new.identity.system_identifier,
        &i64::from(new.identity.timeline.unwrap_or(0)),
        &new.identity.database_oid,
        &new.table_oid,
        &new.kafka_cluster_id,
        &new.fingerprint,
    ];
    query::checkpoint(client, "write").first(statement!(recovery, finish), params).await
}

/// Ends the state `recovering` without a recovery. False: it was not that.
pub async fn give_up(client: &Client, slot: &str) -> Result<bool, QueryError> {
    execute(client, statement!(recovery, give_up), &[&slot]).await
}

/// The id of the next transaction, in the 64 bits that do not wrap.
pub async fn next_transaction(client: &Client) -> Result<u64, QueryError> {
    let query = query::read(client, "the next transaction id");
    Ok(query.one::<ParsedText<u64>>(statement!(recovery, next_transaction), &[]).await?.0)
}

/// The files of a table and of what a read of it reads beside it. See [`rewritten`].
pub type TableStorage = BTreeMap<u32, Option<u32>>;

pub async fn storage(client: &Client, table_oid: u32) -> Result<TableStorage, QueryError> {
    let query = query::read(client, "the table's files");
    Ok(query.all::<(u32, _)>(statement!(recovery, storage), &[&table_oid]).await?.into_iter().collect())
}

/// Whether a part of the table was rewritten, truncated or taken out between two inspections. A snapshot from between them may
/// then miss its rows. Partitions added in between do not matter.
pub fn rewritten(before: &TableStorage, after: &TableStorage) -> bool {
    before.iter().any(|(oid, file)| after.get(oid) != Some(file))
}

/// A column as the stream describes it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct StreamedColumn {
    pub name: String,
    /// For a domain, its base type.
    pub type_oid: u32,
    pub generated: GeneratedColumn,
    /// A whole number that a sequence gives out: its order is that of the inserts, nearly.
    pub sequence: bool,
    /// Its sequence gives out ids in blocks, so they do not follow the inserts.
    pub pooled: bool,
}

/// All columns of the table.
pub async fn columns(client: &Client, table_oid: u32) -> Result<Vec<StreamedColumn>, QueryError> {
    let query = query::read(client, "the table's columns");
    Ok(query.one::<Json<_>>(statement!(recovery, streamed_columns), &[&table_oid]).await?.0)
}

/// The table as a Relation message of this publication would describe it: what it leaves out, the checkpoints must leave out, too.
pub fn streamed_relation(
    table: &TableFacts,
    columns: &[StreamedColumn],
    publication: &PublicationFacts,
    version: u32,
) -> Relation {
    let own = |published: &&catalog::PublishedTable| published.schema == table.schema && published.name == table.name;
    let published = publication.published.iter().find(own).or(publication.published.first());
    let listed = published.and_then(|published| published.columns.as_ref());
    let is_sent = |column: &&StreamedColumn| match column.generated {
        GeneratedColumn::Virtual => false,
        GeneratedColumn::Stored if version < GENERATED_COLUMNS => false,
        GeneratedColumn::Stored | GeneratedColumn::No => listed.is_none_or(|listed| listed.contains(&column.name)),
    };
    let columns = columns.iter().filter(is_sent);
    let columns = columns.map(|c| Column { name: c.name.clone(), type_oid: c.type_oid, key: false });
    Relation { oid: table.oid, schema: table.schema.clone(), name: table.name.clone(), columns: columns.collect() }
}

/// Which rows of the table are published again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowsAtRisk {
    /// Those that were written by this transaction or a later one.
    Since(u64),
    All,
}

/// Why the checkpoint does not tell which rows are at risk; the user must choose.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RiskUnknown {
    #[error(
        "this is another database cluster (system identifier {now}, recorded {recorded}), so the recorded transaction ids \
         may mean nothing here"
    )]
    Cluster { recorded: String, now: String },
    #[error(
        "this database is not the one that was recorded (oid {now}, recorded {recorded}), as after restoring a dump: the \
         recorded transaction ids mean nothing here"
    )]
    Database { recorded: u32, now: u32 },
    #[error(
        "the table is not the one that was recorded (oid {now}, recorded {recorded}): it was dropped and made again, \
         swapped, or restored from a dump, and the transaction ids of its rows need not be those of their first insert"
    )]
    Table { recorded: u32, now: u32 },
    #[error("the checkpoint has no horizon, so nothing tells how old the oldest unpublished row is")]
    NoHorizon,
    #[error(
        "the checkpoint's horizon, transaction {horizon}, lies after the server's next transaction, {next}: its transaction ids \
         went back"
    )]
    Ahead { horizon: u64, next: u64 },
    #[error(
        "the checkpoint's horizon, transaction {horizon}, is more than 2 billion transactions old (the next is {next}): what is \
         older and what newer can no longer be told"
    )]
    TooOld { horizon: u64, next: u64 },
}

/// Which rows may not have been published. `upgraded`: the user states that the cluster was created from the recorded one by
/// pg_upgrade, which keeps the ids of transactions and tables.
pub fn at_risk(
    record: &Checkpoint,
    identity: &DatabaseIdentity,
    table_oid: u32,
    next: u64,
    upgraded: bool,
) -> Result<RowsAtRisk, RiskUnknown> {
    if record.database_oid != identity.database_oid {
        return Err(RiskUnknown::Database { recorded: record.database_oid, now: identity.database_oid });
    }
    if record.system_identifier != identity.system_identifier && !upgraded {
        let now = identity.system_identifier.clone();
        return Err(RiskUnknown::Cluster { recorded: record.system_identifier.clone(), now });
    }
    if record.table_oid != table_oid {
        return Err(RiskUnknown::Table { recorded: record.table_oid, now: table_oid });
    }
    let horizon = record.horizon.ok_or(RiskUnknown::NoHorizon)?;
    match next.checked_sub(horizon) {
        None => Err(RiskUnknown::Ahead { horizon, next }),
        Some(age) if age >= COMPARABLE => Err(RiskUnknown::TooOld { horizon, next }),
        Some(_) => Ok(RowsAtRisk::Since(horizon)),
    }
}

/// What is read of the table.
#[derive(Clone, Debug)]
pub struct RowSelection<'a> {
    pub table: &'a TableFacts,
    /// In this order.
    pub columns: &'a [Column],
    /// It must be in parentheses if it contains OR. None selects all rows.
    pub condition: Option<&'a str>,
    /// As SQL writes it. None: [`BY_AGE`].
    pub order_by: Option<&'a str>,
    /// In SQL, NULL where a polling relay has not published the row: whether it is set stands behind the columns. None: the table has no mark.
    pub mark: Option<&'a str>,
    /// Leave out the marked rows.
    pub unmarked_only: bool,
}

impl RowSelection<'_> {
    /// The statement.
    pub fn sql(&self) -> String {
        let mut columns: Vec<String> = self.columns.iter().map(|column| quote_ident(&column.name)).collect();
        columns.extend(self.mark.map(|mark| format!("{mark} IS NOT NULL")));
        let mut conditions = Vec::from_iter(self.condition.map(str::to_owned));
        conditions.extend(self.mark.filter(|_| self.unmarked_only).map(|mark| format!("{mark} IS NULL")));
        if conditions.is_empty() {
            conditions.push("true".to_owned());
        }
        let order = self.order_by.unwrap_or(BY_AGE);
        let (columns, conditions, table) = (columns.join(", "), conditions.join(" AND "), self.table.sql());
        let words: [(&str, &str); 4] =
            [("columns", &columns), ("outbox_messages", &table), ("conditions", &conditions), ("ordering", order)];
        fill(statement!(recovery, rows_of_the_table), &words)
    }
}

/// Whether a recovery that was interrupted, or is running, has left its state in the checkpoint.
pub fn is_under_way(record: Option<&Checkpoint>) -> bool {
    record.is_some_and(|record| record.state == CheckpointState::Recovering)
}

#[cfg(test)]
mod tests;

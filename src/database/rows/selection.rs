//! The SQL steps of a recovery, which the command runs in this order:
//!
//! 1. [`lock`] admits one recovery of a slot at a time, for as long as its session lasts.
//! 2. [`begin`] marks the checkpoint as `recovering`, so that no relay streams. It keeps the horizon for another
//!    attempt.
//! 3. [`finish`] writes the checkpoint of the new slot and ends that state in one statement. Alternatively, [`give_up`]
//!    continues without the recovery.
//!
//! A session that begins or finishes a recovery must not run with `synchronous_commit = off`.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::config::{Table, TableState};
use crate::database::catalog::slot::SlotHolder;
use crate::database::catalog::{
    self, DatabaseIdentity, GENERATED_COLUMNS, GeneratedKind, PublicationFacts, TableFacts,
};
use crate::database::state::checkpoint::{
    COMPARABLE, Checkpoint, HoldingCommand, LastHolderState, NewEpochValues, execute,
};
use crate::names::quote_ident;
use crate::pgoutput::{Column, Relation};
use crate::postgres::Client;
use crate::postgres::query::{self, Json, Params, ParsedText, QueryError};
use crate::sql::fill;
use crate::units::Lsn;

/// An ORDER BY list that puts the oldest transaction first. The rows of a transaction are stored in roughly the order
/// of their insertion. A row that is older than 2^31 transactions has a negative age, as explained at
/// [`written_since`].
pub const BY_AGE: &str = "age(xmin) < -100000000 DESC, age(xmin) DESC, ctid";

/// Returns the condition for rows that this transaction or a later one has written. It compares ages, because 32-bit
/// ids wrap around.
///
/// A frozen row keeps its xmin, whose age becomes negative after 2^31 later transactions, and then approaches zero again.
/// No visible row is really newer than the statement's snapshot, so that is the upper bound.
pub fn written_since(horizon: u64) -> String {
    // A new slot does not track the commits of its first phase, so its snapshot's xmax can be below its xmin.
    let newest = "(SELECT age(greatest(pg_snapshot_xmin(s), pg_snapshot_xmax(s))::xid) FROM pg_current_snapshot() s)";
    format!("age(xmin) BETWEEN {newest} AND age('{horizon}'::xid8::xid)")
}

/// Returns the condition for the rows at risk: those written since the horizon, and all rows of [`new_children`].
pub fn at_risk_condition(horizon: u64, new_children: &[u32]) -> String {
    let is_new = written_since(horizon);
    if new_children.is_empty() {
        return is_new;
    }
    format!("{is_new} OR tableoid IN ({})", Vec::from_iter(new_children.iter().map(u32::to_string)).join(", "))
}

/// Returns the child tables whose entries in the publication are newer than the horizon. pg_upgrade renews all entries.
pub async fn new_children(
    client: &Client,
    table: &TableFacts,
    publication: &str,
    horizon: u64,
) -> Result<Vec<u32>, QueryError> {
    if table.children.is_empty() {
        return Ok(Vec::new());
    }
    let children = Vec::from_iter(table.children.iter().map(|child| child.oid));
    let statement = fill(statement!(recovery, new_entries), &[("is_new", &written_since(horizon))]);
    query::read(client, "the publication").all(&statement, &[&publication, &children]).await
}

/// Takes the lock until the session ends. If another session holds it, returns a description of that session.
pub async fn lock(client: &Client, slot: &str) -> Result<Option<String>, QueryError> {
    let query = query::to(client, "take", "the recovery lock");
    if query.one::<bool>(statement!(recovery, lock), &[&slot]).await? {
        return Ok(None);
    }
    Ok(lock_holder(client, slot).await?.map_or("a session that has just ended".to_owned(), |it| it.to_string()).into())
}

/// Describes the session that holds the lock, if one does.
pub async fn lock_holder(client: &Client, slot: &str) -> Result<Option<SlotHolder>, QueryError> {
    let holder: Option<Json<SlotHolder>> =
        query::read(client, "pg_locks").first(statement!(recovery, lock_holder), &[&slot]).await?;
    Ok(holder.map(|holder| holder.0))
}

/// Releases the lock, for a session that remains open.
pub async fn unlock(client: &Client, slot: &str) -> Result<(), QueryError> {
    query::to(client, "release", "the recovery lock").execute(statement!(recovery, unlock), &[&slot]).await.map(drop)
}

/// Commits the state `recovering`. Returns false if the checkpoint has changed since it was inspected.
pub async fn begin(client: &Client, checkpoint: &Checkpoint, command: HoldingCommand) -> Result<bool, QueryError> {
    let holder = command.holder().to_string();
    execute(
        client,
        statement!(recovery, begin),
        &[&checkpoint.slot_name, &checkpoint.epoch, &checkpoint.confirmed_lsn, &holder],
    )
    .await
}

/// The contents of the checkpoint after a recovery.
#[derive(Clone, Copy, Debug)]
pub struct RecoveredCheckpoint<'a> {
    /// The checkpoint as it was inspected.
    pub checkpoint: &'a Checkpoint,
    pub command: HoldingCommand,
    /// The new slot's consistent point. Every row that was committed before it is in Kafka.
    pub consistent_point: Lsn,
    /// The horizon, if the slot is older than the recovery.
    pub horizon: Option<u64>,
    pub identity: &'a DatabaseIdentity,
    pub table_oid: u32,
    pub kafka_cluster_id: Option<&'a str>,
    /// The fingerprint from before the slot was created, so that a later change of the publication is detected.
    pub fingerprint: &'a str,
}

/// Ends the recovery. Returns `None` and changes nothing if the checkpoint is no longer `recovering`, or if the new
/// slot was replaced or lost.
pub async fn finish(client: &Client, new: RecoveredCheckpoint<'_>) -> Result<Option<NewEpochValues>, QueryError> {
    let params: Params<'_> = &[
        &new.checkpoint.slot_name,
        &new.checkpoint.epoch,
        &new.consistent_point,
        &new.identity.system_identifier,
        &i64::from(new.identity.timeline.unwrap_or(0)),
        &new.identity.database_oid,
        &new.table_oid,
        &new.kafka_cluster_id,
        &new.fingerprint,
        &(new.command == HoldingCommand::Backfill),
        &new.horizon.map(u64::cast_signed),
    ];
    query::checkpoint(client, "write").first(statement!(recovery, finish), params).await
}

/// Ends the state `recovering` without a recovery. Returns false if the checkpoint was not in that state.
pub async fn give_up(client: &Client, slot: &str) -> Result<bool, QueryError> {
    execute(client, statement!(recovery, give_up), &[&slot]).await
}

/// Returns the id of the next transaction, in its 64-bit form that does not wrap around.
pub async fn next_transaction(client: &Client) -> Result<u64, QueryError> {
    let query = query::read(client, "the next transaction id");
    Ok(query.one::<ParsedText<u64>>(statement!(recovery, next_transaction), &[]).await?.0)
}

/// Returns an id below which every transaction has ended.
pub(crate) async fn oldest_transaction(client: &Client) -> Result<u64, QueryError> {
    let query = query::read(client, "the oldest transaction id");
    Ok(query.one::<ParsedText<u64>>(statement!(recovery, oldest_transaction), &[]).await?.0)
}

/// The file node of a table and of each partition or child table, by OID. See [`rewritten`].
pub type TableStorage = BTreeMap<u32, Option<u32>>;

pub async fn storage(client: &Client, table_oid: u32) -> Result<TableStorage, QueryError> {
    let query = query::read(client, "the table's files");
    Ok(query.all::<(u32, _)>(statement!(recovery, storage), &[&table_oid]).await?.into_iter().collect())
}

/// Returns whether a part of the table was rewritten, truncated or detached between two inspections. A snapshot from
/// between them may then miss its rows. Partitions that were added in between do not matter.
pub fn rewritten(before: &TableStorage, after: &TableStorage) -> bool {
    before.iter().any(|(oid, file)| after.get(oid) != Some(file))
}

/// A column as the stream describes it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct StreamedColumn {
    pub name: String,
    /// For a domain, its base type.
    pub type_oid: u32,
    /// The type that a streamed row has, which is the domain itself unless that is made of `bytea`.
    pub announced_type_oid: u32,
    pub generated: GeneratedKind,
    /// Whether it is an integer from a sequence, so that its order is close to that of the inserts.
    pub sequence: bool,
    /// Whether its sequence hands out ids in blocks, so that they do not follow the order of the inserts.
    pub pooled: bool,
    /// Whether its default is the time of the insert itself, as opposed to the start of the transaction.
    pub clock: bool,
}

/// Reads all columns of the table.
pub async fn columns(client: &Client, table_oid: u32) -> Result<Vec<StreamedColumn>, QueryError> {
    let query = query::read(client, "the table's columns");
    Ok(query.one::<Json<_>>(statement!(recovery, streamed_columns), &[&table_oid]).await?.0)
}

/// Describes the table as a Relation message of this publication would. Records built from the table must omit the same
/// columns as those built from the stream.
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
        GeneratedKind::Virtual => false,
        GeneratedKind::Stored if version < GENERATED_COLUMNS => false,
        GeneratedKind::Stored | GeneratedKind::No => listed.is_none_or(|listed| listed.contains(&column.name)),
    };
    let columns = columns.iter().filter(is_sent);
    let columns = columns.map(|c| Column { name: c.name.clone(), type_oid: c.announced_type_oid, key: false });
    Relation { oid: table.oid, schema: table.schema.clone(), name: table.name.clone(), columns: columns.collect() }
}

/// Gives a table that was renamed out of its pattern its former name, under which its rows are still routed.
pub fn with_served_name(mut relation: Relation, Table { listed, .. }: &Table) -> Relation {
    if listed.state == TableState::Gone {
        relation.schema = listed.name.schema.clone().unwrap_or(relation.schema);
        relation.name.clone_from(&listed.name.name);
    }
    relation
}

/// The reasons why the checkpoint cannot identify the rows at risk, so that the user must choose them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HorizonError {
    #[error(
        "this is another database cluster (system identifier {now}, recorded {recorded}), so the recorded transaction \
         ids may not apply to it"
    )]
    Cluster { recorded: String, now: String },
    #[error(
        "this database is not the one that was recorded (oid {now}, recorded {recorded}), as after restoring a dump, \
         so the recorded transaction ids do not apply to it"
    )]
    Database { recorded: u32, now: u32 },
    #[error(
        "the table is not the one that was recorded (oid {now}, recorded {recorded}): it was recreated, swapped, or \
         restored from a dump, so its rows may no longer have their original transaction ids"
    )]
    Table { recorded: u32, now: u32 },
    #[error("the checkpoint has no horizon, so the age of the oldest unpublished row is unknown")]
    NoHorizon,
    #[error(
        "the checkpoint's horizon, transaction {horizon}, is after the server's next transaction, {next}: the server's \
         transaction ids went back"
    )]
    Ahead { horizon: u64, next: u64 },
    #[error(
        "the checkpoint's horizon, transaction {horizon}, is more than 2 billion transactions old (the next is \
         {next}), so older rows can no longer be distinguished from newer ones"
    )]
    TooOld { horizon: u64, next: u64 },
}

/// Returns the horizon, if it identifies the rows at risk. `upgraded` is the user's statement that pg_upgrade created this cluster
/// from the recorded one, which preserves the ids of transactions and tables.
pub fn usable_horizon(
    checkpoint: &Checkpoint,
    identity: &DatabaseIdentity,
    table_oid: u32,
    next: u64,
    upgraded: bool,
) -> Result<u64, HorizonError> {
    if checkpoint.database_oid != identity.database_oid {
        return Err(HorizonError::Database { recorded: checkpoint.database_oid, now: identity.database_oid });
    }
    if checkpoint.system_identifier != identity.system_identifier && !upgraded {
        let now = identity.system_identifier.clone();
        return Err(HorizonError::Cluster { recorded: checkpoint.system_identifier.clone(), now });
    }
    if checkpoint.table_oid != table_oid {
        return Err(HorizonError::Table { recorded: checkpoint.table_oid, now: table_oid });
    }
    let horizon = checkpoint.horizon.ok_or(HorizonError::NoHorizon)?;
    match next.checked_sub(horizon) {
        None => Err(HorizonError::Ahead { horizon, next }),
        Some(age) if age >= COMPARABLE => Err(HorizonError::TooOld { horizon, next }),
        Some(_) => Ok(horizon),
    }
}

/// The rows and columns to read from the table.
#[derive(Clone, Debug)]
pub struct RowSelection<'a> {
    pub table: &'a TableFacts,
    /// The columns, in the order in which they are selected.
    pub columns: &'a [Column],
    pub condition: &'a str,
    /// The ORDER BY list. `None` stands for [`BY_AGE`].
    pub order_by: Option<&'a str>,
    /// An SQL expression that is NULL if a polling relay has not published the row. Whether it is set is selected after
    /// the columns. `None` if the table has no mark.
    pub mark: Option<&'a str>,
    /// An SQL expression for the row's [`Standing`](super::due_rule::Standing), which is selected last.
    pub standing: Option<&'a str>,
    pub successors: Option<Successors<'a>>,
}

/// Additional rows, each of which is selected if it follows a selected row with the same key. All fields are SQL.
#[derive(Clone, Copy, Debug)]
pub struct Successors<'a> {
    pub condition: &'a str,
    pub key: &'a str,
    pub position: &'a str,
}

impl RowSelection<'_> {
    /// Builds the SELECT statement.
    pub fn sql(&self) -> String {
        let mut columns: Vec<String> = self.columns.iter().map(|column| quote_ident(&column.name)).collect();
        match (self.mark, self.standing) {
            (Some(mark), _) => columns.push(format!("{mark} IS NOT NULL")),
            (None, Some(_)) => columns.push("false".to_owned()),
            (None, None) => {}
        }
        columns.extend(self.standing.map(str::to_owned));
        let (columns, table) = (columns.join(", "), self.table.sql());
        let mut words = vec![
            ("columns", &*columns),
            ("outbox_messages", &table),
            ("conditions", self.condition),
            ("ordering", self.order_by.unwrap_or(BY_AGE)),
        ];
        let Some(Successors { condition, key, position }) = self.successors else {
            return fill(statement!(recovery, rows_of_the_table), &words);
        };
        words.extend([("may_follow", condition), ("row_key", key), ("row_position", position)]);
        fill(statement!(recovery, rows_with_successors), &words)
    }
}

/// Returns whether the checkpoint shows a recovery that is running or was interrupted.
pub fn is_under_way(checkpoint: Option<&Checkpoint>) -> bool {
    checkpoint.is_some_and(|checkpoint| checkpoint.state == LastHolderState::Recovering)
}

#[cfg(test)]
mod tests;

//! Decides whether all rows of one partition may be removed at once.
//!
//! `TRUNCATE` ignores snapshots and policies. The partition must therefore be locked against writes before
//! its rows are counted, and no policy may hide a row from that count. A lock that blocks writers must never wait for a
//! stronger one while others wait for it, because Postgres could then abort the application's transaction as deadlocked.

use std::fmt;

use crate::config::Outbox;
use crate::database::catalog::setup_plan::WAIT_FOR_VACUUM;
use crate::database::catalog::{self, RowAccessKind, TableFacts};
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::evidence::HorizonEvidence;
use crate::postgres::query::{self, Params, QueryError};
use crate::postgres::{Client, Transaction};

pub(crate) mod ring;
pub(crate) mod supply;

/// The reasons why an old partition keeps its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Unpublished,
    Young,
    Locked,
    /// The partition, the outbox or its policies have changed since they were inspected.
    Changed,
    /// The description of an [`Observer`].
    Observed(String),
    /// The role lacks a privilege.
    Denied,
    /// Postgres has refused a statement with this message.
    Refused(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Obstacle::Unpublished => "it contains rows that are not known to be in Kafka",
            Obstacle::Young => "it contains rows that are not old enough",
            Obstacle::Locked => "another transaction, such as a dump, has locked it",
            Obstacle::Changed => "the table or its row security has just changed",
            Obstacle::Observed(observer) => return write!(f, "{observer}, so its rows are deleted one by one"),
            Obstacle::Denied => "this role may not truncate it",
            Obstacle::Refused(message) => return write!(f, "Postgres has refused to remove its rows: {message}"),
        })
    }
}

/// Something that could tell the removal of a whole partition from the deletion of its rows, such as a trigger. The rows of
/// such a table are deleted one by one, like those of a plain table.
#[derive(Clone, Debug)]
pub(crate) struct Observer {
    pub description: String,
    /// Whether it would even notice the removal of an empty partition.
    minds_empty: bool,
}

/// Returns an observer of a ring. `slot` is the name of the outbox's slot.
pub(crate) async fn observer(client: &Client, table: &TableFacts, slot: &str) -> Result<Option<Observer>, QueryError> {
    let params: Params<'_> = &[&table.oid, &slot];
    let found = query::read(client, &table.sql()).first(statement!(partitions, observer), params).await?;
    Ok(found.map(|(description, minds_empty)| Observer { description, minds_empty }))
}

/// An old partition that still has its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeptPartition {
    pub name: String,
    pub obstacle: Obstacle,
}

impl fmt::Display for KeptPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is kept, because {}", self.name, self.obstacle)
    }
}

/// The names of the partitions whose rows were removed, or would be, and the other old partitions.
#[derive(Debug, Default)]
pub(crate) struct PrunedPartitions {
    pub removed: Vec<String>,
    pub kept: Vec<KeptPartition>,
}

impl PrunedPartitions {
    pub(crate) fn add(&mut self, name: String, obstacle: Option<Obstacle>) {
        match obstacle {
            Some(obstacle) => self.kept.push(KeptPartition { name, obstacle }),
            None => self.removed.push(name),
        }
    }

    pub(crate) fn is_kept_by(&self, obstacle: &Obstacle) -> bool {
        self.kept.iter().any(|partition| partition.obstacle == *obstacle)
    }
}

/// Returns the partitioned tables of the outbox. `first` is `postgres.table`, if it exists.
pub(crate) async fn tables(
    client: &Client,
    outbox: &Outbox,
    first: Option<&TableFacts>,
) -> Result<Vec<TableFacts>, QueryError> {
    let listed = outbox.list.tables().iter().map(|table| table.oid);
    let oids = Vec::from_iter(listed.chain(first.map(|table| table.oid)));
    let oids: Vec<u32> = query::read(client, "the tables").all(statement!(partitions, partitioned), &[&oids]).await?;
    if oids.is_empty() {
        return Ok(Vec::new());
    }
    catalog::tables_with_oids(client, &oids).await
}

/// Returns the session's role and, if that owns the table, the roles that have a relay's privileges on it.
pub(crate) async fn relay_roles(client: &Client, table: &TableFacts) -> Result<Vec<String>, QueryError> {
    query::read(client, "the table's privileges").all(statement!(partitions, relay_roles), &[&table.oid]).await
}

/// Begins a transaction with the locks that block no writer, for which Postgres may have to cancel an autovacuum. The
/// outbox comes first, as in a migration.
pub(super) async fn begin<'c>(
    client: &'c Client,
    table: &TableFacts,
    partition: &str,
) -> Result<Transaction<'c>, QueryError> {
    let locks = format!(
        "{WAIT_FOR_VACUUM}; LOCK TABLE ONLY {} IN ACCESS SHARE MODE; LOCK TABLE {partition} IN SHARE UPDATE EXCLUSIVE MODE",
        table.sql()
    );
    query::to(client, "lock", partition).begin(&locks).await
}

/// Locks the partition in the transaction from [`begin`], and returns its OID. `lock_timeout` is a `SET LOCAL` statement,
/// which also applies to the later locks.
pub(super) async fn lock(client: &Client, partition: &str, mode: &str, lock_timeout: &str) -> Result<u32, QueryError> {
    query::to(client, "lock", partition)
        .batch(&format!("{lock_timeout}; LOCK TABLE {partition} IN {mode} MODE"))
        .await?;
    oid_of(client, partition).await
}

pub(super) async fn oid_of(client: &Client, partition: &str) -> Result<u32, QueryError> {
    query::read(client, partition).one("SELECT $1::text::regclass::oid", &[&partition]).await
}

/// Returns what prevents the removal of a partition's rows. The answer holds only while the partition is locked against
/// writes. The rows are read through the outbox, so that the role needs no `SELECT` on the partition.
/// `is_old` is the SQL condition for a row that has reached the age.
pub(super) async fn obstacle(
    client: &Client,
    cleaner: &Cleaner,
    evidence: &HorizonEvidence,
    partition_oid: u32,
    is_old: &str,
) -> Result<Option<Obstacle>, QueryError> {
    let table = &cleaner.outbox.table;
    let name = table.sql();
    let read = query::read(client, &name);
    let params: Params<'_> = &[&partition_oid, &table.oid, &name];
    let Some(bounds) = read.first::<String>(statement!(partitions, bounds), params).await? else {
        return Ok(Some(Obstacle::Changed));
    };
    if let Some(observer) = observer(client, table, &cleaner.outbox.name).await? {
        let has_rows = cleaner.sql(statement!(partitions, has_rows), &[("in_partition", &bounds)]);
        if observer.minds_empty || read.one(&has_rows, &[]).await? {
            return Ok(Some(Obstacle::Observed(observer.description)));
        }
    }
    let has_no_receipt = cleaner.outbox.has_no_receipt_that_applies(client, Some(is_old)).await?;
    let words = [("in_partition", &*bounds), ("has_no_receipt", &has_no_receipt), ("is_due", is_old)];
    let count = cleaner.sql(statement!(partitions, rows_to_keep), &[&words[..], &evidence.words()].concat());
    let (rows_to_keep, without_evidence): (i64, i64) = read.one(&count, &[]).await?;
    if without_evidence > 0 {
        return Ok(Some(Obstacle::Unpublished));
    }
    if rows_to_keep > 0 {
        return Ok(Some(Obstacle::Young));
    }
    // The count has locked the outbox, so its policies cannot have changed since.
    if catalog::hidden_rows(client, table, RowAccessKind::Select).await?.is_some() {
        return Ok(Some(Obstacle::Changed));
    }
    Ok(None)
}

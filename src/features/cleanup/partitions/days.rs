//! Maintains an outbox with daily partitions. Partitions are created in advance, and dropped once all their rows are in
//! Kafka. The table's owner does both directly, and another role calls the owner's functions.

use std::time::{Duration, UNIX_EPOCH};

use crate::database::catalog::setup_plan::day_routines::{self, DAYS_AHEAD, DayFunction};
use crate::database::catalog::{RelationKind, TableFacts};
use crate::diagnosis::Diagnosis;
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::cleanup::partitions::{self, KeptPartition, Obstacle, PrunedPartitions};
use crate::features::evidence::HorizonEvidence;
use crate::names::quote_literal;
use crate::postgres::query::{self, QueryError};
use crate::postgres::{Client, grants_command};
use crate::sql::fill;
use crate::units::utc;

pub(crate) mod job;

const DAY_SECONDS: i64 = 86_400;
/// walpost warns if the partitions last for fewer days than this, or for fewer of their own shorter periods.
const PERIODS_NEEDED: i64 = 3;

/// Sets a short lock timeout, because writers queue behind a lock request.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '200ms'";

/// The bounds of an old day show the age of all its rows.
const IS_OLD: &str = "true";

/// How long the partitions of a table accept new rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionSupply {
    /// The Unix time at which the first missing day begins.
    ends_at: i64,
    /// The server's Unix time.
    now: i64,
    has_default: bool,
    /// The seconds that a partition covers, up to a day.
    period: i64,
}

impl PartitionSupply {
    pub(crate) async fn read(client: &Client, table: &TableFacts) -> Result<PartitionSupply, QueryError> {
        let (ends_at, now, has_default, period) =
            query::read(client, &table.sql()).one(statement!(days, supply), &[&table.oid]).await?;
        Ok(PartitionSupply { ends_at, now, has_default, period })
    }

    /// Returns the Unix time from which inserts fail, or `None` if a default partition accepts them.
    pub(crate) fn fails_at(self) -> Option<i64> {
        if self.has_default { None } else { Some(self.ends_at) }
    }

    pub(crate) fn is_short(self) -> bool {
        self.ends_at - self.now < PERIODS_NEEDED * self.period
    }

    /// Returns whether a sufficient supply can still end within three days, as hourly partitions do.
    pub(crate) fn has_short_periods(self) -> bool {
        self.period < DAY_SECONDS
    }

    /// Describes a shortage of partitions that walpost does not create. A default partition is that program's business.
    pub(crate) fn foreign_shortage(self, table: &TableFacts) -> Option<Diagnosis> {
        if self.has_default || !self.is_short() {
            return None;
        }
        let remedy = format!(
            "run the job that creates its partitions. If walpost should create one for each day, run `COMMENT ON TABLE {} \
             IS 'walpost: a partition for each day'` and `{}` as the owner",
            table.sql(),
            grants_command()
        );
        Some(Diagnosis::new(self.consequence(table), remedy))
    }

    pub(crate) fn rejects_inserts(self) -> bool {
        !self.has_default && self.ends_at <= self.now
    }

    fn is_complete(self) -> bool {
        self.ends_at - self.now > DAYS_AHEAD * DAY_SECONDS
    }

    pub(crate) fn end(self) -> String {
        utc(UNIX_EPOCH + Duration::from_secs(self.ends_at.unsigned_abs()))
    }

    /// Says what happens to the application, and when, unless more partitions are created.
    pub(crate) fn consequence(self, table: &TableFacts) -> String {
        let name = table.sql();
        let end = self.end();
        if self.has_default {
            format!("the rows of {name} go to its default partition from {end} on, where they are never pruned")
        } else if self.rejects_inserts() {
            format!("inserts into {name} fail now, because it has no partition for the day that began at {end}")
        } else {
            format!("inserts into {name} will fail from {end} on, because it has no partition for that day")
        }
    }
}

/// The way in which a role can create or drop partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionAccess {
    /// An owner never calls the functions, which the owner of the schema `walpost` could replace.
    Owner,
    Function,
    Denied,
}

/// Returns how `role`, or else the session's role, can do what `function` does.
pub(crate) async fn access(
    client: &Client,
    table: &TableFacts,
    function: DayFunction,
    role: Option<&str>,
) -> Result<PartitionAccess, QueryError> {
    let params: query::Params<'_> = &[&table.oid, &function.name(&table.sql()), &role];
    let (is_owner, has_function) =
        query::read(client, "the table's privileges").one(statement!(days, access), params).await?;
    if is_owner {
        Ok(PartitionAccess::Owner)
    } else if has_function {
        Ok(PartitionAccess::Function)
    } else {
        Ok(PartitionAccess::Denied)
    }
}

/// Returns the session's role and, if that owns the table, the roles that have a relay's privileges on it.
pub(crate) async fn relay_roles(client: &Client, table: &TableFacts) -> Result<Vec<String>, QueryError> {
    query::read(client, "the table's privileges").all(statement!(days, relay_roles), &[&table.oid]).await
}

/// Returns the remedy for partitions that this process could not create.
pub(crate) fn remedy() -> String {
    format!("run `{}` as the owner of the table, with the relay's settings", grants_command())
}

/// Who creates the partitions of a table that is partitioned by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supplier {
    Walpost,
    OtherProgram,
}

/// Returns `None` unless the table is partitioned by time.
pub(crate) async fn supplier(client: &Client, table: &TableFacts) -> Result<Option<Supplier>, QueryError> {
    if table.kind != RelationKind::Partitioned {
        return Ok(None);
    }
    let statement = fill(statement!(days, supplier), &[("is_daily", statement!(days, is_daily))]);
    let is_daily: Option<bool> = query::read(client, &table.sql()).first(&statement, &[&table.oid]).await?;
    Ok(is_daily.map(|is_daily| if is_daily { Supplier::Walpost } else { Supplier::OtherProgram }))
}

/// Returns whether walpost manages the partitions of this table.
pub(crate) async fn is_by_day(client: &Client, table: &TableFacts) -> Result<bool, QueryError> {
    Ok(supplier(client, table).await? == Some(Supplier::Walpost))
}

/// Returns the qualified names of all partitions.
async fn partitions(client: &Client, table: &TableFacts) -> Result<Vec<String>, QueryError> {
    query::read(client, &table.sql()).all(statement!(days, partitions), &[&table.oid]).await
}

/// Creates the missing partitions, and returns their names. It takes no lock if none is missing.
pub(crate) async fn create_ahead(client: &Client, table: &TableFacts) -> Result<Vec<String>, QueryError> {
    if PartitionSupply::read(client, table).await?.is_complete() {
        return Ok(Vec::new());
    }
    let name = table.sql();
    let statements = if access(client, table, DayFunction::Create, None).await? == PartitionAccess::Function {
        format!("SELECT walpost.{}()", DayFunction::Create.name(&name))
    } else {
        // A batch is one transaction.
        format!("{LOCK_TIMEOUT}; {}", day_routines::creation(&name))
    };
    let before = partitions(client, table).await?;
    query::to(client, "add a partition to", &name).batch(&statements).await?;
    let mut created = partitions(client, table).await?;
    created.retain(|partition| !before.contains(partition));
    Ok(created)
}

/// Returns the partitions whose day ended at least `older_than` ago, with the oldest first.
pub(crate) async fn old(client: &Client, table: &TableFacts, older_than: Duration) -> Result<Vec<String>, QueryError> {
    query::read(client, &table.sql()).all(statement!(days, old), &[&table.oid, &older_than.as_secs_f64()]).await
}

/// Returns what [`drop_published`] would do.
pub(crate) async fn preview(
    client: &Client,
    cleaner: &Cleaner,
    evidence: &HorizonEvidence,
    old: Vec<String>,
) -> Result<PrunedPartitions, QueryError> {
    let mut pruned = PrunedPartitions::default();
    for partition in old {
        let oid = partitions::oid_of(client, &partition).await?;
        pruned.add(partition, partitions::obstacle(client, cleaner, evidence, oid, IS_OLD).await?);
    }
    Ok(pruned)
}

/// Drops those of the `old` partitions whose rows all have evidence. After a lock timeout, it keeps the remaining ones
/// too, because each attempt makes the application's writes wait.
pub(crate) async fn drop_published(
    client: &Client,
    cleaner: &Cleaner,
    evidence: &HorizonEvidence,
    old: Vec<String>,
) -> Result<PrunedPartitions, QueryError> {
    let mut pruned = PrunedPartitions::default();
    for partition in old {
        if pruned.is_kept_by(&Obstacle::Locked) {
            pruned.add(partition, Some(Obstacle::Locked));
            continue;
        }
        match drop_day(client, cleaner, evidence, &partition).await {
            Err(error) if error.is_lock_timeout() => pruned.add(partition, Some(Obstacle::Locked)),
            obstacle => pruned.add(partition, obstacle?),
        }
    }
    Ok(pruned)
}

/// Drops one partition, or returns why it is kept.
async fn drop_day(
    client: &Client,
    cleaner: &Cleaner,
    evidence: &HorizonEvidence,
    partition: &str,
) -> Result<Option<Obstacle>, QueryError> {
    let table = &cleaner.outbox.table;
    let query = query::to(client, "drop partition", partition);
    // Such a day can stay for long, so it is not locked in vain.
    if partitions::observer(client, table, &cleaner.outbox.name).await?.is_some() {
        let oid = partitions::oid_of(client, partition).await?;
        if let obstacle @ Some(_) = partitions::obstacle(client, cleaner, evidence, oid, IS_OLD).await? {
            return Ok(obstacle);
        }
    }
    let (transaction, oid, dropping);
    if access(client, table, DayFunction::Drop, None).await? == PartitionAccess::Function {
        let day: Option<String> = query.one(statement!(days, last_day), &[&partition]).await?;
        // The function refuses a partition that is not aligned with the days.
        let day = day.as_deref().map_or("NULL".to_owned(), quote_literal);
        let call = |function: DayFunction| format!("SELECT walpost.{}({day}::date)", function.name(&table.sql()));
        transaction = query.begin(LOCK_TIMEOUT).await?;
        oid = query.one(&call(DayFunction::Lock), &[]).await?;
        dropping = call(DayFunction::Drop);
    } else {
        transaction = partitions::begin(client, table, partition).await?;
        oid = partitions::lock(client, partition, "SHARE", LOCK_TIMEOUT).await?;
        dropping = format!("DROP TABLE {partition}");
    }
    if let obstacle @ Some(_) = partitions::obstacle(client, cleaner, evidence, oid, IS_OLD).await? {
        return Ok(obstacle);
    }
    // The drop would wait for such a transaction in turn. For one that begins to wait later, `LOCK_TIMEOUT` ends before
    // Postgres looks for a deadlock.
    if partitions::blocks_others(client, table, oid).await? {
        return Ok(Some(Obstacle::Locked));
    }
    transaction.commit_with(&dropping).await.map_err(|source| query.failed(source))?;
    Ok(None)
}

/// Describes the first partition that a lock has kept, if it was due a day ago. A nightly dump ends sooner.
pub(crate) async fn overdue(
    client: &Client,
    table: &TableFacts,
    older_than: Duration,
    kept: &[KeptPartition],
) -> Result<Option<Diagnosis>, QueryError> {
    let Some(locked) = kept.iter().find(|partition| partition.obstacle == Obstacle::Locked) else {
        return Ok(None);
    };
    let a_day_older = older_than.saturating_add(Duration::from_secs(DAY_SECONDS.unsigned_abs()));
    if !old(client, table, a_day_older).await?.contains(&locked.name) {
        return Ok(None);
    }
    Ok(Some(Diagnosis::new(
        format!(
            "partition {} is more than a day overdue, and another transaction keeps it from being dropped",
            locked.name
        ),
        format!("find the transaction that has locked {} in pg_locks, and end it", table.sql()),
    )))
}

/// Returns the virtual ids of the other transactions that have locked the table or one of its partitions.
pub(crate) async fn lock_holders(client: &Client, table: &TableFacts) -> Result<Vec<String>, QueryError> {
    query::read(client, "the table's locks").all(statement!(days, lock_holders), &[&table.oid]).await
}

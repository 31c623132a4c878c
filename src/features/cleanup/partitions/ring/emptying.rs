//! Counts and truncates one partition of a ring. It never waits for the exclusive lock while it holds one that blocks
//! writers, because a transaction that has read the partition and then writes to it would be aborted as deadlocked.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{LOCK_TIMEOUT, Ring, RingPartition};
use crate::database::catalog::TableFacts;
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::cleanup::partitions::{self, Obstacle};
use crate::features::evidence::HorizonEvidence;
use crate::postgres::query::{self, QueryError};
use crate::postgres::{Client, Transaction};
use crate::sql::fill;

/// Lets the application read during the count.
const SHARED: &str = "SHARE";
const EXCLUSIVE: &str = "ACCESS EXCLUSIVE";
/// The exclusive lock is tried this often after a count, while the writers of old rows wait.
const ATTEMPTS: u32 = 5;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(20);
/// The longest count for which readers may be made to wait.
const SHORT_COUNT: Duration = Duration::from_secs(1);

impl Ring {
    pub(super) async fn truncate(
        &self,
        client: &Client,
        cleaner: &Cleaner,
        evidence: &HorizonEvidence,
        partition: &RingPartition,
    ) -> Result<Option<Obstacle>, QueryError> {
        let (table, name) = (&cleaner.outbox.table, &partition.name);
        // Readers that overlap never leave the lock free, so the second round queues for it before it counts.
        for mode in [SHARED, EXCLUSIVE] {
            let transaction = partitions::begin(client, table, name).await?;
            // Another process may have emptied the partition, and turned to it.
            if partition.receives(self.read_position(client).await?) {
                return Ok(Some(Obstacle::Changed));
            }
            let oid = partitions::lock(client, name, mode, LOCK_TIMEOUT).await?;
            let count_began = Instant::now();
            if let obstacle @ Some(_) = partitions::obstacle(client, cleaner, evidence, oid, &cleaner.is_due()).await? {
                return Ok(obstacle);
            }
            let is_short = count_began.elapsed() <= SHORT_COUNT;
            if try_exclusive_lock(client, name).await? {
                commit_truncation(client, transaction, table, name).await?;
                return Ok(None);
            }
            if !is_short {
                break;
            }
        }
        Ok(Some(Obstacle::Locked))
    }
}

async fn try_exclusive_lock(client: &Client, partition: &str) -> Result<bool, QueryError> {
    let query = query::to(client, "lock", partition);
    let attempt = format!("SAVEPOINT attempt; LOCK TABLE {partition} IN {EXCLUSIVE} MODE NOWAIT; RELEASE attempt");
    for _ in 0..ATTEMPTS {
        match query.batch(&attempt).await {
            Ok(()) => return Ok(true),
            Err(error) if error.is_lock_timeout() => query.batch("ROLLBACK TO attempt; RELEASE attempt").await?,
            Err(error) => return Err(error),
        }
        sleep(ATTEMPT_PAUSE).await;
    }
    Ok(false)
}

async fn commit_truncation(
    client: &Client,
    transaction: Transaction<'_>,
    table: &TableFacts,
    partition: &str,
) -> Result<(), QueryError> {
    let query = query::to(client, "empty", partition);
    let outbox_oid = format!("{}::oid", table.oid);
    let newest_file = fill(statement!(ring, newest_file), &[("outbox_oid", &outbox_oid)]);
    let old_file: i64 = query.one(&newest_file, &[]).await?;
    let words =
        [("outbox_oid", &*outbox_oid), ("newest_file", &newest_file), ("old_file", &format!("{old_file}::int8"))];
    let follow_file = fill(statement!(ring, follow_file), &words);
    // The locks must not last until a standby has confirmed the commit.
    let statements = format!("SET LOCAL synchronous_commit = local; TRUNCATE {partition}; {follow_file}");
    transaction.commit_with(&statements).await.map_err(|source| query.failed(source))
}

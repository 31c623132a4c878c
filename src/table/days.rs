//! Maintains an outbox with daily partitions. Partitions are created in advance, and dropped once all their rows are in
//! Kafka. Both operations require the privileges of the table's owner.

use std::time::Duration;

use tokio_postgres::Client;

use super::cleanup::Cleaner;
use super::evidence::HorizonEvidence;
use crate::catalog::TableFacts;
use crate::catalog::setup_plan::WAIT_FOR_VACUUM;
use crate::names::{TableName, quote_literal};
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

/// The number of days after today for which partitions exist. It allows the relay to be down for a week.
const DAYS_AHEAD: i32 = 7;

/// Sets a short lock timeout, because writers queue behind a lock request.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '200ms'";

/// A drop that cannot get its locks is repeated, with pauses in which the application's writes proceed.
const DROP_PAUSE: Duration = Duration::from_secs(1);
const DROP_ATTEMPTS: u32 = 5;

/// The result of [`drop_published`].
#[derive(Debug, Default)]
pub(crate) struct PrunedPartitions {
    pub dropped: Vec<String>,
    /// The partitions that contain rows that are not known to be in Kafka.
    pub kept: Vec<String>,
}

/// Returns whether walpost manages the partitions of this table.
pub(crate) async fn is_by_day(client: &Client, table: &TableFacts) -> Result<bool, QueryError> {
    query::read(client, &table.sql()).one(statement!(days, is_by_day), &[&table.oid]).await
}

/// Returns the name suffix, lower bound and upper bound of each missing partition for today and the next `days` days.
pub(crate) async fn missing(
    client: &Client,
    table: &TableFacts,
    days: i32,
) -> Result<Vec<(String, String, String)>, QueryError> {
    query::read(client, &table.sql()).all(statement!(days, missing), &[&table.oid, &days]).await
}

/// Creates the missing partitions, and returns their names.
pub(crate) async fn create_ahead(client: &Client, table: &TableFacts) -> Result<Vec<String>, QueryError> {
    let name = table.sql();
    let mut created = Vec::new();
    for (day, begins, ends) in missing(client, table, DAYS_AHEAD).await? {
        let partition = TableName { name: format!("{}_p{day}", table.name), ..table.table_name() }.to_string();
        let words: [(&str, &str); 4] = [
            ("outbox_messages", &name),
            ("partition_name", &partition),
            ("day_begins", &quote_literal(&begins)),
            ("day_ends", &quote_literal(&ends)),
        ];
        // A batch is one transaction.
        let create = format!("{LOCK_TIMEOUT}; {}", fill(statement!(days, make), &words));
        query::to(client, "add a partition to", &name).batch(&create).await?;
        created.push(partition);
    }
    Ok(created)
}

/// Returns the partitions whose day ended at least `older_than` ago, with the oldest first.
pub(crate) async fn old(client: &Client, table: &TableFacts, older_than: Duration) -> Result<Vec<String>, QueryError> {
    query::read(client, &table.sql()).all(statement!(days, old), &[&table.oid, &older_than.as_secs_f64()]).await
}

/// Returns what [`drop_published`] would do. The rows are read through the outbox table, so that the role needs no
/// privileges on the partitions.
pub(crate) async fn preview(
    client: &Client,
    cleaner: &Cleaner,
    evidence: &HorizonEvidence,
    partitions: Vec<String>,
) -> Result<PrunedPartitions, QueryError> {
    let table = cleaner.outbox.table.sql();
    let bounds: String = query::read(client, &table).one(statement!(days, bounds), &[&partitions]).await?;
    let rows = cleaner.rows_without_evidence(client, evidence, &table).await?;
    let statement = fill(statement!(days, containing), &[("selected_rows", &format!("{rows} AND ({bounds})"))]);
    let unpublished: Vec<String> = query::read(client, &table).all(&statement, &[]).await?;
    let (kept, dropped) = partitions.into_iter().partition(|partition| unpublished.contains(partition));
    Ok(PrunedPartitions { dropped, kept })
}

/// Drops those of `partitions` whose rows all have evidence. An error leaves the session in a failed transaction.
pub(crate) async fn drop_published(
    client: &Client,
    cleaner: &Cleaner,
    evidence: &HorizonEvidence,
    partitions: Vec<String>,
) -> Result<PrunedPartitions, QueryError> {
    let mut pruned = PrunedPartitions::default();
    for partition in partitions {
        let rows = cleaner.rows_without_evidence(client, evidence, &partition).await?;
        let mut attempt = 1;
        let is_dropped = loop {
            match drop_unless(client, &partition, &rows).await {
                Err(error) if error.is_lock_timeout() && attempt < DROP_ATTEMPTS => {
                    tokio::time::sleep(DROP_PAUSE).await;
                    attempt += 1;
                }
                result => break result?,
            }
        };
        match is_dropped {
            true => pruned.dropped.push(partition),
            false => pruned.kept.push(partition),
        }
    }
    Ok(pruned)
}

/// Drops the partition unless the clause `rows` selects a row, and returns whether it was dropped.
async fn drop_unless(client: &Client, partition: &str, rows: &str) -> Result<bool, QueryError> {
    let query = query::to(client, "drop partition", partition);
    // No write may occur between the check and the drop, and no policy may hide a row from the check.
    let begin = format!(
        "{WAIT_FOR_VACUUM}; LOCK TABLE {partition} IN SHARE UPDATE EXCLUSIVE MODE; \
         {LOCK_TIMEOUT}; SET LOCAL row_security = off; LOCK TABLE {partition} IN SHARE MODE"
    );
    let transaction = query.begin(&begin).await?;
    // With EXISTS, the planner would count on an early match and join the receipts in a nested loop.
    if query.one::<i64>(&format!("SELECT count(*) {rows}"), &[]).await? > 0 {
        return Ok(false);
    }
    transaction.commit_with(&format!("DROP TABLE {partition}")).await.map_err(|source| query.failed(source))?;
    Ok(true)
}

//! Waits for the transactions that are writing to a table. It takes no lock, so the application never queues behind it.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::catalog::TableFacts;
use crate::postgres::{Client, QueryError, query};

const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Waits until the current writers have ended, and ignores later ones. After `patience`, it returns a sentence about
/// one that is still open.
pub(crate) async fn wait(
    client: &Client,
    table: &TableFacts,
    patience: Duration,
) -> Result<Option<String>, QueryError> {
    let (locks, params): (_, query::Params<'_>) = (query::read(client, "pg_locks"), &[&table.oid]);
    let writers = || locks.all::<(String, Option<i32>)>(statement!(joining, writers), params);
    let deadline = Instant::now() + patience;
    let mut open = writers().await?;
    while let Some((_, pid)) = open.first() {
        if Instant::now() >= deadline {
            let writer =
                pid.map_or("a prepared transaction".to_owned(), |pid| format!("the transaction of process {pid}"));
            return Ok(Some(format!("{writer} has written to the table and is still open")));
        }
        sleep(LONGEST_PAUSE.min(patience / 10)).await;
        let now = writers().await?;
        open.retain(|writer| now.contains(writer));
    }
    Ok(None)
}

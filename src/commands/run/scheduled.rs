//! Releases the due events for `run --until-caught-up`. The relay must have caught up before, because that
//! shows that its slot will receive the rows.

use tokio::time::{Instant, sleep};

use crate::config::Settings;
use crate::connect;
use crate::database::catalog::scheduled::ScheduledTable;
use crate::database::state::checkpoint;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::scheduled::waiting::WaitingRows;
use crate::features::scheduled::{APPLICATION_NAME, BATCH_ROWS, pause_after_batch};
use crate::features::scheduled::{DueEvents, late_row};
use crate::postgres::{Client, QueryError};

/// Adds the number of moved rows to `released`, even if a later batch fails. `began` is the start of the run.
pub(super) async fn release_due(
    settings: &Settings,
    events: DueEvents,
    began: Instant,
    released: &mut i64,
) -> Fallible {
    let (_, session) = connect::postgres(settings, APPLICATION_NAME).await?;
    // Postgres streams a transaction only once it is flushed.
    checkpoint::make_durable(&session, settings.postgres.wait_until_visible).await?;
    if let Some(table) = &events.scheduled
        && let Err(error) = release_batches(&session, table, released).await
    {
        let why = table.failed_release(&session, &error).await;
        return Err(Failure::diagnosed(FailureKind::of_sqlstate(error.sqlstate()), why));
    }
    match events.waiting {
        Some(waiting) => release_waiting_rows(&session, waiting, began, released).await,
        None => Ok(()),
    }
}

async fn release_waiting_rows(
    client: &Client,
    mut waiting: WaitingRows,
    began: Instant,
    released: &mut i64,
) -> Fallible {
    // The number of entries bounds the rounds, so that rows which fall due later cannot keep the run from ending.
    let mut remaining = waiting.compare_all(client, began).await?;
    let burst_began = Instant::now();
    while remaining > 0 {
        let batch_began = Instant::now();
        let round = waiting.release(client).await?;
        *released += round.released;
        remaining -= BATCH_ROWS;
        if !round.was_full || remaining <= 0 {
            return round.failures.into_iter().next().map_or(Ok(()), Err);
        }
        sleep(pause_after_batch(burst_began, batch_began)).await;
    }
    Ok(())
}

async fn release_batches(client: &Client, table: &ScheduledTable, released: &mut i64) -> Result<(), QueryError> {
    // Without this bound, retries and rows that fall due later could keep the run from ending.
    let mut remaining = table.due_rows(client).await?;
    let burst_began = Instant::now();
    loop {
        let batch_began = Instant::now();
        let batch = table.release(client, None).await?;
        *released += i64::from(batch.released);
        remaining -= BATCH_ROWS;
        if !batch.was_full || remaining <= 0 {
            if batch.leaves_late_row() {
                tracing::warn!("{}", late_row(&table.name, "that table"));
            }
            return Ok(());
        }
        sleep(pause_after_batch(burst_began, batch_began)).await;
    }
}

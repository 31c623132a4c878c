//! Releases the due scheduled events for `run --until-caught-up`. The relay must have caught up before, because that
//! shows that its slot will receive the rows.

use tokio::time::sleep;

use crate::config::Settings;
use crate::connect;
use crate::database::catalog::scheduled::ScheduledTable;
use crate::database::state::checkpoint;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::scheduled::{APPLICATION_NAME, BATCH_PAUSE, BATCH_ROWS};
use crate::postgres::{Client, QueryError};

/// Adds the number of moved rows to `released`, even if a later batch fails.
pub(super) async fn release_due(settings: &Settings, table: &ScheduledTable, released: &mut i64) -> Fallible {
    let (_, session) = connect::postgres(settings, APPLICATION_NAME).await?;
    // Postgres streams a transaction only once it is flushed.
    checkpoint::make_durable(&session, settings.postgres.wait_until_visible).await?;
    let Err(error) = release_batches(&session, table, released).await else { return Ok(()) };
    Err(Failure::diagnosed(FailureKind::of_sqlstate(error.sqlstate()), table.failed_release(&session, &error).await))
}

async fn release_batches(client: &Client, table: &ScheduledTable, released: &mut i64) -> Result<(), QueryError> {
    // Without this bound, retries and rows that fall due later could keep the run from ending.
    let mut remaining = table.due_rows(client).await?;
    loop {
        let batch = table.release(client, None).await?;
        *released += i64::from(batch.released);
        remaining -= BATCH_ROWS;
        if !batch.was_full || remaining <= 0 {
            if batch.leaves_late_row() {
                tracing::warn!("{}", table.late_row());
            }
            return Ok(());
        }
        sleep(BATCH_PAUSE).await;
    }
}

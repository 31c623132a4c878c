//! Releases the due scheduled events for `run --until-caught-up`. The relay must have caught up before, because that
//! shows that its slot will receive the rows.

use tokio::time::sleep;

use crate::catalog::scheduled::ScheduledTable;
use crate::config::Settings;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::operations::connect;
use crate::table::scheduled::{APPLICATION_NAME, BATCH_PAUSE};

/// The retries of very many rejected rows could otherwise keep the run from ending.
const REJECTED_BATCHES_MAX: u32 = 100;

/// Adds the number of moved rows to `released`, even if a later batch fails.
pub(super) async fn release_due(settings: &Settings, table: &ScheduledTable, released: &mut i64) -> Fallible {
    let (_, session) = connect::postgres(settings, APPLICATION_NAME).await?;
    let mut rejected_batches = 0;
    loop {
        let result = table.release(&session, None).await;
        let batch = result.map_err(|error| {
            Failure::diagnosed(FailureKind::of_sqlstate(error.sqlstate()), table.failed_call(&error))
        })?;
        *released += i64::from(batch.released);
        if batch.released == 0 {
            rejected_batches += 1;
        }
        if !batch.was_full || rejected_batches >= REJECTED_BATCHES_MAX {
            if batch.leaves_late_row() {
                tracing::warn!("{}", table.late_row());
            }
            return Ok(());
        }
        sleep(BATCH_PAUSE).await;
    }
}

//! Keeps tokens ascending when Postgres is restored from a disk snapshot.
//!
//! Such a restore moves the slot and the checkpoint back together and reuses LSNs, so only the relay that was streaming
//! can detect it. However, a restore always restarts Postgres. Any other relay therefore starts a new epoch if the
//! current one is older than the server process.

use super::checkpoint::Checkpoint;
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};

/// Returns the epoch in which `holder`, which holds the slot, resumes from `checkpoint`. The confirmed LSN does not
/// change.
pub(crate) async fn resume(client: &Client, checkpoint: &Checkpoint, holder: &str) -> Result<i64, QueryError> {
    let slot = &checkpoint.slot_name;
    let old = checkpoint.epoch;
    let write = query::checkpoint(client, "write");
    let advanced: Option<i64> = write.first(statement!(epoch, advance), &[slot, &old, &holder]).await?;
    if let Some(epoch) = advanced {
        tracing::debug!(epoch, "Postgres was restarted since epoch {old} began: new tokens have epoch {epoch}");
    }
    Ok(advanced.unwrap_or(old))
}

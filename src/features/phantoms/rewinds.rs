//! Remembers a restore that has kept the timeline, such as a disk snapshot. Postgres does not record where such a
//! history was cut, so the checkpoint that the restore has brought back takes the place of that position.

use std::collections::BTreeSet;

use super::failovers::{Failover, PhantomCount, StreamedTimeline};
use crate::database::state::notes::{self, Note};
use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

/// Says why the search for such a failover is not exact.
pub(crate) const DOUBT: &str = "the server was restored without a new timeline, so these are all records since the \
                                last checkpoint that survived; compare them with the table";

/// Stores that the WAL has moved back during this epoch, unless that is already known.
pub(crate) async fn note(client: &Client, slot: &str, epoch: i64) -> Result<(), QueryError> {
    if query::checkpoint(client, "write").execute(statement!(failovers, note_rewind), &[&slot, &epoch]).await? > 0 {
        tracing::warn!(
            "the WAL of the server has moved back, so Kafka may have events whose transactions were undone; run \
             `walpost phantoms`"
        );
    }
    Ok(())
}

/// Describes the last such restore that one of the slots has noticed, as a failover within one timeline.
pub(crate) async fn read(client: &Client, slots: &[String]) -> Result<Option<Failover>, QueryError> {
    let mut found: Option<Failover> = None;
    let mut epochs = BTreeSet::new();
    for slot in slots {
        let timelines: Vec<StreamedTimeline> = notes::read(client, slot, Note::Timelines).await?.unwrap_or_default();
        epochs.extend(timelines.into_iter().flat_map(|timeline| timeline.epochs));
    }
    let checkpoint = query::checkpoint(client, "read");
    let rewinds: Vec<(i64, i64, i64, String, i64)> = checkpoint.all(statement!(failovers, rewinds), &[&slots]).await?;
    for (timeline, epoch, began_ms, fork, since_ms) in rewinds {
        let timeline = u32::try_from(timeline).unwrap_or_default();
        let fork: Lsn = fork.parse().map_err(|error| checkpoint.unreadable(error))?;
        // The first row has the earliest position, which applies to all shards.
        let failover = found.get_or_insert_with(|| Failover {
            old: StreamedTimeline { timeline, ..StreamedTimeline::default() },
            new: StreamedTimeline { timeline, ..StreamedTimeline::default() },
            count: Some(PhantomCount { timeline, fork, since_ms, ..PhantomCount::default() }),
        });
        failover.old.epochs.insert(epoch.unsigned_abs());
        failover.new.began_ms = failover.new.began_ms.max(began_ms);
    }
    if let Some(failover) = &mut found {
        failover.new.epochs = &epochs - &failover.old.epochs;
    }
    Ok(found)
}

//! Empties and turns the ring of one table, and reports its state. Turning must not depend on emptying, or on evidence.

use std::time::Duration;

use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::cleanup::jobs::{JobContext, PRUNE_EVERY, after_sweep};
use crate::features::cleanup::partitions::ring::{self, Ring};
use crate::features::cleanup::partitions::{KeptPartition, Obstacle, PrunedPartitions};
use crate::features::cleanup::schedule::is_pause_over;
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::grants_command;
use crate::status::{RingReport, RingStatus};

/// With a short age, a pass every minute would let the partitions grow far beyond their share.
const PASSES_PER_PERIOD: u32 = 10;

/// Keeps one ring turning.
#[derive(Default)]
pub(crate) struct RingJob {
    next_at: Option<Instant>,
    /// The end of the pause after partitions were counted in vain.
    next_count_at: Option<Instant>,
    /// The old partitions that the last attempt could not empty. Each is logged once.
    kept: Vec<KeptPartition>,
}

impl RingJob {
    /// Runs one pass if it is due.
    pub(in crate::features::cleanup) async fn run(
        &mut self,
        context: &JobContext<'_, '_>,
        cleaner: &Cleaner,
    ) -> Fallible {
        let started = Instant::now();
        let CleanupMode::Delete { older_than: age } = cleaner.mode else { return Ok(()) };
        if !is_pause_over(self.next_at, started) {
            return Ok(());
        }
        let JobContext { session, outbox, status, table, .. } = *context;
        let ring = Ring::read(session, &outbox.table, &outbox.mapping, &outbox.name).await?;
        let pause = (ring::period(age) / PASSES_PER_PERIOD).min(PRUNE_EVERY);
        self.next_at = Some(after_sweep(started).max(started + pause));
        let Some(mut ring) = ring else {
            status.report_ring(&table.own.name, None);
            return Ok(());
        };
        if is_pause_over(self.next_count_at, started) {
            self.empty(context, cleaner, &mut ring, age).await?;
        }
        if let Some(partition) = ring.turn(session, age).await? {
            tracing::info!("new rows of {} now go to {partition}", ring.table);
        }
        let stall = if ring.is_permitted(session, None).await? {
            ring.missing_partition().or_else(|| ring.stall(age, &self.kept))
        } else {
            Some(Diagnosis::new(
                format!("the relay's role may not turn or empty the ring {}", ring.table),
                format!("run `{}` as the owner of the table, with the relay's settings", grants_command()),
            ))
        };
        status.report_ring(&table.own.name, Some(RingReport { status: status_of(&ring), stall }));
        Ok(())
    }

    async fn empty(
        &mut self,
        context: &JobContext<'_, '_>,
        cleaner: &Cleaner,
        ring: &mut Ring,
        age: Duration,
    ) -> Fallible {
        let session = context.session;
        let old = ring.old(age);
        if old.is_empty() {
            self.kept.clear();
            return Ok(());
        }
        // Pruning reports why there is no evidence.
        let Ok(evidence) = context.outbox.horizon(session, false).await? else { return Ok(()) };
        let started = Instant::now();
        let mut pruned = PrunedPartitions::default();
        for partition in old {
            // The locks cancel an autovacuum, so a partition that was pinned is first counted without them.
            let mut obstacle = None;
            if self.was_pinned(&partition.name) {
                obstacle = Ring::preview(session, cleaner, &evidence, &partition).await?;
            }
            if obstacle.is_none() {
                obstacle = ring.empty(session, cleaner, &evidence, &partition).await?;
            }
            pruned.add(partition.name, obstacle);
            context.turn.pause(async {}).await;
        }
        if !pruned.removed.is_empty() {
            tracing::info!("emptied partitions whose rows are all in Kafka: {}", pruned.removed.join(", "));
        }
        if !pruned.kept.is_empty() {
            self.next_count_at = Some(after_sweep(started));
        }
        crate::features::cleanup::jobs::log_kept(&pruned.kept, &self.kept);
        self.kept = pruned.kept;
        Ok(())
    }

    fn was_pinned(&self, partition: &str) -> bool {
        self.kept
            .iter()
            .any(|kept| kept.name == partition && matches!(kept.obstacle, Obstacle::Unpublished | Obstacle::Young))
    }
}

fn status_of(ring: &Ring) -> RingStatus {
    RingStatus {
        table: ring.table.clone(),
        current: ring.current().map(|partition| partition.name.clone()),
        partitions: ring.partitions.len(),
        empty_partitions: ring.partitions.iter().filter(|partition| partition.is_empty()).count(),
    }
}

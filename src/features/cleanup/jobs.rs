//! Implements the two recurring cleanup jobs: `after_publish` every second, and pruning every minute.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::schedule::{
    ParkedAtStart, SWEEP_PAUSE, SweepTracker, is_pause_over, pause_after_receipts, pause_after_sweep,
};
use super::turns::Turn;
use crate::config::Table;
use crate::database::catalog::ColumnFacts;
use crate::database::rows::selection;
use crate::database::state::definition;
use crate::failure::Fallible;
use crate::features::cleanup::by_horizon::CleanupScan;
use crate::features::cleanup::by_receipts::{self, ReceiptScan};
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::cleanup::partitions::{KeptPartition, Obstacle};
use crate::features::evidence::mode::CleanupMode;
use crate::features::evidence::{HorizonEvidence, InspectedOutbox};
use crate::features::predecessor::poller;
use crate::parking;
use crate::postgres::SqlSession;
use crate::status::{ProcessStatus, WarningKind};

pub(super) const PRUNE_EVERY: Duration = Duration::from_secs(60);
/// The pause between two deletions, which lets VACUUM and replicas keep up.
const PRUNE_PAUSE: Duration = Duration::from_millis(100);
/// Receipts are roughly ordered by time, so pruning leaves a stage after this many consecutive batches that are mostly
/// too recent.
const YOUNG_BATCHES: u32 = 2;
/// Each pass also handles this many batches beyond that point, so that every receipt is eventually reached.
const ROTATING_BATCHES: u32 = 10;

/// Rows that are already marked are reported if this many passes find any, with at most this time between two of them. A
/// restart, a replay or a sweep also leaves such rows, so after the first pass, only marks that follow this job's count.
const MARKS_WARNING: (u32, Duration) = (3, Duration::from_secs(300));

/// The pause between two passes of pruning, if each lookup reads all of a large table.
const UNINDEXED_PRUNE_EVERY: Duration = Duration::from_secs(3600);

/// The session, table and status that a cleanup job uses.
pub(super) struct JobContext<'a, 'session> {
    pub turn: &'a Turn<'session>,
    pub session: &'a SqlSession,
    pub table: &'a Table,
    pub outbox: &'a InspectedOutbox,
    pub status: &'a ProcessStatus,
    /// The table's name or pattern in the settings.
    pub name: &'a str,
    pub lacks_index: bool,
}

impl JobContext<'_, '_> {
    async fn evidence(&self) -> Fallible<HorizonEvidence> {
        Ok(self.outbox.horizon(self.session, false).await??)
    }

    /// Counts the rows that one statement changed, and lets the other tables have their turns.
    async fn on_changed(&self, mode: CleanupMode, rows: u64) {
        let counter =
            if mode == CleanupMode::Mark { &self.status.cleanup.marked } else { &self.status.cleanup.deleted };
        if rows > 0 && counter.get() == 0 && mode != CleanupMode::Mark {
            tracing::info!(
                "cleanup has started to delete published rows from {}: {rows} so far",
                self.outbox.table.sql()
            );
        }
        counter.inc_by(rows);
        self.turn.pause(sleep(if rows > 0 && !mode.is_immediate() { PRUNE_PAUSE } else { Duration::ZERO })).await;
    }

    /// Sweeps the rows after `id` that the horizon covers, and returns the finished scan.
    async fn sweep(&self, cleaner: &Cleaner, evidence: &HorizonEvidence, id: i64) -> Fallible<CleanupScan> {
        let mut pass = CleanupScan::after(id);
        while !pass.is_over {
            self.on_changed(cleaner.mode, cleaner.sweep(self.session, evidence, &mut pass).await?).await;
        }
        Ok(pass)
    }
}

pub(super) fn after_sweep(started: Instant) -> Instant {
    Instant::now() + pause_after_sweep(started.elapsed())
}

/// Logs the partitions that the previous pass has not kept for the same reason.
pub(super) fn log_kept(kept: &[KeptPartition], previous: &[KeptPartition]) {
    let mut unpublished = Vec::new();
    for partition in kept.iter().filter(|partition| !previous.contains(partition)) {
        match partition.obstacle {
            Obstacle::Unpublished => unpublished.push(partition.name.as_str()),
            Obstacle::Refused(_) => tracing::warn!("the old partition {partition}"),
            // The others pass by themselves, or become a warning in the status.
            _ => tracing::info!("the old partition {partition}"),
        }
    }
    if !unpublished.is_empty() {
        tracing::warn!(
            "old partitions are kept, because they contain rows that are not known to be in Kafka: {}; `walpost prune \
             --yes` shows the reasons",
            unpublished.join(", ")
        );
    }
}

/// Marks or deletes rows as soon as they are in Kafka. It starts over when a column changes, because the receipts of
/// that moment may no longer match their rows.
#[derive(Default)]
pub(super) struct AfterPublishJob {
    columns: Vec<ColumnFacts>,
    sweeps: SweepTracker,
    /// Whether parked messages that have receipts are ignored. A sweep for their sake would read every marked row.
    trusts_receipts: bool,
    /// The number of passes that have found rows that were already marked, and the time of the last one.
    passes_with_marks: Option<(u32, Instant)>,
    /// A transaction id above those of this job's marks, while `passes_with_marks` is recent.
    own_marks_end: Option<u64>,
    /// The [`parking::messages::changes`] before the parked messages were last counted.
    parked_changes: Option<parking::messages::ChangeCounts>,
    /// The end of the pause after a pass that was expensive or futile.
    next_at: Option<Instant>,
}

impl AfterPublishJob {
    pub(super) async fn run(&mut self, context: &JobContext<'_, '_>, cleaner: &Cleaner, is_last: bool) -> Fallible {
        if !is_last && !is_pause_over(self.next_at, Instant::now()) {
            return Ok(());
        }
        let JobContext { session, outbox, .. } = *context;
        if self.columns != outbox.table.columns {
            self.start_over(context, cleaner).await?;
        }
        let evidence = context.evidence().await?;
        self.passes_with_marks.take_if(|(_, last)| last.elapsed() >= MARKS_WARNING.1);
        self.own_marks_end.take_if(|_| self.passes_with_marks.is_none());
        let mut pass = ReceiptScan::counting_marks_since(self.own_marks_end);
        let (started, mut changed) = (Instant::now(), 0);
        while !pass.is_over() {
            let rows = pass.step(session, outbox, Some(cleaner)).await?;
            changed += rows;
            context.on_changed(cleaner.mode, rows).await;
        }
        if pass.marked_before > 0 {
            let passes = self.passes_with_marks.map_or(1, |(passes, _)| passes.saturating_add(1));
            self.passes_with_marks = Some((passes, Instant::now()));
            if passes >= MARKS_WARNING.0 {
                context.status.warn(WarningKind::PollingRelay, &poller::still_running(&outbox.table.sql()));
            }
        }
        let pause = pause_after_receipts(changed, pass.has_left_rows, started.elapsed(), context.lacks_index);
        self.next_at = pause.map(|pause| Instant::now() + pause);
        let mut has_marked = changed > 0;
        if evidence.covers.is_some() {
            self.count_parked(session).await?;
            let started = Instant::now();
            if self.sweeps.is_due(evidence.progress, started) || is_last && self.sweeps.owes_id() {
                let sweep = context.sweep(cleaner, &evidence, self.sweeps.begins_after()).await?;
                has_marked = true;
                if cleaner.mode != CleanupMode::Mark {
                    // The next pass cannot tell these deletions from those of another program.
                    self.passes_with_marks = None;
                }
                if let Some(id) = self.sweeps.on_swept(&sweep, evidence.progress, started..Instant::now()) {
                    definition::set_swept_to(session, context.table, &outbox.table, id).await?;
                    self.sweeps.on_first_id_stored(Instant::now());
                }
            }
        }
        if self.passes_with_marks.is_some() && (has_marked || self.own_marks_end.is_none()) {
            self.own_marks_end = Some(selection::next_transaction(session).await?);
        }
        if changed > 0 && cleaner.mode == CleanupMode::Mark && !context.lacks_index {
            self.sweeps.on_rows_marked();
        }
        if self.sweeps.should_advance_id(is_last, Instant::now())
            && let Some(id) = cleaner.last_id(session).await?
        {
            definition::set_swept_to(session, context.table, &outbox.table, id).await?;
            self.sweeps.on_id_advanced(Instant::now());
        }
        if cleaner.mode != CleanupMode::Mark {
            context.status.cleanup.pruned(context.name);
        }
        Ok(())
    }

    async fn start_over(&mut self, context: &JobContext<'_, '_>, cleaner: &Cleaner) -> Fallible {
        let JobContext { session, outbox, .. } = *context;
        let mut job = AfterPublishJob { columns: outbox.table.columns.clone(), ..AfterPublishJob::default() };
        if outbox.scope.first_id.is_some() {
            let last_id = cleaner.last_id(session).await?.unwrap_or(i64::MIN);
            let mut stored_id = None;
            if self.columns.is_empty() {
                job.trusts_receipts = cleaner.mode == CleanupMode::Mark;
                stored_id = definition::swept_to(session, context.table, &outbox.table).await?;
            }
            job.sweeps = SweepTracker::with_ids(stored_id, last_id);
        }
        *self = job;
        Ok(())
    }

    /// Counts the messages that were parked at the first pass, unless the server's statistics show no change.
    async fn count_parked(&mut self, session: &SqlSession) -> Fallible {
        if !self.sweeps.has_begun() {
            self.parked_changes = parking::messages::changes(session).await?;
            let (last_id, count) = by_receipts::parked_up_to(session, i64::MAX, self.trusts_receipts).await?;
            self.sweeps.begin(selection::next_transaction(session).await?, ParkedAtStart { last_id, count });
        } else if let Some(last_id) = self.sweeps.last_parked_id()
            && parking::messages::changes(session)
                .await?
                .is_none_or(|now| self.parked_changes.replace(now) != Some(now))
        {
            let (_, left) = by_receipts::parked_up_to(session, last_id, self.trusts_receipts).await?;
            self.sweeps.on_parked_counted(left);
        }
        Ok(())
    }
}

/// Deletes rows when they reach their maximum age, and removes the receipts of rows that no longer exist.
#[derive(Default)]
pub(super) struct PruneJob {
    next_at: Option<Instant>,
    /// The id after which the next sweep resumes, and the time at which that id expires. A later sweep starts from the
    /// beginning, and so finds the rows of long transactions and rows that were parked.
    resume: Option<(i64, Instant)>,
    rotation: Option<ReceiptScan>,
}

impl PruneJob {
    /// Runs one pass if it is due. Without a `cleaner`, it only removes receipts.
    pub(super) async fn run(&mut self, context: &JobContext<'_, '_>, cleaner: Option<&Cleaner>) -> Fallible {
        if !is_pause_over(self.next_at, Instant::now()) {
            return Ok(());
        }
        let mut next_at = Instant::now();
        if let Some(cleaner) = cleaner {
            next_at = self.prune_by_horizon(context, cleaner).await?;
        }
        self.go_through_receipts(context, cleaner).await?;
        if cleaner.is_some() {
            context.status.cleanup.pruned(context.name);
        }
        self.next_at =
            Some(next_at.max(Instant::now() + if context.lacks_index { UNINDEXED_PRUNE_EVERY } else { PRUNE_EVERY }));
        Ok(())
    }

    /// Prunes the rows that the horizon covers, and returns the earliest time for the next pass.
    async fn prune_by_horizon(&mut self, context: &JobContext<'_, '_>, cleaner: &Cleaner) -> Fallible<Instant> {
        let evidence = context.evidence().await?;
        let started = Instant::now();
        let resume = self.resume.filter(|(_, until)| started < *until);
        let pass = context.sweep(cleaner, &evidence, resume.map_or(i64::MIN, |(id, _)| id)).await?;
        self.resume = Some((pass.done_to, resume.map_or_else(|| after_sweep(started), |(_, until)| until)));
        // With a cursor, every sweep reads the whole table.
        Ok(Instant::now() + (pass.cursor_time.unwrap_or_default() * 20).min(SWEEP_PAUSE.1))
    }

    async fn go_through_receipts(&mut self, context: &JobContext<'_, '_>, cleaner: Option<&Cleaner>) -> Fallible {
        let step = async |pass: &mut ReceiptScan| -> Fallible {
            let rows = pass.step(context.session, context.outbox, cleaner).await?;
            if let Some(cleaner) = cleaner {
                context.on_changed(cleaner.mode, rows).await;
            } else {
                context.turn.pause(async {}).await;
            }
            Ok(())
        };
        let mut pass = ReceiptScan::sampling();
        let mut is_complete = true;
        while !pass.is_over() {
            step(&mut pass).await?;
            if pass.young_batches >= YOUNG_BATCHES {
                is_complete = false;
                pass.next_stage();
            }
        }
        // Removed batches are not counted, so that the rotation keeps up with any rate of rows.
        let mut young_batches = 0;
        let rotation = self.rotation.get_or_insert_with(ReceiptScan::sampling);
        while !is_complete && young_batches < ROTATING_BATCHES && !rotation.is_over() {
            step(rotation).await?;
            young_batches += rotation.young_batches.min(1);
        }
        self.rotation.take_if(|rotation| rotation.is_over());
        Ok(())
    }
}

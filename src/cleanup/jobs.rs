//! Implements the two recurring cleanup jobs: `after_publish` every second, and pruning every minute.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::turns::Turn;
use crate::catalog::ColumnFacts;
use crate::config::Config;
use crate::failure::Fallible;
use crate::postgres::SqlSession;
use crate::status::CleanupMetrics;
use crate::store::receipts::ReceiptAccess;
use crate::store::{definition, parked};
use crate::table::cleanup::{Cleaner, CleanupMode};
use crate::table::evidence::{HorizonEvidence, InspectedOutbox};
use crate::table::receipts::{self, ReceiptScan};
use crate::table::sweep::CleanupScan;
use crate::table::{days, recovery};

pub(super) const PRUNE_EVERY: Duration = Duration::from_secs(60);
/// The pause between two deletions, which lets VACUUM and replicas keep up.
const PRUNE_PAUSE: Duration = Duration::from_millis(100);
/// A sweep from the start of the table is followed by a pause of twenty times its duration, within these bounds.
const SWEEP_PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));
/// Receipts are roughly ordered by time, so pruning leaves a stage after this many consecutive batches that are mostly
/// too recent.
const YOUNG_BATCHES: u32 = 2;
/// Each pass also handles this many batches beyond that point, so that every receipt is eventually reached.
const ROTATING_BATCHES: u32 = 10;

/// The pauses between two passes of `after_publish` and of pruning, if each lookup reads all of a large table.
const UNINDEXED_PASS_EVERY: Duration = Duration::from_secs(60);
const UNINDEXED_PRUNE_EVERY: Duration = Duration::from_secs(3600);

/// The session, table and metrics that a cleanup job uses.
pub(super) struct JobContext<'a, 'session> {
    pub turn: &'a Turn<'session>,
    pub session: &'a SqlSession,
    pub config: &'a Config,
    pub outbox: &'a InspectedOutbox,
    pub metrics: &'a CleanupMetrics,
    /// The table's name or pattern in the settings.
    pub name: &'a str,
    pub is_by_day: bool,
    pub lacks_index: bool,
}

impl JobContext<'_, '_> {
    async fn evidence(&self) -> Fallible<HorizonEvidence> {
        Ok(self.outbox.horizon(self.session, false).await??)
    }

    /// Counts the rows that one statement changed, and lets the other tables have their turns.
    async fn on_changed(&self, mode: CleanupMode, rows: u64) {
        let counter = if mode == CleanupMode::Mark { &self.metrics.marked } else { &self.metrics.deleted };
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

fn after_sweep(started: Instant) -> Instant {
    Instant::now() + (started.elapsed() * 20).clamp(SWEEP_PAUSE.0, SWEEP_PAUSE.1)
}

/// Marks or deletes rows as soon as they are in Kafka.
///
/// New rows come with receipts. Rows that were published without them, by an earlier release or with other settings,
/// are swept until the horizon has passed the start of this job, and again when the parked message of such a row is
/// resolved. The last id is then stored, and the next process sweeps only later rows. The job starts over when a column
/// changes, because the receipts of that moment may no longer match their rows.
#[derive(Default)]
pub(super) struct AfterPublishJob {
    /// The sweeps continue until the horizon reaches this transaction. It is `None` before the first pass.
    sweeps_until: Option<u64>,
    /// The horizon of the last sweep. Another sweep is pointless until the horizon moves.
    swept_to: u64,
    sweep_at: Option<Instant>,
    /// The highest id of the messages that were parked at the first pass, and how many of those are still parked.
    parked: (i64, i64),
    /// Whether `parked` omits the messages that have receipts. A sweep for their sake would read every marked row.
    trusts_receipts: bool,
    /// The [`parked::changes`] before they were last counted.
    parked_changes: Option<parked::ChangeCounts>,
    /// The end of the pause after a pass that was expensive or futile.
    next_at: Option<Instant>,
    columns: Vec<ColumnFacts>,
    /// The id after which the sweeps begin, if an earlier process has stored one.
    stored_id: Option<i64>,
    /// The highest id at the first pass. It is `None` once it has been stored.
    last_id: Option<i64>,
    /// The time at which an id was last stored. Rows have receipts from then on, so that id can follow the table.
    stored_at: Option<Instant>,
    has_changed_rows: bool,
}

impl AfterPublishJob {
    pub(super) async fn run(&mut self, context: &JobContext<'_, '_>, cleaner: &Cleaner, is_last: bool) -> Fallible {
        if !is_last && self.next_at.is_some_and(|at| at > Instant::now()) {
            return Ok(());
        }
        let JobContext { session, outbox, .. } = *context;
        if self.columns != outbox.table.columns {
            let mut job = AfterPublishJob { columns: outbox.table.columns.clone(), ..AfterPublishJob::default() };
            if outbox.receipts == ReceiptAccess::Writable && outbox.scope.first_id.is_some() {
                job.last_id = Some(cleaner.last_id(session).await?.unwrap_or(i64::MIN));
                if self.columns.is_empty() {
                    job.trusts_receipts = cleaner.mode == CleanupMode::Mark;
                    job.stored_id = definition::swept_to(session, context.config, &outbox.table).await?;
                }
            }
            *self = job;
        }
        let evidence = context.evidence().await?;
        let mut pass = ReceiptScan::default();
        let (started, mut changed) = (Instant::now(), 0);
        while !pass.is_over() {
            let rows = pass.step(session, outbox, Some(cleaner)).await?;
            changed += rows;
            context.on_changed(cleaner.mode, rows).await;
        }
        self.next_at = match (context.lacks_index, changed > 0, pass.has_left_rows) {
            (true, true, _) | (true, _, true) => Some(Instant::now() + UNINDEXED_PASS_EVERY),
            (false, false, true) => Some(after_sweep(started).min(Instant::now() + UNINDEXED_PASS_EVERY)),
            _ => None,
        };
        if evidence.covers.is_some()
            && (self.needs_sweep(context, evidence.progress).await? || is_last && self.last_id.is_some())
        {
            let started = Instant::now();
            let sweep = context.sweep(cleaner, &evidence, self.stored_id.unwrap_or(i64::MIN)).await?;
            (self.swept_to, self.sweep_at) =
                (if sweep.has_skipped { 0 } else { evidence.progress }, Some(after_sweep(started)));
            let has_confirmed_all = sweep.done_to == sweep.at && !sweep.has_skipped;
            let is_complete = has_confirmed_all || self.sweeps_until.is_some_and(|until| self.swept_to >= until);
            if is_complete && !sweep.has_unsent {
                // No parked message has its row among those that are swept.
                self.parked = (0, 0);
            }
            if let Some(id) = self.last_id.take_if(|_| is_complete && self.parked.1 == 0) {
                definition::set_swept_to(session, context.config, &outbox.table, id).await?;
                self.stored_at = Some(Instant::now());
            }
        }
        self.has_changed_rows |= changed > 0 && cleaner.mode == CleanupMode::Mark && !context.lacks_index;
        if self.has_changed_rows
            && self.stored_at.is_some_and(|at| is_last || at.elapsed() >= PRUNE_EVERY)
            && let Some(id) = cleaner.last_id(session).await?
        {
            definition::set_swept_to(session, context.config, &outbox.table, id).await?;
            (self.stored_at, self.has_changed_rows) = (Some(Instant::now()), false);
        }
        if cleaner.mode != CleanupMode::Mark {
            context.metrics.pruned(context.name);
        }
        Ok(())
    }

    async fn needs_sweep(&mut self, context: &JobContext<'_, '_>, horizon: u64) -> Fallible<bool> {
        let session = context.session;
        if self.sweeps_until.is_none() {
            self.parked_changes = parked::changes(session).await?;
            self.parked = receipts::parked_up_to(session, i64::MAX, self.trusts_receipts).await?;
            self.sweeps_until = Some(recovery::next_transaction(session).await?);
        } else if self.parked.1 > 0
            && parked::changes(session).await?.is_none_or(|now| self.parked_changes.replace(now) != Some(now))
            && let (_, left) = receipts::parked_up_to(session, self.parked.0, self.trusts_receipts).await?
            && left < self.parked.1
        {
            (self.parked.1, self.swept_to) = (left, 0);
        }
        let gets_receipts = context.outbox.receipts == ReceiptAccess::Writable;
        let is_owed = !gets_receipts || self.sweeps_until.is_some_and(|until| self.swept_to < until);
        // Without receipts, only a sweep finds the row of a resolved message.
        let may_find_rows = horizon > self.swept_to || !gets_receipts;
        Ok(is_owed && may_find_rows && self.sweep_at.is_none_or(|at| at <= Instant::now()))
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
    /// The old partitions that the previous pass could not drop. Each is logged once.
    kept: Vec<String>,
}

impl PruneJob {
    /// Runs one pass if it is due. Without a `cleaner`, it only removes receipts.
    pub(super) async fn run(&mut self, context: &JobContext<'_, '_>, cleaner: Option<&Cleaner>) -> Fallible {
        if self.next_at.is_some_and(|at| at > Instant::now()) {
            return Ok(());
        }
        let mut next_at = Instant::now();
        if let Some(cleaner) = cleaner {
            next_at = self.prune_by_horizon(context, cleaner).await?;
        }
        self.go_through_receipts(context, cleaner.filter(|_| !context.is_by_day)).await?;
        if cleaner.is_some() {
            context.metrics.pruned(context.name);
        }
        self.next_at =
            Some(next_at.max(Instant::now() + if context.lacks_index { UNINDEXED_PRUNE_EVERY } else { PRUNE_EVERY }));
        Ok(())
    }

    /// Prunes the rows that the horizon covers, and returns the earliest time for the next pass.
    async fn prune_by_horizon(&mut self, context: &JobContext<'_, '_>, cleaner: &Cleaner) -> Fallible<Instant> {
        let session = context.session;
        let evidence = context.evidence().await?;
        let started = Instant::now();
        if let (true, CleanupMode::Delete { older_than }) = (context.is_by_day, cleaner.mode) {
            let old = days::old(session, &context.outbox.table, older_than).await?;
            let pruned = days::drop_published(session, cleaner, &evidence, old).await?;
            if !pruned.dropped.is_empty() {
                tracing::info!("dropped partitions whose rows are all in Kafka: {}", pruned.dropped.join(", "));
            }
            if pruned.kept.iter().any(|partition| !self.kept.contains(partition)) {
                tracing::warn!(
                    "old partitions are kept, because they contain rows that are not known to be in Kafka: {}; \
                     `walpost prune --yes` shows the reasons",
                    pruned.kept.join(", ")
                );
            }
            self.kept = pruned.kept;
            return Ok(after_sweep(started));
        }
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

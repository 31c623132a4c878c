//! Performs the cleanup of one table. For each table, only one process does so at a time.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use super::PASS_EVERY;
use super::jobs::{AfterPublishJob, JobContext, PruneJob};
use super::rejections::RejectedRows;
use super::turns::{SharedSession, TableCall, Turn};
use crate::config::Table;
use crate::database::catalog::RelationKind;
use crate::database::state::definition;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::cleanup::by_receipts;
use crate::features::cleanup::cleaner::{self, Cleaner};
use crate::features::cleanup::partitions::ring::job::RingJob;
use crate::features::cleanup::partitions::supply::{self, SupplyWatch};
use crate::features::cleanup::partitions::{self, ring};
use crate::features::evidence::mode::CleanupMode;
use crate::features::evidence::{HorizonUnavailable, InspectedOutbox, outbox};
use crate::postgres::{QueryError, SqlSession, grants_command};
use crate::shutdown::Shutdown;
use crate::status::ProcessStatus;
use crate::test_channel::{TimedJob, Work};

/// The table, its partitions and the role's privileges are inspected again at this interval.
const INSPECT_EVERY: Duration = Duration::from_secs(60);
/// A table that needs no cleanup is inspected at this interval, because it may start to get receipts.
const IDLE_INSPECT_EVERY: Duration = Duration::from_secs(600);
pub(super) const RETRY_EVERY: Duration = Duration::from_secs(10);
const WARN_EVERY: Duration = Duration::from_secs(600);
const UNDEFINED_COLUMN: &str = "42703";

/// The state of one table's cleanup, which outlasts a connection.
pub(super) struct TableWorker {
    table: Table,
    status: Arc<ProcessStatus>,
    modes: Vec<CleanupMode>,
    /// The kind of the last failure, and the time at which it was logged.
    warned: Option<(FailureKind, Instant)>,
    /// Whether the last failure was not reported, and no pass has succeeded since.
    is_retrying_quietly: bool,
    partitions: SupplyWatch,
    ring: RingJob,
    /// The request for one last pass, after which the worker ends.
    last_pass: Shutdown,
    after_publish: AfterPublishJob,
    prune: PruneJob,
    /// The rows that the two jobs could not change, which outlast the cleaners of one inspection.
    rejected_after_publish: RejectedRows,
    rejected_pruning: RejectedRows,
    /// The description of those rows that was last logged.
    named_rejections: Option<Diagnosis>,
    /// The time at which the worker next needs the connection.
    resume_at: Instant,
    /// This is `None` once the worker has ended. The inner value keeps `run --until-caught-up` waiting.
    running: Option<Option<mpsc::Sender<()>>>,
    has_named_index: bool,
    passes: TimedJob,
}

/// The table as it was last inspected, with the cleaners for it.
struct InspectedTable {
    outbox: InspectedOutbox,
    after_publish: Option<Cleaner>,
    prune: Option<Cleaner>,
    /// The cleaner for whole partitions of a ring. `prune` then usually has a higher age.
    ring: Option<Cleaner>,
    /// Whether each lookup reads all of a large table.
    lacks_index: bool,
    at: Instant,
}

impl TableWorker {
    pub(super) fn new(
        table: Table,
        status: Arc<ProcessStatus>,
        last_pass: Shutdown,
        running: Option<mpsc::Sender<()>>,
    ) -> TableWorker {
        let modes = CleanupMode::asked_for(&table);
        if modes.iter().any(|mode| *mode != CleanupMode::Mark) {
            status.cleanup.pruned(table.entry_name());
        }
        let running = running.filter(|_| modes.iter().any(|mode| mode.is_immediate()));
        TableWorker {
            table,
            status,
            modes,
            warned: None,
            is_retrying_quietly: false,
            partitions: SupplyWatch::default(),
            ring: RingJob::default(),
            last_pass,
            after_publish: AfterPublishJob::default(),
            prune: PruneJob::default(),
            rejected_after_publish: RejectedRows::default(),
            rejected_pruning: RejectedRows::default(),
            named_rejections: None,
            resume_at: Instant::now(),
            running: Some(running),
            has_named_index: false,
            passes: TimedJob::new(Work::Cleanup),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.running.is_none()
    }

    pub(super) fn is_due(&self) -> bool {
        self.resume_at <= Instant::now()
    }

    /// Returns when the worker has ended. The future may be dropped together with the session.
    pub(super) async fn run(&mut self, shared: &SharedSession, call: &TableCall) {
        call.is_working.set(false);
        while !self.is_done() {
            if !self.is_due() {
                tokio::select! {
                    () = sleep_until(self.resume_at) => {}
                    () = self.last_pass.asked() => {}
                    () = self.passes.requested() => {}
                }
            }
            call.is_working.set(true);
            let turn = shared.turn().await;
            let is_last_pass = self.last_pass.is_asked();
            match Box::pin(self.clean(&turn, call)).await {
                Ok(Some(pause)) if !is_last_pass => self.resume_at = Instant::now() + pause,
                Ok(_) => {
                    self.status.cleanup.forget(&self.table.own.name);
                    self.status.report_partitions(&self.table.own.name, None);
                    self.status.report_ring(&self.table.own.name, None);
                    self.running = None;
                    self.passes.end();
                }
                Err(error) => self.on_failure(&error, is_last_pass),
            }
            call.is_working.set(false);
        }
    }

    /// Notes that another process is responsible for the table.
    pub(super) fn on_replaced(&self) {
        self.status.cleanup.forget_failure(&self.table.own.name);
        self.status.report_partitions(&self.table.own.name, None);
        self.status.report_ring(&self.table.own.name, None);
    }

    /// Reports a failure, and schedules the next attempt.
    pub(super) fn on_failure(&mut self, error: &Failure, is_last_pass: bool) {
        // If the slot was created with SQL, the first relay is about to write the checkpoint.
        let is_brief = matches!(error.cause(), Some(HorizonUnavailable::NoCheckpoint(_)))
            || error.cause().is_some_and(QueryError::is_lock_timeout);
        // Setup and resharding change the publication, and a migration can rename columns. One retry resolves these
        // cases.
        let is_outdated = error.cause() == Some(&HorizonUnavailable::PublicationChanged)
            || error.cause().and_then(QueryError::sqlstate) == Some(UNDEFINED_COLUMN)
            || self.table.is_pattern_match() && self.warned.is_none()
            || self.table.is_development && self.warned.is_none();
        // A first start passes through this state while it publishes the rows that precede the slot.
        let is_recovering = matches!(error.cause(), Some(HorizonUnavailable::Recovering(_)));
        self.is_retrying_quietly = !self.is_retrying_quietly && (is_brief || is_outdated || is_recovering);
        if (!self.is_retrying_quietly || is_last_pass) && !self.modes.is_empty() {
            self.report_failure(error);
        }
        self.running.take_if(|_| is_last_pass);
        self.resume_at =
            Instant::now() + if is_brief && self.is_retrying_quietly { 2 * PASS_EVERY } else { RETRY_EVERY };
    }

    fn report_failure(&mut self, error: &Failure) {
        let text = error.to_string();
        self.status.cleanup.set_failure(&self.table.own.name, Some(text.clone()));
        if self.warned.is_none_or(|(kind, at)| kind != error.kind() || at.elapsed() >= WARN_EVERY) {
            tracing::warn!("cannot mark or delete published rows (retrying): {text}");
            self.warned = Some((error.kind(), Instant::now()));
        }
    }

    /// Runs passes until an error occurs. If the table needs no cleanup from this process, it returns the time after
    /// which that may change, or `None` if it cannot.
    async fn clean(&mut self, turn: &Turn<'_>, call: &TableCall) -> Fallible<Option<Duration>> {
        let session = turn.session();
        let mut pass = turn.begin_pass().await;
        if call.is_gone.get() {
            return Ok(None);
        }
        // This future exists once for every table, so it must not contain large futures or values.
        match Box::pin(definition::apply_to_table(session, &self.table)).await {
            Ok(table) => self.table = table,
            Err(error) => {
                // The partitions can run out while the stored state still awaits its upgrade.
                let _ = Box::pin(self.partitions.run(session, &self.table, &self.status)).await;
                return Err(error.into());
            }
        }
        let (kind, is_by_time, has_work) = Box::pin(async {
            let table = outbox::find_table(session, &self.table).await?;
            let is_by_time = supply::is_by_time(session, &table).await?;
            let has_work =
                !self.modes.is_empty() || is_by_time || has_receipts(&outbox::find(session, &self.table).await?);
            Fallible::<_>::Ok((table.kind, is_by_time, has_work))
        })
        .await?;
        if !is_by_time {
            self.status.report_partitions(&self.table.own.name, None);
        }
        if !has_work {
            // A migration can replace the only table with a partitioned one. In a list, that gets a new worker.
            let may_get_work = kind == RelationKind::Partitioned || self.table.outbox.kind().requires_its_table();
            return Ok(may_get_work.then_some(IDLE_INSPECT_EVERY));
        }
        // The lock is held until this session ends.
        let slot = &self.table.postgres.slot;
        let lock = match self.table.listed.entry {
            0 => slot.clone(),
            _ => format!("{slot} {}", self.table.entry_name()),
        };
        if !cleaner::try_lock(session, &lock).await? {
            self.on_replaced();
            return Ok(Some(RETRY_EVERY));
        }
        let mut inspected: Option<Box<InspectedTable>> = None;
        while !call.is_gone.get() {
            let is_last_pass = self.last_pass.is_asked();
            let table = Box::pin(self.pass(turn, inspected.take(), is_by_time, is_last_pass)).await?;
            if is_last_pass {
                return Ok(None);
            }
            drop(pass);
            let permit = turn.shared.kept_inspections.try_acquire();
            inspected = permit.is_ok().then_some(table);
            let mut called = pin!(async {
                tokio::select! {
                    () = call.bell.notified() => {}
                    () = self.last_pass.asked() => {}
                    () = self.passes.requested() => {}
                }
            });
            turn.pause(async {
                if timeout(INSPECT_EVERY, &mut called).await.is_err() {
                    // An idle table keeps no outdated inspection in memory.
                    inspected = None;
                    drop(permit);
                    called.await;
                }
            })
            .await;
            pass = turn.begin_pass().await;
        }
        Ok(None)
    }

    /// Makes one pass, and returns the inspection that it has used.
    async fn pass(
        &mut self,
        turn: &Turn<'_>,
        inspected: Option<Box<InspectedTable>>,
        is_by_time: bool,
        is_last_pass: bool,
    ) -> Fallible<Box<InspectedTable>> {
        let session = turn.session();
        // This comes first, because inserts depend on the partitions and the remaining steps may fail.
        if is_by_time {
            Box::pin(self.partitions.run(session, &self.table, &self.status)).await?;
        }
        let table = match inspected.filter(|table| table.at.elapsed() < INSPECT_EVERY) {
            Some(table) => table,
            None => Box::new(Box::pin(self.inspect(session)).await?),
        };
        let outbox = &table.outbox;
        let name = &self.table.own.name;
        if self.modes.contains(&CleanupMode::Mark) {
            let unconfirmed = self.status.now().oldest_unconfirmed_seconds.unwrap_or(0.0);
            self.status
                .cleanup
                .oldest_unmarked(name, by_receipts::oldest_wait(session, outbox).await?.max(unconfirmed));
        }
        let context = JobContext {
            turn,
            session,
            lacks_index: table.lacks_index,
            table: &self.table,
            outbox,
            status: &self.status,
            name: self.table.entry_name(),
        };
        // The ring comes first, because it turns even if the other jobs lack evidence.
        match &table.ring {
            Some(cleaner) => Box::pin(self.ring.run(&context, cleaner)).await.map_err(with_grant_remedy)?,
            None => self.status.report_ring(name, None),
        }
        if let Some(cleaner) = &table.after_publish {
            self.after_publish.run(&context, cleaner, is_last_pass).await.map_err(with_grant_remedy)?;
        }
        if !self.modes.is_empty() || has_receipts(outbox) {
            self.prune.run(&context, table.prune.as_ref()).await.map_err(with_grant_remedy)?;
        }
        if !self.modes.is_empty() {
            self.report_kept_rows(session, &table).await?;
        }
        self.is_retrying_quietly = false;
        if self.warned.take().is_some() {
            tracing::info!("marking or deleting published rows has resumed");
        }
        Ok(table)
    }

    /// Reports the rows that a successful pass has had to keep.
    async fn report_kept_rows(&mut self, session: &SqlSession, table: &InspectedTable) -> Fallible {
        let mut rejections = None;
        for cleaner in [&table.after_publish, &table.prune].into_iter().flatten() {
            rejections = rejections.or(cleaner.rejections(session).await?);
        }
        if let Some(rejections) = &rejections
            && self.named_rejections.as_ref() != Some(rejections)
        {
            tracing::warn!("{rejections}");
        }
        self.status.cleanup.set_failure(&self.table.own.name, rejections.as_ref().map(ToString::to_string));
        self.named_rejections = rejections;
        Ok(())
    }

    async fn inspect(&mut self, session: &SqlSession) -> Fallible<InspectedTable> {
        self.table = definition::apply_to_table(session, &self.table).await?;
        let at = Instant::now();
        let outbox = outbox::find(session, &self.table).await?;
        let mut observer = None;
        if outbox.table.is_ring {
            observer = partitions::observer(session, &outbox.table, &outbox.name).await?;
        }
        let is_swept = self.table.own.prune.older_than.is_some();
        let missing = outbox.missing_index(session, is_swept).await?;
        let missing = missing.filter(|index| index.is_table_large);
        if let Some(index) = missing.as_ref().filter(|_| !std::mem::replace(&mut self.has_named_index, true)) {
            tracing::warn!(
                "walpost rarely looks up the published rows of {}, because each lookup reads the whole table; run {}",
                outbox.table.sql(),
                index.creation
            );
        }
        let mut table =
            InspectedTable { lacks_index: missing.is_some(), outbox, after_publish: None, prune: None, ring: None, at };
        for mode in self.modes.clone() {
            let cleaner = cleaner::of_table(session, &self.table, mode).await?;
            match mode {
                _ if mode.is_immediate() => table.after_publish = Some(cleaner),
                CleanupMode::Delete { older_than } if cleaner.outbox.table.is_ring => {
                    let older_than = ring::age_of_single_rows(older_than, observer.as_ref());
                    table.prune = Some(Cleaner::new(&cleaner.outbox, CleanupMode::Delete { older_than })?);
                    table.ring = Some(cleaner);
                }
                _ => table.prune = Some(cleaner),
            }
        }
        if let Some(cleaner) = &mut table.after_publish {
            cleaner.rejected = self.rejected_after_publish.clone();
        }
        if let Some(cleaner) = &mut table.prune {
            cleaner.rejected = self.rejected_pruning.clone();
        }
        Ok(table)
    }
}

fn with_grant_remedy(error: Failure) -> Failure {
    error.if_not_permitted(format!("run `{}` as the owner of the table", grants_command()))
}

fn has_receipts(outbox: &InspectedOutbox) -> bool {
    outbox.scope.not_plain.is_some()
}

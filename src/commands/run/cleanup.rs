//! Applies `after_publish` and `prune.older_than` while the relay runs.
//!
//! Cleanup has its own thread and connection, and relies only on committed data. It therefore never delays a message,
//! and a crash leaves no work undone. For each table, only one process performs cleanup at a time.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::RelationKind;
use crate::commands::{CommandError, CommandResult, background, outbox};
use crate::config::Config;
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::{Connector, QueryError, SqlSession};
use crate::relay::shutdown::Shutdown;
use crate::status::ProcessStatus;
use crate::store::definition;
use crate::store::receipts::ReceiptAccess;
use crate::table::cleanup::{self, Cleaner, CleanupMode};
use crate::table::evidence::{HorizonUnavailable, InspectedOutbox};
use crate::table::{days, receipts};

mod jobs;
mod watchdog;

use jobs::{AfterPublishJob, JobContext, PRUNE_EVERY, PruneJob};

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost sweeper";
const PASS_EVERY: Duration = Duration::from_secs(1);
/// The table, its partitions and the role's privileges are inspected again at this interval.
const INSPECT_EVERY: Duration = Duration::from_secs(60);
/// A table that needs no cleanup is inspected at this interval, because it may start to get receipts.
const IDLE_INSPECT_EVERY: Duration = Duration::from_secs(600);
/// walpost warns if daily partitions exist for fewer days ahead than this.
const DAYS_NEEDED: i32 = 3;
const DAYS_RETRY_AFTER: Duration = Duration::from_secs(900);
const RETRY_EVERY: Duration = Duration::from_secs(10);
const WARN_EVERY: Duration = Duration::from_secs(600);
const UNDEFINED_COLUMN: &str = "42703";

/// The cleanup threads of all tables.
pub(super) struct CleanupThreads {
    last_pass: watch::Sender<bool>,
    /// The completion signals of the threads that apply `after_publish`.
    ends: Vec<oneshot::Receiver<()>>,
}

impl CleanupThreads {
    /// Starts a thread for each table. A thread ends at shutdown, or when it finds that its table needs no cleanup.
    pub(super) fn start(
        config: &Config,
        status: &Arc<ProcessStatus>,
        shutdown: &Shutdown,
    ) -> CommandResult<CleanupThreads> {
        let (last_pass, is_last_pass) = watch::channel(false);
        let mut ends = Vec::new();
        for config in &config.tables() {
            let modes = CleanupMode::asked_for(config);
            if modes.iter().any(|mode| *mode != CleanupMode::Mark) {
                status.cleanup.pruned(&config.postgres.table);
            }
            let has_after_publish = modes.iter().any(|mode| mode.is_immediate());
            let worker = CleanupWorker {
                config: config.clone(),
                connector: Connector::new(&config.postgres)?,
                status: status.clone(),
                modes,
                warned: None,
                is_retrying_quietly: false,
                days_at: Instant::now(),
                last_pass: Shutdown::when(is_last_pass.clone()),
            };
            let mut shutdown = shutdown.clone();
            let end = background::spawn("sweeper", move || async move {
                tokio::select! {
                    () = shutdown.asked() => {}
                    () = worker.run() => {}
                }
            })?;
            ends.extend(has_after_publish.then_some(end));
        }
        Ok(CleanupThreads { last_pass, ends })
    }

    /// Waits while `after_publish` handles the last published rows. It is used by `run --until-caught-up`.
    pub(super) async fn finish(self) {
        let _ = self.last_pass.send(true);
        join_all(self.ends).await;
    }
}

/// Performs the cleanup of one table, and reconnects after a failure.
struct CleanupWorker {
    config: Config,
    connector: Connector,
    status: Arc<ProcessStatus>,
    modes: Vec<CleanupMode>,
    /// The kind of the last failure, as its exit code, and the time at which it was logged.
    warned: Option<(u8, Instant)>,
    /// Whether the last failure was not reported, and no pass has succeeded since.
    is_retrying_quietly: bool,
    /// The time of the next check for missing daily partitions.
    days_at: Instant,
    /// The request for one last pass, after which the worker ends.
    last_pass: Shutdown,
}

/// The reason why a session of the worker ended without an error.
enum WorkerEnd {
    Done,
    /// There is nothing to do now, but a partition may be attached later.
    Idle,
}

/// The table as it was last inspected, with the cleaners for it.
struct InspectedTable {
    outbox: InspectedOutbox,
    after_publish: Option<Cleaner>,
    prune: Option<Cleaner>,
    at: Instant,
}

impl CleanupWorker {
    async fn run(mut self) {
        let mut jobs = (AfterPublishJob::default(), PruneJob::default());
        loop {
            let is_last_pass = self.last_pass.is_asked();
            let error = match self.session(&mut jobs).await {
                Ok(WorkerEnd::Done) => return self.status.cleanup.forget(&self.config.postgres.table),
                Ok(WorkerEnd::Idle) => {
                    sleep(IDLE_INSPECT_EVERY).await;
                    continue;
                }
                Err(error) => error,
            };
            // If the slot was created with SQL, the first relay is about to write the checkpoint.
            let is_starting = matches!(error.cause(), Some(HorizonUnavailable::NoCheckpoint(_)));
            // Setup and resharding change the publication, and a migration can rename columns. One retry resolves these
            // cases.
            let is_outdated = error.cause() == Some(&HorizonUnavailable::PublicationChanged)
                || error.cause().and_then(QueryError::sqlstate) == Some(UNDEFINED_COLUMN);
            self.is_retrying_quietly = !self.is_retrying_quietly && (is_starting || is_outdated);
            if (!self.is_retrying_quietly || is_last_pass) && !self.modes.is_empty() {
                self.report_failure(&error);
            }
            if is_last_pass {
                return;
            }
            self.pause(if is_starting { 2 * PASS_EVERY } else { RETRY_EVERY }).await;
        }
    }

    async fn pause(&mut self, pause: Duration) {
        let _ = timeout(pause, self.last_pass.asked()).await;
    }

    /// Performs cleanup in one SQL session, until the work ends or the connection fails.
    async fn session(&mut self, jobs: &mut (AfterPublishJob, PruneJob)) -> CommandResult<WorkerEnd> {
        let connector = self.connector.clone();
        let progress = Cell::new(Instant::now());
        let session = &connector.sql(APPLICATION_NAME).await?;
        tokio::select! {
            end = self.clean(session, jobs, &progress) => end,
            error = watchdog::dead_connection(&connector, session, &progress) => Err(error),
        }
    }

    fn report_failure(&mut self, error: &CommandError) {
        // The detail of a constraint violation quotes the row, and a payload must not appear in the status or the log.
        let mut text = error.to_string();
        text.truncate(text.find("DETAIL:").map_or(text.len(), |at| text[..at].trim_end().len()));
        self.status.cleanup.set_failure(&self.config.postgres.table, Some(text.clone()));
        if self.warned.is_none_or(|(code, at)| code != error.exit_code() || at.elapsed() >= WARN_EVERY) {
            tracing::warn!("cannot mark or delete published rows (retrying): {text}");
            self.warned = Some((error.exit_code(), Instant::now()));
        }
    }

    /// Runs passes until an error occurs. It returns immediately if the table needs no cleanup.
    async fn clean(
        &mut self,
        session: &SqlSession,
        (after_publish, prune): &mut (AfterPublishJob, PruneJob),
        progress: &Cell<Instant>,
    ) -> CommandResult<WorkerEnd> {
        self.config = definition::apply(session, &self.config).await?;
        if self.config.postgres.dropped_oid.is_some() {
            return Ok(WorkerEnd::Done);
        }
        let table = outbox::find_table(session, &self.config).await?;
        let is_by_day = days::is_by_day(session, &table).await?;
        if self.modes.is_empty() && !is_by_day && !has_receipts(&outbox::find(session, &self.config).await?) {
            return Ok(if table.kind == RelationKind::Partitioned { WorkerEnd::Idle } else { WorkerEnd::Done });
        }
        // The lock is held until this session ends.
        let postgres = &self.config.postgres;
        let lock = match postgres.first_table {
            None => postgres.slot.clone(),
            Some(_) => format!("{} {}", postgres.slot, postgres.table),
        };
        while !cleanup::try_lock(session, &lock).await? {
            if self.last_pass.is_asked() {
                return Ok(WorkerEnd::Done);
            }
            self.status.cleanup.forget_failure(&self.config.postgres.table);
            self.pause(RETRY_EVERY).await;
            progress.set(Instant::now());
        }
        let mut inspected: Option<InspectedTable> = None;
        loop {
            let is_last_pass = self.last_pass.is_asked();
            // Partitions are created first, because inserts depend on them and the remaining steps may fail.
            if is_by_day && self.days_at <= Instant::now() {
                self.days_at = Instant::now() + self.create_partitions(session).await?;
            }
            let table = match inspected.take().filter(|table| table.at.elapsed() < INSPECT_EVERY) {
                Some(table) => table,
                None => self.inspect(session, is_by_day).await?,
            };
            let outbox = &table.outbox;
            let name = &self.config.postgres.table;
            if self.modes.contains(&CleanupMode::Mark) {
                let unconfirmed = self.status.now().oldest_unconfirmed_seconds.unwrap_or(0.0);
                self.status
                    .cleanup
                    .oldest_unmarked(name, receipts::oldest_wait(session, outbox).await?.max(unconfirmed));
            }
            let context =
                JobContext { session, config: &self.config, outbox, metrics: &self.status.cleanup, name, is_by_day };
            if let Some(cleaner) = &table.after_publish {
                after_publish.run(&context, cleaner).await.map_err(outbox::with_grant_hint)?;
            }
            if !self.modes.is_empty() || has_receipts(outbox) {
                prune.run(&context, table.prune.as_ref()).await.map_err(outbox::with_grant_hint)?;
            }
            if !self.modes.is_empty() {
                self.status.cleanup.set_failure(name, None);
            }
            self.is_retrying_quietly = false;
            if self.warned.take().is_some() {
                tracing::info!("marking or deleting published rows has resumed");
            }
            if is_last_pass {
                return Ok(WorkerEnd::Done);
            }
            inspected = Some(table);
            self.pause(PASS_EVERY).await;
            progress.set(Instant::now());
        }
    }

    async fn inspect(&mut self, session: &SqlSession, is_by_day: bool) -> CommandResult<InspectedTable> {
        self.config = definition::apply(session, &self.config).await?;
        let mut modes = self.modes.clone();
        let at = Instant::now();
        if is_by_day && modes == [CleanupMode::DELETE_ALL] {
            // Deleting rows leaves empty partitions.
            modes.extend(self.config.prune.older_than.map(|older_than| CleanupMode::Delete { older_than }));
        }
        let outbox = outbox::find(session, &self.config).await?;
        let mut table = InspectedTable { outbox, after_publish: None, prune: None, at };
        for mode in modes {
            let cleaner = outbox::usable_cleaner(session, &self.config, mode).await?;
            *(if mode.is_immediate() { &mut table.after_publish } else { &mut table.prune }) = Some(cleaner);
        }
        Ok(table)
    }

    /// Creates the partitions for the coming days, and returns the time until the next check.
    async fn create_partitions(&self, session: &SqlSession) -> CommandResult<Duration> {
        let table = outbox::find_table(session, &self.config).await?;
        if !days::is_by_day(session, &table).await? {
            return Ok(PRUNE_EVERY);
        }
        match days::create_ahead(session, &table).await.map_err(|error| error.text()) {
            Ok(created) if created.is_empty() => {}
            Ok(created) => tracing::info!("created partitions for the coming days: {}", created.join(", ")),
            Err(error) => {
                // The owner may create them on a schedule.
                if !days::missing(session, &table, DAYS_NEEDED).await?.is_empty() {
                    tracing::warn!(
                        "a partition for the coming days is missing, and inserts will fail without it: {error}; run \
                         `walpost prune --yes` daily as the table's owner (with --older-than, unless prune.older_than \
                         is set), or grant the owner's role to the relay's role"
                    );
                }
                return Ok(DAYS_RETRY_AFTER);
            }
        }
        Ok(PRUNE_EVERY)
    }
}

fn has_receipts(outbox: &InspectedOutbox) -> bool {
    outbox.scope.not_plain.is_some() && outbox.receipts == ReceiptAccess::Writable
}

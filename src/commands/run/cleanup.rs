//! `after_publish` and `prune.older_than` while the relay runs. They use their own thread and connection and rely on the checkpoint alone,
//! so no message waits for them and a crash leaves nothing undone. One process does this for each outbox.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::commands::{CommandResult, background, prune};
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::postgres::{Connector, Session};
use crate::relay::shutdown::Shutdown;
use crate::status::ProcessStatus;
use crate::table::cleanup::{self, Cleaner, CleanupMode, CleanupScan};
use crate::table::days;
use crate::table::published::{Outbox, PublishedRows, PublishedUnknown};

/// Shows up in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost sweeper";
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// A full scan finds the rows that earlier scans passed: those of long transactions, and those that were parked.
const FULL_SCAN_MIN_PAUSE: Duration = Duration::from_secs(5);
/// A full scan of millions of rows takes seconds, so the pause is twenty times its duration, up to this.
const FULL_SCAN_MAX_PAUSE: Duration = Duration::from_secs(600);
const PRUNE_EVERY: Duration = Duration::from_secs(60);
/// Between two deletions, so that vacuum and replicas keep up.
const PRUNE_PAUSE: Duration = Duration::from_millis(100);
/// Fewer partitions ahead cause a warning.
const DAYS_NEEDED: i32 = 3;
const DAYS_RETRY_AFTER: Duration = Duration::from_secs(900);
const RETRY_EVERY: Duration = Duration::from_secs(10);
const WARN_EVERY: Duration = Duration::from_secs(600);

/// Starts a thread for each table. It ends at shutdown, or at once if the table needs neither clean-up nor daily partitions.
pub(super) fn start(config: &Config, status: &Arc<ProcessStatus>, shutdown: &Shutdown) -> CommandResult {
    for config in config.tables() {
        let modes = CleanupMode::asked_for(config);
        if modes.iter().any(|mode| *mode != CleanupMode::Mark) {
            status.swept.pruned(&config.postgres.table);
        }
        let (connector, mut shutdown) = (Connector::new(&config.postgres)?, shutdown.clone());
        let (config, status) = (config.clone(), status.clone());
        let worker = CleanupWorker { config, connector, status, modes, warned: None, days_at: Instant::now() };
        background::spawn("sweeper", move || async move {
            tokio::select! {
                () = shutdown.asked() => {}
                () = worker.run() => {}
            }
        })?;
    }
    Ok(())
}

struct CleanupWorker {
    config: Config,
    connector: Connector,
    status: Arc<ProcessStatus>,
    modes: Vec<CleanupMode>,
    /// The exit code, as the class of the last failure, and when it was logged.
    warned: Option<(u8, Instant)>,
    /// When to check for missing daily partitions.
    days_at: Instant,
}

/// The schedule and progress of one mode.
struct CleanupJob {
    cleaner: Cleaner,
    from: i64,
    full_scan_at: Instant,
    /// The age in seconds of the oldest row that the last full scan left.
    oldest_left: Option<f64>,
    next_at: Instant,
}

impl CleanupWorker {
    async fn run(mut self) {
        let mut retry_quietly = false;
        while let Err(error) = self.clean().await {
            // Setup and a new division change the publication, and then one retry is enough.
            retry_quietly = !retry_quietly && error.cause() == Some(&PublishedUnknown::PublicationChanged);
            let is_repeat =
                self.warned.is_some_and(|(code, at)| code == error.exit_code() && at.elapsed() < WARN_EVERY);
            if !retry_quietly && !is_repeat && !self.modes.is_empty() {
                tracing::warn!("published rows are not marked or deleted now (retrying): {error}");
                self.warned = Some((error.exit_code(), Instant::now()));
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Runs until an error, or returns at once if this outbox needs nothing.
    async fn clean(&mut self) -> CommandResult {
        let session = &self.connector.sql(APPLICATION_NAME).await?;
        let is_by_day = days::is_by_day(session, &prune::find_table(session, &self.config).await?).await?;
        if self.modes.is_empty() && !is_by_day {
            return Ok(());
        }
        // Another replica may hold the lock; this one takes over when that ends.
        let postgres = &self.config.postgres;
        let lock = match postgres.first_table {
            None => postgres.slot.clone(),
            Some(_) => format!("{} {}", postgres.slot, postgres.table),
        };
        while !cleanup::try_lock(session, &lock).await? {
            sleep(RETRY_EVERY).await;
        }
        let mut work: Option<(Outbox, Vec<CleanupJob>)> = None;
        loop {
            // First, because inserts depend on it and the rest may fail.
            if is_by_day && self.days_at <= Instant::now() {
                self.days_at = Instant::now() + self.create_partitions(session).await?;
            }
            if work.is_none() && !self.modes.is_empty() {
                let outbox = prune::find(session, &self.config).await?;
                let jobs = self.jobs(&outbox, is_by_day)?;
                work = Some((outbox, jobs));
            }
            if let Some((outbox, jobs)) = &mut work
                && jobs.iter().any(|job| job.next_at <= Instant::now())
            {
                let published = outbox.published(session, false).await??;
                for job in jobs.iter_mut().filter(|job| job.next_at <= Instant::now()) {
                    self.run_job(session, job, published, is_by_day.then_some(&*outbox)).await?;
                }
                if self.warned.take().is_some() {
                    tracing::info!("published rows are marked or deleted again");
                }
            }
            sleep(SWEEP_EVERY).await;
        }
    }

    /// Returns when to check again.
    async fn create_partitions(&self, session: &Session) -> CommandResult<Duration> {
        let table = prune::find_table(session, &self.config).await?;
        if !days::is_by_day(session, &table).await? {
            return Ok(PRUNE_EVERY);
        }
        match days::create_ahead(session, &table).await.map_err(|error| error.text()) {
            Ok(created) if created.is_empty() => {}
            Ok(created) => tracing::info!("partitions created for the next days: {}", created.join(", ")),
            Err(error) => {
                // The owner may create them on a schedule.
                if !days::missing(session, &table, DAYS_NEEDED).await?.is_empty() {
                    tracing::warn!(
                        "a partition for the next days is missing, and without it inserts will fail: {error}; run `walpost prune --yes` \
                         daily as the table's owner, or grant the owner's role to the relay's"
                    );
                }
                return Ok(DAYS_RETRY_AFTER);
            }
        }
        Ok(PRUNE_EVERY)
    }

    fn jobs(&self, outbox: &Outbox, is_by_day: bool) -> CommandResult<Vec<CleanupJob>> {
        let (mut modes, now) = (self.modes.clone(), Instant::now());
        if is_by_day && modes == [CleanupMode::DELETE_ALL] {
            // Deleting rows leaves empty partitions.
            modes.extend(self.config.prune.older_than.map(|older_than| CleanupMode::Delete { older_than }));
        }
        let job = |cleaner| CleanupJob { cleaner, from: i64::MIN, full_scan_at: now, oldest_left: None, next_at: now };
        modes.into_iter().map(|mode| Ok(job(Cleaner::new(outbox, mode)?))).collect()
    }

    async fn run_job(
        &self,
        session: &Session,
        job: &mut CleanupJob,
        published: PublishedRows,
        by_day: Option<&Outbox>,
    ) -> CommandResult {
        let (metrics, table, mode) = (&self.status.swept, &self.config.postgres.table, job.cleaner.mode);
        let prunes = !matches!(mode, CleanupMode::Mark | CleanupMode::DELETE_ALL);
        let started = Instant::now();
        let is_full = job.full_scan_at <= started;
        let mut pass = CleanupScan::after(if is_full { i64::MIN } else { job.from });
        if let (true, CleanupMode::Delete { older_than }, Some(outbox)) = (prunes, mode, by_day) {
            let old = days::old(session, &outbox.table, older_than).await?;
            let dropped = days::drop_published(session, &job.cleaner, published, old).await?.dropped;
            if !dropped.is_empty() {
                tracing::info!("dropped partitions whose rows are all in Kafka: {}", dropped.join(", "));
            }
            pass.is_over = true;
        }
        let counter = if mode == CleanupMode::Mark { &metrics.marked } else { &metrics.deleted };
        while !pass.is_over {
            let count = job.cleaner.step(session, published, &mut pass).await.map_err(prune::with_grant_hint)?;
            counter.inc_by(count);
            if prunes && count > 0 {
                sleep(PRUNE_PAUSE).await;
            }
        }
        if is_full {
            let pause = (started.elapsed() * 20).clamp(FULL_SCAN_MIN_PAUSE, FULL_SCAN_MAX_PAUSE);
            (job.full_scan_at, job.oldest_left) = (Instant::now() + pause, pass.oldest_left_seconds);
        }
        if mode == CleanupMode::Mark {
            let oldest = [job.oldest_left, pass.oldest_left_seconds].into_iter().flatten().fold(0.0, f64::max);
            metrics.oldest_unmarked(table, oldest);
        } else {
            metrics.pruned(table);
        }
        job.from = pass.done_to;
        // With a cursor, every scan is a full one.
        let pause = (pass.cursor_time.unwrap_or_default() * 20).min(FULL_SCAN_MAX_PAUSE);
        job.next_at = Instant::now() + if prunes { pause.max(PRUNE_EVERY) } else { pause };
        Ok(())
    }
}

//! `after_publish` and `prune.older_than`, while the relay runs: on a thread and a connection of their own, and by what the record says,
//! so that no message waits for them and a crash leaves nothing undone. One process for each outbox does it.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};

use super::CommandError;
use crate::catalog::{self, TableFacts};
use crate::commands::prune::{self, PruneError};
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::names::TableName;
use crate::postgres::{Connector, Session};
use crate::relay::shutdown::Shutdown;
use crate::status::ProcessStatus;
use crate::table::cleanup::{self, Cleaner, CleanupMode, Outbox, Pass, Published, Untold};
use crate::table::days;

/// Shows up in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost sweeper";
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// Rows whose transactions took longer than those behind them have ids that were passed by; parked ones are published one day.
const AGAIN_FROM_THE_START_EVERY: Duration = Duration::from_secs(5);
/// That goes through all rows that are kept: of millions it may take seconds. So it pauses for twenty times as long, up to this.
const AGAIN_AT_THE_LATEST: Duration = Duration::from_secs(600);
const PRUNE_EVERY: Duration = Duration::from_secs(60);
/// Between two deletions, so that vacuum and replicas keep up.
const PRUNE_PAUSE: Duration = Duration::from_millis(100);
/// Where fewer than these are made ahead, somebody must know.
const DAYS_NEEDED: i32 = 3;
const DAYS_AGAIN_AFTER: Duration = Duration::from_secs(900);
const RETRY_EVERY: Duration = Duration::from_secs(10);
const SAY_AGAIN_EVERY: Duration = Duration::from_secs(600);

/// Begins to sweep each table, if its settings ask for it or it has a partition for each day. Ends with the process, or when `shutdown` asks
/// for it.
pub(super) fn start(config: &Config, board: &Arc<ProcessStatus>, shutdown: &Shutdown) -> Result<(), CommandError> {
    config.tables().try_for_each(|config| start_one(config, board.clone(), shutdown.clone()))
}

fn start_one(config: &Config, board: Arc<ProcessStatus>, mut shutdown: Shutdown) -> Result<(), CommandError> {
    let sweeps = CleanupMode::asked_for(config);
    let connector = Connector::new(&config.postgres)?;
    if sweeps.iter().any(|sweep| matches!(sweep, CleanupMode::Delete { .. })) {
        board.swept.pruned(&config.postgres.table);
    }
    let sweeper = Sweeper {
        config: config.clone(),
        connector,
        board,
        sweeps,
        of_sweeps: Said::default(),
        of_days: Said::default(),
    };
    let runtime = Builder::new_current_thread().enable_all().build().map_err(CommandError::thread)?;
    let run = move || {
        runtime.block_on(async {
            tokio::select! {
                () = shutdown.asked() => {}
                () = sweeper.run() => {}
            }
        });
        // A look-up of a name may take its time.
        runtime.shutdown_background();
    };
    thread::Builder::new().name("sweeper".to_owned()).spawn(run).map(|_| ()).map_err(CommandError::thread)
}

struct Sweeper {
    config: Config,
    connector: Connector,
    board: Arc<ProcessStatus>,
    sweeps: Vec<CleanupMode>,
    of_sweeps: Said,
    of_days: Said,
}

/// What is in the way, and when that was last said.
#[derive(Default)]
struct Said(Option<(String, Instant)>);

impl Said {
    /// Each reason once, and again after a while: the relay itself says more of a server that is away.
    fn warn(&mut self, why: String) {
        let is_known = self.0.as_ref().is_some_and(|(said, at)| *said == why && at.elapsed() < SAY_AGAIN_EVERY);
        if !is_known {
            tracing::warn!("{why}");
            self.0 = Some((why, Instant::now()));
        }
    }
}

/// A sweep, and how far it has got.
struct Job {
    sweep: CleanupMode,
    broom: Cleaner,
    from: i64,
    /// When it begins at the first row again.
    again_at: Instant,
    /// What the last pass from there on found left, in seconds.
    oldest_left: Option<f64>,
    next_at: Instant,
}

impl Sweeper {
    async fn run(mut self) {
        // Setup may change a publication, and a division hands it over; then it is enough to look again.
        let mut was_changed = false;
        loop {
            let why = match self.connector.sql(APPLICATION_NAME).await {
                Ok(session) => match self.sweep(&session).await {
                    Ok(()) => return,
                    Err(PruneError::Untold(Untold::PublicationChanged)) if !was_changed => {
                        was_changed = true;
                        sleep(RETRY_EVERY).await;
                        continue;
                    }
                    Err(error) => error.text(),
                },
                Err(error) => error.text(),
            };
            was_changed = false;
            if !self.sweeps.is_empty() {
                self.of_sweeps.warn(format!("published rows are not marked or deleted now (it is tried again): {why}"));
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Sweeps until something is in the way, or there is nothing to do in this outbox.
    async fn sweep(&mut self, session: &Session) -> Result<(), PruneError> {
        let is_by_day = self.day_table(session).await?.is_some();
        if self.sweeps.is_empty() && !is_by_day {
            return Ok(());
        }
        // Another replica does it, and this one takes over when that is gone.
        let postgres = &self.config.postgres;
        let turn = match postgres.first_table {
            None => postgres.slot.clone(),
            Some(_) => format!("{} {}", postgres.slot, postgres.table),
        };
        while !cleanup::take_turn(session, &turn).await? {
            sleep(RETRY_EVERY).await;
        }
        let mut days_at = Instant::now();
        let mut found: Option<(Outbox, Vec<Job>)> = None;
        loop {
            // Before anything that could be in the way of a sweep.
            if is_by_day && days_at <= Instant::now() {
                days_at = Instant::now() + self.make_days(session).await?;
            }
            if found.is_none() && !self.sweeps.is_empty() {
                let outbox = prune::find(session, &self.config).await?;
                let jobs = self.jobs(&outbox, is_by_day)?;
                found = Some((outbox, jobs));
            }
            if let Some((outbox, jobs)) = &mut found
                && jobs.iter().any(|job| job.next_at <= Instant::now())
            {
                let published = prune::published(session, &self.config, outbox).await?;
                self.work(session, jobs, published, is_by_day.then_some(&*outbox)).await?;
                if self.of_sweeps.0.take().is_some() {
                    tracing::info!("published rows are marked or deleted again");
                }
            }
            sleep(SWEEP_EVERY).await;
        }
    }

    /// The outbox, if it has a partition for each day.
    async fn day_table(&self, session: &Session) -> Result<Option<TableFacts>, PruneError> {
        let name = TableName::parse(&self.config.postgres.table)?;
        let lookup = catalog::table(session, &name).await?;
        let table = catalog::usable(&name, &lookup)?;
        Ok(days::is_by_day(session, table).await?.then(|| table.clone()))
    }

    /// Makes the partitions of the days to come: without one inserts fail, whatever becomes of the rows. Returns when to look again.
    async fn make_days(&mut self, session: &Session) -> Result<Duration, PruneError> {
        let Some(table) = self.day_table(session).await? else { return Ok(PRUNE_EVERY) };
        let error = match days::make_ahead(session, &table).await {
            Ok(made) => {
                if !made.is_empty() {
                    tracing::info!("partitions made for the days to come: {}", made.join(", "));
                }
                return Ok(PRUNE_EVERY);
            }
            Err(error) => error.text(),
        };
        // The owner may have a schedule for it.
        if days::is_missing(session, &table, DAYS_NEEDED).await? {
            self.of_days.warn(format!(
                "a partition for the next days is missing, and without it inserts will fail: {error}; run `walpost prune --yes` daily as \
                 the table's owner, or give the relay's role the owner's"
            ));
        }
        Ok(DAYS_AGAIN_AFTER)
    }

    fn jobs(&self, outbox: &Outbox, is_by_day: bool) -> Result<Vec<Job>, PruneError> {
        let mut sweeps = self.sweeps.clone();
        if is_by_day && sweeps == [CleanupMode::DELETE_ALL] {
            // Empty partitions are left.
            sweeps.extend(self.config.prune.older_than.map(|older_than| CleanupMode::Delete { older_than }));
        }
        let now = Instant::now();
        let job = |sweep: &CleanupMode| {
            let broom = Cleaner::new(outbox, *sweep)?;
            Ok(Job { sweep: *sweep, broom, from: i64::MIN, again_at: now, oldest_left: None, next_at: now })
        };
        sweeps.iter().map(job).collect()
    }

    async fn work(
        &self,
        session: &Session,
        jobs: &mut [Job],
        published: Published,
        by_day: Option<&Outbox>,
    ) -> Result<(), PruneError> {
        for job in jobs.iter_mut().filter(|job| job.next_at <= Instant::now()) {
            let begun_at = Instant::now();
            let from_the_start = job.again_at <= begun_at;
            if from_the_start {
                job.from = i64::MIN;
            }
            let prunes = !matches!(job.sweep, CleanupMode::Mark | CleanupMode::DELETE_ALL);
            if let (true, CleanupMode::Delete { older_than }, Some(outbox)) = (prunes, job.sweep, by_day) {
                let days = days::drop_old(session, outbox, older_than, published).await?;
                if !days.dropped.is_empty() {
                    tracing::info!("partitions dropped, every row in them being in Kafka: {}", days.dropped.join(", "));
                }
                self.board.swept.pruned(&self.config.postgres.table);
                job.next_at = Instant::now() + PRUNE_EVERY;
                continue;
            }
            let mut pass = Pass::after(job.from);
            while !pass.is_over {
                let before = pass.swept;
                job.broom.step(session, published, &mut pass).await?;
                let count = pass.swept - before;
                match job.sweep {
                    CleanupMode::Mark => self.board.swept.marked.inc_by(count),
                    CleanupMode::Delete { .. } => self.board.swept.deleted.inc_by(count),
                }
                if prunes && count > 0 {
                    sleep(PRUNE_PAUSE).await;
                }
            }
            if from_the_start {
                let pause = (begun_at.elapsed() * 20).clamp(AGAIN_FROM_THE_START_EVERY, AGAIN_AT_THE_LATEST);
                (job.again_at, job.oldest_left) = (Instant::now() + pause, pass.oldest_left_seconds);
            }
            if job.sweep == CleanupMode::Mark {
                let oldest = [job.oldest_left, pass.oldest_left_seconds].into_iter().flatten().fold(0.0, f64::max);
                self.board.swept.oldest_unmarked(&self.config.postgres.table, oldest);
            } else {
                self.board.swept.pruned(&self.config.postgres.table);
            }
            job.from = pass.done_to;
            job.next_at = Instant::now() + if prunes { PRUNE_EVERY } else { Duration::ZERO };
        }
        Ok(())
    }
}

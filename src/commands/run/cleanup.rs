//! Applies `after_publish` and `prune.older_than` while the relay runs.
//!
//! Cleanup has one thread and one connection for all tables, and relies only on committed data. It therefore never delays
//! a message, and a crash leaves no work undone. It connects after the relay, and disconnects whenever it has nothing
//! to do, the relay is a standby, or the relay lacks a connection.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::{CommandError, CommandResult, background, exit};
use crate::config::Config;
use crate::postgres::{Connector, query, refusals_by_limit};
use crate::relay::shutdown::Shutdown;
use crate::status::{ProcessStatus, State};
use crate::table::receipts;

mod jobs;
mod turns;
mod watchdog;
mod worker;

use turns::{SharedSession, TableCall};
use worker::TableWorker;

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost sweeper";
const PASS_EVERY: Duration = Duration::from_secs(1);
const STATE_CHECK_EVERY: Duration = Duration::from_millis(250);
/// Cleanup waits this long for the relay to start. Daily partitions are needed even if Kafka is down.
const START_WITHIN: Duration = Duration::from_secs(10);
/// A table that a migration has locked must not delay the other tables for long.
const LOCK_TIMEOUT: &str = "SET lock_timeout = '500ms'";

/// The thread that cleans up all tables.
pub(super) struct CleanupThread {
    last_pass: watch::Sender<bool>,
    /// The completion signals of the tables that have `after_publish`.
    ends: Vec<oneshot::Receiver<()>>,
}

impl CleanupThread {
    /// Starts the thread. It ends at shutdown, or when it finds that no table needs cleanup. A run that `is_brief`
    /// could end before its partitions are created, so its cleanup does not wait for the relay.
    pub(super) fn start(
        config: &Config,
        status: &Arc<ProcessStatus>,
        shutdown: &Shutdown,
        is_brief: bool,
    ) -> CommandResult<CleanupThread> {
        let (last_pass, is_last_pass) = watch::channel(false);
        let scheduler = CleanupScheduler {
            outbox: config.postgres.outbox().to_owned(),
            connector: Connector::new(&config.postgres)?,
            status: status.clone(),
            last_pass: Shutdown::when(is_last_pass),
        };
        let worker = |config| TableWorker::new(config, status.clone(), scheduler.last_pass.clone());
        let (workers, ends): (Vec<_>, Vec<_>) = config.tables().into_iter().map(worker).unzip();
        let mut shutdown = shutdown.clone();
        background::spawn("sweeper", move || async move {
            tokio::select! {
                () = shutdown.asked() => {}
                () = scheduler.run(workers, if is_brief { Duration::ZERO } else { START_WITHIN }) => {}
            }
        })?;
        Ok(CleanupThread { last_pass, ends: ends.into_iter().flatten().collect() })
    }

    /// Waits while `after_publish` handles the last published rows. It is used by `run --until-caught-up`.
    pub(super) async fn finish(self) {
        let _ = self.last_pass.send(true);
        join_all(self.ends).await;
    }
}

/// Opens and closes the connection, and tells the tables when to make a pass.
struct CleanupScheduler {
    outbox: String,
    connector: Connector,
    status: Arc<ProcessStatus>,
    last_pass: Shutdown,
}

impl CleanupScheduler {
    async fn run(self, mut workers: Vec<TableWorker>, start_within: Duration) {
        let began = Instant::now();
        while !workers.is_empty() {
            let is_last_pass = self.last_pass.is_asked();
            let is_starting = began.elapsed() < start_within && self.status.now().state == State::Starting;
            if !is_last_pass && (is_starting || !workers.iter().any(TableWorker::is_due) || self.is_standby()) {
                let pause = if is_starting { STATE_CHECK_EVERY } else { PASS_EVERY };
                let _ = timeout(pause, self.last_pass.clone().asked()).await;
                continue;
            }
            let result = self.serve(&mut workers).await;
            workers.retain(|worker| !worker.is_done());
            match result {
                Err(error) => workers.iter_mut().for_each(|worker| worker.on_failure(&error, is_last_pass)),
                Ok(()) if self.is_standby() => workers.iter().for_each(TableWorker::on_replaced),
                Ok(()) => {}
            }
        }
    }

    fn is_standby(&self) -> bool {
        let status = self.status.now();
        status.state == State::Standby && status.shards.iter().all(|shard| shard.state == State::Standby)
    }

    /// Uses one connection, until it is no longer needed or fails.
    async fn serve(&self, workers: &mut [TableWorker]) -> CommandResult {
        if workers.iter().all(TableWorker::is_done) {
            return Ok(());
        }
        let shared = &SharedSession::new(self.connector.sql(APPLICATION_NAME).await?);
        query::within(query::to(&shared.session, "set", "lock_timeout").batch(LOCK_TIMEOUT)).await?;
        let calls = Vec::from_iter(workers.iter().map(|_| TableCall::default()));
        tokio::select! {
            biased;
            _ = join_all(workers.iter_mut().zip(&calls).map(|(worker, call)| worker.run(shared, call))) => Ok(()),
            result = self.call_tables(shared, &calls) => result,
            error = watchdog::dead_connection(&self.connector, &shared.session, &shared.progress) => Err(error),
        }
    }

    /// Calls the tables that have new receipts every second, and one other table in turn, so that idle tables cost no
    /// more together than one does. Returns when the connection should be closed.
    async fn call_tables(&self, shared: &SharedSession, calls: &[TableCall]) -> CommandResult {
        let refusals = refusals_by_limit();
        for next in calls.iter().cycle() {
            sleep(PASS_EVERY).await;
            if refusals_by_limit() != refusals {
                let reason = "cleanup has released its connection, because a connection limit has refused the relay";
                return Err(CommandError::new(exit::TEMPORARY, reason, "allow the relay's role more connections"));
            }
            let _turn = shared.turn().await;
            if calls.iter().all(|call| !call.is_working.get()) || self.is_standby() && !self.last_pass.is_asked() {
                break;
            }
            if shared.session.is_closed() {
                return Err(CommandError::new(exit::TEMPORARY, "the connection to Postgres was closed", ""));
            }
            next.bell.notify_one();
            let tables = Vec::from_iter(calls.iter().filter_map(|call| call.applies_receipts_of.get()));
            if calls.len() > 1 && !tables.is_empty() {
                let pending = receipts::pending(&shared.session, &self.outbox, &tables).await?;
                let is_pending =
                    |call: &&TableCall| call.applies_receipts_of.get().is_some_and(|it| pending.contains(&it));
                calls.iter().filter(is_pending).for_each(|call| call.bell.notify_one());
            }
        }
        Ok(())
    }
}

//! Applies `after_publish` and `prune.older_than` while the relay runs.
//!
//! `walpost run` starts it beside the relay, with which it shares nothing but the status.
//!
//! Cleanup has one thread and one connection for all tables, and relies only on committed data. It therefore never delays
//! a message, and a crash leaves no work undone. It connects after the relay, and disconnects whenever it has nothing
//! to do, the relay is a standby, or the relay lacks a connection.
//!
//! `tables` chooses the tables that make a pass, `worker` inspects one table, and `jobs` changes its rows when `schedule`
//! says so. Which rows may be changed is decided by [`evidence`](super::evidence), and never here.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::background;
use crate::config::Outbox;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::postgres::{Connector, query, refusals};
use crate::shutdown::Shutdown;
use crate::status::{ProcessStatus, State};

mod jobs;
pub(crate) mod partitions;
mod rejections;
mod schedule;
mod tables;
mod turns;
mod watchdog;
mod worker;
pub(crate) mod by_horizon;
pub mod by_receipts;
pub mod cleaner;

use tables::{ScheduledTable, ScheduledTables};
use turns::SharedSession;

/// The name of cleanup's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost sweeper";
const PASS_EVERY: Duration = Duration::from_secs(1);
const STATE_CHECK_EVERY: Duration = Duration::from_millis(250);
/// Cleanup waits this long for the relay to start. Partitions can run out even if Kafka is down.
const START_WITHIN: Duration = Duration::from_secs(10);
/// A table that a migration has locked must not delay the other tables for long.
const LOCK_TIMEOUT: &str = "SET lock_timeout = '500ms'";

/// The thread that cleans up all tables.
pub(crate) struct CleanupThread {
    last_pass: watch::Sender<bool>,
    /// This channel closes when the tables that have `after_publish` have made their last passes.
    end: mpsc::Receiver<()>,
}

impl CleanupThread {
    /// Starts the thread. It ends at shutdown, or when it finds that no table needs cleanup. A run that `is_brief`
    /// could end before the first pass, so its cleanup does not wait for the relay.
    pub(crate) fn start(
        outbox: &Outbox,
        status: &Arc<ProcessStatus>,
        shutdown: &Shutdown,
        is_brief: bool,
    ) -> Fallible<CleanupThread> {
        let (last_pass, is_last_pass) = watch::channel(false);
        let scheduler = CleanupScheduler {
            connector: Connector::new(&outbox.postgres)?,
            status: status.clone(),
            last_pass: Shutdown::when(is_last_pass),
        };
        let (running, end) = mpsc::channel(1);
        let outbox = outbox.clone();
        let mut shutdown = shutdown.clone();
        background::spawn("sweeper", move || async move {
            let tables = ScheduledTables::new(outbox, scheduler.status.clone(), scheduler.last_pass.clone(), running);
            tokio::select! {
                () = shutdown.asked() => {}
                () = scheduler.run(tables, if is_brief { Duration::ZERO } else { START_WITHIN }) => {}
            }
        })?;
        Ok(CleanupThread { last_pass, end })
    }

    /// Waits while `after_publish` handles the last published rows. It is used by `run --until-caught-up`.
    pub(crate) async fn finish(mut self) {
        let _ = self.last_pass.send(true);
        self.end.recv().await;
    }
}

/// Opens and closes the connection, and tells the tables when to make a pass.
struct CleanupScheduler {
    connector: Connector,
    status: Arc<ProcessStatus>,
    last_pass: Shutdown,
}

impl CleanupScheduler {
    async fn run(self, mut tables: ScheduledTables, start_within: Duration) {
        let began = Instant::now();
        while !tables.are_done() {
            let is_last_pass = self.last_pass.is_asked();
            if self.is_standby() {
                tables.on_replaced();
            }
            let is_starting = began.elapsed() < start_within && self.status.now().state == State::Starting;
            if !is_last_pass && (is_starting || !tables.are_due() || self.is_standby()) {
                let pause = if is_starting { STATE_CHECK_EVERY } else { PASS_EVERY };
                let _ = timeout(pause, self.last_pass.clone().asked()).await;
                continue;
            }
            if let Err(error) = self.serve(&mut tables).await {
                tables.on_failure(&error, is_last_pass);
            }
        }
    }

    fn is_standby(&self) -> bool {
        let status = self.status.now();
        status.state == State::Standby && status.shards.iter().all(|shard| shard.state == State::Standby)
    }

    /// Uses one connection, until it is no longer needed or fails.
    async fn serve(&self, tables: &mut ScheduledTables) -> Fallible {
        let shared = &SharedSession::new(self.connector.sql(APPLICATION_NAME).await?);
        query::within(query::to(&shared.session, "set", "lock_timeout").batch(LOCK_TIMEOUT)).await?;
        let (start, mut started) = mpsc::unbounded_channel::<Rc<ScheduledTable>>();
        let workers = stream::poll_fn(|context| started.poll_recv(context))
            .for_each_concurrent(None, |table| async move { table.worker.lock().await.run(shared, &table.call).await });
        tokio::select! {
            biased;
            () = workers => Ok(()),
            result = self.call_tables(shared, tables, |table| _ = start.send(table)) => result,
            error = watchdog::dead_connection(&self.connector, &shared.session, &shared.progress) => Err(error),
        }
    }

    /// Calls the tables every second. Returns when the connection should be closed.
    async fn call_tables(
        &self,
        shared: &SharedSession,
        tables: &mut ScheduledTables,
        start: impl Fn(Rc<ScheduledTable>),
    ) -> Fallible {
        let earlier_refusals = refusals();
        tables.started().for_each(&start);
        let mut turn = shared.turn().await;
        loop {
            tables.call(&shared.session, &start).await?;
            drop(turn);
            sleep(PASS_EVERY).await;
            if refusals() != earlier_refusals {
                let reason = "cleanup has released its connection, because a connection limit or a shutdown has refused the relay";
                let remedy = "unless Postgres is restarting, allow the relay's role more connections";
                return Err(Failure::new(FailureKind::Temporary, reason, remedy));
            }
            turn = shared.turn().await;
            if !tables.need_connection() || self.is_standby() && !self.last_pass.is_asked() {
                return Ok(());
            }
            if shared.session.is_closed() {
                return Err(Failure::new(FailureKind::Temporary, "the connection to Postgres was closed", ""));
            }
        }
    }
}

//! Releases scheduled events, on a connection of its own so that checkpoints never wait for it.
//!
//! Rows must be released only while this relay streams, because a first `setup` or an accepted gap skips whatever the
//! outbox has received before. The task therefore ends with the session.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Outbox, Settings};
use crate::database::catalog::TableFacts;
use crate::database::catalog::scheduled::{self, CatalogEntry, ScheduledTable};
use crate::database::state::checkpoint;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::features::scheduled::{APPLICATION_NAME, BATCH_PAUSE, WaitingRows};
use crate::postgres::query::within;
use crate::postgres::{Client, Connector, ErrorKind, QueryError, SqlSession};
use crate::status::{ScheduledStatus, State, Telemetry, WarningKind};

const RELEASE_EVERY: Duration = Duration::from_secs(1);
/// The interval at which the waiting rows are counted for the status.
const COUNT_EVERY: Duration = Duration::from_secs(5);
/// After this time, the connection is replaced. It allows for a batch of large payloads.
const RELEASE_WITHIN: Duration = Duration::from_secs(60);

/// Runs the releasing task while the outbox has a scheduled table. Dropping it ends the task.
pub(crate) struct Scheduler {
    connector: Connector,
    telemetry: Arc<Telemetry>,
    running: Option<RunningTask>,
    /// The search for an orphaned table is costly, so it is repeated only while it finds one.
    may_have_orphan: bool,
}

struct RunningTask {
    entry: CatalogEntry,
    table_name: String,
    handle: JoinHandle<()>,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

impl Scheduler {
    pub(crate) fn new(connector: Connector, telemetry: Arc<Telemetry>) -> Scheduler {
        Scheduler { connector, telemetry, running: None, may_have_orphan: true }
    }

    /// Looks the table up in the catalog, and starts, replaces or ends the task accordingly.
    pub(crate) async fn poll(
        &mut self,
        client: &Client,
        outbox: &Outbox,
        recorded: &TableFacts,
    ) -> Result<(), QueryError> {
        let outbox_oid = scheduled::streamed_outbox_oid(outbox, recorded);
        let Some(entry) = CatalogEntry::read(client, outbox_oid).await? else {
            if let Some(ended) = self.running.take() {
                tracing::warn!(
                    "scheduled events are no longer released, because {} or its outbox was dropped or renamed",
                    ended.table_name
                );
                self.may_have_orphan = true;
                self.telemetry.update(|status| status.scheduled = None);
            }
            return self.report_orphan(client).await;
        };
        if self.running.as_ref().is_some_and(|running| running.entry == entry) {
            return Ok(());
        }
        let Some(table) = ScheduledTable::find(client, outbox, outbox_oid).await? else { return Ok(()) };
        tracing::info!("releasing the scheduled events of {}", table.name);
        let table_name = table.name.clone();
        let task = ReleaseTask {
            connector: self.connector.clone(),
            telemetry: self.telemetry.clone(),
            settings: outbox.settings(),
            table,
        };
        self.running = Some(RunningTask { entry, table_name, handle: tokio::spawn(task.run()) });
        Ok(())
    }

    async fn report_orphan(&mut self, client: &Client) -> Result<(), QueryError> {
        if !self.may_have_orphan {
            return Ok(());
        }
        match scheduled::orphan(client).await? {
            Some(problem) => self.telemetry.warn(WarningKind::ScheduledRows, &problem),
            None => self.may_have_orphan = false,
        }
        Ok(())
    }
}

struct ReleaseTask {
    connector: Connector,
    telemetry: Arc<Telemetry>,
    settings: Arc<Settings>,
    table: ScheduledTable,
}

impl ReleaseTask {
    async fn run(self) {
        loop {
            match self.connect().await {
                Ok(session) => {
                    let mut count_at = Instant::now();
                    while let Some(pause) = self.release(&session).await {
                        if Instant::now() >= count_at {
                            self.count_rows(&session).await;
                            count_at = Instant::now() + COUNT_EVERY;
                        }
                        sleep(pause).await;
                    }
                }
                Err(problem) => self.warn(&problem),
            }
            sleep(RELEASE_EVERY).await;
        }
    }

    async fn connect(&self) -> Result<SqlSession, Diagnosis> {
        let connected = self.connector.sql(APPLICATION_NAME).await;
        let session = connected.map_err(|error| self.table.cannot_release(&error.text(), error.remedy()))?;
        // Postgres streams a transaction only once it is flushed, so an asynchronous commit would delay the events.
        let durable = within(checkpoint::make_durable(&session, self.settings.postgres.wait_until_visible)).await;
        durable.map_err(|error| self.table.failed_call(&error))?;
        Ok(session)
    }

    /// Releases one batch. Returns the pause before the next one, or `None` if the connection must be replaced.
    async fn release(&self, session: &SqlSession) -> Option<Duration> {
        if matches!(self.telemetry.status().state, State::Stopped | State::Draining) {
            return Some(RELEASE_EVERY);
        }
        let call = self.table.release(session, Some(&self.settings.postgres.slot));
        let Ok(result) = timeout(RELEASE_WITHIN, call).await else {
            let cause = format!("the call took longer than {} s", RELEASE_WITHIN.as_secs());
            let remedy = format!("see in pg_stat_activity what the connection {APPLICATION_NAME:?} is waiting for");
            self.warn(&self.table.cannot_release(&cause, remedy));
            return None;
        };
        match result {
            Ok(batch) => {
                if batch.leaves_late_row() {
                    self.warn(&self.table.late_row());
                }
                Some(if batch.was_full { BATCH_PAUSE } else { RELEASE_EVERY })
            }
            // A lost connection deserves a warning only if it cannot be replaced.
            Err(error) if session.is_closed() || error.kind() == Some(ErrorKind::ShuttingDown) => None,
            Err(error) => {
                self.warn(&self.table.failed_release(session, &error).await);
                Some(RELEASE_EVERY)
            }
        }
    }

    /// A failure is not reported, because it also affects the release.
    async fn count_rows(&self, session: &SqlSession) {
        let waiting = within(self.table.waiting_rows(session)).await.ok();
        self.telemetry.update(|status| status.scheduled = waiting.map(ScheduledStatus::from));
    }

    fn warn(&self, problem: &Diagnosis) {
        self.telemetry.warn(WarningKind::ScheduledRows, problem);
    }
}

impl From<WaitingRows> for ScheduledStatus {
    fn from(WaitingRows { count, is_lower_bound, next_at }: WaitingRows) -> ScheduledStatus {
        ScheduledStatus { events: count, is_lower_bound, next_at }
    }
}

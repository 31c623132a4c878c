//! Releases due events, on a connection of its own so that checkpoints never wait for it.
//!
//! Rows must be released only while this relay streams, because a first `setup` or an accepted gap skips whatever the
//! outbox has received before. The task therefore ends with the session.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::waiting::served_tables;
use super::{APPLICATION_NAME, BATCH_PAUSE, DueEvents, cannot_release, late_row, pause_after_batch};
use crate::config::{Outbox, Settings};
use crate::database::catalog::TableFacts;
use crate::database::catalog::scheduled::{self, CatalogEntry};
use crate::database::state::checkpoint;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::parking::waiting_rows;
use crate::postgres::query::within;
use crate::postgres::{Client, Connector, QueryError, SqlSession};
use crate::status::{State, Telemetry, WarningKind};
use crate::test_channel::{TimedJob, Work};

const RELEASE_EVERY: Duration = Duration::from_secs(1);
/// The interval at which the waiting rows are counted for the status.
const COUNT_EVERY: Duration = Duration::from_secs(5);
/// After this time, the connection is replaced. It allows for a batch of large payloads.
const RELEASE_WITHIN: Duration = Duration::from_secs(60);

/// Runs the releasing task while the outbox has a place in which events can wait. Dropping it ends the task.
pub(crate) struct Scheduler {
    connector: Connector,
    telemetry: Arc<Telemetry>,
    running: Option<RunningTask>,
    /// Whether `walpost.waiting_rows` exists, or `None` before the first poll.
    has_waiting_table: Option<bool>,
    /// The search for an orphaned table is costly, so it is repeated only while it finds one.
    may_have_orphan: bool,
}

/// The facts that a task depends on. It is replaced when they change.
#[derive(Default, PartialEq)]
struct TaskInputs {
    scheduled: Option<CatalogEntry>,
    /// The tables whose rows can wait.
    tables: Vec<u32>,
}

struct RunningTask {
    inputs: TaskInputs,
    scheduled_name: Option<String>,
    handle: JoinHandle<()>,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

impl Scheduler {
    pub(crate) fn new(connector: Connector, telemetry: Arc<Telemetry>) -> Scheduler {
        Scheduler { connector, telemetry, running: None, has_waiting_table: None, may_have_orphan: true }
    }

    /// Reads the catalog, and starts, replaces or ends the task accordingly.
    pub(crate) async fn poll(
        &mut self,
        client: &Client,
        outbox: &Outbox,
        recorded: &TableFacts,
    ) -> Result<(), QueryError> {
        let inputs = self.read_inputs(client, outbox, recorded).await?;
        if let Some(outdated) = self.running.take_if(|running| running.inputs != inputs) {
            self.telemetry.scheduled(None);
            if let (Some(name), None) = (&outdated.scheduled_name, &inputs.scheduled) {
                tracing::warn!(
                    "scheduled events are no longer released, because {name} or its outbox was dropped or renamed"
                );
                self.may_have_orphan = true;
            }
        }
        if inputs.scheduled.is_none() {
            self.report_orphan(client).await?;
        }
        if self.running.is_some() || inputs == TaskInputs::default() {
            return Ok(());
        }
        let Some(events) = DueEvents::find(client, outbox, recorded).await? else { return Ok(()) };
        let scheduled_name = events.scheduled.as_ref().map(|table| table.name.clone());
        if let Some(name) = &scheduled_name {
            tracing::info!("releasing the scheduled events of {name}");
        }
        // An earlier task may have failed only because it did not know of a migration. This one reports what still fails.
        self.telemetry.set_warning(WarningKind::ScheduledRows, None);
        let task = ReleaseTask {
            connector: self.connector.clone(),
            telemetry: self.telemetry.clone(),
            settings: outbox.settings(),
            events,
            rounds: TimedJob::new(Work::Scheduler),
            has_warned: false,
            burst_began: None,
        };
        self.running = Some(RunningTask { inputs, scheduled_name, handle: tokio::spawn(task.run()) });
        Ok(())
    }

    async fn read_inputs(
        &mut self,
        client: &Client,
        outbox: &Outbox,
        recorded: &TableFacts,
    ) -> Result<TaskInputs, QueryError> {
        let scheduled = CatalogEntry::read(client, scheduled::streamed_outbox_oid(outbox, recorded)).await?;
        // A relay with a due column does not start without the table, but a table with such a column can join later.
        let may_appear = self.has_waiting_table == Some(false) && outbox.kind().tables_can_change();
        if self.has_waiting_table.is_none() || may_appear {
            self.has_waiting_table = Some(waiting_rows::exists(client).await?);
        }
        let tables = if self.has_waiting_table == Some(true) { served_tables(outbox, recorded) } else { Vec::new() };
        Ok(TaskInputs { scheduled, tables })
    }

    async fn report_orphan(&mut self, client: &Client) -> Result<(), QueryError> {
        if !self.may_have_orphan {
            return Ok(());
        }
        let orphan = scheduled::orphan(client).await?;
        self.may_have_orphan = orphan.is_some();
        self.telemetry.set_warning(WarningKind::ScheduledRows, orphan);
        Ok(())
    }
}

struct ReleaseTask {
    connector: Connector,
    telemetry: Arc<Telemetry>,
    settings: Arc<Settings>,
    events: DueEvents,
    rounds: TimedJob,
    /// The warning about an orphaned table has the same kind, and is not this task's to end.
    has_warned: bool,
    /// The start of the current series of full batches.
    burst_began: Option<Instant>,
}

impl ReleaseTask {
    async fn run(mut self) {
        loop {
            match self.connect().await {
                Ok(session) => {
                    let mut count_at = Instant::now();
                    while let Some(pause) = self.release(&session).await {
                        if Instant::now() >= count_at {
                            // A failure is not reported, because it also affects the release.
                            self.telemetry.scheduled(within(self.events.count(&session)).await.ok());
                            count_at = Instant::now() + COUNT_EVERY;
                        }
                        let _ = timeout(pause, self.rounds.requested()).await;
                    }
                }
                Err(problem) => self.warn(&problem),
            }
            let _ = timeout(RELEASE_EVERY, self.rounds.requested()).await;
        }
    }

    fn cannot_release(&self, cause: &str, remedy: impl Into<String>) -> Diagnosis {
        cannot_release(self.events.scheduled.as_ref().map_or("the outbox", |table| &table.name), cause, remedy)
    }

    async fn connect(&self) -> Result<SqlSession, Diagnosis> {
        let connected = self.connector.sql(APPLICATION_NAME).await;
        let session = connected.map_err(|error| self.cannot_release(&error.text(), error.remedy()))?;
        // Postgres streams a transaction only once it is flushed, so an asynchronous commit would delay the events.
        let durable = within(checkpoint::make_durable(&session, self.settings.postgres.wait_until_visible)).await;
        durable.map_err(|error| self.cannot_release(&error.text(), "the rows wait until the cause is fixed"))?;
        Ok(session)
    }

    /// Releases one batch of each table. Returns the pause before the next round, or `None` if the connection must be
    /// replaced.
    async fn release(&mut self, session: &SqlSession) -> Option<Duration> {
        if matches!(self.telemetry.status().state, State::Stopped | State::Draining) {
            return Some(RELEASE_EVERY);
        }
        let mut problems = Vec::new();
        let Ok((pause, is_partial)) = timeout(RELEASE_WITHIN, self.release_batches(session, &mut problems)).await
        else {
            let cause = format!("the call took longer than {} s", RELEASE_WITHIN.as_secs());
            let remedy = format!("see in pg_stat_activity what the connection {APPLICATION_NAME:?} is waiting for");
            self.warn(&self.cannot_release(&cause, remedy));
            return None;
        };
        // A lost connection deserves a warning only if it cannot be replaced.
        if !problems.is_empty() && !matches!(timeout(RELEASE_WITHIN, session.batch_execute("")).await, Ok(Ok(()))) {
            return None;
        }
        if let Some(problem) = problems.first() {
            self.warn(problem);
        } else if self.has_warned && !is_partial {
            self.has_warned = false;
            self.telemetry.set_warning(WarningKind::ScheduledRows, None);
        }
        Some(pause)
    }

    /// Returns the pause before the next round, and whether this one has left out some work.
    async fn release_batches(&mut self, session: &SqlSession, problems: &mut Vec<Diagnosis>) -> (Duration, bool) {
        let slot = &*self.settings.postgres.slot;
        let began = Instant::now();
        let mut was_full = false;
        let mut is_partial = false;
        let mut pause = RELEASE_EVERY;
        if let Some(table) = &self.events.scheduled {
            match table.release(session, Some(slot)).await {
                Ok(batch) => {
                    problems.extend(batch.leaves_late_row().then(|| late_row(&table.name, "that table")));
                    was_full = batch.was_full;
                    // A failure is not reported, because it also affects the next release.
                    if !was_full && let Ok(next_in) = table.next_due_in(session, began, pause).await {
                        pause = next_in.clamp(BATCH_PAUSE, pause);
                    }
                }
                Err(error) => problems.push(table.failed_release(session, &error).await),
            }
        }
        if let Some(waiting) = &mut self.events.waiting {
            match waiting.follow(session, slot, &self.telemetry).await {
                Ok(round) => {
                    problems.extend(round.failures.into_iter().map(|failure| failure.diagnosis).chain(round.late_rows));
                    was_full |= round.was_full;
                    is_partial = round.is_partial;
                    pause = round.next_in.map_or(pause, |next_in| next_in.clamp(BATCH_PAUSE, pause));
                }
                Err(error) => problems.push(self.cannot_release(&error.text(), "run `walpost setup` as the owner")),
            }
        }
        self.burst_began = was_full.then_some(self.burst_began.unwrap_or(began));
        (self.burst_began.map_or(pause, |burst_began| pause_after_batch(burst_began, began)), is_partial)
    }

    fn warn(&mut self, problem: &Diagnosis) {
        self.has_warned = true;
        self.telemetry.warn(WarningKind::ScheduledRows, problem);
    }
}

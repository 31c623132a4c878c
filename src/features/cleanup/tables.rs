//! Keeps the set of tables that cleanup serves, and decides which of them make a pass.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, mpsc};
use tokio::time::Instant;

use super::turns::TableCall;
use super::worker::{RETRY_EVERY, TableWorker};
use crate::config::{AfterPublish, Outbox, Table};
use crate::database::catalog::RelationKind;
use crate::database::catalog::members::{self, SurveyedTable};
use crate::failure::{Failure, Fallible};
use crate::features::cleanup::by_receipts;
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::SqlSession;
use crate::shutdown::Shutdown;
use crate::status::ProcessStatus;
use crate::test_channel::{self, Work};

/// The intervals at which a list of tables is read, with and without settings for cleanup.
const SURVEY_EVERY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// From this number of tables on, an idle table needs a new inspection at each turn, so turns are less frequent.
const MANY: usize = 10;
const IDLE_TURN_EVERY: Duration = Duration::from_secs(6);

/// A table that has a worker. The worker is locked while a connection is open.
pub(super) struct ScheduledTable {
    pub worker: Mutex<TableWorker>,
    pub call: TableCall,
}

/// The tables of one relay.
pub(super) struct ScheduledTables {
    outbox: Outbox,
    status: Arc<ProcessStatus>,
    last_pass: Shutdown,
    /// This is held while a table with `after_publish` may still get a worker.
    running: Option<mpsc::Sender<()>>,
    has_cleanup: bool,
    /// The published tables of a list by OID, and the digest of their survey.
    listed: BTreeMap<u32, SurveyedTable>,
    digest: String,
    /// `None` if there is no list, or after its last survey.
    survey_at: Option<Instant>,
    /// The match of a pattern gets its worker only when it has work, so that a start does not inspect every table.
    started: BTreeMap<u32, Rc<ScheduledTable>>,
    /// The table that had the last idle turn, and the time of that turn.
    turn: (u32, Instant),
}

impl ScheduledTables {
    pub(super) fn new(
        outbox: Outbox,
        status: Arc<ProcessStatus>,
        last_pass: Shutdown,
        running: mpsc::Sender<()>,
    ) -> ScheduledTables {
        let modes = Vec::from_iter(outbox.tables().iter().flat_map(CleanupMode::asked_for));
        let only_table = outbox.only_table();
        let mut tables = ScheduledTables {
            running: modes.iter().any(|mode| mode.is_immediate()).then_some(running),
            has_cleanup: !modes.is_empty(),
            listed: BTreeMap::new(),
            digest: String::new(),
            survey_at: only_table.is_none().then(Instant::now),
            started: BTreeMap::new(),
            turn: (0, Instant::now()),
            outbox,
            status,
            last_pass,
        };
        if let Some(only) = only_table {
            tables.add(0, only);
            tables.running = None;
        }
        tables
    }

    fn add(&mut self, oid: u32, table: Table) -> Rc<ScheduledTable> {
        let worker = TableWorker::new(table, self.status.clone(), self.last_pass.clone(), self.running.clone());
        let table = Rc::new(ScheduledTable { worker: Mutex::new(worker), call: TableCall::default() });
        self.started.insert(oid, table.clone());
        table
    }

    pub(super) fn started(&self) -> impl Iterator<Item = Rc<ScheduledTable>> {
        self.started.values().cloned()
    }

    /// Returns the workers that have not ended. No connection may be open.
    pub(super) fn workers(&self) -> impl Iterator<Item = MutexGuard<'_, TableWorker>> {
        self.started.values().filter_map(|table| table.worker.try_lock().ok()).filter(|worker| !worker.is_done())
    }

    pub(super) fn are_done(&self) -> bool {
        self.survey_at.is_none() && self.workers().next().is_none()
    }

    pub(super) fn are_due(&self) -> bool {
        let is_survey_due = self.survey_at.is_some_and(|at| at <= Instant::now());
        is_survey_due || self.workers().any(|worker| worker.is_due()) || test_channel::is_settling(Work::Cleanup)
    }

    pub(super) fn need_connection(&self) -> bool {
        self.has_cleanup && self.survey_at.is_some() || self.started.values().any(|table| table.call.is_working.get())
    }

    pub(super) fn on_failure(&mut self, error: &Failure, is_last_pass: bool) {
        if self.has_cleanup && self.started.is_empty() {
            self.status.cleanup.set_failure(&self.outbox.main.name, Some(error.to_string()));
        }
        self.workers().for_each(|mut worker| worker.on_failure(error, is_last_pass));
        self.schedule_survey(RETRY_EVERY, is_last_pass);
    }

    /// Withdraws the reports of a standby, which cleans nothing up and so could never correct them.
    pub(super) fn on_replaced(&self) {
        self.status.cleanup.forget_failure(&self.outbox.main.name);
        self.workers().for_each(|worker| worker.on_replaced());
    }

    fn schedule_survey(&mut self, after: Duration, is_last_pass: bool) {
        self.survey_at = self.survey_at.filter(|_| !is_last_pass).map(|_| Instant::now() + after);
        self.running.take_if(|_| is_last_pass);
    }

    /// Calls the tables that have new receipts, and one other table in turn, so that idle tables cost no more together
    /// than a few do. It passes new workers to `start`.
    pub(super) async fn call(&mut self, session: &SqlSession, start: impl Fn(Rc<ScheduledTable>)) -> Fallible {
        let Some(survey_at) = self.survey_at else {
            self.started
                .values()
                .filter(|table| table.call.is_working.get())
                .for_each(|table| table.call.bell.notify_one());
            return Ok(());
        };
        let is_last_pass = self.last_pass.is_asked();
        let surveys = is_last_pass || survey_at <= Instant::now();
        if surveys {
            self.survey(session).await?;
        }
        for oid in self.with_work(session, surveys).await? {
            if let Some(table) = self.started.get(&oid) {
                table.call.bell.notify_one();
            } else if let Some(found @ SurveyedTable { entry: Some(entry), .. }) = self.listed.get(&oid) {
                let table = self.outbox.for_table(&Arc::new(self.outbox.list.table(*entry, oid, found.table_name())));
                start(self.add(oid, table));
            }
        }
        if surveys {
            self.schedule_survey(if self.has_cleanup { SURVEY_EVERY.0 } else { SURVEY_EVERY.1 }, is_last_pass);
        }
        Ok(())
    }

    async fn survey(&mut self, session: &SqlSession) -> Fallible {
        if self.started.is_empty() {
            self.status.cleanup.forget_failure(&self.outbox.main.name);
        }
        let Some((digest, found)) = members::survey(session, &self.outbox, &self.digest).await? else { return Ok(()) };
        let listed = BTreeMap::from_iter(
            found.into_iter().filter(|it| it.is_published && it.entry.is_some()).map(|it| (it.oid, it)),
        );
        self.started.retain(|oid, table| {
            let [was, now] = [&self.listed, &listed].map(|tables| tables.get(oid).map(SurveyedTable::table_name));
            if was != now {
                table.call.is_gone.set(true);
                table.call.bell.notify_one();
            }
            was == now
        });
        (self.listed, self.digest) = (listed, digest);
        Ok(())
    }

    async fn with_work(&mut self, session: &SqlSession, is_surveyed: bool) -> Fallible<Vec<u32>> {
        let list = &self.outbox.list;
        let (mut due, mut watched, mut in_turn) = (Vec::new(), Vec::new(), Vec::new());
        for (oid, table) in &self.listed {
            let entry = table.entry.unwrap_or(0);
            let settings = &list.entries()[entry].settings;
            let is_immediate = settings.after_publish != AfterPublish::Keep;
            let started = self.started.get(oid);
            let begins_at_once = !list.is_pattern(entry) || table.kind == RelationKind::Partitioned;
            if started.is_none() && begins_at_once {
                due.push(*oid);
            } else if is_immediate || started.is_none() && is_surveyed {
                watched.push(*oid);
            }
            if started.map_or(is_immediate || settings.prune.older_than.is_some(), |table| table.call.is_working.get())
            {
                in_turn.push(*oid);
            }
        }
        if !watched.is_empty() {
            due.extend(by_receipts::pending(session, self.outbox.postgres.outbox_name(), &watched).await?);
        }
        if self.turn.0 == 0 && in_turn.len() >= MANY {
            // The turns begin at an arbitrary table, so that a relay that restarts often still reaches all of them.
            self.turn.0 = in_turn[jiff::Timestamp::now().as_millisecond() as usize % in_turn.len()];
        }
        if (in_turn.len() < MANY || self.turn.1.elapsed() >= IDLE_TURN_EVERY)
            && let Some(next) = in_turn.iter().find(|oid| **oid > self.turn.0).or(in_turn.first())
        {
            self.turn = (*next, Instant::now());
            due.push(*next);
        }
        Ok(due)
    }
}

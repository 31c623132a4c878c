//! The database behind the real control worker. It has only effects and faults: a statement takes time, and its
//! connection can be lost before it runs or after it has committed.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Instant;
use walpost::config::AutoRecover;
use walpost::database::catalog::DatabaseIdentity;
use walpost::database::catalog::fingerprint::StoredFingerprint;
use walpost::database::catalog::lineage::Lineage;
use walpost::database::catalog::slot::SlotFacts;
use walpost::database::state::checkpoint::CheckpointOutcome;
use walpost::database::state::receipts::ReceiptQueue;
use walpost::diagnosis::Diagnosis;
use walpost::names::TableName;
use walpost::parking::messages::{ActionableMessage, ParkedSize, RetryBatchResults};
use walpost::parking::queues::{OrderingScope, ParkedMessage};
use walpost::parking::waiting_rows::WaitingRow;
use walpost::postgres::ErrorKind;
use walpost::status::State;
use walpost::stream::control::database::{
    Answer, CheckpointLost, ConnectionFailure, ControlDatabase, FingerprintChange, Observation, SynchronousStandbys,
    TableCheck,
};
use walpost::stream::control::{
    ControlConnection, ControlConnectionEvent, ControlConnectionRequest, ControlWorker, TableNews,
};
use walpost::units::Lsn;

use crate::log::RowId;
use crate::plan::{Fault, SeedPlan};
use crate::sql::SqlConnection;
use crate::visibility;
use crate::world::{PostgresStatus, SharedWorld, WorldState};

/// The simulated Postgres, as one session's control worker sees it.
#[derive(Clone)]
pub struct SimulatedControl {
    pub world: SharedWorld,
    pub relay: u32,
    pub holder: String,
    /// The server and the fingerprint with which the session began.
    pub streamed: DatabaseIdentity,
    pub fingerprint: String,
    pub epoch: i64,
    pub receipts: ReceiptQueue,
    /// Whether the note for automatic recoveries has been written.
    pub has_note: bool,
    /// A wrong count of the parked messages, which has yet to be reported.
    pub miscount: Option<String>,
}

impl SimulatedControl {
    pub fn start(self) -> ControlConnection {
        let connection = SqlConnection::open(&self.world);
        ControlConnection::over(move |from_session, to_session| async move {
            let (to_worker, requests) = unbounded_channel();
            let (events, from_worker) = unbounded_channel();
            let worker = ControlWorker::new(self.clone(), self.streamed.clone(), requests, events);
            let work = async {
                if AssertUnwindSafe(worker.run(connection)).catch_unwind().await.is_err() {
                    self.world.lock().violated("a control worker panics, because an invariant is broken");
                }
            };
            tokio::join!(work, self.pass_on((from_session, to_worker), (from_worker, to_session)));
        })
    }

    /// Passes the requests and the events on, and checks the answers about the publication. The questions about
    /// transactions have their own connection.
    async fn pass_on(
        &self,
        (mut requests, worker): (
            UnboundedReceiver<ControlConnectionRequest>,
            UnboundedSender<ControlConnectionRequest>,
        ),
        (mut events, session): (UnboundedReceiver<ControlConnectionEvent>, UnboundedSender<ControlConnectionEvent>),
    ) {
        let mut check_must_fail = false;
        loop {
            let request = tokio::select! {
                biased;
                event = events.recv() => {
                    let Some(event) = event else { return };
                    if check_must_fail && matches!(event, ControlConnectionEvent::PublicationUnchanged) {
                        self.world.lock().violated("a relay reads on although the publication had changed before its check");
                    }
                    let _ = session.send(event);
                    continue;
                }
                Some(request) = requests.recv() => request,
            };
            match request {
                ControlConnectionRequest::Ask(question) => {
                    let (world, session, timeline) = (self.world.clone(), session.clone(), self.streamed.timeline);
                    tokio::spawn(async move {
                        let answer = visibility::answer(&world, timeline, question).await;
                        let _ = session.send(ControlConnectionEvent::Transactions(answer));
                    });
                    continue;
                }
                ControlConnectionRequest::Checkpoint(_) => {
                    self.world.lock().postgres.asked_at.get_or_insert_with(Instant::now);
                }
                ControlConnectionRequest::CheckPublication => {
                    check_must_fail = self.world.lock().postgres.fingerprint() != self.fingerprint;
                }
                _ => {}
            }
            let _ = worker.send(request);
        }
    }

    /// Runs a statement. The connection may be lost before the statement runs, or after it commits but before the
    /// response arrives.
    async fn commit<T: Send + 'static>(
        &self,
        sql: &SqlConnection,
        work: impl FnOnce(&mut WorldState) -> T + Send + 'static,
    ) -> Answer<T> {
        let (lost, before) = {
            let mut state = self.world.lock();
            let rate = state.plan.rates.control_connection_lost;
            (state.happens(rate), state.rng.percent(50))
        };
        if lost && before {
            return Err(self.failure());
        }
        match sql.run(work).await {
            Some(answer) if !lost => Ok(answer),
            _ => Err(self.failure()),
        }
    }

    /// Runs a statement that takes no lock and no time.
    fn read<T>(&self, sql: &SqlConnection, work: impl FnOnce(&WorldState) -> T) -> Answer<T> {
        if sql.is_open() { Ok(work(&self.world.lock())) } else { Err(self.failure()) }
    }

    /// Checks that the relay counts every parked message, because it could otherwise exceed `parked.max_rows`. No request
    /// may be pending. The slow statement of an abandoned connection can add messages at any time.
    ///
    /// A session that has ended discards its events while it reserves the slot, and the next one counts for itself. A
    /// wrong count is therefore reported by the following check, which only a running session reaches.
    async fn check_parked_count(&mut self, sql: &SqlConnection) {
        if let Some(miscount) = self.miscount.take() {
            self.world.lock().violated(miscount);
        }
        let has_slow_statements = |plan: &SeedPlan| plan.has(Fault::BlockStatements) || *plan.sql_delay.end() > 100;
        if self.read(sql, |state| state.parked.is_empty() || has_slow_statements(&state.plan)).unwrap_or(true) {
            return;
        }
        // The session first handles the events that it has been sent.
        self.world.pass(Duration::from_millis(1)).await;
        let is_open = sql.is_open();
        let state = self.world.lock();
        let relay = &state.relays[self.relay as usize];
        let is_leader =
            state.postgres.checkpoint.as_ref().is_some_and(|row| row.holder == Some(self.holder.clone().into()));
        let status = relay.telemetry.status();
        let is_listening = status.state == State::Streaming && !relay.was_frozen && !state.plan.has(Fault::HangStream);
        let (counted, stored) = (status.parked.messages.unwrap_or(0), state.parked.size().messages);
        if is_open && is_leader && is_listening && counted < stored {
            self.miscount = Some(format!("relay {} counts only {counted} of {stored} parked messages", self.relay));
        }
    }

    fn failure(&self) -> ConnectionFailure {
        failure(*self.world.server.borrow())
    }
}

fn failure(server: PostgresStatus) -> ConnectionFailure {
    let (kind, text) = match server {
        PostgresStatus::Up => (ErrorKind::Other, "the connection was lost"),
        PostgresStatus::Stopping => (ErrorKind::ShuttingDown, "the database system is shutting down"),
        PostgresStatus::Down => (ErrorKind::Unreachable, "connection refused"),
    };
    ConnectionFailure { kind, text: text.to_owned() }
}

impl ControlDatabase for SimulatedControl {
    type Connection = SqlConnection;

    async fn connect(&self) -> Answer<SqlConnection> {
        let sql = SqlConnection::open(&self.world);
        if sql.is_open() { Ok(sql) } else { Err(self.failure()) }
    }

    async fn closed(sql: &mut SqlConnection) -> ConnectionFailure {
        failure(sql.closed().await)
    }

    async fn make_durable(&self, sql: &SqlConnection) -> Answer<()> {
        self.read(sql, |_| ())
    }

    async fn identity(&self, sql: &SqlConnection) -> Answer<DatabaseIdentity> {
        self.read(sql, WorldState::identity)
    }

    async fn position(&self, sql: &SqlConnection) -> Answer<Result<Option<Lsn>, CheckpointLost>> {
        self.commit(sql, |state| Ok(state.postgres.checkpoint.as_ref().map(|checkpoint| checkpoint.confirmed_lsn)))
            .await
    }

    async fn standbys(&self, sql: &SqlConnection) -> Answer<SynchronousStandbys> {
        let names = self.read(sql, |state| if state.plan.failover.is_synchronous { "standby" } else { "" })?;
        Ok(SynchronousStandbys { names: names.to_owned(), ..SynchronousStandbys::default() })
    }

    async fn receipts_filled(&self) {
        self.receipts.filled().await;
    }

    async fn write_settled(&mut self, sql: &SqlConnection) -> Answer<()> {
        let unsent = self.receipts.unsent_ids().len();
        self.write_status(sql).await?;
        if unsent > 0 {
            self.commit(sql, |_| ()).await?;
            self.receipts.on_unsent_written(unsent);
        }
        Ok(())
    }

    async fn write_checkpoint(&self, sql: &SqlConnection, lsn: Lsn) -> Answer<CheckpointOutcome> {
        let (epoch, timeline, unwritten) = (self.epoch, self.streamed.timeline, self.receipts.unsent_ids());
        let record = move |state: &mut WorldState| {
            let outcome = state.record(lsn, epoch);
            if outcome != CheckpointOutcome::Done {
                return outcome;
            }
            if timeline != Some(state.postgres.timeline) {
                state.violated(format!("{lsn} is recorded on a server that has another timeline than the stream"));
            }
            let mut rows = unwritten.iter().filter_map(|id| id.parse::<RowId>().ok());
            if let Some(row) = rows.find(|row| state.log.rows[*row].commit_lsn < lsn) {
                state.violated(format!("{lsn} is recorded, but cleanup cannot know that row {row} was not sent"));
            }
            outcome
        };
        self.commit(sql, record).await
    }

    async fn sign_off(&self, sql: &SqlConnection) -> Answer<()> {
        let (epoch, holder) = (self.epoch, self.holder.clone());
        self.commit(sql, move |state| _ = state.sign(epoch, &holder, false)).await
    }

    async fn reserve_slot(&self, sql: &SqlConnection) -> Answer<()> {
        self.commit(sql, |_| ()).await
    }

    /// No simulated value is large enough to be parked by reference.
    async fn objection_to_parking(&self, _: &SqlConnection, _: &[ParkedMessage]) -> Answer<Option<Diagnosis>> {
        Ok(None)
    }

    async fn park(
        &mut self,
        sql: &SqlConnection,
        messages: &[ParkedMessage],
    ) -> Answer<Result<(ParkedSize, Lsn), CheckpointLost>> {
        let messages: Vec<_> = messages.iter().cloned().map(Arc::new).collect();
        let (epoch, holder) = (self.epoch, self.holder.clone());
        let parked = self.commit(sql, move |state| state.park(&messages, epoch, &holder)).await?;
        Ok(parked.ok_or_else(|| CheckpointLost("the checkpoint has another holder".to_owned())))
    }

    async fn list(&self, _: &SqlConnection, _: &[WaitingRow]) -> Answer<Result<Lsn, Diagnosis>> {
        unreachable!("the simulated table has no due column")
    }

    async fn resolved(&mut self, sql: &SqlConnection, skipped_topics: &[String]) -> Answer<Vec<ActionableMessage>> {
        let skipped = skipped_topics.to_vec();
        let found = self.commit(sql, move |state| state.parked.work(&skipped)).await?;
        if !found.is_empty() {
            let what: Vec<_> = found.iter().map(|work| (&work.message_id, work.resolution)).collect();
            self.world.lock().note(|| format!("resolved parked messages: {what:?}"));
        }
        Ok(found)
    }

    async fn settle(
        &mut self,
        sql: &SqlConnection,
        outcome: &RetryBatchResults,
    ) -> Answer<(ParkedSize, Vec<OrderingScope>)> {
        let outcome = outcome.clone();
        self.commit(sql, move |state| state.settle(&outcome)).await
    }

    async fn parked_size(&self, sql: &SqlConnection) -> Answer<ParkedSize> {
        self.commit(sql, |state| state.parked.size()).await
    }

    async fn compare(&self, sql: &SqlConnection) -> Answer<(CheckpointOutcome, String)> {
        let is_changed = self.world.lock().postgres.fingerprint() != self.fingerprint;
        if is_changed && self.world.lock().rng.percent(50) {
            // The migration that changes the publication also makes the statement fail.
            return Err(self.failure());
        }
        let epoch = self.epoch;
        self.commit(sql, move |state| (state.compare(epoch), state.postgres.fingerprint())).await
    }

    async fn check_tables(&mut self, sql: &SqlConnection, _: String, checked_to: Lsn) -> Answer<TableCheck> {
        self.read(sql, |_| TableCheck::Current(TableNews { checked_to, change: None, problem: None }))
    }

    async fn check_without_connection(&self, server: &DatabaseIdentity, received: Lsn) -> bool {
        let is_unchanged = |state: &WorldState| {
            let is_streamed = server.timeline == Some(state.postgres.timeline) && state.log.end >= received;
            is_streamed && state.postgres.fingerprint() == self.fingerprint
        };
        self.read(&SqlConnection::open(&self.world), is_unchanged).unwrap_or(false)
    }

    async fn explain_change(&self, _: &SqlConnection, _: &StoredFingerprint, _: &str) -> FingerprintChange {
        FingerprintChange::MayOmitRows(Diagnosis::new(
            "the publication changed while rows were streamed",
            "check for missing rows",
        ))
    }

    /// The simulation never reverts a change, so the mark has no effect.
    async fn mark_changed(&self, sql: &SqlConnection, _: &StoredFingerprint) -> Answer<()> {
        self.commit(sql, |_| ()).await
    }

    async fn identify(&self, _: &SqlConnection, _: u32) -> Answer<Lineage> {
        unreachable!("the simulated publication has only the outbox")
    }

    async fn record_ancestor(&self, _: &SqlConnection, _: &TableName) -> Answer<Diagnosis> {
        unreachable!("the simulated publication has only the outbox")
    }

    async fn observe(&mut self, sql: &SqlConnection) -> Answer<Observation> {
        self.check_parked_count(sql).await;
        self.read(sql, |state| {
            // With so little space, an overdue checkpoint is soon bypassed.
            let safe_wal_size = state.streaming.is_some().then_some(2_000);
            let slot = Some(SlotFacts { safe_wal_size, ..state.slot() });
            Observation { slot, may_have_new_events: true, closes_at: None, estimated_rows: None, is_awaited: false }
        })
    }

    async fn write_status(&mut self, sql: &SqlConnection) -> Answer<()> {
        let needs_note = self.world.lock().plan.failover.auto_recover != AutoRecover::Never;
        if needs_note && !self.has_note {
            let epoch = self.epoch;
            self.commit(sql, move |state| state.write_streaming_note(epoch)).await?;
            self.has_note = true;
        }
        Ok(())
    }

    async fn shutdown_refusal(&mut self, sql: &SqlConnection) -> Answer<Option<String>> {
        self.read(sql, |_| None)
    }

    async fn poll_watches(&mut self, sql: &SqlConnection) -> Answer<()> {
        self.read(sql, |_| ())
    }
}

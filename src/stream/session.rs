//! The main loop of one replication connection, which reads rows, sends records, and confirms acknowledged positions.
//! The session only decides the order in which its components run.
//!
//! One task owns the stream and the tracker, so there is no lock. Nothing in the loop waits for Kafka or for SQL: both
//! answer through channels.
//!
//! In each iteration, the task first does the work that needs no waiting. It processes delivery reports, decodes up to
//! 512 buffered frames, and requests a checkpoint if one is due. The task then waits for the next event in a `select!`.
//! The order of priority is fixed: shutdown, status updates to Postgres, delivery reports, events from the
//! `ControlConnection`, timers, buffered frames, and finally the socket.
//!
//! `src/stream/session/pause.rs` lists the reasons for which the loop does not read from the stream, and
//! `src/stream/session/ending.rs` has everything that concerns its end.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::database::catalog::history::HistoryCheck;
use crate::parking::buffer::ParkingBuffer;
use crate::pgoutput::decoder::Decoder;
use crate::postgres::StreamError;
use crate::postgres::replication::protocol::StandbyStatusUpdate;
use crate::postgres::replication::stream::{Listening, Stream, Transport};
use crate::postgres::socket::Socket;
use crate::shutdown::Shutdown;
use crate::status::{Activity, Telemetry};
use crate::stream::checkpoint_tracker::CheckpointTracker;
use crate::stream::control::{
    ControlConnection, ControlConnectionEvent, ControlConnectionRequest, TransactionQuestion,
};
use crate::stream::fate::RowMapper;
use crate::stream::publisher::{Publisher, PublisherMode};
use crate::stream::session::protocol::PgoutputMode;
use crate::stream::session::read_coalescer::ReadCoalescer;
use crate::stream::session::read_state::ReadState;
use crate::stream::session::server_watch::ServerWatch;
use crate::test_channel::{self, TimedJob, Work};
use crate::units::Lsn;

mod events;
pub(crate) mod goal;
mod lifecycle;
pub(crate) mod metrics;
mod pause;
mod reading;
mod reporter;
mod reporting;
mod switching;
mod tables;
pub(crate) mod condition;
pub(crate) mod ending;
pub mod protocol;
pub mod read_coalescer;
mod read_state;
pub(crate) mod server_watch;
mod unread_events;

pub use ending::{DrainResult, SessionCarryover, SessionEnd};
pub use lifecycle::{SessionContext, SessionError, SessionStart};
use metrics::PublishMetricsRecorder;
use reporter::StateReporter;
pub(crate) use reporter::show_update_problem;
pub use reporter::{show_slot, slot_status};
pub(crate) use tables::Admission;
pub use tables::{KnownTables, RowKind, StreamMappings};

/// The working time after which the loop yields to the other tasks on its thread. Waiting does not count, because a yield
/// after every wake-up would cost three more system calls.
const YIELD_EVERY: Duration = Duration::from_millis(1);
/// A status update that is this late means that the loop itself did not run.
const SUSPENDED_AFTER: Duration = Duration::from_secs(5);

/// The publisher for rows from the replication stream.
pub(crate) type StreamPublisher<'a> = Publisher<'a, PublishMetricsRecorder<'a>>;

/// Runs the relay over one replication connection, until the connection fails or the relay has a reason to end it.
pub struct Session<'a, S = Socket> {
    telemetry: &'a Telemetry,
    shutdown: &'a mut Shutdown,
    stream: Stream<S>,
    protocol: PgoutputMode,
    control: ControlConnection,
    read_state: ReadState,
    history: HistoryCheck,
    coalescer: ReadCoalescer,
    decoder: Decoder,
    mapper: RowMapper,
    publisher: StreamPublisher<'a>,
    checkpoint_tracker: CheckpointTracker,
    checkpoints: TimedJob,
    server: ServerWatch,
    reporter: StateReporter,
    /// See [`SessionCarryover::fallback_until`].
    fallback_until: Option<Lsn>,
    /// The time at which a row of a backlog last arrived.
    late_at: Option<Instant>,
}

impl<'a, S: Transport> Session<'a, S> {
    pub fn new(context: SessionContext<'a>, start: SessionStart<S>) -> Session<'a, S> {
        let SessionContext { outbox, telemetry, sink, router, topics, shutdown, unreadable } = context;
        let SessionStart { epoch, confirmed, remembered, quiet_until, goal, .. } = start;
        sink.begin(confirmed..start.unpublished_from, start.clock_ahead_ms);
        let mode = PublisherMode::Session { epoch };
        let metrics = PublishMetricsRecorder::new(outbox, telemetry, topics);
        let mut publisher =
            Publisher::new(outbox, router, sink, mode, metrics, ParkingBuffer::new(start.queues), confirmed)
                .with_receipts(start.receipts)
                .with_topic_gate(start.topic_gate);
        publisher.await_deferred_topics();
        if start.parked_first {
            publisher.retry_before_reading();
        }
        let mut reporter = StateReporter::default();
        reporter.unreadable = unreadable.cloned();
        let mut read_state = ReadState { read_to: confirmed, remembered, quiet_until, goal, ..ReadState::default() };
        read_state.visibility.configure(outbox.postgres.wait_until_visible, start.has_synchronous_standbys);
        Session {
            telemetry,
            shutdown,
            coalescer: ReadCoalescer::new(start.stream.socket_kind(), Instant::now()),
            stream: start.stream,
            protocol: start.protocol,
            control: start.control,
            read_state,
            history: start.history,
            decoder: start.protocol.decoder(outbox),
            mapper: RowMapper::new(start.tables, mode.source()),
            publisher,
            checkpoint_tracker: CheckpointTracker::new(confirmed, Instant::now()),
            checkpoints: TimedJob::new(Work::Checkpoint),
            server: ServerWatch::default(),
            reporter,
            fallback_until: None,
            late_at: None,
        }
    }

    /// Streams until the session is over, and returns what the next session inherits. The handover confirms no
    /// further position.
    pub async fn run(mut self) -> (SessionEnd, SessionCarryover) {
        self.report_parked();
        let end = self.stream_rows().await.unwrap_or_else(SessionEnd::Failed);
        let carryover = self.hand_over(&end).await;
        (end, carryover)
    }

    async fn stream_rows(&mut self) -> Result<SessionEnd, SessionError> {
        let mut feedback = interval(self.publisher.outbox().feedback.interval);
        feedback.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut worked = Duration::ZERO;
        loop {
            if worked > YIELD_EVERY {
                // During a backlog something is always ready, and the control connection shares this thread.
                tokio::task::yield_now().await;
                worked = Duration::ZERO;
            }
            let now = Instant::now();
            let activity = self.run_iteration(now)?;
            if let Some(end) = self.finished(now) {
                return Ok(end);
            }
            let next_iteration = self.publisher.next_iteration(now);
            // Delivery reports may be deferred only if no record is waiting for one.
            let only_waits_for_rows = activity == Activity::WaitingForPostgres && next_iteration.is_none();
            let reports_at = if only_waits_for_rows { self.coalescer.reports_wait_until } else { None };
            let timers = [
                next_iteration,
                reports_at,
                self.coalescer.paused_until,
                self.coalescer.keepalives_wait_until,
                self.read_state.next_deadline(),
            ];
            let wake_at = timers.into_iter().flatten().min();
            let listening = self.listening(activity);
            self.stream.listen(listening);
            let waits_from = Instant::now();
            worked += waits_from - now;
            self.telemetry.metrics.spent(Activity::Work, waits_from - now);
            // In order of priority: a busy branch can delay only those below it.
            tokio::select! {
                biased;
                // A graceful stop has a deadline, so the request is handled as early as possible.
                () = self.shutdown.asked(), if !self.read_state.is_draining() => self.begin_draining(now, "asked to stop"),
                // Status updates keep the session alive even if Kafka is unavailable.
                due = feedback.tick() => self.send_feedback(due).await?,
                // Deliveries open the window and move the watermark, so they come before new rows.
                () = self.publisher.sink_mut().woken(), if reports_at.is_none() => {}
                event = self.control.event() => if let Some(end) = self.on_control(event).await? { return Ok(end) },
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
                () = std::future::ready(()), if activity == Activity::Work => {}
                read = self.stream.readable(), if listening != Listening::Off => {
                    self.coalescer.on_read(read?);
                    self.server.on_read();
                }
                () = test_channel::nudged() => {}
            }
            self.telemetry.metrics.spent(activity, waits_from.elapsed());
        }
    }

    /// Performs all work that needs no waiting, and returns what the loop does next.
    fn run_iteration(&mut self, now: Instant) -> Result<Activity, SessionError> {
        let was_running = self.publisher.stopped().is_none();
        self.read_state.expire(now);
        self.coalescer.expire(now);
        self.handle_deliveries(now);
        self.publisher.retry_parked(self.read_state.for_retries(), now);
        let activity = self.read_frames(now)?;
        if activity != Activity::Work && self.read_state.is_between_transactions() {
            self.publisher.sink_mut().on_input_idle(now);
        }
        self.send_requests(now);
        self.checkpoint(now);
        self.report_iteration(was_running, now);
        if let Some(reason) = self.publisher.sink().fault() {
            return Err(SessionError::Sink(reason.to_owned()));
        }
        Ok(activity)
    }

    fn handle_deliveries(&mut self, now: Instant) {
        self.publisher.handle_deliveries(now);
        if self.read_state.is_winding_down() {
            self.publisher.make_way_for_next_session(now);
        }
        self.report_deliveries();
    }

    /// The answers arrive in [`Session::on_control`].
    fn send_requests(&mut self, now: Instant) {
        if let Some((pause, committed)) = self.read_state.visibility.next_request(now) {
            self.control.request(ControlConnectionRequest::Ask(TransactionQuestion::Snapshot(pause, committed)));
        }
        while let Some(request) = self.publisher.poll_request() {
            self.control.request(ControlConnectionRequest::Parking(request));
        }
    }

    fn confirmable(&mut self) -> Lsn {
        self.publisher.confirmable(self.stream.received())
    }

    fn checkpoint(&mut self, now: Instant) {
        if self.publisher.take_rows_settled() {
            self.checkpoint_tracker.on_rows_settled();
        }
        let confirmable = self.confirmable();
        self.telemetry.set_stream_position(confirmable);
        debug_assert!(confirmable >= self.checkpoint_tracker.confirmed, "the watermark never moves back");
        debug_assert!(
            self.publisher.tracker().oldest_commit_lsn().is_none_or(|unsettled| confirmable <= unsettled),
            "the checkpoint is never ahead of an unsettled row"
        );
        // If the relay counts as a synchronous standby, confirming without a checkpoint would release commits that no
        // real standby has received.
        if !self.server.counts_us_as_standby {
            self.checkpoint_tracker.confirm_if_overdue(confirmable, now);
        }
        let ending = self.read_state.is_winding_down()
            || self.read_state.goal.awaits_checkpoint(self.checkpoint_tracker.confirmed, confirmable);
        let is_last = ending && self.publisher.tracker().is_idle();
        // After a stop, this may be the last checkpoint before the process is replaced.
        let urgent = is_last || self.publisher.stopped().is_some() || test_channel::is_settling(Work::Checkpoint);
        if self.checkpoint_tracker.begin_if_due(confirmable, urgent, now) {
            self.control.request(ControlConnectionRequest::Checkpoint(confirmable));
        }
    }

    async fn on_control(&mut self, event: ControlConnectionEvent) -> Result<Option<SessionEnd>, SessionError> {
        use ControlConnectionEvent as Event;
        let now = Instant::now();
        match event {
            Event::Checkpointed(lsn) => {
                self.checkpoint_tracker.on_recorded(lsn);
                self.telemetry.confirmed_at(now);
                self.send_status(false).await?;
                if lsn >= self.read_state.checked_to {
                    self.checkpoints.finish();
                }
            }
            Event::Parking(answer) => self.on_parking(answer, now),
            Event::Transactions(answer) => self.on_transactions(answer, now),
            Event::PublicationUnchanged => self.read_state.checking_since = None,
            Event::Tables(news) => self.on_tables(news),
            Event::Identified(oid, lineage) => self.on_identified(oid, lineage),
            Event::Observed(observation) => self.on_observed(*observation, now)?,
            Event::Synchronous(standbys) => self.on_standbys(standbys).await?,
            Event::Disconnected(error) => self.on_disconnected(error),
            Event::SlotReserved => {}
            Event::PublicationChanged(diagnosis) => return Ok(Some(SessionEnd::PublicationChanged(diagnosis))),
            Event::ServerStopping(text) => return Ok(Some(SessionEnd::ServerStopping(text))),
            Event::CheckpointLost(text) => return Err(SessionError::CheckpointLost(text)),
            Event::Outdated(text) => return Err(SessionError::Outdated(text)),
        }
        Ok(None)
    }

    async fn send_status(&mut self, reply_requested: bool) -> Result<(), StreamError> {
        debug_assert!(self.checkpoint_tracker.is_backed(), "only an overdue checkpoint is ever bypassed");
        let update = StandbyStatusUpdate::new(self.stream.received(), self.checkpoint_tracker.confirmed);
        let update = StandbyStatusUpdate { reply_requested, ..update };
        self.stream.send_status(&update).await?;
        if self.server.counts_us_as_standby {
            // The slot keeps the confirmed position, but Postgres stops counting the relay as a synchronous standby.
            self.stream.send_status(&update.without_flush()).await?;
        }
        Ok(())
    }

    async fn send_feedback(&mut self, due: Instant) -> Result<(), StreamError> {
        let now = Instant::now();
        if now - due >= SUSPENDED_AFTER {
            self.on_suspended(now - due, now);
        }
        self.read_state.expire(now);
        // The reply lets an idle slot advance, because it reports the position up to which the server had nothing to
        // send. It is not requested while reading is paused, because it would not be read.
        let reply_requested = self.publisher.tracker().is_idle() && self.may_read();
        self.send_status(reply_requested).await?;
        self.control.request(ControlConnectionRequest::Received(self.stream.received()));
        self.server.on_status_sent(reply_requested, now);
        self.report_state(now);
        Ok(())
    }
}

//! Publishes parked messages and discards them: those that `walpost parked retry` and `discard` have chosen, and those
//! that were deferred. They are published in queue order, between transactions, through the same window as all other
//! rows. This module performs no I/O, and asks its caller for what it needs from the database.
//!
//! ```text
//!          Find             on_found               Settle
//!   Idle ───────▶ Polling ───────────▶ Publishing ───────▶ WritingOutcome
//!    ▲               │ nothing found                             │ on_settled
//!    └───────────────┴───────────────────────────────────────────┘
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::kafka::{BlockedTopic, KafkaSink, Ticket};
use crate::message::router::Record;
use crate::parking::buffer::ParkingBuffer;
use crate::parking::messages::{ActionableMessage, ParkedAction, ParkedSize};
use crate::parking::queues::{OrderingScope, ParkedLimits, ParkedQueues};
use crate::parking::requests::ParkingRequest;
use crate::stream::publisher::TOPIC_PATIENCE;
use crate::stream::window::Window;
use crate::test_channel::{TimedJob, Work};
use crate::units::Lsn;

mod awaited;
mod batch;
mod record;

use awaited::AwaitedTopics;
use batch::{Added, RetryBatch};
pub(crate) use record::{CurrentTables, RetryRecords};

const POLL_EVERY: Duration = Duration::from_secs(1);
/// A full table is counted at this interval, because the slot's previous holder may have removed messages late.
const COUNT_EVERY: Duration = Duration::from_secs(10);

/// What the retries must know about the stream beside which they run.
#[derive(Clone, Copy)]
pub(crate) struct StreamState {
    pub is_between_transactions: bool,
    /// Whether the session is ending by its own choice, so that no round may begin.
    pub is_winding_down: bool,
    /// Whether requests of the slot's previous holder may still reach the same keys.
    pub awaits_previous_holder: bool,
    /// The position from which the stream continues, or None if nothing more will be read.
    pub continues_at: Option<Lsn>,
}

impl StreamState {
    /// The state for retries that run while no relay streams.
    pub(crate) const NO_STREAM: StreamState = StreamState {
        is_between_transactions: true,
        is_winding_down: false,
        awaits_previous_holder: false,
        continues_at: None,
    };
}

/// The rounds in which parked messages are retried, and the rules for when they take precedence over new rows.
///
/// In each iteration, the owner calls [`ParkedRetries::next_request`]. If that returns nothing, it sends each
/// [`ParkedRetries::next_record`] for which the window has space. It passes the answers to the requests to
/// [`ParkedRetries::on_found`] and [`ParkedRetries::on_settled`], and reports every delivery and rejection.
pub(super) struct ParkedRetries {
    limits: ParkedLimits,
    phase: RetryPhase,
    batch: RetryBatch,
    poll_at: Option<Instant>,
    polls: TimedJob,
    count_at: Option<Instant>,
    precedence: Precedence,
    awaited: AwaitedTopics,
    /// The deferred topics all of whose messages the current poll can find.
    fully_polled: BTreeSet<Arc<str>>,
}

/// The stage of a round of retries.
#[derive(PartialEq)]
enum RetryPhase {
    Idle,
    Polling,
    Publishing,
    WritingOutcome,
}

/// The facts that decide whether reading waits for the retries.
#[derive(Default)]
struct Precedence {
    /// No new transaction is read until a poll finds nothing to do.
    parked_first: bool,
    /// Whether this session has removed any message.
    has_made_space: bool,
    /// Whether the round includes the queue of a whole table.
    has_table: bool,
    /// Whether a deferred topic accepts records again, and its messages are being published.
    drains_topic: bool,
    /// How many more messages may be parked before the round ends, if the queues must shrink.
    allowance: i64,
}

impl ParkedRetries {
    pub(super) fn new(limits: ParkedLimits) -> ParkedRetries {
        ParkedRetries {
            limits,
            phase: RetryPhase::Idle,
            batch: RetryBatch::default(),
            poll_at: None,
            polls: TimedJob::new(Work::Retries),
            count_at: None,
            precedence: Precedence::default(),
            awaited: AwaitedTopics::default(),
            fully_polled: BTreeSet::new(),
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        matches!(self.phase, RetryPhase::Publishing | RetryPhase::WritingOutcome)
    }

    /// Returns whether parked messages are left that will be published once their topic accepts them.
    pub(super) fn has_deferred(&self, queues: &ParkedQueues) -> bool {
        !self.awaited.is_empty() || queues.deferred_topics().next().is_some()
    }

    /// Returns the topic for which parked messages have waited longest.
    pub(super) fn awaited_topic(&self, sink: &KafkaSink) -> Option<BlockedTopic> {
        self.awaited.oldest(sink)
    }

    /// Makes reading wait until no parked message is left to retry.
    pub(super) fn precede_reading(&mut self) {
        self.precedence.parked_first = true;
    }

    /// Whether reading must wait for the current round. It always must after [`ParkedRetries::precede_reading`].
    ///
    /// While the table is more than half full, or the messages of a whole table or topic are published, reading continues
    /// until it has parked half as many messages as the last round removed. The queues then shrink, and rows of other
    /// keys do not wait.
    pub(super) fn come_first(&self, parking: &ParkingBuffer, sink: &KafkaSink) -> bool {
        let precedence = &self.precedence;
        if parking.queues.is_empty() {
            return false;
        }
        if precedence.parked_first {
            return true;
        }
        if precedence.allowance > 0 {
            return false;
        }
        if precedence.drains_topic {
            return true;
        }
        let must_shrink = precedence.has_table || parking.is_fuller_than(50, self.limits);
        if self.phase == RetryPhase::Idle || !must_shrink {
            return false;
        }
        // Messages that wait for a topic cannot be removed, and must not stop the other topics.
        let polls_in_vain = self.phase == RetryPhase::Polling && self.awaited.skips_any();
        !polls_in_vain && sink.refusing_topics(TOPIC_PATIENCE).is_empty()
    }

    /// Advances the round, and returns what the caller must do for it. `is_stopped` says that the publisher has stopped.
    pub(super) fn next_request(
        &mut self,
        stream: StreamState,
        is_stopped: bool,
        window: &mut Window<'_>,
        parking: &ParkingBuffer,
        now: Instant,
    ) -> Option<ParkingRequest> {
        if is_stopped {
            // The sink would hold the retries indefinitely behind the row that stopped the relay.
            self.batch.withdraw(window, |_| true);
        }
        if stream.is_winding_down {
            self.batch.withdraw_waiting();
            // No further round begins, so reading must not wait for one.
            self.precedence.drains_topic = false;
            if self.awaited.skips_any() {
                self.precedence.parked_first = false;
            }
        }
        if parking.full && self.count_at.is_none_or(|at| now >= at) {
            self.count_at = Some(now + COUNT_EVERY);
            return Some(ParkingRequest::Count);
        }
        if self.phase == RetryPhase::Idle && self.polls.take_request() {
            self.poll_at = None;
        }
        if self.is_poll_due(stream, is_stopped, &parking.queues, now) {
            return Some(self.begin_poll(window.sink, parking, now));
        }
        if self.phase != RetryPhase::Publishing {
            return None;
        }
        let outcome = self.batch.take_outcome()?;
        self.phase = RetryPhase::WritingOutcome;
        Some(ParkingRequest::Settle(outcome))
    }

    fn is_poll_due(&self, stream: StreamState, is_stopped: bool, queues: &ParkedQueues, now: Instant) -> bool {
        let has_messages = !queues.is_empty() || self.has_deferred(queues);
        if !has_messages || self.phase != RetryPhase::Idle {
            return false;
        }
        if stream.is_winding_down || stream.awaits_previous_holder {
            return false;
        }
        // After a crash, Postgres resends rows that precede the deferred ones. Their duplicates must not come last.
        let expects_resent_rows = stream.continues_at.is_some_and(|lsn| queues.was_deferred_after(lsn));
        let reading_waits = is_stopped || self.precedence.parked_first || self.precedence.drains_topic;
        if expects_resent_rows && !reading_waits {
            return false;
        }
        self.poll_at.is_none_or(|at| now >= at)
    }

    fn begin_poll(&mut self, sink: &mut KafkaSink, parking: &ParkingBuffer, now: Instant) -> ParkingRequest {
        self.phase = RetryPhase::Polling;
        let skipped_topics = self.awaited.look_up(sink, now);
        self.fully_polled.clear();
        for topic in parking.queues.deferred_topics() {
            let is_in_table = !parking.has_uncommitted(topic);
            if (is_in_table && !self.awaited.skips(topic)) || injected_bug!(EndsADeferralEarly) {
                self.fully_polled.insert(topic.clone());
            }
        }
        ParkingRequest::Find { skipped_topics }
    }

    /// Begins a round with the result of a poll. Without `records`, messages can only be discarded. Returns the number of
    /// rows that the settings skip.
    pub(super) fn on_found(
        &mut self,
        mut messages: Vec<ActionableMessage>,
        mut records: Option<RetryRecords<'_>>,
        sink: &KafkaSink,
        parking: &mut ParkingBuffer,
        now: Instant,
    ) -> usize {
        self.poll_at = Some(now + POLL_EVERY);
        self.precedence.has_table = false;
        if messages.is_empty() {
            self.on_empty_poll(sink, parking);
            return 0;
        }
        self.phase = RetryPhase::Publishing;
        // If a topic was deferred during the poll, its new messages can precede those that the poll has found.
        messages.retain(|message| {
            let is_skipped = message.topic.as_deref().is_some_and(|topic| self.awaited.skips(topic));
            !is_skipped || message.resolution == ParkedAction::Discard
        });
        let mut failed_queues = Vec::new();
        let mut skipped_rows = 0;
        for message in messages {
            let queue = message.scope();
            if let Some(queue) = &queue {
                if injected_bug!(OpensAKeyEarly) {
                    parking.queues.open(queue);
                }
                // The queue of a whole table may grow as fast as it is emptied.
                self.precedence.has_table |= message.resolution == ParkedAction::Publish && queue.is_table();
                if failed_queues.contains(queue) {
                    continue;
                }
            }
            match self.batch.add(message, records.as_mut(), &parking.queues) {
                Added::Accepted => {}
                // It may have been the last message that waited for its topic.
                Added::Discarded => self.awaited.skip_nothing(),
                Added::Skipped => skipped_rows += 1,
                Added::Failed => failed_queues.extend(queue),
            }
        }
        skipped_rows
    }

    fn on_empty_poll(&mut self, sink: &KafkaSink, parking: &mut ParkingBuffer) {
        self.phase = RetryPhase::Idle;
        // None of their messages is left, so the new rows of these topics go straight to Kafka again.
        for topic in std::mem::take(&mut self.fully_polled) {
            parking.queues.end_deferral(&topic);
            tracing::info!(topic = &*topic, "no more events are waiting for the topic {topic:?}");
        }
        self.awaited.on_empty_poll();
        self.review_deferred_topics(&parking.queues, sink);
        // A session that began to make space would otherwise reach the limits again, and end at each test of the topic.
        let is_still_full = !self.precedence.has_made_space && parking.is_fuller_than(90, self.limits);
        let space_depends_on_topic = is_still_full && self.awaited.skips_any();
        if !space_depends_on_topic {
            self.precedence.parked_first = false;
        }
        if self.precedence.drains_topic {
            // Rows were deferred during the poll. Reading pauses, so that the next poll finds the last of them.
            self.precedence.allowance = 0;
            if parking.uncommitted() == 0 {
                self.poll_at = None;
            }
        }
    }

    /// Admits the next record to the window, which must have space. The caller sends it.
    pub(super) fn next_record(&mut self, window: &mut Window<'_>, queues: &ParkedQueues) -> Option<(Ticket, Record)> {
        self.batch.next_record(window, queues, &mut self.awaited)
    }

    /// Notes a delivery, and returns the time since which the record has waited if it was a parked one.
    pub(super) fn on_delivered(&mut self, ticket: Ticket) -> Option<std::time::SystemTime> {
        self.batch.on_delivered(ticket)
    }

    /// Notes a rejection, and returns whether the record was a parked one. The rest of its queue then stays in the
    /// table.
    pub(super) fn on_refused(&mut self, window: &mut Window<'_>, ticket: Ticket, reason: &str, error: &str) -> bool {
        self.batch.on_refused(window, ticket, reason, error)
    }

    /// Ends the round after its outcome has been committed.
    pub(super) fn on_settled(&mut self, removed: ParkedSize, queues: &ParkedQueues, sink: &KafkaSink, now: Instant) {
        self.phase = RetryPhase::Idle;
        self.precedence.allowance = i64::try_from(removed.messages / 2).unwrap_or(i64::MAX);
        self.precedence.has_made_space |= removed.messages > 0;
        // After any progress there may be more.
        self.poll_at = if removed.messages == 0 { Some(now + POLL_EVERY) } else { None };
        self.review_deferred_topics(queues, sink);
    }

    /// Notes that a message is about to be parked, with its topic if it is deferred.
    pub(super) fn on_parking(&mut self, deferred_topic: Option<&Arc<str>>) {
        self.precedence.allowance -= 1;
        if let Some(topic) = deferred_topic {
            self.fully_polled.remove(topic);
        }
    }

    /// Notes that parked messages have been committed, so that a poll can find them.
    pub(super) fn on_parked(&mut self) {
        if self.precedence.drains_topic {
            self.poll_at = None;
        }
    }

    /// Leaves the unsent retries in the table that must wait because a new record of `scope` is about to be parked.
    pub(super) fn withdraw_scope(&mut self, window: &mut Window<'_>, scope: &OrderingScope) {
        self.batch.withdraw_scope(window, scope);
    }

    /// Leaves the unsent retries for these topics in the table, until Kafka lists the topics again.
    pub(super) fn postpone(&mut self, window: &mut Window<'_>, topics: &BTreeSet<&str>) {
        if self.phase == RetryPhase::Publishing {
            self.batch.postpone(window, topics, &mut self.awaited);
        }
    }

    /// Makes the polls skip a deferred topic until Kafka lists it.
    pub(super) fn await_topic(&mut self, topic: Arc<str>) {
        self.awaited.skip(topic.clone(), topic);
    }

    /// Determines whether any deferred topic accepts records again.
    pub(super) fn review_deferred_topics(&mut self, queues: &ParkedQueues, sink: &KafkaSink) {
        let accepts = |topic: &Arc<str>| !self.awaited.skips(topic) && sink.blocked_topic(topic).is_none();
        self.precedence.drains_topic = queues.deferred_topics().any(accepts);
    }
}

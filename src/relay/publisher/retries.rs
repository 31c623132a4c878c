//! Carries out `walpost parked retry` and `discard`. Parked messages are published in queue order, between
//! transactions, through the same window as all other rows.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::Instant;

use super::{PublishObserver, Publisher};
use crate::kafka::Ticket;
use crate::message::outbox::{PoisonError, PoisonReason, QuotedBytes};
use crate::message::router::{Header, PositionToken, PublishOrSkip, Record, SkipReason};
use crate::relay::ack::ROW_OVERHEAD;
use crate::relay::condition::TOPIC_PATIENCE;
use crate::relay::control::ControlConnectionRequest;
use crate::relay::read_state::ReadState;
use crate::relay::session::KnownTables;
use crate::store::gaps;
use crate::store::parked::{ActionableMessage, ParkedAction, ParkedSize, RetryBatchResults};
use crate::store::parked_queues::{OrderingScope, ParkedRow, reroute};

const POLL_EVERY: Duration = Duration::from_secs(1);
/// A full table is counted at this interval, because the slot's previous holder may have removed messages late.
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// The value of the header `origin`.
const ORIGIN: &[u8] = b"parked";

/// The state of the current round of retries of parked messages.
#[derive(Default)]
pub(super) struct ParkedRetries {
    phase: RetryPhase,
    poll_at: Option<Instant>,
    count_at: Option<Instant>,
    /// The records that are not sent yet, in order, each with its id and queue.
    waiting: VecDeque<(i64, Option<OrderingScope>, Record)>,
    in_flight: BTreeMap<Ticket, (i64, Option<OrderingScope>)>,
    outcome: RetryBatchResults,
    /// No new transaction is read until a poll finds nothing to do.
    parked_first: bool,
    /// Whether this session has removed any message.
    has_made_space: bool,
    /// The round includes the queue of a whole table.
    has_table: bool,
    /// How many more messages may be parked before the round ends, if the queues must shrink.
    allowance: i64,
}

/// The stage of a round of retries.
#[derive(Default, PartialEq)]
enum RetryPhase {
    #[default]
    Idle,
    Polling,
    Publishing,
    WritingOutcome,
}

impl ParkedRetries {
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.phase, RetryPhase::Publishing | RetryPhase::WritingOutcome)
    }

    pub(super) fn on_parked(&mut self) {
        self.allowance -= 1;
    }

    pub(super) fn poll_now(&mut self) {
        self.poll_at = None;
    }

    /// Notes a delivery, and returns whether the record was a parked one.
    pub(super) fn on_delivered(&mut self, ticket: Ticket) -> bool {
        let Some((id, _)) = self.in_flight.remove(&ticket) else { return false };
        self.outcome.done.push(id);
        true
    }
}

impl<O: PublishObserver> Publisher<'_, O> {
    /// Whether reading must wait for the current round. It always must if the previous session hit the parking limits.
    ///
    /// While the table is more than half full, or the messages of a whole table or topic are published, reading continues
    /// until it has parked half as many messages as the last round removed. The queues then shrink, and rows of other
    /// keys do not wait.
    pub(crate) fn retries_come_first(&self) -> bool {
        let retries = &self.retries;
        if self.parking.queues.is_empty() {
            return false;
        }
        if retries.parked_first {
            return true;
        }
        if retries.allowance > 0 {
            return false;
        }
        if self.deferral.is_draining {
            return true;
        }
        let must_shrink = retries.has_table || self.is_parking_fuller_than(50);
        if retries.phase == RetryPhase::Idle || !must_shrink {
            return false;
        }
        // Messages that wait for a topic cannot be removed, and must not stop the other topics.
        let polls_in_vain = retries.phase == RetryPhase::Polling && self.deferral.skips_any();
        !polls_in_vain && self.sink.refusing_topics(TOPIC_PATIENCE).is_empty()
    }

    fn is_parking_fuller_than(&self, percent: u64) -> bool {
        let (queues, limits) = (&self.parking.queues, self.outbox.parked);
        queues.messages() * 100 > limits.max_rows.saturating_mul(percent)
            || queues.bytes() * 100 > limits.max_bytes.saturating_mul(percent)
    }

    /// Makes reading wait until no parked message is left to retry, because the previous session could not park more.
    pub(crate) fn retry_before_reading(&mut self) {
        self.retries.parked_first = true;
    }

    /// Advances the round. Returns what the control connection must do for it.
    pub(crate) fn retry_parked(&mut self, read_state: &ReadState, now: Instant) -> Option<ControlConnectionRequest> {
        if self.stopped.is_some() {
            // The sink would hold the retries indefinitely behind the row that stopped the relay.
            self.withdraw_retries(|_| true);
        }
        if read_state.is_winding_down() {
            self.retries.waiting.clear();
            // No further round begins, so reading must not wait for one.
            self.deferral.is_draining = false;
            if self.deferral.skips_any() {
                self.retries.parked_first = false;
            }
        }
        if self.parking.full && self.retries.count_at.is_none_or(|at| now >= at) {
            self.retries.count_at = Some(now + COUNT_EVERY);
            return Some(ControlConnectionRequest::CountParked);
        }
        if self.is_poll_due(read_state, now) {
            self.retries.phase = RetryPhase::Polling;
            return Some(ControlConnectionRequest::FindResolved { skipped_topics: self.topics_to_skip(now) });
        }
        let retries = &mut self.retries;
        if retries.phase == RetryPhase::Publishing && retries.waiting.is_empty() && retries.in_flight.is_empty() {
            retries.phase = RetryPhase::WritingOutcome;
            return Some(ControlConnectionRequest::Settle(std::mem::take(&mut retries.outcome)));
        }
        while read_state.next_row.is_none() && self.can_send() {
            let (id, queue, record) = self.retries.waiting.pop_front()?;
            self.send_retry(id, queue, record, now);
        }
        None
    }

    fn is_poll_due(&self, read_state: &ReadState, now: Instant) -> bool {
        let has_messages = !self.parking.queues.is_empty() || self.has_deferred();
        if !has_messages || self.retries.phase != RetryPhase::Idle || read_state.is_winding_down() {
            return false;
        }
        // Requests of the slot's previous holder may still reach the same keys.
        if read_state.quiet_until.is_some() {
            return false;
        }
        // After a crash, Postgres resends rows that precede the deferred ones. Their duplicates must not come last.
        let expects_resent_rows = self.retries_by_itself && self.parking.queues.was_deferred_after(read_state.read_to);
        let can_read = !self.retries.parked_first && self.stopped.is_none() && !read_state.is_at_goal();
        if expects_resent_rows && can_read && !self.deferral.is_draining {
            return false;
        }
        self.retries.poll_at.is_none_or(|at| now >= at)
    }

    fn send_retry(&mut self, id: i64, queue: Option<OrderingScope>, record: Record, now: Instant) {
        // A row from the queue of a whole table must not overtake a parked message of its own topic and key.
        if let Some(table) = queue.as_ref().filter(|queue| queue.is_table())
            && let Some(own) = OrderingScope::of(&record.topic, record.key.as_ref())
            && self.parking.queues.has(&own)
        {
            // If that message waits for its topic or is part of this round, the row just waits for a later one.
            if self.deferral.skips(&own.topic) {
                self.deferral.skip(table.topic.clone(), own.topic);
            } else if !self.retries.outcome.scopes.contains(&own) {
                let topic = &own.topic;
                let key = QuotedBytes(&own.key);
                let error = format!(
                    "a message of topic {topic:?} and key {key} is parked: publish or discard that message first"
                );
                self.retries.outcome.failed.push((id, PoisonReason::BadTable.as_str().to_owned(), error));
            }
            return self.withdraw_retries(|other| other == Some(table));
        }
        let bytes = record.value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD;
        let ticket = self.tracker.standalone(bytes, SystemTime::now());
        self.retries.in_flight.insert(ticket, (id, queue));
        self.send(ticket, record, now);
    }

    /// Begins a round with the result of a poll.
    pub(crate) fn on_resolved(&mut self, mut messages: Vec<ActionableMessage>, tables: &KnownTables, now: Instant) {
        self.retries.poll_at = Some(now + POLL_EVERY);
        self.retries.phase = if messages.is_empty() { RetryPhase::Idle } else { RetryPhase::Publishing };
        self.retries.has_table = false;
        if messages.is_empty() {
            self.on_nothing_to_retry();
        }
        // If a topic was deferred during the poll, its new messages can precede those that the poll has found.
        messages.retain(|message| {
            let is_skipped = message.topic.as_deref().is_some_and(|topic| self.deferral.skips(topic));
            !is_skipped || message.resolution == ParkedAction::Discard
        });
        let mut blocked = Vec::new();
        for message in messages {
            let id = message.id;
            let queue = message.scope();
            if let Some(queue) = &queue {
                if injected_bug!(OpensAKeyEarly) {
                    self.parking.queues.open(queue);
                }
                // The queue of a whole table may grow as fast as it is emptied.
                self.retries.has_table |= message.resolution == ParkedAction::Publish && queue.is_table();
                if blocked.contains(queue) {
                    continue;
                }
                if !self.retries.outcome.scopes.contains(queue) {
                    self.retries.outcome.scopes.push(queue.clone());
                }
            }
            if message.is_gap(gaps::CLOSED) {
                self.retries.outcome.done.push(id);
            } else if message.is_gap(gaps::OPEN) && message.resolution == ParkedAction::Publish {
                let error = "earlier rows must be read from the table first; run `walpost recover` with settings that \
                             name the table";
                self.retries.outcome.failed.push((id, gaps::OPEN.to_owned(), error.to_owned()));
                blocked.extend(queue);
            } else if message.resolution == ParkedAction::Discard {
                tracing::warn!(id, message_id = message.message_id, "a parked message was discarded, as requested");
                self.retries.outcome.done.push(id);
                self.retries.outcome.discarded.push(id);
                // It may have been the last message that waited for its topic.
                self.deferral.skip_nothing();
            } else if self.stopped.is_none() {
                match self.record_of(message, tables) {
                    Ok(Some(record)) => self.retries.waiting.push_back((id, queue, record)),
                    Ok(None) => {
                        self.observer.skipped();
                        self.retries.outcome.done.push(id);
                        self.retries.outcome.discarded.push(id);
                    }
                    Err(poison) => {
                        self.retries.outcome.failed.push((id, poison.reason.as_str().to_owned(), poison.sentence));
                        blocked.extend(queue);
                    }
                }
            }
        }
    }

    fn on_nothing_to_retry(&mut self) {
        self.on_empty_poll();
        // A session that began to make space would otherwise reach the limits again, and end at each test of the topic.
        let space_depends_on_topic =
            self.deferral.skips_any() && !self.retries.has_made_space && self.is_parking_fuller_than(90);
        if !space_depends_on_topic {
            self.retries.parked_first = false;
        }
        if self.deferral.is_draining {
            // Rows were deferred during the poll. Reading pauses, so that the next poll finds the last of them.
            self.retries.allowance = 0;
            if self.parking.uncommitted() == 0 {
                self.retries.poll_now();
            }
        }
    }

    /// Builds the record of a parked message. Returns `None` if the settings skip the row, and it was parked only
    /// because its whole table was blocked.
    fn record_of(&mut self, parked: ActionableMessage, tables: &KnownTables) -> Result<Option<Record>, PoisonError> {
        if let Some(why) = parked.missing {
            return Err(PoisonError::new(PoisonReason::ValueGone, why));
        }
        let with_table = parked.scope().is_some_and(|scope| scope.is_table());
        let token = parked.position.token(parked.epoch);
        let details = parked.row.as_ref().and_then(ParkedRow::details);
        let mut record = match (parked.row.as_ref().and_then(ParkedRow::columns), parked.topic) {
            (Some(columns), _) => {
                let (mut row, mapping) =
                    reroute::read(columns, tables.outbox(), self.router, |was| tables.called(was))?;
                for (index, text) in parked.large_columns {
                    row.set_text(index, &text);
                }
                match self.router.route(&mapping.message(&row)?, &row, token)? {
                    PublishOrSkip::Publish(record) => record,
                    PublishOrSkip::Skip(_) if with_table => return Ok(None),
                    PublishOrSkip::Skip(SkipReason::NullPayload) => {
                        let why = "the payload is NULL, and on_null_payload is \"skip\": discard the parked message \
                                   (walpost parked discard), or change the setting";
                        return Err(PoisonError::new(PoisonReason::NullPayload, why));
                    }
                }
            }
            (None, Some(topic)) => {
                let by_key = || self.router.partition_hash(parked.key.as_ref(), parked.message_id.as_bytes());
                let partition_hash = details.and_then(|details| details.partition_hash).unwrap_or_else(by_key);
                let mut headers = parked.headers;
                let name = &self.outbox.headers.token;
                // The message may have moved to a later epoch or to another slot since it was parked.
                for header in headers.iter_mut().filter(|header| !name.is_empty() && *header.name == **name) {
                    let text = header.value.as_deref().and_then(|text| str::from_utf8(text).ok());
                    if text.is_some_and(|text| text.parse::<PositionToken>().is_ok()) {
                        header.value = Some(token.to_bytes());
                    }
                }
                Record {
                    topic: topic.into(),
                    key: parked.key,
                    value: parked.value,
                    headers,
                    partition_hash,
                    timestamp: details.and_then(|details| details.timestamp),
                }
            }
            (None, None) => return Err(PoisonError::new(PoisonReason::BadTopic, "the parked message names no topic")),
        };
        let origin = &self.outbox.headers.origin;
        // Until the deferral of its topic has ended, no later record has overtaken a deferred one.
        let is_deferred = details.is_some_and(|details| details.deferred);
        let is_in_stream_order = is_deferred && self.parking.queues.defers(&record.topic, parked.position);
        if !origin.is_empty() && !is_in_stream_order {
            // A message that a recovery parked already has this header.
            record.headers.retain(|header| *header.name != **origin);
            record.headers.push(Header { name: origin.as_str().into(), value: Some(Bytes::from_static(ORIGIN)) });
        }
        Ok(Some(record))
    }

    /// Notes a rejection, and returns whether the record was a parked one. The rest of its queue then stays in the
    /// table.
    pub(super) fn on_retry_refused(&mut self, ticket: Ticket, reason: &str, error: &str) -> bool {
        let Some((id, queue)) = self.retries.in_flight.remove(&ticket) else { return false };
        self.abandon(ticket);
        self.retries.outcome.failed.push((id, reason.to_owned(), error.to_owned()));
        if queue.is_some() {
            self.withdraw_retries(|other| other == queue.as_ref());
        }
        true
    }

    /// Withdraws the unsent retries that must wait because a streamed record of `scope` is about to be parked. These
    /// are the retries of that scope's queue, and of each whole-table queue with a row in that scope.
    pub(super) fn withdraw_retries_to(&mut self, scope: &OrderingScope) {
        let records = self.unsent().filter(|(_, record)| scope.contains(record));
        let queues = records.filter_map(|(ticket, _)| self.retries.in_flight.get(&ticket)?.1.clone());
        let tables: Vec<_> = queues.filter(OrderingScope::is_table).collect();
        self.withdraw_retries(|queue| queue.is_some_and(|queue| queue == scope || tables.contains(queue)));
    }

    /// Leaves the unsent messages for these topics in the table, until Kafka lists the topics again.
    pub(super) fn postpone_retries(&mut self, topics: &BTreeSet<&str>) {
        if self.retries.phase != RetryPhase::Publishing {
            return;
        }
        let mut postponed = Vec::new();
        for (ticket, record) in self.unsent() {
            if topics.contains(&*record.topic)
                && let Some((_, queue)) = self.retries.in_flight.get(&ticket)
            {
                postponed.push((Some(ticket), queue.clone(), record.topic.clone()));
            }
        }
        self.retries.waiting.retain(|(_, queue, record)| {
            let is_refused = topics.contains(&*record.topic);
            if is_refused {
                postponed.push((None, queue.clone(), record.topic.clone()));
            }
            !is_refused
        });
        for (ticket, queue, topic) in postponed {
            if let Some(ticket) = ticket {
                self.retries.in_flight.remove(&ticket);
                self.abandon(ticket);
            }
            let parked_as = queue.map_or_else(|| topic.clone(), |queue| queue.topic);
            self.deferral.skip(parked_as, topic);
        }
    }

    /// Leaves the unsent messages of the `wanted` queues in the table.
    fn withdraw_retries(&mut self, wanted: impl Fn(Option<&OrderingScope>) -> bool) {
        self.retries.waiting.retain(|(_, queue, _)| !wanted(queue.as_ref()));
        let in_flight = &self.retries.in_flight;
        if in_flight.is_empty() {
            return;
        }
        let is_wanted = |ticket: &Ticket| in_flight.get(ticket).is_some_and(|(_, queue)| wanted(queue.as_ref()));
        for ticket in self.unsent().map(|(ticket, _)| ticket).filter(is_wanted).collect::<Vec<_>>() {
            self.retries.in_flight.remove(&ticket);
            self.abandon(ticket);
        }
    }

    /// Ends the round after its outcome has been committed.
    pub(crate) fn on_retries_settled(&mut self, removed: ParkedSize, empty: &[OrderingScope], now: Instant) {
        self.retries.phase = RetryPhase::Idle;
        self.retries.allowance = i64::try_from(removed.messages / 2).unwrap_or(i64::MAX);
        self.retries.has_made_space |= removed.messages > 0;
        // After any progress there may be more.
        self.retries.poll_at = (removed.messages == 0).then(|| now + POLL_EVERY);
        self.parking.on_removed(removed, empty);
        self.update_draining();
    }
}

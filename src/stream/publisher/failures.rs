//! `on_poison` and `on_route_error`: whether a message that cannot be sent is parked, becomes a dead letter, is
//! skipped, or stops the publisher.

use bytes::Bytes;
use tokio::time::Instant;

use super::{PublishObserver, Publisher, PublisherMode, RowSource};
use crate::config::{OnPoison, OnRouteError};
use crate::database::state::receipts::UnsentReason;
use crate::diagnosis::Diagnosis;
use crate::kafka::Ticket;
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::refusal::without_broker_text;
use crate::message::outbox::{Mapping, OutboxMessage, PoisonError, PoisonReason, row_json};
use crate::message::router::Record;
use crate::parking::queues::{ParkedLimits, ParkingCause};
use crate::pgoutput::Row;
use crate::stream::publisher::{TOPIC_PATIENCE, dead_letter};
use crate::units::StreamPosition;

/// The target of the debug lines that have the contents of skipped messages.
const SKIPPED: &str = "walpost::skipped";

/// A row that cannot be converted to a record, with the reason.
#[derive(Debug, thiserror::Error)]
#[error("a row cannot be published: {description}: {poison}")]
pub(crate) struct PoisonRow {
    description: String,
    poison: PoisonError,
    message_id: Option<Bytes>,
    message: Option<OutboxMessage>,
}

impl PoisonRow {
    pub(crate) fn unreadable(description: String, message_id: Option<Bytes>, poison: PoisonError) -> Box<PoisonRow> {
        Box::new(PoisonRow { description, poison, message_id, message: None })
    }

    pub(crate) fn unroutable(message: &OutboxMessage, poison: PoisonError) -> Box<PoisonRow> {
        let description = message.describe();
        let message_id = Some(message.message_id.clone());
        Box::new(PoisonRow { description, poison, message_id, message: Some(message.clone()) })
    }
}

impl<O: PublishObserver> Publisher<'_, O> {
    /// Returns the effective `on_poison`, which is `stop` if parking is configured but unavailable.
    pub(crate) fn policy(&self) -> OnPoison {
        match self.outbox.on_poison {
            OnPoison::Park if !self.parking.enabled => OnPoison::Stop,
            policy => policy,
        }
    }

    pub(super) fn describe(&self, record: &Record) -> String {
        record.describe(self.router.message_id(record).as_deref())
    }

    pub(super) fn on_poison(
        &mut self,
        row: &Row,
        mapping: &Mapping,
        position: StreamPosition,
        bad: &PoisonRow,
        now: Instant,
    ) {
        let PoisonRow { description, poison, message_id, message } = bad;
        let reason = poison.reason.as_str();
        let token = self.mode.token_text(position);
        self.observer.failed(reason);
        // Nothing is wrong with such a row, so it is kept for the operator's decision instead of being given up.
        let is_undecided = matches!(poison.reason, PoisonReason::UndecidedColumn | PoisonReason::UndecidedTime);
        let policy = match self.policy() {
            OnPoison::Skip | OnPoison::DeadLetter if is_undecided && self.parking.enabled => OnPoison::Park,
            policy => policy,
        };
        match (policy, self.mode.source()) {
            (OnPoison::Park, _) => {
                // A row that is not a valid message still blocks later rows with its key.
                let message = message.clone().unwrap_or_else(|| mapping.readable(row));
                // A future row holds up no other, so it gets no topic, and thus no queue.
                let is_future = poison.reason == PoisonReason::UndecidedTime;
                let topic = if is_future { None } else { self.router.topic(&message, row).ok() };
                let queue = (topic, self.router.key(&message, row));
                let state = ParkingCause::because(reason, &poison.sentence);
                self.park_row((row, Some(mapping)), position, message_id.as_deref(), queue, state, description);
            }
            (OnPoison::DeadLetter, source) => {
                tracing::error!(
                    reason,
                    token,
                    "sent a row that cannot be published to the dead-letter topic: {description}: {poison}"
                );
                let record = match source {
                    RowSource::Stream { epoch } => {
                        self.router.bare_record(row, message.as_ref(), position.token(epoch))
                    }
                    RowSource::Table(origin) => self.router.bare_record_from_table(row, message.as_ref(), origin),
                };
                let ticket = self.window.admit(row, position);
                let identity = self.window.receipts.withdraw(ticket);
                self.window.receipts.record_unsent(message_id.as_deref(), identity, UnsentReason::DeadLetter);
                self.send(ticket, dead_letter::of(self.outbox, record, reason, &poison.sentence), now);
                self.observer.dead_lettered();
            }
            (OnPoison::Skip, _) => {
                tracing::error!(
                    reason,
                    token,
                    "skipped a row that cannot be published, because on_poison is \"skip\": {description}: {poison}"
                );
                tracing::debug!(target: SKIPPED, token, row = row_json(row), "the skipped row: {description}");
                let identity = self.window.receipts.identity(row);
                self.window.receipts.record_unsent(message_id.as_deref(), identity, UnsentReason::Skipped);
                self.observer.skipped();
            }
            (OnPoison::Stop, RowSource::Stream { epoch }) => self.stop(Diagnosis::new(
                format!("a row cannot be published: {description} (token {}): {poison}", position.token(epoch)),
                "the WAL holds the row as it was written, so updating it in the table changes nothing: change the \
                 setting that the reason names and restart walpost; or insert a corrected row, stop walpost, skip \
                 this row with WALPOST_ON_POISON=skip walpost run --until-caught-up, and start it again as before",
            )),
            (OnPoison::Stop, RowSource::Table(_)) => self.stop(Diagnosis::new(
                format!("a row cannot be published: {description}: {}", poison.sentence_for_table()),
                "correct the row in the table, or change the setting that the reason names; or skip the row by \
                 running this command with WALPOST_ON_POISON=skip",
            )),
        }
    }

    /// Applies `on_poison` to a record that the broker will never store as it is.
    pub(super) fn on_refused(&mut self, ticket: Ticket, reason: &'static str, error: &str, record: Record) {
        self.observer.failed(reason);
        if self.retries.on_refused(&mut self.window, ticket, reason, error) {
            return;
        }
        let description = self.describe(&record);
        let cause = without_broker_text(error);
        tracing::debug!("Kafka refuses a message: {description}: {error}");
        let message_id = self.router.message_id(&record);
        match self.policy() {
            OnPoison::Park => {
                if !self.park_refused(ticket, reason, error) {
                    self.window.sink.freeze(ticket);
                    self.stop_full(&description);
                }
            }
            OnPoison::DeadLetter if *record.topic != *self.outbox.dead_letter_topic() => {
                tracing::error!(
                    reason,
                    "sent a message that Kafka refuses to the dead-letter topic: {description}: {cause}"
                );
                self.observer.withdrawn(&record.topic);
                self.observer.dead_lettered();
                let identity = self.window.receipts.withdraw(ticket);
                self.window.receipts.record_unsent(message_id.as_deref(), identity, UnsentReason::DeadLetter);
                self.window.sink.replace(ticket, dead_letter::of(self.outbox, record, reason, error));
            }
            OnPoison::Skip => {
                tracing::error!(
                    reason,
                    topic = &*record.topic,
                    "skipped a message that Kafka refuses, because on_poison is \"skip\": {description}: {cause}"
                );
                tracing::debug!(target: SKIPPED, record = record.to_json(), "the skipped message: {description}");
                let identity = self.window.receipts.withdraw(ticket);
                self.window.abandon(ticket);
                self.window.receipts.record_unsent(message_id.as_deref(), identity, UnsentReason::Skipped);
                self.observer.withdrawn(&record.topic);
                self.observer.skipped();
                self.rows_settled = true;
            }
            // This includes a dead letter that is itself rejected.
            OnPoison::Stop | OnPoison::DeadLetter => {
                self.window.sink.freeze(ticket);
                let fix = if reason == PoisonReason::TooLarge.as_str() {
                    let bytes = record.value.as_ref().map_or(0, |value| value.len() as u64);
                    let (advice, command) = AdminCommands::new(self.outbox).raise_limit(&record.topic, bytes);
                    format!("{advice} ({command})")
                } else {
                    "configure the topic to accept the message".to_owned()
                };
                let skip = match self.mode.source() {
                    RowSource::Stream { .. } => "restart it with on_poison = \"skip\"",
                    RowSource::Table(_) => "run this with WALPOST_ON_POISON=skip",
                };
                let remedy = format!("{fix} and {}, or {skip} to omit the message", self.mode.restart());
                self.stop(Diagnosis::new(format!("Kafka refuses a message: {description}: {cause}"), remedy));
            }
        }
    }

    pub(super) fn apply_on_route_error(&mut self, now: Instant) {
        let policy = self.outbox.on_route_error;
        if self.stopped.is_some() {
            return;
        }
        // Only a refusal counts: unreachable brokers are not the topic's fault.
        let refused = self.window.sink.refusing_topics(TOPIC_PATIENCE);
        let Some(blocked) = refused.first() else { return };
        let topic = &blocked.topic;
        let problem = &blocked.problem;
        if policy == OnRouteError::Wait {
            match self.mode {
                PublisherMode::Session { .. } | PublisherMode::Table(_) => {
                    self.make_way_for_other_topics(&refused, now)
                }
                // The records keep waiting if they do not fit.
                PublisherMode::CopiedSlot { .. } | PublisherMode::Recovery(_) => _ = self.park_topics(&refused),
            }
        } else if policy == OnRouteError::Stop || !self.parking.enabled {
            self.window.sink.freeze_all();
            let cause = match policy {
                OnRouteError::Stop => "on_route_error is \"stop\"",
                _ => "this command cannot park messages",
            };
            self.stop(blocked.diagnosis_with(&format!("then {}, because {cause}", self.mode.restart())));
        } else if !self.park_topics(&refused) && !self.park_topics(&refused[..1]) {
            self.window.sink.freeze_all();
            self.stop_full(&format!("a row for the topic {topic:?}, which does not accept records: {problem}"));
        }
    }

    /// Stops accepting rows. If this is called more than once, the first cause is reported.
    pub(super) fn stop(&mut self, cause: Diagnosis) {
        self.stopped.get_or_insert(cause);
    }

    pub(super) fn stop_full(&mut self, row: &str) {
        self.parking.full = true;
        let ParkedLimits { max_rows, max_bytes } = self.outbox.parked;
        let remedy = match self.mode.source() {
            RowSource::Stream { .. } => {
                "and retry or discard them (walpost parked retry, walpost parked discard), or raise the limits and \
                 restart walpost; the relay resumes automatically as soon as there is space"
            }
            RowSource::Table(_) => {
                "and retry or discard them (walpost parked retry, walpost parked discard), or raise parked.max_rows and \
                 parked.max_bytes"
            }
        };
        let mut remedy = format!("list the parked messages (walpost parked list), {remedy}");
        if let Some(topic) = self.parking.queues.deferred_topics().next().or(self.parking.refusing_topic.as_ref()) {
            remedy = format!(
                "create the topic {topic:?} or let it accept records, because parked messages are waiting for it; \
                 otherwise, {remedy}"
            );
        }
        self.stop(Diagnosis::new(
            format!(
                "no more messages can be parked (parked.max_rows {max_rows}, parked.max_bytes {max_bytes}); the next \
                 message is {row}"
            ),
            remedy,
        ));
    }
}

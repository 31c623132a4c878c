//! The messages of one round of retries, from the poll that has found them to the outcome that is stored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::SystemTime;

use super::awaited::AwaitedTopics;
use super::record::Retry;
use super::record::RetryRecords;
use crate::kafka::Ticket;
use crate::message::outbox::{PoisonReason, QuotedBytes};
use crate::message::router::Record;
use crate::parking::gaps;
use crate::parking::messages::{ActionableMessage, ParkedAction, RetryBatchResults};
use crate::parking::queues::{OrderingScope, ParkedQueues};
use crate::stream::window::Window;

/// A message is first waiting, then in flight, and then part of the outcome. One that is withdrawn on the way stays in
/// the table unchanged, and a later poll finds it again.
#[derive(Default)]
pub(super) struct RetryBatch {
    /// The records that are not sent yet, in order.
    waiting: VecDeque<(RetriedMessage, Record)>,
    in_flight: BTreeMap<Ticket, RetriedMessage>,
    outcome: RetryBatchResults,
}

struct RetriedMessage {
    id: i64,
    /// A message without a key belongs to no queue.
    queue: Option<OrderingScope>,
    waiting_since: SystemTime,
}

/// What [`RetryBatch::add`] has done with a message.
#[derive(PartialEq, Eq)]
pub(super) enum Added {
    /// The message will be published, or needs no record.
    Accepted,
    Discarded,
    /// The settings skip its row.
    Skipped,
    /// It cannot be published, so the rest of its queue must stay in the table.
    Failed,
}

impl RetryBatch {
    /// Adds a message that a poll has found. Without `records`, it can only be discarded.
    pub(super) fn add(
        &mut self,
        message: ActionableMessage,
        records: Option<&mut RetryRecords<'_>>,
        queues: &ParkedQueues,
    ) -> Added {
        let id = message.id;
        let queue = message.scope();
        if let Some(queue) = queue.as_ref().filter(|queue| !self.outcome.scopes.contains(queue)) {
            self.outcome.scopes.push(queue.clone());
        }
        if message.is_gap(gaps::CLOSED) {
            self.outcome.done.push(id);
            return Added::Accepted;
        }
        if message.resolution == ParkedAction::Discard {
            tracing::warn!(id, message_id = message.message_id, "a parked message was discarded, as requested");
            self.discard(id);
            return Added::Discarded;
        }
        if message.is_gap(gaps::OPEN) {
            let error = "earlier rows must be read from the table first; run `walpost recover` with settings that name \
                         the table";
            self.fail(id, gaps::OPEN, error);
            return Added::Failed;
        }
        let Some(records) = records else { return Added::Accepted };
        let waiting_since = message.waiting_since();
        match records.build(message, queues) {
            Ok(Retry::Publish(record)) => {
                self.waiting.push_back((RetriedMessage { id, queue, waiting_since }, record));
                Added::Accepted
            }
            Ok(Retry::List(row)) => {
                self.outcome.done.push(id);
                self.outcome.waiting.push((id, row));
                Added::Accepted
            }
            Ok(Retry::Skip) => {
                self.discard(id);
                Added::Skipped
            }
            Err(poison) => {
                self.fail(id, poison.reason.as_str(), &poison.sentence);
                Added::Failed
            }
        }
    }

    fn discard(&mut self, id: i64) {
        self.outcome.done.push(id);
        self.outcome.discarded.push(id);
    }

    fn fail(&mut self, id: i64, reason: &str, error: &str) {
        self.outcome.failed.push((id, reason.to_owned(), error.to_owned()));
    }

    /// Returns the outcome, once no message is waiting or in flight.
    pub(super) fn take_outcome(&mut self) -> Option<RetryBatchResults> {
        let is_complete = self.waiting.is_empty() && self.in_flight.is_empty();
        if is_complete { Some(std::mem::take(&mut self.outcome)) } else { None }
    }

    /// Admits the next record to the window, which must have space. The caller sends it.
    pub(super) fn next_record(
        &mut self,
        window: &mut Window<'_>,
        queues: &ParkedQueues,
        awaited: &mut AwaitedTopics,
    ) -> Option<(Ticket, Record)> {
        loop {
            let (message, record) = self.waiting.pop_front()?;
            // A row from the queue of a whole table must not overtake a parked message of its own topic and key.
            if let Some(table) = message.queue.as_ref().filter(|queue| queue.is_table())
                && let Some(own) = OrderingScope::of(&record.topic, record.key.as_ref())
                && queues.has(&own)
            {
                // If that message waits for its topic or is part of this round, the row just waits for a later one.
                if awaited.skips(&own.topic) {
                    awaited.skip(table.topic.clone(), own.topic);
                } else if !self.outcome.scopes.contains(&own) {
                    let topic = &own.topic;
                    let key = QuotedBytes(&own.key);
                    let error = format!(
                        "a message of topic {topic:?} and key {key} is parked: publish or discard that message first"
                    );
                    self.fail(message.id, PoisonReason::BadTable.as_str(), &error);
                }
                self.withdraw(window, |other| other == Some(table));
                continue;
            }
            let ticket = window.admit_retry(&record);
            self.in_flight.insert(ticket, message);
            return Some((ticket, record));
        }
    }

    /// Notes a delivery. If the record was one of this batch, this returns the time since which it has waited.
    pub(super) fn on_delivered(&mut self, ticket: Ticket) -> Option<SystemTime> {
        let message = self.in_flight.remove(&ticket)?;
        self.outcome.done.push(message.id);
        Some(message.waiting_since)
    }

    /// Notes a rejection, and returns whether the record was one of this batch. The rest of its queue is withdrawn.
    pub(super) fn on_refused(&mut self, window: &mut Window<'_>, ticket: Ticket, reason: &str, error: &str) -> bool {
        let Some(RetriedMessage { id, queue, .. }) = self.in_flight.remove(&ticket) else { return false };
        window.abandon(ticket);
        self.fail(id, reason, error);
        if queue.is_some() {
            self.withdraw(window, |other| other == queue.as_ref());
        }
        true
    }

    /// Withdraws the messages that have no ticket yet.
    pub(super) fn withdraw_waiting(&mut self) {
        self.waiting.clear();
    }

    /// Withdraws the unsent messages of the `wanted` queues.
    pub(super) fn withdraw(&mut self, window: &mut Window<'_>, wanted: impl Fn(Option<&OrderingScope>) -> bool) {
        self.waiting.retain(|(message, _)| !wanted(message.queue.as_ref()));
        if self.in_flight.is_empty() {
            return;
        }
        let is_wanted = |ticket: &Ticket| self.in_flight.get(ticket).is_some_and(|sent| wanted(sent.queue.as_ref()));
        let tickets: Vec<Ticket> = window.unsent().map(|(ticket, _)| ticket).filter(is_wanted).collect();
        for ticket in tickets {
            self.in_flight.remove(&ticket);
            window.abandon(ticket);
        }
    }

    /// Withdraws the unsent messages of the queue `scope`, and of each whole-table queue with a row in that scope.
    pub(super) fn withdraw_scope(&mut self, window: &mut Window<'_>, scope: &OrderingScope) {
        let records = window.unsent().filter(|(_, record)| scope.contains(record));
        let queues = records.filter_map(|(ticket, _)| self.in_flight.get(&ticket)?.queue.clone());
        let tables: Vec<OrderingScope> = queues.filter(OrderingScope::is_table).collect();
        self.withdraw(window, |queue| queue.is_some_and(|queue| queue == scope || tables.contains(queue)));
    }

    /// Withdraws the unsent messages for these topics, and adds the topics to those that are awaited.
    pub(super) fn postpone(&mut self, window: &mut Window<'_>, topics: &BTreeSet<&str>, awaited: &mut AwaitedTopics) {
        let mut skip = |message: &RetriedMessage, record: &Record| {
            let parked_as = message.queue.as_ref().map_or(&record.topic, |queue| &queue.topic);
            awaited.skip(parked_as.clone(), record.topic.clone());
        };
        let mut tickets = Vec::new();
        for (ticket, record) in window.unsent().filter(|(_, record)| topics.contains(&*record.topic)) {
            let Some(message) = self.in_flight.remove(&ticket) else { continue };
            if injected_bug!(DeletesAPostponedMessage) {
                self.outcome.done.push(message.id);
            }
            skip(&message, record);
            tickets.push(ticket);
        }
        for ticket in tickets {
            window.abandon(ticket);
        }
        self.waiting.retain(|(message, record)| {
            let is_refused = topics.contains(&*record.topic);
            if is_refused {
                skip(message, record);
            }
            !is_refused
        });
    }
}

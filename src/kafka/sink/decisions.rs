//! The relay's decisions about held records: it can take them back, replace them, or stop at one of them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::SinkPhase;
use super::held::HoldQueueId;
use super::pending::PendingRecord;
use crate::kafka::client::wire_size;
use crate::kafka::{BlockedTopic, KafkaSink, Ticket, TopicIndex};
use crate::message::router::Record;

impl KafkaSink {
    /// Skips a ticket whose message is not published.
    pub fn pass(&mut self, ticket: Ticket) {
        self.pending.push(ticket.0, PendingRecord::new(TopicIndex(0), 0, 0, Instant::now()));
        self.pending.settle(ticket.0);
    }

    /// Removes a held record, which then counts as settled.
    pub fn take(&mut self, ticket: Ticket) -> Option<Record> {
        self.pending.undecided.remove(&ticket.0);
        self.pending.settle(ticket.0);
        let (topic, record) = self.pending.held.remove(ticket.0)?;
        if !self.pending.held.has(HoldQueueId::Topic(topic)) {
            self.topics.on_unused(topic);
        }
        Some(record)
    }

    /// Returns the topics for which records wait, and which the cluster has rejected for at least `patience`.
    pub fn refusing_topics(&self, patience: Duration) -> Vec<BlockedTopic> {
        if matches!(self.mode, SinkPhase::Draining { .. }) { Vec::new() } else { self.topics.refusing(patience) }
    }

    /// Returns the problem of a topic that has not stored a record since it failed.
    pub fn blocked_topic(&self, name: &str) -> Option<BlockedTopic> {
        self.topics.problem_of(name)
    }

    /// Returns whether the cluster lists the topic. If not, this asks again when the topic's back-off has ended.
    pub fn look_up_topic(&mut self, name: &Arc<str>, now: Instant) -> bool {
        let topic = self.topics.id(name);
        self.topics.look_up(topic, now, &*self.client)
    }

    /// Returns whether the sink has this record, and its topic has stored another one and has not failed since.
    pub fn has_working_topic(&mut self, ticket: Ticket) -> bool {
        self.pending.get_mut(ticket.0).is_some_and(|entry| self.topics.is_working(entry.topic))
    }

    /// Returns a poison record, or a record that waits to be produced.
    pub fn held(&self, ticket: Ticket) -> Option<&Record> {
        self.pending.held.get(ticket.0)
    }

    pub fn all_held(&self) -> impl Iterator<Item = (Ticket, &Record)> {
        self.pending.held.iter().map(|(ticket, record)| (Ticket(ticket), record))
    }

    /// Whether a record before `ticket` with this topic and key hash is in flight or held.
    pub fn waits_before(&mut self, ticket: Ticket, topic: &Arc<str>, partition_hash: u32) -> bool {
        let key = (self.topics.id(topic), partition_hash);
        self.pending.unsettled_before(ticket.0).any(|entry| (entry.topic, entry.partition_hash) == key)
    }

    /// Publishes another record instead of a rejected one.
    pub fn replace(&mut self, ticket: Ticket, record: Record) {
        self.pending.undecided.remove(&ticket.0);
        let topic = self.topics.id(&record.topic);
        if let Some(entry) = self.pending.get_mut(ticket.0) {
            (entry.topic, entry.bytes, entry.partition_hash) = (topic, wire_size(&record), record.partition_hash);
            entry.timestamp = record.timestamp;
        }
        self.pending.held.push(HoldQueueId::Main, ticket.0, topic, record);
    }

    /// Stops at a poison record: only earlier records are still delivered.
    pub fn freeze(&mut self, ticket: Ticket) {
        self.pending.undecided.remove(&ticket.0);
        self.pending.freeze(ticket.0);
    }

    /// Stops producing altogether.
    pub fn freeze_all(&mut self) {
        self.pending.freeze(0);
    }

    /// Whether the sink is frozen, and everything before the frozen record has been delivered.
    pub fn only_frozen_left(&self) -> bool {
        let reached = |frozen| self.pending.unsettled_before(frozen).next().is_none();
        self.pending.is_idle() && self.pending.frozen_at().is_some_and(reached)
    }
}

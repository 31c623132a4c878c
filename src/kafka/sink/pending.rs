//! Tracks the records that the sink has accepted and not yet settled. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroI64;
use std::time::SystemTime;

use tokio::time::Instant;

use super::held::HeldRecords;
use crate::kafka::mailbox::FailedReport;
use crate::kafka::{Delivery, Ticket, TopicIndex};

/// The unsettled records, by ticket. Each of them is in flight, in `failed`, or in `held`.
#[derive(Default)]
pub(crate) struct PendingRecords {
    /// The entries from `first_ticket` on, without gaps. The first one is never settled.
    entries: VecDeque<PendingRecord>,
    first_ticket: usize,
    in_flight: usize,
    /// Nothing from this ticket on is produced any more.
    frozen_at: Option<usize>,
    pub held: HeldRecords,
    /// The reports that arrived during a drain. They are boxed, so that each is freed when its record moves to `held`.
    #[expect(clippy::vec_box, reason = "see above")]
    pub failed: Vec<Box<FailedReport>>,
    /// The poison records on which the relay has not decided yet.
    pub undecided: BTreeSet<usize>,
    /// The records that were found in their topics. The next iteration reports them.
    pub duplicates: Vec<Ticket>,
}

/// What the sink keeps of a record while a producer has the only copy.
#[derive(Clone, Copy)]
pub(crate) struct PendingRecord {
    pub topic: TopicIndex,
    pub partition: u32,
    pub partition_hash: u32,
    pub timestamp: Option<NonZeroI64>,
    /// The commit time of a streamed row.
    pub committed: Option<SystemTime>,
    pub bytes: usize,
    /// The time at which the record was handed to a producer, or began to wait for its partition.
    pub sent_at: Instant,
    state: RecordState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordState {
    Unsent,
    /// The record has waited for its partition, which counts as part of its publish latency.
    Queued,
    /// The producer of this generation has the record.
    InFlight(u32),
    /// The record was delivered, or the relay has taken it back.
    Settled,
}

impl PendingRecord {
    pub(crate) fn new(topic: TopicIndex, partition_hash: u32, bytes: usize, now: Instant) -> PendingRecord {
        let state = RecordState::Unsent;
        PendingRecord {
            topic,
            partition: 0,
            partition_hash,
            timestamp: None,
            committed: None,
            bytes,
            sent_at: now,
            state,
        }
    }

    pub(crate) fn with_times(self, timestamp: Option<NonZeroI64>, committed: Option<SystemTime>) -> PendingRecord {
        PendingRecord { timestamp, committed, ..self }
    }

    /// Returns the generation of the producer that has the record.
    pub(crate) fn generation(&self) -> Option<u32> {
        if let RecordState::InFlight(generation) = self.state { Some(generation) } else { None }
    }

    pub(crate) fn delivery(&self, ticket: usize, at: Instant) -> Delivery {
        let publish_latency = at.saturating_duration_since(self.sent_at);
        Delivery::Delivered { ticket: Ticket(ticket), topic: self.topic, bytes: self.bytes, publish_latency, at }
    }
}

impl PendingRecords {
    pub(crate) fn push(&mut self, ticket: usize, entry: PendingRecord) {
        if self.entries.is_empty() {
            self.first_ticket = ticket;
        }
        debug_assert_eq!(ticket, self.first_ticket + self.entries.len(), "tickets have no gaps");
        self.entries.push_back(entry);
    }

    pub(crate) fn get_mut(&mut self, ticket: usize) -> Option<&mut PendingRecord> {
        self.entries.get_mut(ticket.checked_sub(self.first_ticket)?)
    }

    pub(crate) fn committed(&self, ticket: usize) -> Option<SystemTime> {
        self.entries.get(ticket.checked_sub(self.first_ticket)?)?.committed
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &PendingRecord)> {
        (self.first_ticket..).zip(&self.entries)
    }

    pub(crate) fn in_flight(&self) -> impl Iterator<Item = (usize, &PendingRecord)> {
        self.iter().filter(|(_, entry)| matches!(entry.state, RecordState::InFlight(_))).take(self.in_flight)
    }

    #[cfg(test)]
    pub(crate) fn in_flight_count(&self) -> usize {
        self.in_flight
    }

    /// Returns when the oldest record of each producer was sent.
    pub(crate) fn oldest_by_generation(&self) -> BTreeMap<u32, Instant> {
        let mut oldest = BTreeMap::new();
        for entry in &self.entries {
            if let Some(generation) = entry.generation() {
                oldest.entry(generation).or_insert(entry.sent_at);
            }
        }
        oldest
    }

    /// Whether the producer of this generation still owes a report.
    pub(crate) fn is_in_flight_with(&self, generation: u32) -> bool {
        self.entries.iter().any(|entry| entry.state == RecordState::InFlight(generation))
    }

    /// Whether every record is settled.
    /// Returns the number of records from the oldest unsettled one on.
    pub(crate) fn span(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether no record is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    pub(crate) fn on_produced(&mut self, ticket: usize, partition: u32, generation: u32, now: Instant) {
        self.in_flight += 1;
        if let Some(entry) = self.get_mut(ticket) {
            if entry.state != RecordState::Queued {
                entry.sent_at = now;
            }
            entry.state = RecordState::InFlight(generation);
            entry.partition = partition;
        }
    }

    /// Notes that the record waits for acknowledgements of other records before it can be sent.
    pub(crate) fn on_queued(&mut self, ticket: usize, now: Instant) {
        if let Some(entry) = self.get_mut(ticket)
            && entry.state == RecordState::Unsent
        {
            entry.state = RecordState::Queued;
            entry.sent_at = now;
        }
    }

    /// Notes that the record is no longer in flight. Returns `None` if the report is from an earlier producer.
    pub(crate) fn on_report(&mut self, ticket: usize, generation: u32) -> Option<PendingRecord> {
        let entry = self.get_mut(ticket)?;
        if entry.state != RecordState::InFlight(generation) {
            return None;
        }
        entry.state = RecordState::Unsent;
        let entry = *entry;
        self.in_flight -= 1;
        Some(entry)
    }

    pub(crate) fn settle(&mut self, ticket: usize) {
        if let Some(entry) = self.get_mut(ticket) {
            entry.state = RecordState::Settled;
        }
        while self.entries.pop_front_if(|entry| entry.state == RecordState::Settled).is_some() {
            self.first_ticket += 1;
        }
    }

    /// Whether a later record of the same partition is already settled.
    pub(crate) fn was_overtaken(&self, ticket: usize) -> bool {
        let Some(index) = ticket.checked_sub(self.first_ticket) else { return false };
        let mut later = self.entries.iter().skip(index);
        let own = later.next().map(|own| (own.topic, own.partition));
        later.any(|entry| entry.state == RecordState::Settled && Some((entry.topic, entry.partition)) == own)
    }

    pub(crate) fn unsettled_before(&self, ticket: usize) -> impl Iterator<Item = &PendingRecord> {
        self.entries
            .iter()
            .take(ticket.saturating_sub(self.first_ticket))
            .filter(|entry| entry.state != RecordState::Settled)
    }

    pub(crate) fn freeze(&mut self, ticket: usize) {
        self.frozen_at = Some(self.frozen_at.map_or(ticket, |earlier| earlier.min(ticket)));
    }

    pub(crate) fn frozen_at(&self) -> Option<usize> {
        self.frozen_at
    }
}

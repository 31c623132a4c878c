//! Tracks the in-flight rows of a relay session from outside the relay.

use std::collections::BTreeMap;

use rdkafka::error::RDKafkaErrorCode as Code;

use crate::log::RowId;

/// The rows that a relay session has in flight, by ticket, as inferred from its traffic to Kafka. The simulation uses
/// it to check that the relay respects `window.messages`.
#[derive(Default)]
pub struct InFlightRowsSeenByKafka {
    open: BTreeMap<usize, RowId>,
    newest: usize,
}

impl InFlightRowsSeenByKafka {
    pub fn fed(&mut self, ticket: usize, row: RowId) {
        self.open.insert(ticket, row);
        self.newest = self.newest.max(ticket);
    }

    pub fn settled(&mut self, ticket: usize) {
        self.open.remove(&ticket);
    }

    /// Removes a row that can be settled without a delivery report, because it was parked or found by the read-back.
    pub fn elsewhere(&mut self, row: RowId) {
        self.open.retain(|_, other| *other != row);
    }

    /// Removes a row that was rejected as a possible poison row, because the relay may skip it.
    pub fn failed(&mut self, ticket: usize, code: Code) {
        if matches!(code, Code::MessageSizeTooLarge | Code::InvalidRecord) {
            self.open.remove(&ticket);
        }
    }

    /// Returns the number of tickets from the oldest undelivered row to the newest row.
    pub fn width(&self) -> usize {
        self.open.first_key_value().map_or(0, |(oldest, _)| self.newest - oldest + 1)
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}

//! The interface through which a publisher reports what has become of each row.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::kafka::{KafkaSink, Ticket, TopicIndex};
use crate::message::router::Record;
use crate::parking::queues::ParkingCause;

/// Counts the outcomes of rows, in the metrics for the stream and in the command's report for a table.
pub(crate) trait PublishObserver {
    fn sent(&mut self, _: Ticket, _: &Record) {}
    fn delivered(&mut self, record: DeliveredRecord, sink: &KafkaSink);
    /// A record that was sent will not reach this topic after all.
    fn withdrawn(&mut self, _topic: &Arc<str>) {}
    fn failed(&mut self, _reason: &'static str) {}
    fn skipped(&mut self);
    /// A streamed row is no event.
    fn ignored(&mut self, _kind: &'static str) {}
    fn parked(&mut self, _: &ParkingCause) {}
    fn committed_as_parked(&mut self, _messages: u64) {}
    fn dead_lettered(&mut self) {}
}

/// A record that Kafka has acknowledged.
pub(crate) struct DeliveredRecord {
    pub ticket: Ticket,
    pub topic: TopicIndex,
    pub bytes: usize,
    pub publish_latency: Duration,
    /// The time since the broker acknowledged the record.
    pub age: Duration,
    /// For a parked message, this may be the time at which it was parked.
    pub commit_time: Option<SystemTime>,
}

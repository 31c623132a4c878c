//! The only state that Kafka's threads share with the relay's loop. The threads add results and wake the loop, which
//! takes all of them at once.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::kafka::metadata::MetadataWorkerReply;
use crate::kafka::reading::read_back::TailResponse;
use crate::message::router::Record;

/// Reports that arrive within this time get the same timestamp, so that the metrics can count them together.
const SAME_TIME: Duration = Duration::from_micros(100);

/// Carries delivery reports, metadata and errors from Kafka's threads to the sink.
#[derive(Default)]
pub struct Mailbox {
    inbox: Mutex<MailboxContents>,
    woken: Notify,
}

/// Everything that has arrived since the last [`Mailbox::take`].
#[derive(Default)]
pub struct MailboxContents {
    pub delivered: Vec<DeliveredReport>,
    pub failed: Vec<FailedReport>,
    /// The generations whose producers have closed, after all their reports.
    pub dropped: Vec<u32>,
    pub metadata: Vec<MetadataWorkerReply>,
    pub tails: Vec<TailResponse>,
    /// The latest connection error. It has a remedy if it concerns the login.
    pub error: Option<Diagnosis>,
    /// The latest connection that a broker has closed although it was in use.
    pub disconnect: Option<String>,
    /// The latest error of each broker, by its id. This includes the errors after which a producer retries by itself.
    pub broker_errors: BTreeMap<i32, Diagnosis>,
    /// The longest delay that a broker has imposed because of a quota. It is zero if the broker rejected records
    /// instead.
    pub throttle: Option<Duration>,
    /// The sum of all such delays.
    pub throttle_sum: Duration,
    pub all_brokers_down: bool,
    notified: bool,
}

impl MailboxContents {
    pub(super) fn add_throttle(&mut self, delay: Duration) {
        self.throttle = self.throttle.max(Some(delay));
        self.throttle_sum += delay;
    }
}

impl Mailbox {
    fn lock(&self) -> MutexGuard<'_, MailboxContents> {
        // A panic cannot leave the vectors inconsistent.
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds to the inbox and wakes the loop.
    pub fn put(&self, add: impl FnOnce(&mut MailboxContents)) {
        let mut inbox = self.lock();
        // Reports arrive in hundreds, and one wake-up is enough for all of them.
        let first = !mem::replace(&mut inbox.notified, true);
        add(&mut inbox);
        drop(inbox);
        if first {
            self.woken.notify_one();
        }
    }

    /// Adds the report of an acknowledged record. If the offset is negative, the report is added as a failure.
    ///
    /// librdkafka treats "out of sequence" as "already stored" if a later batch of the partition was acknowledged
    /// first. A broker that has just created the partition accepts that later batch, so the record may be missing. A
    /// duplicate does less harm.
    pub fn acknowledged(
        &self,
        generation: u32,
        ticket: usize,
        offset: i64,
        broker: Option<i32>,
        record: impl FnOnce() -> Record,
    ) {
        if offset >= 0 || injected_bug!(TrustsNoOffset) {
            let now = Instant::now();
            return self.put(|inbox| {
                let at = match inbox.delivered.last() {
                    Some(last) if now - last.at < SAME_TIME => last.at,
                    _ => now,
                };
                inbox.delivered.push(DeliveredReport { generation, ticket, offset, broker, at });
            });
        }
        let report = FailedReport {
            detail: Some("it was acknowledged without an offset, so it may not be stored".to_owned()),
            possibly_persisted: true,
            without_offset: true,
            ..FailedReport::new(generation, ticket, Code::OutOfOrderSequenceNumber, record())
        };
        self.put(|inbox| inbox.failed.push(report));
    }

    /// Replaces `into` by the inbox, and reuses its allocation for deliveries.
    pub fn take(&self, into: &mut MailboxContents) {
        into.delivered.clear();
        *into = MailboxContents { delivered: mem::take(&mut into.delivered), ..MailboxContents::default() };
        mem::swap(&mut *self.lock(), into);
    }

    /// Resolves when something has been added since the last wake-up. This is cancel-safe.
    pub async fn woken(&self) {
        self.woken.notified().await;
    }
}

/// A producer's report that a broker has acknowledged a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveredReport {
    /// The generation of the record's producer.
    pub generation: u32,
    pub ticket: usize,
    pub offset: i64,
    /// The broker that acknowledged the record.
    pub broker: Option<i32>,
    /// When the report arrived. The time until the loop takes it does not count as latency.
    pub at: Instant,
}

/// A producer's report that a record has failed. It contains the whole record, so that the sink needs no copy.
pub struct FailedReport {
    pub generation: u32,
    pub ticket: usize,
    pub code: Code,
    /// The broker's message about this record.
    pub detail: Option<String>,
    pub possibly_persisted: bool,
    /// See [`Mailbox::acknowledged`]. Later records of its partition may have been stored without it.
    pub without_offset: bool,
    pub record: Record,
}

impl FailedReport {
    pub fn new(generation: u32, ticket: usize, code: Code, record: Record) -> Self {
        Self { generation, ticket, code, detail: None, possibly_persisted: false, without_offset: false, record }
    }

    /// Describes the failure without [`FailedReport::detail`], which may quote the record.
    pub fn text(&self) -> String {
        if self.code == Code::InvalidRecord && self.record.key.is_none() {
            return format!("{}; the record has no key, and a compacted topic requires one", self.code);
        }
        self.code.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn each_report_after_a_take_wakes_the_loop_again() {
        let mailbox = Mailbox::default();
        let mut inbox = MailboxContents::default();
        let at = Instant::now();
        let report = move |ticket| DeliveredReport { generation: 1, ticket, offset: 0, broker: None, at };
        for ticket in [1, 2, 3] {
            for more in [0, 10] {
                mailbox.put(|inbox| inbox.delivered.push(report(ticket + more)));
            }
            let woken = tokio::time::timeout(Duration::from_secs(5), mailbox.woken()).await;
            assert!(woken.is_ok(), "report {ticket} woke nobody");
            mailbox.take(&mut inbox);
            assert_eq!(inbox.delivered, [report(ticket), report(ticket + 10)]);
        }
    }
}

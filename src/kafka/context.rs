//! librdkafka's callbacks: log lines, connection errors and delivery reports.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use rdkafka::bindings::{self as native, rd_kafka_msg_status_t::RD_KAFKA_MSG_STATUS_NOT_PERSISTED};
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use rdkafka::producer::{DeliveryResult, ProducerContext};

use crate::config::Config;
use crate::config::kafka::without_secrets;
use crate::kafka::ffi;
use crate::kafka::mailbox::{FailedReport, Mailbox};
use crate::kafka::refusal::code_of;
use crate::message::router::intern::InternedNames;
use crate::message::router::{Header, Record};

/// For producers: logs warnings, and puts errors and reports into the mailbox.
pub struct ReportingContext {
    mailbox: Arc<Mailbox>,
    generation: u32,
    brokers: String,
    /// Silences the errors that a purge causes.
    pub purging: AtomicBool,
    /// Shared by returned records: after an outage that is the whole window.
    names: Mutex<InternedNames>,
    /// Partition and reported offset of the next record in a batch without offsets; the offset is -1 outside of one.
    next_without_offset: (AtomicI32, AtomicI64),
}

impl ReportingContext {
    pub fn new(config: &Config, mailbox: Arc<Mailbox>, generation: u32) -> Self {
        ReportingContext {
            mailbox,
            generation,
            brokers: config.kafka.brokers.clone().unwrap_or_default(),
            purging: AtomicBool::new(false),
            names: Mutex::default(),
            next_without_offset: (AtomicI32::new(0), AtomicI64::new(-1)),
        }
    }

    /// The record as it was produced, except for its partition hash and timestamp, which the sink keeps.
    fn record_of(&self, message: &BorrowedMessage<'_>) -> Record {
        // A panic cannot leave the names inconsistent.
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        let copy = |bytes: Option<&[u8]>| bytes.map(Bytes::copy_from_slice);
        let headers = message.headers().map_or_else(Vec::new, |headers| {
            headers.iter().map(|header| Header { name: names.intern(header.key), value: copy(header.value) }).collect()
        });
        let topic = names.intern(message.topic());
        Record {
            topic,
            key: copy(message.key()),
            value: copy(message.payload()),
            headers,
            partition_hash: 0,
            timestamp: None,
        }
    }

    /// -1 for all records of a batch that was acknowledged without an offset. librdkafka counts up from the negative number,
    /// so that later records seem to be at 0, 1 and so on. The reports of a batch come in sequence, on one thread.
    fn real_offset(&self, partition: i32, reported: i64) -> i64 {
        let (next_partition, next) = &self.next_without_offset;
        let missing = reported < 0 || (partition, reported) == (next_partition.load(Relaxed), next.load(Relaxed));
        next_partition.store(partition, Relaxed);
        next.store(if missing { reported + 1 } else { -1 }, Relaxed);
        if missing { -1 } else { reported }
    }
}

impl ClientContext for ReportingContext {
    fn log(&self, level: Level, facility: &str, text: &str) {
        let text = without_secrets(text);
        // The gapless guarantee is used knowingly, and a cluster that has just started needs several requests for an id.
        let expected = text.contains("enable.gapless.guarantee is experimental") || facility == "GETPID";
        match if expected || self.purging.load(Relaxed) { Level::Info } else { level } {
            Level::Debug => tracing::trace!(target: "librdkafka", facility, "{text}"),
            Level::Notice | Level::Info => tracing::debug!(target: "librdkafka", facility, "{text}"),
            // Never an error: the relay's state shows whether the user must act.
            _ => tracing::warn!(target: "librdkafka", facility, "{text}"),
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        if self.purging.load(Relaxed) {
            return;
        }
        let all_down = code_of(&error) == Code::AllBrokersDown;
        self.mailbox.put(|inbox| {
            inbox.all_brokers_down |= all_down;
            // "1/1 brokers are down" says less than the error before it.
            if !all_down || inbox.error.is_none() {
                inbox.error = Some(with_origin(sanitized(reason), &self.brokers));
            }
        });
    }
}

impl ProducerContext for ReportingContext {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, ticket: usize) {
        match result {
            Ok(message) => {
                let offset = self.real_offset(message.partition(), message.offset());
                self.mailbox.acknowledged(self.generation, ticket, offset, || self.record_of(message));
            }
            Err((error, message)) => {
                let mut report = FailedReport::new(self.generation, ticket, code_of(error), self.record_of(message));
                // SAFETY: the message is alive for the whole call, and its text is copied.
                report.detail = unsafe { ffi::string(native::rd_kafka_message_produce_errstr(message.ptr())) };
                report.detail.take_if(|detail| detail.is_empty());
                let status = unsafe { native::rd_kafka_message_status(message.ptr()) };
                report.possibly_persisted = status != RD_KAFKA_MSG_STATUS_NOT_PERSISTED;
                self.mailbox.put(|inbox| inbox.failed.push(report));
            }
        }
    }
}

/// For all other clients: keeps the latest connection error, and logs at debug level, because the producer already warns
/// about the same brokers.
#[derive(Default)]
pub struct QuietContext(Mutex<Option<String>>);

impl QuietContext {
    pub fn last_error(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ClientContext for QuietContext {
    fn log(&self, _: Level, facility: &str, text: &str) {
        tracing::debug!(target: "librdkafka", facility, "{}", without_secrets(text));
    }

    fn error(&self, error: KafkaError, reason: &str) {
        match code_of(&error) {
            // Not an error, or less precise than the one before it.
            Code::PartitionEOF | Code::AllBrokersDown => {}
            // No consumer here joins a group.
            Code::GroupAuthorizationFailed | Code::NotCoordinator => {}
            Code::CoordinatorNotAvailable | Code::CoordinatorLoadInProgress => {}
            _ => *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(sanitized(reason)),
        }
    }
}

impl ConsumerContext for QuietContext {}

impl ProducerContext for QuietContext {
    type DeliveryOpaque = ();
    fn delivery(&self, _: &DeliveryResult<'_>, (): ()) {}
}

/// Removes secrets, and the duration and repeat count, which change while the error does not.
fn sanitized(reason: &str) -> String {
    without_secrets(reason.split_once(" (after ").map_or(reason, |(error, _)| error))
}

/// Adds a hint to a connection error if its address comes from the cluster and not from `kafka.brokers`.
fn with_origin(error: String, brokers: &str) -> String {
    let mut hosts = brokers.split(',').map(|broker| broker.trim().rsplit("//").next().unwrap_or_default());
    let mut configured = |address: &str| hosts.any(|host| host == address || format!("{host}:9092") == address);
    // librdkafka's text starts with `host:port/id`; the id of a configured address is `bootstrap`.
    match error.split_once(": ").and_then(|(broker, _)| broker.rsplit_once('/')) {
        Some((address, id)) if id.parse::<i32>().is_ok() && !configured(address) => {
            format!("{error} (the cluster advertises this address: see advertised.listeners of broker {id})")
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_nobody_configured_is_said_to_come_from_the_cluster() {
        let failed = |broker: &str| {
            let error = format!("{broker}: Connect to ipv4#10.0.0.1:9092 failed: timed out");
            with_origin(error, "PLAINTEXT://kafka:9092, other")
        };
        assert!(failed("kafka.internal:9093/2").contains("advertised.listeners of broker 2"));
        for configured in ["kafka:9092/1", "other:9092/1", "kafka:9092/bootstrap"] {
            assert!(!failed(configured).contains("advertised"), "{configured}");
        }
    }
}

//! Polls a consumer for several topics. The crate reports errors and the end of a partition without the topic.

use std::ffi::CStr;
use std::ptr;
use std::time::Duration;

use rdkafka::bindings as native;
use rdkafka::client::ClientContext as _;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use super::{FoundRecord, IdentityHeaders};
use crate::kafka::ffi::{self, OwnedPointer};
use crate::kafka::reading::consumer::Consumer;

/// A record or an error that a consumer has received.
pub(crate) enum ConsumerEvent<'e> {
    Record {
        topic: &'e [u8],
        partition: i32,
        offset: i64,
        bytes: usize,
        row: Option<FoundRecord>,
        message: &'e native::rd_kafka_message_t,
    },
    Error {
        code: Code,
        partition: Option<(String, i32)>,
    },
}

/// The queue through which a consumer receives its records and errors.
pub(crate) struct EventQueue<'c> {
    /// This owns the memory that the last [`ConsumerEvent`] borrows.
    current: Option<OwnedPointer<native::rd_kafka_event_t>>,
    queue: OwnedPointer<native::rd_kafka_queue_t>,
    consumer: &'c Consumer,
}

impl<'c> EventQueue<'c> {
    /// Returns `None` if the consumer is closing.
    pub(crate) fn of(consumer: &'c Consumer) -> Option<EventQueue<'c>> {
        // SAFETY: the client is alive for 'c, and we own the returned reference.
        let queue = unsafe { native::rd_kafka_queue_get_consumer(consumer.client().native_ptr()) };
        let queue = unsafe { OwnedPointer::new(queue, native::rd_kafka_queue_destroy) }?;
        Some(EventQueue { current: None, queue, consumer })
    }

    /// Identifies each record's row if `names` are given. Also passes log lines and errors to the consumer's context.
    pub(crate) fn poll(&mut self, timeout: Duration, names: Option<&IdentityHeaders>) -> Option<ConsumerEvent<'_>> {
        // SAFETY: each accessor matches the event's type. What they return belongs to the event, which lives until the
        // next call; only the partition of an error is a copy that we own.
        unsafe {
            let event = self.current.insert(self.queue.poll(timeout)?).ptr();
            match native::rd_kafka_event_type(event) {
                native::RD_KAFKA_EVENT_FETCH => {
                    let pointer = native::rd_kafka_event_message_next(event);
                    let &native::rd_kafka_message_t { rkt, partition, offset, payload, len, key, key_len, .. } =
                        pointer.as_ref()?;
                    let topic = CStr::from_ptr(native::rd_kafka_topic_name(rkt)).to_bytes();
                    let headers = ffi::headers(pointer);
                    let sizes = headers.clone().map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len));
                    let bytes = len + key_len + sizes.sum::<usize>();
                    let identity = names
                        .and_then(|names| names.identify(ffi::bytes(key, key_len), ffi::bytes(payload, len), headers));
                    let timestamp_ms = native::rd_kafka_message_timestamp(pointer, ptr::null_mut());
                    let row = identity.map(|identity| FoundRecord::new(identity, timestamp_ms));
                    Some(ConsumerEvent::Record { topic, partition, offset, bytes, row, message: pointer.as_ref()? })
                }
                native::RD_KAFKA_EVENT_ERROR => {
                    let code = native::rd_kafka_event_error(event).into();
                    let reason = ffi::string(native::rd_kafka_event_error_string(event)).unwrap_or_default();
                    self.consumer.context().error(KafkaError::Global(code), reason.trim());
                    let copy = native::rd_kafka_event_topic_partition(event);
                    let partition = copy.as_ref().and_then(|copy| Some((ffi::string(copy.topic)?, copy.partition)));
                    drop(OwnedPointer::new(copy, native::rd_kafka_topic_partition_destroy));
                    Some(ConsumerEvent::Error { code, partition })
                }
                native::RD_KAFKA_EVENT_LOG => {
                    let mut facility = ptr::null();
                    let mut line = ptr::null();
                    native::rd_kafka_event_log(event, &mut facility, &mut line, &mut 0);
                    let facility = ffi::string(facility)?;
                    let line = ffi::string(line)?;
                    self.consumer.context().log(RDKafkaLogLevel::Debug, facility.trim(), line.trim());
                    None
                }
                _ => None,
            }
        }
    }
}

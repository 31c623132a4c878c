//! What the consumer hears. The crate tells the end of a partition by its number alone; where several topics are read
//! together, it takes the topic as well, which librdkafka does tell.

use std::ffi::{CStr, c_char, c_int};
use std::marker::PhantomData;
use std::ptr::{self, NonNull};
use std::time::Duration;

use rdkafka::bindings as native;
use rdkafka::client::ClientContext as _;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use crate::kafka::tail::headers::Headers;
use crate::kafka::tail::listener::Listener;

/// A consumer's queue: records, ends and errors of all that is assigned.
pub(super) struct Queue<'c> {
    queue: NonNull<native::rd_kafka_queue_t>,
    consumer: &'c BaseConsumer<Listener>,
}

/// One thing that was heard.
pub(super) struct Event<'q> {
    event: NonNull<native::rd_kafka_event_t>,
    queue: PhantomData<&'q ()>,
}

/// What an event means.
pub(super) enum Heard<'e> {
    Record(Record<'e>),
    /// The partition has no more records.
    End(String, i32),
    /// Of a topic, or of what has none.
    Error(Option<String>, Code),
    Nothing,
}

/// A record that was read.
pub(super) struct Record<'e> {
    message: NonNull<native::rd_kafka_message_t>,
    event: PhantomData<&'e ()>,
}

impl<'c> Queue<'c> {
    /// None: the consumer is being closed.
    pub(super) fn of(consumer: &'c BaseConsumer<Listener>) -> Option<Queue<'c>> {
        // SAFETY: the client is alive for 'c. The reference that comes back is ours, until it is dropped.
        let queue = unsafe { native::rd_kafka_queue_get_consumer(consumer.client().native_ptr()) };
        NonNull::new(queue).map(|queue| Queue { queue, consumer })
    }

    /// Waits no longer than `within`. What librdkafka only wants to have said goes to the listener.
    pub(super) fn next(&self, within: Duration) -> Option<Event<'_>> {
        let within = c_int::try_from(within.as_millis()).unwrap_or(c_int::MAX);
        // SAFETY: the queue is alive, and the event is ours to destroy.
        let event = unsafe { native::rd_kafka_queue_poll(self.queue.as_ptr(), within) };
        let event = Event { event: NonNull::new(event)?, queue: PhantomData };
        event.tell(self.consumer.context());
        Some(event)
    }
}

impl Drop for Queue<'_> {
    fn drop(&mut self) {
        // SAFETY: the reference was taken once, and its events, which borrow this, are gone.
        unsafe { native::rd_kafka_queue_destroy(self.queue.as_ptr()) };
    }
}

impl Event<'_> {
    fn kind(&self) -> c_int {
        // SAFETY: the event is alive.
        unsafe { native::rd_kafka_event_type(self.event.as_ptr()) }
    }

    fn tell(&self, listener: &Listener) {
        match self.kind() {
            native::RD_KAFKA_EVENT_LOG => {
                let (mut facility, mut line, mut level) = (ptr::null(), ptr::null(), 0);
                // SAFETY: the event is alive and a log's; the texts belong to it.
                let failed =
                    unsafe { native::rd_kafka_event_log(self.event.as_ptr(), &mut facility, &mut line, &mut level) };
                if failed == 0 {
                    // SAFETY: set by the call that has succeeded.
                    let (facility, line) = unsafe { (text(facility), text(line)) };
                    listener.log(RDKafkaLogLevel::Debug, facility.trim(), line.trim());
                }
            }
            native::RD_KAFKA_EVENT_ERROR => {
                // SAFETY: the event is alive and an error's; the text belongs to it.
                let reason = unsafe { text(native::rd_kafka_event_error_string(self.event.as_ptr())) };
                listener.error(KafkaError::Global(self.code()), reason.trim());
            }
            _ => {}
        }
    }

    fn code(&self) -> Code {
        // SAFETY: the event is alive.
        unsafe { native::rd_kafka_event_error(self.event.as_ptr()) }.into()
    }

    pub(super) fn heard(&self) -> Heard<'_> {
        match self.kind() {
            native::RD_KAFKA_EVENT_FETCH => {
                // SAFETY: the event is alive and holds one message, which lives as long.
                let message = unsafe { native::rd_kafka_event_message_next(self.event.as_ptr()) };
                NonNull::new(message.cast_mut())
                    .map_or(Heard::Nothing, |message| Heard::Record(Record { message, event: PhantomData }))
            }
            native::RD_KAFKA_EVENT_ERROR => match (self.code(), self.partition()) {
                (Code::PartitionEOF, Some((topic, partition))) => Heard::End(topic, partition),
                (code, place) => Heard::Error(place.map(|(topic, _)| topic), code),
            },
            _ => Heard::Nothing,
        }
    }

    /// The partition that an error is about.
    fn partition(&self) -> Option<(String, i32)> {
        // SAFETY: the event is alive; what comes back is a copy, ours to destroy.
        unsafe {
            let place = native::rd_kafka_event_topic_partition(self.event.as_ptr());
            let found = place.as_ref().map(|place| (text(place.topic), place.partition));
            if !place.is_null() {
                native::rd_kafka_topic_partition_destroy(place);
            }
            found
        }
    }
}

impl Drop for Event<'_> {
    fn drop(&mut self) {
        // SAFETY: it came from the queue once, and its record, which borrows this, is gone.
        unsafe { native::rd_kafka_event_destroy(self.event.as_ptr()) };
    }
}

impl<'e> Record<'e> {
    fn message(&self) -> &'e native::rd_kafka_message_t {
        // SAFETY: alive as long as its event.
        unsafe { self.message.as_ref() }
    }

    pub(super) fn topic(&self) -> &'e [u8] {
        // SAFETY: a record that was fetched has a topic, which keeps its name as long as the record keeps the topic.
        unsafe { CStr::from_ptr(native::rd_kafka_topic_name(self.message().rkt)).to_bytes() }
    }

    pub(super) fn partition(&self) -> i32 {
        self.message().partition
    }

    pub(super) fn offset(&self) -> i64 {
        self.message().offset
    }

    /// Of key and value.
    pub(super) fn size(&self) -> usize {
        self.message().len + self.message().key_len
    }

    pub(super) fn headers(&self) -> Headers<'e> {
        // SAFETY: the message is alive for 'e.
        unsafe { Headers::of_native(self.message.as_ptr()) }
    }
}

/// # Safety
///
/// `text` must be null or a text that ends with a null byte.
unsafe fn text(text: *const c_char) -> String {
    match text.is_null() {
        true => String::new(),
        false => unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned(),
    }
}

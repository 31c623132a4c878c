//! The thread that ends the wait of a producer's records for `linger.ms`.
//!
//! librdkafka ignores that setting only while a thread is blocked in a flush, and it times the flush by the wall clock.
//! If the clock is set back, the flush lasts until every record has been reported. The thread that serves the reports
//! must therefore never flush.

use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread::JoinHandle;

use rdkafka::bindings as native;
use rdkafka::error::KafkaResult;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};

use crate::kafka::worker;

/// The shortest timeout with which a flush blocks.
const FLUSH_MILLIS: i32 = 1;

/// A handle to the thread that flushes one producer.
pub(crate) struct Flusher {
    requests: SyncSender<()>,
    thread: JoinHandle<()>,
}

impl Flusher {
    pub(crate) fn start<C: ProducerContext + 'static>(producer: Arc<BaseProducer<C>>) -> KafkaResult<Flusher> {
        let (requests, received) = mpsc::sync_channel(1);
        let thread = worker::spawn("kafka-flush", move || {
            while received.recv().is_ok() {
                // SAFETY: the client is alive. Unlike the crate's method, this call serves no reports.
                unsafe { native::rd_kafka_flush(producer.client().native_ptr(), FLUSH_MILLIS) };
                // The flush has also covered the records that arrived during it.
                let _ = received.try_recv();
            }
        })?;
        Ok(Flusher { requests, thread })
    }

    /// Requests a flush, unless one is already pending. This does not block.
    pub(crate) fn request(&self) {
        let _ = self.requests.try_send(());
    }

    /// Waits for the thread to end. Another thread must serve the producer's reports meanwhile.
    pub(crate) fn stop(self) {
        drop(self.requests);
        // After a panic the process is about to end.
        let _ = self.thread.join();
    }
}

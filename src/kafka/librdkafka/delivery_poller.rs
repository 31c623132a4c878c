//! The thread that passes a producer's events to its context. It sleeps until there is one; the crate's
//! `ThreadedProducer` polls ten times a second, and spins through the last millisecond of each poll.

use std::ffi::c_void;
use std::ptr;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use rdkafka::bindings as native;
use rdkafka::error::KafkaResult;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext, PurgeConfig};

use crate::kafka::ffi::{AsNativeClient, OwnedPointer};
use crate::kafka::librdkafka::flusher::Flusher;
use crate::kafka::worker;

/// The longest time that the thread sleeps, which bounds the delay if a wake-up is ever lost.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// With this many records in flight, the thread lets reports accumulate briefly, because each one would otherwise wake
/// both the thread and the relay's loop.
const BACKLOG_RECORDS: i32 = 1_000;
const BACKLOG_PAUSE: Duration = Duration::from_millis(2);
/// How long purged records may take to return.
const PURGE_TIMEOUT: Duration = Duration::from_millis(500);

/// A producer, and the threads that serve its callbacks and flush it.
pub(crate) struct PolledProducer<C: ProducerContext + 'static> {
    producer: Arc<BaseProducer<C>>,
    stop_by: Arc<OnceLock<Instant>>,
    flusher: Option<Flusher>,
    thread: Option<JoinHandle<()>>,
}

impl<C: ProducerContext + 'static> PolledProducer<C> {
    pub(crate) fn start(producer: BaseProducer<C>) -> KafkaResult<PolledProducer<C>> {
        let producer = Arc::new(producer);
        let flusher = Flusher::start(producer.clone())?;
        let stop_by = Arc::new(OnceLock::new());
        let (polled, deadline) = (producer.clone(), stop_by.clone());
        let thread = worker::spawn("kafka-reports", move || poll(&polled, &deadline))?;
        Ok(PolledProducer { producer, stop_by, flusher: Some(flusher), thread: Some(thread) })
    }

    /// Ends the wait of the queued records for `linger.ms`. This does not block.
    pub(crate) fn request_flush(&self) {
        if let Some(flusher) = &self.flusher {
            flusher.request();
        }
    }

    /// Changes `socket.timeout.ms`, which librdkafka reads whenever it creates a request.
    ///
    /// librdkafka has no function for this, so a test verifies the effect. A new producer would have a new id, and the
    /// broker could then store a late copy of a request that has timed out.
    pub(crate) fn set_socket_timeout(&self, limit: Duration) {
        let millis = format!("{}\0", limit.as_millis());
        // SAFETY: the configuration belongs to the client, and both texts are terminated. The call frees nothing. It
        // stores one aligned integer, which the client's threads read without a lock, and either value is valid for them.
        unsafe {
            let settings = native::rd_kafka_conf(self.native()).cast_mut();
            native::rd_kafka_conf_set(
                settings,
                c"socket.timeout.ms".as_ptr(),
                millis.as_ptr().cast(),
                ptr::null_mut(),
                0,
            );
        }
    }

    /// Stops the producer from sending, and fails its queued records. Requests in flight still get their responses.
    ///
    /// After a purge alone, librdkafka would retry a batch that is now in flight, although the earlier batches of its
    /// partition are gone. Only a fatal error prevents every retry.
    pub(crate) fn halt_and_purge(&self) {
        let code = native::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR__PURGE_QUEUE;
        // SAFETY: the client is alive, and it copies the text. An earlier fatal error is kept.
        unsafe { native::rd_kafka_test_fatal_error(self.producer().client().native_ptr(), code, c"halted".as_ptr()) };
        // A blocking purge waits for each of librdkafka's threads, and one may be resolving a broker's name.
        self.producer().purge(PurgeConfig::default().queue().non_blocking());
    }

    pub(crate) fn producer(&self) -> &BaseProducer<C> {
        &self.producer
    }
}

impl<C: ProducerContext + 'static> AsNativeClient for PolledProducer<C> {
    fn native(&self) -> *mut native::rd_kafka_t {
        self.producer.client().native_ptr()
    }
}

impl<C: ProducerContext + 'static> Drop for PolledProducer<C> {
    /// Purges and reports all remaining records. If any are left, the crate reports them when the producer is dropped,
    /// in steps of 100 ms.
    fn drop(&mut self) {
        self.producer.purge(PurgeConfig::default().queue().inflight());
        if let Some(flusher) = self.flusher.take() {
            flusher.stop();
        }
        self.stop_by.get_or_init(|| Instant::now() + PURGE_TIMEOUT);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // After a panic the process is about to end.
            let _ = thread.join();
        }
    }
}

fn poll<C: ProducerContext>(producer: &BaseProducer<C>, stop_by: &OnceLock<Instant>) {
    let this = thread::current();
    // SAFETY: the queue is dropped before the client and before `this`, and `release` ends the calls of `wake`.
    let queue = unsafe { OwnedPointer::new(native::rd_kafka_queue_get_main(producer.client().native_ptr()), release) };
    let queue = queue.expect("every client has a main queue");
    unsafe { native::rd_kafka_queue_cb_event_enable(queue.ptr(), Some(wake), ptr::from_ref(&this).cast_mut().cast()) };
    loop {
        let mut served = false;
        // SAFETY: the queue is alive.
        while unsafe { native::rd_kafka_queue_length(queue.ptr()) } > 0 {
            producer.poll(Duration::ZERO);
            served = true;
        }
        match stop_by.get() {
            Some(deadline) if producer.in_flight_count() == 0 || Instant::now() >= *deadline => return,
            Some(_) => thread::park_timeout(PURGE_TIMEOUT / 10),
            None if served && producer.in_flight_count() > BACKLOG_RECORDS => thread::sleep(BACKLOG_PAUSE),
            None => thread::park_timeout(POLL_EVERY),
        }
    }
}

/// librdkafka's threads call this when the empty queue gets an event.
unsafe extern "C" fn wake(_client: *mut native::rd_kafka_t, thread: *mut c_void) {
    // SAFETY: the pointer is the one from `poll`, and outlives the calls.
    unsafe { &*thread.cast::<Thread>() }.unpark();
}

unsafe extern "C" fn release(queue: *mut native::rd_kafka_queue_t) {
    // SAFETY: librdkafka holds the queue's lock both while it calls `wake` and while it removes the callback.
    unsafe {
        native::rd_kafka_queue_cb_event_enable(queue, None, ptr::null_mut());
        native::rd_kafka_queue_destroy(queue);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use rdkafka::ClientConfig;
    use rdkafka::client::ClientContext;
    use rdkafka::producer::{BaseRecord, DeliveryResult};

    use super::*;
    use crate::kafka::mock_broker::MockBroker;

    /// Reports for each record whether it was delivered.
    struct ReportForwardingContext(Sender<(usize, bool)>);

    impl ClientContext for ReportForwardingContext {}

    impl ProducerContext for ReportForwardingContext {
        type DeliveryOpaque = usize;

        fn delivery(&self, result: &DeliveryResult<'_>, ticket: usize) {
            self.0.send((ticket, result.is_ok())).unwrap();
        }
    }

    fn poller(brokers: &str) -> (PolledProducer<ReportForwardingContext>, Receiver<(usize, bool)>) {
        lingering_poller(brokers, "0")
    }

    fn lingering_poller(
        brokers: &str,
        linger_ms: &str,
    ) -> (PolledProducer<ReportForwardingContext>, Receiver<(usize, bool)>) {
        let (reports, reported) = channel();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", brokers).set("linger.ms", linger_ms).set("enable.idempotence", "true");
        (
            PolledProducer::start(config.create_with_context(ReportForwardingContext(reports)).unwrap()).unwrap(),
            reported,
        )
    }

    fn send(poller: &PolledProducer<ReportForwardingContext>, ticket: usize) {
        let record = BaseRecord::<str, str, usize>::with_opaque_to("topic", ticket).partition(0).key("k").payload("v");
        assert!(poller.producer().send(record).is_ok());
    }

    #[test]
    fn a_report_wakes_the_thread() {
        let broker = MockBroker::start().expect("a mock cluster");
        let (poller, reported) = poller(&broker.brokers());
        // The thread sleeps before each record. If nothing woke it, each record would take `POLL_EVERY`.
        let begun = Instant::now();
        for ticket in 0..30 {
            send(&poller, ticket);
            assert_eq!(reported.recv_timeout(Duration::from_secs(20)), Ok((ticket, true)));
        }
        assert!(begun.elapsed() < 15 * POLL_EVERY, "30 reports took {:?}", begun.elapsed());
    }

    #[test]
    fn a_flush_ends_the_linger_time() {
        let broker = MockBroker::start().expect("a mock cluster");
        let (poller, reported) = lingering_poller(&broker.brokers(), "200000");
        send(&poller, 0);
        // A flush has no effect until the producer is connected.
        let report = (0..2_000).find_map(|_| {
            poller.request_flush();
            reported.recv_timeout(Duration::from_millis(10)).ok()
        });
        assert_eq!(report, Some((0, true)));
    }

    #[test]
    fn a_running_producer_applies_a_new_socket_timeout() {
        let cluster = rdkafka::mocking::MockCluster::new(1).unwrap();
        let (reports, reported) = channel();
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", cluster.bootstrap_servers())
            .set("socket.timeout.ms", "500")
            .set("retries", "0");
        let producer = config.create_with_context(ReportForwardingContext(reports)).unwrap();
        let poller = PolledProducer::start(producer).unwrap();
        poller.set_socket_timeout(Duration::from_secs(60));
        for (ticket, round_trip) in [Duration::ZERO, Duration::from_secs(3)].into_iter().enumerate() {
            cluster.broker_round_trip_time(1, round_trip).unwrap();
            send(&poller, ticket);
            assert_eq!(reported.recv_timeout(Duration::from_secs(60)), Ok((ticket, true)));
        }
    }

    #[test]
    fn a_purged_producer_sends_nothing_more() {
        let broker = MockBroker::unreachable();
        let (poller, reported) = poller(&broker.brokers());
        send(&poller, 0);
        poller.halt_and_purge();
        assert_eq!(reported.recv_timeout(Duration::from_secs(20)), Ok((0, false)));
        assert!(poller.producer().send(BaseRecord::<str, str, usize>::with_opaque_to("topic", 1)).is_err());
    }

    #[test]
    fn records_in_flight_are_reported_as_failed_when_the_producer_closes() {
        let broker = MockBroker::unreachable();
        let (poller, reported) = poller(&broker.brokers());
        for ticket in 0..1_000 {
            send(&poller, ticket);
        }
        drop(poller);
        let mut seen: Vec<_> = reported.try_iter().collect();
        seen.sort_unstable();
        assert!(seen.into_iter().eq((0..1_000).map(|ticket| (ticket, false))));
    }
}

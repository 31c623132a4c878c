//! The thread that hands out what a producer has to report. It sleeps until there is something: the crate's own
//! (`ThreadedProducer`) looks ten times a second, and spins through the last millisecond of each look.

use std::ffi::c_void;
use std::io;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use rdkafka::bindings as native;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext, PurgeConfig};
use rdkafka::types::RDKafka;

/// What is put on the queue wakes the thread. Were a wake-up ever lost, nothing would wait longer than this.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long what was purged may take to come back.
const PURGED_WITHIN: Duration = Duration::from_millis(500);

/// A producer whose events are handed to its context as they come.
pub(super) struct DeliveryPoller<C: ProducerContext + 'static> {
    producer: Arc<BaseProducer<C>>,
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<C: ProducerContext + 'static> DeliveryPoller<C> {
    pub(super) fn start(producer: BaseProducer<C>) -> io::Result<DeliveryPoller<C>> {
        let (producer, ends) = (Arc::new(producer), Arc::<AtomicBool>::default());
        let (of, until) = (producer.clone(), ends.clone());
        let thread = thread::Builder::new().name("kafka-reports".into()).spawn(move || hand_out(&of, &until))?;
        Ok(DeliveryPoller { producer, ends, thread: Some(thread) })
    }

    pub(super) fn producer(&self) -> &BaseProducer<C> {
        &self.producer
    }
}

impl<C: ProducerContext + 'static> Drop for DeliveryPoller<C> {
    /// Purges what is still out and hands out its reports. What is left then, the crate hands out as the producer is dropped,
    /// in slices of 100 ms.
    fn drop(&mut self) {
        self.producer.purge(PurgeConfig::default().queue().inflight());
        self.ends.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // Where it has panicked the process is about to end.
            let _ = thread.join();
        }
    }
}

fn hand_out<C: ProducerContext>(producer: &BaseProducer<C>, ends: &AtomicBool) {
    let this = thread::current();
    let queue = Queue::of(producer.client().native_ptr(), &this);
    let mut ends_at = None;
    loop {
        while queue.holds_something() {
            producer.poll(Duration::ZERO);
        }
        if ends.load(Ordering::Acquire) {
            let until = *ends_at.get_or_insert_with(|| Instant::now() + PURGED_WITHIN);
            if producer.in_flight_count() == 0 || Instant::now() >= until {
                return;
            }
            thread::park_timeout(PURGED_WITHIN / 10);
        } else {
            thread::park_timeout(LOOK_EVERY);
        }
    }
}

/// The queue of a producer's events, which wakes a thread when it gets its first one.
struct Queue<'a> {
    native: *mut native::rd_kafka_queue_t,
    _wakes: &'a Thread,
}

impl<'a> Queue<'a> {
    fn of(client: *mut RDKafka, wakes: &'a Thread) -> Queue<'a> {
        // SAFETY: the client is alive, and the reference to its queue is given back in `drop`, which also ends the calls of `wake`
        // before `wakes` is gone.
        unsafe {
            let native = native::rd_kafka_queue_get_main(client);
            native::rd_kafka_queue_cb_event_enable(native, Some(wake), ptr::from_ref(wakes).cast_mut().cast());
            Queue { native, _wakes: wakes }
        }
    }

    fn holds_something(&self) -> bool {
        // SAFETY: the queue is ours until `drop`.
        unsafe { native::rd_kafka_queue_length(self.native) > 0 }
    }
}

impl Drop for Queue<'_> {
    fn drop(&mut self) {
        // SAFETY: as above; the queue's lock is held while `wake` is called, and taken to change it.
        unsafe {
            native::rd_kafka_queue_cb_event_enable(self.native, None, ptr::null_mut());
            native::rd_kafka_queue_destroy(self.native);
        }
    }
}

/// Called by librdkafka's threads.
unsafe extern "C" fn wake(_client: *mut RDKafka, thread: *mut c_void) {
    // SAFETY: what `Queue::of` has handed over, which outlives the calls.
    unsafe { &*thread.cast::<Thread>() }.unpark();
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use rdkafka::ClientConfig;
    use rdkafka::client::ClientContext;
    use rdkafka::producer::{BaseRecord, DeliveryResult};

    use super::*;
    use crate::kafka::stand_in::StandIn;

    /// Tells of each record whether it was delivered.
    struct Reports(Sender<(usize, bool)>);

    impl ClientContext for Reports {}

    impl ProducerContext for Reports {
        type DeliveryOpaque = usize;

        fn delivery(&self, result: &DeliveryResult<'_>, ticket: usize) {
            self.0.send((ticket, result.is_ok())).unwrap();
        }
    }

    fn courier(brokers: &str) -> (DeliveryPoller<Reports>, Receiver<(usize, bool)>) {
        let (reports, reported) = channel();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", brokers).set("linger.ms", "0");
        (DeliveryPoller::start(config.create_with_context(Reports(reports)).unwrap()).unwrap(), reported)
    }

    fn send(courier: &DeliveryPoller<Reports>, ticket: usize) {
        let record = BaseRecord::<str, str, usize>::with_opaque_to("topic", ticket).partition(0).key("k").payload("v");
        assert!(courier.producer().send(record).is_ok());
    }

    #[test]
    fn a_report_wakes_whoever_sleeps_until_there_is_one() {
        let broker = StandIn::start().expect("a mock cluster");
        let (courier, reported) = courier(&broker.brokers());
        // One after the other, so that the thread sleeps before each; were it not woken, each would take LOOK_EVERY.
        let begun = Instant::now();
        for ticket in 0..30 {
            send(&courier, ticket);
            assert_eq!(reported.recv_timeout(Duration::from_secs(20)), Ok((ticket, true)));
        }
        assert!(begun.elapsed() < 15 * LOOK_EVERY, "30 reports took {:?}", begun.elapsed());
    }

    #[test]
    fn what_is_still_out_at_the_end_comes_back() {
        let (courier, reported) = courier("127.0.0.1:1");
        for ticket in 0..1_000 {
            send(&courier, ticket);
        }
        drop(courier);
        let mut seen: Vec<_> = reported.try_iter().collect();
        seen.sort_unstable();
        assert!(seen.into_iter().eq((0..1_000).map(|ticket| (ticket, false))));
    }
}

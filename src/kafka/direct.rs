//! The direct producer, which sends all ready partitions of a broker in one request. Decision 17 gives its rules.
//!
//! ```text
//!  relay's loop ── append ──▶ engine ── actions ──▶ driver ──▶ connection ──▶ broker
//!       ▲                        ◀── responses ───┘   │
//!       └───────────────── mailbox ◀── outcomes ──────┘
//! ```
//!
//! The `engine` makes every decision, and does no I/O. The `driver` runs on a thread of its own, so that the relay's
//! loop neither compresses nor waits for a socket. Draining, the search for poison and the read-back belong to the sink.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::config::Settings;
use crate::kafka::client::RecordProducer;
use crate::kafka::cluster::KnownCluster;
use crate::kafka::credentials::Credentials;
use crate::kafka::mailbox::Mailbox;
use crate::kafka::properties::ProducerFailureMode;
use crate::kafka::worker;
use crate::message::router::Record;

mod addresses;
pub mod batch;
mod check;
mod codec;
mod connection;
mod driver;
pub mod engine;
pub mod options;
pub mod protocol;

pub(super) use addresses::FailedAddresses;
pub(crate) use check::check_connections;
use driver::Driver;
use engine::Engine;
use options::Limits;

/// The sink's handle to a direct producer. Dropping it ends the producer's thread.
pub(crate) struct DirectProducer {
    shared: Arc<Shared>,
    credentials: Arc<Credentials>,
    credentials_version: u64,
}

/// The state that the handle shares with the producer's thread.
struct Shared {
    engine: Mutex<Engine>,
    /// Makes the thread poll the engine.
    wake: Notify,
    /// The id that the first connection has reported. The sink reads it for every record.
    cluster_id: OnceLock<String>,
    is_closed: AtomicBool,
}

impl Shared {
    fn engine(&self) -> MutexGuard<'_, Engine> {
        // A panic ends the process.
        self.engine.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the engine from the relay's loop, and wakes the thread if the change has given it work.
    fn change<T>(&self, change: impl FnOnce(&mut Engine) -> T) -> T {
        let mut engine = self.engine();
        let result = change(&mut engine);
        let needs_poll = engine.take_needs_poll();
        drop(engine);
        if needs_poll {
            self.wake.notify_one();
        }
        result
    }
}

impl DirectProducer {
    /// Starts the producer's thread. This does not wait for a broker.
    pub(crate) fn start(
        settings: &Arc<Settings>,
        kind: ProducerFailureMode,
        generation: u32,
        cluster: &KnownCluster,
        mailbox: &Arc<Mailbox>,
    ) -> KafkaResult<DirectProducer> {
        let credentials = Credentials::of(settings)?;
        // The version is read before the files. If they change in between, the producer is only replaced once too often.
        let credentials_version = credentials.version();
        let configured = settings.kafka.brokers.clone().unwrap_or_default();
        let advertised = cluster.addresses();
        let seeds = configured.split(',').chain(advertised.split(',')).filter(|address| !address.is_empty());
        let shared = Arc::new(Shared {
            engine: Mutex::new(Engine::new(Limits::new(settings, kind), seeds)),
            wake: Notify::new(),
            cluster_id: OnceLock::new(),
            is_closed: AtomicBool::new(false),
        });
        let driver = Driver::new(settings, &shared, &credentials, mailbox, generation);
        let failed_addresses = cluster.failed_addresses.clone();
        worker::spawn("kafka-direct", move || driver.run(failed_addresses))?;
        Ok(DirectProducer { shared, credentials, credentials_version })
    }
}

impl RecordProducer for DirectProducer {
    fn send(&self, ticket: usize, record: &Record, partition: u32) -> Result<(), Code> {
        let timestamp = record.timestamp.map_or_else(current_timestamp, i64::from);
        let now = Instant::now();
        self.shared.change(|engine| engine.append(ticket, record, partition, timestamp, now))
    }

    fn flush(&self) {
        self.shared.change(Engine::flush);
    }

    fn refresh_leaders(&self, _topic: &Arc<str>) {
        self.shared.change(Engine::refresh_leaders);
    }

    fn set_response_timeout(&self, limit: Duration) {
        self.shared.engine().set_response_timeout(limit);
    }

    fn cluster_id(&self) -> Option<&str> {
        self.shared.cluster_id.get().map(String::as_str)
    }

    fn fatal_error(&self) -> Option<Code> {
        self.shared.engine().fatal_error()
    }

    fn is_outdated(&self) -> bool {
        self.credentials_version != self.credentials.version()
    }

    fn purge_queue(&self) {
        self.shared.change(Engine::purge);
    }

    fn close(self: Box<Self>) {}
}

impl Drop for DirectProducer {
    fn drop(&mut self) {
        // The purge takes effect at once, so that nothing is sent while the thread wakes up.
        self.shared.engine().purge();
        self.shared.is_closed.store(true, Ordering::Release);
        self.shared.wake.notify_one();
    }
}

/// Returns the milliseconds since 1970.
fn current_timestamp() -> i64 {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}

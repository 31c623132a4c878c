//! One librdkafka producer. It starts on another thread, which hands it over when a broker has responded. It can also be
//! created there, because librdkafka may resolve the brokers' names first (`client.dns.lookup`), and the relay's loop
//! must not wait for the resolver.

use std::cell::{Cell, OnceCell, RefCell};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::producer::Producer as _;

use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::kafka::client::RecordProducer;
use crate::kafka::cluster::{self, KnownCluster};
use crate::kafka::context::ReportingContext;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::mailbox::Mailbox;
use crate::kafka::properties::{self, ProducerFailureMode};
use crate::kafka::refusal::OTHER_CLUSTER;
use crate::kafka::timeouts::Timeouts;
use crate::kafka::worker;
use crate::message::router::Record;

mod delivery_poller;
mod flusher;
mod topic_handles;

use delivery_poller::PolledProducer;
use topic_handles::TopicHandles;

/// The timeout of each step in the wait for a broker. A producer that is closed meanwhile ends after that step.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_EVERY: Duration = Duration::from_millis(50);

/// A librdkafka producer, which may still be starting on another thread.
pub(crate) struct Producer {
    generation: u32,
    mailbox: Arc<Mailbox>,
    credentials: Arc<Credentials>,
    credentials_version: u64,
    /// The channel disconnects without a value if creation fails.
    starting: Receiver<RunningProducer>,
    /// The starting thread gives up when this is dropped.
    _wanted: Arc<()>,
    running: OnceCell<RunningProducer>,
    response_timeout: Cell<Duration>,
}

type Poller = AuthenticatedClient<PolledProducer<ReportingContext>>;

/// A producer that has reached a cluster, with its topic handles.
struct RunningProducer {
    /// The handles are declared first, so that they are dropped before their client.
    topics: RefCell<TopicHandles>,
    poller: Poller,
    cluster_id: String,
}

impl RunningProducer {
    /// Waits until a broker has responded. Returns `None` if the producer is closed first.
    fn connect(poller: Poller, known: &KnownCluster, wanted: &Weak<()>) -> Option<RunningProducer> {
        let client = poller.producer().client();
        let mut reached = known.reach(client, RESPONSE_TIMEOUT);
        while reached.is_none() {
            wanted.upgrade()?;
            // Only a request shows that a cluster without an id has responded.
            let has_responded = client.fetch_metadata(None, RESPONSE_TIMEOUT).is_ok();
            reached = cluster::reported_id(client, Duration::ZERO);
            if reached.is_none() && has_responded {
                reached = Some(String::new());
            }
            if reached.is_none() {
                std::thread::sleep(RETRY_EVERY);
            }
        }
        // SAFETY: `RunningProducer` drops the handles first.
        let topics = RefCell::new(unsafe { TopicHandles::of(client.native_ptr()) });
        Some(RunningProducer { topics, cluster_id: reached?, poller })
    }

    fn has_changed_cluster(&self) -> bool {
        self.poller.producer().context().has_changed_cluster.load(Ordering::Relaxed)
    }
}

impl Producer {
    pub(crate) fn start(
        settings: &Settings,
        kind: ProducerFailureMode,
        generation: u32,
        cluster: &Arc<KnownCluster>,
        mailbox: &Arc<Mailbox>,
        background: bool,
    ) -> KafkaResult<Producer> {
        let client_config = properties::producer(settings, kind);
        let credentials = Credentials::of(settings)?;
        let credentials_version = credentials.version();
        let context = ReportingContext::new(settings, &credentials, mailbox.clone(), generation);
        let opener = credentials.clone();
        let mut create: Box<dyn FnOnce() -> KafkaResult<Poller> + Send> = Box::new(move || {
            opener.open(client_config, |client_config| {
                let producer = client_config.create_with_context(context)?;
                ReportingContext::report_throttling(&producer);
                PolledProducer::start(producer)
            })
        });
        if !background {
            let poller = create()?;
            create = Box::new(move || Ok(poller));
        }
        let (started, starting) = mpsc::channel();
        let wanted = Arc::new(());
        let (cluster, reports, is_wanted) = (cluster.clone(), mailbox.clone(), Arc::downgrade(&wanted));
        worker::spawn("kafka-start", move || match create() {
            Ok(poller) => {
                if let Some(running) = RunningProducer::connect(poller, &cluster, &is_wanted) {
                    // If the producer was closed meanwhile, this drops it.
                    let _ = started.send(running);
                }
                reports.put(|_| {});
            }
            Err(error) => {
                tracing::warn!(%error, "could not create a Kafka producer; retrying");
                reports.put(|inbox| inbox.error = Some(Diagnosis::new(error.to_string(), "")));
            }
        })?;
        let (mailbox, running) = (mailbox.clone(), OnceCell::new());
        let response_timeout = Cell::new(Timeouts::new(settings).response);
        Ok(Producer {
            generation,
            mailbox,
            credentials,
            credentials_version,
            starting,
            _wanted: wanted,
            running,
            response_timeout,
        })
    }

    fn running(&self) -> Result<&RunningProducer, TryRecvError> {
        match self.running.get() {
            Some(running) => Ok(running),
            None => self.starting.try_recv().map(|running| self.running.get_or_init(|| running)),
        }
    }
}

impl RecordProducer for Producer {
    fn send(&self, ticket: usize, record: &Record, partition: u32) -> Result<(), Code> {
        match self.running() {
            Ok(running) if running.has_changed_cluster() => Err(OTHER_CLUSTER),
            Ok(running) => running.topics.borrow_mut().produce(ticket, record, partition.cast_signed()),
            // This error makes the sink offer the record again.
            Err(TryRecvError::Empty) => Err(Code::QueueFull),
            Err(TryRecvError::Disconnected) => Err(Code::Fail),
        }
    }

    fn flush(&self) {
        if let Ok(running) = self.running() {
            running.poller.request_flush();
        }
    }

    fn refresh_leaders(&self, topic: &Arc<str>) {
        if let Ok(running) = self.running() {
            running.topics.borrow_mut().request_metadata(topic);
        }
    }

    fn set_response_timeout(&self, limit: Duration) {
        let Ok(running) = self.running() else { return };
        if self.response_timeout.replace(limit) != limit {
            running.poller.set_socket_timeout(limit);
        }
    }

    fn cluster_id(&self) -> Option<&str> {
        self.running().ok().map(|running| &*running.cluster_id)
    }

    fn fatal_error(&self) -> Option<Code> {
        match self.running() {
            Ok(running) if running.has_changed_cluster() => Some(OTHER_CLUSTER),
            Ok(running) => running.poller.producer().client().fatal_error().map(|(code, _)| code),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Code::Fail),
        }
    }

    fn is_outdated(&self) -> bool {
        self.credentials_version != self.credentials.version()
    }

    fn purge_queue(&self) {
        let Ok(RunningProducer { poller, .. }) = self.running() else { return };
        poller.producer().context().muted.store(true, Ordering::Relaxed);
        poller.halt_and_purge();
    }

    fn close(self: Box<Self>) {
        if let Ok(RunningProducer { poller, .. }) = self.running() {
            poller.producer().context().muted.store(true, Ordering::Relaxed);
        }
        let generation = self.generation;
        let mailbox = self.mailbox.clone();
        worker::close_in_background(move || {
            drop(self);
            mailbox.put(|inbox| inbox.dropped.push(generation));
        });
    }
}

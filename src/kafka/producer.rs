//! One librdkafka producer. It can be created in the background, because librdkafka may resolve the brokers' names
//! first (`client.dns.lookup`), and the relay's loop must not wait for the resolver.

use std::cell::{OnceCell, RefCell};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, TryRecvError};

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::producer::{Producer as _, PurgeConfig};

use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::kafka::client::RecordProducer;
use crate::kafka::context::ReportingContext;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::delivery_poller::PolledProducer;
use crate::kafka::mailbox::Mailbox;
use crate::kafka::properties::{self, ProducerFailureMode};
use crate::kafka::topic_handles::TopicHandles;
use crate::kafka::worker;
use crate::message::router::Record;

/// A librdkafka producer, which may still be starting on another thread.
pub struct Producer {
    generation: u32,
    mailbox: Arc<Mailbox>,
    /// The channel disconnects without a value if creation fails.
    starting: Receiver<RunningProducer>,
    running: OnceCell<RunningProducer>,
}

/// A producer that has started, with its topic handles.
struct RunningProducer {
    /// The handles are declared first, so that they are dropped before their client.
    topics: RefCell<TopicHandles>,
    poller: AuthenticatedClient<PolledProducer<ReportingContext>>,
}

impl Producer {
    pub fn start(
        config: &Config,
        kind: ProducerFailureMode,
        generation: u32,
        mailbox: &Arc<Mailbox>,
        background: bool,
    ) -> KafkaResult<Producer> {
        let settings = properties::producer(config, kind);
        let credentials = Credentials::of(config)?;
        let context = ReportingContext::new(config, &credentials, mailbox.clone(), generation);
        let (started, starting) = mpsc::channel();
        let create = move || -> KafkaResult<()> {
            let poller = credentials.open(settings, |settings| {
                let producer = settings.create_with_context(context)?;
                ReportingContext::report_throttling(&producer);
                PolledProducer::start(producer)
            })?;
            // SAFETY: `RunningProducer` drops the handles first.
            let topics = RefCell::new(unsafe { TopicHandles::of(poller.producer().client().native_ptr()) });
            // If the producer was closed meanwhile, this drops it.
            let _ = started.send(RunningProducer { topics, poller });
            Ok(())
        };
        if background {
            let mailbox = mailbox.clone();
            worker::spawn("kafka-start", move || match create() {
                Ok(()) => mailbox.put(|_| {}),
                Err(error) => {
                    tracing::warn!(%error, "could not create a Kafka producer; retrying");
                    mailbox.put(|inbox| inbox.error = Some(Diagnosis::new(error.to_string(), "")));
                }
            })?;
        } else {
            create()?;
        }
        Ok(Producer { generation, mailbox: mailbox.clone(), starting, running: OnceCell::new() })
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
            Ok(running) => running.topics.borrow_mut().produce(ticket, record, partition.cast_signed()),
            // This error makes the sink offer the record again.
            Err(TryRecvError::Empty) => Err(Code::QueueFull),
            Err(TryRecvError::Disconnected) => Err(Code::Fail),
        }
    }

    fn has_started(&self) -> bool {
        self.running().is_ok()
    }

    fn fatal_error(&self) -> Option<Code> {
        match self.running() {
            Ok(running) => running.poller.producer().client().fatal_error().map(|(code, _)| code),
            Err(error) => (error == TryRecvError::Disconnected).then_some(Code::Fail),
        }
    }

    fn is_outdated(&self) -> bool {
        self.running().is_ok_and(|running| running.poller.is_outdated())
    }

    fn purge_queue(&self) {
        let Ok(RunningProducer { poller, .. }) = self.running() else { return };
        poller.producer().context().purging.store(true, Ordering::Relaxed);
        // A blocking purge waits for each of librdkafka's threads, and one may be resolving a broker's name.
        poller.producer().purge(PurgeConfig::default().queue().non_blocking());
    }

    fn close(self: Box<Self>) {
        if let Ok(RunningProducer { poller, .. }) = self.running() {
            poller.producer().context().purging.store(true, Ordering::Relaxed);
        }
        let generation = self.generation;
        let mailbox = self.mailbox.clone();
        worker::close_in_background(move || {
            drop(self);
            mailbox.put(|inbox| inbox.dropped.push(generation));
        });
    }
}

//! What the sink needs of a Kafka client: producers, and somebody to ask. Both answer through the mailbox. The rules of the
//! sink are tried against scripted ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rdkafka::error::{KafkaError, RDKafkaErrorCode};

use crate::config::Config;
use crate::kafka::SettingsRefused;
use crate::kafka::later_producer::LaterProducer;
use crate::kafka::metadata_worker::{Ask, MetadataWorker};
use crate::kafka::producer::{Mailbox, Producer};
use crate::kafka::properties::Kind;
use crate::kafka::tail::TailReader;
use crate::message::router::Record;
use crate::units::Lsn;

/// A client of one cluster.
pub trait Client: Send {
    /// A new producer, whose reports carry `generation`. Returns at once, but for the first one, which tells whether the settings
    /// can be used at all.
    fn producer(&self, kind: Kind, generation: u32) -> Result<Box<dyn Produce>, KafkaError>;

    /// Sends a question; the answer comes through the mailbox.
    fn ask(&self, question: Ask);

    /// Asks what partitions hold of our own records from a commit LSN on; the answer comes through the mailbox, with the
    /// number `asked`.
    fn read_tails(&self, topic: Arc<str>, partitions: Vec<u32>, from: Lsn, asked: u64);
}

/// One life of a producer. Each record that it takes comes back in exactly one report.
pub trait Produce: Send {
    fn kind(&self) -> Kind;

    /// Takes a record, in the order of its partition. Never blocks.
    fn send(&self, ticket: usize, record: &Record, partition: i32) -> Result<(), KafkaError>;

    /// The fatal error that has ended it: nothing more can be sent.
    fn fatal(&self) -> Option<RDKafkaErrorCode>;

    /// Asks for everything back that was not sent yet, and does not wait for it. May have to be repeated: a batch that fails while others are in
    /// flight is put back on the queue after an earlier purge has passed.
    fn purge_queue(&self);

    /// Ends it without waiting. Whatever is still out comes back as failed before the mailbox says that this generation is
    /// dropped.
    fn end(self: Box<Self>);
}

/// The real one.
pub struct Librdkafka {
    config: Arc<Config>,
    /// The first producer was made.
    begun: AtomicBool,
    mailbox: Arc<Mailbox>,
    metadata_worker: MetadataWorker,
    tails: TailReader,
}

impl Librdkafka {
    /// Starts what answers questions; contacts no broker before it returns. Fails on settings that librdkafka refuses.
    pub fn start(config: &Arc<Config>, mailbox: &Arc<Mailbox>) -> Result<Librdkafka, SettingsRefused> {
        let refused = |error: KafkaError| SettingsRefused(error.to_string());
        let metadata_worker = MetadataWorker::start(config, mailbox.clone()).map_err(refused)?;
        let tails = TailReader::start(config, mailbox.clone()).map_err(refused)?;
        Ok(Librdkafka {
            config: config.clone(),
            begun: AtomicBool::new(false),
            mailbox: mailbox.clone(),
            metadata_worker,
            tails,
        })
    }
}

impl Client for Librdkafka {
    fn producer(&self, kind: Kind, generation: u32) -> Result<Box<dyn Produce>, KafkaError> {
        match self.begun.swap(true, Ordering::Relaxed) {
            false => Ok(Box::new(Producer::create(&self.config, kind, generation, &self.mailbox)?)),
            true => Ok(Box::new(LaterProducer::start(self.config.clone(), kind, generation, self.mailbox.clone())?)),
        }
    }

    fn ask(&self, question: Ask) {
        self.metadata_worker.ask(question);
    }

    fn read_tails(&self, topic: Arc<str>, partitions: Vec<u32>, from: Lsn, asked: u64) {
        self.tails.ask(topic, partitions, from, asked);
    }
}

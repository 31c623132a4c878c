//! A producer that is made on a thread of its own. librdkafka may resolve the brokers' names before it returns one
//! (`client.dns.lookup`), which takes as long as the resolver does, and the relay's loop must not wait for that.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};

use crate::config::Config;
use crate::kafka::client::Produce;
use crate::kafka::producer::{Mailbox, Producer};
use crate::kafka::properties::Kind;
use crate::message::router::Record;

/// See the module.
pub struct LaterProducer {
    kind: Kind,
    state: Arc<Mutex<State>>,
}

enum State {
    /// Takes no record yet.
    Starting,
    Ready(Box<Producer>),
    Failed,
    /// Ended before it was ready.
    Unwanted,
}

impl LaterProducer {
    /// Fails only where no thread can be had.
    pub fn start(
        config: Arc<Config>,
        kind: Kind,
        generation: u32,
        mailbox: Arc<Mailbox>,
    ) -> KafkaResult<LaterProducer> {
        let state = Arc::new(Mutex::new(State::Starting));
        let shared = state.clone();
        let create = move || {
            let made = match Producer::create(&config, kind, generation, &mailbox) {
                Ok(producer) => State::Ready(Box::new(producer)),
                Err(error) => {
                    tracing::warn!(%error, "a Kafka producer could not be made; trying again");
                    mailbox.put(|inbox| inbox.error = Some(error.to_string()));
                    State::Failed
                }
            };
            let mut state = lock(&shared);
            if let State::Starting = *state {
                *state = made;
                drop(state);
                mailbox.put(|_| {});
            } else if let State::Ready(producer) = made {
                producer.end();
            }
        };
        std::thread::Builder::new()
            .name("kafka-start".into())
            .spawn(create)
            .map_err(|error| KafkaError::ClientCreation(format!("no thread could be started: {error}")))?;
        Ok(LaterProducer { kind, state })
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    // A panic while holding it cannot leave the state half written.
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Produce for LaterProducer {
    fn kind(&self) -> Kind {
        self.kind
    }

    fn send(&self, ticket: usize, record: &Record, partition: i32) -> Result<(), KafkaError> {
        match &*lock(&self.state) {
            State::Ready(producer) => producer.send(ticket, record, partition),
            // As where its queue is full: the record is offered again.
            State::Starting => Err(KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull)),
            State::Failed | State::Unwanted => Err(KafkaError::MessageProduction(RDKafkaErrorCode::Fail)),
        }
    }

    fn fatal(&self) -> Option<RDKafkaErrorCode> {
        match &*lock(&self.state) {
            State::Ready(producer) => producer.fatal(),
            State::Starting => None,
            State::Failed | State::Unwanted => Some(RDKafkaErrorCode::Fail),
        }
    }

    fn purge_queue(&self) {
        if let State::Ready(producer) = &*lock(&self.state) {
            producer.purge_queue();
        }
    }

    fn end(self: Box<Self>) {
        if let State::Ready(producer) = std::mem::replace(&mut *lock(&self.state), State::Unwanted) {
            producer.end();
        }
    }
}

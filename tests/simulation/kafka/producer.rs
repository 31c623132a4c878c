//! Simulates one librdkafka producer. It has a queue for each partition, numbers its batches in sequence, keeps up to
//! five requests in flight to each broker, and retries batches in their original order and with their original bounds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;
use walpost::diagnosis::Diagnosis;
use walpost::kafka::mailbox::Mailbox;
use walpost::kafka::properties::ProducerFailureMode;
use walpost::message::router::Record;

use super::KafkaEvent;
use super::broker::{BATCH_BYTES, ProduceResponse};
use super::direct::DirectProducer;
use super::record::RecordInRequest;
use crate::world::WorldState;

/// The limit of requests on a connection. librdkafka also applies it to the *records* of a partition.
const IN_FLIGHT_MAX: usize = 5;
/// A new producer gets its id after half a second, which is the timer of its first attempt.
const IDENTIFIED_AFTER: u64 = 505;

/// The state of one simulated librdkafka producer.
pub struct Producer {
    pub process: u32,
    /// The session of its process that last sent a record to it.
    pub session: u64,
    pub generation: u32,
    pub kind: ProducerFailureMode,
    pub mailbox: Arc<Mailbox>,
    /// If this is set, it takes the place of the model of librdkafka.
    pub direct: Option<DirectProducer>,
    /// The cluster that has responded to it.
    pub cluster: Option<&'static str>,
    pub identified: bool,
    pub epoch: u16,
    /// Every partition must be drained before the new epoch begins.
    pub bumping: bool,
    /// After a fatal error, nothing more is sent.
    pub dead: bool,
    pub silent: bool,
    pub ended: bool,
    /// Its process was killed.
    pub killed: bool,
    /// The connection to each broker.
    pub links: Vec<BrokerConnection>,
    pub parts: BTreeMap<(usize, usize), PartitionQueue>,
    /// Sends to these topics fail at once.
    pub bad_topics: BTreeSet<usize>,
    serve_at: Option<Instant>,
}

impl Producer {
    pub fn is_isolating(&self) -> bool {
        self.kind == ProducerFailureMode::Isolating
    }
}

/// A simulated producer's connection to one broker.
pub struct BrokerConnection {
    pub up: bool,
    pub connecting: bool,
    pub in_flight: usize,
    arrives_at: Instant,
    pub answers_at: Instant,
}

/// A producer's queue and sequence numbers for one partition.
#[derive(Default)]
pub struct PartitionQueue {
    pub queue: VecDeque<QueuedRecord>,
    /// The requests in flight, with the oldest first.
    pub out: VecDeque<u64>,
    pub not_before: Option<Instant>,
    /// Nothing is sent before all requests have come back.
    pub drains: bool,
    pub epoch: u16,
    /// The number of the message with sequence 0.
    pub base: u64,
    pub made: u64,
    pub acked: u64,
    pub next_ack: u64,
    pub next_err: u64,
}

impl PartitionQueue {
    pub fn fresh() -> PartitionQueue {
        PartitionQueue { base: 1, ..PartitionQueue::default() }
    }
}

/// A record that the simulated producer has accepted, and whose delivery it has not reported yet.
pub struct QueuedRecord {
    /// The position of the record in its partition, counted from 1.
    pub number: u64,
    pub ticket: usize,
    pub record: Record,
    pub in_request: RecordInRequest,
    pub possibly_stored: bool,
    /// If the record begins a batch that has been sent, this is the batch's last record. A retry sends the same batch.
    pub batch_ends: Option<u64>,
}

/// A simulated Kafka produce request, which carries one batch for one partition.
#[derive(Default)]
pub struct ProduceRequest {
    pub producer: usize,
    pub session: u64,
    pub broker: usize,
    pub topic: usize,
    pub partition: usize,
    pub epoch: u16,
    /// The sequence number of the first record.
    pub first: u64,
    pub records: Vec<RecordInRequest>,
    /// This is empty once the producer no longer waits for the response.
    pub messages: Vec<QueuedRecord>,
    pub answer: Option<ProduceResponse>,
    /// The connection has closed, so a response would reach nobody.
    pub abandoned: bool,
    /// The request stays in the broker's socket until this time.
    pub lies_until: Option<Instant>,
    /// A response arrives, but librdkafka does not report it.
    pub muted: bool,
}

impl WorldState {
    pub fn new_producer(
        &mut self,
        process: u32,
        kind: ProducerFailureMode,
        generation: u32,
        mailbox: Arc<Mailbox>,
        direct: Option<DirectProducer>,
    ) -> usize {
        let number = self.kafka.producers.len();
        let now = Instant::now();
        let link = || BrokerConnection { up: false, connecting: false, in_flight: 0, arrives_at: now, answers_at: now };
        self.kafka.producers.push(Producer {
            process,
            session: 0,
            generation,
            kind,
            mailbox,
            direct,
            cluster: None,
            identified: false,
            epoch: 0,
            bumping: false,
            dead: false,
            silent: false,
            ended: false,
            killed: false,
            links: self.kafka.brokers.iter().map(|_| link()).collect(),
            parts: BTreeMap::new(),
            bad_topics: BTreeSet::new(),
            serve_at: None,
        });
        self.note(|| format!("relay {process}: producer {number}, {kind:?}"));
        if self.kafka.producers[number].direct.is_some() {
            self.wake_producer(number, Duration::ZERO);
            return number;
        }
        self.bootstrap(number);
        let takes = IDENTIFIED_AFTER + self.rng.within(0..=10);
        self.kafka.after(Duration::from_millis(takes), KafkaEvent::Identified(number));
        number
    }

    pub fn identified(&mut self, number: usize, now: Instant) {
        if !self.brokers_answer(now) {
            return self.kafka.after(Duration::from_millis(500), KafkaEvent::Identified(number));
        }
        let producer = &mut self.kafka.producers[number];
        if producer.ended {
            return;
        }
        if producer.bumping {
            producer.bumping = false;
            producer.epoch += 1;
        }
        producer.identified = true;
        self.wake_producer(number, Duration::ZERO);
    }

    /// Makes the producer check its queues after `time` at the latest.
    pub fn wake_producer(&mut self, number: usize, time: Duration) {
        let at = Instant::now() + time;
        let producer = &mut self.kafka.producers[number];
        if producer.serve_at.is_none_or(|before| before > at) {
            producer.serve_at = Some(at);
            self.kafka.at(at, KafkaEvent::Serve(number));
        }
    }

    pub fn serve(&mut self, number: usize, now: Instant) {
        let producer = &mut self.kafka.producers[number];
        if producer.serve_at.is_some_and(|at| at <= now) {
            producer.serve_at = None;
        }
        if producer.direct.is_some() && !producer.ended {
            return self.poll_direct(number, now);
        }
        if producer.ended || producer.dead || producer.silent || !producer.identified {
            return;
        }
        if producer.bumping {
            if producer.parts.values().all(|part| part.out.is_empty()) {
                self.kafka.after(Duration::from_millis(20), KafkaEvent::Identified(number));
            }
            return;
        }
        let places: Vec<_> =
            producer.parts.iter().filter(|(_, part)| !part.queue.is_empty()).map(|(at, _)| *at).collect();
        for (topic, partition) in places {
            self.serve_part(number, topic, partition, now);
        }
    }

    fn serve_part(&mut self, number: usize, topic: usize, partition: usize, now: Instant) {
        let broker = self.leader(topic, partition);
        let producer = &mut self.kafka.producers[number];
        let link = &mut producer.links[broker];
        if !link.up {
            if !std::mem::replace(&mut link.connecting, true) {
                let takes = self.rng.delay(1..=200);
                self.kafka.after(takes, KafkaEvent::LinkUp(number, broker));
            }
            return;
        }
        let Some(part) = producer.parts.get_mut(&(topic, partition)) else { return };
        if part.drains && !part.out.is_empty() {
            return;
        }
        part.drains = false;
        if let Some(at) = part.not_before.filter(|at| *at > now) {
            return self.wake_producer(number, at - now);
        }
        if part.epoch != producer.epoch {
            if !part.out.is_empty() {
                return;
            }
            part.epoch = producer.epoch;
            part.base = part.queue.front().map_or(part.made + 1, |message| message.number);
            (part.next_ack, part.next_err) = (0, 0);
        }
        while let Some(request) = self.next_batch(number, topic, partition, broker) {
            self.dispatch(request, now);
        }
    }

    /// Returns the next request to a partition, if the limits allow another one.
    fn next_batch(&mut self, number: usize, topic: usize, partition: usize, broker: usize) -> Option<ProduceRequest> {
        let wanted = match self.kafka.producers[number].kind {
            ProducerFailureMode::Gapless { batch_size, .. } => batch_size,
            ProducerFailureMode::Isolating => 1_000_000,
        };
        // A batch is often sent before it is full.
        let most = if self.rng.percent(50) { self.rng.within(1..=6) as usize } else { 10_000 };
        let producer = &mut self.kafka.producers[number];
        if producer.links[broker].in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let part = producer.parts.get_mut(&(topic, partition))?;
        let requests = part.out.iter().filter_map(|id| self.kafka.requests.get(id));
        if requests.map(|request| request.records.len()).sum::<usize>() >= IN_FLIGHT_MAX {
            return None;
        }
        let base = part.base;
        let front = part.queue.front()?;
        let first = front.number - base;
        let ends = front.batch_ends;
        let mut bytes = BATCH_BYTES;
        let mut messages: Vec<QueuedRecord> = Vec::new();
        while let Some(message) = part.queue.front() {
            let fits = match ends {
                Some(ends) => message.number <= ends,
                None => {
                    let begins = messages.is_empty();
                    let room = bytes + message.in_request.bytes <= wanted && messages.len() < most;
                    begins || room && message.batch_ends.is_none()
                }
            };
            if !fits {
                break;
            }
            bytes += message.in_request.bytes;
            messages.extend(part.queue.pop_front());
        }
        Some(ProduceRequest {
            producer: number,
            session: producer.session,
            broker,
            topic,
            partition,
            epoch: part.epoch,
            first,
            records: messages.iter().map(|message| message.in_request).collect(),
            messages,
            answer: None,
            abandoned: false,
            lies_until: None,
            muted: false,
        })
    }

    fn dispatch(&mut self, request: ProduceRequest, now: Instant) {
        let delay = self.kafka_delay();
        let number = self.kafka.requests_made;
        self.kafka.requests_made += 1;
        let producer = &mut self.kafka.producers[request.producer];
        let link = &mut producer.links[request.broker];
        link.in_flight += 1;
        // The broker takes up a request only after it has answered the previous one of the connection.
        link.arrives_at = (link.arrives_at + self.plan.replication_wait).max(now + delay);
        let at = link.arrives_at;
        if let Some(part) = producer.parts.get_mut(&(request.topic, request.partition)) {
            part.out.push_back(number);
        }
        self.kafka.requests.insert(number, request);
        self.kafka.at(at, KafkaEvent::Arrives(number));
    }

    pub fn link_up(&mut self, number: usize, broker: usize) {
        let up = self.kafka.brokers[broker].up;
        let producer = &mut self.kafka.producers[number];
        if producer.ended {
            return;
        }
        if !up {
            let error = Diagnosis::new(format!("broker {broker}: Connection refused"), "");
            producer.mailbox.put(|inbox| inbox.error = Some(error));
            let pause = self.rng.millis(300..=1_500);
            return self.kafka.after(pause, KafkaEvent::LinkUp(number, broker));
        }
        (producer.links[broker].connecting, producer.links[broker].up) = (false, true);
        self.wake_producer(number, Duration::ZERO);
    }

    /// Breaks a connection. Some requests that had not been served may already be in the broker's socket.
    pub fn break_link(&mut self, number: usize, broker: usize, now: Instant) {
        if self.kafka.producers[number].direct.is_some() {
            return self.break_direct_links(number, broker, now);
        }
        let link = &mut self.kafka.producers[number].links[broker];
        if !link.up {
            return;
        }
        (link.up, link.in_flight) = (false, 0);
        (link.arrives_at, link.answers_at) = (now, now);
        self.note(|| format!("producer {number}: the connection to broker {broker} breaks"));
        self.abandon(number, broker);
        self.wake_producer(number, Duration::from_millis(100));
    }

    /// Abandons the requests to a broker. Their records return to the queue, to be sent again.
    pub fn abandon(&mut self, number: usize, broker: usize) {
        let ours = |request: &&mut ProduceRequest| request.producer == number && request.broker == broker;
        let lies_until = self.lies_until(number);
        let mut arrives = true;
        let mut gone = Vec::new();
        let mut back = Vec::new();
        for (id, request) in self.kafka.requests.iter_mut().map(|(id, request)| (*id, request)) {
            if !ours(&&mut *request) || request.abandoned {
                continue;
            }
            (request.abandoned, request.lies_until) = (true, lies_until);
            back.push((request.topic, request.partition, std::mem::take(&mut request.messages)));
            // A connection delivers a prefix of what was sent on it.
            arrives &= request.answer.is_some() || self.rng.percent(60);
            if !arrives || request.answer.is_some() {
                gone.push(id);
            }
        }
        for id in gone {
            self.kafka.requests.remove(&id);
        }
        // The newest batch goes first, because each is put at the front.
        for (topic, partition, messages) in back.into_iter().rev() {
            self.put_back(number, topic, partition, messages, true);
        }
    }

    /// The requests of an ended producer may stay in a broker's socket, but for less time than the slot's next holder
    /// waits.
    fn lies_until(&mut self, number: usize) -> Option<Instant> {
        let producer = &self.kafka.producers[number];
        let quick = *self.plan.kafka_delay.end() <= 100;
        if !producer.ended || !quick || !self.rng.percent(40) {
            return None;
        }
        let most = if producer.killed { 4_000 } else { 500 };
        Some(Instant::now() + self.rng.millis(0..=most))
    }

    /// Returns the records of one batch to the front of their queue.
    pub fn put_back(
        &mut self,
        number: usize,
        topic: usize,
        partition: usize,
        mut messages: Vec<QueuedRecord>,
        possibly: bool,
    ) {
        let requests = &self.kafka.requests;
        let Some(part) = self.kafka.producers[number].parts.get_mut(&(topic, partition)) else { return };
        part.out.retain(|id| requests.get(id).is_some_and(|request| !request.abandoned));
        part.drains = true;
        let last = messages.last().map(|message| message.number);
        if let Some(first) = messages.first_mut() {
            first.batch_ends = last;
        }
        for mut message in messages.into_iter().rev() {
            message.possibly_stored |= possibly;
            let place = part.queue.partition_point(|queued| queued.number < message.number);
            part.queue.insert(place, message);
        }
    }

    /// Stops the producer from sending, and returns all unsent records.
    pub fn purge_queue(&mut self, number: usize) {
        self.kafka.producers[number].dead = true;
        let parts = self.kafka.producers[number].parts.values_mut();
        let messages: Vec<QueuedRecord> = parts.flat_map(|part| part.queue.drain(..)).collect();
        for message in messages {
            self.report_failure(number, message, Code::PurgeQueue, None);
        }
    }

    /// Ends the producer. `reports` is false if its process has died.
    pub fn end_producer(&mut self, number: usize, reports: bool) {
        let producer = &mut self.kafka.producers[number];
        if std::mem::replace(&mut producer.ended, true) {
            return;
        }
        producer.killed = !reports;
        if producer.direct.is_some() {
            return self.end_direct(number, reports);
        }
        if reports {
            self.purge_queue(number);
        }
        for broker in 0..self.kafka.brokers.len() {
            self.abandon(number, broker);
        }
        let parts = std::mem::take(&mut self.kafka.producers[number].parts);
        if reports {
            let messages = parts.into_values().flat_map(|part| part.queue);
            for message in messages.collect::<Vec<_>>() {
                self.report_failure(number, message, Code::PurgeInflight, None);
            }
            let takes = self.rng.millis(1..=500);
            self.kafka.after(takes, KafkaEvent::Gone(number));
        }
    }

    pub fn gone(&mut self, number: usize) {
        let producer = &self.kafka.producers[number];
        let generation = producer.generation;
        producer.mailbox.put(|inbox| inbox.dropped.push(generation));
    }

    /// Returns the number of a relay's requests that no broker has served yet.
    pub fn requests_in_flight(&self, process: u32) -> usize {
        let open = |request: &&ProduceRequest| {
            let producer = &self.kafka.producers[request.producer];
            producer.process == process && !request.abandoned && request.answer.is_none()
        };
        let exchanges = self.kafka.exchanges.values().filter(|exchange| exchange.is_unserved());
        let direct = exchanges.filter(|exchange| self.kafka.producers[exchange.producer].process == process);
        self.kafka.requests.values().filter(open).count() + direct.count()
    }
}

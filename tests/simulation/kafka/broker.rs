//! Simulates the brokers. Their partitions store batches by the rules for idempotent producers, and reject them for
//! every known reason.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::producer::ProduceRequest;
use super::record::RecordInRequest;
use super::{KafkaEvent, keep_newest};
use crate::ledger::StoredRecordOrigin;
use crate::log::{RowId, RowKind, topic_name};
use crate::plan::{Fault, SeedPlan};
use crate::world::WorldState;

/// A simulated Kafka broker, which can be running, stopped or frozen.
pub struct Broker {
    pub up: bool,
    pub frozen_until: Instant,
}

/// A topic of the simulated cluster.
pub struct Topic {
    pub name: String,
    pub partitions: Vec<Partition>,
    /// This is `None` until a client requests the topic.
    pub exists_from: Option<Instant>,
    pub authorised: bool,
    pub limit_bytes: usize,
}

/// A simulated Kafka partition, with its records and the sequence numbers of its producers.
#[derive(Default)]
pub struct Partition {
    offset: i64,
    /// The stored records in order.
    pub records: Vec<RecordInRequest>,
    /// The state of each producer that the partition knows.
    known: BTreeMap<usize, ProducerSequence>,
    pub no_leader_until: Option<Instant>,
    /// The session of the newest record, and its process.
    newest: Option<(u64, u32)>,
}

/// The epoch and sequence numbers that a partition keeps for an idempotent producer in order to detect duplicates and
/// gaps.
struct ProducerSequence {
    epoch: u16,
    last: u64,
    /// The first and the last sequence number of the five newest batches, with their offsets.
    batches: VecDeque<(u64, u64, i64)>,
}

/// This topic accepts every record.
pub const DEAD_LETTERS: &str = "walpost.dead_letter";
/// A batch has a header of its own.
pub const BATCH_BYTES: usize = 61;
const REMEMBERED_BATCHES: usize = 5;
/// A frozen broker may recover early, so its waiting requests are checked at this interval.
const LOOKS_AGAIN: Duration = Duration::from_secs(1);

/// A simulated broker's response to a produce request.
#[derive(Debug)]
pub enum ProduceResponse {
    Stored {
        offset: i64,
    },
    /// The batch was stored before. If that was long ago, the offset is unknown.
    Duplicate {
        offset: i64,
    },
    OutOfOrder,
    /// A retriable error.
    Again {
        stored: bool,
    },
    /// A permanent error. `culprit` is the record that the broker's message identifies.
    Refused {
        code: Code,
        culprit: Option<usize>,
    },
}

impl Topic {
    /// Creates the topics for rows, followed by the dead-letter topic.
    pub fn all(plan: &SeedPlan, now: Instant) -> Vec<Topic> {
        let topic = |name: String, partitions: u32, limit_bytes: usize| Topic {
            name,
            partitions: (0..partitions).map(|_| Partition::default()).collect(),
            exists_from: (!plan.late_topics).then_some(now),
            authorised: true,
            limit_bytes,
        };
        let ordinary = plan.topics.iter().enumerate();
        let mut all: Vec<Topic> =
            ordinary.map(|(number, count)| topic(topic_name(number), *count, plan.limit_bytes)).collect();
        all.push(topic(DEAD_LETTERS.to_owned(), 1, 1_000_000));
        all
    }

    pub fn exists(&self, now: Instant) -> bool {
        self.exists_from.is_some_and(|from| now >= from)
    }
}

impl WorldState {
    /// Returns the broker that leads a partition.
    pub fn leader(&self, topic: usize, partition: usize) -> usize {
        (topic + partition) % self.kafka.brokers.len()
    }

    /// Handles a request, whether or not its producer still waits for the response.
    pub fn arrives(&mut self, number: u64, now: Instant) {
        let Some(mut request) = self.kafka.requests.remove(&number) else { return };
        let broker = &self.kafka.brokers[request.broker];
        if !broker.up {
            return;
        }
        if let Some(until) = request.lies_until.max(Some(broker.frozen_until)).filter(|until| *until > now) {
            self.kafka.requests.insert(number, request);
            return self.kafka.at(until.min(now + LOOKS_AGAIN), KafkaEvent::Arrives(number));
        }
        let answer = self.produce(&request, now);
        self.note(|| {
            let rows: Vec<_> = request.records.iter().map(|record| record.row).collect();
            let ProduceRequest { producer, topic, partition, first, epoch, .. } = &request;
            format!(
                "broker: producer {producer} to {topic}-{partition} rows {rows:?}, sequence {epoch}/{first}: {answer:?}"
            )
        });
        request.answer = Some(answer);
        if request.abandoned {
            return;
        }
        let rate = self.plan.rates.lost_answers;
        let delay = self.plan.replication_wait + self.kafka_delay();
        let producer = request.producer;
        let broker = request.broker;
        let link = &mut self.kafka.producers[producer].links[broker];
        link.answers_at = link.answers_at.max(now + delay);
        let at = link.answers_at;
        self.kafka.requests.insert(number, request);
        if self.happens(rate) {
            self.break_link(producer, broker, now);
        } else {
            self.kafka.at(at, KafkaEvent::Answered(number));
        }
    }

    pub fn produce(&mut self, request: &ProduceRequest, now: Instant) -> ProduceResponse {
        let refused = |code, culprit| ProduceResponse::Refused { code, culprit };
        let rates = self.plan.rates.clone();
        let topic = &self.kafka.topics[request.topic];
        let partition = &topic.partitions[request.partition];
        if partition.no_leader_until.is_some_and(|until| until > now) || self.happens(rates.retried) {
            return ProduceResponse::Again { stored: false };
        }
        let topic = &self.kafka.topics[request.topic];
        if !topic.authorised {
            return refused(Code::TopicAuthorizationFailed, None);
        }
        let bytes = BATCH_BYTES + request.records.iter().map(|record| record.bytes).sum::<usize>();
        let alone = request.records.len() == 1;
        if bytes > topic.limit_bytes {
            if alone {
                self.ledger.refused(request.records[0].row);
            }
            return refused(Code::MessageSizeTooLarge, None);
        }
        let letters = self.is_dead_letter_topic(request.topic);
        let invalid = |record: &RecordInRequest| !letters && self.log.rows[record.row].kind == RowKind::Invalid;
        if let Some(culprit) = request.records.iter().position(invalid) {
            let named = self.plan.broker_names_culprit;
            if alone || named {
                self.ledger.refused(request.records[culprit].row);
            }
            return refused(Code::InvalidRecord, named.then_some(culprit));
        }
        if self.happens(rates.refused) {
            let passing = [Code::NetworkException, Code::Unknown, Code::ThrottlingQuotaExceeded];
            return refused(*self.rng.pick(&passing), None);
        }
        if self.happens(rates.route) {
            return refused(Code::PolicyViolation, None);
        }
        self.store(request, &rates)
    }

    /// Stores the batch if its sequence number allows that.
    fn store(&mut self, request: &ProduceRequest, rates: &crate::plan::FaultRates) -> ProduceResponse {
        let last = request.first + request.records.len() as u64 - 1;
        let forgets_offset = self.happens(rates.no_offset);
        let partition = &mut self.kafka.topics[request.topic].partitions[request.partition];
        if let Some(known) = partition.known.get(&request.producer) {
            if request.epoch < known.epoch {
                return ProduceResponse::Refused { code: Code::InvalidProducerEpoch, culprit: None };
            }
            if request.epoch > known.epoch {
                if request.first != 0 {
                    return ProduceResponse::OutOfOrder;
                }
            } else if last <= known.last {
                let batch = known.batches.iter().find(|batch| (batch.0, batch.1) == (request.first, last));
                let offset = batch.filter(|_| !forgets_offset).map_or(-1, |batch| batch.2);
                return ProduceResponse::Duplicate { offset };
            } else if request.first != known.last + 1 {
                return ProduceResponse::OutOfOrder;
            }
        }
        // A broker that does not know the producer accepts any first sequence number.
        let offset = partition.offset;
        partition.offset += request.records.len() as i64;
        let fresh = || ProducerSequence { epoch: request.epoch, last, batches: VecDeque::new() };
        let known = partition.known.entry(request.producer).or_insert_with(fresh);
        if known.epoch != request.epoch {
            *known = fresh();
        }
        known.last = last;
        keep_newest(&mut known.batches, (request.first, last, offset), REMEMBERED_BATCHES);
        partition.records.extend(&request.records);
        self.check_partition_order(request);
        self.check_acquisition_order(request);
        let letters = self.is_dead_letter_topic(request.topic);
        let process = self.kafka.producers[request.producer].process;
        for record in &request.records {
            if letters {
                self.ledger.dead_lettered(record.row);
                continue;
            }
            let producer = request.producer as u32;
            let epoch = record.epoch;
            // A deferred record has no header that shows where it comes from.
            let streamed = record.streamed && !self.parked.has_deferred(record.row);
            let by = StoredRecordOrigin { process, producer, epoch, streamed };
            if let Err(text) = self.ledger.stored(&mut self.log, record.row, by, request.abandoned || !streamed) {
                self.violated(text);
            }
        }
        if self.happens(rates.stored_and_retried) {
            return ProduceResponse::Again { stored: true };
        }
        ProduceResponse::Stored { offset }
    }

    pub fn is_dead_letter_topic(&self, topic: usize) -> bool {
        topic == self.plan.topics.len()
    }

    /// Returns a random topic for rows.
    fn any_topic(&mut self) -> usize {
        self.rng.below(self.plan.topics.len() as u64) as usize
    }

    /// Checks that no row of the request has its first copy behind a row that was committed later.
    fn check_partition_order(&mut self, request: &ProduceRequest) {
        if !self.checks_partition_order {
            return;
        }
        let records = &self.kafka.topics[request.topic].partitions[request.partition].records;
        let earlier = &records[..records.len() - request.records.len()];
        let rows = || earlier.iter().map(|record| record.row).filter(|row| self.log.rows[*row].exists());
        let Some(newest) = rows().max() else { return };
        let is_late = |row: &RowId| *row < newest && self.log.rows[*row].exists() && rows().all(|other| other != *row);
        if let Some(row) = request.records.iter().map(|record| record.row).find(is_late) {
            self.violated(format!("row {newest} arrived before row {row} of the same partition"));
        }
    }

    /// Checks that a relay that takes over the slot has waited for the requests of the previous holder.
    fn check_acquisition_order(&mut self, request: &ProduceRequest) {
        let process = self.kafka.producers[request.producer].process;
        let partition = &mut self.kafka.topics[request.topic].partitions[request.partition];
        let own = (request.session, process);
        let late = partition.newest.filter(|newest| *newest > own && newest.1 != process);
        partition.newest = partition.newest.max(Some(own));
        let slow = *self.plan.kafka_delay.end() > 500;
        // No takeover delay can outlast the requests that a frozen process or broker still holds.
        let frozen = [Fault::FreezeBroker, Fault::FreezeRelay, Fault::HangStream].map(|fault| self.plan.has(fault));
        if let Some((_, newer)) = late.filter(|_| !slow && !frozen.contains(&true)) {
            self.violated(format!("relay {process} wrote a record after its successor, relay {newer}, did"));
        }
    }

    /// Makes a broker stop responding for a while. It keeps the requests that arrive meanwhile.
    pub fn freeze_broker(&mut self, now: Instant) {
        let broker = self.rng.below(self.kafka.brokers.len() as u64) as usize;
        let time = self.rng.delay(1_000..=40_000);
        self.note(|| format!("broker {broker} is frozen for {time:?}"));
        self.kafka.brokers[broker].frozen_until = now + time;
    }

    /// Stops a broker for a while. The requests in flight to it are lost.
    pub fn stop_broker(&mut self, now: Instant) {
        let broker = self.rng.below(self.kafka.brokers.len() as u64) as usize;
        let time = self.rng.delay(500..=30_000);
        self.note(|| format!("broker {broker} is stopped for {time:?}"));
        self.kafka.brokers[broker].up = false;
        self.kafka.after(time, KafkaEvent::BrokerUp(broker));
        for producer in 0..self.kafka.producers.len() {
            self.break_link(producer, broker, now);
        }
        self.kafka.requests.retain(|_, request| request.broker != broker);
    }

    /// Whether a new client would find all brokers healthy.
    pub fn brokers_answer(&self, now: Instant) -> bool {
        self.kafka.brokers.iter().all(|broker| broker.up && broker.frozen_until <= now)
    }

    pub fn lower_limit(&mut self) {
        let topic = self.any_topic();
        self.note(|| format!("max.message.bytes of topic {topic} is lowered"));
        // This is enough for any ordinary row, and for the header of its batch.
        self.kafka.topics[topic].limit_bytes = 1_000;
    }

    pub fn unauthorise(&mut self) {
        let topic = self.any_topic();
        let time = self.rng.delay(200..=20_000);
        self.note(|| format!("topic {topic} denies writes for {time:?}"));
        self.kafka.topics[topic].authorised = false;
        self.kafka.after(time, KafkaEvent::Authorised(topic));
    }

    pub fn no_leader(&mut self, now: Instant) {
        let topic = self.any_topic();
        let partition = self.rng.below(self.kafka.topics[topic].partitions.len() as u64) as usize;
        let time = self.rng.delay(5..=10_000);
        self.note(|| format!("{topic}-{partition} has no leader for {time:?}"));
        self.kafka.topics[topic].partitions[partition].no_leader_until = Some(now + time);
    }

    pub fn add_partitions(&mut self) {
        let topic = self.any_topic();
        self.note(|| format!("topic {topic} gets one more partition"));
        self.kafka.topics[topic].partitions.push(Partition::default());
        for process in 0..self.kafka.metadata_workers.len() {
            let seen_after = Duration::from_millis(self.rng.within(0..=10_000));
            self.kafka.after(seen_after, KafkaEvent::Refreshed(process));
        }
    }
}

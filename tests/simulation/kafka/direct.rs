//! Runs the real engine of the direct producer against the simulated brokers. This module replaces its thread and its
//! connections, and checks its requests and reports against what the brokers have done.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;
use walpost::diagnosis::Diagnosis;
use walpost::kafka::direct::engine::{Action, Engine, Link};
use walpost::kafka::direct::protocol::{
    self, BatchResult, Metadata, PartitionBatch, ProducerId, Request, Response, TopicMetadata,
};
use walpost::kafka::mailbox::{DeliveredReport, FailedReport, MailboxContents};

use super::KafkaEvent;
use super::bootstrap::CLUSTER;
use super::broker::ProduceResponse;
use super::producer::ProduceRequest;
use super::record::RecordInRequest;
use crate::log::RowId;
use crate::world::WorldState;

/// The driver's limit for the opening of a connection.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);
const LOOKS_AGAIN: Duration = Duration::from_secs(1);

/// A topic and one of its partitions.
type Place = (usize, usize);

/// The engine of one producer, and what the simulation has seen of it.
pub struct DirectProducer {
    pub engine: Engine,
    /// The broker and the cluster that each open connection leads to.
    connections: BTreeMap<Link, (usize, &'static str)>,
    /// The records that have no report yet, by ticket.
    pub unreported: BTreeMap<usize, (RowId, Place)>,
    /// The attempts with each first sequence number.
    batches: BTreeMap<(Place, u64), Attempts>,
    /// The first sequence number of the batch in which each unreported row was sent.
    sent_in: BTreeMap<RowId, u64>,
}

struct Attempts {
    rows: Vec<RowId>,
    count: u32,
    /// Whether a broker has stored one of them.
    is_stored: bool,
    is_rejected: bool,
}

/// The opening of a connection, or a request on one.
pub struct Exchange {
    pub producer: usize,
    link: Link,
    broker: usize,
    /// This is `None` for the opening.
    request: Option<Request>,
    session: u64,
    times_out_at: Instant,
    response: Option<Response>,
    /// The connection has been reset, but the request has left.
    is_abandoned: bool,
}

impl Exchange {
    /// Returns the producer if the next step is its own. A request that has left arrives even if its process is frozen.
    pub fn waiting_producer(&self) -> Option<usize> {
        (self.request.is_none() || self.response.is_some()).then_some(self.producer)
    }

    /// Whether a broker may still store records that the producer is waiting for.
    pub fn is_unserved(&self) -> bool {
        matches!(self.request, Some(Request::Produce(..))) && self.response.is_none() && !self.is_abandoned
    }
}

impl DirectProducer {
    pub fn new(engine: Engine) -> DirectProducer {
        let (connections, unreported, batches, sent_in) = Default::default();
        DirectProducer { engine, connections, unreported, batches, sent_in }
    }
}

impl WorldState {
    pub fn direct(&mut self, number: usize) -> &mut DirectProducer {
        self.kafka.producers[number].direct.as_mut().expect("a direct producer")
    }

    /// Polls the engine soon if it has asked for that, as the producer's handle does.
    pub fn wake_direct(&mut self, number: usize) {
        if self.direct(number).engine.take_needs_poll() {
            self.wake_producer(number, Duration::ZERO);
        }
    }

    pub fn poll_direct(&mut self, number: usize, now: Instant) {
        let mut actions = Vec::new();
        let next_poll = self.direct(number).engine.poll(now, &mut actions);
        self.report_outcomes(number, now);
        actions.into_iter().for_each(|action| self.perform(number, action, now));
        if let Some(at) = next_poll {
            self.wake_producer(number, at - now);
        }
    }

    fn perform(&mut self, producer: usize, action: Action, now: Instant) {
        let (link, broker, request, timeout) = match action {
            Action::Abandon(link) => return self.abandon_link(producer, link, now),
            Action::Close(link) | Action::Discard(link) => {
                self.direct(producer).connections.remove(&link);
                return;
            }
            Action::Connect { link, address } => (link, address.parse().expect("a broker"), None, SETUP_TIMEOUT),
            Action::Send { link, request } => {
                let (broker, cluster) = self.direct(producer).connections[&link];
                if let Request::Produce(id, batches) = &request {
                    self.check_request(producer, cluster, *id, batches);
                }
                (link, broker, Some(request), self.direct(producer).engine.response_timeout())
            }
        };
        let session = self.kafka.producers[producer].session;
        let times_out_at = now + timeout;
        let exchange =
            Exchange { producer, link, broker, request, session, times_out_at, response: None, is_abandoned: false };
        self.kafka.requests_made += 1;
        self.kafka.exchanges.insert(self.kafka.requests_made, exchange);
        let delay = self.kafka_delay();
        self.kafka.after(delay, KafkaEvent::Exchanges(self.kafka.requests_made));
    }

    /// Resets one connection. A request that has left still arrives.
    fn abandon_link(&mut self, producer: usize, link: Link, now: Instant) {
        let is_running =
            |exchange: &Exchange| (exchange.producer, exchange.link) == (producer, link) && !exchange.is_abandoned;
        let (&id, _) = self.kafka.exchanges.iter().find(|(_, exchange)| is_running(exchange)).expect("a busy link");
        let exchange = self.kafka.exchanges.remove(&id).expect("a running exchange");
        self.lose_connection(producer, link, now);
        if exchange.is_unserved() {
            self.kafka.exchanges.insert(id, Exchange { is_abandoned: true, ..exchange });
        }
    }

    fn place(&self, batch: &PartitionBatch) -> Place {
        let topic = self.kafka.topics.iter().position(|topic| *topic.name == *batch.topic).expect("a known topic");
        (topic, batch.partition as usize)
    }

    fn check_request(&mut self, number: usize, cluster: &str, id: ProducerId, batches: &[PartitionBatch]) {
        let mut faults = Vec::new();
        faults.extend((cluster != CLUSTER).then_some("to another cluster"));
        faults.extend((id.epoch != 0).then_some("with a raised epoch"));
        faults.extend(self.direct(number).engine.fatal_error().map(|_| "after it has stopped"));
        for batch in batches {
            let key = (self.place(batch), batch.batch.base_sequence as u64);
            let rows = Vec::from_iter(records_of(batch).iter().map(|record| record.row));
            self.direct(number).sent_in.extend(rows.iter().map(|row| (*row, key.1)));
            let fresh = || Attempts { rows: rows.clone(), count: 0, is_stored: false, is_rejected: false };
            let attempts = self.direct(number).batches.entry(key).or_insert_with(fresh);
            if attempts.is_rejected && attempts.count == 1 {
                *attempts = fresh();
            }
            attempts.count += 1;
            faults.extend((attempts.rows != rows).then_some("with sequence numbers that stood for other records"));
        }
        if let Some(fault) = faults.first() {
            self.violated(format!("producer {number} sends a batch {fault}"));
        }
    }

    /// Advances an exchange: its request reaches the broker, or its response reaches the producer.
    pub fn exchanges(&mut self, id: u64, now: Instant) {
        let Some(mut exchange) = self.kafka.exchanges.remove(&id) else { return };
        let Exchange { producer: number, link, broker, .. } = exchange;
        if let Some(response) = exchange.response.take() {
            let must_stop = self.must_stop(&exchange, &response);
            let DirectProducer { engine, .. } = self.direct(number);
            engine.on_response(link, response, now);
            if must_stop && engine.fatal_error().is_none() {
                self.violated(format!("producer {number} continues after an error that must stop it"));
            }
            return self.poll_direct(number, now);
        }
        let (is_up, frozen_until) = (self.kafka.brokers[broker].up, self.kafka.brokers[broker].frozen_until);
        if !is_up || now >= exchange.times_out_at {
            if !exchange.is_abandoned {
                self.lose_connection(number, link, now);
            }
            exchange.is_abandoned = true;
        }
        if !is_up || exchange.is_abandoned && exchange.request.is_none() {
            return;
        }
        if frozen_until > now {
            self.kafka.exchanges.insert(id, exchange);
            return self.kafka.at(frozen_until.min(now + LOOKS_AGAIN), KafkaEvent::Exchanges(id));
        }
        let response = match &exchange.request {
            None => return self.open_connection(number, link, broker, now),
            Some(Request::ProducerId) => Response::ProducerId(Ok(ProducerId { id: number as i64, epoch: 0 })),
            Some(Request::Metadata(names)) => Response::Metadata(self.describe(names, now)),
            Some(Request::Produce(id, batches)) => {
                let result = |batch: &PartitionBatch| {
                    (batch.topic.to_string(), vec![self.store_batch(&exchange, *id, batch, now)])
                };
                let topics = batches.iter().map(result).collect();
                Response::Produce(protocol::ProduceResponse { topics, throttle_ms: 0 })
            }
        };
        if exchange.is_abandoned {
            return;
        }
        if self.happens(self.plan.rates.lost_answers) {
            return self.lose_connection(number, link, now);
        }
        self.kafka.exchanges.insert(id, Exchange { response: Some(response), ..exchange });
        let delay = self.plan.replication_wait + self.kafka_delay();
        self.kafka.after(delay, KafkaEvent::Exchanges(id));
    }

    fn open_connection(&mut self, number: usize, link: Link, broker: usize, now: Instant) {
        let Some(cluster) = self.cluster_of_new_client() else { return self.lose_connection(number, link, now) };
        self.note(|| format!("producer {number}: {link:?} reaches broker {broker} of the cluster {cluster:?}"));
        self.direct(number).connections.insert(link, (broker, cluster));
        // Every other producer takes its brokers for distant ones, to which it opens more connections.
        let round_trip = Duration::from_millis(if number.is_multiple_of(2) { 1 } else { 30 });
        self.direct(number).engine.on_connected(link, cluster, round_trip);
        let producer = &mut self.kafka.producers[number];
        producer.cluster.get_or_insert(cluster);
        producer.mailbox.put(|_| {});
        self.poll_direct(number, now);
    }

    fn lose_connection(&mut self, number: usize, link: Link, now: Instant) {
        self.note(|| format!("producer {number}: {link:?} is lost"));
        self.direct(number).connections.remove(&link);
        self.direct(number).engine.on_lost(link, now);
        let is_cut_off = self.direct(number).engine.is_cut_off();
        self.kafka.producers[number].mailbox.put(|inbox| {
            inbox.error = Some(Diagnosis::new(format!("{link:?}: Connection refused"), ""));
            inbox.all_brokers_down |= is_cut_off;
        });
        self.wake_producer(number, Duration::ZERO);
    }

    /// Resets the connections to a broker. A request that has left may still arrive.
    pub fn break_direct_links(&mut self, number: usize, broker: usize, now: Instant) {
        let is_affected = |exchange: &Exchange| (exchange.producer, exchange.broker) == (number, broker);
        let running = self.kafka.exchanges.iter().filter(|(_, it)| is_affected(it) && !it.is_abandoned);
        for id in Vec::from_iter(running.map(|(id, _)| *id)) {
            let exchange = self.kafka.exchanges.remove(&id).expect("a running exchange");
            self.lose_connection(number, exchange.link, now);
            if exchange.is_unserved() && self.rng.percent(60) {
                self.kafka.exchanges.insert(id, Exchange { is_abandoned: true, ..exchange });
            }
        }
        let DirectProducer { connections, engine, .. } = self.direct(number);
        let idle = Vec::from_iter(connections.iter().filter(|(_, (to, _))| *to == broker).map(|(link, _)| *link));
        for link in idle {
            connections.remove(&link);
            engine.on_closed(link);
        }
    }

    /// Ends the producer. `reports` is false if its process has died.
    pub fn end_direct(&mut self, number: usize, reports: bool) {
        let now = Instant::now();
        self.direct(number).engine.purge();
        (0..self.kafka.brokers.len()).for_each(|broker| self.break_direct_links(number, broker, now));
        self.direct(number).engine.close(now);
        if reports {
            self.report_outcomes(number, now);
            self.gone(number);
        }
        self.direct(number).unreported.clear();
    }

    /// Answers a Metadata request. Like a retriable error, an outdated leader is possible at any time.
    fn describe(&mut self, names: &[Arc<str>], now: Instant) -> Metadata {
        let count = self.kafka.brokers.len();
        let shift = usize::from(self.happens(self.plan.rates.retried));
        let requested =
            self.kafka.topics.iter().enumerate().filter(|(_, it)| names.iter().any(|name| **name == it.name));
        let topics = requested.map(|(number, topic)| {
            let leaders = topic.partitions.iter().enumerate().map(|(index, partition)| {
                let has_leader = partition.no_leader_until.is_none_or(|until| until <= now);
                (index as i32, if has_leader { ((self.leader(number, index) + shift) % count) as i32 } else { -1 })
            });
            let name = topic.name.clone();
            match (topic.exists(now), topic.authorised) {
                (true, true) => TopicMetadata { name, code: Code::NoError, leaders: leaders.collect() },
                (false, _) => TopicMetadata { name, code: Code::UnknownTopicOrPartition, leaders: Vec::new() },
                (_, false) => TopicMetadata { name, code: Code::TopicAuthorizationFailed, leaders: Vec::new() },
            }
        });
        let brokers = (0..count).map(|broker| (broker as i32, broker.to_string())).collect();
        Metadata { cluster_id: CLUSTER.to_owned(), brokers, topics: topics.collect() }
    }

    fn store_batch(
        &mut self,
        exchange: &Exchange,
        id: ProducerId,
        batch: &PartitionBatch,
        now: Instant,
    ) -> BatchResult {
        let Exchange { producer, session, broker, is_abandoned: abandoned, .. } = *exchange;
        let (topic, partition) = self.place(batch);
        let (epoch, first, records) = (id.epoch as u16, batch.batch.base_sequence as u64, records_of(batch));
        let request = ProduceRequest {
            producer,
            session,
            broker,
            topic,
            partition,
            epoch,
            first,
            records,
            abandoned,
            ..ProduceRequest::default()
        };
        let is_leader = self.leader(topic, partition) == broker;
        let answer = if is_leader { self.produce(&request, now) } else { ProduceResponse::Again { stored: false } };
        self.note(|| format!("broker: producer {producer} to {topic}-{partition}, sequence {first}: {answer:?}"));
        let (code, offset, culprit) = match answer {
            ProduceResponse::Duplicate { offset: -1 } => (Code::DuplicateSequenceNumber, -1, None),
            ProduceResponse::Stored { offset } | ProduceResponse::Duplicate { offset } => (Code::NoError, offset, None),
            ProduceResponse::OutOfOrder => (Code::OutOfOrderSequenceNumber, -1, None),
            ProduceResponse::Again { stored: true } => (Code::NotEnoughReplicasAfterAppend, -1, None),
            ProduceResponse::Again { stored: false } => (Code::NotLeaderForPartition, -1, None),
            ProduceResponse::Refused { code, culprit } => (code, -1, culprit),
        };
        if let Some(attempts) = self.direct(producer).batches.get_mut(&((topic, partition), first)) {
            attempts.is_stored |= matches!(code, Code::NoError | Code::NotEnoughReplicasAfterAppend);
            attempts.is_rejected |= is_rejection(code);
        }
        let culprits = Vec::from_iter(culprit.map(|position| (position as i32, Some("it has no key".to_owned()))));
        BatchResult { partition: partition as i32, code, offset, culprits, message: Some("about the batch".to_owned()) }
    }

    /// Whether the response has an error after which the producer must send nothing more.
    fn must_stop(&mut self, exchange: &Exchange, response: &Response) -> bool {
        let (Some(Request::Produce(_, batches)), Response::Produce(response)) = (&exchange.request, response) else {
            return false;
        };
        let is_isolating = self.kafka.producers[exchange.producer].is_isolating();
        batches.iter().zip(&response.topics).any(|(batch, (_, results))| {
            let key = (self.place(batch), batch.batch.base_sequence as u64);
            match results[0].code {
                Code::NoError
                | Code::NotLeaderForPartition
                | Code::NotEnoughReplicasAfterAppend
                | Code::NetworkException
                | Code::ThrottlingQuotaExceeded => false,
                code => {
                    !(is_isolating && is_rejection(code) && self.direct(exchange.producer).batches[&key].count == 1)
                }
            }
        })
    }

    fn report_outcomes(&mut self, number: usize, now: Instant) {
        let (generation, mut reports) = (self.kafka.producers[number].generation, MailboxContents::default());
        for outcome in self.direct(number).engine.take_outcomes() {
            outcome.report(generation, now, &mut reports);
        }
        reports.delivered.into_iter().for_each(|report| self.pass_on_delivery(number, report));
        reports.failed.into_iter().for_each(|report| self.pass_on_failure(number, report));
    }

    fn pass_on_delivery(&mut self, number: usize, report: DeliveredReport) {
        let (row, (topic, partition)) = self.direct(number).unreported.remove(&report.ticket).expect("one report");
        self.direct(number).sent_in.remove(&row);
        let records = &self.kafka.topics[topic].partitions[partition].records;
        if usize::try_from(report.offset).ok().and_then(|offset| records.get(offset)).is_none_or(|it| it.row != row) {
            self.violated(format!("producer {number} reports row {row} at offset {}, which lacks it", report.offset));
        }
        self.note_delivery(number, report.ticket, row);
        self.kafka.producers[number].mailbox.put(|inbox| inbox.delivered.push(report));
    }

    fn pass_on_failure(&mut self, number: usize, report: FailedReport) {
        let (row, place) = self.direct(number).unreported.remove(&report.ticket).expect("one report");
        let contains = |batch: &PartitionBatch| records_of(batch).iter().any(|record| record.row == row);
        let is_in_flight = self.kafka.exchanges.values().any(|exchange| {
            let has_row = matches!(&exchange.request, Some(Request::Produce(_, all)) if all.iter().any(contains));
            exchange.producer == number && exchange.is_unserved() && has_row
        });
        let DirectProducer { sent_in, batches, .. } = self.direct(number);
        let attempts = sent_in.remove(&row).map(|first| &batches[&(place, first)]);
        let (count, is_stored) = attempts.map_or((0, false), |attempts| (attempts.count, attempts.is_stored));
        let is_proof = report.code == Code::InvalidRecord && report.detail.is_some();
        let faults = [
            (is_in_flight, "while its request is in flight"),
            (is_stored && !report.possibly_persisted, "as not stored, but it is"),
            (count > 1 && is_rejection(report.code), "as rejected, although an earlier attempt was uncertain"),
            (is_proof && self.log.rows[row].kind == crate::log::RowKind::Plain, "as the cause of a rejection"),
        ];
        if let Some((_, fault)) = faults.iter().find(|(applies, _)| *applies) {
            self.violated(format!("producer {number} returns row {row} {fault}"));
        }
        self.pass_failure(number, row, report);
    }
}

fn is_rejection(code: Code) -> bool {
    matches!(code, Code::MessageSizeTooLarge | Code::InvalidRecord)
}

/// Decodes a batch, as a broker would.
fn records_of(batch: &PartitionBatch) -> Vec<RecordInRequest> {
    batch.batch.decode(&batch.topic).iter().map(RecordInRequest::of).collect()
}

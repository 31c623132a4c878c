//! Simulates Kafka: brokers with partitions, and both of the relay's producers. An agenda lists the future events,
//! and one task processes them in order.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::plan::SeedPlan;
use crate::world::{SharedWorld, WorldState};

pub mod answers;
pub mod bootstrap;
pub mod broker;
pub mod client;
pub mod direct;
pub mod producer;
pub mod record;
pub mod tails;

use broker::{Broker, Topic};
use client::MetadataWorker;
use direct::Exchange;
use producer::{ProduceRequest, Producer};
use tails::ReadBackWorker;

/// The simulated Kafka cluster and its clients: brokers, topics, producers, in-flight requests and scheduled events.
pub struct SimulatedKafka {
    /// The events, ordered by time and then by the order in which they were scheduled.
    agenda: BTreeMap<(Instant, u64), KafkaEvent>,
    put: u64,
    pub topics: Vec<Topic>,
    pub brokers: Vec<Broker>,
    /// Every producer of the run, in the order of creation.
    pub producers: Vec<Producer>,
    /// The requests in flight, by their number.
    pub requests: BTreeMap<u64, ProduceRequest>,
    /// What the direct producers are waiting for. The numbers continue those of the requests.
    pub exchanges: BTreeMap<u64, Exchange>,
    pub requests_made: u64,
    /// The workers of each relay process.
    pub metadata_workers: Vec<MetadataWorker>,
    pub tails: Vec<ReadBackWorker>,
}

/// A scheduled event in the simulated Kafka cluster or in one of its clients, such as the arrival of a request.
#[derive(Debug)]
pub enum KafkaEvent {
    /// The producer checks whether it has something to send.
    Serve(usize),
    /// A new producer receives its first response, from the cluster with this id.
    Bootstrapped(usize, &'static str),
    /// The producer receives its id, or a new epoch.
    Identified(usize),
    LinkUp(usize, usize),
    /// A request arrives at its broker.
    Arrives(u64),
    /// The response arrives at its producer.
    Answered(u64),
    /// An exchange of a direct producer takes its next step.
    Exchanges(u64),
    /// A producer has finished closing.
    Gone(usize),
    /// A metadata worker receives its response.
    Asked(usize),
    /// A metadata worker refreshes the partition counts.
    Refreshed(usize),
    TailsRead(usize),
    BrokerUp(usize),
    Authorised(usize),
}

impl SimulatedKafka {
    pub fn new(plan: &SeedPlan, now: Instant) -> SimulatedKafka {
        SimulatedKafka {
            agenda: BTreeMap::new(),
            put: 0,
            topics: Topic::all(plan, now),
            brokers: (0..plan.brokers).map(|_| Broker { up: true, frozen_until: now }).collect(),
            producers: Vec::new(),
            requests: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            requests_made: 0,
            metadata_workers: Vec::new(),
            tails: Vec::new(),
        }
    }

    pub fn at(&mut self, when: Instant, event: KafkaEvent) {
        self.put += 1;
        self.agenda.insert((when, self.put), event);
    }

    pub fn after(&mut self, time: Duration, event: KafkaEvent) {
        self.at(Instant::now() + time, event);
    }

    fn due(&mut self, now: Instant) -> Option<KafkaEvent> {
        let first = self.agenda.first_entry().filter(|first| first.key().0 <= now)?;
        Some(first.remove())
    }
}

/// Processes the events of the agenda forever.
pub async fn run(world: SharedWorld) {
    loop {
        let next = world.lock().kafka.agenda.first_key_value().map(|((when, _), _)| *when);
        let work = world.kafka_work.notified();
        tokio::select! {
            biased;
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            () = work => {}
        }
        let mut state = world.lock();
        let now = Instant::now();
        while let Some(event) = state.kafka.due(now) {
            state.happen(event, now);
        }
    }
}

impl WorldState {
    fn happen(&mut self, event: KafkaEvent, now: Instant) {
        let of = match &event {
            KafkaEvent::Serve(producer) | KafkaEvent::LinkUp(producer, _) | KafkaEvent::Gone(producer) => {
                Some(*producer)
            }
            KafkaEvent::Answered(request) => self.kafka.requests.get(request).map(|request| request.producer),
            KafkaEvent::Exchanges(id) => self.kafka.exchanges.get(id).and_then(Exchange::waiting_producer),
            _ => None,
        };
        // All threads of a frozen process are frozen.
        let process = of.map(|producer| self.kafka.producers[producer].process);
        if let Some(thaws_at) = process.and_then(|process| self.relays[process as usize].kill_switch.frozen_until()) {
            return self.kafka.at(thaws_at, event);
        }
        match event {
            KafkaEvent::Serve(producer) => self.serve(producer, now),
            KafkaEvent::Bootstrapped(producer, cluster) => self.bootstrapped(producer, cluster, now),
            KafkaEvent::Identified(producer) => self.identified(producer, now),
            KafkaEvent::LinkUp(producer, broker) => self.link_up(producer, broker),
            KafkaEvent::Arrives(request) => self.arrives(request, now),
            KafkaEvent::Answered(request) => self.answered(request, now),
            KafkaEvent::Exchanges(id) => self.exchanges(id, now),
            KafkaEvent::Gone(producer) => self.gone(producer),
            KafkaEvent::Asked(process) => self.answer_metadata_request(process, now),
            KafkaEvent::Refreshed(process) => self.refresh_counts(process),
            KafkaEvent::TailsRead(process) => self.answer_tails(process, now),
            KafkaEvent::BrokerUp(broker) => {
                self.note(|| format!("broker {broker} is running again"));
                self.kafka.brokers[broker].up = true;
            }
            KafkaEvent::Authorised(topic) => {
                self.note(|| format!("topic {topic} is writable again"));
                self.kafka.topics[topic].authorised = true;
            }
        }
    }

    /// Returns the network delay of a request or a response.
    fn kafka_delay(&mut self) -> Duration {
        let range = if self.faults_stopped { 0..=5 } else { self.plan.kafka_delay.clone() };
        self.rng.delay(range)
    }
}

/// Appends an item, and drops the oldest ones beyond `most`.
pub fn keep_newest<T>(queue: &mut VecDeque<T>, item: T, most: usize) {
    queue.push_back(item);
    while queue.len() > most {
        queue.pop_front();
    }
}

//! Simulates the read-back, which can be complete, truncated, late or unsuccessful. It also checks that the relay uses
//! the result.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walpost::kafka::mailbox::Mailbox;
use walpost::kafka::reading::read_back::{PartitionTailHashes, TailError, TailRequest, TailResponse, TailTruncation};
use walpost::units::Lsn;

use super::KafkaEvent;
use crate::log::RowId;
use crate::world::WorldState;

const READ_WITHIN: Duration = Duration::from_secs(10);

/// A row, and the epoch in the token of its record.
type RowInEpoch = (RowId, u64);

/// The simulated worker that reads the newest records of partitions for one relay process, so that the relay can skip
/// rows that are already in Kafka.
pub struct ReadBackWorker {
    mailbox: Arc<Mailbox>,
    requests: VecDeque<TailRequest>,
    /// For each topic and partition, the newest request and the rows that a complete response has reported. The entry
    /// is removed when the first row is produced.
    told: BTreeMap<(usize, usize), (u64, BTreeSet<RowInEpoch>)>,
}

impl ReadBackWorker {
    pub fn new(mailbox: &Arc<Mailbox>) -> ReadBackWorker {
        ReadBackWorker { mailbox: mailbox.clone(), requests: VecDeque::new(), told: BTreeMap::new() }
    }

    /// Forgets the responses of the previous session.
    pub fn begin(&mut self) {
        self.told.clear();
    }

    /// Forgets a row that has left the parked table. The record that was found has then settled its parked copy, and
    /// cannot also settle a copy that Postgres resends.
    pub fn forget(&mut self, row: RowId) {
        for (_, rows) in self.told.values_mut() {
            rows.retain(|&(found, _)| found != row);
        }
    }
}

impl WorldState {
    pub fn ask_tails(&mut self, process: usize, request: TailRequest) {
        let topic = self.kafka.topics.iter().position(|topic| *topic.name == *request.topic);
        let tails = &mut self.kafka.tails[process];
        for partition in topic.iter().flat_map(|topic| request.partitions.iter().map(move |at| (*topic, *at as usize)))
        {
            tails.told.insert(partition, (request.id, BTreeSet::new()));
        }
        tails.requests.push_back(request);
        if tails.requests.len() == 1 {
            let takes = self.rng.delay(1..=300);
            self.kafka.after(takes, KafkaEvent::TailsRead(process));
        }
    }

    pub fn answer_tails(&mut self, process: usize, now: Instant) {
        let Some(TailRequest { topic, partitions, confirmed: from, id: asked, .. }) =
            self.kafka.tails[process].requests.pop_front()
        else {
            return;
        };
        let fails = self.plan.rates.tail_fails;
        let cuts = self.plan.rates.tail_cut;
        let number = self.kafka.topics.iter().position(|known| *known.name == *topic);
        let tails = match number {
            Some(number) if self.brokers_answer(now) && !self.happens(fails) => {
                let mut tails = Vec::new();
                for partition in partitions {
                    let stored = self.kafka.topics[number].partitions.get(partition as usize);
                    if stored.and_then(|stored| stored.no_leader_until).is_some_and(|until| now < until) {
                        tails.push((partition, PartitionTailHashes::new(Vec::new(), Some(TailTruncation::NoLeader))));
                        continue;
                    }
                    let cut = self.happens(cuts);
                    tails.push((partition, self.tail(process, (number, partition as usize), from, asked, cut)));
                }
                Ok(tails)
            }
            _ => Err(TailError::NoAnswer { topic: topic.clone(), within: READ_WITHIN, reason: "none came".to_owned() }),
        };
        self.note(|| {
            let known: Option<Vec<usize>> =
                tails.as_ref().ok().map(|tails| tails.iter().map(|(_, tail)| tail.len()).collect());
            format!("relay {process}: reads {topic} back from {from}: {known:?}")
        });
        if tails.iter().flatten().map(|(_, tail)| tail.len()).sum::<usize>() > 0 {
            // A row that is found is settled without a delivery report.
            self.relays[process].delivered_at = tokio::time::Instant::now();
        }
        let reader = &mut self.kafka.tails[process];
        reader.mailbox.put(|inbox| inbox.tails.push(TailResponse { topic, id: asked, tails }));
        if !reader.requests.is_empty() {
            let takes = self.rng.delay(1..=300);
            self.kafka.after(takes, KafkaEvent::TailsRead(process));
        }
    }

    fn tail(&mut self, process: usize, at: (usize, usize), from: Lsn, asked: u64, cut: bool) -> PartitionTailHashes {
        let log = &self.log;
        let rng = &mut self.rng;
        let Some(partition) = self.kafka.topics[at.0].partitions.get(at.1) else {
            return PartitionTailHashes::default();
        };
        let streamed = partition.records.iter().filter(|record| record.streamed);
        let mut rows = Vec::from_iter(streamed.filter(|record| log.rows[record.row].commit_lsn >= from));
        if cut {
            // The newest are read first.
            let kept = rng.below(rows.len() as u64 + 1) as usize;
            rows.drain(..rows.len() - kept);
        } else if let Some((newest, told)) = self.kafka.tails[process].told.get_mut(&at).filter(|told| told.0 == asked)
        {
            debug_assert_eq!(*newest, asked);
            told.extend(rows.iter().map(|record| (record.row, record.epoch)));
        }
        for record in &rows {
            self.relays[process].window.elsewhere(record.row);
        }
        let found = rows.iter().filter_map(|record| record.found).collect();
        PartitionTailHashes::new(found, cut.then_some(TailTruncation::Records))
    }

    /// Checks that the first row produced to a partition is not one that the read-back found there in the same epoch.
    pub fn check_read_back(&mut self, process: usize, at: (usize, usize), (row, epoch): RowInEpoch) {
        let told = self.kafka.tails[process].told.remove(&at);
        if told.is_some_and(|(_, told)| told.contains(&(row, epoch))) {
            self.violated(format!("relay {process} duplicates row {row} although the read-back found it"));
        }
    }
}

//! Decides what the direct producer sends, where and when. It does no I/O and reads no clock, so the simulation runs
//! this code unchanged.
//!
//! A partition has at most one batch in flight. A broker accepts any sequence number from a producer that it has
//! forgotten, so only this rule preserves the order. `responses` has the rules for failures.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::batch;
use super::options::Limits;
use super::protocol::{PARTITION_OVERHEAD, ProducerId, Request};
use crate::kafka::client::wire_size;
use crate::kafka::repeats::RepeatFilter;
use crate::message::router::Record;

mod brokers;
mod lookups;
mod outcome;
mod queues;
mod responses;
#[cfg(test)]
mod tests;

pub use brokers::Link;
use brokers::{BrokerId, Brokers};
use lookups::Lookups;
pub use outcome::Outcome;
use queues::{PartitionKey, Queues};

/// Records that gather are counted after this many bytes, because together they may fill a request.
const POLL_EVERY_BYTES: usize = 128_000;
/// The longest time for which records gather behind a request, although another connection could take them.
const GATHER_MAX: Duration = Duration::from_millis(50);
/// The interval at which back-offs and other waits are checked, while anything waits.
const TICK: Duration = Duration::from_millis(25);

/// The state of one direct producer.
pub struct Engine {
    limits: Limits,
    cluster_id: Option<String>,
    producer_id: Option<ProducerId>,
    queues: Queues,
    brokers: Brokers,
    lookups: Lookups,
    /// The time at which the leaders of all topics are looked up again.
    refresh_at: Option<Instant>,
    /// Whether the sink has asked for a lookup that no broker has answered yet.
    doubts_leaders: bool,
    logged_errors: RepeatFilter,
    /// The reason why nothing more is sent.
    fatal_error: Option<Code>,
    /// The batches with a lower number no longer wait for `linger.ms`.
    released_before: u64,
    /// The time that the latest poll has returned, or an earlier one that is already requested.
    next_poll: Option<Instant>,
    /// Whether a batch that waits for `linger.ms` could be sent now.
    has_lingering: bool,
    bytes_since_poll: usize,
    needs_poll: bool,
    outcomes: Vec<Outcome>,
}

/// A step that the driver must take.
#[derive(Debug)]
pub enum Action {
    /// The result is [`Engine::on_connected`] or [`Engine::on_lost`].
    Connect { link: Link, address: String },
    /// The result is [`Engine::on_response`] or [`Engine::on_lost`].
    Send { link: Link, request: Request },
    /// Closes an idle connection.
    Close(Link),
    /// Closes an idle connection that leads to the wrong place. The next one should try another address of the host.
    Discard(Link),
    /// Resets a connection that is busy or being opened. The result is [`Engine::on_lost`].
    Abandon(Link),
}

/// The partitions that could be sent to one broker, with the oldest first.
#[derive(Default)]
struct ReadyPartitions {
    keys: Vec<PartitionKey>,
    bytes: usize,
    /// The earliest time at which one of them stops waiting for further records.
    due_at: Option<Instant>,
    /// Whether one of them has a full batch, or has waited for [`GATHER_MAX`].
    is_urgent: bool,
}

impl Engine {
    /// `seeds` are the addresses to bootstrap from.
    pub fn new<'a>(limits: Limits, seeds: impl IntoIterator<Item = &'a str>) -> Engine {
        Engine {
            brokers: Brokers::new(seeds, limits.reconnect_backoff),
            lookups: Lookups::new(limits.retry_backoff),
            limits,
            cluster_id: None,
            producer_id: None,
            queues: Queues::default(),
            refresh_at: None,
            doubts_leaders: false,
            logged_errors: RepeatFilter::default(),
            fatal_error: None,
            released_before: 0,
            next_poll: None,
            has_lingering: false,
            bytes_since_poll: 0,
            needs_poll: false,
            outcomes: Vec::new(),
        }
    }

    pub fn fatal_error(&self) -> Option<Code> {
        self.fatal_error
    }

    /// Returns the error for any further record. After [`Code::Fatal`], the sink is about to learn the real cause from
    /// another record, and must keep this one until then.
    pub fn refusal(&self) -> Option<Code> {
        self.fatal_error.map(|code| if code == Code::Fatal { Code::QueueFull } else { code })
    }

    /// Whether the latest attempt to reach each broker has failed.
    pub fn is_cut_off(&self) -> bool {
        self.brokers.have_all_failed()
    }

    /// Whether the loss of this connection delays no record. One connection to a broker suffices, and a producer that
    /// has stopped needs none.
    pub fn can_spare(&self, link: Link) -> bool {
        self.fatal_error.is_some() || self.brokers.is_additional_attempt(link)
    }

    /// Returns whether a call since the last poll has made an earlier poll necessary.
    pub fn take_needs_poll(&mut self) -> bool {
        std::mem::take(&mut self.needs_poll)
    }

    pub fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    /// Copies the record into the newest batch of its partition. An accepted record gets exactly one [`Outcome`].
    pub fn append(
        &mut self,
        ticket: usize,
        record: &Record,
        partition: u32,
        timestamp: i64,
        now: Instant,
    ) -> Result<(), Code> {
        if let Some(code) = self.refusal() {
            return Err(code);
        }
        // The sink concludes from its own estimate that a record was alone in its batch, so that must not be higher.
        let bytes = batch::size_bound(record).max(wire_size(record));
        let overhead = self.limits.request_overhead + PARTITION_OVERHEAD + record.topic.len();
        let space = self.limits.request_bytes.saturating_sub(overhead);
        let (key, is_new) = self.queues.key(&record.topic, partition);
        let batch_limits = (self.limits.batch_bytes.min(space), self.limits.batch_records);
        let change = self.queues.push(key, (ticket, record, timestamp), bytes, batch_limits, now);
        if is_new {
            self.lookups.hurry();
            self.needs_poll = true;
        }
        self.bytes_since_poll += bytes;
        if self.bytes_since_poll >= POLL_EVERY_BYTES {
            self.poll_by(now);
        }
        let Some(is_full) = change else { return Ok(()) };
        match self.queues.get(key).leader {
            // The broker's next response causes a poll.
            Some(leader) if self.brokers.is_saturated(leader) => {}
            _ if is_full => self.poll_by(now),
            Some(leader) if self.brokers.gathers(leader) => self.poll_by(now + GATHER_MAX),
            _ => {
                self.has_lingering = true;
                self.poll_by(now + self.limits.linger);
            }
        }
        Ok(())
    }

    fn poll_by(&mut self, time: Instant) {
        if self.next_poll.is_none_or(|next| next > time) {
            self.next_poll = Some(time);
            self.needs_poll = true;
        }
    }

    /// Ends the wait of all current records for `linger.ms`.
    pub fn flush(&mut self) {
        self.released_before = self.queues.next_number();
        self.needs_poll |= std::mem::take(&mut self.has_lingering);
    }

    /// Causes a lookup. A request that gets no response would not cause one until it times out.
    pub fn refresh_leaders(&mut self) {
        self.doubts_leaders = true;
        self.needs_poll = true;
    }

    /// Returns the time limit of a Produce request that is sent now.
    pub fn response_timeout(&self) -> Duration {
        self.limits.response_timeout
    }

    pub fn set_response_timeout(&mut self, limit: Duration) {
        self.limits.response_timeout = limit;
    }

    fn is_refresh_due(&self, now: Instant) -> bool {
        self.refresh_at.is_some_and(|at| now >= at)
    }

    /// Adds the steps that are due to `actions`, and returns the time of the next poll. The caller must also poll after
    /// each event of a connection.
    pub fn poll(&mut self, now: Instant, actions: &mut Vec<Action>) -> Option<Instant> {
        (self.next_poll, self.has_lingering, self.needs_poll) = (None, false, false);
        self.bytes_since_poll = 0;
        if self.fatal_error.is_some() {
            return None;
        }
        self.brokers.end_unwanted_links(now, actions);
        let (ready, lacks_leader) = self.ready_partitions(now);
        let may_be_outdated = self.doubts_leaders || self.is_refresh_due(now);
        let needs_lookup = lacks_leader || may_be_outdated || self.producer_id.is_none() || !self.brokers.are_known();
        if needs_lookup {
            self.look_up(now, actions);
        } else {
            self.lookups.reset();
            self.brokers.close_seeds(actions);
        }
        let mut next_poll = (needs_lookup || self.queues.has_waiting()).then(|| now + TICK);
        for (broker, ReadyPartitions { keys, bytes, due_at, is_urgent }) in ready {
            let fills_request = bytes >= self.brokers.shared_request_bytes(broker);
            let may_send = is_urgent || fills_request || !self.brokers.gathers(broker);
            if let Some(due_at) = due_at
                && due_at > now
            {
                self.has_lingering = true;
                next_poll = next_poll.map(|tick| tick.min(due_at));
            } else if may_send && let Some(producer_id) = self.producer_id {
                self.produce(broker, &keys, producer_id, now, actions);
            }
        }
        self.next_poll = if needs_lookup || self.queues.has_waiting() { next_poll } else { self.refresh_at };
        self.next_poll
    }

    /// Groups the waiting partitions by their leaders. Also returns whether one of them has no leader that responds.
    fn ready_partitions(&self, now: Instant) -> (BTreeMap<BrokerId, ReadyPartitions>, bool) {
        let mut ready = BTreeMap::<BrokerId, ReadyPartitions>::new();
        let mut lacks_leader = false;
        for (key, queue, batch) in self.queues.waiting() {
            let Some(leader) = queue.leader else {
                lacks_leader = true;
                continue;
            };
            if batch.retry_at.is_some_and(|at| now < at) {
                continue;
            }
            let is_released = batch.is_closed || batch.number < self.released_before;
            let due_at = if is_released { now } else { batch.created_at + self.limits.linger };
            let of_leader = ready.entry(leader).or_default();
            of_leader.keys.push(key);
            of_leader.bytes += queue.first_batch_bytes();
            of_leader.is_urgent |= batch.is_closed || now >= batch.created_at + GATHER_MAX;
            of_leader.due_at = Some(of_leader.due_at.map_or(due_at, |earlier| earlier.min(due_at)));
        }
        lacks_leader |= ready.keys().any(|leader| self.brokers.is_unreachable(*leader, now));
        (ready, lacks_leader)
    }

    /// Requests the producer's id or the current leaders, if it is a broker's turn to be asked.
    fn look_up(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let Some(link) = self.lookups.next_link(&mut self.brokers, now, actions) else { return };
        let request = match self.producer_id {
            None => Request::ProducerId,
            Some(_) if self.is_refresh_due(now) => Request::Metadata(self.queues.all_topics()),
            Some(_) => Request::Metadata(self.queues.topics_in_use()),
        };
        self.brokers.occupy(link, Vec::new());
        actions.push(Action::Send { link, request });
    }

    /// Sends as many of the partitions as the broker's free connections can take.
    fn produce(
        &mut self,
        broker: BrokerId,
        mut keys: &[PartitionKey],
        producer_id: ProducerId,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        while !keys.is_empty() && !self.brokers.is_throttled(broker, now) {
            let Some(link) = self.brokers.idle_link(broker) else { return self.brokers.connect(broker, now, actions) };
            let (taken, rest) = keys.split_at(self.count_for_one_request(broker, keys));
            keys = rest;
            let mut taken = taken.to_vec();
            taken.sort_unstable();
            let batches: Vec<_> = taken.iter().filter_map(|key| self.queues.begin_attempt(*key)).collect();
            self.brokers.count_records(broker, batches.iter().map(|attempt| attempt.batch.record_count()).sum());
            self.brokers.occupy(link, taken);
            actions.push(Action::Send { link, request: Request::Produce(producer_id, batches) });
        }
    }

    /// Returns how many of the first partitions share a request. A record above the batch size gets a request of its
    /// own, so that even the rejection of a whole request identifies it.
    fn count_for_one_request(&self, broker: BrokerId, keys: &[PartitionKey]) -> usize {
        let limit = self.limits.request_bytes.min(self.brokers.shared_request_bytes(broker));
        let mut request_bytes = self.limits.request_overhead;
        let fits = |key: &&PartitionKey| {
            let batch_bytes = self.queues.get(**key).first_batch_bytes();
            request_bytes += PARTITION_OVERHEAD + self.queues.topic_name(**key).len() + batch_bytes;
            batch_bytes <= self.limits.batch_bytes && request_bytes <= limit
        };
        keys.iter().take_while(fits).count().max(1)
    }
}

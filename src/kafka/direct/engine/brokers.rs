//! Tracks the brokers and their connections. They are opened on demand and carry one request each, because a broker
//! serves the requests of a connection one at a time anyway.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::Action;
use super::queues::PartitionKey;
use crate::kafka::backoff;

/// How records are divided among the connections to a broker.
#[derive(Clone, Copy)]
struct Division {
    links: usize,
    /// The size up to which batches share a request.
    request_bytes: usize,
}

/// While the followers fetch one request of two full batches, the leader receives the next.
const NEAR: Division = Division { links: 2, request_bytes: 520_000 };
/// A connection carries only the broker's socket buffer in each round trip, which is 100 kB by default.
const DISTANT: Division = Division { links: 6, request_bytes: 260_000 };
const DISTANT_FROM: Duration = Duration::from_millis(10);
const LINKS: usize = DISTANT.links;
/// From this mean number of records in a request, a second request in flight costs the broker more time than it saves.
const GATHERS_FROM: f64 = 4.0;
/// The number of requests over which that mean is taken.
const MEAN_OF_REQUESTS: f64 = 16.0;
/// A broker that has not accepted a connection within this time may no longer be the leader.
const CONNECTS_WITHIN: Duration = Duration::from_secs(1);
/// A connection is replaced after this many consecutive responses that suggest the wrong broker. One or two are normal
/// while a leader moves.
const MISDIRECTED_MAX: u32 = 3;

/// The id of a broker. The addresses to bootstrap from, the *seeds*, have negative ids.
pub(super) type BrokerId = i32;

/// One of the connections to a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub broker: BrokerId,
    slot: usize,
}

/// The seeds, and the brokers that the cluster has advertised.
pub(super) struct Brokers {
    all: BTreeMap<BrokerId, Broker>,
    reconnect_backoff: (Duration, Duration),
}

#[derive(Default)]
struct Broker {
    address: String,
    slots: [Slot; LINKS],
    throttled_until: Option<Instant>,
    mean_records: f64,
    /// The shortest round trip with which a connection has begun.
    round_trip: Option<Duration>,
}

/// Each connection has its own back-off, because a broker may accept only one.
#[derive(Default)]
struct Slot {
    state: LinkState,
    /// Whether the connection leads to a former address or to the wrong broker, so that it gets no further request.
    is_unwanted: bool,
    /// Whether the request in flight should be given up.
    is_abandoned: bool,
    misdirected: u32,
    /// The number of failures since the latest response.
    failures: u32,
    connect_after: Option<Instant>,
}

#[derive(Default, PartialEq, Eq)]
enum LinkState {
    #[default]
    Closed,
    Connecting(Instant),
    Idle,
    /// A request is in flight, with the first batches of these partitions.
    Busy(Vec<PartitionKey>),
}

impl Broker {
    fn move_to(&mut self, address: String) {
        self.address = address;
        self.round_trip = None;
        for slot in &mut self.slots {
            slot.is_unwanted = true;
            slot.failures = 0;
            slot.connect_after = None;
        }
    }

    fn division(&self) -> Division {
        let is_distant = self.round_trip.is_some_and(|round_trip| round_trip >= DISTANT_FROM);
        if is_distant { DISTANT } else { NEAR }
    }

    fn usable_slots(&self) -> &[Slot] {
        &self.slots[..self.division().links]
    }

    fn is_connected(&self) -> bool {
        self.slots.iter().any(|slot| matches!(slot.state, LinkState::Idle | LinkState::Busy(_)))
    }

    fn has_failed(&self) -> bool {
        !self.is_connected() && self.slots[0].failures > 0
    }

    /// Returns the connection to open next, unless one is being opened or it must back off.
    fn slot_to_open(&self, now: Instant) -> Option<usize> {
        let is_unopened = |slot: &Slot| matches!(slot.state, LinkState::Closed | LinkState::Connecting(_));
        let index = self.usable_slots().iter().position(is_unopened)?;
        let slot = &self.slots[index];
        (slot.state == LinkState::Closed && slot.connect_after.is_none_or(|at| now >= at)).then_some(index)
    }
}

impl Brokers {
    pub(super) fn new<'a>(seeds: impl IntoIterator<Item = &'a str>, backoff: (Duration, Duration)) -> Brokers {
        let seeds = seeds.into_iter().map(|address| Broker { address: address.to_owned(), ..Broker::default() });
        Brokers { all: (BrokerId::MIN..).zip(seeds).collect(), reconnect_backoff: backoff }
    }

    /// Replaces the advertised brokers. One that is no longer listed stays while it has a connection.
    pub(super) fn update(&mut self, advertised: Vec<(BrokerId, String)>) {
        let advertised: BTreeMap<_, _> = advertised.into_iter().filter(|(id, _)| *id >= 0).collect();
        let is_in_use = |broker: &Broker| broker.slots.iter().any(|slot| slot.state != LinkState::Closed);
        self.all.retain(|id, broker| *id < 0 || advertised.contains_key(id) || is_in_use(broker));
        for (id, address) in advertised {
            let broker = self.all.entry(id).or_default();
            if broker.address != address {
                broker.move_to(address);
            }
        }
    }

    pub(super) fn address(&self, id: BrokerId) -> &str {
        self.all.get(&id).map_or("", |broker| &broker.address)
    }

    /// Gives up each Produce request for all of whose partitions `has_left` is true.
    pub(super) fn abandon_requests(&mut self, has_left: impl Fn(PartitionKey, BrokerId) -> bool) {
        for (id, broker) in &mut self.all {
            for slot in &mut broker.slots {
                if let LinkState::Busy(keys) = &slot.state {
                    slot.is_abandoned = !keys.is_empty() && keys.iter().all(|key| has_left(*key, *id));
                }
            }
        }
    }

    /// Notes whether a Produce response suggests that the connection leads to the wrong broker.
    pub(super) fn count_misdirected(&mut self, link: Link, is_misdirected: bool) {
        if let Some(slot) = self.slot(link) {
            slot.misdirected = if is_misdirected { slot.misdirected + 1 } else { 0 };
            slot.is_unwanted |= slot.misdirected >= MISDIRECTED_MAX;
        }
    }

    /// Ends the connections that are unwanted or abandoned. An unwanted one may finish its request first.
    pub(super) fn end_unwanted_links(&mut self, now: Instant, actions: &mut Vec<Action>) {
        for (id, broker) in self.all.range_mut(0..) {
            for (index, slot) in broker.slots.iter_mut().enumerate() {
                let link = Link { broker: *id, slot: index };
                let is_abandoned = std::mem::take(&mut slot.is_abandoned);
                match slot.state {
                    LinkState::Busy(_) if is_abandoned => actions.push(Action::Abandon(link)),
                    LinkState::Connecting(since) if slot.is_unwanted && now >= since + CONNECTS_WITHIN => {
                        slot.is_unwanted = false;
                        actions.push(Action::Abandon(link));
                    }
                    LinkState::Idle if slot.is_unwanted => {
                        slot.state = LinkState::Closed;
                        actions.push(Action::Discard(link));
                    }
                    _ => {}
                }
            }
        }
    }

    pub(super) fn advertised_count(&self) -> usize {
        self.all.range(0..).count()
    }

    pub(super) fn are_known(&self) -> bool {
        self.all.last_key_value().is_some_and(|(id, _)| *id >= 0)
    }

    pub(super) fn have_all_failed(&self) -> bool {
        let first = if self.are_known() { 0 } else { BrokerId::MIN };
        self.all.range(first..).all(|(_, broker)| broker.has_failed())
    }

    pub(super) fn has_failed(&self, id: BrokerId) -> bool {
        self.all.get(&id).is_none_or(|broker| broker.has_failed() && broker.slots[0].state == LinkState::Closed)
    }

    /// Whether the connection is being opened to a broker that already has one.
    pub(super) fn is_additional_attempt(&self, link: Link) -> bool {
        let is_opening = |broker: &Broker| matches!(broker.slots[link.slot].state, LinkState::Connecting(_));
        self.all.get(&link.broker).is_some_and(|broker| is_opening(broker) && broker.is_connected())
    }

    pub(super) fn is_unreachable(&self, id: BrokerId, now: Instant) -> bool {
        let Some(broker) = self.all.get(&id) else { return true };
        let is_slow = matches!(broker.slots[0].state, LinkState::Connecting(since) if now >= since + CONNECTS_WITHIN);
        broker.has_failed() || (is_slow && !broker.is_connected())
    }

    /// Whether every connection to the broker has a request in flight.
    pub(super) fn is_saturated(&self, id: BrokerId) -> bool {
        let is_busy = |slot: &Slot| matches!(slot.state, LinkState::Busy(_));
        self.all.get(&id).is_some_and(|broker| broker.usable_slots().iter().all(is_busy))
    }

    pub(super) fn shared_request_bytes(&self, id: BrokerId) -> usize {
        self.all.get(&id).map_or(NEAR, Broker::division).request_bytes
    }

    /// Whether records arrive so quickly that they should gather until the broker has answered its current request.
    pub(super) fn gathers(&self, id: BrokerId) -> bool {
        let is_busy = |broker: &Broker| broker.slots.iter().any(|slot| matches!(slot.state, LinkState::Busy(_)));
        self.all.get(&id).is_some_and(|broker| broker.mean_records >= GATHERS_FROM && is_busy(broker))
    }

    /// Notes the size of a Produce request.
    pub(super) fn count_records(&mut self, id: BrokerId, records: usize) {
        if let Some(broker) = self.all.get_mut(&id) {
            broker.mean_records += (records as f64 - broker.mean_records) / MEAN_OF_REQUESTS;
        }
    }

    pub(super) fn is_throttled(&self, id: BrokerId, now: Instant) -> bool {
        self.all.get(&id).and_then(|broker| broker.throttled_until).is_some_and(|until| now < until)
    }

    pub(super) fn throttle(&mut self, id: BrokerId, until: Instant) {
        if let Some(broker) = self.all.get_mut(&id) {
            broker.throttled_until = broker.throttled_until.max(Some(until));
        }
    }

    /// Returns the next broker after `previous` that is connected or may be connected to.
    pub(super) fn next_available(
        &self,
        previous: Option<BrokerId>,
        with_seeds: bool,
        now: Instant,
    ) -> Option<BrokerId> {
        let available = self.all.iter().filter(|(id, _)| with_seeds || **id >= 0);
        let available = available.filter(|(_, broker)| broker.is_connected() || broker.slot_to_open(now).is_some());
        available.map(|(id, _)| *id).min_by_key(|id| (Some(*id) <= previous, *id))
    }

    pub(super) fn idle_link(&self, broker: BrokerId) -> Option<Link> {
        let slot = self.all.get(&broker)?.slots.iter().position(|slot| slot.state == LinkState::Idle)?;
        Some(Link { broker, slot })
    }

    pub(super) fn any_idle_link(&self) -> Option<Link> {
        self.all.keys().find_map(|broker| self.idle_link(*broker))
    }

    /// Opens a further connection to the broker, if that is permitted now.
    pub(super) fn connect(&mut self, id: BrokerId, now: Instant, actions: &mut Vec<Action>) {
        let Some(broker) = self.all.get_mut(&id) else { return };
        let Some(slot) = broker.slot_to_open(now) else { return };
        broker.slots[slot].state = LinkState::Connecting(now);
        broker.slots[slot].is_unwanted = false;
        broker.slots[slot].misdirected = 0;
        // This also limits the rate at which connections are opened that expire at once.
        broker.slots[slot].connect_after = Some(now + self.reconnect_backoff.0);
        actions.push(Action::Connect { link: Link { broker: id, slot }, address: broker.address.clone() });
    }

    /// Closes the idle connections to seeds, which would count against a broker's limit.
    pub(super) fn close_seeds(&mut self, actions: &mut Vec<Action>) {
        for (id, seed) in self.all.range_mut(..0) {
            for (slot, Slot { state, .. }) in seed.slots.iter_mut().enumerate() {
                if *state == LinkState::Idle {
                    *state = LinkState::Closed;
                    actions.push(Action::Close(Link { broker: *id, slot }));
                }
            }
        }
    }

    pub(super) fn occupy(&mut self, link: Link, partitions: Vec<PartitionKey>) {
        self.change(link, LinkState::Busy(partitions));
    }

    pub(super) fn on_connected(&mut self, link: Link, round_trip: Duration) {
        if let Some(broker) = self.all.get_mut(&link.broker) {
            broker.round_trip = Some(broker.round_trip.map_or(round_trip, |shortest| shortest.min(round_trip)));
        }
        self.change(link, LinkState::Idle);
    }

    pub(super) fn on_closed(&mut self, link: Link) {
        self.change(link, LinkState::Closed);
    }

    /// Returns the partitions of the request.
    pub(super) fn on_response(&mut self, link: Link) -> Vec<PartitionKey> {
        if let Some(slot) = self.slot(link) {
            slot.failures = 0;
        }
        self.change(link, LinkState::Idle)
    }

    /// Returns the partitions that were in flight on the connection.
    pub(super) fn on_lost(&mut self, link: Link, now: Instant) -> Vec<PartitionKey> {
        let bounds = self.reconnect_backoff;
        if let Some(slot) = self.slot(link) {
            slot.connect_after = Some(now + backoff(bounds, slot.failures));
            slot.failures = slot.failures.saturating_add(1);
        }
        self.change(link, LinkState::Closed)
    }

    pub(super) fn links(&self) -> Vec<Link> {
        self.all.keys().flat_map(|broker| (0..LINKS).map(|slot| Link { broker: *broker, slot })).collect()
    }

    fn slot(&mut self, link: Link) -> Option<&mut Slot> {
        self.all.get_mut(&link.broker).map(|broker| &mut broker.slots[link.slot])
    }

    /// Returns the partitions that were in flight in the former state.
    fn change(&mut self, link: Link, state: LinkState) -> Vec<PartitionKey> {
        match self.slot(link).map(|slot| std::mem::replace(&mut slot.state, state)) {
            Some(LinkState::Busy(partitions)) => partitions,
            _ => Vec::new(),
        }
    }
}

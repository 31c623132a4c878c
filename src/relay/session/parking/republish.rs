//! Parked messages that are published again: in the order of their queues, between transactions, through the same line as all
//! other rows.

use super::*;
use crate::message::router::Header;

/// Between two looks for parked messages that somebody wants published or discarded.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Where messages come from that are not published as they were committed: the value of the header `origin`.
const ORIGIN: &[u8] = b"parked";

/// A row of a whole table stands behind a message of its topic and key that is parked by itself.
struct Overtaking {
    poison: Poison,
    /// That one is being published now: the row's turn comes with the next look.
    may_pass: bool,
}

impl<S: Wire> Session<'_, S> {
    /// Publishes what somebody wants published: between transactions, through the same line as all other rows.
    pub(in crate::relay::session) fn work_on_parked(&mut self, now: Instant) {
        let stopping = self.draining_until.is_some() || self.stop.is_some();
        let ending = self.draining_until.is_some();
        if self.stop.is_some() {
            // The sink may hold them behind the row at which the relay stands, for as long as it does.
            self.withdraw_republishing(|_| true);
        }
        match &mut self.parking.work {
            WorkInHand::None => {
                let any = self.parking.queues.as_ref().is_some_and(|queues| !queues.is_empty());
                // Requests of the slot's last holder may still come to the same keys.
                let quiet = self.quiet_until.is_some_and(|until| now < until);
                if any && !ending && !quiet && now >= self.parking.look_at {
                    self.parking.work = WorkInHand::Looking;
                    self.control.order(Order::FindWork);
                }
            }
            WorkInHand::Publishing { waiting, out, outcome } => {
                if stopping {
                    waiting.clear();
                }
                if waiting.is_empty() && out.is_empty() {
                    let outcome = std::mem::take(outcome);
                    self.parking.work = WorkInHand::Settling;
                    self.control.order(Order::Settle(outcome));
                    return;
                }
                while self.pending.is_none() && self.transaction.is_none() && self.window_is_open() {
                    let WorkInHand::Publishing { waiting, .. } = &mut self.parking.work else { return };
                    let Some((id, unit, record)) = waiting.pop_front() else { return };
                    // Since it was made, a message of its topic and key may have been refused.
                    let record = match self.in_its_turn(unit.as_ref(), record) {
                        Ok(record) => record,
                        Err(Overtaking { poison, may_pass }) => {
                            match unit.as_ref().filter(|_| may_pass) {
                                Some(unit) => self.forget_republishing(unit),
                                None => {
                                    let (reason, sentence) = (poison.reason.as_str(), &poison.sentence);
                                    self.republishing_ended(id, reason, sentence, unit.as_ref());
                                }
                            }
                            continue;
                        }
                    };
                    let WorkInHand::Publishing { out, .. } = &mut self.parking.work else { return };
                    let bytes = record.value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD;
                    let ticket = self.tracker.aside(bytes, SystemTime::now());
                    out.insert(ticket, (id, unit));
                    self.offer(ticket, record, now);
                }
            }
            WorkInHand::Looking | WorkInHand::Settling => {}
        }
    }

    /// What may be published or discarded now.
    pub(in crate::relay::session) fn on_work(&mut self, found: Vec<Work>, now: Instant) {
        self.parking.look_at = now + LOOK_EVERY;
        self.parking.work = WorkInHand::None;
        if found.is_empty() {
            self.parking.first = false;
            return;
        }
        if self.full {
            // It may be in the middle of a transaction, where nothing else can be published: a new session begins with this.
            self.room_again = true;
            return;
        }
        if injected_bug!(OpensAKeyEarly)
            && let Some(queues) = &mut self.parking.queues
        {
            found.iter().filter_map(Work::unit).for_each(|unit| queues.open(&unit));
        }
        // The queue of a whole table may grow as fast as it is emptied.
        self.parking.first |= found
            .iter()
            .any(|work| work.wish == Resolution::Publish && work.unit().is_some_and(|unit| unit.is_table()));
        let mut outcome = Outcome::default();
        let mut waiting = VecDeque::new();
        let mut blocked: Vec<OrderingScope> = Vec::new();
        for work in found {
            let unit = work.unit();
            if unit.as_ref().is_some_and(|unit| blocked.contains(unit)) {
                continue;
            }
            if let Some(unit) = &unit
                && !outcome.units.contains(unit)
            {
                outcome.units.push(unit.clone());
            }
            if work.wish == Resolution::Publish && self.stop.is_some() {
                continue;
            }
            if work.wish == Resolution::Discard {
                tracing::warn!(
                    id = work.id,
                    message_id = work.message_id,
                    "a parked message is discarded, as somebody asked"
                );
                outcome.done.push(work.id);
                continue;
            }
            let id = work.id;
            match self.record_of(work) {
                Ok(Some(record)) => waiting.push_back((id, unit, record)),
                Ok(None) => {
                    self.lent.telemetry.metrics.messages_skipped.inc();
                    outcome.done.push(id);
                }
                Err(poison) => {
                    outcome.failed.push((id, poison.reason.as_str().to_owned(), poison.sentence));
                    blocked.extend(unit);
                }
            }
        }
        self.parking.work = WorkInHand::Publishing { waiting, out: BTreeMap::new(), outcome };
    }

    /// A row that waits in the queue of its table must not overtake one of its topic and key that was parked before that.
    fn in_its_turn(&self, unit: Option<&OrderingScope>, record: Record) -> Result<Record, Overtaking> {
        let of =
            OrderingScope::of(&record.topic, record.key.as_ref()).filter(|_| unit.is_some_and(OrderingScope::is_table));
        let Some(of) = of.filter(|of| self.parking.queues.as_ref().is_some_and(|queues| queues.has(of))) else {
            return Ok(record);
        };
        let WorkInHand::Publishing { outcome, .. } = &self.parking.work else { return Ok(record) };
        let (topic, key) = (&of.topic, Shown(&of.key));
        let poison = Poison::new(
            PoisonReason::BadTable,
            format!("a message of topic {topic:?} and key {key} is parked: publish or discard that one first"),
        );
        Err(Overtaking { poison, may_pass: outcome.units.contains(&of) })
    }

    /// The record of a parked message, made anew where none could be made before. None: the settings leave the row out, which was parked only
    /// because it is of its table.
    fn record_of(&mut self, work: Work) -> Result<Option<Record>, Poison> {
        if let Some(why) = work.missing {
            return Err(Poison::new(PoisonReason::ValueGone, why));
        }
        let token = Token { epoch: work.epoch, commit_lsn: work.position.commit_lsn, ordinal: work.position.ordinal };
        let is_of_a_table = work.unit().is_some_and(|unit| unit.is_table());
        let mut record = match (&work.row, work.topic, work.value) {
            (Some(columns), _, None) if work.headers.is_empty() => match self.route_again(columns, token)? {
                Some(record) => record,
                None if is_of_a_table => return Ok(None),
                None => {
                    let why = "the settings leave such rows out now: discard the parked one (walpost parked discard)";
                    return Err(Poison::new(PoisonReason::BadHeaders, why));
                }
            },
            (_, Some(topic), value) => {
                let partition_hash = self.lent.router.partition_hash(work.key.as_ref(), work.message_id.as_bytes());
                Record { topic: topic.into(), key: work.key, value, headers: work.headers, partition_hash }
            }
            (_, None, _) => {
                return Err(Poison::new(PoisonReason::BadTopic, "the parked message names no topic".to_owned()));
            }
        };
        let origin = &self.lent.config.headers.origin;
        if !origin.is_empty() {
            // It may have been parked by a recovery, which said so.
            record.headers.retain(|header| *header.name != **origin);
            record.headers.push(Header { name: origin.as_str().into(), value: Some(Bytes::from_static(ORIGIN)) });
        }
        Ok(Some(record))
    }

    /// None: the settings leave the row out.
    fn route_again(&mut self, columns: &str, token: Token) -> Result<Option<Record>, Poison> {
        let tables = &self.tables;
        let (row, mapping) = again::read(columns, self.lent.config, self.lent.router, |was| tables.called(was))?;
        let message = mapping.message(&row)?;
        match self.lent.router.route(&message, &row, token)? {
            Routed::Publish(record) => Ok(Some(record)),
            Routed::Skip(_) => Ok(None),
        }
    }

    /// A record was delivered. True: it was a parked one.
    pub(in crate::relay::session) fn republished(&mut self, ticket: Ticket) -> bool {
        let WorkInHand::Publishing { out, outcome, .. } = &mut self.parking.work else { return false };
        let Some((id, _)) = out.remove(&ticket) else { return false };
        outcome.done.push(id);
        true
    }

    /// A parked record was refused once more: the rest of its queue stays where it is. False: it is no parked one.
    pub(in crate::relay::session) fn republishing_failed(
        &mut self,
        ticket: Ticket,
        reason: &str,
        sentence: &str,
    ) -> bool {
        let WorkInHand::Publishing { out, .. } = &mut self.parking.work else { return false };
        let Some((id, unit)) = out.remove(&ticket) else { return false };
        match self.pending.take_if(|(pending, _)| *pending == ticket) {
            Some(_) => self.lent.sink.pass(ticket),
            None => drop(self.lent.sink.take(ticket)),
        }
        self.tracker.delivered(ticket);
        self.republishing_ended(id, reason, sentence, unit.as_ref());
        true
    }

    fn republishing_ended(&mut self, id: i64, reason: &str, sentence: &str, unit: Option<&OrderingScope>) {
        if let WorkInHand::Publishing { outcome, .. } = &mut self.parking.work {
            outcome.failed.push((id, reason.to_owned(), sentence.to_owned()));
        }
        if let Some(unit) = unit {
            self.forget_republishing(unit);
        }
    }

    /// Whole tables of which a row of this topic and key is out.
    pub(super) fn tables_republished_to(&self, unit: &OrderingScope) -> Vec<OrderingScope> {
        let WorkInHand::Publishing { out, .. } = &self.parking.work else { return Vec::new() };
        let held = self.lent.sink.all_held().chain(self.pending.as_ref().map(|(ticket, record)| (*ticket, record)));
        let of = held.filter(|(_, record)| is_of(record, unit)).filter_map(|(ticket, _)| out.get(&ticket)?.1.clone());
        of.filter(OrderingScope::is_table).collect()
    }

    /// What of a queue is not out yet stays in the table.
    pub(super) fn forget_republishing(&mut self, unit: &OrderingScope) {
        self.withdraw_republishing(|of| of == Some(unit));
    }

    fn withdraw_republishing(&mut self, wanted: impl Fn(Option<&OrderingScope>) -> bool) {
        let WorkInHand::Publishing { waiting, out, .. } = &mut self.parking.work else { return };
        waiting.retain(|(_, of, _)| !wanted(of.as_ref()));
        if out.is_empty() {
            return;
        }
        let ours = |ticket: Ticket, _: &Record| out.get(&ticket).is_some_and(|(_, of)| wanted(of.as_ref()));
        let mut taken: Vec<Ticket> = self.lent.sink.take_held(ours).into_iter().map(|(ticket, _)| ticket).collect();
        if let Some((ticket, _)) = self.pending.take_if(|(ticket, record)| ours(*ticket, record)) {
            self.lent.sink.pass(ticket);
            taken.push(ticket);
        }
        for ticket in taken {
            out.remove(&ticket);
            self.tracker.delivered(ticket);
        }
    }

    /// The outcome is written, and these queues have no message left in the table.
    pub(in crate::relay::session) fn on_settled(
        &mut self,
        messages: u64,
        bytes: u64,
        empty: &[OrderingScope],
        now: Instant,
    ) {
        self.parking.work = WorkInHand::None;
        // There may be more.
        self.parking.look_at = if messages > 0 { now } else { now + LOOK_EVERY };
        let ordered = self.parking.under_way.iter().filter_map(|(_, _, unit)| unit.clone());
        let ordered: Vec<OrderingScope> =
            ordered.chain(self.parking.outgoing.iter().filter_map(|(_, aside)| aside.unit())).collect();
        let Some(queues) = &mut self.parking.queues else { return };
        queues.removed(messages, bytes);
        // What was ordered behind stands after the look at the table.
        for unit in empty.iter().filter(|unit| !ordered.contains(unit)) {
            queues.open(unit);
            tracing::info!(topic = &*unit.topic, key = %Shown(&unit.key), "nothing is parked any more for this key: its messages flow again");
        }
        self.show_parked();
    }
}

//! `walpost.parked_messages`, and the person who decides on what is in it. As the statements of sql/ do, but for the
//! system identifier, which never changes here.

use std::collections::BTreeSet;
use std::sync::Arc;

use walpost::config::Config;
use walpost::message::router::Router;
use walpost::store::parked::{ParkedSize, Resolution, ResolvedMessage, RetryOutcome};
use walpost::store::parked_queues::{OrderingScope, ParkedMessage, ParkedQueues, ParkedState, reroute};
use walpost::units::Lsn;

use crate::log::{RowId, RowKind};
use crate::world::{Shared, State};

/// What one look for work brings at most.
const WORK_MESSAGES: usize = 4;
/// What a commit adds to the log.
const COMMIT_BYTES: u64 = 300;

/// The table, and what it was before.
#[derive(Default)]
pub struct ParkedTable {
    messages: Vec<ParkedEntry>,
    made: i64,
    /// With the end of the log when it was changed.
    past: Vec<(Lsn, Vec<ParkedEntry>)>,
}

#[derive(Clone)]
struct ParkedEntry {
    id: i64,
    epoch: i64,
    aside: Arc<ParkedMessage>,
    resolution: OperatorDecision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OperatorDecision {
    /// Waits for a person.
    Parked,
    /// Waits behind another one.
    Waiting,
    Retry,
    Discard,
}

impl ParkedEntry {
    fn row(&self) -> Option<RowId> {
        self.aside.message_id.as_ref()?.parse().ok()
    }

    fn place(&self) -> (Lsn, u32, i64) {
        (self.aside.position.commit_lsn, self.aside.position.ordinal, self.id)
    }
}

fn change<'a>(messages: impl Iterator<Item = &'a ParkedEntry>) -> ParkedSize {
    messages.fold(ParkedSize::default(), |sum, message| ParkedSize {
        messages: sum.messages + 1,
        bytes: sum.bytes + message.aside.bytes(),
    })
}

impl ParkedTable {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    fn change(&mut self, end: Lsn) {
        self.past.push((end, self.messages.clone()));
    }

    /// The server has only what was written up to `end`.
    pub fn lose(&mut self, end: Lsn) {
        while let Some((_, before)) = self.past.pop_if(|(written_at, _)| *written_at >= end) {
            self.messages = before;
        }
    }

    pub fn rows(&self) -> BTreeSet<RowId> {
        self.messages.iter().filter_map(ParkedEntry::row).collect()
    }

    pub fn size(&self) -> ParkedSize {
        change(self.messages.iter())
    }

    /// What a session begins with. Rows that were parked as they are stand where its settings have them.
    pub fn queues(&mut self, config: &Config) -> ParkedQueues {
        let mut router = Router::new(config).expect("the template is valid");
        for aside in self.messages.iter_mut().map(|message| &mut message.aside) {
            let unit = aside.row.as_ref().and_then(|row| reroute::unit(row, config, &mut router, |_| None));
            if let Some(OrderingScope { topic, key }) = unit {
                let aside = Arc::make_mut(aside);
                aside.topic = Some(topic);
                aside.key = Some(key);
            }
        }
        let mut heads: Vec<(OrderingScope, Option<walpost::store::parked_queues::StreamPosition>)> = Vec::new();
        for message in &self.messages {
            let Some(unit) = message.aside.scope() else { continue };
            let position = message.aside.position;
            match heads.iter_mut().find(|(known, _)| *known == unit) {
                Some((_, head)) => *head = (*head).map(|head| head.min(position)),
                None => heads.push((unit, Some(position))),
            }
        }
        let all = self.size();
        ParkedQueues::new(heads, all.messages, all.bytes)
    }

    /// What stands before the first message of its queue that waits for a person.
    pub fn work(&self) -> Vec<ResolvedMessage> {
        let mut all: Vec<&ParkedEntry> = self.messages.iter().collect();
        all.sort_by_key(|message| message.place());
        let mut blocked: Vec<OrderingScope> = Vec::new();
        let mut found = Vec::new();
        for message in all {
            let unit = message.aside.scope();
            if message.resolution == OperatorDecision::Parked {
                blocked.extend(unit);
            } else if unit.is_none_or(|unit| !blocked.contains(&unit)) && found.len() < WORK_MESSAGES {
                found.push(work(message));
            }
        }
        found
    }
}

fn work(message: &ParkedEntry) -> ResolvedMessage {
    let aside = (*message.aside).clone();
    ResolvedMessage {
        id: message.id,
        epoch: message.epoch.unsigned_abs(),
        position: aside.position,
        message_id: aside.message_id.unwrap_or_default(),
        topic: aside.topic.map(|topic| topic.to_string()),
        key: aside.key,
        value: aside.value,
        headers: aside.headers,
        row: aside.row,
        large_columns: Vec::new(),
        missing: None,
        resolution: if message.resolution == OperatorDecision::Discard {
            Resolution::Discard
        } else {
            Resolution::Publish
        },
    }
}

impl State {
    /// Sets messages aside; those that are there already are left as they are.
    /// What is confirmed by now is left out. None: they are of another epoch or holder.
    pub fn park(&mut self, asides: &[Arc<ParkedMessage>], epoch: i64, holder: &str) -> Option<(ParkedSize, Lsn)> {
        let record = self.postgres.record.as_ref();
        let record = record.filter(|record| record.epoch == epoch && record.holder.as_deref() == Some(holder))?;
        let confirmed = record.confirmed_lsn;
        let parked = &mut self.parked;
        parked.change(self.log.end);
        let before = parked.messages.len();
        for aside in asides {
            let key = |aside: &ParkedMessage| (aside.position, aside.message_id.clone());
            if aside.position.commit_lsn < confirmed {
                continue;
            }
            if parked.messages.iter().any(|message| key(&message.aside) == key(aside)) {
                continue;
            }
            parked.made += 1;
            let resolution = match aside.state {
                ParkedState::Parked { .. } => OperatorDecision::Parked,
                ParkedState::Waiting => OperatorDecision::Waiting,
            };
            parked.messages.push(ParkedEntry { id: parked.made, epoch, aside: aside.clone(), resolution });
        }
        let added = change(parked.messages[before..].iter());
        let rows: Vec<_> =
            parked.messages[before..].iter().map(|message| (message.row(), message.resolution)).collect();
        for relay in &mut self.relays {
            asides
                .iter()
                .filter_map(|aside| aside.message_id.as_ref()?.parse().ok())
                .for_each(|row| relay.window.elsewhere(row));
        }
        self.shelf_changed();
        self.log.grow(COMMIT_BYTES);
        self.note(|| format!("parked: {rows:?}"));
        Some((added, self.log.end))
    }

    /// Writes down what has become of messages, and tells which queues are empty.
    pub fn settle(&mut self, outcome: &RetryOutcome) -> (ParkedSize, Vec<OrderingScope>) {
        let parked = &mut self.parked;
        parked.change(self.log.end);
        for message in &mut parked.messages {
            if outcome.failed.iter().any(|(id, _, _)| *id == message.id) {
                message.resolution = OperatorDecision::Parked;
            }
        }
        let (gone, left) = parked.messages.drain(..).partition(|message| outcome.done.contains(&message.id));
        parked.messages = left;
        let gone: Vec<ParkedEntry> = gone;
        let units: Vec<Option<OrderingScope>> =
            self.parked.messages.iter().map(|message| message.aside.scope()).collect();
        let empty = outcome.scopes.iter().filter(|unit| !units.iter().flatten().any(|other| other == *unit));
        let empty: Vec<OrderingScope> = empty.cloned().collect();
        self.shelf_changed();
        // Those that were out and came back stay in the table.
        for relay in &mut self.relays {
            self.ledger.shelved.iter().for_each(|row| relay.window.elsewhere(*row));
        }
        self.log.grow(COMMIT_BYTES);
        self.note(|| {
            let rows: Vec<_> = gone.iter().map(|message| (message.row(), message.resolution)).collect();
            format!("parked no more: {rows:?}, failed {:?}, empty {empty:?}", outcome.failed)
        });
        // What is gone must have gone somewhere.
        for row in gone.iter().filter_map(ParkedEntry::row) {
            if self.log.rows[row].exists() && self.ledger.is_nowhere(&self.log, row) {
                self.violated(format!("row {row} is not parked any more, and nowhere else"));
            }
        }
        (change(gone.iter()), empty)
    }

    fn shelf_changed(&mut self) {
        self.ledger.shelved = self.parked.rows();
    }

    /// Only what was written up to `end` is left.
    pub fn lose_shelf(&mut self, end: Lsn) {
        self.parked.lose(end);
        self.shelf_changed();
    }

    /// A person decides on messages that wait for one.
    fn decide(&mut self) {
        let odds = self.plan.odds.person;
        self.parked.change(self.log.end);
        let mut said = Vec::new();
        for index in 0..self.parked.messages.len() {
            let message = &self.parked.messages[index];
            let row = message.row();
            let waits = message.resolution == OperatorDecision::Parked;
            let poison = row.is_some_and(|row| self.log.rows[row].kind != RowKind::Plain);
            if !waits || !self.calm && !self.rng.permille(odds) {
                continue;
            }
            let discards = if self.calm { poison } else { self.rng.percent(if poison { 50 } else { 10 }) };
            self.parked.messages[index].resolution =
                if discards { OperatorDecision::Discard } else { OperatorDecision::Retry };
            said.push((row, self.parked.messages[index].resolution));
            if let Some(row) = row.filter(|_| discards) {
                // From now on the relay may pass it.
                self.ledger.discarded(row);
            }
        }
        if !said.is_empty() {
            self.note(|| format!("a person decides: {said:?}"));
            self.log.grow(COMMIT_BYTES);
        }
    }
}

/// Looks after what is parked, for ever.
pub async fn look_after(world: Shared) {
    loop {
        world.pass(std::time::Duration::from_millis(1_100)).await;
        let mut state = world.lock();
        if !state.parked.is_empty() && *world.server.borrow() == crate::world::ServerState::Up {
            state.decide();
        }
    }
}

//! Simulates `walpost.parked_messages` and the operator who retries or discards its messages. The operations mirror the
//! statements in `sql/`, except that the system identifier never changes here.

use std::collections::BTreeSet;
use std::sync::Arc;

use walpost::config::Outbox;
use walpost::message::router::Router;
use walpost::parking::messages::{ActionableMessage, ParkedAction, ParkedSize, RetryBatchResults};
use walpost::parking::queues::{OrderingScope, ParkedMessage, ParkedQueues, ParkingCause, reroute};
use walpost::units::Lsn;

use crate::log::{RowId, RowKind};
use crate::world::{SharedWorld, WorldState};

/// The maximum number of resolved messages that one query returns.
const WORK_MESSAGES: usize = 4;
/// The amount of WAL that one commit writes.
const COMMIT_BYTES: u64 = 300;

/// The simulated `walpost.parked_messages` table. It keeps its earlier versions, so that a loss of WAL can revert it.
#[derive(Default)]
pub struct ParkedTable {
    messages: Vec<ParkedEntry>,
    made: i64,
    /// The contents before each change, with the end of the WAL at that time.
    past: Vec<(Lsn, Vec<ParkedEntry>)>,
}

/// One row of the simulated `walpost.parked_messages` table.
#[derive(Clone)]
struct ParkedEntry {
    id: i64,
    epoch: i64,
    message: Arc<ParkedMessage>,
    resolution: ParkedEntryState,
}

/// The state of a parked message: it is undecided or queued, or an operator has chosen to retry or discard it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParkedEntryState {
    /// The message waits for an operator's decision.
    Parked,
    /// The message is queued behind a parked message with the same topic and key.
    Waiting,
    Retry,
    Discard,
}

impl ParkedEntry {
    fn row(&self) -> Option<RowId> {
        self.message.message_id.as_ref()?.parse().ok()
    }

    fn place(&self) -> (Lsn, u32, i64) {
        (self.message.position.commit_lsn, self.message.position.ordinal, self.id)
    }
}

fn change<'a>(messages: impl Iterator<Item = &'a ParkedEntry>) -> ParkedSize {
    messages.fold(ParkedSize::default(), |sum, entry| ParkedSize {
        messages: sum.messages + 1,
        bytes: sum.bytes + entry.message.bytes(),
    })
}

impl ParkedTable {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    fn change(&mut self, end: Lsn) {
        self.past.push((end, self.messages.clone()));
    }

    /// Reverts the changes that were written at or after `end`.
    pub fn lose(&mut self, end: Lsn) {
        while let Some((_, before)) = self.past.pop_if(|(written_at, _)| *written_at >= end) {
            self.messages = before;
        }
    }

    pub fn rows(&self) -> BTreeSet<RowId> {
        self.messages.iter().filter_map(ParkedEntry::row).collect()
    }

    pub fn has_deferred(&self, row: RowId) -> bool {
        self.messages.iter().any(|entry| entry.message.deferred_topic().is_some() && entry.row() == Some(row))
    }

    pub fn size(&self) -> ParkedSize {
        change(self.messages.iter())
    }

    /// Returns the queues that a session loads at its start. Rows that were parked unmapped are assigned to queues
    /// according to the session's configuration.
    pub fn queues(&mut self, config: &Outbox) -> ParkedQueues {
        let mut router = Router::new(config).expect("the template is valid");
        let mut scope_of = reroute::ordering_scopes(config, &mut router, |_| None);
        for message in self.messages.iter_mut().map(|entry| &mut entry.message) {
            let scope = message.row.as_ref().and_then(|row| scope_of(row.columns()?));
            if let Some(OrderingScope { topic, key }) = scope {
                let message = Arc::make_mut(message);
                message.topic = Some(topic);
                message.key = Some(key);
            }
        }
        let mut heads: Vec<(OrderingScope, Option<walpost::units::StreamPosition>)> = Vec::new();
        for entry in &self.messages {
            let Some(scope) = entry.message.scope() else { continue };
            let position = entry.message.position;
            match heads.iter_mut().find(|(known, _)| *known == scope) {
                Some((_, head)) => *head = (*head).map(|head| head.min(position)),
                None => heads.push((scope, Some(position))),
            }
        }
        let all = self.size();
        let mut queues = ParkedQueues::new(heads, all.messages, all.bytes);
        for ParkedEntry { message, .. } in &self.messages {
            let blocks = |other: &ParkedEntry| {
                other.resolution == ParkedEntryState::Parked && other.message.scope() == message.scope()
            };
            if let Some(topic) = message.deferred_topic()
                && !self.messages.iter().any(blocks)
            {
                queues.load_deferred(topic.clone(), Some(message.position), Some(message.position.commit_lsn));
            }
        }
        queues
    }

    /// Returns the messages that precede the first undecided message of their queue.
    pub fn work(&self, skipped_topics: &[String]) -> Vec<ActionableMessage> {
        let mut all: Vec<&ParkedEntry> = self.messages.iter().collect();
        all.sort_by_key(|entry| entry.place());
        let mut blocked: Vec<OrderingScope> = Vec::new();
        let mut found = Vec::new();
        for entry in all {
            let scope = entry.message.scope();
            let is_skipped = entry.resolution != ParkedEntryState::Discard
                && skipped_topics.iter().any(|topic| entry.message.topic.as_deref() == Some(topic));
            if entry.resolution == ParkedEntryState::Parked || is_skipped {
                blocked.extend(scope);
            } else if scope.is_none_or(|scope| !blocked.contains(&scope)) && found.len() < WORK_MESSAGES {
                found.push(work(entry));
            }
        }
        found
    }
}

fn work(entry: &ParkedEntry) -> ActionableMessage {
    let message = (*entry.message).clone();
    ActionableMessage {
        id: entry.id,
        epoch: entry.epoch.unsigned_abs(),
        position: message.position,
        message_id: message.message_id.unwrap_or_default(),
        topic: message.topic.map(|topic| topic.to_string()),
        key: message.key,
        value: message.value,
        headers: message.headers,
        row: message.row,
        large_columns: Vec::new(),
        missing: None,
        parked_at: std::time::SystemTime::now(),
        resolution: if entry.resolution == ParkedEntryState::Discard {
            ParkedAction::Discard
        } else {
            ParkedAction::Publish
        },
    }
}

impl WorldState {
    /// Parks messages, except those that are already parked or confirmed. Returns `None` if the checkpoint has a
    /// different epoch or holder.
    pub fn park(&mut self, new_messages: &[Arc<ParkedMessage>], epoch: i64, holder: &str) -> Option<(ParkedSize, Lsn)> {
        let checkpoint = self.postgres.checkpoint.as_ref();
        let checkpoint = checkpoint
            .filter(|checkpoint| checkpoint.epoch == epoch && checkpoint.holder == Some(holder.to_owned().into()))?;
        let confirmed = checkpoint.confirmed_lsn;
        let parked = &mut self.parked;
        parked.change(self.log.end);
        let before = parked.messages.len();
        for message in new_messages {
            let key = |message: &ParkedMessage| (message.position, message.message_id.clone());
            if message.position.commit_lsn < confirmed {
                continue;
            }
            if parked.messages.iter().any(|entry| key(&entry.message) == key(message)) {
                continue;
            }
            parked.made += 1;
            let resolution = match message.state {
                ParkingCause::Parked { .. } => ParkedEntryState::Parked,
                ParkingCause::Deferred { .. } => ParkedEntryState::Retry,
                ParkingCause::Waiting => ParkedEntryState::Waiting,
            };
            parked.messages.push(ParkedEntry { id: parked.made, epoch, message: message.clone(), resolution });
        }
        let added = change(parked.messages[before..].iter());
        let rows: Vec<_> = parked.messages[before..].iter().map(|entry| (entry.row(), entry.resolution)).collect();
        for relay in &mut self.relays {
            new_messages
                .iter()
                .filter_map(|message| message.message_id.as_ref()?.parse().ok())
                .for_each(|row| relay.window.elsewhere(row));
        }
        self.sync_parked_rows();
        self.log.grow(COMMIT_BYTES);
        self.note(|| format!("parked: {rows:?}"));
        Some((added, self.log.end))
    }

    /// Stores the outcome of a retry. Returns the size of the deleted messages and the queues that are now empty.
    pub fn settle(&mut self, outcome: &RetryBatchResults) -> (ParkedSize, Vec<OrderingScope>) {
        let parked = &mut self.parked;
        parked.change(self.log.end);
        for entry in &mut parked.messages {
            if outcome.failed.iter().any(|(id, _, _)| *id == entry.id) {
                entry.resolution = ParkedEntryState::Parked;
            }
        }
        let (gone, left) = parked.messages.drain(..).partition(|entry| outcome.done.contains(&entry.id));
        parked.messages = left;
        let gone: Vec<ParkedEntry> = gone;
        let scopes: Vec<Option<OrderingScope>> =
            self.parked.messages.iter().map(|entry| entry.message.scope()).collect();
        let empty = outcome.scopes.iter().filter(|scope| !scopes.iter().flatten().any(|other| other == *scope));
        let empty: Vec<OrderingScope> = empty.cloned().collect();
        self.sync_parked_rows();
        // Messages whose retry failed stay in the table.
        for relay in &mut self.relays {
            self.ledger.parked_rows.iter().for_each(|row| relay.window.elsewhere(*row));
        }
        self.log.grow(COMMIT_BYTES);
        self.note(|| {
            let rows: Vec<_> = gone.iter().map(|entry| (entry.row(), entry.resolution)).collect();
            format!("deleted from the parked table: {rows:?}, failed {:?}, empty {empty:?}", outcome.failed)
        });
        // A message that was deleted from the table must be in Kafka or discarded.
        for row in gone.iter().filter_map(ParkedEntry::row) {
            if self.log.rows[row].exists() && self.ledger.is_unsettled(&self.log, row) {
                self.violated(format!("row {row} was deleted from the parked table but is not in Kafka"));
            }
            self.kafka.tails.iter_mut().for_each(|worker| worker.forget(row));
        }
        (change(gone.iter()), empty)
    }

    fn sync_parked_rows(&mut self) {
        self.ledger.parked_rows = self.parked.rows();
    }

    /// Reverts the table to its contents at the WAL position `end`.
    pub fn revert_parked_table(&mut self, end: Lsn) {
        self.parked.lose(end);
        self.sync_parked_rows();
    }

    /// Lets the operator retry or discard undecided messages.
    fn decide(&mut self) {
        let rate = self.plan.rates.operator_decides;
        self.parked.change(self.log.end);
        let mut decisions = Vec::new();
        for index in 0..self.parked.messages.len() {
            let entry = &self.parked.messages[index];
            let row = entry.row();
            let waits = entry.resolution == ParkedEntryState::Parked;
            let poison = row.is_some_and(|row| self.log.rows[row].kind != RowKind::Plain);
            if !waits || !self.faults_stopped && !self.rng.permille(rate) {
                continue;
            }
            let discards = if self.faults_stopped { poison } else { self.rng.percent(if poison { 50 } else { 10 }) };
            self.parked.messages[index].resolution =
                if discards { ParkedEntryState::Discard } else { ParkedEntryState::Retry };
            decisions.push((row, self.parked.messages[index].resolution));
            if let Some(row) = row.filter(|_| discards) {
                // The relay may now publish later rows of the same key.
                self.ledger.discarded(row);
            }
        }
        if !decisions.is_empty() {
            self.note(|| format!("an operator decides: {decisions:?}"));
            self.log.grow(COMMIT_BYTES);
        }
    }
}

/// Runs the operator, who periodically decides on the parked messages.
pub async fn run_operator(world: SharedWorld) {
    loop {
        world.pass(std::time::Duration::from_millis(1_100)).await;
        let mut state = world.lock();
        if !state.parked.is_empty() && *world.server.borrow() == crate::world::PostgresStatus::Up {
            state.decide();
        }
    }
}

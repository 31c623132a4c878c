//! Finds the parked messages that the relay may publish or discard. It reads only the queues that can have changed, and
//! one search yields many batches of a long queue.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::Row;

use super::{
    ActionableMessage, BATCH_BYTES, BATCH_MESSAGES, BY_INDEX, ParkedAction, ParkedStore, RetryBatchResults, in_table,
    position, read, within_scan,
};
use crate::parking::queues::{OrderingScope, ParkedMessage, ParkingCause};
use crate::postgres::query::{FromRow, Params, within};
use crate::postgres::{Client, QueryError, SqlError};
use crate::sql::fill;
use crate::units::{Lsn, StreamPosition};

/// Statistics can be lost, so all queues are searched at this interval regardless.
const SEARCH_EVERY: Duration = Duration::from_secs(300);

/// The limit in the statement `actionable`.
const OLDEST_MESSAGES: i64 = 20_000;

/// The messages that this process has deleted. Its shards share the table, and therefore its statistics.
static OWN_DELETIONS: AtomicI64 = AtomicI64::new(0);

/// How many parked messages were ever updated and deleted. The numbers follow a commit within seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeCounts {
    updated: i64,
    deleted: i64,
}

/// Returns `None` if the server keeps no statistics.
pub async fn changes(client: &Client) -> Result<Option<ChangeCounts>, QueryError> {
    let counts = read(client).first(statement!(parked, changes), &[]).await?;
    Ok(counts.map(|(updated, deleted)| ChangeCounts { updated, deleted }))
}

/// The result of the last search, and what has happened since. The default value searches all queues.
#[derive(Default)]
pub struct RequestWatch {
    /// The ids of the actionable messages that are left, in order, each with a number for its queue.
    found: VecDeque<(i64, i64)>,
    /// The position of the last of them, unless they all come from another server.
    found_to: Option<StreamPosition>,
    /// The time of the last search of all queues.
    complete_at: Option<Instant>,
    /// The counts before the last search, unless another search is due.
    searched: Option<ChangeCounts>,
    /// The deletions by other processes before the last complete search. A further one can have opened any queue.
    other_deletions: i64,
    /// The updates before the last search.
    updates: i64,
    /// The queues that may be open without a request.
    changed: HashSet<OrderingScope>,
    /// The queues to which this relay has added since it last worked on them. Adding more changes nothing.
    extended: HashSet<OrderingScope>,
    /// The topics whose messages cannot be published now, in alphabetical order.
    skipped_topics: Vec<String>,
}

impl RequestWatch {
    /// Makes later searches omit the messages of these topics, unless they are to be discarded. The list must be sorted.
    pub fn skip(&mut self, topics: &[String]) {
        if self.skipped_topics != topics {
            self.skipped_topics = topics.to_vec();
            self.search_again();
        }
    }

    fn search_again(&mut self) {
        *self = RequestWatch { skipped_topics: std::mem::take(&mut self.skipped_topics), ..RequestWatch::default() };
    }

    /// Returns the oldest messages that have no undecided message ahead of them in their queue. Values that stayed in
    /// the outbox are read from there.
    pub async fn resolved(
        &mut self,
        client: &Client,
        store: &ParkedStore,
    ) -> Result<Vec<ActionableMessage>, QueryError> {
        let mut messages = loop {
            if self.found.is_empty() {
                self.search(client, store).await?;
            }
            let ids = Vec::from_iter(self.found.iter().take(BATCH_MESSAGES as usize).map(|(id, _)| *id));
            if ids.is_empty() {
                return Ok(Vec::new());
            }
            let batch: Vec<ActionableMessage> =
                within(by_index(client, statement!(parked, batch), &[&store.slot, &ids, &BATCH_BYTES])).await?;
            if !batch.is_empty() && batch.iter().zip(ids).all(|(message, id)| message.id == id) {
                break batch;
            }
            // Another session has changed one of these messages.
            self.search_again();
        };
        in_table::shorten(&mut messages);
        for message in messages.iter_mut().filter(|message| message.resolution == ParkedAction::Publish) {
            within(in_table::complete(client, message)).await?;
        }
        Ok(messages)
    }

    async fn search(&mut self, client: &Client, store: &ParkedStore) -> Result<(), QueryError> {
        let counts = within(changes(client)).await?;
        let other_deletions = counts.map(|counts| counts.deleted - OWN_DELETIONS.load(Ordering::Relaxed));
        let updates = counts.map_or(0, |counts| counts.updated);
        let is_due = self.complete_at.is_none_or(|at| at.elapsed() >= SEARCH_EVERY);
        let has_other_deletions = other_deletions.is_none_or(|now| now > self.other_deletions);
        // Looking up the queue of each request would take longer than reading the oldest messages.
        let has_many_requests = updates - self.updates > OLDEST_MESSAGES;
        let is_complete = is_due || has_other_deletions || has_many_requests;
        if !is_complete && counts == self.searched && self.changed.is_empty() {
            return Ok(());
        }
        let (topics, keys): (Vec<&str>, Vec<&[u8]>) = self.changed.iter().map(|it| (&*it.topic, &*it.key)).unzip();
        let params: Params<'_> =
            &[&store.slot, &store.system_identifier, &is_complete, &topics, &keys, &self.skipped_topics];
        let statement = statement!(parked, actionable);
        let mut found = SearchResult::of(client, statement, params).await?;
        let mut has_more = is_complete && found.examined >= OLDEST_MESSAGES;
        if has_more && found.messages.len() < BATCH_MESSAGES as usize {
            // Most of the oldest messages are blocked, so the limit would hide the others.
            let unlimited = fill(statement, &[(&OLDEST_MESSAGES.to_string(), "ALL")]);
            found = SearchResult::of(client, &unlimited, params).await?;
            has_more = false;
        }
        self.found = found.messages;
        self.found_to = found.last;
        self.searched = counts;
        self.updates = updates;
        self.changed.clear();
        if is_complete {
            self.complete_at = if has_more { None } else { Some(Instant::now()) };
            self.other_deletions = other_deletions.unwrap_or(0);
            self.extended.clear();
        }
        Ok(())
    }

    /// Notes the committed outcome of a batch. `empty` are the queues that it has emptied.
    pub fn on_settled(&mut self, outcome: &RetryBatchResults, empty: &[OrderingScope]) {
        if outcome.done.is_empty() && outcome.failed.is_empty() {
            // A relay that has stopped can only discard, so it must see new requests.
            self.search_again();
            return;
        }
        let batch = Vec::from_iter(self.found.drain(..self.found.len().min(BATCH_MESSAGES as usize)));
        let mut blocked = HashSet::new();
        for (id, queue) in batch.into_iter().rev() {
            if outcome.failed.iter().any(|(failed, ..)| *failed == id) {
                blocked.insert(queue);
            } else if !outcome.done.contains(&id) {
                self.found.push_front((id, queue));
            }
        }
        if !blocked.is_empty() {
            self.found.retain(|(_, queue)| !blocked.contains(queue));
        }
        for scope in &outcome.scopes {
            self.extended.remove(scope);
            self.changed.extend(Some(scope.clone()).filter(|scope| !empty.contains(scope)));
        }
        OWN_DELETIONS.fetch_add(outcome.done.len() as i64, Ordering::Relaxed);
        self.searched = None;
    }

    /// Notes messages that are about to be parked. One that waits is actionable if its queue has just been emptied.
    pub fn on_parking(&mut self, messages: &[ParkedMessage]) {
        for message in messages {
            if self.found_to.is_some_and(|last| message.position <= last) {
                // The messages that were found may have to wait behind this one.
                self.search_again();
            }
            if let Some(topic) = message.deferred_topic()
                && self.skipped_topics.binary_search_by(|skipped| skipped.as_str().cmp(topic)).is_err()
            {
                // The statistics that trigger a search do not include inserts.
                self.searched = None;
            }
            let waits = matches!(message.state, ParkingCause::Waiting);
            // A key can be a slice of the stream's buffer, all of which it would keep in memory.
            match message.scope().map(|scope| OrderingScope { key: scope.key.to_vec().into(), ..scope }) {
                Some(scope) if waits && self.extended.insert(scope.clone()) => _ = self.changed.insert(scope),
                None if waits => self.complete_at = None,
                _ => {}
            }
        }
    }
}

/// The result of the statement `actionable`.
#[derive(Default)]
struct SearchResult {
    messages: VecDeque<(i64, i64)>,
    last: Option<StreamPosition>,
    examined: i64,
}

impl SearchResult {
    async fn of(client: &Client, statement: &str, params: Params<'_>) -> Result<SearchResult, QueryError> {
        Ok(within_scan(client, by_index(client, statement, params)).await?.pop().unwrap_or_default())
    }
}

impl FromRow for SearchResult {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        let ids: Option<Vec<i64>> = row.try_get(0)?;
        let queues: Option<Vec<i64>> = row.try_get(1)?;
        Ok(SearchResult {
            messages: ids.unwrap_or_default().into_iter().zip(queues.unwrap_or_default()).collect(),
            last: row.try_get::<_, Option<Lsn>>(2)?.zip(row.try_get(3)?).map(position),
            examined: row.try_get(4)?,
        })
    }
}

async fn by_index<T: FromRow>(client: &Client, statement: &str, params: Params<'_>) -> Result<Vec<T>, QueryError> {
    read(client).all_with(BY_INDEX, statement, params).await
}

//! Loads the queues of a slot, and first moves the messages to which the current settings give another topic or key.
//! The statement that finds the queues also tells whether their topics or epochs need attention.

use std::collections::BTreeSet;

use tokio_postgres::{Client, Row};

use super::misrouted::TopicCorrection;
use super::{
    BATCH_BYTES, BATCH_MESSAGES, IN_ID_ORDER, ParkedStore, column, in_table, position, read, scope, unsigned, write,
};
use crate::config::Outbox;
use crate::message::router::Router;
use crate::names::TableName;
use crate::pgoutput::Relation;
use crate::postgres::query::{FromRow, Params};
use crate::postgres::{QueryError, SqlError};
use crate::store::parked_queues::{OrderingScope, ParkedQueues, ParkedRow, StreamPosition, reroute};
use crate::units::Lsn;

/// The queues of a slot, and what their messages may need.
pub struct LoadedQueues {
    pub queues: ParkedQueues,
    /// Whether [`ParkedStore::advance_epoch`] would change a message.
    pub has_earlier_epoch: bool,
    /// The topics whose messages were parked because the topic rejected every record.
    refusing_topics: Vec<String>,
}

/// The progress of [`ParkedStore::load_rerouted`], from which a later call resumes.
#[derive(Default)]
pub struct Rerouting {
    /// The id up to which the rows that were parked as columns are in their queues.
    placed: i64,
    topics: TopicCorrection,
}

impl Rerouting {
    /// Returns a value that changes with each completed batch.
    pub(crate) fn position(&self) -> (i64, i64) {
        (self.placed, self.topics.last_id)
    }
}

/// The messages that have one topic and key, either of which can be missing.
struct MessageGroup {
    topic: Option<String>,
    key: Option<Vec<u8>>,
    head: Option<StreamPosition>,
    messages: u64,
    bytes: u64,
    has_earlier_epoch: bool,
    is_refused: bool,
    is_deferred: bool,
    deferred_to: Option<Lsn>,
}

impl FromRow for MessageGroup {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        Ok(MessageGroup {
            topic: row.try_get(0)?,
            key: row.try_get(1)?,
            head: row.try_get::<_, Option<Lsn>>(2)?.zip(row.try_get(3)?).map(position),
            messages: unsigned(row, 4)?,
            bytes: unsigned(row, 5)?,
            has_earlier_epoch: row.try_get(6)?,
            is_refused: row.try_get(7)?,
            is_deferred: row.try_get(8)?,
            deferred_to: row.try_get(9)?,
        })
    }
}

impl ParkedStore {
    /// Loads the queues as they are stored.
    pub async fn load(&self, client: &Client) -> Result<LoadedQueues, QueryError> {
        let params: Params<'_> = &[&self.slot, &self.system_identifier, &self.epoch];
        let groups: Vec<MessageGroup> = read(client).all(statement!(parked, groups), params).await?;
        let refused = groups.iter().filter(|group| group.is_refused).filter_map(|group| group.topic.as_ref());
        let refusing_topics = BTreeSet::from_iter(refused).into_iter().cloned().collect();
        let has_earlier_epoch = groups.iter().any(|group| group.has_earlier_epoch);
        let messages = groups.iter().map(|group| group.messages).sum();
        let bytes = groups.iter().map(|group| group.bytes).sum();
        let heads = groups.iter().filter_map(|MessageGroup { topic, key, head, .. }| {
            Some((scope((topic.clone()?, key.clone().filter(|key| !key.is_empty())?)), *head))
        });
        let mut queues = ParkedQueues::new(heads, messages, bytes);
        for group in groups {
            if group.is_deferred
                && let Some(topic) = group.topic
            {
                queues.load_deferred(topic.into(), group.head, group.deferred_to);
            }
        }
        Ok(LoadedQueues { queues, has_earlier_epoch, refusing_topics })
    }

    /// Moves messages into the queues that `outbox` gives them, and loads the queues. This must happen before newer rows
    /// are read, because they would otherwise overtake the parked ones. `called` returns the current name of a table.
    pub async fn load_rerouted(
        &self,
        client: &Client,
        progress: &mut Rerouting,
        outbox: &Outbox,
        called: impl Fn(&Relation) -> Option<TableName>,
    ) -> Result<LoadedQueues, QueryError> {
        // The caller reports an invalid template.
        let Ok(mut router) = Router::new(outbox) else { return self.load(client).await };
        let scope_of = reroute::ordering_scopes(outbox, &mut router, &called);
        self.place(client, &mut progress.placed, scope_of).await?;
        let loaded = self.load(client).await?;
        if loaded.refusing_topics.is_empty() {
            return Ok(loaded);
        }
        self.correct_topics(client, &loaded.refusing_topics, &mut progress.topics, outbox, &mut router, called).await?;
        // Even if this call has moved nothing, the late statement of an abandoned connection may have done so.
        self.load(client).await
    }

    /// Moves the messages of this WAL history to the current epoch. Otherwise, a duplicate of an earlier row would have
    /// a higher token than a parked message with the same key.
    pub async fn advance_epoch(&self, client: &Client) -> Result<(), QueryError> {
        let params: Params<'_> = &[&self.slot, &self.system_identifier, &self.epoch];
        write(client).execute(statement!(parked, advance_epoch), params).await.map(drop)
    }

    /// Moves rows that were parked as columns into the queues of their current topics and keys. `last_id` advances, so
    /// that an interrupted call can resume.
    pub async fn place(
        &self,
        client: &Client,
        last_id: &mut i64,
        mut scope_of: impl FnMut(&str) -> Option<OrderingScope>,
    ) -> Result<(), QueryError> {
        loop {
            let params: Params<'_> = &[&self.slot, &*last_id, &BATCH_MESSAGES, &BATCH_BYTES];
            let rows: Vec<(i64, Option<_>, Option<_>, _)> =
                read(client).all_with(IN_ID_ORDER, statement!(parked, rows), params).await?;
            let Some(&(last, ..)) = rows.last() else { return Ok(()) };
            let mut ids = Vec::new();
            let mut scopes = Vec::new();
            for (id, topic, key, row) in rows {
                let old = topic.zip(key).map(scope);
                let Some(ParkedRow::Columns(row)) = ParkedRow::parse(row) else { continue };
                if let Some(new) = scope_of(&in_table::without_values(row)).filter(|new| old.as_ref() != Some(new)) {
                    ids.push(id);
                    scopes.push(new);
                }
            }
            if !ids.is_empty() {
                let topics = column(&scopes, |scope| &*scope.topic);
                let keys = column(&scopes, |scope| &*scope.key);
                let params: Params<'_> = &[&self.slot, &self.holder, &ids, &topics, &keys];
                write(client).execute(statement!(parked, place), params).await?;
            }
            *last_id = last;
        }
    }
}

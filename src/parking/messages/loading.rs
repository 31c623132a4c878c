//! Loads the queues of a slot, and first moves the messages to which the current settings give another topic or key.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use tokio_postgres::Row;

use super::misrouted::{RefusingTopics, TopicCorrection};
use super::{
    BATCH_BYTES, BATCH_MESSAGES, IN_ID_ORDER, ParkedStore, column, in_table, position, read, scope, unsigned, write,
};
use crate::config::Outbox;
use crate::message::router::Router;
use crate::names::TableName;
use crate::parking::queues::{OrderingScope, ParkedQueues, ParkedRow, reroute};
use crate::pgoutput::Relation;
use crate::postgres::query::{Params, typed};
use crate::postgres::{Client, QueryError, SqlError};
use crate::units::{Lsn, StreamPosition};

/// The queues of a slot, and what their messages may need.
pub struct LoadedQueues {
    pub queues: ParkedQueues,
    /// Whether [`ParkedStore::advance_epoch`] would change a message.
    pub has_earlier_epoch: bool,
    pub refusing_topics: RefusingTopics,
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

/// The parked messages of a slot, grouped by topic and key as they are read.
#[derive(Default)]
struct MessageGroups {
    topics: HashMap<String, TopicGroups>,
    messages: u64,
    bytes: u64,
    has_earlier_epoch: bool,
}

#[derive(Default)]
struct TopicGroups {
    /// The messages without a key form a group with an empty key.
    by_key: HashMap<Box<[u8]>, MessageGroup>,
    /// The id of the newest message that was parked because the topic rejected every record.
    newest_refused: Option<i64>,
}

struct MessageGroup {
    /// The position of the first message, or None if that belongs to another server's WAL.
    head: Option<StreamPosition>,
    has_deferred: bool,
    /// Whether all messages have only ever waited for their topic, so that none needs an operator.
    only_waits: bool,
    /// The commit of the last deferred message in this server's WAL, or [`Lsn::INVALID`].
    deferred_to: Lsn,
}

impl MessageGroups {
    /// Adds a row of the statement `groups`.
    fn add(&mut self, row: &Row) -> Result<(), SqlError> {
        self.messages += 1;
        self.bytes += unsigned(row, 4)?;
        self.has_earlier_epoch |= row.try_get::<_, bool>(5)?;
        let Some(topic) = row.try_get::<_, Option<&str>>(0)? else { return Ok(()) };
        let key = row.try_get::<_, Option<&[u8]>>(1)?.unwrap_or_default();
        let topic = self.topics.entry(topic.to_owned()).or_default();
        topic.newest_refused = topic.newest_refused.max(row.try_get(8)?);
        let at = row.try_get::<_, Option<Lsn>>(2)?.zip(row.try_get(3)?).map(position);
        let is_deferred: bool = row.try_get(6)?;
        let new_group = MessageGroup { head: at, has_deferred: false, only_waits: true, deferred_to: Lsn::INVALID };
        let group = topic.by_key.entry(key.into()).or_insert(new_group);
        group.head = group.head.min(at);
        group.has_deferred |= is_deferred;
        group.only_waits &= row.try_get::<_, bool>(7)?;
        if is_deferred && let Some(at) = at {
            group.deferred_to = group.deferred_to.max(at.commit_lsn);
        }
        Ok(())
    }

    fn into_queues(self) -> LoadedQueues {
        let mut queues = ParkedQueues::default();
        queues.resize(self.messages, self.bytes);
        let mut refusing_topics = RefusingTopics::new();
        for (name, TopicGroups { mut by_key, newest_refused }) in self.topics {
            let topic: Arc<str> = name.as_str().into();
            refusing_topics.extend(newest_refused.map(|id| (name, id)));
            for (key, group) in &by_key {
                // Messages without a key do not block each other.
                let is_free = group.only_waits || key.is_empty();
                if group.has_deferred && is_free {
                    let last = Some(group.deferred_to).filter(|lsn| *lsn != Lsn::INVALID);
                    queues.load_deferred(topic.clone(), group.head, last);
                }
            }
            by_key.remove(&[][..]);
            queues.load_heads(topic, by_key.into_iter().map(|(key, group)| (key, group.head)));
        }
        LoadedQueues { queues, has_earlier_epoch: self.has_earlier_epoch, refusing_topics }
    }
}

impl ParkedStore {
    /// Loads the queues as they are stored.
    pub async fn load(&self, client: &Client) -> Result<LoadedQueues, QueryError> {
        let table = read(client);
        let params: Params<'_> = &[&self.slot, &self.system_identifier, &self.epoch];
        let rows = client.query_typed_raw(statement!(parked, groups), typed(params)).await;
        let mut rows = std::pin::pin!(rows.map_err(|error| table.failed(error))?);
        let mut groups = MessageGroups::default();
        while let Some(row) = rows.try_next().await.map_err(|error| table.failed(error))? {
            groups.add(&row).map_err(|error| table.unreadable(error))?;
        }
        Ok(groups.into_queues())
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
        // The late statement of an abandoned connection may have moved messages. With a holder, only this process can
        // have sent it.
        if self.holder.is_some() && !progress.topics.has_written {
            return Ok(loaded);
        }
        drop(loaded);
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

//! Gives records that were parked because their topic rejected them the topic that the current settings name. This
//! frees them after a mistyped `route.topic` has been corrected. Their keys, values and headers stay unchanged.
//!
//! At most starts, the settings have not changed. The newest message of each topic is therefore routed first. If it keeps
//! its topic, so do all messages with the same values in the deciding columns, and Postgres does not send those.

use std::collections::{BTreeMap, HashSet};

use tokio_postgres::Row;

use super::outbox_rows::{MappedOutbox, RowsByMessageId, result_for};
use super::{BATCH_BYTES, IN_ID_ORDER, ParkedStore, column, read, write};
use crate::config::Outbox;
use crate::message::router::{Router, check_topic_name};
use crate::names::TableName;
use crate::parking::queues::{ParkedRow, SourceRow, reroute};
use crate::pgoutput::Relation;
use crate::postgres::query::{FromRow, Params};
use crate::postgres::{Client, QueryError, SqlError};
use crate::units::counted;

/// A batch can cost a scan of the outbox, so it is larger than those of other statements.
const BATCH_MESSAGES: i64 = 5_000;

/// The topics that have rejected every record, each with the id of the newest message that was parked for that reason.
pub(super) type RefusingTopics = BTreeMap<String, i64>;

/// A message of a topic that has rejected every record.
struct MisroutedMessage {
    id: i64,
    topic: String,
    key: Option<Vec<u8>>,
    message_id: String,
    row: Option<ParkedRow>,
    is_dead_letter: bool,
    value: Option<Vec<u8>>,
}

/// The topic and the key of a message.
type Queue = (String, Option<Vec<u8>>);

/// The progress of [`ParkedStore::correct_topics`], from which an interrupted call resumes.
#[derive(Default)]
pub(super) struct TopicCorrection {
    pub last_id: i64,
    /// Whether any call has sent the statement that moves messages.
    pub has_written: bool,
    /// The queues with a message whose topic is unknown. The messages behind it stay too, or they would overtake it.
    kept: HashSet<Queue>,
    /// The id, the queue and the new topic of each message. They are written together, so that no queue is split.
    moves: Vec<(i64, Queue, String)>,
}

/// Determines the topics of records that were parked without their rows.
struct TopicLookup {
    /// The topic of every row, if the settings name only one.
    constant: Option<String>,
    /// Each table with the SQL expression for its topic. It is emptied when a table cannot be read.
    tables: Vec<(MappedOutbox, String)>,
}

impl ParkedStore {
    /// Moves the records of `topics` to their current topics. `called` returns the current name of a table.
    pub(super) async fn correct_topics(
        &self,
        client: &Client,
        topics: &RefusingTopics,
        progress: &mut TopicCorrection,
        outbox: &Outbox,
        router: &mut Router,
        called: impl Fn(&Relation) -> Option<TableName>,
    ) -> Result<(), QueryError> {
        let unchanged = unchanged_patterns(client, topics, outbox, router, &called).await?;
        let topics = Vec::from_iter(topics.keys());
        let mut lookup = TopicLookup::new(client, outbox, router).await?;
        let mut topic_of = reroute::topics(outbox, router, called);
        loop {
            let params: Params<'_> =
                &[&self.slot, &progress.last_id, &BATCH_MESSAGES, &BATCH_BYTES, &topics, &unchanged];
            let mut batch: Vec<MisroutedMessage> =
                read(client).all_with(IN_ID_ORDER, statement!(parked_moves, misrouted), params).await?;
            let Some(last_id) = batch.last().map(|last| last.id) else { break };
            batch.retain(|message| message.row.as_ref().and_then(ParkedRow::columns).is_none());
            let rows = lookup.rows(client, &batch).await;
            for message in batch {
                let key = message.key.as_deref();
                let topic = match message.source() {
                    _ if message.is_dead_letter => Some(outbox.dead_letter_topic()),
                    Some(source) => {
                        (source.row(message.value.as_deref())).and_then(&mut topic_of).map(|topic| topic.to_string())
                    }
                    None => (lookup.constant.as_deref().or_else(|| result_for(&rows, &message.message_id, key)))
                        .map(str::to_owned),
                };
                let MisroutedMessage { id, topic: old, key, .. } = message;
                let queue = (old, key);
                match topic.filter(|topic| check_topic_name(topic.as_bytes()).is_ok()) {
                    None if queue.1.as_ref().is_some_and(|key| !key.is_empty()) => _ = progress.kept.insert(queue),
                    Some(new) if new != queue.0 && !progress.kept.contains(&queue) => {
                        progress.moves.push((id, queue, new));
                    }
                    _ => {}
                }
            }
            progress.last_id = last_id;
        }
        let moved = &progress.moves;
        if !moved.is_empty() {
            progress.has_written = true;
            let ids = column(moved, |(id, ..)| *id);
            let topics = column(moved, |(.., new)| new);
            let keys = column(moved, |(_, (_, key), _)| key.as_deref());
            write(client).execute(statement!(parked, place), &[&self.slot, &self.holder, &ids, &topics, &keys]).await?;
        }
        let moved = std::mem::take(&mut progress.moves);
        let mut counts = BTreeMap::new();
        moved.iter().for_each(|(_, (old, _), new)| *counts.entry((old, new)).or_default() += 1);
        for ((old, new), count) in counts {
            let messages = counted(count, "parked message");
            tracing::info!("the settings now give {messages} the topic {new:?} instead of {old:?}");
        }
        Ok(())
    }
}

/// Returns a JSON object that gives topics a `LIKE` pattern for records that need not be moved. The sample is the newest
/// message, because an older one may lack a column that decides the topic of the others.
async fn unchanged_patterns(
    client: &Client,
    topics: &RefusingTopics,
    outbox: &Outbox,
    router: &mut Router,
    called: impl Fn(&Relation) -> Option<TableName>,
) -> Result<String, QueryError> {
    let ids = Vec::from_iter(topics.values().copied());
    let samples: Vec<(String, String)> = read(client).all(statement!(parked_moves, samples), &[&ids]).await?;
    let mut patterns = BTreeMap::new();
    for (topic, row) in samples {
        let Some(ParkedRow::Record(details)) = ParkedRow::parse(row) else { continue };
        let Some(source) = &details.source else { continue };
        if let Some(pattern) = reroute::pattern_of_topic(source, &topic, outbox, router, &called) {
            patterns.insert(topic, pattern);
        }
    }
    Ok(serde_json::json!(patterns).to_string())
}

impl TopicLookup {
    async fn new(client: &Client, outbox: &Outbox, router: &mut Router) -> Result<TopicLookup, QueryError> {
        let mut constants = HashSet::new();
        let mut tables = Vec::new();
        for table in &outbox.tables() {
            let Some(mapped) = MappedOutbox::find(client, table).await? else {
                constants.insert(None);
                continue;
            };
            let relation = mapped.table.relation();
            constants.insert(router.constant_topic(&relation, &mapped.mapping));
            tables.extend(router.topic_sql(&relation, &mapped.mapping).map(|sql| (mapped, sql)));
        }
        // A logical message may name its own topic.
        let is_constant = constants.len() == 1 && outbox.messages.prefix.is_none();
        Ok(TopicLookup { constant: constants.into_iter().flatten().next().filter(|_| is_constant), tables })
    }

    async fn rows(&mut self, client: &Client, messages: &[MisroutedMessage]) -> RowsByMessageId {
        let needs_row = |message: &&MisroutedMessage| message.source().is_none() && !message.is_dead_letter;
        let ids: Vec<&str> = messages.iter().filter(needs_row).map(|message| message.message_id.as_str()).collect();
        let mut all = RowsByMessageId::new();
        for (outbox, topic) in self.tables.iter().filter(|_| self.constant.is_none() && !ids.is_empty()) {
            let Some(found) = outbox.evaluate(client, topic, &ids).await else {
                self.tables.clear();
                return RowsByMessageId::new();
            };
            found.into_iter().for_each(|(id, rows)| all.entry(id).or_default().extend(rows));
        }
        all
    }
}

impl MisroutedMessage {
    fn source(&self) -> Option<&SourceRow> {
        self.row.as_ref()?.details()?.source.as_ref()
    }
}

impl FromRow for MisroutedMessage {
    fn from_row(row: &Row) -> Result<Self, SqlError> {
        Ok(MisroutedMessage {
            id: row.try_get(0)?,
            topic: row.try_get(1)?,
            key: row.try_get(2)?,
            message_id: row.try_get(3)?,
            row: row.try_get::<_, Option<String>>(4)?.and_then(ParkedRow::parse),
            is_dead_letter: row.try_get(5)?,
            value: row.try_get(6)?,
        })
    }
}

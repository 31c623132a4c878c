//! Builds the records of some selected rows before a replay, and compares them with the settings of their topics. This
//! sends no record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{APPLICATION_NAME, TableToReplay};
use crate::config::Outbox;
use crate::database::rows::reader::TableReader;
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::replay::{KeyList, SelectedRow};
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::admin::limits::{self, TopicLimits};
use crate::kafka::client::wire_size;
use crate::message::outbox::Mapping;
use crate::message::router::{PublishOrSkip, Router, TableReadingCommand};
use crate::postgres::{Connector, SqlSession};
use crate::units::{counted, human_seconds};

/// Reads rows through a connection of its own, which it opens when it is first needed.
pub(super) struct RecordCheck<'a> {
    connector: &'a Connector,
    session: &'a SqlSession,
    outbox: &'a Outbox,
    to: Option<Arc<str>>,
    reader: Option<TableReader>,
    limits: BTreeMap<Arc<str>, TopicLimits>,
}

/// What a topic's limits apply to.
struct RecordFacts {
    topic: Arc<str>,
    bytes: usize,
    timestamp_ms: Option<i64>,
}

/// The key of a row, and its record or the reason why it has none.
type RowFacts = (String, Result<RecordFacts, String>);

impl<'a> RecordCheck<'a> {
    pub(super) fn new(
        connector: &'a Connector,
        session: &'a SqlSession,
        outbox: &'a Outbox,
        to: Option<&str>,
    ) -> RecordCheck<'a> {
        RecordCheck { connector, session, outbox, to: to.map(Arc::from), reader: None, limits: BTreeMap::new() }
    }

    /// Returns the keys whose older rows would be sent although their last row cannot be.
    pub(super) async fn unsendable_last_rows(
        &mut self,
        part: &TableToReplay,
    ) -> Fallible<Option<(KeyList, Diagnosis)>> {
        if !part.rows.summary.replaces_older {
            return Ok(None);
        }
        let (mut keys, mut first_problem) = (KeyList::default(), None);
        let mut pages = part.rows.pages(self.session);
        while let Some(mut page) = pages.next_page().await? {
            page.retain(|row| row.replaces_older);
            for (key, record) in self.read(part, &page).await? {
                let Some(problem) = record.map_or_else(Some, |record| self.excess(&record)) else { continue };
                keys.add(&key);
                first_problem.get_or_insert(problem);
            }
        }
        let remedy = "correct the row, or raise the topic's limit";
        Ok(first_problem.map(|it| (keys, Diagnosis::new(format!("a key's newest row cannot be sent: {it}"), remedy))))
    }

    fn excess(&self, RecordFacts { topic, bytes, .. }: &RecordFacts) -> Option<String> {
        let limit = self.limits.get(topic)?.record_bytes?;
        (*bytes > limit).then(|| format!("it has {bytes} bytes, and max.message.bytes of the topic {topic} is {limit}"))
    }

    /// Returns a diagnosis if Kafka would delete records at its next check, because their timestamps come from a column.
    pub(super) async fn expiry(&mut self, part: &TableToReplay) -> Fallible<Option<Diagnosis>> {
        if part.table.own.connect.timestamp.is_none() {
            return Ok(None);
        }
        let (mut count, mut first) = (0, None);
        let now_ms = jiff::Timestamp::now().as_millisecond();
        let mut pages = part.rows.pages(self.session);
        while let Some(page) = pages.next_page().await? {
            for record in self.read(part, &page).await?.into_iter().filter_map(|(_, record)| record.ok()) {
                let retention = self.limits.get(&record.topic).and_then(|limits| limits.retention);
                let age = record.timestamp_ms.and_then(|ms| u64::try_from(now_ms - ms).ok()).map(Duration::from_millis);
                if let Some((retention, age)) = retention.zip(age)
                    && age > retention
                {
                    count += 1;
                    first.get_or_insert((record.topic, retention));
                }
            }
        }
        let Some((topic, retention)) = first else { return Ok(None) };
        let reason = format!(
            "Kafka could delete {} at once, because connect.timestamp makes them older than the retention of their \
             topic, which is {} for {topic}",
            counted(count, "record"),
            human_seconds(retention.as_secs_f64())
        );
        let command = AdminCommands::new(self.outbox).set(&topic, "retention.ms=-1");
        let remedy =
            format!("select newer rows with --since, or lift the retention until they are consumed: `{command}`");
        Ok(Some(Diagnosis::new(reason, remedy)))
    }

    /// Describes the records of these rows, and reads the limits of their topics.
    async fn read(&mut self, part: &TableToReplay, rows: &[SelectedRow]) -> Fallible<Vec<RowFacts>> {
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let reader = match &mut self.reader {
            Some(reader) => reader,
            none => none.insert(TableReader::connect(self.connector, APPLICATION_NAME).await?),
        };
        let relation = part.relation(self.session).await?;
        let (mapping, mut router) = (Mapping::of_stream(&relation, &part.table)?, Router::of_table(&part.table)?);
        router.bind(&relation, &mapping)?;
        part.open(reader, &relation, rows).await?;
        let mut facts = Vec::new();
        while !reader.is_at_end() {
            reader.fetch().await?;
            while let Some(read) = reader.row().await? {
                let (row, origin) = (&read.row, TableReadingCommand::Replay);
                let record = match mapping.message(row).and_then(|it| router.route_from_table(&it, row, origin)) {
                    Ok(PublishOrSkip::Publish(record)) => Ok(RecordFacts {
                        bytes: wire_size(&record),
                        timestamp_ms: record.timestamp.map(i64::from),
                        topic: self.to.clone().unwrap_or(record.topic),
                    }),
                    Ok(PublishOrSkip::Skip(_)) => continue,
                    Err(poison) => Err(poison.sentence_for_table().to_owned()),
                };
                let key = mapping.readable(row).aggregate_id.unwrap_or_default();
                facts.push((String::from_utf8_lossy(&key).into_owned(), record));
            }
        }
        reader.end().await?;
        self.read_limits(&facts).await?;
        Ok(facts)
    }

    async fn read_limits(&mut self, facts: &[RowFacts]) -> Fallible {
        let topics = facts.iter().filter_map(|(_, record)| Some(&record.as_ref().ok()?.topic));
        let unknown = BTreeSet::from_iter(topics.filter(|topic| !self.limits.contains_key(*topic)).cloned());
        if !unknown.is_empty() {
            let settings = self.outbox.settings().clone();
            let reading = tokio::task::spawn_blocking(move || limits::of_topics(&settings, &unknown));
            self.limits.extend(reading.await.expect("a panic ends the process")?);
        }
        Ok(())
    }
}

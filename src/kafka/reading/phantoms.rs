//! Finds phantoms, which are the records whose tokens lie in an epoch of the old timeline, at or beyond the fork.
//!
//! Each partition is read backwards from its end, until the records are older than any lost transaction, or until many
//! records from before the fork follow each other. A repeated search reads only what was appended since the previous
//! one. Searching blocks, and shares no client with the sink.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Instant;

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use regex_lite::Regex;

use crate::config::Outbox;
use crate::kafka::reading::consumer::{ConsumedRecord, Consumer};
use crate::kafka::reading::read_back::{IdentityHeaders, offsets};
use crate::kafka::reading::scanner::{self, Partition, TIMEOUT};
use crate::kafka::{cluster, worker};
use crate::message::router::PositionToken;
use crate::units::{Lsn, counted, human_bytes};

mod ranges;

pub(crate) use ranges::PartitionRanges;
use ranges::{BYTES_MAX, LimitedReader};

/// The clock that stamped a record may be this far behind. Its relay may have died with the primary.
const CLOCK_ERROR_MS: i64 = 30_000;
/// The first and the largest number of offsets that are read from a partition in one step.
const CHUNK_MIN: i64 = 2_048;
const CHUNK_MAX: i64 = 65_536;
/// No phantom precedes this many records from before the fork. One shard can be far behind another.
const SURVIVORS: u64 = 1_000;
const SURVIVORS_OF_SHARDS: u64 = 100_000;
/// A topic that only a row could have named is skipped if so many of its last records are all from other producers.
const FOREIGN_RECORDS: u64 = 10_000;
const UNKNOWN_EPOCHS_MAX: usize = 100;

/// Describes the phantoms of one failover, and where they can be.
pub(crate) struct PhantomQuery {
    pub outbox: Arc<Outbox>,
    pub cluster_id: Option<String>,
    /// The topics that the settings name, or that the outbox is known to use.
    pub topics: Vec<Regex>,
    pub rows_name_topics: bool,
    /// Whether records in other topics count too. They may be those of another outbox with the same epoch.
    pub counts_any_topic: bool,
    pub is_sharded: bool,
    pub old_epochs: BTreeSet<u64>,
    pub new_epochs: BTreeSet<u64>,
    pub fork: Lsn,
    /// The message ids of rows that have survived, although the transaction that carried them to the slot was lost.
    pub surviving_ids: HashSet<String>,
    /// From the last known transaction before the fork to the first session after it, in Unix milliseconds.
    pub period_ms: Range<i64>,
}

/// Why a search may have missed phantoms.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SearchProblem {
    #[error("records cannot be identified, because headers.token is disabled; compare the topics with the table")]
    NoToken,
    #[error("reading the topic {0:?} is not allowed; grant READ on it, and run `walpost phantoms`")]
    Denied(String),
    #[error("the search has reached its limit of {}; compare the topics with the table", human_bytes(BYTES_MAX))]
    Limit,
    #[error("the outbox is published to Kafka cluster {0}, but the brokers belong to {1}; correct kafka.brokers")]
    OtherCluster(String, String),
    #[error(
        "the unknown epoch {epoch} has {} beyond the fork; if a relay of this outbox logged that epoch, run `walpost \
         phantoms --epoch {epoch}`", counted(*records, "record")
    )]
    UnknownEpoch { epoch: u64, records: u64 },
    #[error(
        "the topic {0:?} has records that look like phantoms; if this outbox uses it, run `walpost phantoms --search`, \
         and otherwise ignore this"
    )]
    UnknownTopic(String),
    #[error("could not read from Kafka: {0}; run `walpost phantoms` when the brokers are available")]
    Failed(String),
}

impl SearchProblem {
    fn failed(error: impl ToString) -> SearchProblem {
        SearchProblem::Failed(error.to_string())
    }
}

/// The progress and the findings of a search.
#[derive(Default)]
pub(crate) struct PhantomSearch {
    pub records: u64,
    /// The smallest ranges that contain the phantoms.
    pub ranges: PartitionRanges,
    /// The offsets up to which the partitions were searched.
    ends: HashMap<Partition, i64>,
    /// The number of records that were read from each topic, or `None` if the topic is one of the outbox's.
    foreign: HashMap<String, Option<u64>>,
    /// The number of records of each epoch that may have begun in the lost WAL. It is `None` for an epoch that has
    /// continued after the failover, which proves that it is another outbox's.
    unknown_epochs: BTreeMap<u64, Option<u64>>,
    unknown_topic: Option<String>,
    denied: Vec<String>,
}

impl PhantomQuery {
    /// Passes the phantoms in `ranges` to `visit`.
    pub(crate) fn list(
        &self,
        ranges: &PartitionRanges,
        mut visit: impl FnMut(ConsumedRecord),
    ) -> Result<(), SearchProblem> {
        let caller = Arc::new(());
        self.with_reader(&Arc::downgrade(&caller), |reader| {
            reader.read(ranges, |record| {
                if self.token(&record).is_some_and(|token| self.is_phantom(&record, token)) {
                    visit(record);
                }
            })?;
            reader.denied.pop().map_or(Ok(()), |topic| Err(SearchProblem::Denied(topic)))
        })
    }

    pub(crate) fn token(&self, record: &ConsumedRecord) -> Option<PositionToken> {
        record.header(&self.outbox.headers.token)?.parse().ok()
    }

    /// A token has the LSN at which the commit record begins, so a commit at the fork itself is lost.
    fn is_phantom(&self, record: &ConsumedRecord, token: PositionToken) -> bool {
        self.old_epochs.contains(&token.epoch)
            && token.commit_lsn >= self.fork
            && !record
                .header(&self.outbox.headers.id)
                .is_some_and(|id| self.surviving_ids.contains(id.trim_matches('"')))
    }

    fn names(&self, topic: &str) -> bool {
        self.topics.iter().any(|pattern| pattern.is_match(topic))
    }

    fn with_reader(
        &self,
        caller: &Weak<()>,
        read: impl FnOnce(&mut LimitedReader<'_>) -> Result<(), SearchProblem>,
    ) -> Result<(), SearchProblem> {
        IdentityHeaders::of(&self.outbox.headers).ok_or(SearchProblem::NoToken)?;
        let consumer = scanner::open(&self.outbox, |_| {}).map_err(SearchProblem::failed)?;
        let result = match self.cluster_id.clone().zip(cluster::reported_id(consumer.client(), TIMEOUT)) {
            Some((known, reached)) if known != reached => Err(SearchProblem::OtherCluster(known, reached)),
            _ => read(&mut LimitedReader { consumer: &consumer, caller, bytes: 0, denied: Vec::new() }),
        };
        worker::close_in_background(move || drop(consumer));
        result
    }
}

impl PhantomSearch {
    /// Searches the records that no earlier call has seen. It gives up when `caller` is dropped. A search cannot be
    /// continued after [`SearchProblem::Failed`] or [`SearchProblem::Limit`].
    pub(crate) fn run(&mut self, query: &PhantomQuery, caller: &Weak<()>) -> Result<(), SearchProblem> {
        query.with_reader(caller, |reader| {
            reader.denied.clone_from(&self.denied);
            let (unread, problem) = self.unread(query, reader.consumer)?;
            self.read_backwards(query, reader, unread)?;
            self.denied.clone_from(&reader.denied);
            problem.map_or(Ok(()), Err)
        })?;
        let unknown =
            |(&epoch, &records): (_, &Option<u64>)| Some(SearchProblem::UnknownEpoch { epoch, records: records? });
        let denied = self.denied.first().cloned().map(SearchProblem::Denied);
        let topic = self.unknown_topic.clone().map(SearchProblem::UnknownTopic);
        denied.or(topic).or_else(|| self.unknown_epochs.iter().find_map(unknown)).map_or(Ok(()), Err)
    }

    /// Returns the offsets that may hold phantoms, and the reason if some partition is missing from them.
    fn unread(
        &mut self,
        query: &PhantomQuery,
        consumer: &Consumer,
    ) -> Result<(PartitionRanges, Option<SearchProblem>), SearchProblem> {
        let metadata = consumer.fetch_metadata(None, TIMEOUT).map_err(SearchProblem::failed)?;
        let mut problem = None;
        let mut partitions = Vec::new();
        for topic in metadata.topics().iter().filter(|topic| !topic.name().starts_with("__")) {
            let name = topic.name();
            let is_named = query.names(name);
            if is_named {
                self.foreign.insert(name.to_owned(), None);
            } else if !query.rows_name_topics || self.is_foreign(name) {
                continue;
            }
            for partition in topic.partitions() {
                match partition.leader() {
                    0.. => partitions.push((name, partition.id())),
                    _ => problem = Some(SearchProblem::failed(format!("a partition of {name:?} has no leader"))),
                }
            }
        }
        // A timestamp that comes from the row does not show when a record was written.
        let has_row_times = query.outbox.sample_tables().iter().any(|table| table.own.connect.timestamp.is_some());
        let since = Offset::Offset(query.period_ms.start.saturating_sub(CLOCK_ERROR_MS).max(0));
        let since = if has_row_times { Offset::Beginning } else { since };
        let starts = offsets::fetch_when_ready(consumer, &partitions, since, Instant::now() + TIMEOUT);
        // The offset `i64::MAX` means that the partition has no record at or after `since`.
        partitions.retain(|partition| starts[partition] != Ok(i64::MAX));
        let ends = offsets::fetch_when_ready(consumer, &partitions, Offset::End, Instant::now() + TIMEOUT);
        let mut unread = PartitionRanges::new();
        for partition @ (topic, number) in partitions {
            match (&starts[&partition], &ends[&partition]) {
                (&Ok(start), &Ok(end)) => {
                    let key = (topic.to_owned(), number);
                    let start = self.ends.insert(key.clone(), end).unwrap_or(start);
                    unread.extend((start < end).then_some((key, start..end)));
                }
                (Err(error), _) | (_, Err(error)) => {
                    problem = Some(SearchProblem::failed(format!("no offsets for {topic:?}: {}", error.text)));
                }
            }
        }
        Ok((unread, problem))
    }

    fn read_backwards(
        &mut self,
        query: &PhantomQuery,
        reader: &mut LimitedReader<'_>,
        mut unread: PartitionRanges,
    ) -> Result<(), SearchProblem> {
        let enough = if query.is_sharded { SURVIVORS_OF_SHARDS } else { SURVIVORS };
        // For each partition, the records from before the fork that precede its earliest phantom.
        let mut survivors: HashMap<Partition, u64> = HashMap::new();
        let mut length = CHUNK_MIN;
        while !unread.is_empty() {
            let chunks =
                unread.iter().map(|(key, range)| (key.clone(), range.start.max(range.end - length)..range.end));
            let mut with_phantoms = BTreeSet::new();
            reader.read(&chunks.collect(), |record| {
                let token = query.token(&record);
                self.note_producer(query, &record, token);
                let Some(token) = token.filter(|token| query.old_epochs.contains(&token.epoch)) else { return };
                // A parked message is retried later, with its original token.
                let is_in_order = record.header(&query.outbox.headers.origin).is_none();
                let is_phantom = query.is_phantom(&record, token);
                let (key, offset) = ((record.topic, record.partition), record.offset);
                if is_phantom && !query.counts_any_topic && !query.names(&key.0) {
                    self.unknown_topic = Some(key.0);
                } else if is_phantom {
                    self.records += 1;
                    let range = self.ranges.entry(key.clone()).or_insert(offset..offset);
                    *range = range.start.min(offset)..range.end.max(offset + 1);
                    with_phantoms.insert(key);
                } else if is_in_order && token.commit_lsn < query.fork {
                    *survivors.entry(key).or_default() += 1;
                }
            })?;
            survivors.retain(|key, _| !with_phantoms.contains(key));
            unread.retain(|key, range| {
                range.end -= length;
                !range.is_empty() && survivors.get(key).is_none_or(|seen| *seen < enough) && !self.is_foreign(&key.0)
            });
            length = (length * 2).min(CHUNK_MAX);
        }
        Ok(())
    }

    /// Keeps track of the topics and the epochs that may or may not be the outbox's.
    fn note_producer(&mut self, query: &PhantomQuery, record: &ConsumedRecord, token: Option<PositionToken>) {
        let is_known =
            |it: &PositionToken| query.old_epochs.contains(&it.epoch) || query.new_epochs.contains(&it.epoch);
        let is_own = token.as_ref().is_some_and(is_known);
        // A recovered record does not show which outbox has written it.
        let is_recovered = record.header(&query.outbox.headers.origin) == Some("recover");
        let foreign = self.foreign.entry(record.topic.clone()).or_insert(Some(0));
        *foreign = foreign.filter(|_| !is_own).map(|records| records + u64::from(!is_recovered));
        // An epoch is the second in which it began.
        let Range { start, end } = query.period_ms;
        if let Some(token) = token.filter(|token| !is_known(token) && token.commit_lsn >= query.fork)
            && (start / 1000..=end / 1000).contains(&token.epoch.cast_signed())
            && foreign.is_none()
            && self.unknown_epochs.len() < UNKNOWN_EPOCHS_MAX
        {
            let records = self.unknown_epochs.entry(token.epoch).or_insert(Some(0));
            *records = records.filter(|_| record.timestamp < Some(end)).map(|records| records + 1);
        }
    }

    fn is_foreign(&self, topic: &str) -> bool {
        self.foreign.get(topic).is_some_and(|records| *records >= Some(FOREIGN_RECORDS))
    }
}

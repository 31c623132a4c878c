//! Looks for the records of the wanted events in Kafka. Every function blocks.
//!
//! A key's partitions are read for the whole period, because rows may have been deleted. The record of a row is sought
//! from the row's creation on, and in other partitions only if it should have been found, because partitions can be added.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use indicatif::ProgressBar;
use openssl::sha::sha256;

use super::database::Findings;
use super::event::{Event, Place};
use super::{EVENTS_MAX, FindArgs, Wanted};
use crate::commands::progress::bar;
use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::kafka::read_back::search::{Coverage, SearchRange, TopicSearch};
use crate::kafka::reader::ConsumedRecord;
use crate::kafka::sample::SampleError;
use crate::message::outbox::Field;
use crate::message::router::{partition, plain_id, plain_key};
use crate::relay::phantoms::topic_pattern;

/// Without a terminal, the progress is printed at this interval.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// A row that the relay may not have reached is sought among only this many recent records of other partitions.
const RECENT_RECORDS: u64 = 1_000;
/// A shorter message id may be a number that recurs after a reset, so the record's value must match too.
const UNIQUE_ID_BYTES: usize = 26;

pub(super) fn search(config: &Settings, args: &FindArgs, wanted: &Wanted, found: &mut Findings) {
    let kafka = TopicSearch::connect(config).map_err(|error| {
        Diagnosis::new(format!("Kafka could not be read: {error}"), "check the connection with `walpost doctor`")
    });
    let kafka = kafka.and_then(|kafka| match found.relay.kafka_cluster_id.as_ref().zip(kafka.cluster_id()) {
        Some((relays, own)) if *relays != own => Err(Diagnosis::new(
            format!("the relay publishes to Kafka cluster {relays}, but these brokers belong to {own}"),
            "pass the relay's brokers",
        )),
        _ => Ok(kafka),
    });
    let kafka = match &kafka {
        Ok(kafka) => kafka,
        Err(why) => {
            found.events.iter_mut().for_each(|event| event.doubt = Some(why.clone()));
            found.doubts.insert(why.to_string());
            return;
        }
    };
    let mut search = Search {
        config,
        args,
        wanted,
        found,
        kafka,
        progress: bar("searched", args.max_records),
        printed_at: Instant::now(),
        complete: BTreeMap::new(),
    };
    search.find_deleted_rows();
    search.find_rows(false);
    search.find_rows(true);
    search.progress.finish_and_clear();
}

struct Search<'a> {
    config: &'a Settings,
    args: &'a FindArgs,
    wanted: &'a Wanted,
    found: &'a mut Findings,
    kafka: &'a TopicSearch,
    progress: ProgressBar,
    printed_at: Instant,
    /// The partitions that were read from their beginning to their end.
    complete: BTreeMap<(String, Vec<i32>), Coverage>,
}

impl Search<'_> {
    fn records_left(&self) -> u64 {
        self.args.max_records.saturating_sub(self.progress.position())
    }

    /// Returns the topics that the settings can produce. If rows can name any topic, those of the template come first,
    /// and the others are marked as unlikely.
    fn topics(&self) -> BTreeSet<(bool, String)> {
        if let Some(topic) = &self.args.in_topic {
            return BTreeSet::from([(false, topic.clone())]);
        }
        let Findings { templates, events, .. } = &*self.found;
        let (open, constant): (Vec<_>, Vec<_>) =
            templates.iter().filter(|it| *it != "{topic}").partition(|it| it.contains('{'));
        let patterns = Vec::from_iter(open.into_iter().filter_map(|template| topic_pattern(template)));
        let visible = self.kafka.topics.keys().filter(|topic| !topic.starts_with("__"));
        let of_rows = events.iter().filter(|event| event.row.is_some()).filter_map(|event| event.topic.as_ref());
        let likely = BTreeSet::from_iter(
            visible.clone().filter(|topic| patterns.iter().any(|it| it.is_match(topic))).chain(constant).chain(of_rows),
        );
        let all = likely.iter().copied().chain(visible.filter(|_| templates.contains("{topic}")));
        all.map(|topic| (!likely.contains(topic), topic.clone())).collect()
    }

    fn find_deleted_rows(&mut self) {
        let by_key = self.wanted.field == Field::AggregateId;
        if !by_key && !self.found.events.is_empty() {
            return;
        }
        if !by_key && (self.found.wanted_id(self.wanted).is_none() || self.config.headers.id.is_empty()) {
            self.found
                .doubts
                .insert("records do not carry this id, so a deleted row cannot be found by it; use --key".to_owned());
            return;
        }
        let key = self
            .found
            .events
            .iter()
            .find_map(|event| event.key.clone())
            .unwrap_or_else(|| self.wanted.value.clone().into());
        let hash =
            (by_key && self.found.key_selects_partition).then(|| partition::hash(self.config.route.partitioner, &key));
        let topics = self.topics();
        if topics.is_empty() {
            self.found
                .doubts
                .insert("no topic matches route.topic; either none exists, or the ACLs hide them".to_owned());
        }
        let has_rows = !self.found.events.is_empty();
        let mut likely = topics.iter().filter(|(is_unlikely, _)| !is_unlikely).count() as u64;
        for (is_unlikely, topic) in &topics {
            // Another service's topic may have the same key.
            let is_distinctive = !by_key && self.wanted.value.len() >= UNIQUE_ID_BYTES;
            if !by_key && !self.found.events.is_empty() {
                break;
            }
            if *is_unlikely && !is_distinctive && !self.found.rows_name_topics {
                if self.found.events.is_empty() {
                    super::warn(
                        "only the topics of route.topic were searched; if the row named its own topic, add --in-topic",
                    );
                }
                break;
            }
            let max_records = self.records_left() / (likely.max(1) + u64::from(has_rows));
            likely = likely.saturating_sub(1);
            let result = self.kafka.partitions(topic).and_then(|count| {
                let partitions = (0..count)
                    .filter(|number| hash.is_none_or(|hash| hash % count == *number))
                    .map(u32::cast_signed)
                    .collect();
                let range = SearchRange {
                    topic,
                    partitions,
                    period: self.wanted.period.clone(),
                    max_records,
                    prefers_newest: true,
                };
                let coverage = self.read(&range, None)?;
                match hash.filter(|_| count > 1 && self.found.events.is_empty() && !coverage.is_limited) {
                    Some(hash) => {
                        let is_limited = self.read_former_partitions(range, hash, count)?.is_limited;
                        Ok(Coverage { is_limited, ..coverage })
                    }
                    None => Ok(coverage),
                }
            });
            let doubt = self.doubt(topic, &result, self.wanted.period.start);
            self.found
                .doubts
                .extend(doubt.map(|doubt| format!("the events of deleted rows may be missing here, because {doubt}")));
        }
        if !by_key && !self.found.events.is_empty() {
            self.found.doubts.clear();
        }
    }

    /// Reads the partitions that a key had if the topic once had fewer than `count`. That time ended no later than with
    /// the first record of the last partition, so a topic that never grew costs almost nothing.
    fn read_former_partitions(
        &mut self,
        mut range: SearchRange<'_>,
        hash: u32,
        count: u32,
    ) -> Result<Coverage, SampleError> {
        let last = SearchRange {
            topic: range.topic,
            partitions: vec![(count - 1).cast_signed()],
            period: 0..i64::MAX,
            max_records: u64::MAX,
            prefers_newest: false,
        };
        self.kafka.read(&last, |first| {
            range.period.end = range.period.end.min(first.timestamp.unwrap_or(i64::MAX));
            false
        })?;
        let former = BTreeSet::from_iter((1..count).map(|fewer| hash % fewer).filter(|it| *it != hash % count));
        range.partitions = former.into_iter().map(u32::cast_signed).collect();
        range.max_records = range.max_records.min(self.records_left());
        if range.partitions.is_empty() || range.period.is_empty() {
            return Ok(Coverage::default());
        }
        self.read(&range, None)
    }

    /// Looks for the records of the rows that have none yet, either where they should be or `anywhere` in their topics.
    fn find_rows(&mut self, anywhere: bool) {
        let mut groups = BTreeMap::<(String, u32), Vec<usize>>::new();
        for (index, event) in
            self.found.events.iter().enumerate().filter(|(_, it)| it.places.is_empty() && it.doubt.is_none())
        {
            let is_expected =
                event.stated.is_none() && event.row.as_ref().is_some_and(|row| row.is_passed && !row.is_before_slot);
            if let Some((topic, hash)) =
                event.topic.clone().zip(event.partition_hash).filter(|_| is_expected || !anywhere)
            {
                groups.entry((topic, hash)).or_default().push(index);
            }
        }
        for ((topic, hash), indexes) in &groups {
            let events = indexes.iter().map(|index| &self.found.events[*index]);
            let since = events.clone().map(|event| event.not_before_ms).min().unwrap_or(0);
            let is_confirmed = events.clone().any(|event| event.row.as_ref().is_some_and(|row| row.is_confirmed));
            let result = self.kafka.partitions(topic).and_then(|count| {
                // A key's partition under each number of partitions that the topic may have had.
                let counts = if anywhere { 1..=count } else { count.max(1)..=count };
                let partitions = BTreeSet::from_iter(counts.map(|count| (hash % count).cast_signed()));
                let max_records = if anywhere && !is_confirmed {
                    self.records_left().min(RECENT_RECORDS)
                } else {
                    self.records_left()
                };
                let range = SearchRange {
                    topic,
                    partitions: partitions.into_iter().collect(),
                    period: since..i64::MAX,
                    max_records,
                    prefers_newest: anywhere && !is_confirmed,
                };
                self.read(&range, Some(indexes))
            });
            for index in indexes.iter().filter(|_| !anywhere || is_confirmed) {
                self.found.events[*index].doubt = self.doubt(topic, &result, self.found.events[*index].not_before_ms);
            }
        }
    }

    /// Reads a range. With `sought`, it looks only for the records of known events, and stops when these have one.
    fn read(&mut self, range: &SearchRange<'_>, sought: Option<&[usize]>) -> Result<Coverage, SampleError> {
        let place = (range.topic.to_owned(), range.partitions.clone());
        if let Some(coverage) = self.complete.get(&place) {
            return Ok(*coverage);
        }
        let kafka = self.kafka;
        let coverage = kafka.read(range, |record| {
            self.progress.inc(1);
            if self.progress.is_hidden() && self.printed_at.elapsed() >= PROGRESS_EVERY {
                self.printed_at = Instant::now();
                let _ = writeln!(
                    std::io::stderr(),
                    "searched {} of at most {} records",
                    self.progress.position(),
                    self.args.max_records
                );
            }
            !self.visit(&record, sought.is_none())
                || sought.is_none_or(|sought| sought.iter().any(|index| self.found.events[*index].places.is_empty()))
        })?;
        if sought.is_none() && range.period == (0..i64::MAX) && !coverage.is_limited {
            self.complete.insert(place, coverage);
        }
        Ok(coverage)
    }

    /// Assigns a record to its event, and returns whether it is a wanted one.
    fn visit(&mut self, record: &ConsumedRecord, may_add: bool) -> bool {
        let Settings { headers, main, .. } = self.config;
        let header =
            |name: &str| Some(plain_id(main.connect.headers, &Bytes::copy_from_slice(record.header(name)?.as_bytes())));
        let key = record.key.as_deref();
        let is_wanted = match self.wanted.field {
            Field::AggregateId => key.is_some_and(|key| {
                key == self.wanted.value.as_bytes()
                    || self.found.events.first().is_some_and(|event| event.key.as_deref() == Some(key))
                    || !self.found.key_selects_partition
                        && plain_key(key).is_some_and(|(_, plain)| plain == self.wanted.value)
            }),
            _ if may_add => header(&headers.id).is_some_and(|id| id.eq_ignore_ascii_case(self.wanted.value.as_bytes())),
            _ => self.found.events.iter().any(|event| event.key.as_deref() == key),
        };
        if !is_wanted || record.headers.iter().any(|(name, _)| name.starts_with("dead_letter.")) {
            return false;
        }
        let (id, digest) = (header(&headers.id), Some(sha256(record.value.as_deref().unwrap_or_default())));
        let place = Place { partition: record.partition, offset: record.offset, time_ms: record.timestamp };
        let events = &mut self.found.events;
        let is_own = |event: &Event| {
            event.topic.as_ref() == Some(&record.topic)
                && event.key.as_deref() == key
                && match &id {
                    Some(id) => {
                        event.message_id.as_ref() == Some(id)
                            && (event.digest == digest
                                || id.len() >= UNIQUE_ID_BYTES && event.places.is_empty() && event.stated.is_none())
                    }
                    None => {
                        event.digest == digest
                            && (event.places.is_empty() || event.places.contains(&place))
                            && record.timestamp.is_none_or(|time| time >= event.not_before_ms)
                    }
                }
        };
        if let Some(event) = events
            .iter_mut()
            .filter(|event| is_own(event))
            .min_by_key(|it| (!it.places.contains(&place), it.digest != digest, it.places.len()))
        {
            if !event.places.contains(&place) {
                event.places.push(place);
            }
        } else if may_add && (id.is_some() || headers.id.is_empty()) {
            let key = key.map(Bytes::copy_from_slice);
            events.push(Event {
                message_id: id,
                event_type: header(&headers.event_type),
                key,
                topic: Some(record.topic.clone()),
                digest,
                places: vec![place],
                ..Event::default()
            });
            // The events of the database come first.
            let first = events.partition_point(|event| event.row.is_some() || event.stated.is_some());
            if events.len() - first > 2 * EVENTS_MAX + 1 {
                events.drain(first..first + EVENTS_MAX);
            }
        }
        true
    }

    /// Returns the reason why a record from this time on may exist although it was not read.
    fn doubt(&self, topic: &str, result: &Result<Coverage, SampleError>, since_ms: i64) -> Option<Diagnosis> {
        let (reason, remedy) = match result {
            Err(SampleError::Denied) => (
                format!("an ACL does not allow reading the topic {topic}"),
                "grant this principal Read and Describe on the topic, or log in as a consumer",
            ),
            Err(error) => (format!("the topic {topic} could not be read: {error}"), "run this command again"),
            Ok(Coverage { is_limited: true, .. }) => (
                format!(
                    "the limit of {} records did not allow reading enough of the topic {topic}",
                    self.args.max_records
                ),
                "narrow the search with --since and --until, or raise --max-records",
            ),
            Ok(Coverage { retained_from: Some(from), .. }) if since_ms < *from => (
                format!("Kafka's retention has deleted older records of the topic {topic}"),
                "ask the topic's consumers whether they have received the message id",
            ),
            Ok(_) => return None,
        };
        Some(Diagnosis::new(reason, remedy))
    }
}

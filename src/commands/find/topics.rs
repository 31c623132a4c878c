//! Looks for the records of the wanted events in Kafka. Every function blocks.
//!
//! A key's partitions are read for the whole period, because rows may have been deleted. The record of a row is sought
//! from the row's creation on. Timestamps can mislead and partitions can be added, so a search that finds nothing is
//! repeated without these shortcuts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::database::{Findings, Wanted};
use super::event::Event;
use super::reader::RecordReader;
use super::records::{Candidate, UNIQUE_ID_BYTES, has_own_headers, plain_header};
use super::{EVENTS_MAX, FindArgs};
use crate::commands::console::warn;
use crate::config::Settings;
use crate::database::rows::criteria::period_around;
use crate::features::phantoms::topic_pattern;
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::kafka::reading::scanner::ScanFailure;
use crate::kafka::reading::search::{Coverage, SearchRange, TopicSearch};
use crate::message::router::{partition, plain_key};
use crate::status::metrics::OTHER;

/// A row that the relay may not have reached is sought among only this many recent records of other partitions.
const RECENT_RECORDS: u64 = 1_000;
/// Up to this many keys of a topic are always sought one at a time, each in its own partitions.
const SINGLE_KEYS_MAX: usize = 10;

pub(super) fn search(settings: &Settings, args: &FindArgs, found: &mut Findings, kafka: &TopicSearch) {
    let reader = &RecordReader::new(kafka, args.max_records);
    let mut search = Search { settings, args, found, kafka, reader, complete: BTreeMap::new(), later_records: 0 };
    search.find_deleted_rows();
    search.find_rows(false);
    search.find_rows(true);
    search.find_originals();
}

struct Search<'a> {
    settings: &'a Settings,
    args: &'a FindArgs,
    found: &'a mut Findings,
    kafka: &'a TopicSearch,
    reader: &'a RecordReader<'a>,
    /// The partitions that were read from their beginning to their end.
    complete: BTreeMap<(String, Vec<i32>), Coverage>,
    /// The number of wanted records without a row that were published after the period.
    later_records: u64,
}

/// What the settings and the relay's notes say about a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TopicUse {
    Own,
    /// The topic matches a template, which another outbox may have too.
    Matching,
    /// A row could have named the topic.
    Unlikely,
}

/// The purpose of reading a range.
#[derive(Clone, Copy)]
enum Sought<'a> {
    /// The records of the events with these indexes, until each has one.
    Rows(&'a [usize]),
    /// All records with this message id, or with these bytes as their key.
    Records(&'a Wanted, &'a [u8], TopicUse),
}

impl Search<'_> {
    fn find_deleted_rows(&mut self) {
        let mut wanted = self.found.wanted();
        wanted.retain(|it| matches!(it, Wanted::Key(_)) || !self.settings.headers.id.is_empty());
        for wanted in &wanted {
            self.find_near_message_id(wanted);
            let period = self.found.criteria.period();
            let mut doubts = self.find_records(wanted, &period);
            if self.found.events.is_empty() && self.found.criteria.until.is_some() {
                doubts = self.find_records(wanted, &(period.start..i64::MAX));
            }
            self.found.doubts.extend(doubts);
        }
        if self.later_records > 0 && self.found.events.is_empty() {
            let doubt = "matching records were published after the period, and their rows may be older; omit --until";
            self.found.doubts.insert(doubt.to_owned());
        }
    }

    /// Looks among the records from the time that a message id contains, which usually spares reading the whole topic.
    fn find_near_message_id(&mut self, wanted: &Wanted) {
        let Wanted::MessageId(id) = wanted else { return };
        let Some(near) = period_around(id).filter(|_| !self.found.criteria.has_period()) else { return };
        let searched = self.reader.progress.position();
        self.find_records(wanted, &(near.start.as_millisecond()..near.end.as_millisecond()));
        if !self.found.has_message(id) {
            // The complete search reads these records again, and they must not count twice against its limit.
            self.reader.progress.set_position(searched);
        }
    }

    /// Looks for the records of a key or a message id, and returns the reasons why there may be more.
    fn find_records(&mut self, wanted: &Wanted, period: &Range<i64>) -> Vec<String> {
        let is_found = |found: &Findings| matches!(wanted, Wanted::MessageId(id) if found.has_message(id));
        let (Wanted::Key(text) | Wanted::MessageId(text)) = wanted;
        let by_key = matches!(wanted, Wanted::Key(_));
        let has_one_key = self.found.criteria.keys.len() == 1;
        let of_row =
            self.found.events.iter().find(|it| has_one_key || it.aggregate_id.as_deref() == Some(text.as_bytes()));
        let key = of_row.and_then(|event| event.key.clone()).unwrap_or_else(|| text.clone().into());
        let hash = (by_key && self.found.key_selects_partition)
            .then(|| partition::hash(self.settings.route.partitioner, &key));
        let is_distinctive = !by_key && text.len() >= UNIQUE_ID_BYTES;
        let (topics, mut doubts) = (candidate_topics(self.settings, self.args, self.found, self.kafka), Vec::new());
        if topics.is_empty() {
            doubts.push("no topic matches route.topic; either none exists, or the ACLs hide them".to_owned());
        }
        let has_rows = !self.found.events.is_empty();
        let mut likely = topics.iter().filter(|(topic_use, _)| *topic_use != TopicUse::Unlikely).count() as u64;
        for (topic_use, topic) in &topics {
            if is_found(self.found) {
                break;
            }
            if *topic_use == TopicUse::Unlikely && !is_distinctive && !self.found.rows_name_topics {
                if self.found.events.is_empty() && period.end == i64::MAX {
                    warn("only the outbox's known topics were searched; if the row named another, add --topic");
                }
                break;
            }
            let max_records = self.reader.records_left() / (likely.max(1) + u64::from(has_rows));
            likely = likely.saturating_sub(1);
            let sought = Sought::Records(wanted, &key, *topic_use);
            let result = self.kafka.partitions(topic).and_then(|count| {
                if count == 0 && self.found.relay.topics.contains(topic) {
                    doubts.push(format!("the relay has used the topic {topic}, which does not exist now"));
                }
                let partitions = match hash {
                    Some(hash) => self.key_partitions(topic, hash, count),
                    None => (0..count.cast_signed()).collect(),
                };
                let range =
                    SearchRange { topic, partitions, period: period.clone(), max_records, prefers_newest: true };
                let coverage = self.read(&range, sought)?;
                match hash.filter(|_| count > 1 && self.found.events.is_empty() && !coverage.is_limited) {
                    Some(hash) => {
                        let is_limited = self.read_former_partitions(range, sought, hash, count)?.is_limited;
                        Ok(Coverage { is_limited, ..coverage })
                    }
                    None => Ok(coverage),
                }
            });
            let doubt = self.reader.doubt(topic, &result, period.start);
            doubts
                .extend(doubt.map(|doubt| format!("the events of deleted rows may be missing here, because {doubt}")));
        }
        if is_found(self.found) { Vec::new() } else { doubts }
    }

    /// Returns the partitions in which the relays have put a key, in a topic that now has `count`.
    fn key_partitions(&self, topic: &str, hash: u32, count: u32) -> Vec<i32> {
        let stored =
            self.found.relay.used.get(topic).into_iter().flat_map(|topic| topic.all_partitions.iter().copied());
        let counts = stored.chain([count]).filter(|used| (1..=count).contains(used));
        Vec::from_iter(BTreeSet::from_iter(counts.map(|used| (hash % used).cast_signed())))
    }

    /// Reads the partitions that a key had if the topic once had fewer than `count`. That time ended no later than with
    /// the first record of the last partition, so a topic that never grew costs almost nothing.
    fn read_former_partitions(
        &mut self,
        mut range: SearchRange<'_>,
        sought: Sought<'_>,
        hash: u32,
        count: u32,
    ) -> Result<Coverage, ScanFailure> {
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
        let former = BTreeSet::from_iter((1..count).map(|fewer| (hash % fewer).cast_signed()));
        range.partitions = former.into_iter().filter(|number| !range.partitions.contains(number)).collect();
        range.max_records = range.max_records.min(self.reader.records_left());
        if range.partitions.is_empty() || range.period.is_empty() {
            return Ok(Coverage::default());
        }
        self.read(&range, sought)
    }

    /// Returns the indexes of the events that still lack a record, by the topics and the hashes under which it can be.
    fn open_rows(&self, anywhere: bool) -> BTreeMap<(String, u32), Vec<usize>> {
        let patterns = Vec::from_iter(
            self.found.templates.iter().filter(|it| *it != "{topic}").filter_map(|it| topic_pattern(it)),
        );
        let former = self
            .found
            .relay
            .topics
            .iter()
            .filter(|topic| *topic != OTHER && !patterns.iter().any(|it| it.is_match(topic)));
        let former = Vec::from_iter(former);
        let mut groups = BTreeMap::<_, Vec<usize>>::new();
        for (index, event) in self.found.events.iter().enumerate().filter(|(_, it)| it.places.is_empty()) {
            let Some((row, hash)) = event.row.as_ref().zip(event.partition_hash) else { continue };
            let is_expected = event.stated.is_none() && row.is_passed && !row.is_before_slot;
            let others = former.iter().copied().filter(|_| anywhere && row.is_before_settings);
            let own = event.topic.iter().filter(|_| event.doubt.is_none());
            for topic in own.chain(others).filter(|_| is_expected || !anywhere) {
                groups.entry((topic.clone(), hash)).or_default().push(index);
            }
        }
        groups
    }

    /// Combines the groups of a topic that has more keys than partitions, because each group would read its partition
    /// again. A combined group has no hash.
    fn combined(&self, groups: BTreeMap<(String, u32), Vec<usize>>) -> BTreeMap<(String, Option<u32>), Vec<usize>> {
        let mut keys = BTreeMap::<String, usize>::new();
        for (topic, _) in groups.keys() {
            *keys.entry(topic.clone()).or_default() += 1;
        }
        keys.retain(|topic, keys| {
            *keys > SINGLE_KEYS_MAX && self.kafka.partitions(topic).is_ok_and(|count| *keys > count as usize)
        });
        let mut combined = BTreeMap::<_, Vec<usize>>::new();
        for ((topic, hash), indexes) in groups {
            let hash = if keys.contains_key(&topic) { None } else { Some(hash) };
            combined.entry((topic, hash)).or_default().extend(indexes);
        }
        combined
    }

    /// Looks for the records of the rows that have none yet, either where they should be or `anywhere`.
    fn find_rows(&mut self, anywhere: bool) {
        // The newest rows come first, because the search for them passes the records of many older ones.
        let mut groups = Vec::from_iter(self.combined(self.open_rows(anywhere)));
        groups.sort_by_key(|(_, indexes)| Reverse(indexes.iter().max().copied()));
        for ((topic, hash), mut indexes) in groups {
            indexes.retain(|index| self.found.events[*index].places.is_empty());
            let mut events = indexes.iter().map(|index| &self.found.events[*index]);
            let Some(since) = events.clone().map(|event| event.not_before_ms).min() else { continue };
            let is_recent_only = anywhere && !events.any(Event::is_confirmed);
            let since = if anywhere { 0 } else { since };
            let result = self.kafka.partitions(&topic).and_then(|count| {
                let partitions = match hash {
                    None => (0..count.cast_signed()).collect(),
                    // A key's partition under each number of partitions that the topic may have had.
                    Some(hash) if anywhere => {
                        Vec::from_iter(BTreeSet::from_iter((1..=count).map(|count| (hash % count).cast_signed())))
                    }
                    Some(hash) => self.key_partitions(&topic, hash, count),
                };
                let range = SearchRange {
                    topic: &topic,
                    partitions,
                    period: since..i64::MAX,
                    max_records: self.reader.records_left().min(if is_recent_only { RECENT_RECORDS } else { u64::MAX }),
                    prefers_newest: is_recent_only,
                };
                self.read(&range, Sought::Rows(&indexes))
            });
            for index in indexes {
                let event = &self.found.events[index];
                if !anywhere {
                    self.found.events[index].doubt = self.reader.doubt(&topic, &result, event.not_before_ms);
                } else if event.is_confirmed() && event.topic.as_ref() == Some(&topic) {
                    let doubt = self.reader.doubt(&topic, &result, 0);
                    self.found.events[index].doubt =
                        doubt.or_else(|| event.predates(&topic, result.as_ref().ok()?.oldest_ms));
                }
            }
        }
    }

    /// Looks for the first records of the rows that were found only as a replay. An update may have changed the key or the
    /// creation time of such a row, so this reads every partition.
    fn find_originals(&mut self) {
        let mut by_topic = BTreeMap::<String, Vec<&mut Event>>::new();
        for event in self.found.events.iter_mut().filter(|it| it.is_replay && it.other_records.is_empty()) {
            by_topic.entry(event.topic.clone().unwrap_or_default()).or_default().push(event);
        }
        for (topic, mut events) in by_topic {
            let until = events.iter().filter_map(|event| event.first_place()?.time_ms).max().unwrap_or(i64::MAX);
            let result = self.reader.read_topic(&topic, 0..until, |record| {
                let Some(id) = plain_header(record, &self.settings.headers.id, self.settings) else { return };
                if let Some(event) = events.iter_mut().find(|event| event.message_id.as_ref() == Some(&id)) {
                    Candidate::new(record, self.settings, self.args.payload).note_as_original(event);
                }
            });
            if !result.as_ref().is_ok_and(|coverage| !coverage.is_limited) {
                let text = |doubt| format!("a replayed event may have an earlier record, but {doubt}");
                self.found.doubts.extend(self.reader.doubt(&topic, &result, 0).map(text));
            }
        }
    }

    fn read(&mut self, range: &SearchRange<'_>, sought: Sought<'_>) -> Result<Coverage, ScanFailure> {
        let place = (range.topic.to_owned(), range.partitions.clone());
        if let (Some(coverage), Sought::Rows(_)) = (self.complete.get(&place), sought) {
            return Ok(*coverage);
        }
        let reader = self.reader;
        let coverage = reader.read(range, |record| {
            let is_wanted = self.visit(record, sought);
            let Sought::Rows(indexes) = sought else { return true };
            !is_wanted || indexes.iter().any(|index| self.found.events[*index].places.is_empty())
        })?;
        if matches!(sought, Sought::Records(Wanted::Key(_), ..))
            && self.found.criteria.keys.len() == 1
            && range.period == (0..i64::MAX)
            && !coverage.is_limited
        {
            self.complete.insert(place, coverage);
        }
        Ok(coverage)
    }

    /// Assigns a record to its event, and returns whether it is a wanted one.
    fn visit(&mut self, record: &ConsumedRecord, sought: Sought<'_>) -> bool {
        let key = record.key.as_deref();
        let (is_wanted, topic_use) = match sought {
            Sought::Rows(_) => (self.found.events.iter().any(|event| event.key.as_deref() == key), TopicUse::Own),
            Sought::Records(Wanted::Key(text), bytes, topic_use) => {
                let is_converted = |key| plain_key(key).is_some_and(|(_, plain)| plain == *text);
                let is_same = key == Some(bytes) || key == Some(text.as_bytes());
                (is_same || !self.found.key_selects_partition && key.is_some_and(is_converted), topic_use)
            }
            Sought::Records(Wanted::MessageId(text), _, topic_use) => {
                let id = plain_header(record, &self.settings.headers.id, self.settings);
                (id.is_some_and(|id| id.eq_ignore_ascii_case(text.as_bytes())), topic_use)
            }
        };
        if !is_wanted {
            return false;
        }
        let candidate = Candidate::new(record, self.settings, self.args.payload);
        if candidate.assign(&mut self.found.events, topic_use == TopicUse::Own) || matches!(sought, Sought::Rows(_)) {
            return true;
        }
        let has_own_headers = has_own_headers(record, self.settings);
        let is_of_outbox = match topic_use {
            TopicUse::Own => has_own_headers,
            TopicUse::Unlikely if !has_own_headers => return false,
            // The epoch proves nothing, because a restart of Postgres gives all its outboxes the same one.
            TopicUse::Matching | TopicUse::Unlikely => false,
        };
        if record.timestamp.is_some_and(|time| time >= self.found.criteria.period().end) {
            self.later_records += 1;
            return true;
        }
        let events = &mut self.found.events;
        events.push(candidate.into_event(is_of_outbox));
        // The events of the database come first.
        let first = events.partition_point(|event| event.row.is_some() || event.stated.is_some());
        if events.len() - first > 2 * EVENTS_MAX + 1 {
            events.drain(first..first + EVENTS_MAX);
        }
        true
    }
}

/// Returns the topics in which the records of deleted rows can be, the most likely first.
pub(super) fn candidate_topics(
    settings: &Settings,
    args: &FindArgs,
    found: &Findings,
    kafka: &TopicSearch,
) -> BTreeSet<(TopicUse, String)> {
    if let Some(topic) = &args.filter.topic {
        return BTreeSet::from([(TopicUse::Own, topic.clone())]);
    }
    let Findings { templates, events, relay, .. } = found;
    let (open, constant): (Vec<_>, Vec<_>) =
        templates.iter().filter(|it| *it != "{topic}").partition(|it| it.contains('{'));
    let patterns = Vec::from_iter(open.into_iter().filter_map(|template| topic_pattern(template)));
    let of_rows = events.iter().filter(|event| event.row.is_some()).filter_map(|event| event.topic.as_ref());
    // The notes do not say which table has used a topic.
    let noted = relay.topics.iter().filter(|topic| *topic != OTHER && args.selection.in_table.is_none());
    let mut topics = BTreeMap::from_iter(of_rows.chain(constant).chain(noted).map(|topic| (topic, TopicUse::Own)));
    for topic in kafka.topics.keys().filter(|topic| !topic.starts_with("__")) {
        let is_matching = patterns.iter().any(|it| it.is_match(topic));
        let may_be_named_by_a_row = templates.contains("{topic}") && topic.starts_with(&settings.topics.prefix);
        if is_matching || may_be_named_by_a_row {
            let otherwise = if is_matching { TopicUse::Matching } else { TopicUse::Unlikely };
            topics.entry(topic).or_insert(if relay.topics.contains(topic) { TopicUse::Own } else { otherwise });
        }
    }
    topics.into_iter().map(|(topic, topic_use)| (topic_use, topic.clone())).collect()
}

//! Keeps what a summary must know about each event until its topic has been read. That is 56 bytes, whatever the size of
//! the event, and 24 more for a row of an earlier relay. This module performs no I/O apart from showing its progress.

use std::collections::{BTreeMap, HashSet};
use std::num::NonZeroI64;

use super::NO_TOPIC;
use super::report::TopicCounts;
use crate::commands::find::event::{Event, Fate, RelayFacts, topic_may_be_newer};
use crate::commands::find::records::{Fingerprint, UNIQUE_ID_BYTES, hash};
use crate::commands::find::tables::CLOCK_ERROR_MS;
use crate::commands::progress::SteadyCounter;
use crate::diagnosis::Diagnosis;
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::units::human_count;

/// The maximum number of events, which limits the memory.
pub(super) const EVENTS_MAX: usize = 2_000_000;

/// The offset of every time zone is a multiple of this.
const QUARTER_HOUR_MS: i64 = 15 * 60_000;

pub(super) fn too_many() -> String {
    format!("only {} events were counted; divide the period with --since and --until", human_count(EVENTS_MAX as u64))
}

/// The events of all topics.
pub(in crate::commands::find) struct Ledger {
    pub(super) topics: BTreeMap<String, TopicLedger>,
    rows: usize,
    /// The hashes of the message ids of the parked rows.
    parked_rows: HashSet<u64>,
    pub(super) progress: SteadyCounter,
}

#[derive(Default)]
pub(super) struct TopicLedger {
    /// The events whose fate no record can change.
    settled: TopicCounts,
    rows: Vec<RowEntry>,
    earlier_rows: Vec<EarlierRow>,
    deleted: Vec<DeletedEvent>,
}

/// A row that may have a record.
pub(super) struct RowEntry {
    fingerprint: Fingerprint,
    /// `None` if the delay cannot be measured.
    created_ms: Option<NonZeroI64>,
    /// How many quarters of an hour later the row was created if its time is not in UTC, but in the zone of the
    /// database or in `columns.time_zone`.
    zone_shifts: [i8; 2],
    not_before_seconds: u32,
    /// When the first record with the row's id has arrived.
    arrival_ms: Option<NonZeroI64>,
    /// The number of records with the row's id.
    records: u16,
    is_published: bool,
    is_confirmed: bool,
    was_streamed: bool,
    /// The fates without an own record: after a complete search, after a doubtful one, and beside a similar record.
    fates: [Fate; 3],
    has_similar_record: bool,
}

const _: () = assert!(size_of::<RowEntry>() <= 56);

/// A row that an earlier relay may have sent without a message id.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EarlierRow {
    /// The hash of the key and of the value without its formatting.
    content: u64,
    has_record: bool,
    identity: u64,
}

/// A record without a row.
pub(super) struct DeletedEvent {
    pub identity: u64,
    pub delay_ms: Option<i64>,
    /// Whether the record shows that the event belongs to the selection, and can be more than a duplicate.
    pub is_evidence: bool,
}

/// How much of a topic was read.
pub(super) enum Searched<'a> {
    /// `may_be_pending` says whether Postgres alone decides about the rows that the relay has not confirmed.
    Nothing { may_be_pending: bool },
    /// `is_doubtful` says whether a record from a given time on may have been missed.
    Topic { is_doubtful: &'a dyn Fn(i64) -> bool, oldest_ms: Option<i64> },
}

impl Ledger {
    pub(in crate::commands::find) fn new() -> Ledger {
        let progress = SteadyCounter::new("rows read");
        Ledger { topics: BTreeMap::new(), rows: 0, parked_rows: HashSet::new(), progress }
    }

    pub(in crate::commands::find) fn len(&self) -> usize {
        self.rows
    }

    fn add_to(&mut self, topic: &str) -> &mut TopicLedger {
        self.rows += 1;
        if !self.topics.contains_key(topic) {
            self.topics.insert(topic.to_owned(), TopicLedger::default());
        }
        self.topics.get_mut(topic).expect("the topic has an entry")
    }

    pub(super) fn add_row(&mut self, topic: &str, entry: RowEntry) {
        self.add_to(topic).rows.push(entry);
    }

    /// Lets a record without a message id count for the row of [`Ledger::add_row`] that has this key and fingerprint.
    pub(super) fn note_earlier_row(&mut self, topic: &str, key: Option<&[u8]>, fingerprint: Fingerprint) {
        let Some(ledger) = self.topics.get_mut(topic) else { return };
        let content = hash((key, fingerprint.value));
        ledger.earlier_rows.push(EarlierRow { content, has_record: false, identity: fingerprint.identity });
    }

    pub(super) fn add_settled(&mut self, topic: Option<&str>, fate: Fate) {
        self.add_to(topic.unwrap_or(NO_TOPIC)).settled.add(fate);
    }

    pub(super) fn note_parked_row(&mut self, message_id: &[u8]) {
        self.parked_rows.insert(hash(message_id));
    }

    pub(super) fn has_parked_row(&self, message_id: &[u8]) -> bool {
        self.parked_rows.contains(&hash(message_id))
    }
}

impl RowEntry {
    pub(super) fn new(mut event: Event, fingerprint: Fingerprint, relay: &RelayFacts, has_send_time: bool) -> RowEntry {
        let if_complete = event.fate(relay).0;
        event.doubt = Some(Diagnosis::new("", ""));
        let if_doubtful = event.fate(relay).0;
        event.similar_record = Some(String::new());
        let fates = [if_complete, if_doubtful, event.fate(relay).0];
        let row = event.row.unwrap_or_default();
        let zone_shift = |local_ms: Option<i64>| {
            let shift_ms = local_ms.zip(row.created_ms).map_or(0, |(local, utc)| local - utc);
            i8::try_from(shift_ms / QUARTER_HOUR_MS).unwrap_or(0)
        };
        RowEntry {
            fingerprint,
            created_ms: if has_send_time { row.created_ms.and_then(NonZeroI64::new) } else { None },
            zone_shifts: [row.local_created_ms, row.application_created_ms].map(zone_shift),
            not_before_seconds: u32::try_from(event.not_before_ms / 1_000).unwrap_or(0),
            arrival_ms: None,
            records: 0,
            is_published: false,
            is_confirmed: row.is_confirmed,
            was_streamed: !row.is_before_interval,
            fates,
            has_similar_record: false,
        }
    }

    fn not_before_ms(&self) -> i64 {
        i64::from(self.not_before_seconds) * 1_000
    }

    /// A time without a zone has several readings. This takes the latest one that precedes the record.
    fn delay_ms(&self) -> Option<i64> {
        let in_utc = self.arrival_ms?.get() - self.created_ms?.get();
        let in_other_zones = self.zone_shifts.map(|shift| in_utc - i64::from(shift) * QUARTER_HOUR_MS);
        in_other_zones.into_iter().chain([in_utc]).filter(|delay| *delay > -CLOCK_ERROR_MS.0).min()
    }

    /// Also returns whether the search has left the fate open.
    fn fate(&self, searched: &Searched<'_>) -> (Fate, bool) {
        let [if_complete, if_doubtful, if_similar] = self.fates;
        if self.is_published {
            return (Fate::Published, false);
        }
        if self.has_similar_record {
            return (if_similar, false);
        }
        let is_doubtful = match *searched {
            Searched::Nothing { may_be_pending } => !(may_be_pending && if_complete == Fate::Pending),
            Searched::Topic { is_doubtful, .. } if !self.is_confirmed => is_doubtful(self.not_before_ms()),
            Searched::Topic { is_doubtful, oldest_ms } => {
                let created_ms = self.created_ms.map(NonZeroI64::get);
                is_doubtful(0) || self.was_streamed && topic_may_be_newer(oldest_ms, created_ms)
            }
        };
        let fate = if is_doubtful { if_doubtful } else { if_complete };
        (fate, fate != if_complete)
    }
}

impl TopicLedger {
    pub(super) fn earliest_record_ms(&self) -> Option<i64> {
        self.rows.iter().map(RowEntry::not_before_ms).min()
    }

    /// This must precede [`TopicLedger::assign`].
    pub(super) fn sort(&mut self) {
        self.rows.sort_unstable_by_key(|row| (row.fingerprint.identity, row.fingerprint.value, row.created_ms));
        self.earlier_rows.sort_unstable();
    }

    /// Returns the identity of the row from which an earlier relay has made this record, which has no message id.
    fn identity_of_earlier_row(&mut self, record: &ConsumedRecord, fingerprint: Fingerprint) -> Option<u64> {
        if self.earlier_rows.is_empty() {
            return None;
        }
        let value = Fingerprint::of_json(record.value.as_deref()).unwrap_or(fingerprint.value);
        let equal = equal_range(&mut self.earlier_rows, |row| row.content, hash((record.key.as_deref(), value)));
        // Equal rows get their records in turn, and the first one gets the duplicates.
        let next = equal.partition_point(|row| row.has_record) % equal.len().max(1);
        let row = equal.get_mut(next)?;
        row.has_record = true;
        Some(row.identity)
    }

    pub(super) fn lacks_confirmed_record(&self) -> bool {
        let is_expected = |row: &RowEntry| row.is_confirmed && matches!(row.fates[0], Fate::Missing | Fate::Unknown);
        self.rows.iter().any(|row| !row.is_published && !row.has_similar_record && is_expected(row))
    }

    /// Notes a record in the row that has its topic, key and id. Returns false if there is none.
    pub(super) fn assign(
        &mut self,
        record: &ConsumedRecord,
        id: Option<&[u8]>,
        fingerprint: Fingerprint,
        arrival_ms: Option<i64>,
    ) -> bool {
        let earlier_row = if id.is_none() { self.identity_of_earlier_row(record, fingerprint) } else { None };
        let identity = earlier_row.unwrap_or(fingerprint.identity);
        let namesakes = equal_range(&mut self.rows, |row| row.fingerprint.identity, identity);
        if namesakes.is_empty() {
            return false;
        }
        let mut value = fingerprint.value;
        if equal_range(namesakes, |row| row.fingerprint.value, value).is_empty() {
            value = Fingerprint::of_json(record.value.as_deref()).unwrap_or(value);
        }
        let equal = equal_range(namesakes, |row| row.fingerprint.value, value);
        let has_value = !equal.is_empty();
        // Equal rows get their records in turn, and the first one gets the duplicates.
        let next = equal.partition_point(|row| row.is_published) % equal.len().max(1);
        let row = if has_value { &mut equal[next] } else { &mut namesakes[0] };
        let is_older = record.timestamp.is_some_and(|time| time < row.not_before_ms());
        if is_older && id.is_none_or(|id| id.len() < UNIQUE_ID_BYTES) {
            row.has_similar_record |= id.is_some();
            return true;
        }
        if has_value && row.fingerprint.has_headers_of(fingerprint) {
            row.is_published = true;
        } else {
            row.has_similar_record = true;
        }
        row.records = row.records.saturating_add(1);
        row.arrival_ms = row.arrival_ms.into_iter().chain(arrival_ms.and_then(NonZeroI64::new)).min();
        true
    }

    pub(super) fn add_deleted(&mut self, event: DeletedEvent) {
        self.deleted.push(event);
    }

    /// Also returns whether a doubt about the search has left the fate of a row unknown.
    pub(super) fn count(mut self, searched: &Searched<'_>) -> (TopicCounts, bool) {
        let (mut counts, mut has_doubtful_event) = (self.settled, false);
        for row in &self.rows {
            let (fate, is_doubtful) = row.fate(searched);
            has_doubtful_event |= is_doubtful;
            if fate == Fate::Published {
                counts.add_published(row.records.into(), row.delay_ms());
            } else {
                counts.add(fate);
            }
        }
        self.deleted.sort_unstable_by_key(|record| record.identity);
        for records in self.deleted.chunk_by(|one, other| one.identity == other.identity) {
            if records.iter().any(|record| record.is_evidence) {
                counts.add_published(records.len() as u64, records.iter().filter_map(|it| it.delay_ms).min());
            }
        }
        (counts, has_doubtful_event)
    }
}

/// Returns the part of a sorted slice in which `key` has this value.
fn equal_range<T>(rows: &mut [T], key: impl Fn(&T) -> u64, value: u64) -> &mut [T] {
    let start = rows.partition_point(|row| key(row) < value);
    let rest = &mut rows[start..];
    // There is usually one such row, and this spares it a second search of the whole slice.
    let has_several = rest.get(1).is_some_and(|row| key(row) == value);
    let reach = if has_several { rest.len() } else { rest.len().min(1) };
    let length = rest[..reach].partition_point(|row| key(row) == value);
    &mut rest[..length]
}

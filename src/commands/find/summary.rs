//! `walpost find --summary` counts the events of a selection instead of listing them. `rows` notes each row in a
//! `ledger`, this module compares the ledger with the records of each topic, and `report` prints the counts.
//!
//! The rows are read before the records, so a row that the relay has confirmed must have its record by then. A topic is
//! read to its end, because a duplicate can be anywhere. The functions of this module block.

use std::collections::BTreeMap;
use std::ops::Range;

use super::FindArgs;
use super::database::{Findings, Wanted};
use super::reader::{self, NoKafka, RecordReader};
use super::records::{Fingerprint, has_own_headers, is_replay, plain_header};
use super::topics::{TopicUse, candidate_topics};
use crate::config::Settings;
use crate::database::rows::criteria::id_time;
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::kafka::reading::scanner::{ScanFailure, TIMEOUT};
use crate::kafka::reading::search::Coverage;
use crate::message::router::plain_key;
use crate::status::Silence;

mod ledger;
mod report;
mod rows;

pub(super) use ledger::Ledger;
use ledger::{DeletedEvent, EVENTS_MAX, Searched, TopicLedger};
pub(super) use report::Summary;
use report::TopicCounts;

/// Stands for the topic of a row whose topic cannot be determined.
const NO_TOPIC: &str = "(no topic)";

pub(super) fn count(settings: &Settings, args: &FindArgs, found: &mut Findings, mut ledger: Ledger) -> Summary {
    ledger.progress.clear();
    for event in std::mem::take(&mut found.events) {
        ledger.add_settled(event.topic.as_deref(), event.fate(&found.relay).0);
    }
    let topics = match reader::connect(settings, &found.relay, TIMEOUT) {
        Ok(kafka) => {
            let reader = RecordReader::new(&kafka, args.max_records);
            let wanted = if found.seeks_deleted_events(args) { Some(found.wanted()) } else { None };
            let room = EVENTS_MAX.saturating_sub(ledger.len());
            Comparison { settings, args, found, reader, wanted, room }.all_topics(ledger)
        }
        Err(why) => {
            found.doubts.insert(why.diagnosis().to_string());
            let searched = Searched::Nothing { may_be_pending: matches!(why, NoKafka::Unavailable(_)) };
            ledger.topics.into_iter().map(|(name, topic)| (name, topic.count(&searched).0)).collect()
        }
    };
    let summary = Summary::new(topics);
    if summary.events() > 0 {
        found.missing.note_match(&found.criteria);
    }
    summary
}

struct Comparison<'a> {
    settings: &'a Settings,
    args: &'a FindArgs,
    found: &'a mut Findings,
    reader: RecordReader<'a>,
    /// This is set if records without a row count as events. If the list is empty, all of the period do.
    wanted: Option<Vec<Wanted>>,
    /// The number of such records that may still be noted.
    room: usize,
}

impl Comparison<'_> {
    fn all_topics(mut self, mut ledger: Ledger) -> BTreeMap<String, TopicCounts> {
        if self.wanted.is_some() {
            let candidates = candidate_topics(self.settings, self.args, self.found, self.reader.kafka);
            let own = candidates.into_iter().filter(|(topic_use, _)| *topic_use == TopicUse::Own).map(|it| it.1);
            let used = self.found.relay.used.keys().map(ToString::to_string);
            for topic in own.chain(used).filter(|it| self.args.filter.topic.as_ref().is_none_or(|only| only == it)) {
                ledger.topics.entry(topic).or_default();
            }
        }
        ledger.topics.into_iter().map(|(name, topic)| (name.clone(), self.topic(&name, topic))).collect()
    }

    fn topic(&mut self, name: &str, mut ledger: TopicLedger) -> TopicCounts {
        let seeks_deleted = self.wanted.is_some() && name != NO_TOPIC;
        let mut since = ledger.earliest_record_ms();
        if seeks_deleted {
            since = Some(self.found.criteria.period().start.min(since.unwrap_or(i64::MAX)));
        }
        let Some(since) = since else { return ledger.count(&Searched::Nothing { may_be_pending: false }).0 };
        ledger.sort();
        let mut result = self.read(name, since..i64::MAX, &mut ledger);
        let period_doubt = self.reader.doubt(name, &result, self.found.criteria.period().start);
        // A creation time can mislead, and only a complete search may call a record missing.
        if let Ok(later) = result
            && !later.is_limited
            && since > 0
            && ledger.lacks_confirmed_record()
        {
            result = self.read(name, 0..since, &mut ledger).map(|earlier| earlier.and(later));
        }
        let is_cut_short = !result.as_ref().is_ok_and(|coverage| !coverage.is_limited);
        let is_doubtful = |since_ms| self.reader.doubt(name, &result, since_ms).is_some();
        let oldest_ms = result.as_ref().ok().and_then(|coverage| coverage.oldest_ms);
        let (counts, has_doubtful_event) = ledger.count(&Searched::Topic { is_doubtful: &is_doubtful, oldest_ms });
        let doubt = if is_cut_short || has_doubtful_event { self.reader.doubt(name, &result, 0) } else { None };
        self.found.doubts.extend(doubt.map(|doubt| doubt.to_string()));
        if seeks_deleted && !is_cut_short {
            let text = |doubt| format!("the events of deleted rows may be missing here, because {doubt}");
            self.found.doubts.extend(period_doubt.map(text));
        }
        counts
    }

    fn read(&mut self, topic: &str, period: Range<i64>, ledger: &mut TopicLedger) -> Result<Coverage, ScanFailure> {
        let Comparison { settings, args, found, reader, wanted, room } = self;
        reader.read_topic(topic, period, |record| {
            let id = plain_header(record, &settings.headers.id, settings);
            let fingerprint = Fingerprint::of_record(record, id.as_deref(), settings);
            let arrival_ms = arrival_ms(record, settings, &found.relay.silences);
            if ledger.assign(record, id.as_deref(), fingerprint, arrival_ms) {
                return;
            }
            let Some(wanted) = wanted else { return };
            let id = id.as_deref().and_then(|id| str::from_utf8(id).ok());
            let created_ms = id.and_then(id_time).map(|time| time.as_millisecond());
            let is_in_period = created_ms.or(record.timestamp).is_some_and(|ms| found.criteria.period().contains(&ms));
            if !is_in_period || !is_selected(record, settings, args) || !found.note_wanted(wanted, record, id) {
                return;
            }
            if *room == 0 {
                found.doubts.insert(ledger::too_many());
                return;
            }
            *room -= 1;
            // A replay may be the only record of a period in which the event was not created.
            let is_evidence = !is_replay(record, settings) || created_ms.is_some() || !found.criteria.has_period();
            let identity = if id.is_some() { fingerprint.identity } else { Fingerprint::of_place(record) };
            let measured_from_ms = if found.has_send_times { created_ms } else { None };
            let delay_ms = measured_from_ms.zip(arrival_ms).map(|(from, until)| until - from);
            ledger.add_deleted(DeletedEvent { identity, delay_ms, is_evidence });
        })
    }
}

/// Returns when a record has reached Kafka, as far as that is known.
fn arrival_ms(record: &ConsumedRecord, settings: &Settings, silences: &[Silence]) -> Option<i64> {
    let is_from_stream = record.header(&settings.headers.origin).is_none();
    Some(Silence::arrival_ms(if is_from_stream { silences } else { &[] }, record.timestamp?))
}

/// Returns whether a record without a row is an event of this outbox, and has the selected type.
fn is_selected(record: &ConsumedRecord, settings: &Settings, args: &FindArgs) -> bool {
    let has_type = |wanted: &String| {
        plain_header(record, &settings.headers.event_type, settings).is_some_and(|it| it == wanted.as_bytes())
    };
    has_own_headers(record, settings) && args.filter.event_type.as_ref().is_none_or(has_type)
}

impl Findings {
    /// Returns whether the records without a row are counted. Otherwise, they could belong to rows that are not selected.
    fn seeks_deleted_events(&mut self, args: &FindArgs) -> bool {
        let names_events = !self.wanted().is_empty();
        if !names_events && !self.may_lack_rows {
            return false;
        }
        let has_all_rows = self.doubts.is_empty() && args.selection.in_table.is_none();
        if has_all_rows && (names_events || self.selects_only_by_record()) {
            return true;
        }
        if self.may_lack_rows {
            self.doubts.insert(
                "the events of deleted rows are not counted; that needs a selection only by time, topic, event type, \
                 and key or message id, in all tables"
                    .to_owned(),
            );
        }
        false
    }

    /// Returns whether a record has one of the wanted keys or ids, if there are any, and notes that it was found.
    fn note_wanted(&mut self, wanted: &[Wanted], record: &ConsumedRecord, id: Option<&str>) -> bool {
        let key = record.key.as_deref();
        let matches = |wanted: &&Wanted| match wanted {
            Wanted::Key(text) => {
                key == Some(text.as_bytes()) || key.and_then(plain_key).is_some_and(|(_, plain)| plain == *text)
            }
            Wanted::MessageId(text) => id.is_some_and(|id| id.eq_ignore_ascii_case(text)),
        };
        match wanted.iter().find(matches) {
            Some(Wanted::Key(text)) => _ = self.missing.keys.remove(text),
            Some(Wanted::MessageId(text)) => _ = self.missing.message_ids.remove(text),
            None => return wanted.is_empty(),
        }
        true
    }
}

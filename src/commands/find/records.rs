//! Decides whether a record is the one of a row, and whether this outbox has written it. This module performs no I/O.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use bytes::Bytes;
use openssl::sha::sha256;

use super::event::{Event, OtherRecord, Place, RecordValue};
use crate::config::Settings;
use crate::features::evidence::find::TableRowFacts;
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::message::router::{PositionToken, Record, TableReadingCommand, plain_id};

/// A shorter message id may be a number that recurs after a reset, or in another outbox.
pub(super) const UNIQUE_ID_BYTES: usize = 26;

type Digest = Option<[u8; 32]>;

/// What a consumer sees of a record apart from its key, without the headers that differ between duplicates.
#[derive(Clone, Debug)]
pub(super) struct Content {
    value: Digest,
    /// The digest of a JSON value without its formatting.
    json: Digest,
    headers: Vec<(String, Digest)>,
}

impl Content {
    pub(super) fn of_row(record: &Record, settings: &Settings) -> Content {
        let headers = record.headers.iter().map(|header| (&*header.name, header.value.as_deref()));
        Content::new(record.value.as_deref(), headers, settings)
    }

    fn new<'a>(
        value: Option<&[u8]>,
        headers: impl Iterator<Item = (&'a str, Option<&'a [u8]>)>,
        settings: &Settings,
    ) -> Content {
        let headers = headers.filter(|(name, _)| is_constant(name, settings));
        Content {
            value: value.map(sha256),
            json: value.and_then(json_digest),
            headers: headers.map(|(name, value)| (name.to_owned(), value.map(sha256))).collect(),
        }
    }

    /// A header that only one of the two has is ignored, because the settings may have changed. Another relay may have
    /// formatted the same JSON differently.
    fn agrees_with(&self, other: &Content, is_of_other_relay: bool) -> bool {
        let differs = |header: &(String, Digest)| {
            other.headers.iter().any(|(name, _)| *name == header.0) && !other.headers.contains(header)
        };
        let is_same_json = is_of_other_relay && self.json.is_some() && self.json == other.json;
        (self.value == other.value || is_same_json) && !self.headers.iter().any(differs)
    }
}

/// Returns whether a header has the same value in all duplicates.
fn is_constant(header: &str, settings: &Settings) -> bool {
    header != settings.headers.token && header != settings.headers.origin
}

/// A short form of a record and its [`Content`], of which a summary keeps millions. The topic is not part of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fingerprint {
    /// The hash of the key and the message id. If the records have no id, the value takes its place.
    pub identity: u64,
    pub value: u64,
    header_names: u32,
    headers: u32,
}

impl Fingerprint {
    /// With `ignores_formatting`, a JSON value is hashed as by [`Fingerprint::of_json`].
    pub(super) fn of_row(record: &Record, id: &[u8], ignores_formatting: bool, settings: &Settings) -> Fingerprint {
        let headers = record.headers.iter().map(|header| (&*header.name, header.value.as_deref()));
        let exact = Fingerprint::new((record.key.as_deref(), Some(id)), record.value.as_deref(), headers, settings);
        let json = if ignores_formatting { Fingerprint::of_json(record.value.as_deref()) } else { None };
        Fingerprint { value: json.unwrap_or(exact.value), ..exact }
    }

    pub(super) fn of_record(record: &ConsumedRecord, id: Option<&[u8]>, settings: &Settings) -> Fingerprint {
        let headers = record.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref()));
        Fingerprint::new((record.key.as_deref(), id), record.value.as_deref(), headers, settings)
    }

    fn new<'a>(
        key_and_id: (Option<&[u8]>, Option<&[u8]>),
        value: Option<&[u8]>,
        headers: impl Iterator<Item = (&'a str, Option<&'a [u8]>)>,
        settings: &Settings,
    ) -> Fingerprint {
        let value = hash(value);
        let identity = if settings.headers.id.is_empty() { hash((key_and_id.0, value)) } else { hash(key_and_id) };
        let mut fingerprint = Fingerprint { identity, value, header_names: 0, headers: 0 };
        // A sum does not depend on the order of the headers.
        for header in headers.filter(|(name, _)| is_constant(name, settings)) {
            fingerprint.header_names = fingerprint.header_names.wrapping_add(hash(header.0) as u32);
            fingerprint.headers = fingerprint.headers.wrapping_add(hash(header) as u32);
        }
        fingerprint
    }

    /// Hashes a JSON value without its formatting.
    pub(super) fn of_json(value: Option<&[u8]>) -> Option<u64> {
        json_digest(value?).map(hash)
    }

    /// Returns an identity that no other record has.
    pub(super) fn of_place(record: &ConsumedRecord) -> u64 {
        hash((record.partition, record.offset))
    }

    /// The headers are compared only if they have the same names, because the settings may have changed.
    pub(super) fn has_headers_of(self, other: Fingerprint) -> bool {
        self.header_names != other.header_names || self.headers == other.headers
    }
}

pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn json_digest(value: &[u8]) -> Digest {
    const PARSED_BYTES_MAX: usize = 4 << 20;
    if value.len() > PARSED_BYTES_MAX {
        return None;
    }
    let mut json: serde_json::Value = serde_json::from_slice(value).ok()?;
    json.sort_all_objects();
    Some(sha256(json.to_string().as_bytes()))
}

/// How a record relates to an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Likeness {
    Own,
    /// The record may be the event's, or another's. The text says what is wrong with it.
    Similar(&'static str),
    /// The record has the event's message id, but another content.
    Changed,
    Unrelated,
}

/// A record that may belong to a wanted event.
pub(super) struct Candidate<'a> {
    record: &'a ConsumedRecord,
    settings: &'a Settings,
    id: Option<Bytes>,
    content: Content,
    place: Place,
    /// This is kept only for `--payload`.
    value: Option<RecordValue>,
}

/// Returns the value of a header without its Kafka Connect encoding.
pub(super) fn plain_header(record: &ConsumedRecord, name: &str, settings: &Settings) -> Option<Bytes> {
    Some(plain_id(settings.main.connect.headers, &Bytes::copy_from_slice(record.header(name)?.as_bytes())))
}

/// Returns whether a record has the headers that walpost writes with these settings.
pub(super) fn has_own_headers(record: &ConsumedRecord, settings: &Settings) -> bool {
    let headers = &settings.headers;
    let has_token = record.header(&headers.token).is_some_and(|token| token.parse::<PositionToken>().is_ok());
    let has_provenance = headers.token.is_empty() || has_token || record.header(&headers.origin).is_some();
    has_provenance && (headers.id.is_empty() || record.header(&headers.id).is_some())
}

/// Returns whether another relay may have sent the row before walpost began. Such a relay need not write a message id, so
/// the key and the value identify its record.
pub(super) fn is_of_earlier_relay(row: &TableRowFacts) -> bool {
    row.is_marked && (row.is_before_slot || row.is_before_interval)
}

pub(super) fn is_replay(record: &ConsumedRecord, settings: &Settings) -> bool {
    record.header(&settings.headers.origin) == Some(TableReadingCommand::Replay.as_str())
}

impl<'a> Candidate<'a> {
    pub(super) fn new(record: &'a ConsumedRecord, settings: &'a Settings, keeps_value: bool) -> Candidate<'a> {
        let headers = record.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref()));
        Candidate {
            record,
            settings,
            id: plain_header(record, &settings.headers.id, settings),
            content: Content::new(record.value.as_deref(), headers, settings),
            place: Place { partition: record.partition, offset: record.offset, time_ms: record.timestamp },
            value: keeps_value.then(|| RecordValue(record.value.clone())),
        }
    }

    /// Notes the record in the event to which it belongs, or else in those that it resembles. Returns false if it should
    /// become an event of its own.
    pub(super) fn assign(&self, events: &mut [Event], is_own_topic: bool) -> bool {
        let own = events.iter_mut().filter(|event| self.likeness(event, is_own_topic) == Likeness::Own);
        if let Some(event) = own.min_by_key(|event| (!event.places.contains(&self.place), event.places.len())) {
            self.note_as_own(event);
            return true;
        }
        let ConsumedRecord { topic, partition, offset, .. } = self.record;
        let mut is_mentioned = false;
        for event in events {
            is_mentioned |= event.topic.as_ref() == Some(topic) && event.places.contains(&self.place);
            if event.row.is_none() {
                continue;
            }
            let how = match self.likeness(event, is_own_topic) {
                Likeness::Own | Likeness::Unrelated => continue,
                Likeness::Similar(how) => how,
                Likeness::Changed => {
                    self.note_as_changed(event);
                    "has the row's message id, but another content. The row was updated, its id was used twice, or the \
                     settings have changed"
                }
            };
            event.similar_record =
                Some(format!("the record at offset {offset} of {topic}, partition {partition}, {how}"));
            is_mentioned |= !has_own_headers(self.record, self.settings);
        }
        is_mentioned
    }

    /// Notes a record that has the topic and the message id of an event, and precedes its replay.
    pub(super) fn note_as_original(&self, event: &mut Event) {
        match self.likeness(event, true) {
            Likeness::Own => self.note_as_own(event),
            Likeness::Similar(_) => {}
            Likeness::Changed | Likeness::Unrelated => self.note_as_changed(event),
        }
    }

    fn note_as_own(&self, event: &mut Event) {
        event.topic = Some(self.record.topic.clone());
        if !event.places.contains(&self.place) {
            event.places.push(self.place);
        }
        if event.first_place() == Some(self.place) {
            event.is_replay = event.row.is_some() && is_replay(self.record, self.settings);
            event.value.clone_from(&self.value);
        }
    }

    fn note_as_changed(&self, event: &mut Event) {
        const SHOWN_MAX: usize = 10;
        let others = &mut event.other_records;
        if others.len() < SHOWN_MAX && others.iter().all(|other| other.place != self.place) {
            others.push(OtherRecord { topic: self.record.topic.clone(), place: self.place, value: self.value.clone() });
        }
    }

    /// `is_own_topic` says that the outbox has published to the record's topic, perhaps under earlier settings.
    fn likeness(&self, event: &Event, is_own_topic: bool) -> Likeness {
        let is_replay = || is_replay(self.record, self.settings);
        let may_have_moved = event.places.is_empty() && event.row.as_ref().is_some_and(|row| row.is_before_settings);
        let is_in_topic =
            event.topic.as_ref() == Some(&self.record.topic) || is_own_topic && may_have_moved && !is_replay();
        if !is_in_topic || event.key.as_deref() != self.record.key.as_deref() {
            return Likeness::Unrelated;
        }
        let is_of_other_relay = !has_own_headers(self.record, self.settings);
        let is_equal = event.content.as_ref().is_some_and(|it| it.agrees_with(&self.content, is_of_other_relay));
        let is_older = self.record.timestamp.is_some_and(|time| time < event.not_before_ms);
        match &self.id {
            Some(id) if event.message_id.as_ref() != Some(id) => Likeness::Unrelated,
            Some(_) if !is_equal => Likeness::Changed,
            Some(id) if is_older && id.len() < UNIQUE_ID_BYTES => {
                Likeness::Similar("equals the row's record, but is older than the row. Its id may have been used twice")
            }
            Some(_) => Likeness::Own,
            None if !is_equal || is_older => Likeness::Unrelated,
            None if !self.settings.headers.id.is_empty() && !event.row.as_ref().is_some_and(is_of_earlier_relay) => {
                Likeness::Similar("has the row's key and value, but no message id. Another relay may have sent it")
            }
            None if event.places.is_empty() || event.places.contains(&self.place) => Likeness::Own,
            None => Likeness::Unrelated,
        }
    }

    /// Describes the event of a record that has no row.
    pub(super) fn into_event(self, is_of_outbox: bool) -> Event {
        Event {
            message_id: self.id,
            event_type: plain_header(self.record, &self.settings.headers.event_type, self.settings),
            key: self.record.key.as_deref().map(Bytes::copy_from_slice),
            topic: Some(self.record.topic.clone()),
            content: Some(self.content),
            places: vec![self.place],
            value: self.value,
            may_be_foreign: !is_of_outbox,
            ..Event::default()
        }
    }
}

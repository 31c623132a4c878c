//! Derives settings from the records that a polling relay has written for known rows. A setting is proposed only if it
//! reproduces every one of those records. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::old_records::{Pair, kind};
use super::{Findings, cloudevents};
use crate::commands::doctor::rows::TableSample;
use crate::config::Table;
use crate::diagnosis::Diagnosis;
use crate::features::predecessor::continuity::compare::PARTITIONERS;
use crate::features::predecessor::poller::matching::{STORE_WHOLE_VALUE, is_same_header};
use crate::message::outbox::{EscapedText, Field, QuotedBytes, last_part};
use crate::message::router::partition::hash;
use crate::names::quote_ident;
use crate::units::counted;

pub(super) fn compare(sample: &TableSample, pairs: &[Pair<'_>], findings: &mut Findings) {
    if pairs.is_empty() {
        return;
    }
    let comparison = Comparison { sample, pairs };
    comparison.topic(findings);
    comparison.key(findings);
    comparison.partition(findings);
    comparison.value(findings);
    match cloudevents::propose(&comparison, findings) {
        Some((table, pairs)) => Comparison { sample, pairs: &pairs }.headers(&table, findings),
        None => comparison.headers(&sample.table, findings),
    }
    comparison.unseen_kinds(findings);
}

/// The pairs of one table. There is at least one.
pub(super) struct Comparison<'a> {
    pub sample: &'a TableSample,
    pub pairs: &'a [Pair<'a>],
}

fn is_same_value(one: Option<&[u8]>, other: Option<&[u8]>) -> bool {
    let json = |value: Option<&[u8]>| serde_json::from_slice::<Value>(value?).ok();
    one == other || json(one).is_some_and(|one| Some(one) == json(other))
}

/// Returns the content of a JSON string.
fn unquoted(json: Option<&[u8]>) -> Option<Vec<u8>> {
    serde_json::from_slice::<String>(json?).ok().map(String::into_bytes)
}

fn shown(bytes: Option<&[u8]>) -> String {
    bytes.map_or("null".to_owned(), |bytes| QuotedBytes(bytes).to_string())
}

pub(super) fn header<'a>(pair: &'a Pair<'_>, name: &str) -> Option<&'a [u8]> {
    pair.theirs.headers.iter().find(|(other, _)| other == name)?.1.as_deref()
}

impl Comparison<'_> {
    /// Returns the first column whose text satisfies `fits` in every pair.
    pub(super) fn column(&self, fits: impl Fn(&Pair<'_>, Option<&[u8]>) -> bool) -> Option<&str> {
        let mut columns = self.sample.facts.columns.iter().enumerate();
        let is_it = |index: usize| self.pairs.iter().all(|pair| fits(pair, pair.row.row.text(index).as_deref()));
        columns.find(|(index, _)| is_it(*index)).map(|(_, column)| &*column.name)
    }

    fn topic(&self, findings: &mut Findings) {
        let Some(other) = self.pairs.iter().find(|pair| *pair.ours.topic != pair.theirs.topic) else { return };
        let ours = if other.ours.topic.is_empty() { "no topic" } else { &other.ours.topic };
        let difference = format!("it would publish to {ours} instead of {}", other.theirs.topic);
        let first = &self.pairs[0].theirs.topic;
        let is_constant = self.pairs.iter().all(|pair| pair.theirs.topic == *first);
        // If all rows go to one topic, its name may contain a value of theirs by chance, as `orders` contains `order`.
        match self.template(is_constant).or_else(|| is_constant.then(|| first.clone())) {
            Some(template) => findings.propose("route.topic", template, difference),
            None => findings.open.push(Diagnosis::new(
                format!("{difference}, and no column explains the polling relay's topics"),
                "make the application write each row's topic into a column named topic",
            )),
        }
    }

    /// Returns a template with one column that yields the topic of every pair.
    fn template(&self, needs_whole_word: bool) -> Option<String> {
        type Filter = fn(&str) -> &str;
        let forms: [(&str, Filter); 2] = [("", |text| text), ("|last", last_part)];
        for index in 0..self.sample.facts.columns.len() {
            for (filter, apply) in forms {
                let value = |pair: &Pair<'_>| Some(apply(str::from_utf8(&pair.row.row.text(index)?).ok()?).to_owned());
                let Some(first) = value(&self.pairs[0]).filter(|it| it.contains(char::is_alphabetic)) else { continue };
                let topic = &self.pairs[0].theirs.topic;
                for (at, _) in topic.rmatch_indices(&first) {
                    let (before, after) = (&topic[..at], &topic[at + first.len()..]);
                    let is_word = !before.ends_with(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric);
                    let fits = |pair: &Pair<'_>| {
                        value(pair).is_some_and(|it| pair.theirs.topic == [before, &it, after].concat())
                    };
                    if (is_word || !needs_whole_word) && self.pairs.iter().all(fits) {
                        return Some(format!("{before}{{{}{filter}}}{after}", self.sample.facts.columns[index].name));
                    }
                }
            }
        }
        None
    }

    fn key(&self, findings: &mut Findings) {
        let Some(other) = self.pairs.iter().find(|pair| pair.ours.key.as_deref() != pair.theirs.key.as_deref()) else {
            return;
        };
        let (ours, theirs) = (shown(other.ours.key.as_deref()), shown(other.theirs.key.as_deref()));
        let difference = format!("it would write the key {ours} instead of {theirs}");
        let remedy = match other.theirs.key {
            None => "no action is needed unless a consumer depends on the missing key",
            Some(_) => "make the application write the key into a column, and name it in columns.aggregate_id",
        };
        match self.column(|pair, text| text.is_some() && text == pair.theirs.key.as_deref()) {
            Some(column) => {
                findings.propose("columns.aggregate_id", column, difference);
                findings.drawbacks.extend(self.lost_order(column));
            }
            None => findings.open.push(Diagnosis::new(difference, remedy)),
        }
    }

    /// Describes what is given up if the key comes from `column`, and each row has its own value there.
    fn lost_order(&self, column: &str) -> Option<Diagnosis> {
        let mapping = &self.sample.mapping;
        let is_row_id = mapping.column_name(Field::Id).is_some_and(|id| **id == *column);
        let is_message_id = self.pairs.iter().all(|pair| pair.theirs.key.as_deref() == Some(&pair.message.message_id));
        if !is_row_id && !is_message_id {
            return None;
        }
        Some(Diagnosis::new(
            format!(
                "the polling relay uses each event's own id as its key, so columns.aggregate_id = {column:?} gives up the \
                 order of each aggregate's events"
            ),
            "to gain that order, name the aggregate's id there instead, unless a consumer reads the key",
        ))
    }

    fn partition(&self, findings: &mut Findings) {
        let keyed = || self.pairs.iter().filter_map(|pair| Some((pair, pair.theirs.key.as_deref()?)));
        let is_in = |pair: &Pair<'_>, hash: u32| hash % pair.partitions.max(1) == pair.theirs.partition.cast_unsigned();
        let fits = |partitioner| keyed().all(|(pair, key)| is_in(pair, hash(partitioner, key)));
        if fits(self.sample.table.route.partitioner) || keyed().all(|(pair, _)| is_in(pair, pair.ours.partition_hash)) {
            return;
        }
        let difference = "it would move keys to other partitions".to_owned();
        match PARTITIONERS.into_iter().find(|(partitioner, _)| fits(*partitioner)) {
            Some((_, name)) => findings.propose("route.partitioner", name, difference),
            None => findings.open.push(Diagnosis::new(
                difference + ", and none of its partitioners matches all records",
                "see docs/guides/kafka.md#writing-to-existing-topics",
            )),
        }
    }

    fn value(&self, findings: &mut Findings) {
        let differs = |pair: &&Pair<'_>| !is_same_value(pair.ours.value.as_deref(), pair.theirs.value.as_deref());
        let Some(other) = self.pairs.iter().find(differs) else { return };
        let (ours, theirs) = (shown(other.ours.value.as_deref()), shown(other.theirs.value.as_deref()));
        let difference = format!("it would write the value {ours} instead of {theirs}");
        let is_their_value = |pair: &Pair<'_>, value: Option<&[u8]>| is_same_value(value, pair.theirs.value.as_deref());
        let is_quoted_in_row = |pair: &Pair<'_>, text: Option<&[u8]>| {
            unquoted(text).is_some_and(|value| is_their_value(pair, Some(&value)))
        };
        let is_quoted_by_relay = |pair: &Pair<'_>| {
            unquoted(pair.theirs.value.as_deref())
                .is_some_and(|value| is_same_value(Some(&value), pair.ours.value.as_deref()))
        };
        // Another column would pass through the same converter, so the proposals below would not reproduce the records.
        if self.sample.table.own.connect.value.is_some() {
            findings.open.push(Diagnosis::new(difference, "check columns.payload and the section [connect]"));
        } else if let Some(column) = self.column(is_their_value) {
            findings.propose("columns.payload", column, difference);
        } else if let Some(column) = self.column(is_quoted_in_row) {
            findings.propose("columns.payload", format!("{}#>>'{{}}'", quote_ident(column)), difference);
        } else if self.pairs.iter().all(is_quoted_by_relay) {
            findings.propose("connect.value", "json", difference);
        } else {
            findings.open.push(Diagnosis::new(difference, STORE_WHOLE_VALUE));
        }
    }

    fn headers(&self, table: &Table, findings: &mut Findings) {
        let names =
            BTreeSet::from_iter(self.pairs.iter().flat_map(|pair| &pair.theirs.headers).map(|(name, _)| &**name));
        let mut columns = BTreeMap::from_iter(table.own.header_columns.clone());
        let mut fixed = BTreeMap::from_iter(table.own.fixed_headers.clone());
        let mut missing = Vec::new();
        for name in names {
            let all = |fits: &dyn Fn(&Pair<'_>, Option<&[u8]>) -> bool| {
                self.pairs.iter().all(|it| fits(it, header(it, name)))
            };
            let is_written = |pair: &Pair<'_>, value: Option<&[u8]>| {
                if pair.ours.topic.is_empty() {
                    return name == table.headers.id && value == Some(&pair.message.message_id);
                }
                value.is_none() || is_same_header(name, pair.ours.header(name).map(|ours| &**ours), value)
            };
            if all(&is_written) {
                continue;
            }
            let first = header(&self.pairs[0], name);
            let constant = first
                .and_then(|it| str::from_utf8(it).ok())
                .filter(|_| self.pairs.len() > 1 && all(&|_, it| it == first));
            // One of walpost's own headers can be renamed once, unless the polling relay writes it too.
            let can_rename = |key: &str, own: &str| {
                let is_theirs = |pair: &Pair<'_>| {
                    header(pair, own).is_some_and(|it| pair.ours.header(own).is_some_and(|ours| ours == it))
                };
                !findings.settings.contains_key(key) && !self.pairs.iter().all(is_theirs)
            };
            if all(&|pair, value| value == Some(&pair.message.message_id))
                && can_rename("headers.id", &table.headers.id)
            {
                findings.settings.insert("headers.id", json!(name));
            } else if all(&|pair, value| value == pair.message.event_type.as_deref())
                && can_rename("headers.event_type", &table.headers.event_type)
            {
                findings.settings.insert("headers.event_type", json!(name));
            } else if let Some(column) = self.column(|pair, text| text == header(pair, name)) {
                columns.insert(name.to_owned(), column.to_owned());
                findings.settings.insert("headers.columns", json!(columns));
            } else if let Some(constant) = constant {
                fixed.insert(name.to_owned(), constant.to_owned());
                findings.settings.insert("headers.fixed", json!(fixed));
            } else {
                findings.open.push(Diagnosis::new(
                    format!("it would not write the same header {}, whose value is in no column", EscapedText(name)),
                    "if a consumer needs it, make the application store it in a column, and add it to headers.columns",
                ));
                continue;
            }
            missing.push(EscapedText(name).to_string());
        }
        // Two headers cannot have the same name.
        for (key, own) in [("headers.id", &table.headers.id), ("headers.event_type", &table.headers.event_type)] {
            if missing.contains(own) {
                findings.settings.entry(key).or_insert_with(|| json!(format!("walpost_{own}")));
            }
        }
        if !missing.is_empty() {
            findings.corrected.push(format!("it would not write these headers: {}", missing.join(", ")));
        }
    }

    /// Reports the marked rows of a kind for which no record was found, because they may go to another topic.
    fn unseen_kinds(&self, findings: &mut Findings) {
        let seen = BTreeSet::from_iter(self.pairs.iter().map(|pair| kind(pair.message)));
        let marked = self.sample.rows.iter().filter(|row| row.is_marked).filter_map(|row| row.message.as_ref());
        let unseen = Vec::from_iter(marked.filter(|message| !seen.contains(&kind(message))));
        if let Some(first) = unseen.first() {
            let rows = counted(unseen.len() as u64, "marked row");
            findings.open.push(Diagnosis::new(
                format!("no record was found for {rows} whose type no other row has, such as {}", first.describe()),
                "check that route.topic is right for these rows too",
            ));
        }
    }
}

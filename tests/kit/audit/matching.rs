//! Gives each row a record of its own, without knowing the table's mapping.
//!
//! A record can be a row's if it is in one of the row's topics, if its message id ends with a word of the row, and if
//! its value is the column `payload`. The last condition is omitted if there is no such column, or if a setting may
//! have converted it.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::row::{CleanedRow, squashed, words};
use crate::ConsumedRecord;

const ID_HEADERS: [&str; 3] = ["id", "message_id", "ce_id"];

/// What the audit compares of a record. A record without a message id has an empty one.
#[derive(PartialEq, Eq, Hash)]
struct Traits {
    topic: String,
    id: String,
    value: Option<String>,
}

/// The number of records with the same traits. Each record is counted once with its value and once without.
pub struct Records {
    counts: HashMap<Traits, usize>,
    ignores_values: bool,
}

impl Records {
    pub fn new(ignores_values: bool) -> Records {
        Records { counts: HashMap::new(), ignores_values }
    }

    pub fn add(&mut self, record: &ConsumedRecord) {
        let id = ID_HEADERS.iter().find_map(|name| record.header(name)).unwrap_or_default();
        let id = words(id.as_bytes()).last().unwrap_or_default();
        for value in [None, Some(squashed(record.value.as_deref().unwrap_or_default()))] {
            let traits = Traits { topic: squashed(record.topic.as_bytes()), id: id.clone(), value };
            *self.counts.entry(traits).or_default() += 1;
        }
    }

    pub fn matching(&self) -> Matching<'_> {
        let topics = self.counts.keys().map(|traits| traits.topic.as_str()).collect();
        Matching { records: self, topics, candidates: Vec::new(), owners: HashMap::new() }
    }
}

/// An assignment of rows to records.
pub struct Matching<'a> {
    records: &'a Records,
    topics: HashSet<&'a str>,
    /// The records that each row can have.
    candidates: Vec<Vec<&'a Traits>>,
    owners: HashMap<&'a Traits, Vec<usize>>,
}

impl<'a> Matching<'a> {
    /// Returns whether the row can have a record while each earlier row keeps one.
    pub fn assign(&mut self, row: &CleanedRow, topics: &BTreeSet<String>) -> bool {
        let value = row.payload().filter(|_| !self.records.ignores_values).map(squashed);
        let mut traits = Traits { topic: String::new(), id: String::new(), value };
        let mut candidates = Vec::new();
        for topic in topics.iter().filter(|topic| self.topics.contains(topic.as_str())) {
            traits.topic.clone_from(topic);
            for id in row.words().into_iter().chain([String::new()]) {
                traits.id = id;
                candidates.extend(self.records.counts.get_key_value(&traits).map(|(traits, _)| traits));
            }
        }
        self.candidates.push(candidates);
        self.place(self.candidates.len() - 1, &mut HashSet::new())
    }

    /// Takes a free record, or one whose row can move to another.
    fn place(&mut self, row: usize, tried: &mut HashSet<&'a Traits>) -> bool {
        let candidates = self.candidates[row].clone();
        for &traits in &candidates {
            let owners = self.owners.entry(traits).or_default();
            if owners.len() < self.records.counts[traits] {
                owners.push(row);
                return true;
            }
        }
        for traits in candidates {
            if !tried.insert(traits) {
                continue;
            }
            for at in 0..self.owners[traits].len() {
                if self.place(self.owners[traits][at], tried) {
                    self.owners.entry(traits).or_default()[at] = row;
                    return true;
                }
            }
        }
        false
    }
}

//! Counts the rows of a selection, and the keys that are in doubt. It keeps no more than a few names.

use std::collections::BTreeMap;
use std::fmt;

use super::rows::{Omission, SelectedRow};
use crate::printable;
use crate::units::counted;

const NAMED_KEYS_MAX: usize = 10;

/// The reasons why a replay may harm a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// A row that followed the key's last row may have been deleted.
    Pruned,
    /// The table does not record which of the key's rows is the last.
    Unordered,
    /// The slot has yet to deliver an earlier row that is not selected.
    Overtaking,
}

/// The numbers of selected rows that a replay does not publish.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct SkippedRowCounts {
    pub parked: u64,
    pub discarded: u64,
    /// Rows that the publication excludes.
    pub filtered: u64,
    /// Rows that wait for their due time, or were cancelled before it.
    pub not_due: u64,
}

/// A number of keys, and the first few of them. Each is named with its topic.
#[derive(Clone, Debug, Default)]
pub struct KeyList {
    pub count: u64,
    pub first: Vec<String>,
}

impl KeyList {
    pub(crate) fn add(&mut self, key: &str) {
        if self.first.iter().any(|known| known == key) {
            return;
        }
        self.count += 1;
        if self.first.len() < NAMED_KEYS_MAX {
            self.first.push(key.to_owned());
        }
    }

    pub(crate) fn append(&mut self, other: &KeyList) {
        other.first.iter().for_each(|key| self.add(key));
        self.count += other.count - other.first.len() as u64;
    }
}

impl fmt::Display for KeyList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", counted(self.count, "key"), printable::line(&self.first.join(", ")))?;
        match self.count - self.first.len() as u64 {
            0 => Ok(()),
            rest => write!(f, " and {rest} more"),
        }
    }
}

/// What one pass over a selection has found.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The number of rows that are published.
    pub rows: u64,
    pub left_out: SkippedRowCounts,
    pub doubts: BTreeMap<Doubt, KeyList>,
    /// Whether [`SelectedRow::replaces_older`] holds for any row.
    pub replaces_older: bool,
    /// The integer before the first published id, unless a published row has that id.
    pub(super) before_first: Option<String>,
}

impl Summary {
    pub(super) fn add(&mut self, row: &SelectedRow) {
        if let Some(doubt) = row.doubt {
            self.doubts.entry(doubt).or_default().add(&row.key);
        }
        match row.left_out {
            Some(Omission::Parked) => self.left_out.parked += 1,
            Some(Omission::Discarded) => self.left_out.discarded += 1,
            Some(Omission::Filtered) => self.left_out.filtered += 1,
            Some(Omission::NotDue) => self.left_out.not_due += 1,
            Some(Omission::Sent) => {}
            None => self.add_published(row),
        }
    }

    fn add_published(&mut self, row: &SelectedRow) {
        if self.rows == 0 {
            self.before_first = row.id.parse::<i64>().ok().and_then(|id| id.checked_sub(1)).map(|id| id.to_string());
        } else if self.before_first.as_ref() == Some(&row.id) {
            self.before_first = None;
        }
        self.rows += 1;
        self.replaces_older |= row.replaces_older;
    }
}

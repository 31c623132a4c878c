//! The counts of a summary, as a table and as JSON. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::commands::find::event::Fate;
use crate::status::LATE_AFTER;
use crate::units::{counted, human_count, human_seconds};

/// The events of one topic, or of all.
#[derive(Clone, Debug, Default)]
pub(super) struct TopicCounts {
    /// The number of events for each of [`Fate::ALL`].
    fates: [u64; Fate::ALL.len()],
    duplicates: u64,
    late: u64,
    worst_delay_ms: Option<i64>,
    /// The number of published events whose delay cannot be measured.
    unknown_delays: u64,
}

impl TopicCounts {
    pub(super) fn add(&mut self, fate: Fate) {
        self.fates[fate as usize] += 1;
    }

    pub(super) fn add_published(&mut self, records: u64, delay_ms: Option<i64>) {
        self.add(Fate::Published);
        self.duplicates += records.saturating_sub(1);
        self.late += u64::from(delay_ms > Some(LATE_AFTER.as_millis() as i64));
        self.worst_delay_ms = self.worst_delay_ms.max(delay_ms.map(|delay| delay.max(0)));
        self.unknown_delays += u64::from(delay_ms.is_none());
    }

    fn and(self, other: &TopicCounts) -> TopicCounts {
        TopicCounts {
            fates: std::array::from_fn(|index| self.fates[index] + other.fates[index]),
            duplicates: self.duplicates + other.duplicates,
            late: self.late + other.late,
            worst_delay_ms: self.worst_delay_ms.max(other.worst_delay_ms),
            unknown_delays: self.unknown_delays + other.unknown_delays,
        }
    }

    fn events(&self) -> u64 {
        self.fates.iter().sum()
    }

    fn worst_delay_seconds(&self) -> Option<f64> {
        self.worst_delay_ms.map(|ms| ms as f64 / 1000.0)
    }

    fn json(&self) -> Value {
        let mut counts = json!({ "events": self.events() });
        for fate in Fate::ALL {
            counts[fate.name()] = self.fates[fate as usize].into();
        }
        counts["duplicates"] = self.duplicates.into();
        counts["late"] = self.late.into();
        counts["worst_delay_seconds"] = self.worst_delay_seconds().into();
        counts["unknown_delays"] = self.unknown_delays.into();
        counts
    }

    fn cells(&self, name: &str, fates: &[Fate]) -> Vec<String> {
        let counts = [self.events()].into_iter().chain(fates.iter().map(|fate| self.fates[*fate as usize]));
        let counts = counts.chain([self.duplicates, self.late]).map(human_count);
        let worst = self.worst_delay_seconds().map_or("-".to_owned(), human_seconds);
        [name.to_owned()].into_iter().chain(counts).chain([worst]).collect()
    }
}

/// The result of `--summary`.
pub(in crate::commands::find) struct Summary {
    topics: BTreeMap<String, TopicCounts>,
    total: TopicCounts,
}

impl Summary {
    pub(super) fn new(mut topics: BTreeMap<String, TopicCounts>) -> Summary {
        topics.retain(|_, counts| counts.events() > 0);
        Summary { total: topics.values().fold(TopicCounts::default(), TopicCounts::and), topics }
    }

    pub(in crate::commands::find) fn events(&self) -> u64 {
        self.total.events()
    }

    pub(in crate::commands::find) fn json(&self, doubts: &BTreeSet<String>) -> Value {
        let topics = serde_json::Map::from_iter(self.topics.iter().map(|(name, counts)| (name.clone(), counts.json())));
        json!({ "complete": doubts.is_empty(), "warnings": doubts, "total": self.total.json(), "topics": topics })
    }

    /// The table has a column for each fate that occurs, and always for `published` and `missing`.
    pub(in crate::commands::find) fn lines(&self) -> Vec<String> {
        let is_shown =
            |fate: &Fate| matches!(fate, Fate::Published | Fate::Missing) || self.total.fates[*fate as usize] > 0;
        let fates = Vec::from_iter(Fate::ALL.into_iter().filter(is_shown));
        let heading = ["topic", "events"].into_iter().chain(fates.iter().map(|fate| fate.name()));
        let mut rows = vec![Vec::from_iter(heading.chain(["duplicates", "late", "worst delay"]).map(str::to_owned))];
        rows.extend(self.topics.iter().map(|(name, counts)| counts.cells(name, &fates)));
        if self.topics.len() != 1 {
            rows.push(self.total.cells("(all)", &fates));
        }
        let mut lines = aligned(&rows);
        if self.total.unknown_delays > 0 {
            lines.push(format!(
                "the delay of {} is unknown, for lack of a creation time or of the time of sending",
                counted(self.total.unknown_delays, "published event")
            ));
        }
        lines
    }
}

/// Aligns the first column to the left, and the others to the right.
fn aligned(rows: &[Vec<String>]) -> Vec<String> {
    let mut lines = vec![String::new(); rows.len()];
    for column in 0..rows[0].len() {
        let width = rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
        for (line, row) in lines.iter_mut().zip(rows) {
            let cell = &row[column];
            *line += &if column == 0 { format!("{cell:width$}") } else { format!("  {cell:>width$}") };
        }
    }
    lines
}

//! Compares the rows in the WAL with the rows that a polling relay marks as published. A difference means that one of
//! the two misses rows, which the user should know before walpost replaces the polling relay.

use std::collections::HashMap;
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use super::view::RowPreview;
use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::poller::marks::PollerMarkReader;
use crate::message::outbox::Mapping;
use crate::postgres::Client;
use crate::units::{Lsn, counted, human_count};

/// The time that a polling relay has to mark a row. It polls at intervals, and marks a batch only after publishing all
/// of it.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of ids that are remembered.
const SEEN_MAX: usize = 1_000_000;
const IDS_PER_QUERY: usize = 10_000;
/// The maximum number of ids that the report lists.
const NAMED: usize = 10;

/// Collects the ids of the rows in the WAL, to compare them with the polling relay's marks.
pub(super) struct MarkComparison {
    marks: PollerMarkReader,
    /// The highest id at the start. Without it, rows that are missing from the WAL cannot be detected.
    last_id: Option<i64>,
    seen: HashMap<String, Instant>,
    /// The counts that are known while reading.
    report: MarkComparisonReport,
    marked: Vec<String>,
}

/// The result of comparing the WAL with the marks.
#[derive(Debug, Default, Serialize, PartialEq, Eq)]
pub(super) struct MarkComparisonReport {
    /// The number of messages that were read from the WAL.
    in_the_log: u64,
    /// The number of those messages that the polling relay has marked.
    marked: u64,
    /// The number of messages that are still unmarked after the grace period.
    unmarked: u64,
    first_unmarked: Vec<String>,
    too_recent: u64,
    not_looked_at: u64,
    /// The number of messages that walpost cannot send.
    unsendable: u64,
    first_unsendable: Option<String>,
    /// The number of marked rows that are not in the WAL, or `None` if it is unknown.
    marked_and_not_in_the_log: Option<u64>,
    first_not_in_the_log: Vec<String>,
    /// Whether the records are compared too, so that the old relay need not mark rows.
    #[serde(skip)]
    pub is_optional: bool,
    /// Whether the old relay has marked any row. `marked` also counts the rows that were deleted.
    #[serde(skip)]
    has_marks: bool,
}

impl MarkComparison {
    /// Starts a comparison. The slot must already exist, so that it receives every row that is inserted from now on.
    /// Returns `None` if the table has no mark and the comparison `is_optional`.
    pub(crate) async fn begin(
        client: &Client,
        table: &Table,
        facts: &TableFacts,
        is_optional: bool,
    ) -> Fallible<Option<MarkComparison>> {
        let mapping = Mapping::resolve(&facts.relation(), &table.own.columns, table.own.preset)?;
        let reason =
            format!("there is nothing to compare with, because table {} has no column published_at", facts.sql());
        let no_mark =
            Failure::new(FailureKind::Configuration, reason, "add --records to compare with the records in Kafka");
        let Some(marks) = PollerMarkReader::of(facts, &mapping) else {
            return if is_optional { Ok(None) } else { Err(no_mark) };
        };
        let last_id = marks.last_id(client).await?;
        Ok(Some(MarkComparison {
            marks,
            last_id,
            seen: HashMap::new(),
            marked: Vec::new(),
            report: MarkComparisonReport::default(),
        }))
    }

    pub(crate) fn add(&mut self, view: &RowPreview) {
        if let Some(poison) = view.poison() {
            self.report.unsendable += 1;
            self.report.first_unsendable.get_or_insert_with(|| poison.to_string());
        }
        if !view.is_of_main_table {
            return;
        }
        if self.seen.len() >= SEEN_MAX {
            self.report.not_looked_at += 1;
        } else if let Some(id) = &view.message_id {
            self.seen.insert(String::from_utf8_lossy(id).into_owned(), Instant::now());
        }
    }

    /// Reads the current marks, and returns a WAL position that is after all marked rows.
    pub(crate) async fn read_marks(&mut self, client: &Client) -> Fallible<Lsn> {
        if let Some(last_id) = self.last_id.filter(|_| self.report.not_looked_at == 0) {
            self.marked = self.marks.marked_since(client, last_id).await?;
        }
        Ok(self.marks.flushed(client).await?)
    }

    /// Returns the result. A row that was read within the grace period before `ended` may still be unmarked.
    pub(crate) async fn report(self, client: &Client, ended: Instant) -> Fallible<MarkComparisonReport> {
        let mut unmarked = Vec::new();
        let ids: Vec<&String> = self.seen.keys().collect();
        for ids in ids.chunks(IDS_PER_QUERY) {
            unmarked.extend(self.marks.unmarked(client, ids).await?);
        }
        let had_time = |id: &String| self.seen.get(id).is_none_or(|seen| *seen + GRACE_PERIOD < ended);
        let (mut late, recent): (Vec<String>, Vec<String>) = unmarked.into_iter().partition(had_time);
        late.sort();
        let mut missed: Vec<String> = self.marked.iter().filter(|id| !self.seen.contains_key(*id)).cloned().collect();
        let in_the_log = self.seen.len() as u64;
        let marked = in_the_log - late.len() as u64 - recent.len() as u64;
        let knows_marks = self.last_id.is_some() && self.report.not_looked_at == 0;
        Ok(MarkComparisonReport {
            in_the_log: in_the_log + self.report.not_looked_at,
            marked,
            has_marks: if knows_marks { !self.marked.is_empty() } else { marked > 0 },
            unmarked: late.len() as u64,
            too_recent: recent.len() as u64,
            marked_and_not_in_the_log: knows_marks.then_some(missed.len() as u64),
            first_unmarked: late.drain(..late.len().min(NAMED)).collect(),
            first_not_in_the_log: missed.drain(..missed.len().min(NAMED)).collect(),
            ..self.report
        })
    }
}

impl MarkComparisonReport {
    /// Returns whether the two sides agree. A comparison in which no message was old enough has not passed.
    pub(crate) fn is_equal(&self) -> bool {
        let are_marked = self.is_unused() || self.marked > 0 && self.unmarked == 0;
        are_marked && self.unsendable == 0 && self.marked_and_not_in_the_log.unwrap_or(0) == 0
    }

    /// Returns whether only the records count, because the old relay does not mark rows. Debezium never does.
    fn is_unused(&self) -> bool {
        self.is_optional && !self.has_marks
    }

    pub(crate) fn text(&self) -> String {
        let named = |ids: &[String]| match ids {
            [] => String::new(),
            ids => format!("  ({}{})", ids.join(", "), if ids.len() == NAMED { ", …" } else { "" }),
        };
        let count = human_count;
        let mut lines = vec![
            format!("{} in the WAL", counted(self.in_the_log, "message")),
            format!("  {} marked as published by the polling relay", count(self.marked)),
            format!(
                "  {} not marked after {} s{}",
                count(self.unmarked),
                GRACE_PERIOD.as_secs(),
                named(&self.first_unmarked)
            ),
            format!("  {} too recent to compare", count(self.too_recent)),
        ];
        if self.not_looked_at > 0 {
            lines.push(format!("  {} not compared, because there were too many messages", count(self.not_looked_at)));
        }
        if let Some(first) = &self.first_unsendable {
            lines.push(format!("{} that walpost cannot send; the first is: {first}", count(self.unsendable)));
        }
        lines.push(match self.marked_and_not_in_the_log {
            Some(missed) => {
                format!(
                    "{} marked by the polling relay but not in the WAL{}",
                    count(missed),
                    named(&self.first_not_in_the_log)
                )
            }
            None => "it is unknown whether the polling relay marked rows that are not in the WAL".to_owned(),
        });
        if self.is_unused() {
            lines.push("the old relay has marked no rows, so only its records are compared".to_owned());
        } else if self.marked == 0 && self.unmarked == 0 {
            lines.push("nothing could be compared yet; run this command for longer (--seconds)".to_owned());
        }
        lines.push(String::new());
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmarked_rows_are_no_difference_if_the_records_are_compared_and_the_old_relay_marks_nothing() {
        let report = |is_optional, marked, unmarked| MarkComparisonReport {
            is_optional,
            marked,
            unmarked,
            has_marks: marked > 0,
            ..Default::default()
        };
        assert!(report(true, 0, 3).is_equal() && report(false, 3, 0).is_equal());
        assert!(!report(false, 0, 3).is_equal() && !report(true, 1, 2).is_equal());
        assert!(!report(false, 0, 0).is_equal(), "nothing was compared");
    }
}

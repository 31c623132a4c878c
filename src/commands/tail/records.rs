//! `tail --compare --records` matches each row with the old relay's record for it, and finds the first difference from
//! the record that walpost would write.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::Serialize;

use super::compare::GRACE_PERIOD;
use super::view::RowPreview;
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::continuity::compare::is_own;
use crate::features::predecessor::poller::matching::{self, ExpectedRecord};
use crate::kafka::reading::sample::{SampleSize, TopicSampler};
use crate::kafka::reading::scanner::ScanFailure;
use crate::message::outbox::{EscapedText, QuotedBytes};
use crate::message::router::Record;
use crate::units::{counted, human_count};

pub(crate) mod difference;

use difference::RecordDifference;

/// Only the most recent rows are compared, up to this number and size.
const ROWS_MAX: usize = 10_000;
const BYTES_MAX: usize = 64 << 20;
/// The number of unrelated records that may be among or after the expected records in each partition.
const OTHER_RECORDS: usize = 5_000;
/// The maximum number of additional headers that the report lists.
const HEADERS_MAX: usize = 20;
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Collects the expected records of recent rows, to compare them with the old relay's records.
pub(super) struct RecordComparer {
    outbox: Outbox,
    rows: VecDeque<ExpectedRecord>,
    bytes: usize,
    report: RecordReport,
}

/// The result of comparing the records.
#[derive(Debug, Default, Serialize)]
pub(super) struct RecordReport {
    same: u64,
    /// The number of records that differ only in the formatting of their JSON value.
    same_json: u64,
    different: u64,
    /// The number of rows for which the old relay wrote no record within the grace period.
    without_record: u64,
    too_recent: u64,
    not_looked_at: u64,
    unsendable: u64,
    first_difference: Option<RecordDifference>,
    /// The message id and the topic of the first such row.
    first_without_record: Option<String>,
    /// Both values for one key, from a topic none of whose records matches a row.
    #[serde(skip)]
    other_value: Option<Diagnosis>,
    first_unsendable: Option<String>,
    /// The headers that walpost writes and the old relay does not.
    additional_headers: BTreeSet<String>,
    /// The number of records to which only walpost gives a key.
    additional_keys: u64,
}

fn size(record: &Record) -> usize {
    record.value.as_ref().map_or(0, Bytes::len)
}

impl RecordComparer {
    pub(crate) fn new(outbox: &Outbox) -> RecordComparer {
        RecordComparer { outbox: outbox.clone(), rows: VecDeque::new(), bytes: 0, report: RecordReport::default() }
    }

    pub(crate) fn add(&mut self, preview: &RowPreview) {
        if let Some(poison) = preview.poison() {
            self.report.unsendable += 1;
            self.report.first_unsendable.get_or_insert_with(|| poison.to_string());
        }
        let (Some(record), Some(message_id)) = (preview.record().cloned(), preview.message_id.clone()) else { return };
        self.bytes += size(&record);
        self.rows.push_back(ExpectedRecord { message_id, record, seen_at: Some(Instant::now()) });
        while self.rows.len() > ROWS_MAX || self.bytes > BYTES_MAX {
            self.bytes -= self.rows.pop_front().map_or(0, |row| size(&row.record));
            self.report.not_looked_at += 1;
        }
    }

    /// Reads the most recent records of the rows' topics, and compares them with the expected records.
    pub(crate) async fn report(self) -> Fallible<RecordReport> {
        tokio::task::spawn_blocking(move || self.compare()).await.expect("a panic ends the process")
    }

    fn compare(mut self) -> Fallible<RecordReport> {
        let began = Instant::now();
        let mut topics: BTreeMap<Arc<str>, Vec<(usize, &ExpectedRecord)>> = BTreeMap::new();
        for (position, row) in self.rows.iter().enumerate() {
            topics.entry(row.record.topic.clone()).or_default().push((position, row));
        }
        let mut differences = Vec::new();
        let sampler = TopicSampler::default();
        for (topic, rows) in topics {
            let records_per_partition = i64::try_from(rows.len() + OTHER_RECORDS).unwrap_or(i64::MAX);
            let partitions = u32::MAX;
            let value_bytes = usize::MAX;
            let total_bytes = 8 * BYTES_MAX;
            let size = SampleSize { partitions, records_per_partition, value_bytes, total_bytes, time: READ_TIMEOUT };
            let mut sample = sampler.read(&self.outbox, &topic, size).map_err(|error| {
                let code = if matches!(error, ScanFailure::Denied) {
                    FailureKind::NotPermitted
                } else {
                    FailureKind::Unreachable
                };
                Failure::caused_by(code, error).context(format!("cannot compare with the topic {topic}"))
            })?;
            sample.records.retain(|record| !is_own(&self.outbox, record));
            let expected = Vec::from_iter(rows.iter().map(|(_, row)| *row));
            let pairs = matching::pairs(&expected, &sample.records);
            if self.report.other_value.is_none() && pairs.iter().all(Option::is_none) {
                self.report.other_value = matching::other_value(&expected, &sample.records);
            }
            for ((position, row), theirs) in rows.iter().zip(pairs) {
                let names = row.record.headers.iter().map(|header| &*header.name);
                let additional =
                    names.filter(|name| theirs.is_some_and(|it| it.headers.iter().all(|(other, _)| other != name)));
                let free = HEADERS_MAX.saturating_sub(self.report.additional_headers.len());
                self.report.additional_headers.extend(additional.take(free).map(|name| EscapedText(name).to_string()));
                if row.record.key.is_some() && theirs.is_some_and(|theirs| theirs.key.is_none()) {
                    self.report.additional_keys += 1;
                }
                match theirs.map(|theirs| difference::first(row, theirs, sample.partitions)) {
                    Some(None) => self.report.same += 1,
                    Some(Some(difference)) => differences.push((*position, difference)),
                    None if row.seen_at.is_some_and(|at| at + GRACE_PERIOD > began) => self.report.too_recent += 1,
                    None => {
                        let missing = if sample.partitions == 0 { ", which does not exist" } else { "" };
                        let first = format!("{} in the topic {topic}{missing}", QuotedBytes(&row.message_id));
                        self.report.first_without_record.get_or_insert(first);
                        self.report.without_record += 1;
                    }
                }
            }
        }
        self.report.same_json = differences.iter().filter(|(_, difference)| difference.is_spelling()).count() as u64;
        self.report.different = differences.len() as u64 - self.report.same_json;
        let first = differences.into_iter().min_by_key(|(position, difference)| (difference.is_spelling(), *position));
        self.report.first_difference = first.map(|(_, difference)| difference);
        Ok(self.report)
    }
}

impl RecordReport {
    /// Returns whether all records are equal, apart from the formatting of JSON. A comparison without any record has not passed.
    pub(crate) fn is_equal(&self) -> bool {
        self.same + self.same_json > 0 && self.different + self.without_record + self.unsendable == 0
    }

    pub(crate) fn text(&self) -> String {
        let rows = self.same + self.same_json + self.different + self.without_record + self.too_recent;
        let mut lines = vec![
            format!("{} compared with the records of the old relay", counted(rows, "message")),
            format!("  {} with the same record", human_count(self.same)),
            format!("  {} with equivalent JSON but different bytes", human_count(self.same_json)),
            format!("  {} with a different record", human_count(self.different)),
            format!("  {} without a record after {} s", human_count(self.without_record), GRACE_PERIOD.as_secs()),
            format!("  {} too recent to compare", human_count(self.too_recent)),
        ];
        if self.not_looked_at > 0 {
            lines.push(format!(
                "{} earlier messages were not compared, because there were too many",
                human_count(self.not_looked_at)
            ));
        }
        if !self.additional_headers.is_empty() {
            let names = Vec::from_iter(self.additional_headers.iter().cloned()).join(", ");
            lines.push(format!("Only walpost writes these headers, which does not count as a difference: {names}"));
        }
        if self.additional_keys > 0 {
            lines.push(format!(
                "Only walpost writes a key for {}, which also decides the partition. That does not count as a difference.",
                counted(self.additional_keys, "message")
            ));
        }
        lines.extend(self.first_difference.iter().map(ToString::to_string));
        if let Some(other_value) = &self.other_value {
            lines.push(format!("The records seem to differ, because {other_value}."));
        } else if let Some(first) = &self.first_without_record {
            lines.push(format!(
                "No record was found for message {first}. Check route.topic, and make sure that the old relay is \
                 running."
            ));
        }
        if let Some(first) = &self.first_unsendable {
            lines.push(format!("walpost cannot send {}. The first is: {first}", counted(self.unsendable, "message")));
        }
        if rows == self.too_recent {
            lines.push(
                "Nothing could be compared. Run this command for longer (--seconds) while the application is writing."
                    .to_owned(),
            );
        }
        lines.join("\n") + "\n"
    }
}

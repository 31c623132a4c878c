//! Reads parts of topics for `walpost find`, and says what it could not read. Every function blocks.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::config::Settings;
use crate::kafka::credentials::AuthenticatedClient;
use crate::kafka::reading::consumer::{ConsumedRecord, Consumer};
use crate::kafka::reading::groups::{self, GroupState};
use crate::kafka::reading::read_back::offsets;
use crate::kafka::reading::scanner::{self, Partition, ScanFailure, Scanner, TIMEOUT};
use crate::kafka::refusal::is_missing;

/// The records to read from one topic.
#[derive(Clone, Debug)]
pub(crate) struct SearchRange<'a> {
    pub topic: &'a str,
    pub partitions: Vec<i32>,
    /// Reading starts and ends at the first records that have at least these timestamps, in milliseconds.
    pub period: Range<i64>,
    pub max_records: u64,
    /// Whether the newest records are read, rather than the oldest, if there are too many.
    pub prefers_newest: bool,
}

/// What a search has covered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    pub records: u64,
    pub is_limited: bool,
    /// If Kafka has deleted records of the period, this is the time from which it has all of them.
    pub retained_from: Option<i64>,
    /// Whether some offsets of the range, or the one before it, have no visible record, as after compaction.
    pub has_holes: bool,
    /// The lowest timestamp that was read.
    pub oldest_ms: Option<i64>,
}

impl Coverage {
    /// Combines the results for two ranges of a topic.
    pub(crate) fn and(self, other: Coverage) -> Coverage {
        Coverage {
            records: self.records + other.records,
            is_limited: self.is_limited || other.is_limited,
            retained_from: self.retained_from.max(other.retained_from),
            has_holes: self.has_holes || other.has_holes,
            oldest_ms: self.oldest_ms.into_iter().chain(other.oldest_ms).min(),
        }
    }
}

/// The consumers of a search, which join no group and commit nothing.
pub(crate) struct TopicSearch {
    /// Reads the metadata and the offsets, including those behind another producer's open transaction.
    consumer: AuthenticatedClient<Consumer>,
    /// Reads the records, without those of aborted transactions.
    committed: AuthenticatedClient<Consumer>,
    /// The number of partitions of each topic that the principal can see.
    pub topics: HashMap<String, u32>,
}

impl TopicSearch {
    /// Fails unless a broker responds `within` this time.
    pub(crate) fn connect(settings: &Settings, within: Duration) -> Result<TopicSearch, ScanFailure> {
        let consumer = scanner::open(settings, |_| {})?;
        let topics = scanner::partition_counts(&consumer, within)?;
        let committed = scanner::open(settings, |config| _ = config.set("isolation.level", "read_committed"))?;
        Ok(TopicSearch { consumer, committed, topics })
    }

    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.consumer.client().fetch_cluster_id(TIMEOUT)
    }

    pub(crate) fn group(&self, name: &str, partitions: &[(&str, i32)]) -> Result<GroupState, ScanFailure> {
        groups::state(&self.consumer, name, partitions).map_err(|code| match code {
            Code::GroupAuthorizationFailed => ScanFailure::Denied,
            code => ScanFailure::Failed(code),
        })
    }

    /// Returns zero if the topic does not exist.
    pub(crate) fn partitions(&self, topic: &str) -> Result<u32, ScanFailure> {
        if let Some(count) = self.topics.get(topic) {
            return Ok(*count);
        }
        let metadata = self.consumer.fetch_metadata(Some(topic), TIMEOUT)?;
        match metadata.topics().first().map(|found| (found.error().map(Code::from), found.partitions().len())) {
            Some((None, count)) => Ok(count as u32),
            Some((Some(code), _)) if !is_missing(code) => Err(ScanFailure::from(code)),
            _ => Ok(0),
        }
    }

    /// Passes each record of a range to `visit`, until that returns false.
    pub(crate) fn read(
        &self,
        range: &SearchRange<'_>,
        mut visit: impl FnMut(ConsumedRecord) -> bool,
    ) -> Result<Coverage, ScanFailure> {
        let partitions = Vec::from_iter(range.partitions.iter().map(|number| (range.topic, *number)));
        let fetch = |which| {
            let mut found = offsets::fetch_when_ready(&self.consumer, &partitions, which, Instant::now() + TIMEOUT);
            partitions
                .iter()
                .filter_map(|it| found.remove(it))
                .collect::<Result<Vec<i64>, _>>()
                .map_err(|problem| ScanFailure::from(problem.code))
        };
        let (firsts, lasts) = (fetch(Offset::Beginning)?, fetch(Offset::End)?);
        let starts = if range.period.start > 0 { fetch(Offset::Offset(range.period.start))? } else { firsts.clone() };
        let ends = if range.period.end < i64::MAX { fetch(Offset::Offset(range.period.end))? } else { lasts.clone() };
        let wanted = (0..partitions.len()).map(|index| starts[index].min(lasts[index])..ends[index].min(lasts[index]));
        let total: i64 = wanted.clone().map(|offsets| (offsets.end - offsets.start).max(0)).sum();
        let share = (range.max_records as f64 / total.max(1) as f64).min(1.0);
        let mut coverage = Coverage { is_limited: total.unsigned_abs() > range.max_records, ..Coverage::default() };
        let (mut open, mut trimmed) = (HashMap::new(), HashMap::new());
        let mut preceding = HashMap::new();
        for ((number, Range { start, end }), first) in range.partitions.iter().zip(wanted).zip(firsts) {
            if start > first {
                preceding.insert((range.topic.to_owned(), *number), start - 1..start);
            }
            if first > 0 && start <= first {
                trimmed.insert(*number, i64::MAX);
            }
            if let count @ 1.. = ((end - start) as f64 * share) as i64 {
                open.insert(
                    (range.topic.to_owned(), *number),
                    if range.prefers_newest { end - count..end } else { start..start + count },
                );
            }
        }
        let offsets: u64 = open.values().map(|offsets| offsets.end.abs_diff(offsets.start)).sum();
        let mut scanner = Scanner::new(&self.committed, open)?;
        while let Some(record) = scanner.next(Scanner::is_silent).map_err(|error| error.code)? {
            if let Some(from) = trimmed.get_mut(&record.partition) {
                *from = record.timestamp.unwrap_or(i64::MAX).min(*from);
            }
            coverage.records += 1;
            coverage.oldest_ms = coverage.oldest_ms.into_iter().chain(record.timestamp).min();
            if !visit(record) {
                preceding.clear();
                break;
            }
        }
        // The period begins at its first remaining record, so the range omits the offsets of removed ones before that.
        coverage.has_holes = scanner.is_finished() && (coverage.records < offsets || self.lacks_a_record(preceding)?);
        Ok(Coverage { retained_from: trimmed.into_values().max(), ..coverage })
    }

    /// Returns whether one of these ranges, which have one offset each, has no record.
    fn lacks_a_record(&self, ranges: HashMap<Partition, Range<i64>>) -> Result<bool, ScanFailure> {
        let mut missing = ranges.len();
        let mut scanner = Scanner::new(&self.consumer, ranges)?;
        while scanner.next(Scanner::is_silent).map_err(|error| error.code)?.is_some() {
            missing -= 1;
        }
        self.consumer.unassign()?;
        Ok(missing > 0)
    }
}

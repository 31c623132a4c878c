//! Limits what a search for phantoms reads, and skips the topics that it cannot read. Every function blocks.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Weak;

use rdkafka::error::RDKafkaErrorCode as Code;

use super::SearchProblem;
use crate::kafka::reading::consumer::{ConsumedRecord, Consumer};
use crate::kafka::reading::scanner::{Partition, RangeError, Scanner};
use crate::kafka::refusal::is_missing;

pub(super) const BYTES_MAX: u64 = 4 << 30;
const PARTITIONS_AT_ONCE: usize = 500;

pub(crate) type PartitionRanges = BTreeMap<Partition, Range<i64>>;

pub(super) struct LimitedReader<'a> {
    pub consumer: &'a Consumer,
    /// Reading ends when this is dropped.
    pub caller: &'a Weak<()>,
    pub bytes: u64,
    /// The topics that were skipped because they may not be read.
    pub denied: Vec<String>,
}

impl LimitedReader<'_> {
    /// Passes each record in `ranges` to `visit`. The records of a partition are in order.
    pub(crate) fn read(
        &mut self,
        ranges: &PartitionRanges,
        mut visit: impl FnMut(ConsumedRecord),
    ) -> Result<(), SearchProblem> {
        let ranges = Vec::from_iter(ranges.clone().into_iter().filter(|((topic, _), _)| !self.denied.contains(topic)));
        for group in ranges.chunks(PARTITIONS_AT_ONCE) {
            let mut scanner =
                Scanner::new(self.consumer, group.iter().cloned().collect()).map_err(SearchProblem::failed)?;
            while !scanner.is_finished() {
                if self.bytes + scanner.bytes > BYTES_MAX {
                    return Err(SearchProblem::Limit);
                }
                match scanner.next(|scanner| scanner.is_silent() || self.caller.strong_count() == 0) {
                    Ok(Some(record)) => visit(record),
                    Err(RangeError { code: Code::OperationTimedOut, partition: Some((topic, number)) }) => {
                        return Err(SearchProblem::failed(format!("partition {number} of {topic:?} does not respond")));
                    }
                    Err(RangeError { code: Code::TopicAuthorizationFailed, partition: Some((topic, _)) }) => {
                        scanner.skip(|partition| partition.0 == topic);
                        self.denied.push(topic);
                    }
                    Err(RangeError { code, partition: Some(missing) }) if is_missing(code) => {
                        scanner.skip(|partition| *partition == missing);
                    }
                    // librdkafka retries after other errors.
                    Ok(None) | Err(_) => {}
                }
            }
            self.bytes += scanner.bytes;
        }
        Ok(())
    }
}

//! Detects that a partition has lost records that it had acknowledged, and determines which rows they belonged to.
//! Acknowledgements arrive in offset order, so an offset that is used again reveals the loss. This module does no I/O.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::turns::grown_to;
use crate::kafka::TopicIndex;
use crate::units::counted;

/// The number of marks for each partition. Older marks are further apart.
const MARKS_MAX: usize = 16;
const MARK_EVERY: Duration = Duration::from_secs(1);
/// `walpost replay` selects rows by their creation time, which precedes the commit.
const TRANSACTION_ALLOWANCE: Duration = Duration::from_secs(60);

/// The acknowledged offsets of all partitions, indexed by topic and by partition number.
#[derive(Default)]
pub(crate) struct LossWatch(Vec<Vec<PartitionOffsets>>);

#[derive(Default)]
struct PartitionOffsets {
    last: Option<i64>,
    /// The offsets of some records with the commit times of their rows, in ascending order.
    marks: Vec<(i64, SystemTime)>,
}

/// Acknowledged records that a partition no longer has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub offsets: RangeInclusive<i64>,
    /// Their rows committed at or after this time. It is `None` if the loss reaches back before this process.
    pub committed_since: Option<SystemTime>,
}

/// Describes a [`Loss`] with its remedy.
pub(crate) struct LossReport {
    pub topic: Arc<str>,
    pub partition: u32,
    pub loss: Loss,
}

impl LossWatch {
    /// Notes an acknowledgement. `committed` is the commit time of a streamed row.
    pub(crate) fn on_acknowledgement(
        &mut self,
        topic: TopicIndex,
        partition: u32,
        offset: i64,
        committed: Option<SystemTime>,
    ) -> Option<Loss> {
        let PartitionOffsets { last, marks } = grown_to(grown_to(&mut self.0, topic.0 as usize), partition as usize);
        let loss = last.replace(offset).filter(|before| offset <= *before).map(|before| {
            let committed_since = marks.iter().rfind(|(marked, _)| *marked <= offset).map(|(_, at)| *at);
            marks.retain(|(marked, _)| *marked < offset);
            Loss { offsets: offset..=before, committed_since }
        });
        if let Some(at) = committed.filter(|at| marks.last().is_none_or(|(_, last)| *at >= *last + MARK_EVERY)) {
            if marks.len() == MARKS_MAX {
                let mut index = 0..;
                marks.retain(|_| index.next().is_some_and(|index| index % 2 == 0 || index >= MARKS_MAX / 2));
            }
            marks.push((offset, at));
        }
        loss
    }
}

impl Loss {
    pub(crate) fn records(&self) -> u64 {
        self.offsets.end().abs_diff(*self.offsets.start()).saturating_add(1)
    }
}

impl fmt::Display for LossReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LossReport { topic, partition, loss } = self;
        let (records, first, last) = (counted(loss.records(), "record"), loss.offsets.start(), loss.offsets.end());
        write!(
            f,
            "the topic {topic:?} has lost records that it had acknowledged: partition {partition} lacks at least \
             {records}, at offsets {first} to {last}. The topic was deleted and recreated, or a broker without them \
             became the leader (unclean.leader.election.enable). "
        )?;
        let utc = |time: SystemTime| format!("{:.0}", jiff::Timestamp::try_from(time).unwrap_or_default());
        let selection = match loss.committed_since {
            Some(since) => {
                write!(f, "Their rows committed at or after {}. ", utc(since))?;
                format!("--since {}", utc(since.checked_sub(TRANSACTION_ALLOWANCE).unwrap_or(since)))
            }
            None => {
                write!(f, "Their rows may be of any age. ")?;
                "--all".to_owned()
            }
        };
        write!(f, "To publish those that are still in the table again, run `walpost replay {selection}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn a_reused_offset_reveals_a_loss_and_bounds_the_commit_times_of_its_rows() {
        for reused in [99, 100, 500, 9_000, 9_999] {
            let mut watch = LossWatch::default();
            let mut acknowledge = |offset: u64, seconds| {
                watch.on_acknowledgement(TopicIndex(1), 2, offset.cast_signed(), Some(at(seconds)))
            };
            assert!((100..10_000).all(|offset| acknowledge(offset, offset).is_none()));
            let loss = acknowledge(reused, 10_000).expect("a loss");
            assert_eq!((loss.records(), loss.committed_since.is_some()), (10_000 - reused, reused >= 100));
            assert!(loss.committed_since <= Some(at(reused)), "{loss:?}");
            assert!(reused < 9_999 || loss.committed_since == Some(at(reused)), "a recent loss is bounded closely");
            assert_eq!(acknowledge(reused + 1, 10_001), None);
        }
    }

    #[test]
    fn the_report_names_the_command_that_publishes_the_rows_again() {
        let report = |committed_since| {
            LossReport { topic: "t".into(), partition: 0, loss: Loss { offsets: 5..=9, committed_since } }.to_string()
        };
        assert!(report(Some(at(3_600))).ends_with("`walpost replay --since 1970-01-01T00:59:00Z`"));
        assert!(report(None).ends_with("`walpost replay --all`"));
    }
}

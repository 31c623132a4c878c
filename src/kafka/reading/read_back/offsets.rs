//! Looks up the offset ranges of partitions, with one metadata request for all topics and up to two offset requests to
//! each leader. A partition that never had a record needs only one.

use std::collections::HashMap;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::metadata::MetadataTopic;

use super::TailRequest;
use crate::kafka::metadata::topics_by_name;
use crate::kafka::reading::consumer::{Consumer, positions};
use crate::kafka::refusal::{TopicProblem, is_missing};

/// The maximum number of partitions in one offset request, because librdkafka searches the whole list for each of them.
const PARTITIONS_PER_REQUEST: usize = 500;
/// The pause before a leader that was not ready is asked again.
const LEADER_PAUSE: Duration = Duration::from_millis(100);

/// The offset range of each requested partition of a topic that exists, or `None` if the partition has no leader.
pub(crate) type OffsetRanges = Result<Vec<(i32, Option<Range<i64>>)>, TopicProblem>;

/// A topic and the number of a partition.
type Partition<'a> = (&'a str, i32);

/// One offset, or the reason why it is unavailable, for each topic and partition.
type PartitionOffsets<'a> = HashMap<Partition<'a>, Result<i64, TopicProblem>>;

/// Returns one result for each request.
pub(crate) fn ranges(consumer: &Consumer, requests: &[TailRequest], until: Instant) -> Vec<OffsetRanges> {
    let only = if let [request] = requests { Some(&*request.topic) } else { None };
    let metadata = match consumer.fetch_metadata(only, until - Instant::now()) {
        Ok(metadata) => metadata,
        Err(error) => return vec![Err(error.into()); requests.len()],
    };
    let topics = topics_by_name(&metadata);
    let existing = Vec::from_iter(requests.iter().map(|request| match topics.get(&*request.topic) {
        Some(topic) => existing_partitions(topic, &request.partitions),
        None if only.is_some() => Ok(Vec::new()),
        // The list of all topics also omits those that the principal may not see.
        None => Err(Code::UnknownTopic.into()),
    }));
    let with_leader = existing.iter().flatten().flatten().filter(|(_, has_leader)| *has_leader);
    let mut partitions = Vec::from_iter(with_leader.map(|(partition, _)| *partition));
    let ends = fetch(consumer, &partitions, Offset::End, until);
    partitions.retain(|partition| ends[partition] != Ok(0));
    let starts = fetch(consumer, &partitions, Offset::Beginning, until);
    let range = |(partition @ (_, number), _)| {
        let Some(end) = ends.get(&partition).cloned().transpose()? else { return Ok((number, None)) };
        Ok((number, Some(starts.get(&partition).cloned().unwrap_or(Ok(0))?..end)))
    };
    existing.into_iter().map(|partitions| partitions?.into_iter().map(range).collect()).collect()
}

/// Returns an entry for each of the partitions. If `which` is a time after the last record, the offset is `i64::MAX`.
pub(crate) fn fetch<'a>(
    consumer: &Consumer,
    partitions: &[Partition<'a>],
    which: Offset,
    until: Instant,
) -> PartitionOffsets<'a> {
    let mut offsets = HashMap::new();
    for chunk in partitions.chunks(PARTITIONS_PER_REQUEST) {
        let list = positions(chunk.iter().map(|&(topic, partition)| (topic, partition, which)));
        let response = list.and_then(|list| consumer.offsets_for_times(list, until - Instant::now()));
        let offset = |topic, partition| {
            let element = response.as_ref().map_err(Clone::clone)?.find_partition(topic, partition);
            match element.map(|element| element.error().map(|()| element.offset())).transpose()? {
                Some(Offset::Offset(offset)) => Ok(offset),
                Some(Offset::End) if which != Offset::End => Ok(i64::MAX),
                _ => Err(TopicProblem::new(Code::NoOffset, "a partition reports no offset")),
            }
        };
        offsets.extend(chunk.iter().map(|&(topic, partition)| ((topic, partition), offset(topic, partition))));
    }
    offsets
}

/// Does the same, and waits for leaders that are not ready. One such partition fails the request for all others, which
/// happens for a moment whenever a topic is created or a leader changes.
pub(crate) fn fetch_when_ready<'a>(
    consumer: &Consumer,
    partitions: &[Partition<'a>],
    which: Offset,
    until: Instant,
) -> PartitionOffsets<'a> {
    loop {
        let offsets = fetch(consumer, partitions, which, until);
        let mut problems = offsets.values().filter_map(|offset| offset.as_ref().err());
        let may_pass = problems.any(|problem| is_leader_unready(problem.code));
        if !may_pass || Instant::now() + 2 * LEADER_PAUSE >= until {
            return offsets;
        }
        thread::sleep(LEADER_PAUSE);
    }
}

fn is_leader_unready(code: Code) -> bool {
    matches!(code, Code::NotLeaderForPartition | Code::LeaderNotAvailable | Code::OffsetNotAvailable)
}

/// Also returns whether each of them has a leader.
fn existing_partitions<'a>(
    topic: &'a MetadataTopic,
    requested: &[u32],
) -> Result<Vec<(Partition<'a>, bool)>, TopicProblem> {
    if let Some(code) = topic.error().map(Code::from) {
        return if is_missing(code) { Ok(Vec::new()) } else { Err(code.into()) };
    }
    let existing = topic.partitions().iter().filter(|partition| requested.contains(&partition.id().cast_unsigned()));
    Ok(existing.map(|partition| ((topic.name(), partition.id()), partition.leader() >= 0)).collect())
}

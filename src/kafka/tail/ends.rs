//! Where the logs of partitions begin and end: one question for all topics that are read together, and up to two to each
//! leader. A partition without a record needs no second one.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::metadata::{Metadata, MetadataTopic};
use rdkafka::topic_partition_list::Offset;

use crate::kafka::tail::client::{Client, Place, Reading, Trouble};

const BETWEEN_LOOKS: Duration = Duration::from_millis(50);
/// librdkafka looks each partition up in the list of all that are asked for at once.
const OFFSETS_AT_ONCE: usize = 500;

/// A partition that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    pub partition: i32,
    /// The log's start.
    pub low: i64,
    /// One past the last offset.
    pub high: i64,
}

impl Client {
    /// For each topic, of those of its partitions that are there; none where it is missing. A topic that is asked for alone
    /// is looked at until every partition has a leader that answers.
    pub(super) fn ends(&self, reading: &Reading<'_>) -> Vec<Result<Vec<End>, Trouble>> {
        loop {
            let looked = self.look(reading);
            let [Err(Trouble::Passing(trouble))] = looked.as_slice() else { return looked };
            if reading.stopping.load(Ordering::Relaxed) {
                return vec![Err(Trouble::Ended)];
            }
            if reading.left() <= BETWEEN_LOOKS {
                return vec![Err(self.silent(trouble))];
            }
            thread::sleep(BETWEEN_LOOKS);
        }
    }

    fn look(&self, reading: &Reading<'_>) -> Vec<Result<Vec<End>, Trouble>> {
        let there = self.partitions(reading);
        let places = there.iter().enumerate().flat_map(|(index, there)| {
            there.iter().flatten().map(move |partition| (index, *partition)).collect::<Vec<Place>>()
        });
        let highs = self.offsets(reading, &Vec::from_iter(places), Offset::End);
        let filled = highs.iter().filter(|(_, high)| !matches!(high, Ok(0))).map(|(place, _)| *place);
        let lows = self.offsets(reading, &Vec::from_iter(filled), Offset::Beginning);
        let told = |offsets: &HashMap<Place, Result<i64, Trouble>>, place| {
            let silent = || Err(Trouble::Passing("a partition tells no offset".to_owned()));
            offsets.get(&place).cloned().unwrap_or_else(silent)
        };
        let end = |index, partition| match told(&highs, (index, partition))? {
            0 => Ok(End { partition, low: 0, high: 0 }),
            high => Ok(End { partition, low: told(&lows, (index, partition))?, high }),
        };
        let ends = |(index, there): (usize, Result<Vec<i32>, Trouble>)| {
            there?.into_iter().map(|partition| end(index, partition)).collect()
        };
        there.into_iter().enumerate().map(ends).collect()
    }

    /// For each topic, those of the partitions that it has, each with a leader.
    fn partitions(&self, reading: &Reading<'_>) -> Vec<Result<Vec<i32>, Trouble>> {
        let alone = match reading.questions {
            [question] => Some(&*question.topic),
            _ => None,
        };
        let metadata: Result<Metadata, KafkaError> = self.consumer.fetch_metadata(alone, reading.left());
        let metadata = match metadata {
            Ok(metadata) => metadata,
            Err(error) => return reading.questions.iter().map(|_| Err(trouble(&error))).collect(),
        };
        let topics: HashMap<&str, &MetadataTopic> =
            metadata.topics().iter().map(|topic| (topic.name(), topic)).collect();
        let there = |question: &super::Question| match topics.get(&*question.topic) {
            Some(found) => led(found, &question.partitions),
            None if alone.is_some() => Ok(Vec::new()),
            // A list of all topics lacks those that may not be read, too.
            None => Err(Trouble::Passing("not in the metadata".to_owned())),
        };
        reading.questions.iter().map(there).collect()
    }

    fn offsets(&self, reading: &Reading<'_>, asked: &[Place], offset: Offset) -> HashMap<Place, Result<i64, Trouble>> {
        let mut offsets = HashMap::new();
        for some in asked.chunks(OFFSETS_AT_ONCE) {
            let list = reading.list(some.iter().map(|place| (*place, offset)));
            match list.and_then(|list| self.consumer.offsets_for_times(list, reading.left())) {
                Ok(told) => {
                    for element in told.elements() {
                        let Some(index) = reading.index_of(element.topic().as_bytes()) else { continue };
                        let told = match (element.error(), element.offset()) {
                            (Err(error), _) => Err(trouble(&error)),
                            (Ok(()), Offset::Offset(offset)) => Ok(offset),
                            (Ok(()), _) => continue,
                        };
                        offsets.insert((index, element.partition()), told);
                    }
                }
                Err(error) => offsets.extend(some.iter().map(|place| (*place, Err(trouble(&error))))),
            }
        }
        offsets
    }
}

fn led(topic: &MetadataTopic, partitions: &[u32]) -> Result<Vec<i32>, Trouble> {
    match topic.error().map(Code::from) {
        None => {}
        Some(Code::UnknownTopicOrPartition | Code::UnknownTopic) => return Ok(Vec::new()),
        Some(code @ Code::TopicAuthorizationFailed) => return Err(Trouble::NotAllowed(code)),
        Some(code) => return Err(Trouble::Passing(code.to_string())),
    }
    let wanted = |id: i32| u32::try_from(id).is_ok_and(|id| partitions.contains(&id));
    let mut there = Vec::new();
    for partition in topic.partitions().iter().filter(|partition| wanted(partition.id())) {
        if partition.leader() < 0 {
            return Err(Trouble::Passing(format!("partition {} has no leader", partition.id())));
        }
        there.push(partition.id());
    }
    Ok(there)
}

/// A topic that is unknown here is looked up again, and found missing then; a broker that is away may be back.
fn trouble(error: &KafkaError) -> Trouble {
    match error.rdkafka_error_code() {
        Some(code @ Code::TopicAuthorizationFailed) => Trouble::NotAllowed(code),
        Some(code) => Trouble::Passing(code.to_string()),
        None => Trouble::Passing(error.to_string()),
    }
}

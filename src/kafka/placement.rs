//! Where the keys of a topic lie now: the last few of each partition. For `doctor`, which compares that with where walpost would put them.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use rdkafka::config::FromClientConfigAndContext as _;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::message::Message as _;
use rdkafka::{Offset, TopicPartitionList};

use crate::config::Config;
use crate::kafka::properties;
use crate::kafka::reader::Quiet;

const KEYS_A_PARTITION: i64 = 20;
/// More of them tell no more.
const PARTITIONS_MAX: u32 = 32;
const READ_WITHIN: Duration = Duration::from_secs(5);

/// Keys with the partition that they lie in, each once; those without a key are passed over. Blocks for at most five seconds, and then
/// returns what has come.
pub fn keys(config: &Config, topic: &str, partitions: u32) -> Result<Vec<(u32, Vec<u8>)>, String> {
    let said = |error: KafkaError| error.to_string();
    let consumer = BaseConsumer::from_config_and_context(&properties::tail(config), Quiet).map_err(said)?;
    let partitions = partitions.min(PARTITIONS_MAX);
    let mut wanted = TopicPartitionList::new();
    for partition in 0..partitions {
        let from = Offset::OffsetTail(KEYS_A_PARTITION);
        wanted.add_partition_offset(topic, i32::try_from(partition).unwrap_or(i32::MAX), from).map_err(said)?;
    }
    consumer.assign(&wanted).map_err(said)?;
    let until = Instant::now() + READ_WITHIN;
    let (mut found, mut ended) = (HashSet::new(), HashSet::new());
    while ended.len() < partitions as usize && Instant::now() < until {
        match consumer.poll(Duration::from_millis(100)) {
            None => {}
            Some(Ok(message)) => {
                let partition = u32::try_from(message.partition()).unwrap_or(u32::MAX);
                found.extend(message.key().filter(|key| !key.is_empty()).map(|key| (partition, key.to_vec())));
            }
            Some(Err(KafkaError::PartitionEOF(partition))) => _ = ended.insert(partition),
            Some(Err(error)) => return Err(said(error)),
        }
    }
    Ok(found.into_iter().collect())
}

//! The topics of one measurement, and the records that arrive in them. Creating hundreds of replicated partitions is
//! slow, so consecutive measurements reuse the topics and delete only their records.

use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};

use super::cluster::Cluster;
use super::meter::now_s;
use super::spec::Spec;
use kit::{block_on, seconds, wait_for, wait_some};

type Admin = AdminClient<DefaultClientContext>;

pub struct Topics {
    config: ClientConfig,
    client: BaseConsumer,
    /// Each partition, with the offset at which the records of this measurement begin.
    starts: TopicPartitionList,
    emptied_ms: i64,
}

impl Topics {
    /// Makes the measurement's topics the only ones in the cluster, and empties them. The brokers give each record the
    /// time of its append.
    pub fn empty(cluster: &Cluster, spec: &Spec) -> Topics {
        let config = cluster.client_config();
        let admin: Admin = config.create().expect("an admin client");
        let created = replace_topics(&admin, spec, cluster.pids().len() as i32);
        let mut starts = TopicPartitionList::new();
        for topic in spec.topic_names() {
            starts.add_partition_range(&topic, 0, spec.partitions() - 1);
        }
        let client = config.create().expect("a consumer");
        let mut topics = Topics { config, client, starts, emptied_ms: (now_s() * 1000.0) as i64 };
        topics.open_files(&created, spec.partitions());
        topics.starts = topics.offsets(Offset::End);
        wait_for(seconds(120), "the old records to be deleted", || {
            let deleted = block_on(admin.delete_records(&topics.starts, &options()));
            deleted.is_ok_and(|deleted| deleted.elements().iter().all(|partition| partition.error().is_ok()))
        });
        topics
    }

    /// Writes enough to each new partition that its replicas open their index files. Otherwise the first peer would pay
    /// for that.
    fn open_files(&self, topics: &[String], partitions: i32) {
        if topics.is_empty() {
            return;
        }
        let producer: BaseProducer = self.config.create().expect("a producer");
        for _ in 0..2 {
            for (topic, partition) in topics.iter().flat_map(|topic| (0..partitions).map(move |index| (topic, index))) {
                let record = BaseRecord::<(), _>::to(topic).partition(partition).payload(&[0; 5000]);
                producer.send(record).map_err(|(error, _)| error).expect("free space in the producer's queue");
            }
            producer.flush(seconds(300)).expect("the new partitions accept records");
        }
    }

    /// Returns the number of records that have arrived.
    pub fn delivered(&self) -> u64 {
        records_between(&self.starts, &self.offsets(Offset::End))
    }

    /// Returns when the brokers appended the first and the last record, in seconds since 1970. It searches the brokers'
    /// time indexes, because fetching from every partition would take too long.
    pub fn append_times(&self) -> (f64, f64) {
        let ends = self.offsets(Offset::End);
        let total = records_between(&self.starts, &ends);
        let earliest_with = |records: u64| {
            let (mut low, mut high) = (self.emptied_ms, (now_s() * 1000.0) as i64);
            while low < high {
                let middle = (low + high) / 2;
                let later = records_between(&self.offsets(Offset::Offset(middle + 1)), &ends);
                if total - later >= records { high = middle } else { low = middle + 1 }
            }
            low as f64 / 1000.0
        };
        (earliest_with(1), earliest_with(total))
    }

    /// Passes the value and the append time, in milliseconds since 1970, of every record to `visit`.
    pub fn scan(&self, mut visit: impl FnMut(&[u8], i64)) {
        let mut config = self.config.clone();
        config.set("group.id", "bench").set("enable.auto.commit", "false").set("fetch.wait.max.ms", "50");
        let consumer: BaseConsumer = config.create().expect("a consumer");
        let records = self.delivered();
        consumer.assign(&self.starts).expect("an assignment");
        for _ in 0..records {
            let next = || consumer.poll(Duration::from_millis(200))?.ok();
            let record = wait_some(seconds(60), "a record that was appended", next);
            visit(record.payload().unwrap_or_default(), record.timestamp().to_millis().expect("an append time"));
        }
    }

    /// Returns each partition's end, or its first offset at or after a time. If no record is that late, the partition's
    /// offset is `Offset::End`.
    fn offsets(&self, time: Offset) -> TopicPartitionList {
        wait_some(seconds(120), "the offsets of all partitions", || {
            let mut request = self.starts.clone();
            request.set_all_offsets(time).expect("a valid time");
            let answer = self.client.offsets_for_times(request, seconds(10)).ok()?;
            let is_complete = answer.elements().iter().all(|partition| {
                partition.error().is_ok() && (time != Offset::End || matches!(partition.offset(), Offset::Offset(_)))
            });
            is_complete.then_some(answer)
        })
    }
}

/// Both lists must have the same partitions in the same order.
fn records_between(from: &TopicPartitionList, to: &TopicPartitionList) -> u64 {
    let counts = from.elements().into_iter().zip(to.elements()).map(|(from, to)| match (from.offset(), to.offset()) {
        (Offset::Offset(from), Offset::Offset(to)) => (to - from).max(0) as u64,
        _ => 0,
    });
    counts.sum()
}

/// Deletes the topics that the measurement does not use, and returns the names of those that it had to create.
fn replace_topics(admin: &Admin, spec: &Spec, replicas: i32) -> Vec<String> {
    let (wanted, existing) = (spec.topic_names(), topic_names(admin));
    let unused: Vec<&str> = existing.iter().filter(|name| !wanted.contains(name)).map(String::as_str).collect();
    if !unused.is_empty() {
        let results = block_on(admin.delete_topics(&unused, &options())).expect("an answer from Kafka");
        assert!(results.iter().all(Result::is_ok), "could not delete the old topics: {results:?}");
    }
    let missing: Vec<String> = wanted.iter().filter(|name| !existing.contains(name)).cloned().collect();
    if !missing.is_empty() {
        let new_topic = |name| {
            NewTopic::new(name, spec.partitions(), TopicReplication::Fixed(replicas))
                .set("message.timestamp.type", "LogAppendTime")
        };
        let topics: Vec<NewTopic<'_>> = missing.iter().map(String::as_str).map(new_topic).collect();
        let results = block_on(admin.create_topics(&topics, &options())).expect("an answer from Kafka");
        assert!(results.iter().all(Result::is_ok), "could not create the topics: {results:?}");
    }
    wait_for(seconds(120), "the brokers to list the measurement's topics", || {
        let listed = topic_names(admin);
        listed.len() == wanted.len() && listed.iter().all(|name| wanted.contains(name))
    });
    missing
}

/// Omits Kafka's internal topics.
fn topic_names(admin: &Admin) -> Vec<String> {
    let metadata =
        wait_some(seconds(120), "the list of topics", || admin.inner().fetch_metadata(None, seconds(20)).ok());
    metadata.topics().iter().map(|topic| topic.name().to_owned()).filter(|name| !name.starts_with("__")).collect()
}

fn options() -> AdminOptions {
    AdminOptions::new().operation_timeout(Some(seconds(60))).request_timeout(Some(seconds(60)))
}

//! Reads Kafka topics with two clients: librdkafka's consumer, which is fast and reports every field, and Kafka's own
//! Java console consumer, which shares no code with walpost.

use std::collections::HashMap;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{Headers, Message};
use rdkafka::{Offset, TopicPartitionList};

use super::kafka::Kafka;
use super::wait::{seconds, wait_some};

/// A record that a consumer has read from Kafka.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ConsumedRecord {
    /// The topic, which is empty if the record was read with the console consumer.
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The timestamp in milliseconds, or -1 if the record was read with the console consumer.
    pub timestamp: i64,
}

impl ConsumedRecord {
    /// Returns a header's value as text, or `None` if it is absent or null.
    pub fn header(&self, name: &str) -> Option<String> {
        let (_, value) = self.headers.iter().find(|(header, _)| header == name)?;
        Some(String::from_utf8_lossy(value.as_deref()?).into_owned())
    }
}

impl Kafka {
    /// Returns all records that these topics currently hold, grouped by partition and in offset order.
    pub fn read(&self, topics: &[&str]) -> Vec<ConsumedRecord> {
        let mut all = Vec::new();
        self.scan(topics, |seen| all.push(seen));
        all.sort_by(|a, b| (&a.topic, a.partition, a.offset).cmp(&(&b.topic, b.partition, b.offset)));
        all
    }

    /// Calls `show` for each record that these topics currently hold, in offset order within each partition, without
    /// storing it. A topic that does not exist has no records.
    pub fn scan(&self, topics: &[&str], show: impl FnMut(ConsumedRecord)) {
        self.with_consumer(|consumer| self.scan_with(consumer, topics, show));
    }

    fn scan_with(&self, consumer: &BaseConsumer, topics: &[&str], mut show: impl FnMut(ConsumedRecord)) {
        let mut ends: HashMap<(String, i32), i64> = HashMap::new();
        let mut assignment = TopicPartitionList::new();
        for topic in topics {
            for partition in 0..partitions(self, consumer, topic) {
                let (low, high) = watermarks(self, consumer, topic, partition);
                if high > low {
                    assignment.add_partition_offset(topic, partition, Offset::Offset(low)).expect("an offset");
                    ends.insert(((*topic).to_owned(), partition), high);
                }
            }
        }
        consumer.assign(&assignment).expect("an assignment");
        while !ends.is_empty() {
            // The consumer reconnects by itself, to an unavailable broker as well as to one that was fenced.
            let transient = [RDKafkaErrorCode::BrokerTransportFailure, RDKafkaErrorCode::AllBrokersDown];
            let is_transient =
                |error: &KafkaError| error.rdkafka_error_code().is_some_and(|code| transient.contains(&code));
            let message = wait_some(seconds(30), "the records up to the end offsets", || {
                consumer.poll(seconds(1)).filter(|polled| !polled.as_ref().err().is_some_and(is_transient))
            });
            let message = message.expect("a record");
            let place = (message.topic().to_owned(), message.partition());
            // Records that arrived after the end offsets were fetched are ignored.
            let Some(&end) = ends.get(&place) else { continue };
            if message.offset() < end {
                show(seen(&message));
            }
            if message.offset() + 1 >= end {
                ends.remove(&place);
            }
        }
    }

    /// The number of records in these topics.
    pub fn count(&self, topics: &[&str]) -> u64 {
        self.with_consumer(|consumer| {
            let of_partition = |topic: &str, partition| {
                let (low, high) = watermarks(self, consumer, topic, partition);
                (high - low) as u64
            };
            topics.iter().flat_map(|topic| (0..partitions(self, consumer, topic)).map(|p| of_partition(topic, p))).sum()
        })
    }

    pub fn partition_count(&self, topic: &str) -> i32 {
        self.with_consumer(|consumer| partitions(self, consumer, topic))
    }

    /// Reads `count` records of these topics with Kafka's own console consumer, which reports neither topic nor
    /// timestamp.
    pub fn read_with_second_client(&self, topics: &[&str], count: usize) -> Vec<ConsumedRecord> {
        // No test's key, value or header contains these separators.
        const FIELD: &str = "\u{1}\u{2}";
        const HEADER: &str = "\u{1}\u{3}";
        const RECORD: &str = "\u{1}\u{4}\n";
        const NULL: &str = "\u{1}\u{5}";
        let pattern: Vec<String> = topics.iter().map(|topic| topic.replace('.', "[.]")).collect();
        let mut command = self.tool("256m");
        command.arg("org.apache.kafka.tools.consumer.ConsoleConsumer");
        command.args(["--bootstrap-server", &self.bootstrap(), "--from-beginning", "--timeout-ms", "60000"]);
        command.args(["--include", &pattern.join("|"), "--max-messages", &count.to_string()]);
        for print in ["partition", "offset", "headers", "key", "value"] {
            command.args(["--formatter-property", &format!("print.{print}=true")]);
        }
        command.args(["--formatter-property", &format!("key.separator={FIELD}")]);
        command.args(["--formatter-property", &format!("headers.separator={HEADER}")]);
        command.args(["--formatter-property", &format!("line.separator={RECORD}")]);
        command.args(["--formatter-property", &format!("null.literal={NULL}")]);
        let output = command.output().expect("java");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "Kafka's console consumer failed: {errors}");
        let text = String::from_utf8(output.stdout).expect("UTF-8, which is all that the tests write");
        let bytes = |text: &str| (text != NULL).then(|| text.as_bytes().to_vec());
        let record = |line: &str| {
            let fields: Vec<&str> = line.split(FIELD).collect();
            let &[partition, offset, headers, key, value] = fields.as_slice() else {
                panic!("not five fields: {line:?}")
            };
            let number = |field: &str, name: &str| {
                let digits = field.strip_prefix(name).unwrap_or_else(|| panic!("no {name} in {line:?}"));
                digits.parse::<i64>().unwrap_or_else(|_| panic!("no number in {field:?}"))
            };
            let headers = headers.split(HEADER).filter(|&header| header != "NO_HEADERS").map(|header| {
                let (name, value) = header.split_once(':').unwrap_or_else(|| panic!("no header in {header:?}"));
                (name.to_owned(), bytes(value))
            });
            ConsumedRecord {
                topic: String::new(),
                partition: number(partition, "Partition:") as i32,
                offset: number(offset, "Offset:"),
                headers: headers.collect(),
                key: bytes(key),
                value: bytes(value),
                timestamp: -1,
            }
        };
        let records: Vec<ConsumedRecord> = text.split_terminator(RECORD).map(record).collect();
        assert_eq!(records.len(), count, "records that the console consumer got; it says: {errors}");
        records
    }
}

fn partitions(kafka: &Kafka, consumer: &BaseConsumer, topic: &str) -> i32 {
    let metadata = ask(kafka, consumer, "a topic's metadata", |client| client.fetch_metadata(Some(topic), seconds(5)));
    metadata.topics().iter().map(|topic| topic.partitions().len() as i32).sum()
}

/// Returns the low and high watermarks of a partition.
fn watermarks(kafka: &Kafka, consumer: &BaseConsumer, topic: &str, partition: i32) -> (i64, i64) {
    ask(kafka, consumer, "a partition's leader", |client| client.fetch_watermarks(topic, partition, seconds(5)))
}

/// Repeats a request until it is answered. A new partition has no leader for a moment, and a broker that was frozen may
/// not answer until it has registered again.
fn ask<T>(kafka: &Kafka, consumer: &BaseConsumer, what: &str, request: impl Fn(&BaseConsumer) -> KafkaResult<T>) -> T {
    // A client that has seen a partition without a leader can keep that answer for minutes, so each retry uses a new
    // one.
    let retry = || request(&kafka.client_config().create().expect("a consumer")).ok();
    request(consumer).unwrap_or_else(|_| wait_some(seconds(120), what, retry))
}

fn seen(message: &impl Message) -> ConsumedRecord {
    let headers = message.headers().map(|headers| {
        headers.iter().map(|header| (header.key.to_owned(), header.value.map(<[u8]>::to_vec))).collect()
    });
    ConsumedRecord {
        topic: message.topic().to_owned(),
        partition: message.partition(),
        offset: message.offset(),
        key: message.key().map(<[u8]>::to_vec),
        value: message.payload().map(<[u8]>::to_vec),
        headers: headers.unwrap_or_default(),
        timestamp: message.timestamp().to_millis().unwrap_or(-1),
    }
}

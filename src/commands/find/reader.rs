//! Reads records from the relay's Kafka cluster, within the limit of one search, and says why some may be missing. Every
//! function blocks.

use std::time::Duration;

use super::event::{ASK_CONSUMERS, RelayFacts};
use crate::commands::progress::SteadyCounter;
use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::kafka::reading::scanner::ScanFailure;
use crate::kafka::reading::search::{Coverage, SearchRange, TopicSearch};

/// The reasons why no record can be read.
pub(super) enum NoKafka {
    Unavailable(Diagnosis),
    OtherCluster(Diagnosis),
}

impl NoKafka {
    pub(super) fn diagnosis(&self) -> &Diagnosis {
        let (NoKafka::Unavailable(why) | NoKafka::OtherCluster(why)) = self;
        why
    }
}

pub(super) fn connect(settings: &Settings, relay: &RelayFacts, within: Duration) -> Result<TopicSearch, NoKafka> {
    let kafka = TopicSearch::connect(settings, within).map_err(|error| {
        let reason = format!("Kafka could not be read: {error}");
        NoKafka::Unavailable(Diagnosis::new(reason, "check the connection with `walpost doctor`"))
    })?;
    match relay.kafka_cluster_id.as_ref().zip(kafka.cluster_id()) {
        Some((relays, own)) if *relays != own => Err(NoKafka::OtherCluster(Diagnosis::new(
            format!("the relay publishes to Kafka cluster {relays}, but these brokers belong to {own}"),
            "pass the relay's brokers",
        ))),
        _ => Ok(kafka),
    }
}

pub(super) struct RecordReader<'a> {
    pub kafka: &'a TopicSearch,
    pub progress: SteadyCounter,
    max_records: u64,
}

impl<'a> RecordReader<'a> {
    pub(super) fn new(kafka: &'a TopicSearch, max_records: u64) -> RecordReader<'a> {
        RecordReader { kafka, progress: SteadyCounter::new("records searched"), max_records }
    }

    pub(super) fn records_left(&self) -> u64 {
        self.max_records.saturating_sub(self.progress.position())
    }

    /// Passes each record of a range to `visit`, until that returns false.
    pub(super) fn read(
        &self,
        range: &SearchRange<'_>,
        mut visit: impl FnMut(&ConsumedRecord) -> bool,
    ) -> Result<Coverage, ScanFailure> {
        self.kafka.read(range, |record| {
            self.progress.count_one();
            let is_dead_letter = record.headers.iter().any(|(name, _)| name.starts_with("dead_letter."));
            is_dead_letter || visit(&record)
        })
    }

    /// Reads the oldest records of a period in all partitions of a topic.
    pub(super) fn read_topic(
        &self,
        topic: &str,
        period: std::ops::Range<i64>,
        mut visit: impl FnMut(&ConsumedRecord),
    ) -> Result<Coverage, ScanFailure> {
        let partitions = (0..self.kafka.partitions(topic)?.cast_signed()).collect();
        let range = SearchRange { topic, partitions, period, max_records: self.records_left(), prefers_newest: false };
        self.read(&range, |record| {
            visit(record);
            true
        })
    }

    /// Returns the reason why a record from this time on may exist although it was not read.
    pub(super) fn doubt(
        &self,
        topic: &str,
        result: &Result<Coverage, ScanFailure>,
        since_ms: i64,
    ) -> Option<Diagnosis> {
        let (reason, remedy) = match result {
            Err(ScanFailure::Denied) => (
                format!("an ACL does not allow reading the topic {topic}"),
                "grant this principal Read and Describe on the topic, or log in as a consumer",
            ),
            Err(error) => (format!("the topic {topic} could not be read: {error}"), "run this command again"),
            Ok(Coverage { is_limited: true, .. }) => (
                format!("the limit of {} records did not allow reading enough of the topic {topic}", self.max_records),
                "narrow the search with --since and --until, or raise --max-records",
            ),
            Ok(Coverage { retained_from: Some(from), .. }) if since_ms < *from => {
                (format!("Kafka's retention has deleted older records of the topic {topic}"), ASK_CONSUMERS)
            }
            Ok(Coverage { has_holes: true, .. }) => {
                (format!("some offsets of the topic {topic} have no record, so it may be compacted"), ASK_CONSUMERS)
            }
            Ok(_) => return None,
        };
        Some(Diagnosis::new(reason, remedy))
    }
}

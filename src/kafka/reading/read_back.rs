//! Reads the ends of partitions, so that a session can skip rows that an earlier one delivered but did not confirm.
//!
//! Each partition is read backwards in growing chunks, until walpost's oldest record in a chunk is below the confirmed
//! LSN. LSNs in a partition need not ascend: a failover or a restore starts another history, and a frozen process may
//! append old records late. Reading then stops too early, and the [`PartitionTailHashes`] lacks a record, or too late,
//! which only costs time. **The worst case is a duplicate, never a lost row**: a tail contains only what was read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};

use crate::config::Settings;
use crate::kafka::cluster::KnownCluster;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::mailbox::Mailbox;
use crate::kafka::properties;
use crate::kafka::reading::consumer::{Consumer, connecting_consumer};
use crate::kafka::worker::{self, RequestReceiver, WorkerHandle};
use crate::units::Lsn;

mod backwards;
pub(crate) mod events;
mod identity;
pub(super) mod offsets;
mod scan;
#[cfg(test)]
mod scripted_tests;
mod tail;

pub use identity::{IdentityHeaders, RecordIdentity};
pub use tail::{CommitTime, FoundRecord, PartitionTailHashes, TailTruncation};

/// The idle time after which the consumer is closed. A session requests its tails in its first seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A new consumer gets this long to reach a broker before [`READ_TIMEOUT`] begins.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The read-back of a topic ends if the brokers send nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimums of the limits on a read-back. The limits are otherwise twice the window, because one partition may hold
/// the whole window and its retries. The minimums keep a small window from ending the search among the records of other
/// producers.
const RECORDS_MIN: u64 = 10_000;
const BYTES_MIN: u64 = 64 << 20;

/// Why a topic could not be read back. This only causes a warning, because the worst result is a duplicate.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TailError {
    #[error("records cannot be identified: headers.token is disabled")]
    NoToken,
    #[error("{0}")]
    OtherCluster(String),
    #[error(
        "reading the topic {topic:?} is not allowed ({code}): grant walpost's principal READ and DESCRIBE on it \
         (no ACL on a consumer group is needed)"
    )]
    NotAllowed { topic: Arc<str>, code: RDKafkaErrorCode },
    #[error("the topic {topic:?} could not be read within {} s: {reason}", within.as_secs())]
    NoAnswer { topic: Arc<str>, within: Duration, reason: String },
    #[error("could not create the Kafka consumer: {0}; see kafka.properties")]
    Client(KafkaError),
}

/// A tail for each requested partition; an empty one if the partition does not exist.
pub type TailResult = Result<Vec<(u32, PartitionTailHashes)>, TailError>;

/// A request to read the ends of some partitions of a topic, back to the confirmed position.
pub struct TailRequest {
    pub topic: Arc<str>,
    pub partitions: Vec<u32>,
    /// The rows that committed before this position are not sought.
    pub confirmed: Lsn,
    /// The earliest timestamp that the records are expected to have. The search ends among older records of other
    /// producers.
    pub since_ms: Option<i64>,
    /// The response carries the same id.
    pub id: u64,
}

/// The response to a [`TailRequest`].
#[derive(Debug)]
pub struct TailResponse {
    pub topic: Arc<str>,
    pub id: u64,
    pub tails: TailResult,
}

/// The limits on how much one read-back may read.
#[derive(Clone, Copy, Debug)]
struct TailLimits {
    /// The limit for each partition.
    records: u64,
    /// The limit for all partitions. A record counts as at least 256 bytes, so the tails take less than a sixth of
    /// this.
    bytes: u64,
    within: Duration,
}

/// The worker that responds to [`TailRequest`]s through the mailbox.
pub type TailReader = WorkerHandle<TailRequest>;

impl TailReader {
    pub fn start(settings: &Settings, cluster: Arc<KnownCluster>, mailbox: Arc<Mailbox>) -> KafkaResult<TailReader> {
        let twice = |window: usize| (window as u64).saturating_mul(2);
        let records = twice(settings.window.messages).max(RECORDS_MIN);
        let bytes = twice(settings.window.bytes).max(BYTES_MIN);
        TailReader::start_with(settings, cluster, mailbox, TailLimits { records, bytes, within: READ_TIMEOUT })
    }

    fn start_with(
        settings: &Settings,
        cluster: Arc<KnownCluster>,
        mailbox: Arc<Mailbox>,
        limits: TailLimits,
    ) -> KafkaResult<TailReader> {
        let client_config = properties::tail(settings);
        let headers = IdentityHeaders::of(&settings.headers);
        client_config.create_native_config()?;
        let credentials = Credentials::of(settings)?;
        WorkerHandle::spawn("kafka-tails", move |requests| {
            TailWorker {
                requests,
                settings: client_config,
                credentials,
                cluster,
                headers,
                limits,
                mailbox,
                consumer: None,
            }
            .serve();
        })
    }
}

/// The state of the thread behind a [`TailReader`].
struct TailWorker {
    requests: RequestReceiver<TailRequest>,
    settings: ClientConfig,
    credentials: Arc<Credentials>,
    cluster: Arc<KnownCluster>,
    headers: Option<IdentityHeaders>,
    limits: TailLimits,
    mailbox: Arc<Mailbox>,
    /// The consumer is created on demand.
    consumer: Option<AuthenticatedClient<Consumer>>,
}

impl TailWorker {
    fn serve(mut self) {
        let timeout = |connected| if connected { IDLE_TIMEOUT } else { Duration::MAX };
        while let Some(batch) = self.requests.next_batch(timeout(self.consumer.is_some()), fits_batch) {
            if batch.is_empty() { self.close_consumer() } else { self.respond(batch) }
        }
    }

    /// Reads the topics together, and then each one that failed on its own.
    fn respond(&mut self, batch: Vec<TailRequest>) {
        let started = Instant::now();
        let is_reused = self.consumer.is_some();
        let results = self.read(&batch).unwrap_or_else(|error| vec![Some(Err(error)); batch.len()]);
        // A consumer can hang forever, silently, once a broker has frozen. It also caches a denial.
        let in_time = |(_, tail): &(u32, PartitionTailHashes)| tail.truncation() != Some(TailTruncation::Time);
        if !results.iter().all(|result| matches!(result, Some(Ok(tails)) if tails.iter().all(in_time))) {
            self.close_consumer();
        }
        let tails = results.iter().flatten().flatten().flatten();
        let known: usize = tails.clone().map(|(_, tail)| tail.len()).sum();
        let cut = tails.filter(|(_, tail)| tail.truncation().is_some()).count();
        let topics = batch.len();
        let mut responses = Vec::new();
        let mut retries = Vec::new();
        for (request, result) in batch.into_iter().zip(results) {
            match result.map(|tails| tails.inspect_err(|error| tracing::debug!(%error, "no tails"))) {
                // A broker may deny all requests of a connection whose token has expired.
                Some(Err(TailError::NotAllowed { .. })) if is_reused => retries.push(request),
                Some(tails) => responses.push(TailResponse { topic: request.topic, id: request.id, tails }),
                None => retries.push(request),
            }
        }
        self.mailbox.put(|inbox| inbox.tails.extend(responses));
        let took_ms = started.elapsed().as_millis();
        tracing::debug!(topics, known, cut, alone = retries.len(), took_ms, "read the tails of {topics} topics");
        for request in retries {
            if !self.requests.is_cancelled() {
                self.respond(vec![request]);
            }
        }
    }

    fn read(&mut self, batch: &[TailRequest]) -> Result<Vec<Option<TailResult>>, TailError> {
        if self.consumer.as_ref().is_some_and(AuthenticatedClient::is_outdated) {
            self.close_consumer();
        }
        let headers = self.headers.as_ref().ok_or(TailError::NoToken)?;
        let consumer = match &mut self.consumer {
            Some(consumer) => consumer,
            none => none
                .insert(self.credentials.open(self.settings.clone(), connecting_consumer).map_err(TailError::Client)?),
        };
        // A record in another cluster proves nothing, and librdkafka may bootstrap again during the read.
        let check = |timeout| {
            self.cluster.check(consumer.client(), timeout).map_err(|other| TailError::OtherCluster(other.reason))
        };
        check(CONNECT_TIMEOUT)?;
        let tails = scan::read_tails(consumer, batch, headers, self.limits, &|| self.requests.is_cancelled());
        check(Duration::ZERO).map(|()| tails)
    }

    fn close_consumer(&mut self) {
        if let Some(consumer) = self.consumer.take() {
            worker::close_in_background(move || drop(consumer));
        }
    }
}

/// A batch reads each topic once. Its requests may end at different positions.
fn fits_batch(batch: &[TailRequest], next: &TailRequest) -> bool {
    batch.iter().all(|other| other.topic != next.topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_a_disabled_header() {
        let mut settings = Settings::default();
        settings.headers.token = String::new();
        let mailbox = Arc::new(Mailbox::default());
        let reader = TailReader::start(&settings, Arc::default(), mailbox.clone()).expect("a reader");
        reader.send(TailRequest {
            since_ms: None,
            topic: "orders".into(),
            partitions: vec![0],
            confirmed: Lsn(1),
            id: 7,
        });
        let answer = scripted_tests::answer(&mailbox);
        assert_eq!((&*answer.topic, answer.id), ("orders", 7));
        let error = answer.tails.expect_err("no tails");
        assert!(error.to_string().contains("headers.token"), "{error}");
    }
}

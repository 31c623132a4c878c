//! Reads the ends of partitions, so that a session can skip rows that an earlier one delivered but did not confirm.
//!
//! Each partition is read backwards in growing chunks, until walpost's oldest record in a chunk is below the confirmed
//! LSN. LSNs in a partition need not ascend: a failover or a restore starts another history, and a frozen process may
//! append old records late. Reading then stops too early, and the [`PartitionTailHashes`] lacks a record, or too late,
//! which only costs time. **The worst case is a duplicate, never a lost row**: a tail contains only what was read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openssl::sha::Sha256;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};

use crate::config::Config;
use crate::kafka::context::LastErrorContext;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::mailbox::Mailbox;
use crate::kafka::properties;
use crate::kafka::reader::Consumer;
use crate::kafka::worker::{self, RequestReceiver, WorkerHandle};
use crate::units::Lsn;

mod backwards;
mod events;
mod identity;
mod offsets;
mod scan;
#[cfg(test)]
mod scripted_tests;

pub(crate) use identity::IdentityHeaders;

/// The idle time after which the consumer is closed. A session requests its tails in its first seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The read-back of a topic ends if the brokers send nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimums of the limits on a read-back. The limits are otherwise twice the window, because one partition may hold
/// the whole window and its retries. The minimums keep a small window from ending the search among the records of other
/// producers.
const RECORDS_MIN: u64 = 10_000;
const BYTES_MIN: u64 = 64 << 20;

/// walpost's streamed records at the end of a partition, from the confirmed LSN on.
///
/// It keeps 16 bytes per record: half of the SHA-256 of commit LSN and message id. The chance of a false match between
/// a million rows and a million records is below 10^-26, and collisions cannot be constructed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionTailHashes {
    /// The digests, sorted and without duplicates.
    known: Box<[u128]>,
    truncation: Option<TailTruncation>,
}

/// Why a tail may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TailTruncation {
    /// The partition's record limit was reached.
    Records,
    /// The topic's byte limit was reached.
    Bytes,
    /// The brokers stopped responding.
    Time,
    /// The partition was truncated or replaced during the read. Such a tail is empty.
    Replaced,
}

impl PartitionTailHashes {
    fn new(mut known: Vec<u128>, truncation: Option<TailTruncation>) -> PartitionTailHashes {
        known.sort_unstable();
        known.dedup();
        PartitionTailHashes { known: known.into_boxed_slice(), truncation }
    }

    /// Creates a tail from message ids and commit LSNs.
    #[cfg(any(test, feature = "simulation"))]
    pub fn of<'a>(
        records: impl IntoIterator<Item = (&'a [u8], Lsn)>,
        truncation: Option<TailTruncation>,
    ) -> PartitionTailHashes {
        PartitionTailHashes::new(
            records.into_iter().map(|(message_id, lsn)| digest(message_id, lsn)).collect(),
            truncation,
        )
    }

    /// `message_id` is the value of the record's header.
    pub fn contains(&self, message_id: &[u8], commit_lsn: Lsn) -> bool {
        self.known.binary_search(&digest(message_id, commit_lsn)).is_ok()
    }

    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    pub fn len(&self) -> usize {
        self.known.len()
    }

    pub fn truncation(&self) -> Option<TailTruncation> {
        self.truncation
    }
}

/// The LSN has a fixed width, so different pairs hash different bytes.
fn digest(message_id: &[u8], commit_lsn: Lsn) -> u128 {
    let mut sha = Sha256::new();
    sha.update(&commit_lsn.0.to_be_bytes());
    sha.update(message_id);
    sha.finish().iter().take(16).fold(0, |digest, byte| digest << 8 | u128::from(*byte))
}

/// Why a topic could not be read back. This only causes a warning, because the worst result is a duplicate.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TailError {
    #[error("records cannot be identified: headers.{0} is disabled")]
    NoHeader(&'static str),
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
    pub confirmed: Lsn,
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
    /// The limit for all partitions. A record counts as at least 256 bytes, so the digests take at most a sixteenth of
    /// this.
    bytes: u64,
    within: Duration,
}

/// The worker that responds to [`TailRequest`]s through the mailbox.
pub type TailReader = WorkerHandle<TailRequest>;

impl TailReader {
    pub fn start(config: &Config, mailbox: Arc<Mailbox>) -> KafkaResult<TailReader> {
        let twice = |window: usize| (window as u64).saturating_mul(2);
        let records = twice(config.window.messages).max(RECORDS_MIN);
        let bytes = twice(config.window.bytes).max(BYTES_MIN);
        TailReader::start_with(config, mailbox, TailLimits { records, bytes, within: READ_TIMEOUT })
    }

    fn start_with(config: &Config, mailbox: Arc<Mailbox>, limits: TailLimits) -> KafkaResult<TailReader> {
        let settings = properties::tail(config);
        let headers = IdentityHeaders::of(&config.headers);
        settings.create_native_config()?;
        let credentials = Credentials::of(config)?;
        WorkerHandle::spawn("kafka-tails", move |requests| {
            TailWorker { requests, settings, credentials, headers, limits, mailbox, consumer: None }.serve();
        })
    }
}

/// The state of the thread behind a [`TailReader`].
struct TailWorker {
    requests: RequestReceiver<TailRequest>,
    settings: ClientConfig,
    credentials: Arc<Credentials>,
    headers: Result<IdentityHeaders, &'static str>,
    limits: TailLimits,
    mailbox: Arc<Mailbox>,
    /// The consumer is created on demand.
    consumer: Option<AuthenticatedClient<Consumer>>,
}

impl TailWorker {
    fn serve(mut self) {
        let fits = |batch: &[TailRequest], next: &TailRequest| {
            batch.iter().all(|other| other.confirmed == next.confirmed && other.topic != next.topic)
        };
        let timeout = |connected| if connected { IDLE_TIMEOUT } else { Duration::MAX };
        while let Some(batch) = self.requests.next_batch(timeout(self.consumer.is_some()), fits) {
            if batch.is_empty() { self.close_consumer() } else { self.respond(batch) }
        }
    }

    /// Reads the topics together, and then each one that failed on its own.
    fn respond(&mut self, batch: Vec<TailRequest>) {
        let started = Instant::now();
        let results = self.read(&batch).unwrap_or_else(|error| vec![Some(Err(error)); batch.len()]);
        // A consumer can hang forever, silently, once a broker has frozen. It also caches a denial.
        let in_time = |(_, tail): &(u32, PartitionTailHashes)| tail.truncation != Some(TailTruncation::Time);
        if !results.iter().all(|result| matches!(result, Some(Ok(tails)) if tails.iter().all(in_time))) {
            self.close_consumer();
        }
        let tails = results.iter().flatten().flatten().flatten();
        let known: usize = tails.clone().map(|(_, tail)| tail.len()).sum();
        let cut = tails.filter(|(_, tail)| tail.truncation.is_some()).count();
        let topics = batch.len();
        let mut responses = Vec::new();
        let mut retries = Vec::new();
        for (request, result) in batch.into_iter().zip(results) {
            match result.map(|tails| tails.inspect_err(|error| tracing::debug!(%error, "no tails"))) {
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
        let headers = self.headers.as_ref().map_err(|setting| TailError::NoHeader(setting))?;
        let consumer = match &mut self.consumer {
            Some(consumer) => consumer,
            none => none.insert(
                self.credentials.open(self.settings.clone(), LastErrorContext::create).map_err(TailError::Client)?,
            ),
        };
        Ok(scan::read_tails(consumer, batch, headers, self.limits, &|| self.requests.is_cancelled()))
    }

    fn close_consumer(&mut self) {
        if let Some(consumer) = self.consumer.take() {
            worker::close_in_background(move || drop(consumer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_row_is_identified_by_its_id_and_commit_lsn() {
        let known = vec![digest(b"a", Lsn(10)), digest(b"b", Lsn(20)), digest(b"a", Lsn(10))];
        let tail = PartitionTailHashes::new(known, None);
        assert_eq!((tail.len(), tail.is_empty()), (2, false));
        assert!(tail.contains(b"a", Lsn(10)) && tail.contains(b"b", Lsn(20)));
        assert!(!tail.contains(b"a", Lsn(20)) && !tail.contains(b"b", Lsn(10)) && !tail.contains(b"", Lsn(10)));
        assert!(PartitionTailHashes::default().is_empty() && !PartitionTailHashes::default().contains(b"a", Lsn(10)));
    }

    #[test]
    fn the_error_names_a_disabled_header() {
        let mut config = Config::default();
        config.headers.token = String::new();
        let mailbox = Arc::new(Mailbox::default());
        let reader = TailReader::start(&config, mailbox.clone()).expect("a reader");
        reader.send(TailRequest { topic: "orders".into(), partitions: vec![0], confirmed: Lsn(1), id: 7 });
        let answer = scripted_tests::answer(&mailbox);
        assert_eq!((&*answer.topic, answer.id), ("orders", 7));
        let error = answer.tails.expect_err("no tails");
        assert!(error.to_string().contains("headers.token"), "{error}");
    }

    fn row() -> impl Strategy<Value = (Vec<u8>, u64)> {
        (proptest::collection::vec(any::<u8>(), 0..40), any::<u64>())
    }

    proptest! {
        #[test]
        fn a_tail_contains_exactly_the_records_that_were_read(
            seen in proptest::collection::hash_set(row(), 0..200),
            others in proptest::collection::vec(row(), 0..50),
        ) {
            let tail = PartitionTailHashes::new(seen.iter().map(|(id, lsn)| digest(id, Lsn(*lsn))).collect(), None);
            prop_assert_eq!(tail.len(), seen.len());
            prop_assert!(seen.iter().all(|(id, lsn)| tail.contains(id, Lsn(*lsn))));
            prop_assert!(others.iter().all(|other| tail.contains(&other.0, Lsn(other.1)) == seen.contains(other)));
        }
    }
}

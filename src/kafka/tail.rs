//! Which of our own streamed records the ends of a topic's partitions hold already, so that a session can pass over the
//! rows that an earlier one delivered and did not confirm. The reading blocks, so it has a thread of its own; the answer
//! comes through the mailbox.
//!
//! ```text
//!  own        which records are ours                            (pure)
//!  backwards  what to read next of a partition, when to stop    (pure)
//!  client     the consumer that reads
//!  ends       where the partitions begin and end
//!  events     what the consumer hears
//!  headers    a record's headers, as bytes
//!  listener   what librdkafka says meanwhile
//! ```
//!
//! Each partition is read backwards from its end, in growing chunks, until the oldest own record of a chunk lies below
//! the confirmed LSN. LSNs in a partition need not ascend: a failover or a restore begins another history, and a process
//! that was frozen may append old records late. Then this stops too soon or too late. Too soon, and a record that is
//! there is not in the [`Tail`]; too late, and only time is lost. **So every surprise costs a repeat, never a row**: a tail
//! holds nothing but what was read.

use std::collections::HashMap;
use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use openssl::sha::Sha256;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};

use crate::config::Config;
use crate::kafka::producer::Mailbox;
use crate::kafka::properties;
use crate::units::Lsn;

mod backwards;
mod client;
mod ends;
mod events;
pub(super) mod headers;
mod listener;
mod own;
#[cfg(test)]
mod scripted_tests;

use client::{Client, Outcome};
pub(crate) use own::OwnNames;

/// A session's topics are asked for in its first seconds; after that nobody needs the client.
const IDLE: Duration = Duration::from_secs(10);
/// How long one topic may take, all its partitions together; or all topics that are read together.
const READ_WITHIN: Duration = Duration::from_secs(10);
/// Topics that are read together.
const TOPICS_AT_ONCE: usize = 1_000;
/// Twice the window may be read: one partition may hold all of it, and once more what was fed again after a failed report.
/// But a small window is no reason to give up among the records of other writers.
const RECORDS_AT_LEAST: u64 = 10_000;
const BYTES_AT_LEAST: u64 = 64 << 20;

/// What a partition's end holds of our own streamed records with a commit LSN at or after the confirmed one.
///
/// Of each record 128 bits are kept: the first half of SHA-256 over commit LSN and message id. That one of a million rows
/// is taken for one of a million records has a chance below 10^-26, and nobody can make two ids that collide on purpose.
/// 16 bytes a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// Sorted, each once.
    known: Box<[u128]>,
    cut: Option<Cut>,
}

/// Why a tail may lack records that are there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// The partition has too many records since then.
    Records,
    /// The topic has too many bytes since then.
    Bytes,
    /// Reading took too long.
    Time,
    /// The log was cut or replaced while it was read. Such a tail is empty.
    Replaced,
}

impl Tail {
    fn new(mut known: Vec<u128>, cut: Option<Cut>) -> Tail {
        known.sort_unstable();
        known.dedup();
        Tail { known: known.into_boxed_slice(), cut }
    }

    /// One that holds these records: message id and commit LSN.
    #[cfg(any(test, feature = "simulation"))]
    pub fn of<'a>(records: impl IntoIterator<Item = (&'a [u8], Lsn)>, cut: Option<Cut>) -> Tail {
        Tail::new(records.into_iter().map(|(message_id, commit_lsn)| digest(message_id, commit_lsn)).collect(), cut)
    }

    /// Whether the record of this row is there. `message_id` as it stands in the record's header.
    pub fn contains(&self, message_id: &[u8], commit_lsn: Lsn) -> bool {
        self.known.binary_search(&digest(message_id, commit_lsn)).is_ok()
    }

    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Records, each counted once however often it is there.
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Why older records may be missing; None: the tail is whole.
    pub fn cut(&self) -> Option<Cut> {
        self.cut
    }
}

/// What is kept of a record. The LSN has a fixed width, so no two pairs are the same bytes.
fn digest(message_id: &[u8], commit_lsn: Lsn) -> u128 {
    let mut sha = Sha256::new();
    sha.update(&commit_lsn.0.to_be_bytes());
    sha.update(message_id);
    let whole = sha.finish();
    whole.iter().take(16).fold(0, |digest, byte| digest << 8 | u128::from(*byte))
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Cut::Records => "too many records since the confirmed position",
            Cut::Bytes => "too many bytes since the confirmed position",
            Cut::Time => "reading took too long",
            Cut::Replaced => "the log was cut or replaced meanwhile",
        })
    }
}

/// Why tails could not be read. Each is a sentence for one warning: rows are then only repeated.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TailError {
    #[error("records carry no header to tell them by: headers.{0} is switched off")]
    NoHeader(&'static str),
    #[error(
        "reading the topic {topic:?} is not allowed ({code}): grant walpost's principal READ and DESCRIBE on it \
         (no right on a consumer group is needed)"
    )]
    NotAllowed { topic: Arc<str>, code: RDKafkaErrorCode },
    #[error("the topic {topic:?} could not be read within {} s: {reason}", within.as_secs())]
    NoAnswer { topic: Arc<str>, within: Duration, reason: String },
    #[error("the Kafka client that reads could not be made: {0}; see kafka.properties")]
    Client(KafkaError),
    #[error("the thread that reads records back has failed")]
    Ended,
}

impl TailError {
    /// Whether another ask would be answered alike until somebody changes a setting or a right.
    pub fn lasts(&self) -> bool {
        match self {
            TailError::NoHeader(_) | TailError::NotAllowed { .. } | TailError::Client(_) | TailError::Ended => true,
            TailError::NoAnswer { .. } => false,
        }
    }
}

/// One tail for each partition that was asked for; an empty one where it is missing.
pub type Tails = Vec<(u32, Tail)>;

/// What an ask is answered with.
#[derive(Debug)]
pub struct TailAnswer {
    pub topic: Arc<str>,
    /// The number that came with the ask.
    pub asked: u64,
    pub tails: Result<Tails, TailError>,
}

/// The loop's end of the thread. The thread ends when this is dropped: at once, or where no broker answers when the ask at
/// hand has run out of time.
pub struct TailReader {
    questions: mpsc::Sender<Question>,
    mailbox: Arc<Mailbox>,
    stopping: Arc<AtomicBool>,
}

/// See [`TailReader::ask`].
struct Question {
    topic: Arc<str>,
    partitions: Vec<u32>,
    confirmed: Lsn,
    asked: u64,
}

/// What bounds an ask.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Of one partition.
    records: u64,
    /// Of the whole answer, each record counted as 256 bytes at least. So what is kept of them takes a sixteenth at most: 4
    /// MiB of 64.
    bytes: u64,
    within: Duration,
}

impl TailReader {
    /// Starts the thread, and no client before it is asked. Fails on settings that librdkafka refuses by themselves.
    pub fn start(config: &Config, mailbox: Arc<Mailbox>) -> KafkaResult<TailReader> {
        let twice = |window: usize| (window as u64).saturating_mul(2);
        let records = twice(config.window.messages).max(RECORDS_AT_LEAST);
        let bytes = twice(config.window.bytes).max(BYTES_AT_LEAST);
        TailReader::start_with(config, mailbox, Limits { records, bytes, within: READ_WITHIN })
    }

    fn start_with(config: &Config, mailbox: Arc<Mailbox>, limits: Limits) -> KafkaResult<TailReader> {
        let settings = properties::tail(config);
        settings.create_native_config()?;
        let (questions, inbox) = mpsc::channel();
        let stopping = Arc::new(AtomicBool::new(false));
        let thread = Thread {
            settings,
            names: OwnNames::of(&config.headers),
            limits,
            mailbox: mailbox.clone(),
            stopping: stopping.clone(),
            client: None,
        };
        thread::Builder::new()
            .name("kafka-tails".into())
            .spawn(move || thread.serve(&inbox))
            .map_err(|error| KafkaError::ClientCreation(format!("no thread could be started: {error}")))?;
        Ok(TailReader { questions, mailbox, stopping })
    }

    /// Asks for these partitions of `topic`, back to a commit LSN below `confirmed`. Returns at once. Topics that are asked for
    /// within a moment are read together; those that are in trouble then, one after the other, each within 10 s. `asked` comes
    /// back with the answer, so that one to an earlier session is told apart.
    pub fn ask(&self, topic: Arc<str>, partitions: Vec<u32>, confirmed: Lsn, asked: u64) {
        let question = Question { topic, partitions, confirmed, asked };
        // The thread only ends with this handle. Should it have failed all the same, no row may wait for ever.
        if let Err(mpsc::SendError(Question { topic, asked, .. })) = self.questions.send(question) {
            let tails = Err(TailError::Ended);
            self.mailbox.put(|inbox| inbox.tails.push(TailAnswer { topic, asked, tails }));
        }
    }
}

impl Drop for TailReader {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
    }
}

struct Thread {
    settings: ClientConfig,
    names: Result<OwnNames, &'static str>,
    limits: Limits,
    mailbox: Arc<Mailbox>,
    stopping: Arc<AtomicBool>,
    /// Made when asked, and dropped after a while without an ask.
    client: Option<Client>,
}

impl Thread {
    fn serve(mut self, inbox: &mpsc::Receiver<Question>) {
        // Came while others were gathered, and cannot be read with them.
        let mut next = None;
        loop {
            let question = match (next.take(), &self.client) {
                (Some(question), _) => Ok(question),
                (None, Some(_)) => inbox.recv_timeout(IDLE),
                (None, None) => inbox.recv().map_err(RecvTimeoutError::from),
            };
            match question {
                _ if self.stopping.load(Ordering::Relaxed) => return,
                Ok(question) => {
                    // A session asks for all its topics within a moment.
                    let mut together = HashMap::from([(question.topic.clone(), question)]);
                    while next.is_none() && together.len() < TOPICS_AT_ONCE {
                        let Ok(question) = inbox.try_recv() else { break };
                        let fits = together.values().next().is_none_or(|other| other.confirmed == question.confirmed);
                        match fits && !together.contains_key(&question.topic) {
                            true => drop(together.insert(question.topic.clone(), question)),
                            false => next = Some(question),
                        }
                    }
                    for question in self.answer(together.into_values().collect()) {
                        if self.stopping.load(Ordering::Relaxed) {
                            return;
                        }
                        self.answer(vec![question]);
                    }
                }
                Err(RecvTimeoutError::Timeout) => self.drop_client(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Answers questions about different topics. Gives those back that have to be answered alone; one that is alone never
    /// comes back.
    fn answer(&mut self, questions: Vec<Question>) -> Vec<Question> {
        // A panic in the client's library must not leave rows waiting for ever; what it broke is dropped.
        let outcomes = panic::catch_unwind(AssertUnwindSafe(|| self.tails(&questions))).unwrap_or_default();
        // A client may hang for good after a broker that froze, silently; and it remembers a refusal.
        let slow = |tails: &Tails| tails.iter().any(|(_, tail)| tail.cut() == Some(Cut::Time));
        let well = |outcome: &Outcome| matches!(outcome, Outcome::Told(Ok(tails)) if !slow(tails));
        if outcomes.len() < questions.len() || !outcomes.iter().all(well) {
            self.drop_client();
        }
        let (alone, mut left) = (questions.len() == 1, Vec::new());
        let mut answers = Vec::new();
        let mut outcomes = outcomes.into_iter();
        for question in questions {
            let tails = match outcomes.next() {
                Some(Outcome::Told(tails)) => tails,
                Some(Outcome::AskAlone) if !alone => {
                    left.push(question);
                    continue;
                }
                Some(Outcome::AskAlone) | None => Err(TailError::Ended),
            };
            answers.push(TailAnswer { topic: question.topic, asked: question.asked, tails });
        }
        self.mailbox.put(|inbox| inbox.tails.extend(answers));
        left
    }

    fn tails(&mut self, questions: &[Question]) -> Vec<Outcome> {
        let begun = Instant::now();
        let client = match (&self.names, &self.client) {
            (Err(setting), _) => Err(TailError::NoHeader(setting)),
            (Ok(names), Some(client)) => Ok((names, client)),
            (Ok(names), None) => match Client::open(&self.settings) {
                Ok(client) => Ok((names, &*self.client.insert(client))),
                Err(error) => Err(TailError::Client(error)),
            },
        };
        let outcomes = match client {
            Ok((names, client)) => client.tails(questions, names, self.limits, &self.stopping),
            Err(error) => questions.iter().map(|_| Outcome::Told(Err(error.clone()))).collect(),
        };
        let (mut known, mut cut, mut alone) = (0, 0, 0);
        for outcome in &outcomes {
            match outcome {
                Outcome::Told(Ok(tails)) => {
                    known += tails.iter().map(|(_, tail)| tail.len()).sum::<usize>();
                    cut += tails.iter().filter(|(_, tail)| tail.cut().is_some()).count();
                }
                Outcome::Told(Err(error)) => tracing::debug!(%error, "no tails"),
                Outcome::AskAlone => alone += 1,
            }
        }
        let (topics, took_ms) = (questions.len(), begun.elapsed().as_millis());
        tracing::debug!(topics, known, cut, alone, took_ms, "read the tails of {topics} topics");
        outcomes
    }

    /// On a thread of its own: it takes a tenth of a second, and the next ask need not wait for it.
    fn drop_client(&mut self) {
        let Some(client) = self.client.take() else { return };
        // Where no thread can be had it is dropped here.
        if let Err(error) = thread::Builder::new().name("kafka-drop".into()).spawn(move || drop(client)) {
            tracing::warn!(%error, "no thread to end a Kafka client on: the process is out of threads");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_row_is_known_by_its_id_and_commit_lsn_together() {
        let known = vec![digest(b"a", Lsn(10)), digest(b"b", Lsn(20)), digest(b"a", Lsn(10))];
        let tail = Tail::new(known, None);
        assert_eq!((tail.len(), tail.is_empty()), (2, false));
        assert!(tail.contains(b"a", Lsn(10)) && tail.contains(b"b", Lsn(20)));
        assert!(!tail.contains(b"a", Lsn(20)) && !tail.contains(b"b", Lsn(10)) && !tail.contains(b"", Lsn(10)));
        assert!(Tail::default().is_empty() && !Tail::default().contains(b"a", Lsn(10)));
    }

    #[test]
    fn where_a_header_is_switched_off_the_answer_says_which() {
        let mut config = Config::default();
        config.kafka.brokers = Some("127.0.0.1:1".into());
        config.headers.token = String::new();
        let mailbox = Arc::new(Mailbox::default());
        let reader = TailReader::start(&config, mailbox.clone()).expect("a reader");
        reader.ask("orders".into(), vec![0], Lsn(1), 7);
        let answer = scripted_tests::answer(&mailbox);
        assert_eq!((&*answer.topic, answer.asked), ("orders", 7));
        let error = answer.tails.expect_err("no tails");
        assert!(error.to_string().contains("headers.token") && error.lasts(), "{error}");
    }

    proptest! {
        #[test]
        fn what_was_seen_is_found_again_and_nothing_else(
            seen in proptest::collection::hash_set((proptest::collection::vec(any::<u8>(), 0..40), any::<u64>()), 0..200),
            others in proptest::collection::vec((proptest::collection::vec(any::<u8>(), 0..40), any::<u64>()), 0..50),
        ) {
            let tail = Tail::new(seen.iter().map(|(id, lsn)| digest(id, Lsn(*lsn))).collect(), None);
            prop_assert_eq!(tail.len(), seen.len());
            prop_assert!(seen.iter().all(|(id, lsn)| tail.contains(id, Lsn(*lsn))));
            prop_assert!(others.iter().all(|other| tail.contains(&other.0, Lsn(other.1)) == seen.contains(other)));
        }
    }
}

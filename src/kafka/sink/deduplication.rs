//! Skips rows that their topics already contain. With the first record for a topic in each session, the tails of its
//! partitions are read back to the confirmed position, unless the row committed after the session began.
//!
//! A row is a duplicate only if **its own record** was read: one with the same position, key, value and headers. **The
//! first row that is not found ends skipping for its partition**: rows come in WAL order, so no later one can be there. A
//! higher LSN proves nothing: LSNs repeat after a failover or a restore, and keys move when partitions are added. So the
//! worst case is a duplicate, never a lost row.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::config::Settings;
use crate::kafka::TopicIndex;
use crate::kafka::client::Client;
use crate::kafka::reading::read_back::{
    CommitTime, IdentityHeaders, PartitionTailHashes, TailError, TailRequest, TailResponse, TailTruncation,
};
use crate::message::router::Record;
use crate::units::{Lsn, counted};

/// A partition without a leader is read again at this interval, while a record waits for it.
const LEADER_CHECK_EVERY: Duration = Duration::from_secs(1);

/// The records that the read-back has found at the end of each partition.
pub(crate) struct Deduplication {
    /// This is `None` if the read-back, or the token that it needs, is disabled.
    headers: Option<IdentityHeaders>,
    is_sharded: bool,
    /// The commits that an earlier session may have published without confirming them.
    in_doubt: Range<Lsn>,
    clock_ahead_ms: i64,
    last_request: u64,
    /// A partition without an entry has no more duplicates.
    topics: HashMap<TopicIndex, HashMap<u32, TailState>>,
    warned_of_denial: bool,
    warned_of_failure: bool,
}

enum TailState {
    /// The request's id is kept, because a response may belong to an earlier session.
    Requested(u64),
    /// The partition had no leader, and is requested again at this time.
    NoLeader(Instant),
    /// That second or later request, for which the topic's other partitions do not wait.
    RequestedAgain(u64),
    Loaded(PartitionTailHashes),
}

/// Whether a record's partition already contains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DuplicateLookup {
    New,
    /// The partition's tail is being read.
    Loading,
    /// The tail cannot be read until the partition has a leader. It could not store the record either.
    NoLeader,
    Duplicate,
}

impl Deduplication {
    pub(crate) fn new(settings: &Settings) -> Deduplication {
        let headers = IdentityHeaders::of(&settings.headers).filter(|_| settings.read_back);
        Deduplication {
            headers,
            is_sharded: settings.postgres.sharded_slot.is_some(),
            in_doubt: Lsn::INVALID..Lsn(u64::MAX),
            clock_ahead_ms: 0,
            last_request: 0,
            topics: HashMap::new(),
            warned_of_denial: false,
            warned_of_failure: false,
        }
    }

    /// Starts a session. The topics may have grown since they were read.
    pub(crate) fn begin(&mut self, in_doubt: Range<Lsn>, clock_ahead_ms: i64) {
        self.in_doubt = in_doubt;
        self.clock_ahead_ms = clock_ahead_ms;
        self.topics.clear();
    }

    /// Looks the record up, and starts the read-back if necessary. `count` is the topic's number of partitions.
    pub(crate) fn lookup(
        &mut self,
        topic: TopicIndex,
        partition: u32,
        count: u32,
        record: &Record,
        committed: Option<SystemTime>,
        client: &dyn Client,
    ) -> DuplicateLookup {
        let Some(names) = &self.headers else { return DuplicateLookup::New };
        let committed = committed.map(|at| CommitTime { at, clock_ahead_ms: self.clock_ahead_ms });
        let Some(partitions) = self.topics.get_mut(&topic) else {
            let row = names.identify_record(record);
            if row.is_some_and(|row| row.commit_lsn >= self.in_doubt.end) {
                self.topics.insert(topic, HashMap::new());
                return DuplicateLookup::New;
            }
            let since_ms = row.and(committed).and_then(CommitTime::earliest_record);
            let since_ms = since_ms.map(|since| record.timestamp.map_or(since, |own| own.get().min(since)));
            self.request_tails(topic, &record.topic, (0..count).collect(), self.in_doubt.start, since_ms, client);
            return DuplicateLookup::Loading;
        };
        let tail = match partitions.get_mut(&partition) {
            None => return DuplicateLookup::New,
            Some(TailState::Requested(_)) => return DuplicateLookup::Loading,
            Some(TailState::NoLeader(retry_at)) if Instant::now() >= *retry_at => {
                let oldest = self.commit_lsn(record).unwrap_or(self.in_doubt.start);
                self.request_tail(topic, &record.topic, partition, oldest, client);
                self.topics.entry(topic).or_default().insert(partition, TailState::RequestedAgain(self.last_request));
                return DuplicateLookup::NoLeader;
            }
            Some(TailState::NoLeader(_) | TailState::RequestedAgain(_)) => return DuplicateLookup::NoLeader,
            Some(TailState::Loaded(tail)) => tail,
        };
        // A republished row is outside the commit order, so it does not end skipping.
        let Some(row) = names.identify_record(record) else { return DuplicateLookup::New };
        // A timestamp that comes from the row does not show when a record was written.
        let committed = committed.filter(|_| record.timestamp.is_none());
        let found = tail.take(&row, committed) && !injected_bug!(ReadsNothingBack);
        if found || injected_bug!(TakesAnythingForTheRow) {
            return DuplicateLookup::Duplicate;
        }
        partitions.remove(&partition);
        DuplicateLookup::New
    }

    /// Returns whether the partition had no leader when it was last read.
    pub(crate) fn lacks_leader(&self, topic: TopicIndex, partition: u32) -> bool {
        let state = self.topics.get(&topic).and_then(|partitions| partitions.get(&partition));
        matches!(state, Some(TailState::NoLeader(_) | TailState::RequestedAgain(_)))
    }

    /// Returns `None` for a record that the read-back cannot recognize.
    pub(crate) fn commit_lsn(&self, record: &Record) -> Option<Lsn> {
        Some(self.headers.as_ref()?.identify_record(record)?.commit_lsn)
    }

    /// Starts reading a partition back to the commit of its oldest unacknowledged row. The session may have begun
    /// millions of records earlier. A shard reads back to that beginning nevertheless, because other shards append
    /// older rows behind its records, and one of those would end the search.
    pub(crate) fn request_tail(
        &mut self,
        topic: TopicIndex,
        name: &Arc<str>,
        partition: u32,
        oldest: Lsn,
        client: &dyn Client,
    ) {
        let confirmed = if self.is_sharded { self.in_doubt.start } else { oldest };
        self.request_tails(topic, name, vec![partition], confirmed, None, client);
    }

    fn request_tails(
        &mut self,
        topic: TopicIndex,
        name: &Arc<str>,
        partitions: Vec<u32>,
        confirmed: Lsn,
        since_ms: Option<i64>,
        client: &dyn Client,
    ) {
        if self.headers.is_some() {
            self.last_request += 1;
            let id = self.last_request;
            let requested = partitions.iter().map(|partition| (*partition, TailState::Requested(id)));
            self.topics.entry(topic).or_default().extend(requested);
            client.read_tails(TailRequest { topic: name.clone(), partitions, confirmed, since_ms, id });
        }
    }

    pub(crate) fn on_response(&mut self, topic: TopicIndex, response: TailResponse) {
        let Some(partitions) = self.topics.get_mut(&topic) else { return };
        let topic = &*response.topic;
        if let Err(error) = &response.tails {
            let (warned, remedy) = if matches!(error, TailError::NotAllowed { .. }) {
                (&mut self.warned_of_denial, "allow READ on the topics, or set read_back = false")
            } else {
                (&mut self.warned_of_failure, "check the brokers and the connections to them")
            };
            if !std::mem::replace(warned, true) {
                tracing::warn!(
                    topic,
                    %error,
                    "topics cannot be read back, so rows that were published but not confirmed before a crash are \
                     published again: {remedy}"
                );
            }
        }
        let mut tails = response.tails.iter().flatten();
        if tails.any(|(_, tail)| tail.truncation() == Some(TailTruncation::Time)) {
            tracing::warn!(
                topic,
                "the brokers stopped responding while the topic {topic:?} was read back, so rows that it already \
                 contains may be published again"
            );
        }
        let awaited = |state: &TailState| matches!(state, TailState::Requested(id) | TailState::RequestedAgain(id) if *id == response.id);
        let mut records = 0;
        for (partition, tail) in response.tails.unwrap_or_default() {
            let Some(state) = partitions.get_mut(&partition).filter(|state| awaited(state)) else { continue };
            if tail.truncation() == Some(TailTruncation::NoLeader) {
                *state = TailState::NoLeader(Instant::now() + LEADER_CHECK_EVERY);
            } else if !tail.is_empty() {
                records += tail.len();
                *state = TailState::Loaded(tail);
            }
        }
        partitions.retain(|_, state| !awaited(state));
        if records > 0 {
            tracing::info!(
                topic,
                records,
                "the topic {topic:?} holds {} from after the confirmed position, which walpost does not publish again",
                counted(records as u64, "record")
            );
        }
    }
}

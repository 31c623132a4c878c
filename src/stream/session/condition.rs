//! Derives the state of a streaming relay, with its reason and remedy, without I/O. A reason contains no changing
//! number, so that a lasting state is logged only once.

use std::time::{Duration, SystemTime};

use crate::diagnosis::Diagnosis;
use crate::kafka::metadata::UnderMinIsr;
use crate::kafka::{BlockedTopic, OldestPendingRecord, SinkWaitReason};
use crate::status::{State, utc};
use crate::stream::publisher::TOPIC_PATIENCE;
use crate::units::counted;

/// The relay is stalled if rows are waiting and nothing was delivered for this long.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(10);
/// A relay that lags by more than this is catching up.
pub(crate) const BEHIND: Duration = Duration::from_secs(10);

/// The facts about a session from which its state is derived.
#[derive(Default)]
pub(crate) struct SessionFacts<'a> {
    /// The reason why the publisher has stopped, if user intervention is required.
    pub stopped: Option<&'a Diagnosis>,
    pub draining: bool,
    pub waiting: Option<SinkWaitReason>,
    /// A topic for which parked messages are waiting.
    pub awaited_topic: Option<BlockedTopic>,
    /// Whether any row was read but not acknowledged.
    pub rows_wait: bool,
    /// Whether all of those rows wait to be written to `walpost.parked_messages`, and none waits for Kafka.
    pub only_parking_waits: bool,
    /// Whether the relay reads no more rows, because it has no space for them.
    pub is_reading_blocked: bool,
    pub since_delivery: Duration,
    /// The record that has waited longest for the broker.
    pub oldest: Option<OldestRecord>,
    /// A partition that refuses all records.
    pub under_min_isr: Option<UnderMinIsr>,
    /// The current Kafka error, which includes a remedy only if its cause is known.
    pub kafka_error: Option<Diagnosis>,
    /// Whether a broker is delaying records because of a quota.
    pub kafka_throttled: bool,
    /// Whether any broker responds.
    pub kafka_connected: bool,
    /// The age of the newest commit that was read, while rows wait.
    pub behind: Option<Duration>,
    /// Whether the relay is waiting for the requests of the previous leader to finish.
    pub quiet: bool,
    /// Set if the server sends nothing although it should.
    pub server: Option<ServerStall>,
    /// Set if the next transaction stays invisible or unchecked, or the server has repeatedly failed to send it.
    pub unreadable: Option<&'a Diagnosis>,
    /// Set if committed events have not been read for a long time.
    pub unread: Option<UnreadCause>,
}

/// The reason why committed events have not been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnreadCause {
    /// The relay is ready to read, but Postgres has not reached the events yet.
    Decoding,
    /// The relay keeps pausing to check this.
    Checks(&'static str),
    ParkedRetries,
    /// Earlier events come first.
    Backlog,
}

impl UnreadCause {
    fn state(self) -> (State, Diagnosis) {
        let (state, reason, remedy) = match self {
            UnreadCause::Decoding => (
                State::Stalled,
                "Postgres is still decoding WAL that is more than 30 s old, and all later events are waiting; the usual \
                 cause is a large transaction on any table of the database"
                    .to_owned(),
                "let Postgres finish, because a restart of walpost makes it start over; to prevent such delays, commit \
                 large jobs in smaller batches, or raise logical_decoding_work_mem",
            ),
            UnreadCause::Checks(question) => {
                (State::CatchingUp, format!("events are late, because walpost keeps pausing to check whether {question}"), "")
            }
            UnreadCause::ParkedRetries => {
                (State::CatchingUp, "new events are waiting while walpost publishes parked messages".to_owned(), "")
            }
            UnreadCause::Backlog => (
                State::CatchingUp,
                format!("walpost is reading a backlog, and is more than {} s behind", BEHIND.as_secs()),
                "",
            ),
        };
        (state, Diagnosis::new(reason, remedy))
    }
}

/// The record that has waited longest for Kafka, and for how long it has been the oldest.
pub(crate) struct OldestRecord {
    pub record: OldestPendingRecord,
    pub lasts: Duration,
    pub since: SystemTime,
}

/// The reason why the server sends nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerStall {
    /// The server does not respond to requests for a reply.
    NoAnswer,
    /// The server withholds WAL until a standby has received it (`synchronized_standby_slots`).
    ForStandby,
    /// All commits, including that of the checkpoint, are waiting for a standby (`synchronous_standby_names`).
    CommitsWait,
}

/// The reason and the remedy if commits on the server are waiting for a standby.
pub(crate) const COMMITS_WAIT: (&str, &str) = (
    "commits on this server, including walpost's checkpoint, are waiting for a standby that synchronous_standby_names \
     requires",
    "restore the standby, or list a connected standby in synchronous_standby_names and run SELECT pg_reload_conf(); \
     walpost retries automatically",
);

const PARKING_WAITS: (&str, &str) = (
    "rows are waiting because walpost cannot complete a write to walpost.parked_messages",
    "look for an error in walpost's log, and in pg_stat_activity for what the relay's sessions are waiting for; walpost \
     retries automatically",
);

const THROTTLED: (&str, &str) = (
    "Kafka is throttling walpost, because walpost exceeds a quota of the cluster",
    "raise the quota (producer_byte_rate) of walpost's principal or client.id, or the throughput of the hosted cluster",
);

/// Returns the state, with its reason and remedy.
pub(crate) fn of(facts: &SessionFacts<'_>) -> (State, Diagnosis) {
    if let Some(diagnosis) = facts.stopped {
        return (State::Stopped, diagnosis.clone());
    }
    if facts.draining {
        return (State::Draining, Diagnosis::new("walpost is delivering the rows in flight before it stops", ""));
    }
    if let Some(SinkWaitReason::Topic(blocked)) = &facts.waiting
        && facts.rows_wait
        && blocked.since.elapsed() >= TOPIC_PATIENCE
    {
        return (State::WaitingForTopic, waiting_for(blocked, facts));
    }
    // If only one partition is blocked, the others continue until the window is full.
    let stuck = facts.rows_wait && facts.oldest.as_ref().is_some_and(|oldest| oldest.lasts >= STALLED_AFTER);
    let is_silent = facts.rows_wait && facts.since_delivery >= STALLED_AFTER;
    let is_kafka_silent = is_silent && !facts.only_parking_waits;
    if stuck || is_kafka_silent {
        return stalled(facts);
    }
    if let Some(diagnosis) = facts.unreadable {
        return (State::Stalled, diagnosis.clone());
    }
    if let Some(quiet) = facts.server {
        let (reason, remedy) = match quiet {
            ServerStall::NoAnswer => (
                "Postgres has sent nothing for over 40 s, although walpost has requested a reply: the WAL sender is \
                 either hung or decoding a very large transaction",
                "check the WAL sender in pg_stat_activity; if it is hung, end it with pg_terminate_backend, and \
                 walpost will reconnect automatically",
            ),
            ServerStall::ForStandby => (
                "Postgres is withholding WAL until a standby in synchronized_standby_slots confirms it",
                "restore the standby, or remove its slot from synchronized_standby_slots and run SELECT \
                 pg_reload_conf(); walpost retries automatically",
            ),
            ServerStall::CommitsWait => COMMITS_WAIT,
        };
        return (State::Stalled, Diagnosis::new(reason, remedy));
    }
    if is_silent {
        return (State::Stalled, Diagnosis::new(PARKING_WAITS.0, PARKING_WAITS.1));
    }
    if let Some(topic) = &facts.awaited_topic
        && facts.unread != Some(UnreadCause::Decoding)
    {
        let mut diagnosis = waiting_for(topic, facts);
        if facts.unread == Some(UnreadCause::ParkedRetries) {
            diagnosis.reason += "; no more of its events can be parked, so all other topics are waiting too";
        }
        return (State::WaitingForTopic, diagnosis);
    }
    if facts.quiet {
        let reason = "this relay has taken over the slot, and is waiting a few seconds for the requests of the \
                      previous leader to finish";
        return (State::CatchingUp, Diagnosis::new(reason, ""));
    }
    let is_behind = facts.behind.is_some_and(|behind| behind > BEHIND);
    if is_behind && facts.kafka_throttled {
        return (State::CatchingUp, Diagnosis::new(THROTTLED.0, THROTTLED.1));
    }
    if is_behind && facts.rows_wait {
        return UnreadCause::Backlog.state();
    }
    if let Some(cause) = facts.unread {
        return cause.state();
    }
    if is_behind {
        return UnreadCause::Backlog.state();
    }
    if !facts.kafka_connected && !facts.rows_wait {
        return (State::Streaming, Diagnosis::new("Kafka is unreachable, but no row is waiting for it yet", ""));
    }
    (State::Streaming, Diagnosis::new("", ""))
}

/// Describes the wait for a topic, in the same words whether its events are in the window or parked.
fn waiting_for(topic: &BlockedTopic, facts: &SessionFacts<'_>) -> Diagnosis {
    let mut diagnosis = topic.diagnosis();
    if !topic.was_refused {
        // The request for the topic's metadata may have failed only because a broker cannot be reached.
        if let Some(error) = &facts.kafka_error {
            diagnosis.reason += &format!(" (last connection error: {})", error.reason);
        }
        return diagnosis;
    }
    let is_stuck = facts.oldest.as_ref().is_some_and(|oldest| oldest.lasts >= STALLED_AFTER);
    let is_late = facts.server.is_some() || facts.unreadable.is_some() || facts.unread.is_some();
    if facts.kafka_connected && !(facts.is_reading_blocked || facts.quiet || is_stuck || is_late) {
        diagnosis.reason += "; other topics continue";
    }
    diagnosis.remedy += ". If the topic's name is wrong, correct route.topic, or see `walpost parked list`";
    diagnosis
}

/// Describes a stall in which Kafka acknowledges nothing, or nothing for one partition. The reason begins with the
/// cause.
fn stalled(facts: &SessionFacts<'_>) -> (State, Diagnosis) {
    let error = facts.kafka_error.as_ref().map(|error| error.reason.as_str());
    let explained = facts.kafka_error.as_ref().filter(|error| !error.remedy.is_empty());
    let last_error = error.map_or_else(String::new, |error| format!(" (last connection error: {error})"));
    let oldest = facts.oldest.as_ref().map(|oldest| &oldest.record);
    let silent_broker = oldest.and_then(|oldest| oldest.silent_broker.as_deref());
    let Diagnosis { reason, remedy } = match (&facts.under_min_isr, error) {
        _ if oldest.is_some_and(|oldest| oldest.lacks_leader) => Diagnosis::new(
            format!("a partition has no leader{last_error}"),
            "start a broker that hosts an in-sync replica of the partition",
        ),
        (Some(under_min_isr @ UnderMinIsr { topic, partition, in_sync, wanted, .. }), _)
            if under_min_isr.is_certain() =>
        {
            Diagnosis::new(
                format!(
                    "partition {partition} of the topic {topic:?} does not accept records: it has {} in sync, and \
                     min.insync.replicas requires {wanted}{last_error}",
                    counted(*in_sync as u64, "replica")
                ),
                "restart the brokers that host the partition's other replicas, or change min.insync.replicas of the \
                 topic",
            )
        }
        // A request that is throttled for long enough times out.
        _ if facts.kafka_throttled && explained.is_none() => {
            Diagnosis::new(format!("{}{last_error}", THROTTLED.0), THROTTLED.1)
        }
        // Newer brokers require no more replicas than exist, so any other known cause is more likely.
        (Some(UnderMinIsr { topic, wanted, replicas, .. }), None) => Diagnosis::new(
            format!(
                "the topic {topic:?} has a replication factor of {replicas}, but min.insync.replicas requires \
                 {wanted}, so brokers before Kafka 3.7 reject every record"
            ),
            format!(
                "increase the replication factor of the topic, or set its min.insync.replicas to {replicas} at most"
            ),
        ),
        (_, Some(error)) if explained.is_some() => Diagnosis::new(error, explained.map_or("", |it| &it.remedy)),
        _ if silent_broker.is_some() => Diagnosis::new(
            format!("{}{last_error}", silent_broker.unwrap_or_default()),
            "check that broker and its log, and that its address in advertised.listeners leads to it from this host",
        ),
        (_, Some(error)) if !facts.kafka_connected => Diagnosis::new(
            format!("no Kafka broker answers ({error})"),
            "start the brokers, or fix the connection error",
        ),
        (_, Some(_)) => Diagnosis::new(
            format!("Kafka is not acknowledging records{last_error}"),
            "start the broker that the error names, or fix the connection error",
        ),
        (None, None) => Diagnosis::new(
            "Kafka is not acknowledging records, although no connection error was reported",
            "check the brokers' logs",
        ),
    };
    let rows = match (&facts.oldest, &facts.waiting) {
        (_, Some(SinkWaitReason::Rebuild { reason, .. })) => {
            format!("rows are waiting while walpost restarts the Kafka producer: {reason}")
        }
        (Some(OldestRecord { record: OldestPendingRecord { topic, partition, .. }, since, .. }), _) => {
            format!(
                "the oldest row has been waiting since {} for partition {partition} of the topic {topic:?}",
                utc(*since)
            )
        }
        _ => format!("rows have been waiting for more than {} s", STALLED_AFTER.as_secs()),
    };
    let meanwhile =
        "walpost retries automatically, and Postgres retains the WAL meanwhile, up to max_slot_wal_keep_size";
    (State::Stalled, Diagnosis::new(format!("{reason}; {rows}"), format!("{remedy}; {meanwhile}")))
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::kafka::Ticket;

    fn calm() -> SessionFacts<'static> {
        SessionFacts { since_delivery: Duration::from_secs(3600), ..SessionFacts::default() }
    }

    #[test]
    fn an_idle_relay_remains_in_the_state_streaming() {
        assert_eq!(of(&calm()).0, State::Streaming);
    }

    #[test]
    fn rows_that_wait_for_ten_seconds_are_a_stall_that_names_the_error() {
        let error = Some(Diagnosis::new("127.0.0.1:9092: Connection refused", ""));
        let facts = SessionFacts { rows_wait: true, kafka_error: error, ..calm() };
        let (state, Diagnosis { reason, remedy }) = of(&facts);
        assert_eq!(state, State::Stalled);
        assert!(reason.starts_with("no Kafka broker answers (127.0.0.1:9092: Connection refused)"), "{reason}");
        assert!(!remedy.is_empty());
        assert_eq!(
            of(&SessionFacts { since_delivery: Duration::from_secs(9), rows_wait: true, ..calm() }).0,
            State::Streaming
        );
    }

    #[test]
    fn an_under_replicated_partition_is_reported_with_the_time_and_a_remedy() {
        let oldest = OldestPendingRecord {
            ticket: Ticket(7),
            topic: "orders".into(),
            partition: 3,
            lacks_leader: false,
            silent_broker: None,
        };
        let since = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let under_min_isr =
            || Some(UnderMinIsr { topic: "orders".into(), partition: 3, in_sync: 1, wanted: 2, replicas: 3 });
        // Other records are still being delivered.
        let waits = |lasts| SessionFacts {
            rows_wait: true,
            since_delivery: Duration::ZERO,
            oldest: Some(OldestRecord { record: oldest.clone(), lasts: Duration::from_secs(lasts), since }),
            under_min_isr: under_min_isr(),
            ..calm()
        };
        assert_eq!(of(&waits(9)).0, State::Streaming);
        let (state, Diagnosis { reason, remedy }) = of(&waits(10));
        assert_eq!(state, State::Stalled);
        for word in ["partition 3", "\"orders\"", "since 2001-09-09T01:46:40Z", "min.insync.replicas requires 2"] {
            assert!(reason.contains(word), "{word}: {reason}");
        }
        assert!(remedy.contains("replicas"), "{remedy}");
    }

    #[test]
    fn a_low_replication_factor_is_the_cause_only_if_no_other_is_known() {
        let under_min_isr =
            Some(UnderMinIsr { topic: "orders".into(), partition: 0, in_sync: 1, wanted: 2, replicas: 1 });
        let facts = |kafka_error: Option<&str>| SessionFacts {
            rows_wait: true,
            under_min_isr: under_min_isr.clone(),
            kafka_error: kafka_error.map(|error| Diagnosis::new(error, "")),
            ..calm()
        };
        let (_, Diagnosis { reason, remedy }) = of(&facts(None));
        assert!(
            reason.contains("before Kafka 3.7") && remedy.contains("min.insync.replicas to 1"),
            "{reason}: {remedy}"
        );
        assert!(of(&facts(Some("Connection refused"))).1.reason.starts_with("no Kafka broker answers"));
    }

    fn missing_topic(age: Duration) -> Option<BlockedTopic> {
        let since = Instant::now().checked_sub(age)?;
        Some(BlockedTopic {
            topic: "orders".to_owned(),
            problem: "unknown topic".to_owned(),
            fix: "create it".to_owned(),
            retry_suffices: true,
            since,
            refused_since: Some(since),
            was_refused: true,
        })
    }

    #[test]
    fn a_topic_that_could_not_be_looked_up_is_reported_with_the_connection_error() {
        for was_refused in [false, true] {
            let topic = missing_topic(Duration::from_secs(5)).map(|topic| BlockedTopic { was_refused, ..topic });
            let facts = SessionFacts {
                rows_wait: true,
                waiting: topic.map(SinkWaitReason::Topic),
                kafka_error: Some(Diagnosis::new("kafka-1:9092: Connection refused", "")),
                ..calm()
            };
            assert_eq!(of(&facts).1.reason.contains("kafka-1:9092"), !was_refused);
        }
    }

    #[test]
    fn a_missing_topic_is_reported_after_a_grace_period() {
        let facts = |age| SessionFacts {
            rows_wait: true,
            since_delivery: Duration::ZERO,
            waiting: missing_topic(age).map(SinkWaitReason::Topic),
            ..calm()
        };
        assert_eq!(of(&facts(Duration::from_secs(5))).0, State::WaitingForTopic);
        assert!(of(&facts(Duration::from_secs(5))).1.reason.contains("orders"));
        assert_eq!(of(&facts(Duration::ZERO)).0, State::Streaming);
    }

    #[test]
    fn a_missing_topic_may_be_mistyped_and_other_topics_continue_unless_they_are_blocked() {
        let parked = || SessionFacts { awaited_topic: missing_topic(TOPIC_PATIENCE), kafka_connected: true, ..calm() };
        let (_, Diagnosis { reason, remedy }) = of(&parked());
        assert!(reason.ends_with("unknown topic; other topics continue"), "{reason}");
        assert!(remedy.starts_with("create it; ") && remedy.contains("If the topic's name is wrong"));
        let waiting = missing_topic(TOPIC_PATIENCE).map(SinkWaitReason::Topic);
        assert_eq!(of(&SessionFacts { waiting, rows_wait: true, ..parked() }), of(&parked()));
        for blocked in [
            SessionFacts { is_reading_blocked: true, ..parked() },
            SessionFacts { kafka_connected: false, ..parked() },
            SessionFacts { unread: Some(UnreadCause::ParkedRetries), ..parked() },
        ] {
            assert!(!of(&blocked).1.reason.contains("continue"), "{}", of(&blocked).1);
        }
    }

    #[test]
    fn an_awaited_topic_hides_neither_a_slow_write_of_parked_messages_nor_a_silent_kafka() {
        let state = |seconds, only_parking_waits| {
            let (since_delivery, awaited_topic) = (Duration::from_secs(seconds), missing_topic(TOPIC_PATIENCE));
            of(&SessionFacts { rows_wait: true, only_parking_waits, since_delivery, awaited_topic, ..calm() })
        };
        assert_eq!(state(9, true).0, State::WaitingForTopic);
        assert_eq!(state(10, true), (State::Stalled, Diagnosis::new(PARKING_WAITS.0, PARKING_WAITS.1)));
        let (silent, why) = state(10, false);
        assert!(silent == State::Stalled && why.reason.starts_with("Kafka is not acknowledging"), "{why}");
    }

    #[test]
    fn the_state_stopped_takes_precedence() {
        let cause = Diagnosis::new("why", "what to do");
        let facts = SessionFacts { stopped: Some(&cause), draining: true, rows_wait: true, ..calm() };
        assert_eq!(of(&facts), (State::Stopped, cause.clone()));
    }

    #[test]
    fn a_silent_server_is_a_stall_with_a_remedy() {
        for (quiet, word) in [
            (ServerStall::NoAnswer, "pg_terminate_backend"),
            (ServerStall::ForStandby, "synchronized_standby_slots"),
            (ServerStall::CommitsWait, "synchronous_standby_names"),
        ] {
            let (state, Diagnosis { reason, remedy }) = of(&SessionFacts { server: Some(quiet), ..calm() });
            assert_eq!(state, State::Stalled);
            assert!(!reason.is_empty() && remedy.contains(word), "{remedy}");
        }
    }

    #[test]
    fn a_transaction_that_the_server_cannot_send_is_a_stall() {
        let (state, Diagnosis { reason, remedy }) =
            of(&SessionFacts { unreadable: Some(&Diagnosis::new("why", "what to do")), ..calm() });
        assert_eq!((state, reason.as_str(), remedy.as_str()), (State::Stalled, "why", "what to do"));
    }

    #[test]
    fn a_backlog_is_catching_up() {
        let facts = SessionFacts { behind: Some(Duration::from_secs(11)), ..calm() };
        assert_eq!(of(&facts).0, State::CatchingUp);
    }
}

//! The relay's states, its readiness, and the status that the probes, the status page and `walpost status` show.
//!
//! Scripts depend on the field names, so fields may be added but never renamed or removed. An unknown value is
//! serialized as `null` rather than omitted.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::failover::{PhantomStatus, RecoveryStatus};
use super::incidents::IncidentStatus;
use super::lateness::LATE_AFTER;
use super::leader::LeaderStatus;
use super::recent::RecentActivity;
use super::rings::RingStatus;
use super::scheduled::ScheduledStatus;
use super::warnings::WarningStatus;
use crate::units::Lsn;

/// A relay whose main loop has been blocked for this long is not live. This is twice the longest wait in an iteration.
pub(crate) const ITERATION_WITHIN: Duration = Duration::from_secs(30);

/// The time allowed for the main loop to start. It is generous, because a restart would only repeat the startup.
pub(crate) const FIRST_ITERATION_WITHIN: Duration = Duration::from_secs(60);

label_enum! {
    /// The state of a relay. The status, the metrics and the logs all use these names.
    #[derive(Default)]
    State {
        /// No session has started yet.
        #[default]
        Starting = "starting",
        /// Another relay holds the slot. This state is ready, because a rolling update could otherwise never finish.
        Standby = "standby",
        /// The relay is streaming, but is more than 10 seconds behind.
        CatchingUp = "catching_up",
        Streaming = "streaming",
        /// The oldest row has waited 10 seconds for Kafka, Postgres has unexpectedly stopped sending, or a committed
        /// transaction is not yet visible.
        Stalled = "stalled",
        /// A topic does not exist, or rejects records because of an ACL or a policy.
        WaitingForTopic = "waiting_for_topic",
        /// The relay has encountered a poison message, and `on_poison` is `stop`.
        Stopped = "stopped",
        /// The relay is shutting down, and is delivering the rows that it has read.
        Draining = "draining",
        /// The slot was dropped or invalidated.
        Lost = "lost",
        /// The slot was advanced or recreated, so rows may be missing.
        Gap = "gap",
        /// The publication has changed since the slot was last read.
        PublicationChanged = "publication_changed",
        /// This relay, another one or a command is running a recovery.
        Recovering = "recovering",
        /// No relay responds. Only `walpost status` reports this state.
        NotRunning = "not_running",
    }
}

impl State {
    /// Returns whether `/readyz` responds with 200.
    pub fn is_ready(self) -> bool {
        matches!(self, State::Standby | State::CatchingUp | State::Streaming)
    }

    /// Returns whether the state persists until an operator intervenes.
    pub fn needs_decision(self) -> bool {
        matches!(self, State::Stopped | State::Lost | State::Gap | State::PublicationChanged)
    }

    /// Returns a general description of the state, which is shown if no reason was given.
    pub fn meaning(self) -> &'static str {
        match self {
            State::Starting => "the relay is starting",
            State::Standby => "another relay holds the slot; this relay takes over when that one stops",
            State::CatchingUp => "rows are being published, more than 10 s behind",
            State::Streaming => "rows are published as they are committed",
            State::Stalled => "rows are waiting and none has been delivered, or Postgres has stopped sending",
            State::WaitingForTopic => "a topic is rejecting records",
            State::Stopped => "the relay has stopped publishing and needs an operator",
            State::Draining => "the relay is shutting down and delivering the rows that it has read",
            State::Lost => "the replication slot is lost",
            State::Gap => "the replication slot was advanced or recreated, so rows may be missing",
            State::PublicationChanged => "the publication was changed, so rows may be missing",
            State::Recovering => "a recovery is running, and streaming resumes when it has finished",
            State::NotRunning => "no relay responds",
        }
    }
}

/// The JSON document that `/status` and `walpost status --json` return.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub state: State,
    /// One sentence that explains the state.
    pub reason: Option<String>,
    /// What the operator should do about the state.
    pub remedy: Option<String>,
    #[serde(default)]
    pub slot: SlotStatus,
    /// The distance from the slot's `confirmed_flush_lsn` to the end of the WAL.
    pub lag_bytes: Option<u64>,
    /// The age of the oldest row that Kafka has not yet acknowledged, or 0 if there is none.
    pub oldest_unconfirmed_seconds: Option<f64>,
    #[serde(default)]
    pub in_flight: InFlightStatus,
    #[serde(default)]
    pub parked: ParkedStatus,
    /// It is null unless the outbox has a table of scheduled events, and this relay releases them.
    pub scheduled: Option<ScheduledStatus>,
    /// The number of records that Kafka has acknowledged since the relay started.
    pub published: Option<u64>,
    #[serde(default)]
    pub kafka: ConnectionStatus,
    #[serde(default)]
    pub postgres: ConnectionStatus,
    #[serde(default)]
    pub producers: ProducerStatus,
    /// The reason why marking or deleting published rows fails. Streaming is not affected.
    #[serde(default)]
    pub cleanup_error: Option<String>,
    /// Likely mistakes of the operator, which do not stop the relay.
    #[serde(default)]
    pub warnings: Vec<WarningStatus>,
    /// The last incident that this process has closed.
    pub last_incident: Option<IncidentStatus>,
    /// The last automatic recovery that this process has completed.
    pub last_recovery: Option<RecoveryStatus>,
    /// The records whose transactions were lost in the last failover.
    pub phantoms: Option<PhantomStatus>,
    /// The relay that holds the slot. It is null unless this relay is a standby and the slot's reader is walpost.
    pub leader: Option<LeaderStatus>,
    /// The database, as `host:port/name`.
    pub database: Option<String>,
    /// The system identifier of the server and the OID of the database, as `identifier/oid`.
    pub database_id: Option<String>,
    /// The outbox table, as in the settings. Several tables are separated by commas.
    pub table: Option<String>,
    /// The version of the responding relay.
    pub version: Option<String>,
    /// The activity of the last hour.
    pub recent: Option<RecentActivity>,
    /// The shards that this process relays. The field is omitted if the outbox is not sharded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardStatus>,
    /// The rings of partitions that this process turns. The field is omitted if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rings: Vec<RingStatus>,
}

impl Status {
    /// Returns the state of the connection to Kafka. A standby does not watch that connection.
    pub(super) fn current_kafka(&self) -> Option<&ConnectionStatus> {
        (self.state != State::Standby).then_some(&self.kafka)
    }

    /// Creates a status in which only the state is known.
    pub fn of(state: State) -> Status {
        Status { state, ..Status::default() }
    }

    /// Returns the state that determines whether rows are published. On a standby with a blocked leader, this is the
    /// leader's state.
    pub fn outbox_state(&self) -> State {
        self.leader.as_ref().and_then(LeaderStatus::blocked_state).unwrap_or(self.state)
    }

    /// Returns the anchor of the runbook section for the state, or `None` if the relay and its leader are ready.
    pub fn runbook_section(&self) -> Option<String> {
        let state = self.outbox_state();
        (!state.is_ready()).then(|| format!("state-{state}"))
    }

    /// Returns whether this relay reads the slot, and therefore knows which rows are waiting.
    pub(super) fn reads_rows(&self) -> bool {
        use State::{CatchingUp, Draining, Stalled, Stopped, Streaming, WaitingForTopic};
        matches!(self.state, CatchingUp | Streaming | Stalled | WaitingForTopic | Stopped | Draining)
    }

    /// Returns an urgent warning that applies regardless of the state.
    pub fn alarm(&self) -> Option<&'static str> {
        (self.slot.wal_status == Some(WalStatus::Unreserved)).then_some(
            "the slot is about to be invalidated: the next Postgres checkpoint may remove WAL that it needs; if the \
             disk has free space, raise max_slot_wal_keep_size now",
        )
    }

    /// Returns the lag samples for a chart. The last one is raised to the current lag, which is shown beside the chart.
    pub fn lag_history(&self) -> Vec<Option<f64>> {
        let mut samples = self.recent.as_ref().map(|recent| recent.history.lag_bytes.clone()).unwrap_or_default();
        if let Some(Some(last)) = samples.last_mut() {
            *last = self.lag_bytes.unwrap_or(0).max(*last);
        }
        samples.into_iter().map(|bytes| bytes.map(|bytes| bytes as f64)).collect()
    }

    /// Returns a note to show with the slot's figures while they cannot be refreshed.
    pub fn staleness(&self) -> Option<&'static str> {
        (self.postgres.connected == Some(false)).then_some("stale: Postgres is not connected")
    }

    /// Returns the reason, or else a general description of the state.
    pub fn reason(&self) -> &str {
        match &self.reason {
            Some(reason) => reason,
            None if self.state == State::Streaming && self.parked.messages > Some(0) => {
                if self.parked.keys == Some(0) {
                    "parked messages are blocked, and later events overtake them; the other rows are being published"
                } else {
                    "parked messages are blocked, and so are some keys; the other rows are being published"
                }
            }
            None => self.state.meaning(),
        }
    }

    /// Returns for how many seconds the oldest row has been waiting, if that is far longer than a delivery takes.
    pub(super) fn unusual_wait(&self) -> Option<f64> {
        if !self.reads_rows() {
            return None;
        }
        self.oldest_unconfirmed_seconds.filter(|seconds| *seconds > LATE_AFTER.as_secs_f64())
    }

    /// Returns the number of events that the relay has read, and that are in flight or parked.
    pub(super) fn waiting_events(&self) -> Option<u64> {
        if !self.reads_rows() {
            return None;
        }
        Some(self.in_flight.messages? + self.parked.messages.unwrap_or(0))
    }

    /// Returns whether rows are not being published, or only with a delay.
    pub(super) fn is_delayed(&self) -> bool {
        !self.outbox_state().is_ready() || self.state == State::CatchingUp || self.unusual_wait().is_some()
    }
}

/// The status of one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShardStatus {
    pub state: State,
    pub reason: Option<String>,
    pub remedy: Option<String>,
    #[serde(default)]
    pub slot: SlotStatus,
    pub lag_bytes: Option<u64>,
    pub oldest_unconfirmed_seconds: Option<f64>,
    #[serde(default)]
    pub in_flight: InFlightStatus,
    #[serde(default)]
    pub parked: ParkedStatus,
    pub published: Option<u64>,
    pub last_recovery: Option<RecoveryStatus>,
}

impl ShardStatus {
    pub fn of(status: Status) -> ShardStatus {
        ShardStatus {
            state: status.state,
            reason: status.reason,
            remedy: status.remedy,
            slot: status.slot,
            lag_bytes: status.lag_bytes,
            oldest_unconfirmed_seconds: status.oldest_unconfirmed_seconds,
            in_flight: status.in_flight,
            parked: status.parked,
            published: status.published,
            last_recovery: status.last_recovery,
        }
    }
}

/// The slot as `pg_replication_slots` shows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotStatus {
    pub name: Option<String>,
    /// Whether a connection is streaming from the slot.
    pub active: Option<bool>,
    pub wal_status: Option<WalStatus>,
    pub restart_lsn: Option<Lsn>,
    pub confirmed_flush_lsn: Option<Lsn>,
    /// The distance from `restart_lsn` to the end of the WAL, which Postgres retains for this slot.
    pub retained_wal_bytes: Option<u64>,
    /// `safe_wal_size`: the amount of WAL that can be written before Postgres may invalidate the slot. It is negative
    /// once the limit is exceeded, and null if there is no limit (`max_slot_wal_keep_size = -1`).
    pub safe_wal_bytes: Option<i64>,
}

label_enum! {
    /// The values of `pg_replication_slots.wal_status`.
    WalStatus {
        Reserved = "reserved",
        Extended = "extended",
        Unreserved = "unreserved",
        Lost = "lost",
    }
}

impl WalStatus {
    /// Parses the value that Postgres reports. Returns `None` for a value that this version does not know.
    pub fn from_postgres(text: &str) -> Option<WalStatus> {
        WalStatus::ALL.into_iter().find(|status| status.as_str() == text)
    }
}

/// The rows that were read and that Kafka has not yet acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InFlightStatus {
    pub messages: Option<u64>,
    pub bytes: Option<u64>,
}

/// The Kafka producers, of which each shard has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProducerStatus {
    pub count: Option<u64>,
    /// Whether the relay publishes with the direct producer instead of librdkafka.
    pub direct: Option<bool>,
    /// Why the relay uses that producer.
    pub reason: Option<String>,
    /// Whether a broker has recently delayed records because of a quota.
    pub throttled: Option<bool>,
}

/// The messages in `walpost.parked_messages`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ParkedStatus {
    pub messages: Option<u64>,
    /// The number of keys that are blocked by a parked message.
    pub keys: Option<u64>,
}

/// The state of the connection to Postgres or Kafka.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionStatus {
    pub connected: Option<bool>,
    /// The most recent error while the connection is down.
    pub error: Option<String>,
}

impl ConnectionStatus {
    pub fn connected() -> ConnectionStatus {
        ConnectionStatus { connected: Some(true), error: None }
    }

    pub fn failed(error: impl Into<String>) -> ConnectionStatus {
        ConnectionStatus { connected: Some(false), error: Some(error.into()) }
    }
}

/// Returns whether the main loop is running, or the process is still within its startup time. Liveness depends on
/// neither Postgres nor Kafka, because restarting the relay would not repair them.
pub(crate) fn is_live(since_start: Duration, since_iteration: Option<Duration>) -> bool {
    match since_iteration {
        Some(since_iteration) => since_iteration <= ITERATION_WITHIN,
        None => since_start <= FIRST_ITERATION_WITHIN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_of_the_lag_includes_its_current_value() {
        let mut recent = RecentActivity::default();
        recent.history.lag_bytes = vec![Some(7), None, Some(3)];
        let status = Status { lag_bytes: Some(9), recent: Some(recent), ..Status::default() };
        assert_eq!(status.lag_history(), [Some(7.0), None, Some(9.0)]);
    }

    #[test]
    fn exactly_the_documented_states_are_ready() {
        let ready: Vec<_> = State::ALL.into_iter().filter(|state| state.is_ready()).map(State::as_str).collect();
        assert_eq!(ready, ["standby", "catching_up", "streaming"]);
    }

    #[test]
    fn a_state_has_the_same_name_in_json_and_text() {
        for state in State::ALL {
            assert_eq!(serde_json::to_value(state).unwrap(), state.as_str());
        }
        for status in WalStatus::ALL {
            assert_eq!(serde_json::to_value(status).unwrap(), status.as_str());
            assert_eq!(WalStatus::from_postgres(status.as_str()), Some(status));
        }
        assert_eq!(WalStatus::from_postgres("something new"), None);
    }

    #[test]
    fn every_documented_field_is_present_and_null_while_unknown() {
        let json = serde_json::to_value(Status::of(State::NotRunning)).unwrap();
        let expected = serde_json::json!({
            "state": "not_running", "reason": null, "remedy": null,
            "slot": {
                "name": null, "active": null, "wal_status": null, "restart_lsn": null, "confirmed_flush_lsn": null,
                "retained_wal_bytes": null, "safe_wal_bytes": null,
            },
            "lag_bytes": null, "oldest_unconfirmed_seconds": null,
            "in_flight": { "messages": null, "bytes": null },
            "parked": { "messages": null, "keys": null },
            "scheduled": null,
            "published": null,
            "kafka": { "connected": null, "error": null },
            "postgres": { "connected": null, "error": null },
            "producers": { "count": null, "direct": null, "reason": null, "throttled": null },
            "cleanup_error": null, "warnings": [], "last_incident": null, "last_recovery": null, "phantoms": null,
            "leader": null, "database": null, "database_id": null, "table": null,
            "version": null,
            "recent": null,
        });
        assert_eq!(serde_json::to_string_pretty(&json).unwrap(), serde_json::to_string_pretty(&expected).unwrap());
    }

    #[test]
    fn a_status_reads_back_as_it_was_written() {
        let mut status = Status::of(State::Stalled);
        status.slot.restart_lsn = Some(Lsn(0x16_B374_D848));
        status.slot.wal_status = Some(WalStatus::Unreserved);
        status.slot.safe_wal_bytes = Some(-5);
        status.kafka = ConnectionStatus::failed("refused");
        let text = serde_json::to_string(&status).unwrap();
        assert!(text.contains("\"restart_lsn\":\"16/B374D848\""), "{text}");
        assert_eq!(serde_json::from_str::<Status>(&text).unwrap(), status);
    }

    #[test]
    fn fields_that_an_older_relay_lacks_or_a_newer_one_adds_do_not_matter() {
        let status: Status = serde_json::from_str(r#"{"state":"streaming","slot":{"name":"a"},"new":1}"#).unwrap();
        assert_eq!((status.state, status.slot.name.as_deref()), (State::Streaming, Some("a")));
    }

    #[test]
    fn a_relay_is_alive_if_its_loop_runs_or_it_has_just_started() {
        let seconds = Duration::from_secs;
        assert!(is_live(seconds(59), None));
        assert!(!is_live(seconds(61), None));
        assert!(is_live(seconds(100_000), Some(seconds(30))));
        assert!(!is_live(seconds(31), Some(seconds(31))));
    }
}

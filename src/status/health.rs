//! What the relay reports: its state, whether that counts as ready, and the status that the probe, the page and
//! `walpost status` all show. The field names are a promise to scripts: fields may be added, never renamed or removed.
//! A field that is not known is `null`, never left out.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::leader::LeaderStatus;
use super::recent::RecentActivity;
use crate::units::Lsn;

/// A relay that has not turned its loop for this long no longer works. Twice the longest wait inside a turn.
pub const TURN_WITHIN: Duration = Duration::from_secs(30);

/// How long a start may take before its first turn. A restart by the orchestrator would only start it over.
pub const FIRST_TURN_WITHIN: Duration = Duration::from_secs(60);

label_enum! {
    /// What the relay is doing. Only these words appear in the status, in the metrics and in the logs.
    #[derive(Default)]
    State {
        /// Before the first session.
        #[default]
        Starting = "starting",
        /// Another relay holds the slot; this one takes over when it ends. Ready, or no rolling update would ever finish.
        Standby = "standby",
        /// Streaming, more than 10 s behind.
        CatchingUp = "catching_up",
        Streaming = "streaming",
        /// The oldest row has waited for Kafka for 10 s, or nothing comes from Postgres, although it should.
        Stalled = "stalled",
        /// A topic refuses: unknown, not authorised, or refused by policy.
        WaitingForTopic = "waiting_for_topic",
        /// A poison message under `on_poison = "stop"`.
        Stopped = "stopped",
        /// Told to stop; delivering what was read.
        Draining = "draining",
        /// The slot is gone or invalidated.
        Lost = "lost",
        /// The slot was moved or re-created: rows may be missing.
        Gap = "gap",
        /// The publication is not the one that the slot was read with.
        PublicationChanged = "publication_changed",
        /// A recovery is running; `run` refuses meanwhile.
        Recovering = "recovering",
        /// No relay answers. Said only by `walpost status`.
        NotRunning = "not_running",
    }
}

impl State {
    /// Whether `/readyz` answers 200.
    pub fn is_ready(self) -> bool {
        matches!(self, State::Standby | State::CatchingUp | State::Streaming)
    }

    /// Whether waiting does not help: a manual decision is required.
    pub fn needs_decision(self) -> bool {
        matches!(self, State::Stopped | State::Lost | State::Gap | State::PublicationChanged)
    }

    /// What is true of the state in general, for when no reason was given.
    pub fn meaning(self) -> &'static str {
        match self {
            State::Starting => "the relay is starting",
            State::Standby => "another relay holds the slot; this one takes over when that one ends",
            State::CatchingUp => "rows are being published, more than 10 s behind",
            State::Streaming => "rows are published as they are committed",
            State::Stalled => "rows wait and none was delivered, or nothing comes from Postgres",
            State::WaitingForTopic => "a topic refuses rows",
            State::Stopped => "a message can never be sent as it is, and on_poison = \"stop\" holds the position",
            State::Draining => "the relay was told to stop and delivers what it has read",
            State::Lost => "the replication slot is lost",
            State::Gap => "the replication slot was moved or re-created, so rows may be missing",
            State::PublicationChanged => "the publication was changed, so rows may be missing",
            State::Recovering => "a recovery is at work, and the relay waits for its end",
            State::NotRunning => "no relay answers",
        }
    }
}

/// The JSON of `/status` and of `walpost status --json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub state: State,
    /// One sentence: why it is in this state.
    pub reason: Option<String>,
    /// What to do about it.
    pub remedy: Option<String>,
    #[serde(default)]
    pub slot: SlotStatus,
    /// From the slot's `confirmed_flush_lsn` to the end of the write-ahead log.
    pub lag_bytes: Option<u64>,
    /// The age of the oldest row that was read and is not yet confirmed by the broker; 0 when there is none.
    pub oldest_unconfirmed_seconds: Option<f64>,
    #[serde(default)]
    pub in_flight: InFlightStatus,
    #[serde(default)]
    pub parked: ParkedStatus,
    /// Records that the broker has confirmed since the relay started.
    pub published: Option<u64>,
    #[serde(default)]
    pub kafka: ConnectionStatus,
    #[serde(default)]
    pub postgres: ConnectionStatus,
    /// Why published rows are not marked or deleted as the settings ask. Streaming does not depend on it.
    #[serde(default)]
    pub cleanup_error: Option<String>,
    /// On a standby: the relay that holds the slot. Null otherwise, and if another program holds it.
    pub leader: Option<LeaderStatus>,
    /// `host:port/name`.
    pub database: Option<String>,
    /// The outbox table, as in the settings. Several tables are separated by commas.
    pub table: Option<String>,
    /// The version of the relay that answers.
    pub version: Option<String>,
    /// The last minutes.
    pub recent: Option<RecentActivity>,
    /// Of a divided outbox: each of its shards that this process relays. Absent otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardStatus>,
}

impl Status {
    /// A status of which nothing is known but the state.
    pub fn of(state: State) -> Status {
        Status { state, ..Status::default() }
    }

    /// The state that decides whether rows are published: on a standby, that of a blocked leader.
    pub fn outbox_state(&self) -> State {
        self.leader.as_ref().and_then(LeaderStatus::blocked_state).unwrap_or(self.state)
    }

    /// The anchor of the runbook's section, unless the relay and its leader are ready.
    pub fn runbook_section(&self) -> Option<String> {
        let state = self.outbox_state();
        (!state.is_ready()).then(|| format!("state-{state}"))
    }

    /// Whether this relay reads the slot, and so knows which rows wait.
    pub(super) fn reads_rows(&self) -> bool {
        use State::{CatchingUp, Draining, Stalled, Stopped, Streaming, WaitingForTopic};
        matches!(self.state, CatchingUp | Streaming | Stalled | WaitingForTopic | Stopped | Draining)
    }

    /// An urgent warning, in any state.
    pub fn alarm(&self) -> Option<&'static str> {
        (self.slot.wal_status == Some(WalStatus::Unreserved)).then_some(
            "the slot is being given up: the server's next checkpoint may remove log that it needs, and then it is lost; if the disk \
             has room, raise max_slot_wal_keep_size at once",
        )
    }

    /// The samples of the lag for a chart. The last one is raised to the current lag, which is shown beside the chart.
    pub fn lag_history(&self) -> Vec<Option<f64>> {
        let mut samples = self.recent.as_ref().map(|recent| recent.history.lag_bytes.clone()).unwrap_or_default();
        if let Some(Some(last)) = samples.last_mut() {
            *last = self.lag_bytes.unwrap_or(0).max(*last);
        }
        samples.into_iter().map(|bytes| bytes.map(|bytes| bytes as f64)).collect()
    }

    /// A caveat for the slot's figures while they cannot be refreshed.
    pub fn staleness(&self) -> Option<&'static str> {
        (self.postgres.connected == Some(false)).then_some("stale: Postgres is not connected")
    }

    /// The reason, or what the state means in general.
    pub fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_else(|| self.state.meaning())
    }
}

/// One shard of a divided outbox.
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
}

impl ShardStatus {
    pub fn of(status: Status) -> ShardStatus {
        let Status {
            state,
            reason,
            remedy,
            slot,
            lag_bytes,
            oldest_unconfirmed_seconds,
            in_flight,
            parked,
            published,
            ..
        } = status;
        ShardStatus { state, reason, remedy, slot, lag_bytes, oldest_unconfirmed_seconds, in_flight, parked, published }
    }
}

/// The slot as `pg_replication_slots` shows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotStatus {
    pub name: Option<String>,
    /// Whether a connection streams from it now.
    pub active: Option<bool>,
    pub wal_status: Option<WalStatus>,
    pub restart_lsn: Option<Lsn>,
    pub confirmed_flush_lsn: Option<Lsn>,
    /// From `restart_lsn` to the end of the write-ahead log: what the server keeps for this slot.
    pub retained_wal_bytes: Option<u64>,
    /// `safe_wal_size`: what may still be written before the slot is in danger. Negative once it is. Null also where
    /// no cap is set (`max_slot_wal_keep_size = -1`): then nothing bounds what the slot holds but the disk.
    pub safe_wal_bytes: Option<i64>,
}

label_enum! {
    /// `pg_replication_slots.wal_status`.
    WalStatus {
        Reserved = "reserved",
        Extended = "extended",
        Unreserved = "unreserved",
        Lost = "lost",
    }
}

impl WalStatus {
    /// As Postgres prints it; None for a word that this version does not know.
    pub fn from_postgres(text: &str) -> Option<WalStatus> {
        WalStatus::ALL.into_iter().find(|status| status.as_str() == text)
    }
}

/// Read, and not yet confirmed by the broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InFlightStatus {
    pub messages: Option<u64>,
    pub bytes: Option<u64>,
}

/// Stored in `walpost.parked_messages`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ParkedStatus {
    pub messages: Option<u64>,
    /// Keys whose later messages are held behind a parked one.
    pub keys: Option<u64>,
}

/// The connection to Postgres or to Kafka.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionStatus {
    pub connected: Option<bool>,
    /// The last error while not connected.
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

/// Whether the process should be left alone: its loop turns, or it is young enough not to have begun. Depends on
/// neither server: a restart fixes neither a broker nor a database.
pub fn is_live(since_start: Duration, since_turn: Option<Duration>) -> bool {
    match since_turn {
        Some(since_turn) => since_turn <= TURN_WITHIN,
        None => since_start <= FIRST_TURN_WITHIN,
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
    fn exactly_the_promised_states_are_ready() {
        let ready: Vec<_> = State::ALL.into_iter().filter(|state| state.is_ready()).map(State::as_str).collect();
        assert_eq!(ready, ["standby", "catching_up", "streaming"]);
    }

    #[test]
    fn a_state_has_the_same_word_in_json_as_elsewhere() {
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
    fn every_promised_field_is_there_and_null_while_unknown() {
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
            "published": null,
            "kafka": { "connected": null, "error": null },
            "postgres": { "connected": null, "error": null },
            "cleanup_error": null,
            "leader": null, "database": null, "table": null,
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
    fn alive_is_who_turns_or_has_just_started() {
        let seconds = Duration::from_secs;
        assert!(is_live(seconds(59), None));
        assert!(!is_live(seconds(61), None));
        assert!(is_live(seconds(100_000), Some(seconds(30))));
        assert!(!is_live(seconds(31), Some(seconds(31))));
    }
}

//! Summarizes a status in a few key figures for the status page and `walpost top`. This module does no I/O.

use super::describe::{held_back, latency_bound, or_unknown};
use super::health::{State, Status, WalStatus};
use crate::units::{human_bytes, human_count, human_estimate, human_rate, human_seconds};

/// The WAL headroom is highlighted if the slot will be invalidated within this time.
const HEADROOM_SECONDS_MIN: f64 = 3600.0;

/// One key figure of the status, such as the lag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFigure {
    pub label: &'static str,
    pub value: String,
    /// A few words that explain the value. They may be empty.
    pub detail: String,
    /// Whether the figure needs attention.
    pub alarming: bool,
}

/// The severity of a state, which determines its color.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    Good,
    /// The state is temporary, or only a part of the work is blocked.
    Busy,
    Bad,
}

/// Returns the name of a state as a heading, such as `Waiting for topic`.
pub fn state_title(state: State) -> String {
    let mut words = state.as_str().replace('_', " ");
    if let Some(first) = words.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    words
}

pub fn severity(state: State) -> Severity {
    match state {
        State::Streaming | State::Standby => Severity::Good,
        State::Starting | State::CatchingUp | State::Draining | State::Recovering => Severity::Busy,
        _ => Severity::Bad,
    }
}

/// Returns the severity of the whole status, which is not good while a key is blocked, cleanup fails or there is a warning.
pub fn overall_severity(status: &Status) -> Severity {
    if needs_attention(status) { Severity::Busy } else { severity(status.outbox_state()) }
}

pub(super) fn needs_attention(status: &Status) -> bool {
    let has_problem = status.parked.messages > Some(0) || status.cleanup_error.is_some() || !status.warnings.is_empty();
    status.outbox_state().is_ready() && has_problem
}

/// Names the database, table and slot of the relay, so that two deployments can be told apart.
pub fn outbox_title(status: &Status) -> String {
    let slot = Some(status.slot.name.as_deref().unwrap_or("not known yet"));
    let parts = [("database", status.database.as_deref()), ("table", status.table.as_deref()), ("slot", slot)];
    let parts = parts.into_iter().filter_map(|(label, name)| Some(format!("{label} {}", name?)));
    parts.collect::<Vec<_>>().join(", ")
}

/// Describes whether the relay is ready, and whether it or its leader needs an operator.
pub fn readiness(status: &Status) -> &'static str {
    match status.state {
        state if state.is_ready() && !status.outbox_state().is_ready() => "ready, but the leader is not",
        _ if needs_attention(status) && status.cleanup_error.is_some() => "ready, but cleanup is failing",
        _ if needs_attention(status) && status.parked.messages > Some(0) => "ready, but messages are parked",
        _ if needs_attention(status) => "ready, with a warning",
        state if state.is_ready() => "ready",
        _ => "not ready",
    }
}

/// Returns the key figures, with the most important first.
pub fn summaries(status: &Status) -> Vec<KeyFigure> {
    // Only the leader has the other figures.
    if status.state == State::Standby {
        return [lag, parked, headroom, connections].map(|summary| summary(status)).into();
    }
    [lag, latency, published, waiting, parked, headroom, connections].map(|summary| summary(status)).into()
}

fn normal(label: &'static str, value: String, detail: String) -> KeyFigure {
    KeyFigure { label, value, detail, alarming: false }
}

/// The lag is a time if the relay reads the slot. Otherwise, only the amount of WAL is known.
fn lag(status: &Status) -> KeyFigure {
    let wal = status.lag_bytes.map(human_bytes);
    let (value, detail) = match (status.oldest_unconfirmed_seconds.filter(|_| status.reads_rows()), wal) {
        (Some(seconds), wal) => {
            let value = if seconds < 0.001 { "0 s".to_owned() } else { human_seconds(seconds) };
            (value, wal.map(|wal| format!("{wal} of WAL")).unwrap_or_default())
        }
        (None, Some(wal)) => (wal, "of WAL; waiting rows are unknown".to_owned()),
        (None, None) => ("unknown".to_owned(), String::new()),
    };
    let detail = status.staleness().map_or(detail, str::to_owned);
    KeyFigure { label: "Lag", value, detail, alarming: status.unusual_wait().is_some() }
}

fn latency(status: &Status) -> KeyFigure {
    const LABEL: &str = "Latency";
    let Some(recent) = status.recent.as_ref().filter(|_| status.reads_rows()) else {
        return normal(LABEL, "unknown".to_owned(), String::new());
    };
    // The percentiles describe only the rows that have arrived.
    if status.unusual_wait().is_some() {
        return normal(LABEL, "delayed".to_owned(), "until the waiting rows have arrived".to_owned());
    }
    if matches!(status.state, State::Stalled | State::Stopped) {
        return normal(LABEL, "unknown".to_owned(), "no rows are being published".to_owned());
    }
    let Some((median, p99)) = recent.latency_p50_seconds.zip(recent.latency_p99_seconds) else {
        return normal(LABEL, "unknown".to_owned(), "no rows in the last minute".to_owned());
    };
    normal(LABEL, latency_bound(median), format!("median; p99 {}", latency_bound(p99)))
}

fn published(status: &Status) -> KeyFigure {
    let rate = status.recent.as_ref().and_then(|recent| recent.published_per_second);
    let detail = status.published.map(|count| format!("{} since startup", human_count(count)));
    normal("Published", or_unknown(rate.map(human_rate)), detail.unwrap_or_default())
}

fn waiting(status: &Status) -> KeyFigure {
    let detail = if status.is_delayed() { "more events may be in the WAL" } else { "events in flight or parked" };
    normal("Waiting", or_unknown(status.waiting_events().map(human_count)), detail.to_owned())
}

fn parked(status: &Status) -> KeyFigure {
    let count = status.parked.messages.unwrap_or_default();
    if count == 0 {
        return normal("Parked", or_unknown(status.parked.messages.map(|_| "none".to_owned())), String::new());
    }
    let messages = if count == 1 { "message" } else { "messages" };
    let detail = format!("{messages}{}: `walpost parked list`", held_back(status));
    KeyFigure { label: "Parked", value: human_count(count), detail, alarming: true }
}

/// Summarizes how much more WAL Postgres can retain for the slot. While that amount shrinks, it is shown as a time.
fn headroom(status: &Status) -> KeyFigure {
    const LABEL: &str = "WAL headroom";
    let slot = &status.slot;
    let recent = status.recent.as_ref();
    let exhausted = |detail: &str| KeyFigure { alarming: true, ..normal(LABEL, "none".to_owned(), detail.to_owned()) };
    match (slot.safe_wal_bytes, slot.wal_status) {
        (_, Some(WalStatus::Lost)) => exhausted("the slot is lost"),
        (Some(..=0), _) => exhausted("the slot may be invalidated at any moment"),
        (Some(bytes), wal_status) => {
            let bytes = human_bytes(bytes.unsigned_abs());
            match recent.and_then(|recent| recent.safe_wal_seconds) {
                Some(seconds) => KeyFigure {
                    label: LABEL,
                    value: human_estimate(seconds),
                    detail: format!("{bytes} left, at the current rate"),
                    alarming: seconds < HEADROOM_SECONDS_MIN || wal_status == Some(WalStatus::Unreserved),
                },
                None if status.is_delayed() => {
                    normal(LABEL, bytes, status.staleness().unwrap_or("until the slot is invalidated").to_owned())
                }
                None => normal(LABEL, bytes, "retained WAL is not accumulating".to_owned()),
            }
        }
        (None, None) => normal(LABEL, "unknown".to_owned(), String::new()),
        (None, Some(_)) => {
            let kept = slot.retained_wal_bytes.map(|bytes| format!("{} retained", human_bytes(bytes)));
            let grows = recent.and_then(|recent| recent.retained_wal_bytes_per_second).filter(|rate| *rate >= 1.0);
            let grows = grows.map(|rate| format!("growing {}/s", human_bytes(rate as u64)));
            let facts: Vec<String> = kept.into_iter().chain(grows).collect();
            normal(LABEL, "no limit".to_owned(), format!("except the disk; {}", facts.join(", ")))
        }
    }
}

fn connections(status: &Status) -> KeyFigure {
    const LABEL: &str = "Connections";
    let ends = [("Postgres", Some(&status.postgres)), ("Kafka", status.current_kafka())];
    let watched = ends.into_iter().filter_map(|(name, end)| Some((name, end?)));
    let down = Vec::from_iter(watched.filter(|(_, end)| end.connected == Some(false)));
    if !down.is_empty() {
        let names = Vec::from_iter(down.iter().map(|(name, _)| *name));
        // Without an error, the connection may well be open.
        let (value, detail) = if down.iter().all(|(_, end)| end.error.is_none()) {
            ("no response".to_owned(), format!("from {}", names.join(" or ")))
        } else {
            (format!("no {}", names.join(", no ")), "not connected".to_owned())
        };
        return KeyFigure { label: LABEL, value, detail, alarming: true };
    }
    if status.current_kafka().is_none() {
        return normal(LABEL, or_unknown(status.postgres.connected.map(|_| "up")), "Postgres".to_owned());
    }
    let known = status.postgres.connected.is_some() && status.kafka.connected.is_some();
    normal(LABEL, or_unknown(known.then_some("both up")), "Postgres and Kafka".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{ConnectionStatus, RecentActivity};
    use crate::units::ago;

    fn answer(status: &Status, label: &str) -> (String, String, bool) {
        let found = summaries(status).into_iter().find(|answer| answer.label == label).unwrap();
        (found.value, found.detail, found.alarming)
    }

    #[test]
    fn an_unknown_status_raises_no_alarm() {
        let status = Status::of(State::NotRunning);
        assert!(summaries(&status).iter().all(|answer| !answer.alarming && answer.value == "unknown"));
    }

    #[test]
    fn wal_headroom_is_shown_as_a_time_while_it_shrinks() {
        let mut status = Status::of(State::Stalled);
        let room = |status: &Status| answer(status, "WAL headroom");
        status.slot.wal_status = Some(WalStatus::Extended);
        status.slot.retained_wal_bytes = Some(5 << 20);
        assert_eq!(room(&status), ("no limit".into(), "except the disk; 5.0 MiB retained".into(), false));
        status.slot.safe_wal_bytes = Some(3 << 30);
        assert_eq!(room(&status).0, "3.0 GiB");
        let recent = |seconds| Some(RecentActivity { safe_wal_seconds: Some(seconds), ..RecentActivity::default() });
        status.recent = recent(20_000.0);
        assert_eq!(room(&status), ("5 h".into(), "3.0 GiB left, at the current rate".into(), false));
        status.recent = recent(600.0);
        assert!(room(&status).2);
        status.slot.safe_wal_bytes = Some(-1);
        assert_eq!((room(&status).0.as_str(), room(&status).2), ("none", true));
    }

    #[test]
    fn the_lag_is_a_time_while_the_relay_reads_rows() {
        let mut status = Status {
            lag_bytes: Some(3 << 20),
            oldest_unconfirmed_seconds: Some(42.0),
            ..Status::of(State::CatchingUp)
        };
        assert_eq!(answer(&status, "Lag"), ("42.0 s".into(), "3.0 MiB of WAL".into(), true));
        status.state = State::Standby;
        assert_eq!(answer(&status, "Lag").0, "3.0 MiB");
        let labels = Vec::from_iter(summaries(&status).iter().map(|figure| figure.label));
        assert_eq!(labels, ["Lag", "Parked", "WAL headroom", "Connections"]);
    }

    #[test]
    fn the_latency_is_shown_as_bounds() {
        let recent =
            RecentActivity { latency_p50_seconds: Some(0.0025), latency_p99_seconds: Some(2.5), ..Default::default() };
        let status = Status { recent: Some(recent), ..Status::of(State::Streaming) };
        assert_eq!(answer(&status, "Latency"), ("< 2.5 ms".into(), "median; p99 < 2.5 s".into(), false));
        assert_eq!([120.0, 300.0, 604.0].map(latency_bound), ["< 120 s", "< 5 min", "< 11 min"]);
    }

    #[test]
    fn an_outage_shows_no_figure_of_a_healthy_relay() {
        let recent =
            RecentActivity { latency_p50_seconds: Some(0.025), latency_p99_seconds: Some(0.025), ..Default::default() };
        let mut status = Status { recent: Some(recent), ..Status::of(State::Stalled) };
        status.slot.safe_wal_bytes = Some(3 << 30);
        assert_eq!(answer(&status, "WAL headroom").1, "until the slot is invalidated");
        assert_eq!(answer(&status, "Latency").0, "unknown");
        status.oldest_unconfirmed_seconds = Some(34.0);
        assert_eq!([answer(&status, "Lag").0, answer(&status, "Latency").0], ["34.0 s", "delayed"]);
    }

    #[test]
    fn a_disconnected_server_and_parked_messages_are_highlighted() {
        let mut status = Status::of(State::Stalled);
        status.kafka = ConnectionStatus::failed("refused");
        status.postgres = ConnectionStatus::connected();
        assert_eq!(answer(&status, "Connections"), ("no Kafka".into(), "not connected".into(), true));
        status.kafka.error = None;
        assert_eq!(answer(&status, "Connections"), ("no response".into(), "from Kafka".into(), true));
        status.state = State::Standby;
        assert_eq!(answer(&status, "Connections"), ("up".into(), "Postgres".into(), false));
        (status.parked.messages, status.parked.keys) = (Some(3), Some(1));
        assert_eq!(
            answer(&status, "Parked"),
            (
                "3".into(),
                "messages, holding back later events of 1 key in the same topic: `walpost parked list`".into(),
                true
            )
        );
    }

    #[test]
    fn rates_ages_and_state_titles_are_formatted_compactly() {
        assert_eq!([0.0, 0.4, 9.96, 1203.6].map(human_rate), ["0/s", "0.4/s", "10/s", "1,204/s"]);
        assert_eq!([3, 59, 61, 7_300, 200_000].map(ago), ["just now", "59 s ago", "1 min ago", "2 h ago", "2 d ago"]);
        assert_eq!(state_title(State::WaitingForTopic), "Waiting for topic");
    }
}

//! Formats a status as readable text for the status page and for `walpost status`. This module does no I/O.

use super::health::{ConnectionStatus, ShardStatus, SlotStatus, Status, WalStatus};
use crate::units::{counted, human_bytes, human_estimate, human_seconds};

/// The amount of WAL that a healthy slot may retain beyond its lag. Postgres retains whole segments, and advances
/// `restart_lsn` only periodically.
const USUAL_RETENTION_BYTES: u64 = 64 << 20;

/// Returns the status as labels and values. A value of `None` is unknown.
pub fn facts(status: &Status) -> Vec<(String, Option<String>)> {
    let stale = status.staleness().map(|caveat| format!(" ({caveat})")).unwrap_or_default();
    let of_slot = |value: Option<String>| Some(value? + &stale);
    let facts = [
        ("database", status.database.clone()),
        ("table", status.table.clone()),
        ("slot", of_slot(slot(&status.slot))),
        ("position", of_slot(position(&status.slot))),
        ("lag", of_slot(status.lag_bytes.map(|bytes| format!("{} of WAL not yet confirmed", human_bytes(bytes))))),
        ("WAL retained", of_slot(retained(status))),
        ("WAL headroom", of_slot(headroom(status))),
        ("oldest row", oldest(status)),
        ("in flight", in_flight(status)),
        ("parked", parked(status)),
        ("published", status.published.map(|count| format!("{} since startup", counted(count, "message")))),
        ("Postgres", connection(&status.postgres)),
        ("Kafka", status.current_kafka().and_then(connection)),
        ("producers", producers(status)),
        ("version", status.version.clone()),
    ];
    let shards = status.shards.iter().enumerate().map(|(index, shard)| {
        (shard.slot.name.clone().unwrap_or_else(|| format!("shard {index}")), Some(shard_line(shard)))
    });
    let cleanup = status.cleanup_error.as_ref().map(|error| ("cleanup", Some(format!("failing: {error}"))));
    let incident = status.last_incident.as_ref().map(|incident| ("last incident", Some(incident.to_string())));
    let recovery = status.last_recovery.as_ref().map(|recovery| ("last recovery", Some(recovery.to_string())));
    let phantoms = status.phantoms.as_ref().map(|phantoms| ("phantoms", Some(phantoms.to_string())));
    let ring = status.rings.first().map(|ring| match status.rings.len() {
        1 => ("ring", Some(ring.to_string())),
        count => ("ring", Some(format!("{ring} (the first of {count} rings)"))),
    });
    let scheduled = status.scheduled.as_ref().map(|scheduled| ("scheduled", Some(scheduled.to_string())));
    let facts =
        facts.into_iter().chain(scheduled).chain(ring).chain(cleanup).chain(incident).chain(recovery).chain(phantoms);
    facts.map(|(label, value)| (label.to_owned(), value)).chain(shards).collect()
}

pub fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| value.to_string())
}

/// Formats the upper bound of a latency bucket.
pub(super) fn latency_bound(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("< {} ms", seconds * 1000.0),
        ..=120.0 => format!("< {seconds} s"),
        _ => format!("< {} min", (seconds / 60.0).ceil()),
    }
}

fn producers(status: &Status) -> Option<String> {
    let mut text = status.producers.count.filter(|_| status.reads_rows())?.to_string();
    if let Some(is_direct) = status.producers.direct {
        let name = if is_direct { "direct" } else { "librdkafka" };
        text += &match &status.producers.reason {
            Some(reason) => format!(" ({name}, because {reason})"),
            None => format!(" ({name})"),
        };
    }
    if let Some(recent) = &status.recent
        && status.state.is_ready()
        && let Some((median, p99)) = recent.acknowledgement_p50_seconds.zip(recent.acknowledgement_p99_seconds)
    {
        let (median, p99) = (latency_bound(median), latency_bound(p99));
        text += &format!("; acknowledgement time in the last minute: median {median}, p99 {p99}");
    }
    if status.producers.throttled == Some(true) {
        text += "; throttled by a quota";
    }
    Some(text)
}

fn slot(slot: &SlotStatus) -> Option<String> {
    let active = slot.active.map_or("", |active| if active { ", in use" } else { ", not in use" });
    let wal_status = slot.wal_status.map(|status| format!(", WAL {status}")).unwrap_or_default();
    Some(format!("{}{active}{wal_status}", slot.name.as_ref()?))
}

fn position(slot: &SlotStatus) -> Option<String> {
    slot.confirmed_flush_lsn.or(slot.restart_lsn)?;
    Some(format!("confirmed {}, restart {}", or_unknown(slot.confirmed_flush_lsn), or_unknown(slot.restart_lsn)))
}

fn retained(status: &Status) -> Option<String> {
    let retained = status.slot.retained_wal_bytes?;
    let mut text = human_bytes(retained);
    if status.lag_bytes.is_some_and(|lag| retained.saturating_sub(lag) > USUAL_RETENTION_BYTES) {
        text += ". The excess over the lag is not held by the relay: it is retained for an open transaction (see \
                 xact_start in pg_stat_activity) or until the next Postgres checkpoint";
    }
    Some(text)
}

fn headroom(status: &Status) -> Option<String> {
    let slot = &status.slot;
    let seconds = status.recent.as_ref().and_then(|recent| recent.safe_wal_seconds);
    let time = seconds
        .map(|seconds| format!(", in about {} at the current rate", human_estimate(seconds)))
        .unwrap_or_default();
    Some(match slot.safe_wal_bytes {
        Some(bytes @ 0..) => format!("{} until Postgres invalidates the slot{time}", human_bytes(bytes.unsigned_abs())),
        Some(_) => "none: Postgres may invalidate the slot at its next checkpoint".to_owned(),
        None if slot.wal_status? == WalStatus::Lost => "none: the slot is lost".to_owned(),
        None => "no limit is set (max_slot_wal_keep_size): the slot can retain WAL until the disk is full".to_owned(),
    })
}

fn oldest(status: &Status) -> Option<String> {
    if !status.reads_rows() {
        return None;
    }
    let seconds = status.oldest_unconfirmed_seconds?;
    // An event can also wait in the WAL, or for its topic.
    if status.in_flight.messages == Some(0) && seconds < 2.0 {
        return Some("no row is in flight".to_owned());
    }
    Some(format!("waiting for {}", human_seconds(seconds)))
}

fn in_flight(status: &Status) -> Option<String> {
    Some(format!("{}, {}", counted(status.in_flight.messages?, "message"), human_bytes(status.in_flight.bytes?)))
}

fn parked(status: &Status) -> Option<String> {
    let count = status.parked.messages?;
    let text = counted(count, "message") + &held_back(status);
    Some(if count == 0 { "none".to_owned() } else { text + "; see `walpost parked list`" })
}

/// Returns a clause about the events that must wait behind parked messages, or an empty string.
pub(super) fn held_back(status: &Status) -> String {
    match status.parked.keys {
        None | Some(0) => String::new(),
        Some(keys) => format!(", holding back later events of {} in the same topic", counted(keys, "key")),
    }
}

fn connection(status: &ConnectionStatus) -> Option<String> {
    Some(match (status.connected, &status.error) {
        (Some(true), None) => "connected".to_owned(),
        (Some(true), Some(error)) => format!("connected; last error: {error}"),
        (Some(false), Some(error)) => format!("not connected: {error}"),
        (Some(false), None) => "not responding".to_owned(),
        (None, error) => error.clone()?,
    })
}

/// Describes a shard in one line.
fn shard_line(shard: &ShardStatus) -> String {
    let lag = shard.lag_bytes.map(|bytes| format!(", {} behind", human_bytes(bytes))).unwrap_or_default();
    let published = shard.published.map(|count| format!(", {count} published")).unwrap_or_default();
    let recovery = shard.last_recovery.as_ref().map(|last| format!("; last recovery: {last}")).unwrap_or_default();
    format!("{}{lag}{published}{recovery}", shard.state)
}

/// A part of a remedy that is shown on its own line.
#[derive(Debug, PartialEq, Eq)]
pub enum RemedyLine<'a> {
    Text(&'a str),
    Command(&'a str),
}

/// Splits a remedy around a command of Kafka's tools in backticks, which is too long to copy from within a sentence.
pub fn remedy_lines(remedy: &str) -> Vec<RemedyLine<'_>> {
    let parts = remedy.find("`kafka-").and_then(|start| Some((&remedy[..start], remedy[start + 1..].split_once('`')?)));
    let Some((before, (command, after))) = parts else { return vec![RemedyLine::Text(remedy)] };
    let mut lines = vec![RemedyLine::Text(before.trim_end()), RemedyLine::Command(command)];
    let after = after.trim_start_matches([';', '.', ' ']);
    if !after.is_empty() {
        lines.push(RemedyLine::Text(after));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{RecentActivity, State};

    fn fact(status: &Status, label: &str) -> String {
        or_unknown(facts(status).into_iter().find(|(name, _)| *name == label).unwrap().1)
    }

    #[test]
    fn wal_held_by_an_open_transaction_is_not_blamed_on_the_relay() {
        let mut status = Status::of(State::Streaming);
        status.slot.retained_wal_bytes = Some(90 << 20);
        status.lag_bytes = Some(80 << 20);
        assert_eq!(fact(&status, "WAL retained"), "90.0 MiB");
        status.lag_bytes = Some(1 << 20);
        assert!(fact(&status, "WAL retained").contains("not held by the relay"));
    }

    #[test]
    fn the_figures_of_the_slot_are_marked_stale_while_postgres_is_down() {
        let mut status =
            Status { lag_bytes: Some(0), postgres: ConnectionStatus::connected(), ..Status::of(State::Stalled) };
        assert_eq!(fact(&status, "lag"), "0 B of WAL not yet confirmed");
        status.postgres = ConnectionStatus::failed("refused");
        assert_eq!(fact(&status, "lag"), "0 B of WAL not yet confirmed (stale: Postgres is not connected)");
        assert_eq!(fact(&status, "WAL retained"), "unknown");
    }

    #[test]
    fn parked_messages_come_with_the_command_that_lists_them() {
        let mut status = Status::of(State::Streaming);
        (status.parked.messages, status.parked.keys) = (Some(2), Some(1));
        assert_eq!(
            fact(&status, "parked"),
            "2 messages, holding back later events of 1 key in the same topic; see `walpost parked list`"
        );
        assert!(status.reason().starts_with("parked messages are blocked, and so are some keys"));
        status.parked.keys = Some(0);
        assert_eq!(fact(&status, "parked"), "2 messages; see `walpost parked list`");
        assert!(status.reason().contains("later events overtake them"));
    }

    #[test]
    fn wal_headroom_distinguishes_unlimited_from_unknown() {
        let mut status = Status::of(State::Streaming);
        assert_eq!(fact(&status, "WAL headroom"), "unknown");
        status.slot.wal_status = Some(WalStatus::Reserved);
        assert!(fact(&status, "WAL headroom").starts_with("no limit is set"));
        status.slot.safe_wal_bytes = Some(1 << 30);
        assert_eq!(fact(&status, "WAL headroom"), "1.0 GiB until Postgres invalidates the slot");
        status.recent = Some(RecentActivity { safe_wal_seconds: Some(20_000.0), ..RecentActivity::default() });
        assert!(fact(&status, "WAL headroom").ends_with("in about 5 h at the current rate"));
        status.slot.safe_wal_bytes = Some(-1);
        assert!(fact(&status, "WAL headroom").starts_with("none"));
    }
}

//! A status in words and human units, for the page and for `walpost status`. Pure.

use super::health::{EndStatus, ShardStatus, State, Status, WalStatus};
use super::process_status::shard_line;
use crate::units::{counted, human_bytes, human_seconds};

/// WAL that a slot keeps beyond its lag without anything being wrong: the server keeps whole segments and moves
/// `restart_lsn` only now and then.
const USUAL_RETENTION_BYTES: u64 = 64 << 20;

/// The status as label and value, in the order in which a person asks.
pub fn facts(status: &Status) -> Vec<(String, String)> {
    let shard = |(index, shard): (usize, &ShardStatus)| {
        (shard.slot.name.clone().unwrap_or_else(|| format!("shard {index}")), shard_line(shard))
    };
    let facts = whole(status).into_iter().map(|(label, value)| (label.to_owned(), value));
    facts.chain(status.shards.iter().enumerate().map(shard)).collect()
}

fn whole(status: &Status) -> Vec<(&'static str, String)> {
    vec![
        ("slot", slot(status)),
        ("position", position(status)),
        (
            "lag",
            status.lag_bytes.map_or_else(unknown, |bytes| format!("{} of WAL not yet confirmed", human_bytes(bytes))),
        ),
        ("WAL kept", retained(status)),
        ("room left", room(status)),
        ("oldest row", oldest(status)),
        ("in flight", in_flight(status)),
        ("parked", parked(status)),
        ("published", status.published.map_or_else(unknown, |count| format!("{} since the start", messages(count)))),
        ("Postgres", end(&status.postgres)),
        ("Kafka", end(&status.kafka)),
        ("version", status.version.clone().unwrap_or_else(unknown)),
    ]
}

fn unknown() -> String {
    "unknown".to_owned()
}

fn slot(status: &Status) -> String {
    let slot = &status.slot;
    let name = slot.name.clone().unwrap_or_else(unknown);
    let active = match slot.active {
        Some(true) => ", in use",
        Some(false) => ", not in use",
        None => "",
    };
    let wal_status = slot.wal_status.map(|status| format!(", WAL {}", status.as_str())).unwrap_or_default();
    format!("{name}{active}{wal_status}")
}

fn position(status: &Status) -> String {
    let slot = &status.slot;
    match (slot.confirmed_flush_lsn, slot.restart_lsn) {
        (None, None) => unknown(),
        (confirmed, restart) => {
            let text = |lsn: Option<crate::units::Lsn>| lsn.map_or_else(unknown, |lsn| lsn.to_string());
            format!("confirmed {}, restart {}", text(confirmed), text(restart))
        }
    }
}

fn retained(status: &Status) -> String {
    let Some(retained) = status.slot.retained_wal_bytes else { return unknown() };
    let beyond = retained.saturating_sub(status.lag_bytes.unwrap_or(retained));
    let mut text = human_bytes(retained);
    if beyond > USUAL_RETENTION_BYTES {
        text += ". More than the lag, so not held by the relay: by a transaction that is open on the server \
                 (xact_start in pg_stat_activity), or until the server's next checkpoint";
    }
    text
}

fn room(status: &Status) -> String {
    match (status.slot.safe_wal_bytes, status.slot.wal_status) {
        (Some(bytes @ 0..), _) => format!("{} until the server gives the slot up", human_bytes(bytes.unsigned_abs())),
        (Some(_), _) => "none: the server may give the slot up at its next checkpoint".to_owned(),
        (None, Some(WalStatus::Lost)) => "none: the slot is lost".to_owned(),
        (None, Some(_)) => {
            "no cap is set (max_slot_wal_keep_size): only the disk bounds what the slot keeps".to_owned()
        }
        (None, None) => unknown(),
    }
}

fn oldest(status: &Status) -> String {
    // Where nothing is read, nobody knows what waits.
    let is_read = !matches!(
        status.state,
        State::Starting | State::Lost | State::Gap | State::PublicationChanged | State::Recovering | State::NotRunning
    );
    match (status.oldest_unconfirmed_seconds.filter(|_| is_read), status.in_flight.messages) {
        (Some(_), Some(0)) => "nothing waits".to_owned(),
        (Some(seconds), _) => format!("waits for {}", human_seconds(seconds)),
        (None, _) => unknown(),
    }
}

fn in_flight(status: &Status) -> String {
    match (status.in_flight.messages, status.in_flight.bytes) {
        (Some(count), Some(bytes)) => format!("{}, {}", messages(count), human_bytes(bytes)),
        (Some(count), None) => messages(count),
        (None, _) => unknown(),
    }
}

fn parked(status: &Status) -> String {
    match (status.parked.messages, status.parked.keys) {
        (Some(0), _) => "none".to_owned(),
        (Some(count), Some(keys)) => {
            let hold = if count == 1 { "holds" } else { "hold" };
            format!("{}, which {hold} {}", messages(count), counted(keys, "key"))
        }
        (Some(count), None) => messages(count),
        (None, _) => unknown(),
    }
}

fn end(end: &EndStatus) -> String {
    match (end.connected, &end.error) {
        (Some(true), None) => "connected".to_owned(),
        (Some(true), Some(error)) => format!("connected; last error: {error}"),
        (Some(false), Some(error)) => format!("not connected: {error}"),
        (Some(false), None) => "not connected".to_owned(),
        (None, Some(error)) => error.clone(),
        (None, None) => unknown(),
    }
}

fn messages(count: u64) -> String {
    counted(count, "message")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::State;

    fn fact(status: &Status, label: &str) -> String {
        facts(status).into_iter().find(|(name, _)| *name == label).unwrap().1
    }

    #[test]
    fn wal_held_by_an_open_transaction_is_not_blamed_on_the_relay() {
        let mut status = Status::of(State::Streaming);
        status.slot.retained_wal_bytes = Some(90 << 20);
        status.lag_bytes = Some(80 << 20);
        assert_eq!(fact(&status, "WAL kept"), "90.0 MiB");
        status.lag_bytes = Some(1 << 20);
        assert!(fact(&status, "WAL kept").contains("not held by the relay"));
    }

    #[test]
    fn the_room_left_tells_no_cap_from_not_known() {
        let mut status = Status::of(State::Streaming);
        assert_eq!(fact(&status, "room left"), "unknown");
        status.slot.wal_status = Some(WalStatus::Reserved);
        assert!(fact(&status, "room left").starts_with("no cap is set"));
        status.slot.safe_wal_bytes = Some(1 << 30);
        assert_eq!(fact(&status, "room left"), "1.0 GiB until the server gives the slot up");
        status.slot.safe_wal_bytes = Some(-1);
        assert!(fact(&status, "room left").starts_with("none"));
    }
}

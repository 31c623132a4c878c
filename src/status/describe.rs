//! A status in words and human units, for the page and for `walpost status`. Pure.

use super::health::{ConnectionStatus, ShardStatus, SlotStatus, Status, WalStatus};
use crate::units::{counted, human_bytes, human_seconds};

/// WAL that a slot keeps beyond its lag without anything being wrong: the server keeps whole segments and moves
/// `restart_lsn` only now and then.
const USUAL_RETENTION_BYTES: u64 = 64 << 20;

/// The status as labels and values. None: unknown.
pub fn facts(status: &Status) -> Vec<(String, Option<String>)> {
    let stale = status.staleness().map(|caveat| format!(" ({caveat})")).unwrap_or_default();
    let of_slot = |value: Option<String>| Some(value? + &stale);
    let facts = [
        ("database", status.database.clone()),
        ("table", status.table.clone()),
        ("slot", of_slot(slot(&status.slot))),
        ("position", of_slot(position(&status.slot))),
        ("lag", of_slot(status.lag_bytes.map(|bytes| format!("{} of WAL not yet confirmed", human_bytes(bytes))))),
        ("WAL kept", of_slot(retained(status))),
        ("room left", of_slot(room(&status.slot))),
        ("oldest row", oldest(status)),
        ("in flight", in_flight(status)),
        ("parked", parked(status)),
        ("published", status.published.map(|count| format!("{} since the start", counted(count, "message")))),
        ("Postgres", connection(&status.postgres)),
        ("Kafka", connection(&status.kafka)),
        ("version", status.version.clone()),
    ];
    let shards = status.shards.iter().enumerate().map(|(index, shard)| {
        (shard.slot.name.clone().unwrap_or_else(|| format!("shard {index}")), Some(shard_line(shard)))
    });
    let cleanup = status.cleanup_error.as_ref().map(|error| ("clean-up", Some(format!("failing: {error}"))));
    facts.into_iter().chain(cleanup).map(|(label, value)| (label.to_owned(), value)).chain(shards).collect()
}

pub fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| value.to_string())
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
        text += ". More than the lag, so not held by the relay: by a transaction that is open on the server \
                 (xact_start in pg_stat_activity), or until the server's next checkpoint";
    }
    Some(text)
}

fn room(slot: &SlotStatus) -> Option<String> {
    Some(match slot.safe_wal_bytes {
        Some(bytes @ 0..) => format!("{} until the server gives the slot up", human_bytes(bytes.unsigned_abs())),
        Some(_) => "none: the server may give the slot up at its next checkpoint".to_owned(),
        None if slot.wal_status? == WalStatus::Lost => "none: the slot is lost".to_owned(),
        None => "no cap is set (max_slot_wal_keep_size): only the disk bounds what the slot keeps".to_owned(),
    })
}

fn oldest(status: &Status) -> Option<String> {
    let age = human_seconds(status.oldest_unconfirmed_seconds.filter(|_| status.reads_rows())?);
    Some(if status.in_flight.messages == Some(0) { "nothing waits".to_owned() } else { format!("waits for {age}") })
}

fn in_flight(status: &Status) -> Option<String> {
    Some(format!("{}, {}", counted(status.in_flight.messages?, "message"), human_bytes(status.in_flight.bytes?)))
}

fn parked(status: &Status) -> Option<String> {
    let (count, keys) = (status.parked.messages?, counted(status.parked.keys?, "key"));
    let text = format!("{}, which {} {keys}", counted(count, "message"), if count == 1 { "holds" } else { "hold" });
    Some(if count == 0 { "none".to_owned() } else { text + "; see `walpost parked list`" })
}

fn connection(status: &ConnectionStatus) -> Option<String> {
    Some(match (status.connected, &status.error) {
        (Some(true), None) => "connected".to_owned(),
        (Some(true), Some(error)) => format!("connected; last error: {error}"),
        (Some(false), Some(error)) => format!("not connected: {error}"),
        (Some(false), None) => "not connected".to_owned(),
        (None, error) => error.clone()?,
    })
}

/// One shard in a line.
fn shard_line(shard: &ShardStatus) -> String {
    let lag = shard.lag_bytes.map(|bytes| format!(", {} behind", human_bytes(bytes))).unwrap_or_default();
    let published = shard.published.map(|count| format!(", {count} published")).unwrap_or_default();
    format!("{}{lag}{published}", shard.state)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::State;

    fn fact(status: &Status, label: &str) -> String {
        or_unknown(facts(status).into_iter().find(|(name, _)| *name == label).unwrap().1)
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
    fn the_figures_of_the_slot_are_marked_stale_while_postgres_is_down() {
        let mut status =
            Status { lag_bytes: Some(0), postgres: ConnectionStatus::connected(), ..Status::of(State::Stalled) };
        assert_eq!(fact(&status, "lag"), "0 B of WAL not yet confirmed");
        status.postgres = ConnectionStatus::failed("refused");
        assert_eq!(fact(&status, "lag"), "0 B of WAL not yet confirmed (stale: Postgres is not connected)");
        assert_eq!(fact(&status, "WAL kept"), "unknown");
    }

    #[test]
    fn parked_messages_come_with_the_command_that_lists_them() {
        let mut status = Status::of(State::Streaming);
        (status.parked.messages, status.parked.keys) = (Some(2), Some(1));
        assert_eq!(fact(&status, "parked"), "2 messages, which hold 1 key; see `walpost parked list`");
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

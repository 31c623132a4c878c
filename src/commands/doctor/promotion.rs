//! Predicts what the relay would do if a standby were promoted now, from that standby's own settings and slots.

use super::hosts::Host;
use super::{CheckResult, standby};
use crate::database::catalog::server::ServerFacts;
use crate::database::catalog::slot::SlotFacts;
use crate::names::quote_literal;
use crate::units::{Lsn, human_bytes};

pub(crate) const NAME: &str = "standby.promotion";
/// A copy of the slot that is further behind the original is considered stale.
const STALE_BYTES: u64 = 1 << 30;

/// The facts about the primary with which a standby is compared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Primary<'a> {
    pub server: &'a ServerFacts,
    pub slot: &'a SlotFacts,
    /// The position at which this server was promoted, if that is known.
    pub promoted_at: Option<Lsn>,
    /// A clause that says what the relay would do on a server without the slot.
    pub without_slot: &'a str,
}

/// The state of the relay's slot on a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotCopy {
    Missing,
    /// Postgres has begun to synchronize the slot, but a promotion would still drop it.
    Temporary,
    Invalidated,
    /// The slot does not follow the original. It is usually left from the server's time as the primary.
    Stale,
    Current,
}

impl SlotCopy {
    pub(crate) fn of(primary: &Primary<'_>, host: &Host) -> SlotCopy {
        let Some(copy) = &host.slot else { return SlotCopy::Missing };
        let is_followed = if copy.failover {
            copy.flags.synced && missing_settings(host).is_empty()
        } else {
            // No flag marks the copies that Patroni and extensions maintain, so only the position can tell.
            let has_moved = |slot: &SlotFacts| slot.confirmed_flush_lsn > primary.promoted_at;
            is_on(host, "hot_standby_feedback") && (has_moved(copy) || !has_moved(primary.slot))
        };
        match () {
            () if copy.lost().is_some() => SlotCopy::Invalidated,
            () if copy.flags.temporary => SlotCopy::Temporary,
            () if is_followed && bytes_behind(primary, host).is_some_and(|lag| lag < STALE_BYTES) => SlotCopy::Current,
            () => SlotCopy::Stale,
        }
    }
}

pub(crate) fn checks(primary: &Primary<'_>, host: &Host) -> Vec<CheckResult> {
    let mut checks = Vec::from_iter([decoding(host), barrier(host), receiver(host)].into_iter().flatten());
    if checks.is_empty() {
        checks.push(slot(primary, host));
    }
    if primary.slot.failover {
        checks.push(standby::settings(
            primary.server,
            &host.name,
            host.server.physical_slot(),
            &missing_settings(host),
        ));
    }
    checks.extend(wal_cap(primary, host));
    checks
}

fn slot(primary: &Primary<'_>, host: &Host) -> CheckResult {
    let Primary { slot: SlotFacts { name: slot, .. }, without_slot, .. } = primary;
    let who = &host.name;
    let behind = human_bytes(bytes_behind(primary, host).unwrap_or(0));
    let drop = format!("on {who}, run `SELECT pg_drop_replication_slot({})`", quote_literal(slot));
    let is_synced = host.slot.as_ref().is_some_and(|copy| copy.flags.synced);
    // Postgres refuses to drop a synchronized slot.
    let renew = if is_synced { "see standby.settings and the standby's log" } else { &drop };
    let lost = |has: &str, remedy: &str| {
        let saw = format!("{who} has {has} copy of slot {slot}; after its promotion, {without_slot}");
        CheckResult::warn(NAME, saw, "a recovery can duplicate events, and approximates the order of commits", remedy)
    };
    match SlotCopy::of(primary, host) {
        SlotCopy::Current => CheckResult::ok(
            NAME,
            format!("{who} has a copy of slot {slot}, {behind} behind; after its promotion, the relay would continue"),
        ),
        SlotCopy::Missing if primary.slot.failover && missing_settings(host).is_empty() => lost(
            "no",
            "wait a minute; if the copy does not appear, read the standby's log, and check that its primary_conninfo \
             has a dbname",
        ),
        SlotCopy::Missing => lost("no", &standby::copy_remedy(primary.server, primary.slot)),
        SlotCopy::Temporary => {
            lost("only a temporary", "keep the relay running; the copy becomes permanent once the slot has advanced")
        }
        SlotCopy::Invalidated => lost("an invalidated", renew),
        SlotCopy::Stale => CheckResult::warn(
            NAME,
            format!(
                "{who} has a stale slot {slot}, {behind} behind; after its promotion, Postgres would have to decode \
                 that WAL again before the relay could continue"
            ),
            "a slot that does not follow the original, such as that of a former primary, retains ever more WAL and \
             prevents a new copy",
            renew,
        ),
    }
}

fn decoding(host: &Host) -> Option<CheckResult> {
    let level = host.server.setting("wal_level").filter(|level| !host.server.decodes_at(level))?;
    Some(CheckResult::warn(
        NAME,
        format!("{} has wal_level = {level}; after its promotion, the relay would publish nothing", host.name),
        "neither streaming nor a recovery works without logical decoding",
        format!("on {}: {}", host.name, host.server.provider().logical_decoding()),
    ))
}

/// Checks the standby's own `synchronized_standby_slots`, which takes effect when it is promoted.
fn barrier(host: &Host) -> Option<CheckResult> {
    let who = &host.name;
    let unread = host.server.unread_standby_slots();
    let until = match host.server.physical_slot().filter(|own| unread.contains(own)) {
        Some(own) => format!("forever, because the server would wait for its own slot {own}"),
        None => format!("until standbys connect to it through {}", unread.join(", ")),
    };
    (!unread.is_empty()).then(|| {
        CheckResult::warn(
            NAME,
            format!("{who} has synchronized_standby_slots; after its promotion, rows would be blocked {until}"),
            "Postgres sends walpost only the WAL that all listed standbys have received",
            format!("on {who}: {}", host.server.provider().setting("synchronized_standby_slots", "")),
        )
    })
}

fn receiver(host: &Host) -> Option<CheckResult> {
    (!host.member.receives_wal).then(|| {
        CheckResult::warn(
            NAME,
            format!("{} is not streaming WAL; its promotion would lose the latest transactions", host.name),
            "Kafka could then contain events that the database has lost",
            "read the standby's log, and reconnect it to the primary",
        )
    })
}

fn wal_cap(primary: &Primary<'_>, host: &Host) -> Option<CheckResult> {
    let setting = host.server.provider().wal_limit(primary.server.slot_wal_limit_bytes()? >> 20)?;
    host.server.slot_wal_limit_bytes().is_none().then(|| {
        CheckResult::warn(
            "standby.wal_cap",
            format!("{} has max_slot_wal_keep_size = -1, although the primary has a limit", host.name),
            "settings are not replicated, so a slot could fill this server's disk",
            format!("on {}: {setting}", host.name),
        )
    })
}

/// Lists what keeps Postgres from synchronizing slots. `primary_conninfo` is omitted, because it is hidden from the
/// relay's role and may contain a password.
fn missing_settings(host: &Host) -> Vec<&'static str> {
    let settings = [
        (decoding(host).is_none(), "lacks wal_level = logical"),
        (host.server.physical_slot().is_some(), "has no primary_slot_name"),
        (is_on(host, "hot_standby_feedback"), "has hot_standby_feedback = off"),
        (is_on(host, "sync_replication_slots"), "has sync_replication_slots = off"),
    ];
    settings.into_iter().filter_map(|(is_set, problem)| (!is_set).then_some(problem)).collect()
}

fn is_on(host: &Host, setting: &str) -> bool {
    host.server.setting(setting) == Some("on")
}

fn bytes_behind(primary: &Primary<'_>, host: &Host) -> Option<u64> {
    Some(primary.slot.confirmed_flush_lsn?.bytes_since(host.slot.as_ref()?.confirmed_flush_lsn?))
}

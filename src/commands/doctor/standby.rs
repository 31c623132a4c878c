//! Checks that the slot would survive a failover, and that Kafka would then contain no event that the new primary
//! lacks. The checks run on the primary, which can infer a standby's settings only from its physical slot.

use super::CheckResult;
use crate::catalog::server::{PhysicalReplica, ServerFacts};
use crate::catalog::slot::{FAILOVER_SLOTS, SlotFacts};

/// The facts that the standby checks need.
#[derive(Clone, Copy, Debug)]
pub struct StandbyInput<'a> {
    pub server: &'a ServerFacts,
    /// walpost's slot, which must not be invalidated.
    pub slot: &'a SlotFacts,
    pub followers: &'a [PhysicalReplica],
}

pub fn checks(seen: &StandbyInput<'_>) -> Vec<CheckResult> {
    if seen.server.provider().standby_settings("").is_none() {
        // With this provider, a failover moves the disk with all its slots, and never promotes a replica.
        return Vec::new();
    }
    let standbys: Vec<&PhysicalReplica> = seen.followers.iter().filter(|follower| follower.is_standby()).collect();
    if seen.server.version < FAILOVER_SLOTS {
        return left_behind(seen.server, &standbys).into_iter().collect();
    }
    let mut checks: Vec<CheckResult> = marked(seen).into_iter().collect();
    checks.extend(standbys.iter().map(|standby| copies(seen, standby)));
    checks.extend(hidden(seen.followers));
    checks.extend(barrier(seen.server, &standbys));
    checks
}

fn left_behind(server: &ServerFacts, standbys: &[&PhysicalReplica]) -> Option<CheckResult> {
    let names = names(standbys)?;
    Some(CheckResult::warn(
        "slot.failover",
        format!("PostgreSQL {} does not synchronize logical slots to its standbys ({names})", server.version_text),
        "after a failover, the slot does not exist, and the relay stops in the state lost",
        "after a failover, run `walpost recover` on the new primary; PostgreSQL 17 and later can synchronize the slot",
    ))
}

fn marked(seen: &StandbyInput<'_>) -> Option<CheckResult> {
    let name = "slot.failover";
    if seen.slot.failover {
        return Some(CheckResult::ok(
            name,
            "failover is enabled, so standbys with sync_replication_slots = on synchronize the slot",
        ));
    }
    (!seen.followers.is_empty()).then(|| {
        CheckResult::warn(
            name,
            "failover is not enabled, so standbys do not synchronize the slot",
            "after a failover, the slot does not exist, and you must recover the rows at risk from the table (`walpost \
             recover`)",
            "stop the relay, run `walpost setup --failover`, and start the relay again",
        )
    })
}

/// Checks that a standby is configured to synchronize slots, as far as the primary can tell.
fn copies(seen: &StandbyInput<'_>, standby: &PhysicalReplica) -> CheckResult {
    let name = "standby.settings";
    let who = label(standby);
    let mut lacks = Vec::new();
    if standby.slot.is_none() {
        lacks.push("has no physical slot on the primary (primary_slot_name)");
    }
    if !standby.feedback {
        lacks.push("sends no feedback (hot_standby_feedback)");
    }
    // With a physical slot and feedback, a correctly configured standby synchronizes the slot within seconds.
    if lacks.is_empty() && seen.slot.failover && !standby.has_logical_slots {
        lacks.push(
            "has not synchronized a logical slot yet (it needs sync_replication_slots, a dbname in primary_conninfo, \
             and before PostgreSQL 19, wal_level = logical)",
        );
    }
    if lacks.is_empty() {
        let has = if standby.has_logical_slots { ", and has logical slots" } else { "" };
        return CheckResult::ok(name, format!("standby {who} has a physical slot and sends feedback{has}"));
    }
    let (made, slot) = match &standby.slot {
        Some(slot) => ("", slot.as_str()),
        None => ("run `SELECT pg_create_physical_replication_slot('standby_1')` on the primary; ", "standby_1"),
    };
    let settings = seen.server.provider().standby_settings(slot).unwrap_or_default();
    CheckResult::warn(
        name,
        format!("standby {who} {}", lacks.join(" and ")),
        "this standby does not synchronize the slot, so after its promotion the relay would stop in the state lost",
        format!("{made}configure the standby with:\n{settings}"),
    )
}

fn hidden(followers: &[PhysicalReplica]) -> Option<CheckResult> {
    let hidden = followers.iter().any(|follower| follower.hidden && !follower.is_standby());
    hidden.then(|| {
        CheckResult::skip(
            "standby.hidden",
            "a client replicates from this server, but this role cannot see whether it is a standby; grant it \
             pg_read_all_stats",
        )
    })
}

/// Warns if `synchronized_standby_slots` is empty, so that the relay can publish rows that no standby has. The server
/// checks validate a list that is not empty.
fn barrier(server: &ServerFacts, standbys: &[&PhysicalReplica]) -> Option<CheckResult> {
    let listed = server.setting("synchronized_standby_slots")?;
    let slots: Vec<&str> = standbys.iter().filter_map(|standby| standby.slot.as_deref()).collect();
    (listed.trim().is_empty() && !slots.is_empty()).then(|| {
        CheckResult::warn(
            "server.synchronized_standby_slots",
            "empty, although standbys are connected",
            "walpost can publish rows that a standby has not received, so after a failover, Kafka could contain events \
             that the database has lost",
            format!(
                "{}, listing the standbys that can be promoted. Rows are then blocked while one of them is down",
                server.provider().setting("synchronized_standby_slots", &slots.join(","))
            ),
        )
    })
}

fn names(standbys: &[&PhysicalReplica]) -> Option<String> {
    (!standbys.is_empty()).then(|| standbys.iter().map(|standby| label(standby)).collect::<Vec<_>>().join(", "))
}

fn label(standby: &PhysicalReplica) -> String {
    let application = standby.application.as_deref().filter(|name| !name.is_empty());
    let name = standby.slot.as_deref().or(application).unwrap_or("without a name");
    match &standby.address {
        Some(address) => format!("{name} at {address}"),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::CheckSeverity::{self, Ok, Skip, Warn};
    use super::*;
    use crate::catalog::server::ServerSetting;

    fn standby() -> PhysicalReplica {
        PhysicalReplica {
            slot: Some("standby_1".into()),
            application: Some("walreceiver".into()),
            address: Some("10.0.0.2".into()),
            attached: true,
            hidden: false,
            replays: true,
            feedback: true,
            has_logical_slots: true,
        }
    }

    fn facts(version: u32, marked: bool, barrier: &str, signs: &[&str]) -> (SlotFacts, ServerFacts) {
        let setting = ServerSetting { setting: barrier.into(), unit: None, pending_restart: false };
        let server = ServerFacts {
            version,
            version_text: (version / 10_000).to_string(),
            in_recovery: false,
            database: "app".into(),
            database_oid: 5,
            encoding: "UTF8".into(),
            clock: 0.0,
            settings: (version >= FAILOVER_SLOTS)
                .then(|| ("synchronized_standby_slots".to_owned(), setting))
                .into_iter()
                .collect(),
            superuser: false,
            signs: signs.iter().map(|sign| (*sign).to_owned()).collect(),
            senders_used: 0,
            slots: Vec::new(),
            synchronous: Default::default(),
        };
        let slot = serde_json::json!({
            "slot_name": "walpost", "plugin": "pgoutput", "database": "app", "active": false, "active_pid": null,
            "wal_status": "reserved", "safe_wal_size": null, "failover": marked
        });
        (serde_json::from_value(slot).unwrap(), server)
    }

    fn seen(
        version: u32,
        marked: bool,
        barrier: &str,
        followers: &[PhysicalReplica],
    ) -> Vec<(&'static str, CheckSeverity, String)> {
        let (slot, server) = facts(version, marked, barrier, &[]);
        let checks = checks(&StandbyInput { server: &server, slot: &slot, followers });
        checks.into_iter().map(|c| (c.name, c.outcome, format!("{} {} {}", c.saw, c.why, c.remedy))).collect()
    }

    /// Expects exactly one check not to pass.
    #[track_caller]
    fn odd(checks: Vec<(&'static str, CheckSeverity, String)>, name: &str, outcome: CheckSeverity, text: &str) {
        let odd: Vec<_> = checks.into_iter().filter(|check| check.1 != Ok).collect();
        assert_eq!(odd.len(), 1, "{odd:?}");
        assert_eq!((odd[0].0, odd[0].1), (name, outcome));
        assert!(odd[0].2.contains(text), "{}", odd[0].2);
    }

    #[test]
    fn a_configured_standby_and_a_server_without_standbys_pass() {
        assert!(seen(170_000, true, "standby_1", &[standby()]).iter().all(|check| check.1 == Ok));
        assert!(seen(170_000, true, "", &[]).iter().all(|check| check.1 == Ok));
        assert_eq!(seen(170_000, false, "", &[]), []);
        assert_eq!(seen(160_000, false, "", &[]), []);
    }

    #[test]
    fn a_slot_without_failover_causes_a_warning_if_standbys_exist() {
        odd(seen(170_000, false, "standby_1", &[standby()]), "slot.failover", Warn, "walpost setup --failover");
        // This replica is either a standby that is down or an archiver.
        let waits = PhysicalReplica { slot: Some("standby_1".into()), ..PhysicalReplica::default() };
        odd(seen(170_000, false, "", &[waits]), "slot.failover", Warn, "walpost setup --failover");
        odd(seen(160_000, false, "", &[standby()]), "slot.failover", Warn, "walpost recover");
    }

    #[test]
    fn missing_standby_settings_are_named() {
        let lacks = |change: fn(&mut PhysicalReplica), text: &str| {
            let mut standby = standby();
            change(&mut standby);
            odd(seen(170_000, true, "standby_1", &[standby]), "standby.settings", Warn, text);
        };
        lacks(|standby| standby.slot = None, "SELECT pg_create_physical_replication_slot");
        lacks(|standby| standby.feedback = false, "hot_standby_feedback = on");
        lacks(|standby| standby.has_logical_slots = false, "sync_replication_slots = on");
        lacks(|standby| standby.has_logical_slots = false, "wal_level = logical  # needs a restart");
    }

    #[test]
    fn archivers_and_hidden_replicas_are_not_treated_as_standbys() {
        let archiver = PhysicalReplica { replays: false, feedback: false, has_logical_slots: false, ..standby() };
        assert!(seen(170_000, true, "", std::slice::from_ref(&archiver)).iter().all(|check| check.1 == Ok));
        let hidden = PhysicalReplica { hidden: true, ..archiver };
        odd(seen(170_000, true, "", &[hidden]), "standby.hidden", Skip, "pg_read_all_stats");
    }

    #[test]
    fn publishing_ahead_of_every_standby_is_a_warning() {
        odd(seen(170_000, true, "", &[standby()]), "server.synchronized_standby_slots", Warn, "'standby_1'");
    }

    #[test]
    fn read_replicas_are_ignored_if_the_provider_fails_over_with_the_disk() {
        let (slot, server) = facts(170_000, false, "", &["cloudsqlsuperuser"]);
        assert_eq!(checks(&StandbyInput { server: &server, slot: &slot, followers: &[standby()] }), []);
        let (slot, server) = facts(170_000, true, "", &["rds_superuser"]);
        let replica = PhysicalReplica { feedback: false, ..standby() };
        let found = checks(&StandbyInput { server: &server, slot: &slot, followers: &[replica] });
        assert!(found.iter().any(|check| check.remedy.contains("rds.logical_slot_sync_dbname")), "{found:?}");
    }
}

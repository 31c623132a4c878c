//! Checks standbys as far as the primary can see them, and words the advice on configuring them. All advice must remain
//! correct after the servers have changed their roles.

use super::CheckResult;
use crate::config::WaitUntilVisible;
use crate::database::catalog::provider::Provider;
use crate::database::catalog::server::{PhysicalReplica, ServerFacts};
use crate::database::catalog::slot::{FAILOVER_SLOTS, SlotFacts};
use crate::names::quote_ident;

pub(super) const ENABLE_FAILOVER: &str = "stop the relay, run `walpost setup --failover`, and start the relay again";

/// The facts that the standby checks need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StandbyInput<'a> {
    pub server: &'a ServerFacts,
    /// walpost's slot, which must not be invalidated.
    pub slot: &'a SlotFacts,
    pub followers: &'a [PhysicalReplica],
}

pub(crate) fn checks(seen: &StandbyInput<'_>) -> Vec<CheckResult> {
    if !seen.server.provider().promotes_standbys() {
        return Vec::new();
    }
    let can_synchronize = seen.server.version >= FAILOVER_SLOTS;
    let standbys = seen.followers.iter().filter(|follower| can_synchronize && follower.is_standby());
    standbys.map(|standby| inferred_settings(seen, standby)).chain(hidden(seen)).collect()
}

/// Infers a standby's settings from its physical slot.
fn inferred_settings(seen: &StandbyInput<'_>, standby: &PhysicalReplica) -> CheckResult {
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
    settings(seen.server, &standby.label(), standby.slot.as_deref(), &lacks)
}

/// Reports what a standby lacks to synchronize slots.
pub(super) fn settings(primary: &ServerFacts, who: &str, physical_slot: Option<&str>, lacks: &[&str]) -> CheckResult {
    let name = "standby.settings";
    if lacks.is_empty() {
        return CheckResult::ok(name, format!("standby {who} has a physical slot and sends feedback"));
    }
    let provider = primary.provider();
    let create = match physical_slot {
        None if provider == Provider::Patroni => "set postgresql.use_slots: true; ",
        None => "run `SELECT pg_create_physical_replication_slot('standby_1')` on the primary; ",
        Some(_) => "",
    };
    let settings = provider.standby_settings(physical_slot.unwrap_or("standby_1"));
    let also = if provider == Provider::Owner { ", and likewise the primary when it becomes a standby," } else { "" };
    CheckResult::warn(
        name,
        format!("standby {who} {}", lacks.join(" and ")),
        "this standby does not synchronize the slot",
        match settings {
            Some(settings) => format!("{create}configure the standby{also} with:\n{settings}"),
            None => "see docs/providers.md".to_owned(),
        },
    )
}

fn hidden(seen: &StandbyInput<'_>) -> Option<CheckResult> {
    let hidden = seen.followers.iter().any(|follower| follower.hidden && !follower.is_standby());
    let why = "a client replicates from this server, but without pg_read_all_stats, this role cannot see whether it is \
               a standby";
    let remedy = format!(
        "`GRANT pg_read_all_stats TO {}`, or list the standby in the connection string",
        quote_ident(&seen.server.role)
    );
    hidden.then(|| CheckResult { remedy, ..CheckResult::skip("standby.hidden", why) })
}

/// Explains how to get a copy of the slot onto the standbys.
pub(super) fn copy_remedy(primary: &ServerFacts, slot: &SlotFacts) -> String {
    match primary.version {
        FAILOVER_SLOTS.. if slot.failover => "turn on slot synchronization (see standby.settings)".to_owned(),
        FAILOVER_SLOTS.. => ENABLE_FAILOVER.to_owned(),
        _ if primary.provider() == Provider::Patroni => permanent_slot(primary, &slot.name),
        _ => "keep published rows in the table, so that a recovery works; PostgreSQL 17 and later can synchronize the \
              slot"
            .to_owned(),
    }
}

/// Explains how to make Patroni keep and copy a slot. Without `ignore_slots`, Patroni replaces a permanent slot that
/// was invalidated, and the relay cannot tell that from a slot that an operator has recreated.
pub(super) fn permanent_slot(primary: &ServerFacts, slot: &str) -> String {
    format!(
        "add these entries with `patronictl edit-config`, the second one only once the slot exists:\n\
         ignore_slots: [{{name: {slot}}}]\nslots: {{{slot}: {{type: logical, database: {:?}, plugin: pgoutput}}}}",
        primary.database
    )
}

/// Checks whether the relay can publish rows that no standby has. It does not propose `synchronized_standby_slots`,
/// because no value of that setting is right both before and after a failover. The server checks validate an existing
/// list.
pub(crate) fn phantoms(primary: &ServerFacts, wait: WaitUntilVisible) -> Option<CheckResult> {
    let name = match primary.setting("synchronized_standby_slots").map(str::trim) {
        Some("") => "server.synchronized_standby_slots",
        Some(_) => return None,
        None => "server.synchronous_standby_names",
    };
    let provider = primary.provider();
    let (saw, remedy) = match primary.setting("synchronous_commit") {
        _ if primary.synchronous.names.trim().is_empty() => {
            ("replication is asynchronous", provider.synchronous_replication().to_owned())
        }
        Some("off" | "local") => ("commits do not wait for a standby", provider.setting("synchronous_commit", "on")),
        _ if wait == WaitUntilVisible::Never => {
            ("postgres.wait_until_visible = false", "set postgres.wait_until_visible = \"auto\"".to_owned())
        }
        _ => {
            return Some(CheckResult::ok(
                name,
                "the relay publishes a row only after a synchronous standby has it, unless a client cancels its commit within 50 ms",
            ));
        }
    };
    Some(CheckResult::warn(
        name,
        format!("{saw}, so the relay can publish rows that no standby has received"),
        "after a failover, Kafka can contain phantoms, which are events that the database has lost",
        format!("alert on walpost_phantom_records_total, or prevent phantoms: {remedy}"),
    ))
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::super::CheckSeverity::{Ok, Skip, Warn};
    use super::*;

    pub(crate) fn standby() -> PhysicalReplica {
        PhysicalReplica {
            slot: Some("standby_1".into()),
            attached: true,
            replays: true,
            feedback: true,
            has_logical_slots: true,
            ..PhysicalReplica::default()
        }
    }

    pub(crate) fn server(signs: &[&str]) -> ServerFacts {
        let server = json!({
            "version": 170_000, "version_text": "17", "in_recovery": false, "database": "app", "database_oid": 5,
            "encoding": "UTF8", "clock": 0, "settings": {}, "role": "relay", "superuser": false, "signs": signs,
            "senders_used": 0, "slots": []
        });
        serde_json::from_value(server).unwrap()
    }

    fn seen(signs: &[&str], follower: PhysicalReplica) -> Vec<CheckResult> {
        let slot = SlotFacts { failover: true, ..SlotFacts::default() };
        checks(&StandbyInput { server: &server(signs), slot: &slot, followers: &[follower] })
    }

    #[test]
    fn missing_standby_settings_are_named() {
        assert_eq!(seen(&[], standby())[0].outcome, Ok);
        for (follower, text) in [
            (PhysicalReplica { slot: None, ..standby() }, "SELECT pg_create_physical_replication_slot"),
            (PhysicalReplica { feedback: false, ..standby() }, "hot_standby_feedback = on"),
            (PhysicalReplica { has_logical_slots: false, ..standby() }, "sync_replication_slots = on"),
        ] {
            let check = &seen(&[], follower)[0];
            assert!(check.outcome == Warn && check.remedy.contains(text), "{check:?}");
        }
    }

    #[test]
    fn archivers_and_hidden_replicas_are_not_treated_as_standbys() {
        let archiver = PhysicalReplica { replays: false, feedback: false, has_logical_slots: false, ..standby() };
        assert_eq!(seen(&[], archiver.clone()), []);
        let check = &seen(&[], PhysicalReplica { hidden: true, ..archiver })[0];
        assert!(check.outcome == Skip && check.remedy.contains("GRANT pg_read_all_stats TO relay"), "{check:?}");
    }

    #[test]
    fn publishing_ahead_of_every_standby_is_a_warning() {
        let mut server = server(&["patroni"]);
        let check = phantoms(&server, WaitUntilVisible::Always).unwrap();
        assert!(check.outcome == Warn && check.remedy.contains("synchronous_mode"), "{check:?}");
        server.synchronous.names = "standby_1".into();
        assert_eq!(phantoms(&server, WaitUntilVisible::Auto).unwrap().outcome, Ok);
        assert_eq!(phantoms(&server, WaitUntilVisible::Never).unwrap().outcome, Warn);
    }

    #[test]
    fn read_replicas_are_ignored_if_the_provider_fails_over_with_the_disk() {
        let replica = PhysicalReplica { feedback: false, ..standby() };
        assert_eq!(seen(&["cloudsqlsuperuser"], replica.clone()), []);
        assert!(seen(&["rds_superuser"], replica)[0].remedy.contains("rds.logical_slot_sync_dbname"));
    }
}

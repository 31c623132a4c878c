//! Predicts the next failover, by combining what the hosts of the connection string report with what the primary knows
//! about its other standbys. A standby that could not be inspected is never assumed to have the slot.

use super::hosts::{self, Host, OtherHosts};
use super::promotion::{self, Primary, SlotCopy};
use super::{CheckResult, CheckSeverity, standby};
use crate::config::{AutoRecover, Outbox, Settings};
use crate::database::catalog::history::timelines;
use crate::database::catalog::provider::Provider;
use crate::database::catalog::server::{PhysicalReplica, ServerFacts};
use crate::database::catalog::slot::FAILOVER_SLOTS;
use crate::database::catalog::{self, Inspection};
use crate::database::encoding::Schema;
use crate::database::rows::order;
use crate::database::state::notes;
use crate::database::state::recovery_note::RecoveryNote;
use crate::diagnosis::Diagnosis;
use crate::features::evidence::inserted_by;
use crate::features::recovery::{auto_recovery, automatic};
use crate::message::outbox::Field;
use crate::parking::gaps;
use crate::postgres::{Connector, QueryError, SqlSession};
use crate::units::Lsn;

const ORDER: &str = "slot.recovery_order";

/// The connection to the primary, and the facts that were already read from it.
pub(crate) struct FailoverInput<'a> {
    pub session: &'a SqlSession,
    pub connector: &'a Connector,
    pub outbox: &'a Outbox,
    pub server: &'a ServerFacts,
    pub inspection: &'a Inspection,
    pub followers: &'a [PhysicalReplica],
    /// Whether no earlier check has failed. Otherwise, the check of automatic recovery would repeat that failure.
    pub can_stream: bool,
    /// Whether the connection string lists several hosts, or a standby is connected.
    pub may_fail_over: bool,
}

pub(crate) async fn checks(input: &FailoverInput<'_>) -> Result<Vec<CheckResult>, QueryError> {
    let FailoverInput { session, connector, outbox, server, inspection, followers, can_stream, .. } = *input;
    let mut others = hosts::inspect(session, connector, &outbox.postgres.slot).await?;
    let mut checks = std::mem::take(&mut others.checks);
    let Some(slot) = inspection.slot.as_ref().filter(|slot| slot.lost().is_none()) else {
        checks.extend(patroni(outbox, server).filter(|_| server.version < FAILOVER_SLOTS));
        return Ok(checks);
    };
    let mut recovery = Vec::new();
    if can_stream {
        recovery.push(self::recovery(input).await);
        recovery.extend(recovery_of_tables(input).await?);
    }
    let needs_order = recovery.iter().any(|check| check.name == ORDER) && outbox.auto_recover != AutoRecover::Always;
    let without_slot = match recovery.first().map(|check| check.outcome) {
        Some(CheckSeverity::Ok) if needs_order => {
            "the relay would probably wait for an operator (see slot.recovery_order)"
        }
        Some(CheckSeverity::Ok) => "the relay would recover from the table by itself",
        Some(CheckSeverity::Warn) => "the relay would wait for `walpost recover` (see slot.recovery)",
        _ => "the missing rows would have to be recovered from the table",
    };
    // The promise of slot.recovery does not hold without an order.
    if needs_order && recovery[0].outcome == CheckSeverity::Ok {
        recovery.remove(0);
    }
    checks.extend(recovery);
    if !server.provider().promotes_standbys() && others.standbys.is_empty() {
        return Ok(checks);
    }
    let primary = Primary { server, slot, promoted_at: promoted_at(input, &others).await, without_slot };
    let unlisted = unlisted(followers, &others.standbys);
    checks.extend(survival(&primary, &others, &unlisted));
    checks.extend(others.standbys.iter().flat_map(|host| promotion::checks(&primary, host)));
    checks.extend(unlisted.iter().filter(|follower| follower.is_standby()).map(not_inspected));
    checks.extend(standby::checks(&standby::StandbyInput { server, slot, followers: &unlisted }));
    if !others.standbys.is_empty() || followers.iter().any(PhysicalReplica::is_standby) {
        checks.extend(standby::phantoms(server, outbox.postgres.wait_until_visible));
    }
    if !slot.failover && !others.standbys.iter().any(|host| SlotCopy::of(&primary, host) == SlotCopy::Current) {
        checks.extend(patroni(outbox, server));
    }
    Ok(checks)
}

/// Checks whether the relay would recover a lost slot by itself, with the same logic as `run`.
async fn recovery(input: &FailoverInput<'_>) -> CheckResult {
    let name = "slot.recovery";
    match automatic::obstacle(input.session, input.outbox).await {
        Ok(None) => CheckResult::ok(
            name,
            "a relay that has streamed from this slot recovers by itself if the slot is invalidated or lost in a failover",
        ),
        Ok(Some(obstacle)) => CheckResult::warn(
            name,
            format!("the relay would not recover by itself, because {obstacle}"),
            "if the slot is invalidated or lost in a failover, publishing stops until an operator acts",
            "remove the cause (docs/recovery.md#automatic-recovery), or alert on the states lost and gap",
        ),
        Err(error) => CheckResult { remedy: error.diagnosis.remedy, ..CheckResult::skip(name, error.diagnosis.reason) },
    }
}

/// Checks the order in which a recovery would publish rows, and how much it would read. Of the matches of a pattern, only
/// the first is checked.
async fn recovery_of_tables(input: &FailoverInput<'_>) -> Result<Vec<CheckResult>, QueryError> {
    let session = input.session;
    let mut unknown_order = None;
    let mut scans = Vec::new();
    for inspected in catalog::inspect_tables(session, input.inspection.version, input.outbox.sample_tables()).await? {
        let Ok(mapping) = catalog::columns::mapping(&inspected.table, &inspected.facts) else { continue };
        let columns = crate::database::rows::selection::columns(session, inspected.facts.oid).await?;
        let order = order::of_new_rows(session, &inspected.table, &inspected.facts, &mapping, &columns, None).await?;
        if mapping.found(Field::AggregateId).is_some() {
            unknown_order = unknown_order.or(order.warning);
        }
        scans.extend(inserted_by::full_scan(session, &inspected.table, &inspected.facts, &mapping).await?);
    }
    let mut checks = Vec::from_iter(unknown_order.map(|warning| without_order(input, warning)));
    if let Some((bytes, scan)) = scans.into_iter().max_by_key(|(bytes, _)| *bytes) {
        let name = "slot.recovery_size";
        checks.push(if bytes < inserted_by::LARGE_TABLE {
            CheckResult::ok(name, scan.reason)
        } else {
            CheckResult::warn(name, scan.reason, "after a lost slot, nothing is published until then", scan.remedy)
        });
    }
    if input.inspection.schema == Schema::Usable
        && let Some(problem) = gaps::problem(&gaps::list(session, &input.outbox.postgres.slot).await?)
    {
        let why = "the table's new rows are parked, and all tables stop when parking is full";
        checks.push(CheckResult::warn("slot.gaps", problem.reason, why, problem.remedy));
    }
    Ok(checks)
}

/// Reports a table that does not record its order. The check fails if the server is known to have a standby.
fn without_order(input: &FailoverInput<'_>, problem: Diagnosis) -> CheckResult {
    if input.outbox.auto_recover == AutoRecover::Always {
        let why = "after a lost slot, the rows come from the table, and no longer in the order of the WAL";
        return CheckResult::of(CheckSeverity::Warn, ORDER, why, problem);
    }
    let is_obstacle = input.may_fail_over && input.outbox.auto_recover == AutoRecover::Safe;
    CheckResult::of(
        if is_obstacle { CheckSeverity::Fail } else { CheckSeverity::Warn },
        ORDER,
        "a failover that loses the slot, or an invalidated slot, will need an operator, because the relay waits if several \
         rows of one key are missing",
        problem,
    )
}

/// Rewords the failed check of the slot's position if a relay would attempt a recovery by itself.
pub(crate) async fn note_recovery(input: &FailoverInput<'_>, position: &mut CheckResult) {
    let FailoverInput { session, connector, outbox, inspection, .. } = *input;
    let history = inspection.slot_history(outbox, None);
    if position.outcome == CheckSeverity::Fail
        && let Ok(note) = notes::read::<RecoveryNote>(session, &outbox.postgres.slot, RecoveryNote::KEY).await
        && let Ok(hosts) = connector.hosts()
        && let Ok(Some(_)) = auto_recovery::cause(&history, outbox.auto_recover, note.as_ref(), &hosts)
        && let Ok(None) = automatic::obstacle(session, outbox).await
    {
        position.remedy.insert_str(0, "a running relay recovers by itself, or its status says why not; otherwise, ");
    }
}

/// Returns where the primary's timeline began, if a standby has a slot to compare with that position.
async fn promoted_at(input: &FailoverInput<'_>, others: &OtherHosts) -> Option<Lsn> {
    let is_needed = others.standbys.iter().any(|host| host.slot.is_some());
    let timeline = input.inspection.identity.timeline.filter(|timeline| is_needed && *timeline > 1)?;
    // connection.replication reports why a replication connection fails.
    Some(timelines::since(input.connector, 1, timeline).await.ok()?.last()?.lsn)
}

/// Returns the followers that cannot be matched to an inspected standby. Those without a physical slot can only be
/// counted, so they match either all or not at all.
fn unlisted(followers: &[PhysicalReplica], standbys: &[Host]) -> Vec<PhysicalReplica> {
    let is_listed = |slot: Option<&str>| {
        let listed = standbys.iter().filter(|host| host.member.receives_wal && host.server.physical_slot() == slot);
        let seen = followers.iter().filter(|follower| follower.may_be_standby() && follower.slot.as_deref() == slot);
        listed.count() >= seen.count().max(1)
    };
    followers.iter().filter(|follower| !is_listed(follower.slot.as_deref())).cloned().collect()
}

/// Summarizes whether the slot would survive the promotion of any standby.
fn survival(primary: &Primary<'_>, others: &OtherHosts, unlisted: &[PhysicalReplica]) -> Option<CheckResult> {
    let name = "slot.failover";
    let Primary { server, slot, without_slot, .. } = *primary;
    let why = format!("after a failover to a server without the slot, {without_slot}");
    let listed = others.standbys.iter().filter(|host| SlotCopy::of(primary, host) != SlotCopy::Current);
    let connected = Vec::from_iter(unlisted.iter().filter(|follower| follower.may_be_standby()));
    let inferred = connected.iter().filter(|follower| !follower.has_logical_slots);
    let lacking = Vec::from_iter(listed.map(|host| host.name.clone()).chain(inferred.map(|follower| follower.label())));
    if !lacking.is_empty() {
        let saw = format!("slot {} has no current copy on {}", slot.name, lacking.join(", "));
        let remedy = match connected.iter().any(|follower| !follower.is_standby()) {
            true => format!("see standby.hidden; for a standby, {}", standby::copy_remedy(server, slot)),
            false if connected.is_empty() => format!("see {}", promotion::NAME),
            false => standby::copy_remedy(server, slot),
        };
        return Some(CheckResult::warn(name, saw, why, remedy));
    }
    if server.version >= FAILOVER_SLOTS && !slot.failover && others.standbys.is_empty() && !unlisted.is_empty() {
        let saw = "failover is not enabled, so standbys do not synchronize the slot";
        return Some(CheckResult::warn(name, saw, why, standby::copy_remedy(server, slot)));
    }
    if others.is_incomplete || !connected.is_empty() {
        return Some(CheckResult::skip(name, "doctor could not inspect every standby"));
    }
    match others.standbys.is_empty() {
        true => slot.failover.then(|| CheckResult::ok(name, "failover is enabled; no standby server is connected")),
        false => Some(CheckResult::ok(name, format!("every standby has a current copy of slot {}", slot.name))),
    }
}

fn not_inspected(follower: &PhysicalReplica) -> CheckResult {
    let why = format!(
        "standby {} matches no host that doctor has reached, and the primary cannot tell a copy of the slot from a \
         stale one",
        follower.label()
    );
    let remedy = "list every server that can be promoted in the connection string; if the relay uses an address that \
                  follows the primary, add them to it only for doctor";
    CheckResult { remedy: remedy.to_owned(), ..CheckResult::skip(promotion::NAME, why) }
}

/// Warns about a slot that Patroni may drop. SQL cannot read Patroni's configuration, so only a copy on a standby shows
/// that Patroni knows the slot.
fn patroni(settings: &Settings, server: &ServerFacts) -> Option<CheckResult> {
    let slot = &settings.postgres.slot;
    let then = match settings.auto_recover {
        AutoRecover::Always => "every restart of the relay or of Postgres can then cause a recovery",
        _ => "the relay then waits for `walpost recover`, unless auto_recover is \"always\"",
    };
    (server.provider() == Provider::Patroni).then(|| {
        CheckResult::warn(
            "slot.patroni",
            format!("doctor cannot confirm that Patroni knows slot {slot}"),
            format!("Patroni drops an unknown slot when it is inactive; {then}"),
            match server.version {
                FAILOVER_SLOTS.. => standby::ENABLE_FAILOVER.to_owned(),
                _ => standby::permanent_slot(server, slot),
            },
        )
    })
}

#[cfg(test)]
mod tests {
    use super::super::standby::tests::{server, standby};
    use super::*;
    use crate::database::catalog::slot::SlotFacts;

    #[test]
    fn a_slot_without_failover_causes_a_warning_if_standbys_exist() {
        let primary =
            Primary { server: &server(&[]), slot: &SlotFacts::default(), promoted_at: None, without_slot: "" };
        assert_eq!(survival(&primary, &OtherHosts::default(), &[]), None);
        for follower in [standby(), PhysicalReplica { attached: false, ..standby() }] {
            let check = survival(&primary, &OtherHosts::default(), &[follower]).unwrap();
            assert_eq!((check.outcome, check.remedy.as_str()), (CheckSeverity::Warn, standby::ENABLE_FAILOVER));
        }
    }
}

//! Checks that the slot exists, belongs to this relay and is intact, and reports its reader and the WAL that it
//! retains.

use super::{CheckResult, CheckSeverity};
use crate::database::catalog::checkpoint::{self, LastHolderState};
use crate::database::catalog::history::{ResumeFacts, ResumeVerdict, judge};
use crate::database::catalog::server::ServerFacts;
use crate::database::catalog::slot::{OpenTransaction, SlotFacts, WalStatus};
use crate::postgres::Client;
use crate::units::{human_bytes, human_estimate};

/// Retaining more WAL than this causes a warning, even if the server has a limit.
const RETAINED_BYTES: u64 = 10 << 30;
/// If less than one part in this many of the limit remains, one burst of writes can invalidate the slot.
const LEFT_SHARE: u64 = 5;
/// A slot that is inactive for longer has been forgotten, or its relay is down.
const IDLE_SECONDS: f64 = 600.0;
/// A `catalog_xmin` that is older than this many transactions causes a warning.
const XMIN_AGE: i64 = 50_000_000;

/// Finds the relays that `walpost setup` would stop. A role that may not read the checkpoints finds none.
pub(super) async fn before_upgrade(client: &Client) -> Vec<CheckResult> {
    let early_relay = |slot: String| {
        CheckResult::fail(
            "slot.release",
            format!("a relay from before 0.5.0 is streaming from the slot {slot}"),
            "that relay would pause when `walpost setup` changes its publication, and a recovery would then be needed",
            "stop that relay before you run `walpost setup`",
        )
    };
    checkpoint::early_relays(client).await.unwrap_or_default().into_iter().map(early_relay).collect()
}

/// Returns the checks of the slot. `open` contains the open transactions, oldest first.
pub(crate) fn checks(
    resume_facts: &ResumeFacts<'_>,
    server: &ServerFacts,
    open: &[OpenTransaction],
) -> Vec<CheckResult> {
    let mut checks = vec![history(resume_facts)];
    let Some(slot) = resume_facts.slot.filter(|slot| slot.lost().is_none()) else { return checks };
    checks.push(holder(slot));
    checks.push(wal(server, slot));
    checks.extend(retained_by_others(open, slot));
    checks.extend(catalog(slot));
    checks
}

/// Checks whether a relay could stream now, with the same logic as `run`.
fn history(resume_facts: &ResumeFacts<'_>) -> CheckResult {
    let name = "slot.position";
    let slot_name = resume_facts.slot_name;
    let has_reader = resume_facts.slot.is_some_and(|slot| slot.active);
    let checkpoint = resume_facts.checkpoint.map(|checkpoint| {
        let state = match checkpoint.state {
            LastHolderState::Streaming if has_reader => "a relay is streaming",
            LastHolderState::Streaming => "the last relay is reconnecting, or did not stop gracefully",
            LastHolderState::SignedOff if checkpoint.is_unused() => "no relay has streamed from it yet",
            LastHolderState::SignedOff => "the last relay stopped gracefully",
            LastHolderState::Recovering => "a recovery is in progress",
        };
        format!("; recorded {} {} ago, {state}", checkpoint.confirmed_lsn, human_estimate(checkpoint.age_seconds))
    });
    let checkpoint = checkpoint.unwrap_or_default();
    let fail = |why, diagnosis| CheckResult::of(CheckSeverity::Fail, name, why, diagnosis);
    match judge(resume_facts) {
        ResumeVerdict::Resume { start_lsn } => {
            CheckResult::ok(name, format!("slot {slot_name} continues from {start_lsn}{checkpoint}"))
        }
        ResumeVerdict::NewEpoch { why, .. } => CheckResult::warn(
            name,
            format!("slot {slot_name}{checkpoint}; {why}"),
            "the next run starts a new epoch, and may publish some rows again",
            "no action is needed if the failover or restore was intended",
        ),
        ResumeVerdict::FirstUse { streams_from } => CheckResult::ok(
            name,
            format!(
                "slot {slot_name} has no checkpoint yet; the first run will adopt it and stream from {streams_from}"
            ),
        ),
        ResumeVerdict::NotSetUp(diagnosis) => fail("the relay has no slot to stream from", diagnosis),
        ResumeVerdict::Lost(diagnosis)
        | ResumeVerdict::Gap { diagnosis, .. }
        | ResumeVerdict::PublicationChanged(diagnosis) => {
            fail("streaming resumes only after the missing rows have been recovered", diagnosis)
        }
        ResumeVerdict::Recovering(diagnosis) => fail("no relay can stream until the recovery has finished", diagnosis),
        ResumeVerdict::Refused(diagnosis) => {
            fail("walpost does not use a slot that belongs to another relay or program", diagnosis)
        }
    }
}

fn holder(slot: &SlotFacts) -> CheckResult {
    let name = "slot.holder";
    match (slot.describe_holder(), slot.health.inactive_seconds) {
        (Some(holder), _) => {
            let application = slot.holder.as_ref().and_then(|holder| holder.application.as_deref());
            if application.is_none_or(|name| name.starts_with("walpost")) {
                return CheckResult::ok(name, format!("read by {holder}"));
            }
            CheckResult::warn(
                name,
                format!("read by {holder}"),
                "a slot supports only one reader, because each reader would miss the rows that the other confirms",
                "stop that reader, or give each relay its own slot (postgres.slot)",
            )
        }
        (None, Some(seconds)) if seconds > IDLE_SECONDS => CheckResult::warn(
            name,
            format!("inactive for {}", human_estimate(seconds)),
            "an inactive slot retains WAL",
            "start the relay, or run `walpost teardown` if the slot is no longer needed",
        ),
        (None, _) => CheckResult::ok(name, "inactive"),
    }
}

fn wal(server: &ServerFacts, slot: &SlotFacts) -> CheckResult {
    let name = "slot.wal";
    let retained = slot.retained_bytes().unwrap_or(0);
    let lag = slot.lag_bytes().unwrap_or(0);
    let status = slot.wal_status.map_or("unknown", WalStatus::as_str);
    let cap = server.slot_wal_limit_bytes();
    let left = slot.safe_wal_size.and_then(|bytes| u64::try_from(bytes).ok());
    let room = match (cap, left) {
        (Some(_), Some(left)) => format!(", {} until it is invalidated", human_bytes(left)),
        (Some(_), None) => String::new(),
        (None, _) => ", no limit".to_owned(),
    };
    let saw = format!("retains {} of WAL ({status}), {} unconfirmed{room}", human_bytes(retained), human_bytes(lag));
    let advice = "start the relay, or run `walpost status` to see why it does not confirm its position";
    if slot.wal_status == Some(WalStatus::Unreserved) {
        let why = "the slot exceeds max_slot_wal_keep_size, so the next checkpoint may invalidate it";
        // The slot already retains more than the limit, so the proposal starts from the larger value.
        let more = cap.unwrap_or_default().max(retained).saturating_mul(2).div_ceil(1 << 20);
        let setting = server.provider().wal_limit(more).unwrap_or_else(|| "ask the provider's support".to_owned());
        let then = if slot.describe_holder().is_some() {
            "run `walpost status` to see why the relay does not confirm its position"
        } else {
            "start the relay"
        };
        let remedy = format!("raise the limit immediately if the disk has enough free space: {setting}; then {then}");
        return CheckResult::fail(name, saw, why, remedy);
    }
    if let (Some(cap), Some(left)) = (cap, left)
        && left < cap / LEFT_SHARE
    {
        return CheckResult::warn(name, saw, "a burst of writes can invalidate the slot", advice);
    }
    if retained > RETAINED_BYTES {
        return CheckResult::warn(name, saw, "the retained WAL fills the database's disk", advice);
    }
    CheckResult::ok(name, saw)
}

/// Checks for WAL that is retained although it is confirmed. The cause is then an open transaction and not the relay.
fn retained_by_others(open: &[OpenTransaction], slot: &SlotFacts) -> Option<CheckResult> {
    let retained = slot.retained_bytes()?;
    let lag = slot.lag_bytes()?;
    let oldest = open.first()?;
    (retained > RETAINED_BYTES / 10 && lag < retained / 2).then(|| {
        CheckResult::warn(
            "slot.restart",
            format!(
                "the slot retains {} of WAL, although only {} is unconfirmed; the oldest transaction is {oldest}",
                human_bytes(retained),
                human_bytes(lag)
            ),
            "a slot retains all WAL since the start of the oldest open transaction in any database",
            match (&oldest.prepared, oldest.pid) {
                (Some(name), _) => {
                    let name = crate::names::quote_literal(name);
                    format!("run `COMMIT PREPARED {name}` or `ROLLBACK PREPARED {name}`")
                }
                (None, Some(pid)) => format!("end the transaction: `SELECT pg_terminate_backend({pid})`"),
                (None, None) => "end the transaction".to_owned(),
            },
        )
    })
}

fn catalog(slot: &SlotFacts) -> Option<CheckResult> {
    let transactions = slot.health.catalog_xmin_age.filter(|age| *age > XMIN_AGE)?;
    Some(CheckResult::warn(
        "slot.catalog",
        format!("the slot's catalog_xmin is {transactions} transactions old"),
        "VACUUM cannot remove newer dead rows from the system catalogs, so the catalogs grow",
        "start the relay, and end long-running transactions",
    ))
}

#[cfg(test)]
mod tests;

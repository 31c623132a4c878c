//! Checks that the relay that holds the slot is publishing. Only that relay knows what blocks it, such as a missing
//! topic that a row names.

use super::CheckResult;
use crate::status::{LeaderStatus, WarningKind};

const NAME: &str = "slot.leader";

pub(super) fn check(leader: &LeaderStatus) -> CheckResult {
    if leader.blocked_state().is_some() {
        let remedy =
            leader.remedy.clone().unwrap_or_else(|| format!("run `walpost status` on the host of {}", leader.name));
        return CheckResult::fail(
            NAME,
            leader.to_string(),
            "the affected rows are not published, and a standby does not take over",
            remedy,
        );
    }
    match leader.state {
        Some(_) => CheckResult::ok(NAME, leader.to_string()),
        None => CheckResult::skip(NAME, format!("{leader}: the relay has just started")),
    }
}

/// Repeats the warnings in the leader's status, except for those that other checks find in the table.
pub(super) fn warnings(leader: &LeaderStatus) -> impl Iterator<Item = CheckResult> {
    let why = "the running relay reports this in its status";
    let own_checks = [WarningKind::UnmarkedRows, WarningKind::PartitionShortage].map(WarningKind::as_str);
    let others = leader.warnings.iter().filter(move |it| !own_checks.contains(&&*it.name));
    others.map(move |it| CheckResult::warn("slot.warning", &it.reason, why, &it.remedy))
}

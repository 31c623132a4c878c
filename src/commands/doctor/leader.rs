//! Checks that the relay that holds the slot is publishing. Only that relay knows what blocks it, such as a missing
//! topic that a row names.

use super::CheckResult;
use crate::status::LeaderStatus;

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
        None => CheckResult::skip(
            NAME,
            format!(
                "{leader}: the relay has just started or runs an earlier release, or `walpost setup` has not been run \
                 since the upgrade"
            ),
        ),
    }
}

//! Checks what can keep an outbox from its first start: another outbox that the settings probably mean, and the rows from
//! before the slot.

use super::{CheckResult, CheckSeverity};
use crate::config::Settings;
use crate::connect;
use crate::database::state::definition;
use crate::database::state::first_start::unstarted_slots;
use crate::database::state::other_outboxes::{Intent, OtherOutboxes};
use crate::failure::Fallible;
use crate::relay::first_start::{self, Verdict};

const OTHER_SLOT: &str = "slot.other";
const ROWS: &str = "table.backlog";

/// Adds the result to `checks`. If the database cannot be read, other checks report the reason.
pub(super) async fn add_to(checks: &mut Vec<CheckResult>, settings: &Settings, kafka_cluster: Option<&str>) {
    let Ok(Some(check)) = check(settings, kafka_cluster).await else { return };
    if check.name == OTHER_SLOT {
        // That advice would create a second slot.
        checks.retain(|check| !check.remedy.contains("`walpost setup"));
    }
    checks.push(check);
}

async fn check(settings: &Settings, kafka_cluster: Option<&str>) -> Fallible<Option<CheckResult>> {
    let (_, session) = connect::postgres(settings, "walpost doctor").await?;
    let outbox = &definition::apply(&session, settings).await?;
    let slots = unstarted_slots(&session, outbox).await?;
    if slots.is_empty() {
        return Ok(None);
    }
    let why = "`walpost run` will not start streaming";
    let others = OtherOutboxes::read(&session, outbox).await?;
    let unnamed = others.unnamed_slot(&session, Intent::Examine).await?;
    if let Some(problem) = unnamed.or(others.renamed_slot(&session, kafka_cluster).await?) {
        return Ok(Some(CheckResult::of(CheckSeverity::Fail, OTHER_SLOT, why, problem)));
    }
    Ok(match first_start::judge(&session, outbox, &slots).await? {
        Verdict::NoRows => None,
        Verdict::Publish(rows) => {
            Some(CheckResult::ok(ROWS, format!("{}, so the first run reads the table", first_start::describe(&rows))))
        }
        Verdict::TopicsUnknown(rows, error) => Some(CheckResult::skip(
            ROWS,
            format!("{}, and their topics are unknown: {error}", first_start::describe(&rows)),
        )),
        Verdict::Undecided(_, problem) => Some(CheckResult::of(CheckSeverity::Fail, ROWS, why, problem)),
    })
}

//! Decides whether a replay may begin. It sends nothing, so a dry run reaches the same decision.

use super::records::RecordCheck;
use super::relays::Relays;
use super::{ChosenRows, ReplayArgs, TableToReplay};
use crate::database::rows::order;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::replay::{Doubt, KeyList};
use crate::printable;
use crate::units::counted;

/// The number of reasons that are explained. Many tables tend to have the same ones.
const REASONS_MAX: usize = 4;

/// Returns the reason why no row may be published, if there is one.
pub(super) async fn refusal(
    args: &ReplayArgs,
    chosen: &ChosenRows,
    relays: Option<&Relays<'_>>,
    mut records: RecordCheck<'_>,
) -> Fallible<Option<Failure>> {
    if let Some(relays) = relays {
        if let Some(obstacle) = relays.unusable_slot() {
            return Ok(Some(obstacle));
        }
        for part in &chosen.tables {
            if let Some(obstacle) = relays.parked(part, &part.rows).await? {
                return Ok(Some(obstacle));
            }
        }
        if !args.allow_stale_keys
            && let Some(obstacle) = stale_keys(chosen, &mut records).await?
        {
            return Ok(Some(obstacle));
        }
    }
    for part in &chosen.tables {
        if let Some(expiry) = records.expiry(part).await? {
            return Ok(Some(Failure::diagnosed(FailureKind::Decision, expiry)));
        }
    }
    Ok(None)
}

async fn stale_keys(chosen: &ChosenRows, records: &mut RecordCheck<'_>) -> Fallible<Option<Failure>> {
    let mut found: Vec<(KeyList, Diagnosis)> = Vec::new();
    for part in &chosen.tables {
        found.extend(part.rows.summary.doubts.iter().map(|(doubt, keys)| (keys.clone(), explain(*doubt, part))));
    }
    // Reading the records takes longer, and could not change the decision.
    if found.is_empty() {
        for part in &chosen.tables {
            found.extend(records.unsendable_last_rows(part).await?);
        }
    }
    if found.is_empty() {
        return Ok(None);
    }
    let count = counted(found.iter().map(|(keys, _)| keys.count).sum(), "key");
    found.truncate(REASONS_MAX);
    let reasons = Vec::from_iter(found.iter().map(|(keys, why)| format!("{} ({keys})", why.reason)));
    let mut remedies = Vec::from_iter(found.iter().map(|(_, why)| &*why.remedy));
    remedies.retain(|remedy| !remedy.is_empty());
    remedies.dedup();
    remedies.push(
        "you can select fewer keys, publish to another topic with --to, or accept the risk with --allow-stale-keys",
    );
    let reason = format!("{count} could end with an old event, or be reordered, because {}", reasons.join(", and "));
    Ok(Some(Failure::new(FailureKind::Decision, printable::line(&reason), remedies.join("; "))))
}

fn explain(doubt: Doubt, part: &TableToReplay) -> Diagnosis {
    let table = part.outbox.table.sql();
    match (doubt, &part.pruned) {
        (Doubt::Pruned, Some(pruned)) => Diagnosis::new(
            format!("{pruned}, so the table may lack the newest events"),
            if pruned.lacks_age() { "give this command the relay's prune.older_than" } else { "" },
        ),
        (Doubt::Pruned | Doubt::Unordered, _) => Diagnosis::new(
            format!("{table} does not record which row of a key is the newest"),
            match part.has_recorded_order {
                true => String::new(),
                false => format!("to record the order of future rows, {}", order::column_remedy(&part.outbox.table)),
            },
        ),
        (Doubt::Overtaking, _) => Diagnosis::new(
            format!("no relay is running, and the selected rows of {table} would overtake earlier, unpublished ones"),
            "start the relay, or select the earlier rows too",
        ),
    }
}

//! Checks that the partitions of a table last, and that the relay's role can maintain those that are walpost's.

use super::{CheckResult, CheckSeverity, ring};
use crate::config::{Outbox, Table};
use crate::database::catalog::TableFacts;
use crate::database::catalog::setup_plan::day_routines::DayFunction;
use crate::features::cleanup::partitions;
use crate::features::cleanup::partitions::days::{self, PartitionAccess, PartitionSupply, Supplier};
use crate::postgres::{QueryError, SqlSession, grants_command_for};

const NAME: &str = "table.partitions";
const WHY: &str = "the application's transactions fail if the outbox has no partition for their rows";

/// Checks each partitioned table. `first` is `postgres.table`, if it exists.
pub(super) async fn checks(
    session: &SqlSession,
    outbox: &Outbox,
    first: Option<&TableFacts>,
) -> Result<Vec<CheckResult>, QueryError> {
    let mut checks = Vec::new();
    for facts in &partitions::tables(session, outbox, first).await? {
        let table = &settings_of(outbox, facts);
        match days::supplier(session, facts).await? {
            Some(Supplier::Walpost) => checks.push(check(session, table, facts).await?),
            Some(Supplier::OtherProgram) => {
                let shortage = PartitionSupply::read(session, facts).await?.foreign_shortage(facts);
                checks.extend(shortage.map(|shortage| CheckResult::of(CheckSeverity::Warn, NAME, WHY, shortage)));
            }
            None => checks.extend(ring::check(session, table, facts).await),
        }
    }
    Ok(checks)
}

fn settings_of(outbox: &Outbox, facts: &TableFacts) -> Table {
    match outbox.list.with_oid(facts.oid) {
        Some(listed) => outbox.for_table(listed),
        None => outbox.reference_table(),
    }
}

async fn check(session: &SqlSession, table: &Table, facts: &TableFacts) -> Result<CheckResult, QueryError> {
    let name = facts.sql();
    let supply = PartitionSupply::read(session, facts).await?;
    let denied = denied_role(session, facts, DayFunction::Create).await?;
    if supply.is_short() {
        let remedy = match &denied {
            Some(role) => grant_remedy(role),
            None => {
                "run `walpost setup`, which creates the partitions or prints why it cannot, and keep a relay running"
                    .to_owned()
            }
        };
        let outcome = if supply.rejects_inserts() { CheckResult::fail } else { CheckResult::warn };
        return Ok(outcome(NAME, supply.consequence(facts), WHY, remedy));
    }
    let lasts = format!("the daily partitions of {name} last until {}", supply.end());
    if let Some(role) = denied {
        return Ok(CheckResult::warn(
            NAME,
            format!("{lasts}, and role {role} may not create more"),
            WHY,
            grant_remedy(&role),
        ));
    }
    let is_pruned = table.own.prune.older_than.is_some() || table.is_pruned_by_relay();
    if is_pruned && let Some(role) = denied_role(session, facts, DayFunction::Drop).await? {
        let saw = format!("role {role} may not drop the old partitions of {name}");
        return Ok(CheckResult::warn(NAME, saw, "published rows accumulate", grant_remedy(&role)));
    }
    Ok(CheckResult::ok(NAME, lasts))
}

/// Returns one of the relay's roles that may not do what the function does.
async fn denied_role(
    session: &SqlSession,
    table: &TableFacts,
    function: DayFunction,
) -> Result<Option<String>, QueryError> {
    for role in days::relay_roles(session, table).await? {
        if days::access(session, table, function, Some(&role)).await? == PartitionAccess::Denied {
            return Ok(Some(role));
        }
    }
    Ok(None)
}

fn grant_remedy(role: &str) -> String {
    format!("run `{}` as the owner of the table, with the relay's settings", grants_command_for(role))
}

//! Checks that the partitions of a table last, and that a ring works.

use super::{CheckResult, CheckSeverity, ring};
use crate::config::{Outbox, Table};
use crate::database::catalog::TableFacts;
use crate::features::cleanup::partitions;
use crate::features::cleanup::partitions::supply::{self, PartitionSupply};
use crate::postgres::{QueryError, SqlSession};

const NAME: &str = "table.partitions";
const WHY: &str = "the application's transactions fail if the outbox has no partition for their rows";

/// Checks each partitioned table. `first` is `postgres.table`, if it exists.
pub(super) async fn checks(
    session: &SqlSession,
    outbox: &Outbox,
    first: Option<&TableFacts>,
) -> Result<Vec<CheckResult>, QueryError> {
    if let Some(problem) = supply::any_lacking_default(session, outbox).await? {
        return Ok(vec![CheckResult::of(CheckSeverity::Fail, NAME, WHY, problem)]);
    }
    let mut checks = Vec::new();
    for facts in &partitions::tables(session, outbox, first).await? {
        if !supply::is_by_time(session, facts).await? {
            checks.extend(ring::check(session, &settings_of(outbox, facts), facts).await);
        } else if let Some(supply) = PartitionSupply::read(session, facts.oid).await?
            && let Some(shortage) = supply.shortage(&facts.sql())
        {
            checks.push(CheckResult::of(CheckSeverity::Warn, NAME, WHY, shortage));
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

//! Checks that no role can bypass the outbox's privileges or row security through a partition or the scheduled table.

use super::CheckResult;
use crate::catalog::TableFacts;
use crate::catalog::scheduled::ScheduledTable;
use crate::postgres::{Client, QueryError, query};

const NAME: &str = "table.exposure";
const WHY: &str = "a role can read events there that the outbox hides from it, or publish events of its own";

pub(super) async fn of_partitions(client: &Client, outbox: &TableFacts) -> Result<Option<CheckResult>, QueryError> {
    check(client, outbox, None, format!("partitions of {} are more open than that table", outbox.sql())).await
}

pub(super) async fn of_scheduled(client: &Client, table: &ScheduledTable) -> Result<Option<CheckResult>, QueryError> {
    check(client, &table.outbox, Some(table.oid), format!("{} is more open than its outbox", table.name)).await
}

async fn check(
    client: &Client,
    outbox: &TableFacts,
    scheduled_oid: Option<u32>,
    saw: String,
) -> Result<Option<CheckResult>, QueryError> {
    let privileges = query::read(client, "the table's privileges");
    let statements: Vec<String> =
        privileges.all(statement!(exposure, closing_statements), &[&outbox.oid, &scheduled_oid]).await?;
    if statements.is_empty() {
        return Ok(None);
    }
    Ok(Some(CheckResult::warn(NAME, saw, WHY, format!("{};", statements.join("; "))).with_sql_remedy()))
}

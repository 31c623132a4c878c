//! Checks that no role can get around the outbox's privileges or row security, to read events or to publish them.

use super::{CheckResult, CheckSeverity};
use crate::config::Outbox;
use crate::database::catalog::Inspection;
use crate::database::catalog::exposure::{self, Grants};
use crate::database::catalog::scheduled::ScheduledTable;
use crate::postgres::{Client, QueryError, query};

const NAME: &str = "table.exposure";
const WHY: &str = "a role can read events there that the outbox hides from it, or publish events of its own";

pub(super) async fn checks(
    client: &Client,
    outbox: &Outbox,
    database: &Inspection,
) -> Result<Vec<CheckResult>, QueryError> {
    let oids = exposure::outbox_oids(outbox, database.table());
    let closing = exposure::closing_statements(client, &oids, Grants::All).await?;
    let statements = Vec::from_iter(closing.into_iter().map(|closing| closing.sql));
    let saw = "partitions or tables of the schema walpost are more open than their outbox".to_owned();
    let mut checks = Vec::from_iter(warning(saw, &statements));
    if let Some(problem) = exposure::open_messages(client, outbox, database.recorded.oid).await? {
        let why = "`walpost run` will not start streaming";
        checks.push(CheckResult::of(CheckSeverity::Fail, "rights.messages", why, problem));
    }
    Ok(checks)
}

pub(super) async fn of_scheduled(client: &Client, table: &ScheduledTable) -> Result<Option<CheckResult>, QueryError> {
    let privileges = query::read(client, "the table's privileges");
    let statements = privileges.all(statement!(exposure, of_scheduled_table), &[&table.outbox.oid, &table.oid]).await?;
    Ok(warning(format!("{} is more open than its outbox", table.name), &statements))
}

fn warning(saw: String, statements: &[String]) -> Option<CheckResult> {
    if statements.is_empty() {
        return None;
    }
    Some(CheckResult::warn(NAME, saw, WHY, format!("{};", statements.join("; "))).with_sql_remedy())
}

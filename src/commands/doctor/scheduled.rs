//! Checks that scheduled events can be released, and reports those that are overdue or were rejected.

use super::{CheckResult, CheckSeverity, exposure};
use crate::config::{Settings, Table};
use crate::database::catalog::due_column::{self, Installation};
use crate::database::catalog::scheduled::{self, ScheduledTable};
use crate::database::catalog::{self, TableFacts};
use crate::database::encoding;
use crate::database::rows::{due_questions, due_zone};
use crate::diagnosis::ErrorChainText as _;
use crate::features::cleanup::partitions::relay_roles;
use crate::features::scheduled::second_table::{REINSTALL, has_function};
use crate::features::scheduled::{
    COUNTED_MAX, LATE_SECONDS, LateRows, ReleaseAccess, due_table, rejection_remedy, trial,
};
use crate::names::quote_ident;
use crate::parking::waiting_rows;
use crate::postgres::{Client, QueryError, grants_command_for};
use crate::units::counted;

const SCHEDULE: &str = "table.schedule";
const WHY: &str = "a scheduled event is published only after the relay has released it";
const NEVER: &str = "future rows are never released";
const NO_ZONE: &str = "walpost cannot tell when a row is due, so it releases none";
/// The columns that only one of the tables needs. A ring may have replaced the outbox from which the table was copied.
const OWN_COLUMNS: [&str; 5] = ["available_at", "release_order", "release_error", "release_retry_at", "ring_part"];

pub(super) async fn checks(client: &Client, table: &Table, facts: &TableFacts) -> Result<Vec<CheckResult>, QueryError> {
    let mut checks = waiting_rows(client, table, facts).await?;
    if !scheduled::is_supported(table) {
        return Ok(checks);
    }
    let Some(scheduled) = ScheduledTable::find(client, &table.outbox, facts.oid).await? else {
        if let Some(orphan) = scheduled::orphan(client).await? {
            checks.retain(|check| check.outcome != CheckSeverity::Ok);
            checks.push(CheckResult::warn(SCHEDULE, orphan.reason, WHY, orphan.remedy));
        }
        return Ok(checks);
    };
    checks.retain(|check| check.outcome != CheckSeverity::Ok);
    if !has_function(client).await? {
        let saw = format!("{} exists, but the function walpost.release_scheduled() does not", scheduled.name);
        checks.push(CheckResult::warn(SCHEDULE, saw, WHY, REINSTALL));
    }
    for role in relay_roles(client, facts).await? {
        checks.extend(access(&scheduled.name, &role, scheduled.access(client, Some(&role)).await?));
    }
    if let Some(own) = catalog::tables_with_oids(client, &[scheduled.oid]).await?.first() {
        checks.extend(columns(facts, own));
    }
    if let Some(obstacle) = trial::obstacle(client, &scheduled.name, &facts.sql()).await? {
        checks.push(CheckResult::of(CheckSeverity::Fail, SCHEDULE, NEVER, obstacle));
    }
    checks.extend(timestamp(client, table, &scheduled).await?);
    if let Some(lost) = scheduled.lost_columns() {
        checks.push(CheckResult::of(CheckSeverity::Warn, SCHEDULE, WHY, lost));
    } else {
        match scheduled.late_rows(client).await {
            Ok(rows) => checks.extend(late_rows(&scheduled.name, &scheduled.name, &rows)),
            Err(error) => checks.push(CheckResult::skip(SCHEDULE, error.text())),
        }
    }
    if checks.is_empty() {
        checks.push(CheckResult::ok(SCHEDULE, format!("no row of {} is late", scheduled.name)));
    }
    checks.extend(exposure::of_scheduled(client, &scheduled).await?);
    Ok(checks)
}

/// Asks for the setting that `walpost setup` needs before it upgrades the schema.
pub(super) async fn before_upgrade(client: &Client, settings: &Settings) -> Result<Option<CheckResult>, QueryError> {
    let question = due_zone::question_before_upgrade(client, settings).await?;
    Ok(question.map(|question| CheckResult::of(CheckSeverity::Fail, SCHEDULE, NO_ZONE, question)))
}

/// Checks that the future rows of the outbox itself can wait, and can be released.
async fn waiting_rows(client: &Client, table: &Table, facts: &TableFacts) -> Result<Vec<CheckResult>, QueryError> {
    const NO_START: &str = "the relay will not start, because it would publish future rows at once";
    let is_first_look = due_questions::is_first_look(table);
    let mut question = due_column::undecided(table, facts);
    if question.is_none() && is_first_look {
        question = due_questions::future_column(client, table, facts).await?;
    }
    if let Some(question) = question {
        let why = match is_first_look {
            true => "each row would be published when it commits, so `walpost setup` asks for a decision",
            false => "each row is published when it commits",
        };
        return Ok(vec![CheckResult::of(CheckSeverity::Warn, SCHEDULE, why, question)]);
    }
    if !due_column::is_mapped(table, facts) {
        return Ok(Vec::new());
    }
    if let Some(problem) = due_column::unusable(table, facts) {
        return Ok(vec![CheckResult::of(CheckSeverity::Fail, SCHEDULE, NO_START, problem)]);
    }
    if let Some(question) = due_zone::question(client, table, facts).await? {
        return Ok(vec![CheckResult::of(CheckSeverity::Fail, SCHEDULE, NO_ZONE, question)]);
    }
    let name = facts.sql();
    let mut obstacle = due_column::deletion_effect(client, facts).await?;
    if obstacle.is_none() {
        obstacle = trial::obstacle(client, &name, &name).await?;
    }
    let mut checks = Vec::from_iter(obstacle.map(|why| CheckResult::of(CheckSeverity::Fail, SCHEDULE, NEVER, why)));
    if is_first_look && let Some(question) = due_questions::cancelling_column(client, table, facts).await? {
        let why = "a cancelled event would be published, so `walpost setup` asks for a decision";
        checks.push(CheckResult::of(CheckSeverity::Warn, SCHEDULE, why, question));
    }
    // Before the first setup, other checks ask for that command.
    if encoding::is_set_up(client).await? {
        if let Some(problem) = Installation::read(client).await?.problem(&name) {
            checks.push(CheckResult::of(CheckSeverity::Fail, SCHEDULE, NO_START, problem));
            return Ok(checks);
        }
        for role in relay_roles(client, facts).await? {
            checks.extend(access(&name, &role, due_table::access(client, facts.oid, Some(&role)).await?));
        }
        checks.extend(late_rows(&name, waiting_rows::TABLE, &due_table::late_rows(client, facts.oid).await?));
    }
    if checks.is_empty() {
        checks.push(CheckResult::ok(SCHEDULE, format!("a future row of {name} waits until it is due")));
    }
    Ok(checks)
}

async fn timestamp(
    client: &Client,
    table: &Table,
    scheduled: &ScheduledTable,
) -> Result<Option<CheckResult>, QueryError> {
    let Some(column) = &table.own.connect.timestamp else { return Ok(None) };
    if !scheduled.keeps_time(client, column).await? {
        return Ok(None);
    }
    Ok(Some(CheckResult::warn(
        SCHEDULE,
        format!(
            "a row of {} keeps its {column} when it is released, and connect.timestamp reads that column",
            scheduled.name
        ),
        "the record has the time at which the event was scheduled, so Kafka's retention can delete it at once",
        format!("set columns.created_at = {column:?}, run `walpost setup`, and restart the relay"),
    )))
}

/// Reports a migration that has changed only one of the tables, even if no row is due yet.
fn columns(outbox: &TableFacts, scheduled: &TableFacts) -> Option<CheckResult> {
    let (saw, why) = match (extra_columns(outbox, scheduled), extra_columns(scheduled, outbox)) {
        (None, None) => return None,
        (Some(extra), None) => (extra, "a released row gets the default there, or is rejected if a value is required"),
        (None, Some(extra)) => (extra, "these values are discarded when a row is released"),
        (Some(one), Some(other)) => {
            (format!("{one}, and {other}"), "no row is released, because a renamed column would lose its values")
        }
    };
    Some(CheckResult::warn(SCHEDULE, saw, why, "apply the migration to both tables"))
}

fn extra_columns(table: &TableFacts, other: &TableFacts) -> Option<String> {
    let names = table.columns.iter().map(|column| column.name.as_str());
    let extra: Vec<String> =
        names.filter(|name| !other.has_column(name) && !OWN_COLUMNS.contains(name)).map(quote_ident).collect();
    if extra.is_empty() {
        return None;
    }
    Some(format!("{} lacks {} of {}", other.sql(), extra.join(", "), table.sql()))
}

/// `errors` is the table with the column `release_error`.
fn late_rows(name: &str, errors: &str, rows: &LateRows) -> Vec<CheckResult> {
    let amount = |rows: i64, noun| {
        let bound = if rows >= COUNTED_MAX { "at least " } else { "" };
        format!("{bound}{}", counted(rows.unsigned_abs(), noun))
    };
    let mut checks = Vec::new();
    if rows.rejected > 0 {
        let saw = format!("the outbox has rejected {} of {name}", amount(rows.rejected, "row"));
        checks.push(CheckResult::warn(SCHEDULE, saw, WHY, rejection_remedy(errors)));
    }
    if rows.overdue > 0 {
        let saw = format!("{name} has {} overdue by more than {LATE_SECONDS} seconds", amount(rows.overdue, "row"));
        let remedy = "check with `walpost status` that a relay is streaming, and see its warnings; \
                      a row also waits while a transaction has locked it";
        checks.push(CheckResult::warn(SCHEDULE, saw, WHY, remedy));
    }
    checks
}

fn access(table_name: &str, role: &str, access: ReleaseAccess) -> Vec<CheckResult> {
    let mut checks = Vec::new();
    if !access.has_privileges {
        let saw = format!("role {role} may not release the rows of {table_name}");
        checks.push(CheckResult::warn(SCHEDULE, saw, WHY, format!("run `{}` as the owner", grants_command_for(role))));
    }
    if access.has_row_security {
        let saw = format!("row security keeps role {role} from releasing the rows of {table_name}");
        let remedy = format!("run `ALTER ROLE {} BYPASSRLS` as a superuser", quote_ident(role));
        checks.push(CheckResult::warn(SCHEDULE, saw, WHY, remedy));
    }
    checks
}

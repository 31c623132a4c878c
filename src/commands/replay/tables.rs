//! Chooses the tables and the rows of a replay, and the position at which an interrupted one resumes.

use super::ReplayArgs;
use crate::catalog::{self, InspectedTable};
use crate::commands::selection::{TableFailures, ZoneWarning, plan_scan};
use crate::config::{Outbox, Table};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::router::Router;
use crate::names::{TableName, shell_word};
use crate::operations::{outbox, shards};
use crate::postgres::{SqlSession, own_role_sql};
use crate::table::creation_time::Readings;
use crate::table::criteria::RowCriteria;
use crate::table::evidence::InspectedOutbox;
use crate::table::replay::{self, ReplayFilterError, RowsToReplay, SkippedRowCounts};

/// The rows of all tables, in the order in which they are published.
pub(super) struct ChosenRows {
    criteria: RowCriteria,
    /// Whether a position must also identify the table.
    has_several_tables: bool,
    pub tables: Vec<TableToReplay>,
    pub failures: TableFailures,
}

/// The rows of one table.
pub(super) struct TableToReplay {
    pub table: Table,
    pub outbox: InspectedOutbox,
    /// Whether SQL can compute both the topic and the key. Otherwise, several keys count as one.
    pub has_exact_keys: bool,
    /// The id after which the replay resumes.
    pub after: Option<String>,
    pub rows: RowsToReplay,
}

/// A table that was renamed out of its pattern, but that the relay still streams.
struct RenamedTable {
    table: Table,
    current_name: TableName,
}

async fn renamed_tables(session: &SqlSession, outbox: &Outbox) -> Fallible<Vec<RenamedTable>> {
    // The publications of all shards have the same tables.
    let shards = shards::of(session, &outbox.with_all_shards()).await?;
    let found = catalog::renamed_tables(session, session.server_version(), shards.first().unwrap_or(outbox)).await?;
    let renamed = |InspectedTable { table, facts, .. }| RenamedTable {
        table: outbox.for_table(&table.listed),
        current_name: TableName::qualified(&facts.schema, &facts.name),
    };
    Ok(found.into_iter().map(renamed).collect())
}

/// Returns the table that `--in-table` names, or else all tables. A renamed table can be given by either of its names.
fn selected_tables(outbox: &Outbox, renamed: &[RenamedTable], args: &ReplayArgs) -> Fallible<Vec<Table>> {
    if let Some(name) = &args.selection.in_table
        && outbox.named(name).is_none()
        && let Ok(name) = TableName::parse(name)
        && let Some(found) = renamed.iter().find(|it| it.current_name == name || it.table.listed.name == name)
    {
        return Ok(vec![found.table.clone()]);
    }
    let mut all = outbox.tables();
    all.extend(renamed.iter().map(|it| it.table.clone()));
    args.selection.tables(outbox, all)
}

/// Returns the tables that are left, and the id after which the first one resumes. With several tables, `--after` has
/// the form `OID/ID`, in which an empty id stands for the beginning of the table.
fn remaining_tables(
    outbox: &Outbox,
    renamed: &[RenamedTable],
    args: &ReplayArgs,
) -> Fallible<(Vec<Table>, Option<String>)> {
    let selection = &args.selection;
    let mut tables = selected_tables(outbox, renamed, args)?;
    if let Some((oid, id)) = args.after.as_ref().and_then(|after| after.split_once('/'))
        && let Some(index) = tables.iter().position(|table| table.listed.oid.to_string() == oid)
    {
        return Ok((tables.split_off(index), Some(id.to_owned()).filter(|id| !id.is_empty())));
    }
    let names_id = args.after.is_some() || selection.ids.is_some();
    if names_id && selection.in_table.is_none() {
        tables = selection.main_tables(outbox, "an id")?;
        tables.extend(renamed.iter().filter(|it| it.table.listed.entry == 0).map(|it| it.table.clone()));
    }
    if tables.is_empty() || names_id && tables.len() > 1 {
        let reason = "postgres.table does not name one existing table";
        return Err(Failure::new(FailureKind::Usage, reason, "select a table with --in-table"));
    }
    Ok((tables, args.after.clone()))
}

impl ChosenRows {
    pub(super) async fn read(
        session: &SqlSession,
        outbox: &Outbox,
        args: &ReplayArgs,
        criteria: RowCriteria,
    ) -> Fallible<ChosenRows> {
        let (remaining, mut after) = remaining_tables(outbox, &renamed_tables(session, outbox).await?, args)?;
        let has_several_tables = remaining.len() > 1 || after != args.after;
        let (mut failures, mut zone_warning) = (TableFailures::default(), ZoneWarning::default());
        let mut tables = Vec::new();
        for table in &remaining {
            let choosing = TableToReplay::read(session, table, args, &criteria, after.take(), &mut zone_warning);
            tables.extend(failures.tolerate(table, choosing.await)?);
        }
        Ok(ChosenRows { criteria, has_several_tables, tables, failures })
    }

    pub(super) fn count(&self) -> u64 {
        self.tables.iter().map(|table| table.rows.count()).sum()
    }

    pub(super) fn left_out(&self) -> SkippedRowCounts {
        let sum = |count: fn(&SkippedRowCounts) -> u64| self.tables.iter().map(|it| count(&it.rows.left_out())).sum();
        SkippedRowCounts {
            parked: sum(|it| it.parked),
            discarded: sum(|it| it.discarded),
            filtered: sum(|it| it.filtered),
        }
    }

    /// Says how to continue after the row of `chosen` with the id `after`. An age would select other rows by then.
    pub(super) fn how_to_resume(&self, chosen: &TableToReplay, after: Option<&str>) -> String {
        let position = match self.has_several_tables {
            true => Some(format!("{}/{}", chosen.table.listed.oid, after.unwrap_or_default())),
            false => after.map(str::to_owned),
        };
        let mut remedy = position.map_or("run this command again".to_owned(), |position| {
            format!("to resume, pass `--after {}` with the same selection", shell_word(&position))
        });
        if let Some(since) = &self.criteria.since {
            remedy += &format!(", and write its start as `--since {}`", since.text);
        }
        remedy
    }
}

impl TableToReplay {
    async fn read(
        session: &SqlSession,
        table: &Table,
        args: &ReplayArgs,
        criteria: &RowCriteria,
        after: Option<String>,
        zone_warning: &mut ZoneWarning,
    ) -> Fallible<TableToReplay> {
        let outbox = outbox::find(session, table).await?;
        let InspectedOutbox { table: facts, mapping, .. } = &outbox;
        // The rows are read with `row_security = off`, which Postgres rejects even if a policy allows every row.
        if facts.row_security {
            let reason = format!("row security may hide rows of {} from this role", facts.sql());
            let remedy = format!("run `ALTER ROLE {} BYPASSRLS` as a superuser", own_role_sql());
            return Err(Failure::new(FailureKind::NotPermitted, reason, remedy));
        }
        let (mut scope, mut has_exact_keys) = (None, false);
        if args.to.is_none() {
            let mut router = Router::of_table(table)?;
            scope = Some(router.ordering_scope_sql(&facts.relation(), mapping)?);
            has_exact_keys = router.has_exact_ordering_scope(&facts.relation(), mapping);
        }
        if criteria.has_period() {
            zone_warning.check(session, facts, mapping, Readings::Either).await?;
        }
        let condition = criteria.sql(facts, mapping, Readings::Either)?;
        let scan = plan_scan(session, facts, mapping, criteria, &condition).await?;
        let mut rows = replay::rows(session, &outbox, criteria, scan, scope.as_deref()).await?;
        // If the first batch was interrupted, `--after` is the id before the first selected row.
        if let Some(id) = &after
            && after != rows.before_first()
            && !rows.resume_after(id)
        {
            let reason = format!("the row with id {id} is not selected, and the selected rows are not ordered by id");
            let remedy = "omit --after, or select the remaining rows with --since";
            return Err(Failure::new(FailureKind::Usage, reason, remedy));
        }
        Ok(TableToReplay { table: table.clone(), outbox, has_exact_keys, after, rows })
    }
}

impl From<ReplayFilterError> for Failure {
    fn from(error: ReplayFilterError) -> Failure {
        let kind = match &error {
            ReplayFilterError::Read(error) => FailureKind::of_sqlstate(error.sqlstate()),
            _ => FailureKind::Configuration,
        };
        Failure::caused_by(kind, error)
    }
}

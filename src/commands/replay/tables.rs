//! Chooses the tables and the rows of a replay, and the position at which an interrupted one resumes.

use std::sync::Arc;

use super::ReplayArgs;
use super::relays::Relays;
use crate::commands::console::warn;
use crate::commands::selection::{Missing, TableFailures, ZoneWarning, plan_scan};
use crate::config::{Outbox, Table};
use crate::database::catalog::{self, InspectedTable, PublicationFacts};
use crate::database::rows::creation_time::Readings;
use crate::database::rows::criteria::RowCriteria;
use crate::database::rows::reader::TableReader;
use crate::database::rows::{order, selection};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::pruned_rows::PrunedRows;
use crate::features::evidence::{InspectedOutbox, outbox};
use crate::features::replay::{
    self, KeyChecks, KeyRules, ReplayFilterError, RowsToReplay, SelectedRow, SkippedRowCounts,
};
use crate::features::shards;
use crate::message::router::Router;
use crate::names::{TableName, shell_word};
use crate::pgoutput::Relation;
use crate::postgres::{SqlSession, own_role_sql};

/// The rows of all tables, in the order in which they are published.
pub(super) struct ChosenRows {
    criteria: RowCriteria,
    /// Whether a position must also identify the table.
    has_several_tables: bool,
    pub tables: Vec<TableToReplay>,
    failures: TableFailures,
    missing: Missing,
}

/// The rows of one table.
pub(super) struct TableToReplay {
    pub table: Table,
    pub outbox: InspectedOutbox,
    /// Whether SQL can compute both the topic and the key. Otherwise, several keys count as one.
    pub has_exact_keys: bool,
    pub has_recorded_order: bool,
    pub pruned: Option<PrunedRows>,
    /// The id after which the replay resumes.
    pub after: Option<String>,
    pub rows: RowsToReplay,
}

/// What the selections in all tables share.
struct Selector<'a> {
    session: &'a SqlSession,
    args: &'a ReplayArgs,
    criteria: RowCriteria,
    /// This is set if the rows go to their own topics.
    relays: Option<&'a Relays<'a>>,
    zone_warning: ZoneWarning,
    missing: Missing,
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
        relays: Option<&Relays<'_>>,
    ) -> Fallible<ChosenRows> {
        let (remaining, mut after) = remaining_tables(outbox, &renamed_tables(session, outbox).await?, args)?;
        let has_several_tables = remaining.len() > 1 || after != args.after;
        // A resumed replay skips the tables in which its first attempt may have found the values.
        let missing =
            if args.after.is_none() { Missing::all_of(&criteria).with(&args.filter) } else { Missing::default() };
        let mut selector = Selector { session, args, criteria, relays, zone_warning: ZoneWarning::default(), missing };
        let (mut tables, mut failures) = (Vec::new(), TableFailures::default());
        for table in &remaining {
            tables.extend(failures.tolerate(table, selector.select(table, after.take()).await)?);
        }
        let Selector { criteria, missing, .. } = selector;
        Ok(ChosenRows { criteria, has_several_tables, tables, failures, missing })
    }

    /// Returns the command's result. That is its own `failure`, that of a table, or what the selection lacks, in this
    /// order. The others are printed as warnings.
    pub(super) fn finish(self, failure: Option<Failure>) -> Fallible {
        let remedy =
            "check the selection with `walpost find`; a row that was deleted, or is not due yet, cannot be replayed";
        let all = [failure, self.failures.finish().err(), self.missing.finish("row", remedy).err()];
        let mut failures = all.into_iter().flatten();
        let first = failures.next();
        failures.for_each(|other| warn(&other.to_string()));
        first.map_or(Ok(()), Err)
    }

    pub(super) fn count(&self) -> u64 {
        self.tables.iter().map(|table| table.rows.summary.rows).sum()
    }

    pub(super) fn left_out(&self) -> SkippedRowCounts {
        let sum =
            |count: fn(&SkippedRowCounts) -> u64| self.tables.iter().map(|it| count(&it.rows.summary.left_out)).sum();
        SkippedRowCounts {
            parked: sum(|it| it.parked),
            discarded: sum(|it| it.discarded),
            filtered: sum(|it| it.filtered),
            not_due: sum(|it| it.not_due),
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

impl Selector<'_> {
    async fn select(&mut self, table: &Table, after: Option<String>) -> Fallible<TableToReplay> {
        let session = self.session;
        let outbox = outbox::find(session, table).await?;
        let InspectedOutbox { table: facts, mapping, .. } = &outbox;
        // The rows are read with `row_security = off`, which Postgres rejects even if a policy allows every row.
        if facts.row_security {
            let reason = format!("row security may hide rows of {} from this role", facts.sql());
            let remedy = format!("run `ALTER ROLE {} BYPASSRLS` as a superuser", own_role_sql());
            return Err(Failure::new(FailureKind::NotPermitted, reason, remedy));
        }
        let pruned = PrunedRows::read(session, table, facts, mapping).await?;
        let rules = self.key_rules(table, &outbox, pruned.as_ref()).await?;
        let has_exact_keys = rules.as_ref().is_some_and(|rules| rules.is_exact);
        let criteria = &self.args.filter.narrow(session, table, (facts, mapping), &self.criteria).await?;
        if criteria.has_period() {
            self.zone_warning.check(session, facts, mapping, Readings::Either).await?;
        }
        let condition = criteria.sql(facts, mapping, Readings::Either)?;
        let scan = plan_scan(session, facts, mapping, criteria, &condition).await?;
        let is_not_due = replay::not_due::condition(table, &outbox)?;
        let mut rows = replay::rows(session, &outbox, criteria, &is_not_due, scan, rules).await?;
        if rows.has_matches() {
            self.missing.note_rows(session, (facts, mapping), criteria, &condition, scan).await?;
        }
        if let Some(pruned) = &pruned {
            self.missing.note_pruning(session, (facts, mapping), criteria, pruned).await?;
        }
        // If the first batch was interrupted, `--after` is the id before the first selected row.
        if let Some(id) = &after
            && after != rows.before_first()
            && !rows.resume_after(session, id).await?
        {
            let reason = format!("the row with id {id} is not selected, and the selected rows are not ordered by id");
            let remedy = "omit --after, or select the remaining rows with --since";
            return Err(Failure::new(FailureKind::Usage, reason, remedy));
        }
        let has_recorded_order = order::recorded(mapping, &selection::columns(session, facts.oid).await?).is_some();
        Ok(TableToReplay { table: table.clone(), outbox, has_exact_keys, has_recorded_order, pruned, after, rows })
    }

    async fn key_rules(
        &self,
        table: &Table,
        outbox: &InspectedOutbox,
        pruned: Option<&PrunedRows>,
    ) -> Fallible<Option<KeyRules>> {
        let Some(relays) = self.relays else { return Ok(None) };
        let mut checks = None;
        if !self.args.allow_stale_keys {
            checks = Some(KeyChecks {
                is_recent: pruned.map_or("true", |pruned| &pruned.is_recent).to_owned(),
                is_undelivered: replay::undelivered::in_slots(self.session, table, outbox, &relays.idle_slots())
                    .await?,
            });
        }
        let (mut router, relation) = (Router::of_table(table)?, outbox.table.relation());
        let key = router.keyed_scope_sql(&relation, &outbox.mapping)?;
        Ok(Some(KeyRules { key, is_exact: router.has_exact_ordering_scope(&relation, &outbox.mapping), checks }))
    }
}

impl TableToReplay {
    /// The publications of all shards include the same columns.
    pub(super) fn publication(&self) -> Fallible<&PublicationFacts> {
        self.outbox.publications.first().and_then(|it| it.facts.as_ref()).ok_or_else(|| {
            let reason = format!("there is no publication {}", self.table.postgres.publication);
            Failure::new(FailureKind::Configuration, reason, "run `walpost setup`")
        })
    }

    /// Describes the table as the stream would.
    pub(super) async fn relation(&self, session: &SqlSession) -> Fallible<Arc<Relation>> {
        let facts = &self.outbox.table;
        let columns = selection::columns(session, facts.oid).await?;
        let relation = selection::streamed_relation(facts, &columns, self.publication()?, session.server_version());
        Ok(Arc::new(selection::with_served_name(relation, &self.table)))
    }

    /// Begins a transaction in which `reader` returns these rows.
    pub(super) async fn open(
        &self,
        reader: &mut TableReader,
        relation: &Arc<Relation>,
        rows: &[SelectedRow],
    ) -> Fallible {
        reader.begin().await?;
        // For a cursor, Postgres would walk a whole index on the creation time to avoid sorting.
        reader.prefer_index(false).await?;
        Ok(reader.open(&self.rows.select(&self.outbox.table, relation, rows), relation.clone()).await?)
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

//! Plans what `setup` does for an outbox with a due column: it refuses a table whose rows cannot wait, and creates
//! `walpost.waiting_rows` with its privileges.

use std::collections::HashSet;

use super::scheduled::{ScheduledPlan, functions, release_functions, sequence_grants};
use super::{Setup, SetupArgs, print};
use crate::config::{Outbox, Table, TableState};
use crate::database::catalog::due_column::{self, DueColumnFacts, Installation};
use crate::database::catalog::scheduled::ScheduledTable;
use crate::database::catalog::setup_plan::{ScriptPart, SetupObjectKind, SetupStep, schema};
use crate::database::catalog::{self, TableFacts, columns};
use crate::database::rows::{due_questions, due_zone};
use crate::database::slot_admin::refuse_if;
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::scheduled::{second_table, trial};
use crate::names::quote_ident;
use crate::parking::waiting_rows;
use crate::sql::{block, fill};

impl Setup<'_> {
    /// Fails if the future rows of a table would be published early, or could never be released. Once the relay can serve
    /// the table, a migration must keep neither it nor a command about another subject from working.
    pub(super) async fn check_due_columns(&mut self, outbox: &Outbox) -> Fallible {
        for (table, facts) in &self.existing_tables(outbox).await? {
            if self.args.at_start && table.own.columns.inferred.is_some() {
                continue;
            }
            let is_first_look = due_questions::is_first_look(table);
            if is_first_look {
                refuse_if(due_column::undecided(table, facts))?;
                refuse_if(due_questions::future_column(self.client, table, facts).await?)?;
                refuse_if(due_questions::cancelling_column(self.client, table, facts).await?)?;
            }
            if !due_column::is_mapped(table, facts) {
                continue;
            }
            let problem = self.obstacle(table, facts).await?;
            if is_first_look || !waiting_rows::exists(self.client).await? {
                refuse_if(problem)?;
            } else if let Some(problem) = problem {
                self.warn_about_column(&problem.to_string())?;
            }
            // No relay starts without the zone.
            refuse_if(due_zone::question(self.client, table, facts).await?)?;
        }
        Ok(())
    }

    /// Returns why the rows of a table could not be released, even with the right zone.
    async fn obstacle(&self, table: &Table, facts: &TableFacts) -> Fallible<Option<Diagnosis>> {
        if let Some(problem) = due_column::unusable(table, facts) {
            return Ok(Some(problem));
        }
        if let Some(effect) = due_column::deletion_effect(self.client, facts).await? {
            return Ok(Some(effect));
        }
        Ok(trial::obstacle(self.client, &facts.sql(), &facts.sql()).await?)
    }

    /// Replaces the function of an earlier release, and tries a release, if the outbox has a scheduled table.
    pub(super) async fn review_scheduled_table(&mut self, outbox: &Outbox) -> Fallible {
        if second_table::has_outdated_function(self.client).await? {
            self.apply_scheduled(outbox, &ScheduledPlan { steps: vec![functions()], warning: None }).await?;
        }
        if self.args.at_start {
            return Ok(());
        }
        let Some(table) = ScheduledTable::of_outbox(self.client, outbox).await? else { return Ok(()) };
        match trial::obstacle(self.client, &table.name, &table.outbox.sql()).await? {
            Some(problem) => self.warn_about_column(&problem.to_string()),
            None => Ok(()),
        }
    }

    /// Creates what the waiting rows of the outbox's tables need. The tables and the schema `walpost` must exist.
    pub(super) async fn prepare_waiting_rows(&mut self, outbox: &Outbox) -> Fallible {
        let [needed, for_later_columns] = self.plan_waiting_rows(outbox).await?;
        self.apply_scheduled(outbox, &ScheduledPlan { steps: needed, warning: None }).await?;
        // Without these objects, the relay only parks the future rows.
        match self.apply_scheduled(outbox, &ScheduledPlan { steps: for_later_columns, warning: None }).await {
            Err(error) => self.warn_about_column(&format!("the new column available_at cannot be used yet: {error}")),
            Ok(()) => Ok(()),
        }
    }

    /// Returns the steps for the mapped due columns, and those for due columns that a migration has added since.
    pub(super) async fn plan_waiting_rows(&mut self, outbox: &Outbox) -> Fallible<[Vec<SetupStep>; 2]> {
        let tables = self.existing_tables(outbox).await?;
        let needed = self.missing_steps(&tables).await?;
        let mut with_later_column = Vec::new();
        let mut warned_entries = HashSet::new();
        for (table, facts) in tables {
            if let Some(table) = due_column::with_later_column(&table, &facts)
                && due_column::deletion_effect(self.client, &facts).await?.is_none()
            {
                with_later_column.push((table, facts));
            } else if !self.args.at_start {
                // The matches of a pattern usually have the same columns.
                let warnings = columns::undecided(&table, &facts, |_| false);
                if !warnings.is_empty() && warned_entries.insert(table.listed.entry) {
                    warnings.iter().try_for_each(|warning| self.warn_about_column(&warning.to_string()))?;
                }
            }
        }
        Ok([needed, self.missing_steps(&with_later_column).await?])
    }

    async fn missing_steps(&self, tables: &[(Table, TableFacts)]) -> Fallible<Vec<SetupStep>> {
        let mut steps = self.args.waiting_rows_steps(tables);
        if !steps.is_empty() && Installation::read(self.client).await? != Installation::Missing {
            steps.retain(|step| step.kind == SetupObjectKind::Grants);
        }
        Ok(steps)
    }

    fn warn_about_column(&mut self, warning: &str) -> Fallible {
        let warning = format!("warning: {warning}");
        if self.args.print {
            print::comment(self.out, &warning)?
        } else {
            writeln!(self.out, "{warning}")?
        }
        Ok(())
    }

    async fn existing_tables(&self, outbox: &Outbox) -> Fallible<Vec<(Table, TableFacts)>> {
        let mut found = Vec::new();
        if outbox.only_table().is_some() {
            found.push(catalog::recorded_table(self.client, outbox).await?);
            found.retain(|facts| facts.oid != 0);
        } else {
            let listed = outbox
                .list
                .tables()
                .iter()
                .filter(|it| matches!(it.state, TableState::Served | TableState::Waiting(_)));
            found = catalog::tables_with_oids(self.client, &Vec::from_iter(listed.map(|table| table.oid))).await?;
        }
        Ok(found.into_iter().map(|facts| (outbox.of_row(facts.oid, &facts.schema, &facts.name), facts)).collect())
    }
}

impl SetupArgs {
    /// Returns no steps unless one of the tables has a due column.
    pub(super) fn waiting_rows_steps(&self, tables: &[(Table, TableFacts)]) -> Vec<SetupStep> {
        let mut steps = Vec::new();
        for (table, facts) in tables {
            let Ok(mapping) = columns::mapping(table, facts) else { continue };
            let Some(due) = DueColumnFacts::of(table, facts, &mapping) else { continue };
            if steps.is_empty() {
                let title = "table walpost.waiting_rows, for rows that are not due yet".to_owned();
                let sql = schema::condensed(include_str!("../../../sql/016_waiting_rows.sql"));
                let table = SetupStep::todo(SetupObjectKind::Piece, title.clone(), sql);
                steps.push(SetupStep::joined(SetupObjectKind::Piece, title, vec![table, release_functions()]));
            }
            steps.extend(self.grants.as_deref().map(|role| grants(facts, &due, role)));
        }
        steps
    }
}

fn grants(facts: &TableFacts, due: &DueColumnFacts, role: &str) -> SetupStep {
    let name = facts.sql();
    let relay = quote_ident(role);
    let title = format!("privileges for role {relay} to release the waiting rows of {name}");
    let piece = |sql| SetupStep::todo(SetupObjectKind::Grants, title.clone(), sql);
    let words = [("outbox_messages", &*name), ("due_column", &quote_ident(&due.column.name)), ("relay", &relay)];
    let sequences =
        block(statement!(waiting_rows, sequence_grants), &[("sequence_grants", &sequence_grants(&name, role))]);
    let pieces = vec![
        piece(fill(statement!(waiting_rows, grants), &words)),
        piece(fill(statement!(waiting_rows, list_grants), &words)).in_part(ScriptPart::Walpost),
        piece(sequences).announcing(format!("GRANT USAGE TO {relay} on the sequences of {name}")),
    ];
    SetupStep::joined(SetupObjectKind::Grants, title, pieces)
}

//! Plans what `setup` does for an outbox with a due column: it refuses a table whose rows cannot wait, and creates
//! `walpost.waiting_rows` with its privileges.

use super::scheduled::{RELEASE_FILE, ScheduledPlan, insert_grants};
use super::{Setup, SetupArgs};
use crate::config::{Outbox, Table, TableState};
use crate::database::catalog::due_column::{self, DueColumnFacts, Installation};
use crate::database::catalog::setup_plan::{SetupObjectKind, SetupStep};
use crate::database::catalog::{self, TableFacts, columns};
use crate::database::rows::due_times;
use crate::database::slot_admin::refuse_if;
use crate::failure::Fallible;
use crate::names::quote_ident;
use crate::sql::{block, without_comments};

impl Setup<'_> {
    /// Fails if the future rows of a table would be published early, or could never be released.
    pub(super) async fn check_due_columns(&self, outbox: &Outbox) -> Fallible {
        for (table, facts) in &self.existing_tables(outbox).await? {
            // A migration must not keep a restarted relay from publishing its ordinary events.
            let is_restart = self.args.at_start && table.own.columns.inferred.is_some();
            if !is_restart {
                refuse_if(due_column::undecided(table, facts))?;
            }
            if is_restart || !due_column::is_mapped(table, facts) {
                continue;
            }
            refuse_if(due_column::unusable(table, facts))?;
            refuse_if(due_column::deletion_effect(self.client, facts).await?)?;
            if Installation::read(self.client).await? == Installation::Missing {
                match due_times::two_zones(self.client, table, facts, &columns::mapping(table, facts)?).await {
                    // Streaming needs no privilege on the table.
                    Err(error) if error.sqlstate() == Some("42501") => {}
                    question => refuse_if(question?)?,
                }
            }
        }
        Ok(())
    }

    /// Creates what the waiting rows of the outbox's tables need. The tables and the schema `walpost` must exist.
    pub(super) async fn prepare_waiting_rows(&mut self, outbox: &Outbox) -> Fallible {
        let mut steps = self.args.waiting_rows_steps(&self.existing_tables(outbox).await?);
        if !steps.is_empty() && Installation::read(self.client).await? != Installation::Missing {
            steps.retain(|step| step.kind == SetupObjectKind::Grants);
        }
        self.apply_scheduled(outbox, &ScheduledPlan { steps, warning: None }).await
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
                let files = [include_str!("../../../sql/016_waiting_rows.sql"), RELEASE_FILE];
                let title = "table walpost.waiting_rows, for rows that are not due yet".to_owned();
                steps.push(SetupStep::todo(SetupObjectKind::Piece, title, files.map(without_comments).join("\n")));
            }
            steps.extend(self.grants.as_deref().map(|role| grants(facts, &due, role)));
        }
        steps
    }
}

fn grants(facts: &TableFacts, due: &DueColumnFacts, role: &str) -> SetupStep {
    let name = facts.sql();
    let words = [
        ("outbox_messages", &*name),
        ("due_column", &quote_ident(&due.column.name)),
        ("relay", &quote_ident(role)),
        ("insert_grants", &insert_grants(&name, role)),
    ];
    let title = format!("privileges for role {} to release the waiting rows of {name}", quote_ident(role));
    SetupStep::todo(SetupObjectKind::Grants, title, block(statement!(waiting_rows, grants), &words))
}

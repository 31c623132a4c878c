//! `walpost setup --print` prints the plan as SQL for a migration, and changes nothing. [`super::script`] lays it out.

use std::io::{self, Write};
use std::sync::Arc;

use super::scheduled::ScheduledPlan;
use super::{OptionalObject, Setup, SetupArgs, updates};
use crate::config::{ListedTable, Outbox, Settings, Table, TableState};
use crate::database::catalog::server::{OLDEST_VERSION, ServerFacts};
use crate::database::catalog::setup_plan::{self, CurrentState, DesiredState, SetupObjectKind, SetupPlan, SetupStep};
use crate::database::catalog::{PublicationFacts, TableFacts};
use crate::database::slot_admin::inspect_table;
use crate::failure::Fallible;
use crate::names::{TableName, TablePattern};

impl Setup<'_> {
    /// Prints `plan`. If the slot is shared, the steps of each table are added before the slot.
    pub(super) async fn print(&mut self, outbox: &Outbox, server: &ServerFacts, mut plan: SetupPlan) -> Fallible {
        for listed in added_separately(outbox).iter().filter(|listed| listed.state != TableState::Gone) {
            let table = &outbox.for_table(listed);
            if let TableState::Waiting(_) = listed.state {
                plan.notes
                    .push(format!("{} must join with its rows, so run `walpost setup` as its owner", listed.name));
                continue;
            }
            let mut database = inspect_table(self.client, table).await?;
            if !self.args.create_table {
                database.usable_table()?;
            }
            // The shared steps create the publication.
            database.publication.get_or_insert_with(|| PublicationFacts::empty(&table.postgres.publication));
            let wanted = self.args.wanted_in_script(table, &database.table_name);
            add_steps(&mut plan, SetupArgs::plan_wanted(table, wanted, &database.present())?.steps);
        }
        // The steps above may create the publication or a table, which then needs these steps too.
        let creates = |kind| plan.steps.iter().any(|step| step.kind == kind && !step.done);
        let mut steps = self.missing_update_steps(outbox).await?.0;
        if creates(SetupObjectKind::Publication) || creates(SetupObjectKind::Table) {
            let mut tables = Vec::new();
            for table in outbox.tables().iter().filter(|table| !table.is_pattern_match()) {
                let database = inspect_table(self.client, table).await?;
                tables.push(
                    database.table().map_or_else(
                        || in_schema(&database.table_name, &database.current_schema),
                        TableFacts::table_name,
                    ),
                );
            }
            let missing = std::mem::replace(&mut steps, updates::all_steps(outbox, &tables));
            steps.extend(missing.into_iter().filter(|step| !steps.contains(step)).collect::<Vec<_>>());
        }
        add_steps(&mut plan, steps);
        if outbox.postgres.slot == outbox.postgres.outbox_name() {
            self.add_optional_steps(outbox, &mut plan).await?;
        }
        comment(self.out, &format!("walpost setup, for PostgreSQL {}", server.version_text))?;
        self.args.write_plan(&plan, self.out)
    }

    /// Prints the steps that the shards have in common, after the script of each.
    pub(super) async fn print_optional_steps(&mut self, outbox: &Outbox) -> Fallible {
        let mut plan = SetupPlan { steps: Vec::new(), notes: Vec::new(), replication_note_index: None };
        self.add_optional_steps(outbox, &mut plan).await?;
        self.args.write_plan(&plan, self.out)
    }

    /// Adds the objects of `--install`, and those that only some tables need.
    async fn add_optional_steps(&mut self, outbox: &Outbox, plan: &mut SetupPlan) -> Fallible {
        plan.steps.extend(self.daily_table_steps(outbox).await?);
        if let Some((table, steps)) = self.plan_installation(outbox).await? {
            plan.steps.extend(steps);
            if self.args.install.contains(&OptionalObject::Record) {
                plan.steps.push(setup_plan::sequence_rights(&table));
            }
        }
        if self.args.install.contains(&OptionalObject::Emit) {
            plan.notes.push("a relay refuses to stream until a superuser has run sql/124_emit_rights.sql".to_owned());
        }
        plan.steps.extend(self.plan_waiting_rows(outbox).await?.concat());
        self.args.plan_scheduled(Some(self.client), &Outbox::declared(outbox)).await?.add_to(plan);
        Ok(())
    }
}

impl SetupArgs {
    /// Prints every step for an empty database, in a form that all supported versions accept.
    pub fn print_offline(&self, settings: &Settings, out: &mut dyn Write) -> Fallible {
        self.print_offline_with(settings, ScheduledPlan::default(), out)
    }

    pub(super) fn print_offline_with(
        &self,
        settings: &Settings,
        scheduled: ScheduledPlan,
        out: &mut dyn Write,
    ) -> Fallible {
        let outbox = &Outbox::declared(settings);
        let first = outbox.reference_table();
        let table = TablePattern::parse(&first.own.name)?.literal();
        let empty = CurrentState { version: OLDEST_VERSION, current_schema: "public", ..CurrentState::default() };
        comment(out, "walpost setup, for an empty database on PostgreSQL 14 or later; no server was inspected")?;
        let wanted = DesiredState { without_table: !outbox.kind().requires_its_table(), ..self.wanted(&first, &table) };
        let mut plan = setup_plan::plan(&wanted, &empty);
        let publication = PublicationFacts::empty(&outbox.postgres.publication);
        for table in added_separately(outbox).iter().filter(|table| !outbox.list.is_pattern(table.entry)) {
            let present = CurrentState { publication: Some(&publication), ..empty.clone() };
            add_steps(
                &mut plan,
                setup_plan::plan(&self.wanted_in_script(&outbox.for_table(table), &table.name), &present).steps,
            );
        }
        let named = outbox.list.entries().iter().filter_map(|entry| entry.pattern.exact());
        add_steps(&mut plan, updates::all_steps(outbox, &Vec::from_iter(named.map(|name| in_schema(name, "public")))));
        scheduled.add_to(&mut plan);
        self.write_plan(&plan, out)
    }

    /// Returns the state of one table in a script that already has the shared steps.
    pub(super) fn wanted_in_script<'a>(&'a self, table: &'a Table, name: &'a TableName) -> DesiredState<'a> {
        DesiredState { add_row_filter: true, without_shared_grants: true, ..self.wanted(table, name) }
    }

    pub(super) fn write_plan(&self, plan: &SetupPlan, out: &mut dyn Write) -> Fallible {
        self.write_script(&plan.steps, out)?;
        for note in &plan.notes {
            writeln!(out)?;
            comment(out, &format!("note: {note}"))?;
        }
        Ok(())
    }
}

/// Returns the tables whose steps are not part of the slot's plan.
fn added_separately(outbox: &Outbox) -> &[Arc<ListedTable>] {
    if outbox.kind().requires_its_table() { &[] } else { outbox.list.tables() }
}

fn in_schema(table: &TableName, default: &str) -> TableName {
    TableName::qualified(table.schema.as_deref().unwrap_or(default), &table.name)
}

fn add_steps(plan: &mut SetupPlan, steps: Vec<SetupStep>) {
    plan.steps
        .extend(steps.into_iter().filter(|step| !matches!(step.kind, SetupObjectKind::Schema | SetupObjectKind::Slot)));
}

/// Writes a SQL comment. Line breaks are replaced, so that a name cannot end the comment.
pub(super) fn comment(out: &mut dyn Write, text: &str) -> io::Result<()> {
    writeln!(out, "-- {}", text.replace(['\n', '\r'], " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_in_a_name_does_not_leave_its_comment() {
        let title = "table \"a\n; DROP TABLE b\"".to_owned();
        let step = SetupStep::todo(SetupObjectKind::Table, title.clone(), "SELECT 1;".into()).announcing(title);
        let plan = SetupPlan { steps: vec![step], notes: vec!["x\ny".into()], replication_note_index: None };
        let mut out = Vec::new();
        SetupArgs::default().write_plan(&plan, &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        let code: Vec<&str> = text.lines().filter(|line| !line.starts_with("--") && !line.is_empty()).collect();
        assert_eq!(code, ["SELECT 1;"]);
    }
}

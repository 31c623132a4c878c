//! `walpost setup --print --without-slot` prints SQL for a framework's migration. It does not depend on what the
//! database already has, and each statement can run in the framework's transaction and again after a reset. It
//! creates the current format of the schema `walpost`, and leaves the upgrade of an earlier one to `walpost setup`.

use std::io::Write;

use super::print::comment;
use super::{APPLICATION_NAME, OptionalObject, SetupArgs};
use crate::config::{Outbox, Preset, Settings, Table};
use crate::database::catalog::setup_plan::{self, CurrentState, SetupObjectKind, SetupStep, schema};
use crate::database::catalog::{self, COLUMN_LISTS, TableFacts, columns, exposure, update_trigger};
use crate::failure::Fallible;
use crate::features::recovery::new_tables;
use crate::names::{TablePattern, quote_ident, quote_literal};
use crate::{connect, sql};

impl SetupArgs {
    pub async fn print_migration(&self, settings: &Settings, out: &mut (dyn Write + Send)) -> Fallible {
        let session = connect::postgres(settings, APPLICATION_NAME).await.ok();
        let outbox = &Outbox::declared(settings);
        let client = session.as_ref().map(|(_, session)| &session.client);
        let scheduled = self.plan_scheduled(client, outbox).await?;
        let first = outbox.reference_table();
        let name = TablePattern::parse(&first.own.name)?.literal();
        let wanted = setup_plan::DesiredState { without_table: true, ..self.wanted(&first, &name) };
        let mut plan = setup_plan::plan(&wanted, &CurrentState::default());
        let steps = &mut plan.steps;
        steps.retain(|step| !matches!(step.kind, SetupObjectKind::Schema | SetupObjectKind::Slot));
        for step in steps.iter_mut().filter(|step| step.kind == SetupObjectKind::Publication) {
            step.sql = block(statement!(setup, publication_if_missing), outbox, &[("creation", &step.sql)]);
        }
        steps.extend(settings.postgres.update_trigger.then(|| update_trigger::entry(&settings.postgres.publication)));
        let mut tables = Vec::new();
        for table in outbox.tables().iter().filter(|table| !table.is_pattern_match()) {
            let name = TablePattern::parse(&table.own.name)?.literal();
            let found = match &session {
                Some((_, session)) => catalog::table(session, &name).await?.found().cloned(),
                None => None,
            };
            let preset = setup_plan::preset_table(table.own.preset.unwrap_or(Preset::Walpost));
            let schema = name.schema.unwrap_or_else(|| "public".to_owned());
            let is_found = found.is_some() && !self.create_table;
            let facts = found.unwrap_or(TableFacts { schema, name: name.name, ..preset });
            steps.extend(self.table_steps(table, &facts, is_found)?);
            tables.push((table.clone(), facts));
        }
        steps.extend(self.waiting_rows_steps(&tables));
        let facts: Vec<&TableFacts> = tables.iter().map(|(_, facts)| facts).collect();
        let own_tables = SetupStep::todo(SetupObjectKind::Schema, "schema walpost".to_owned(), schema::tables());
        steps.splice(0..0, [own_tables, exposure::close_after_migration(&facts)]);
        plan.notes.clear();
        scheduled.add_to(&mut plan);
        comment(out, "The objects that walpost needs. `walpost setup` or `walpost run --setup` creates the slot.")?;
        self.write_plan(&plan, out)
    }

    fn table_steps(&self, table: &Table, facts: &TableFacts, is_found: bool) -> Fallible<Vec<SetupStep>> {
        let name = facts.sql();
        let present = CurrentState { table: is_found.then_some(facts), ..CurrentState::default() };
        let mut steps = Self::plan_wanted(table, self.wanted_in_script(table, &facts.table_name()), &present)?.steps;
        steps.retain(|step| !matches!(step.kind, SetupObjectKind::Schema | SetupObjectKind::Slot));
        // Any other column list would only make Postgres refuse later migrations.
        let all = Vec::from_iter(
            facts.columns.iter().filter(|it| it.generated != catalog::GeneratedKind::Virtual).map(|it| it.name.clone()),
        );
        let needs_list =
            columns::mapped_columns(table, facts).is_ok_and(|mapped| columns::has_generated(facts, &mapped));
        let mut entry = setup_plan::table_entry(&name, needs_list.then_some(&all), COLUMN_LISTS);
        if !table.own.row_filter.is_empty() {
            entry += &setup_plan::filter_clause(&table.own.row_filter);
        }
        for step in steps.iter_mut().filter(|step| step.kind == SetupObjectKind::Publication) {
            let words = [("outbox_messages", &*name), ("table_text", &quote_literal(&name)), ("table_entry", &entry)];
            let sql = block(statement!(setup, entry_if_missing), table, &words);
            let effect = format!("ALTER PUBLICATION {} ADD TABLE {entry}", quote_ident(&table.postgres.publication));
            *step = SetupStep::todo(step.kind, step.title.clone(), sql).announcing(effect);
        }
        for step in steps.iter_mut().filter(|step| step.kind == SetupObjectKind::Table) {
            *step = self.table_creation(table, &name, step);
        }
        if table.postgres.update_trigger {
            // The script creates the schema walpost. With the function in it, dropping a created table and that schema
            // leaves nothing that would keep the application's schema dump from loading.
            steps.push(match self.create_table {
                true => update_trigger::installation_with(&facts.table_name(), "walpost.report_update"),
                false => update_trigger::installation(&facts.table_name()),
            });
        }
        for object in self.single_step_objects().iter().filter(|_| table.listed.entry == 0) {
            let mut step = object.step(table, facts, &facts.table_name())?;
            if *object == OptionalObject::PayloadLimit {
                step.sql = unless_present(statement!(setup, payload_limit_if_missing), &name, &step.sql);
            }
            steps.push(step);
            if *object == OptionalObject::Record {
                steps.push(setup_plan::sequence_rights(&name));
            }
        }
        Ok(steps)
    }

    /// Returns `planned` in a form that can run repeatedly. The migration's one closing step covers the new partitions.
    fn table_creation(&self, table: &Table, name: &str, planned: &SetupStep) -> SetupStep {
        // The script of the table has a guard of its own.
        let lines: Vec<&str> =
            planned.pieces()[0].sql.lines().filter(|line| !line.contains("$walpost_table$")).collect();
        let sql = unless_present(statement!(setup, table_if_missing), name, &lines.join("\n"));
        let creation = SetupStep::todo(planned.kind, planned.title.clone(), sql);
        let title = format!("the note that {name} is new, so that its first rows are published");
        let mut afterwards = SetupStep::todo(SetupObjectKind::Piece, title, new_tables::note_statement(table, name));
        if self.partition_by.is_some() {
            let rights = setup_plan::sequence_rights(name);
            afterwards.sql += &format!("\n{}", rights.sql);
            afterwards.effects = rights.effects;
        }
        afterwards.sql = unless_present(statement!(setup, if_table_is_new), name, &afterwards.sql);
        SetupStep::joined(planned.kind, planned.title.clone(), vec![creation, afterwards])
    }
}

/// Returns a DO block that runs `creation` only once for a table.
fn unless_present(statement: &str, table: &str, creation: &str) -> String {
    sql::block(statement, &[("table_text", &quote_literal(table)), ("creation", creation)])
}

/// Returns a DO block that refers to the publication.
fn block(statement: &str, settings: &Settings, words: &[(&str, &str)]) -> String {
    let publication = &settings.postgres.publication;
    let own = [("publication_text", &*quote_literal(publication)), ("publication_name", &quote_ident(publication))];
    sql::block(statement, &[&own, words].concat())
}

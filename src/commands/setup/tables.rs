//! Sets up the outbox tables of one relay, which share one publication and one slot.

use super::gap::decision_required;
use super::{Setup, following};
use crate::config::{Outbox, Settings, Table, TableOrigin, TableState};
use crate::database::catalog::history::RECOVER_ALL;
use crate::database::catalog::server::ServerFacts;
use crate::database::catalog::setup_plan::{CurrentState, SetupObjectKind, SetupStep};
use crate::database::catalog::{self, InspectedTable, Inspection, TableFacts, TableLookup, columns};
use crate::database::slot_admin::{inspect, inspect_table, refuse, refuse_if};
use crate::database::state::definition::{self, DefinitionWriter};
use crate::database::state::pre_slot_rows::SlotCreationSnapshot;
use crate::database::state::steps::{self, FingerprintUpdate};
use crate::database::state::table_list::{self, RowRange, Watches};
use crate::database::state::{checkpoint, interval};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::joining::added_entries::{self, Acceptor};
use crate::features::joining::{self, OlderRows};
use crate::names::{TablePattern, quote_ident};
use crate::units::counted;

pub(super) const AS_OWNER: &str = "run this command as the owner of the table, the publication and the schema walpost, \
                                   with that role's connection string in WALPOST_DATABASE_URL";

/// The values of `--partition-by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PartitionBy {
    /// Eight partitions, which the relay empties in turn; recommended for a high volume
    Ring,
}

/// A table cannot be added while a relay streams, because that relay's settings do not include it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{table} cannot be added while {holder} is reading the slot and does not know the table; stop the relay and its \
     replicas, run this command, and restart them with the new settings (Postgres retains new rows in the meantime)"
)]
pub struct RelayLacksTableError {
    table: String,
    pub holder: String,
}

impl Setup<'_> {
    pub(super) async fn find_table(&mut self, table: &Table) -> Fallible<Option<TableFacts>> {
        let lookup = catalog::table(self.client, &TablePattern::parse(&table.own.name)?.literal()).await?;
        Ok(lookup.found().cloned())
    }

    /// Returns the table, and creates it first if it is missing and `--create-table` is given.
    pub(super) async fn ensure_table(&mut self, table: &Table, database: &mut Inspection) -> Fallible<TableFacts> {
        for step in
            self.args.plan(table, database, None)?.steps.iter().filter(|step| step.kind == SetupObjectKind::Table)
        {
            self.run_step(step, None).await?;
            database.lookup = catalog::table(self.client, &database.table_name).await?;
        }
        Ok(database.usable_table()?.clone())
    }

    /// Checks that the existing tables can be published and can share a slot, before anything is created.
    pub(super) async fn check_tables(
        &mut self,
        outbox: &Outbox,
        server: &ServerFacts,
        database: &Inspection,
    ) -> Fallible {
        let (tables, problems) = self.inspect_tables(outbox, database).await?;
        problems.iter().try_for_each(|problem| writeln!(self.out, "warning: {problem}"))?;
        for InspectedTable { table, facts, .. } in &tables {
            catalog::usable(&facts.table_name(), &TableLookup::Found(Box::new(facts.clone())))?;
            let not_sent = columns::not_sent(facts, &columns::mapped_columns(table, facts)?, server.version);
            if !not_sent.is_empty() {
                let version = &server.version_text;
                let names = not_sent.join(", ");
                let reason = format!(
                    "Postgres {version} does not replicate generated columns, such as {names} of {}",
                    facts.sql()
                );
                return refuse(reason, columns::PLAIN_COLUMN);
            }
            refuse_if(columns::without_own_ids(table, facts).filter(|_| table.outbox.kind().separates_tables()))?;
        }
        Ok(())
    }

    /// Returns the settings with their tables. A named table must exist or be created, unless a relay will wait for it.
    pub(super) async fn find_tables(&mut self, given: &Settings) -> Fallible<Outbox> {
        let outbox = definition::apply(self.client, given).await?;
        let missing = Vec::from_iter(outbox.list.tables().iter().filter(|it| it.state == TableState::Missing));
        if missing.is_empty() || self.args.print || self.args.at_start && missing.len() < outbox.list.entries().len() {
            return Ok(outbox);
        }
        for table in missing.into_iter().map(|table| outbox.for_table(table)) {
            let mut database = inspect_table(self.client, &table).await?;
            self.ensure_table(&table, &mut database).await?;
        }
        Ok(definition::apply(self.client, given).await?)
    }

    /// Accepts the tables that a user has added to the publication.
    pub(super) async fn accept_added_tables(&self, outbox: &Outbox) -> Fallible {
        if self.args.print {
            return Ok(());
        }
        let version = catalog::server_version(self.client).await?;
        let acceptor = if self.args.at_start { Acceptor::Relay } else { Acceptor::Command };
        Ok(added_entries::accept_unless_streaming(self.client, version, outbox, acceptor).await?)
    }

    pub(super) fn warn_about_foreign_tables(&mut self, database: &Inspection) -> Fallible {
        if !database.foreign_tables.is_empty() {
            let names = table_list::some_of(&Vec::from_iter(database.foreign_tables.iter().map(|table| table.sql())));
            writeln!(self.out, "warning: walpost skips the rows of {names}, which only the publication names")?;
        }
        Ok(())
    }

    /// Returns the tables to set up. After its first start, a relay leaves the matches of a pattern as they are.
    fn wanted_tables(&self, outbox: &Outbox, is_set_up: bool) -> Vec<Table> {
        outbox.tables_where(|it| {
            it.state == TableState::Served && !(self.args.at_start && is_set_up && outbox.list.is_pattern(it.entry))
        })
    }

    /// Returns the tables to set up, and the problems of those that are left out. A relay parks the rows of a published
    /// match whose columns it cannot read, so such a table must not keep the others from being set up either.
    async fn inspect_tables(
        &mut self,
        outbox: &Outbox,
        database: &Inspection,
    ) -> Fallible<(Vec<InspectedTable>, Vec<String>)> {
        let tables = self.wanted_tables(outbox, database.checkpoint.is_some());
        let tables = catalog::inspect_tables(self.client, database.version, tables).await?;
        let problem = |InspectedTable { table, facts, publication }: &InspectedTable| {
            let is_published = table.is_pattern_match() && publication.as_ref().is_some_and(|it| it.in_itself);
            let error = columns::mapped_columns(table, facts).err().filter(|_| is_published)?;
            Some(format!(
                "the rows of {} are parked, because its columns cannot be read: {}",
                facts.sql(),
                error.text()
            ))
        };
        let problems = Vec::from_iter(tables.iter().filter_map(problem));
        // If no table can be read, the settings are wrong.
        if problems.len() == outbox.existing_tables().len() {
            return Ok((tables, Vec::new()));
        }
        Ok((tables.into_iter().filter(|inspected| problem(inspected).is_none()).collect(), problems))
    }

    /// Adds the tables of a shared slot to the publication. This loses no rows, so a checkpoint that `is_gapless` is updated
    /// for the change.
    pub(super) async fn add_tables(&mut self, outbox: &Outbox, database: &Inspection, is_gapless: bool) -> Fallible {
        if outbox.kind().requires_its_table() {
            return Ok(());
        }
        let (client, postgres, version) = (self.client, &outbox.postgres, database.version);
        let (tables, _) = self.inspect_tables(outbox, database).await?;
        let mut notes = Vec::new();
        for InspectedTable { table, facts, publication } in &tables {
            let is_new = publication.as_ref().is_none_or(|publication| !publication.covers());
            let present = CurrentState { table: Some(facts), publication: publication.as_ref(), ..database.present() };
            let plan = self.args.plan_for(table, &facts.table_name(), &present, None)?;
            if !table.is_pattern_match() || notes.is_empty() {
                notes.extend(plan.notes);
            }
            for step in plan
                .steps
                .iter()
                .filter(|step| matches!(step.kind, SetupObjectKind::Publication | SetupObjectKind::Grants))
            {
                if step.kind == SetupObjectKind::Grants {
                    self.run_grants(step, facts).await?;
                    continue;
                }
                if step.done {
                    if !table.is_pattern_match() {
                        self.run_step(step, None).await?;
                    }
                    continue;
                }
                if let Some(holder) = database.slot_holder().filter(|_| is_new) {
                    return Err(relay_lacks(table, holder));
                }
                let follows = is_gapless
                    && database.checkpoint.is_some()
                    && table_list::follow(client, version, &table.outbox, &database.recorded, &[]).await?;
                let current = if follows { checkpoint::read(client, &postgres.slot).await? } else { None };
                let follow =
                    current.as_ref().map(|it| following(it, &postgres.publication, &database.recorded, version));
                if is_new && database.slot.is_some() {
                    // If the table was published earlier, its interval says nothing about the rows since then.
                    interval::end(client, &postgres.slot, Some(facts.oid)).await?;
                }
                self.run_step(step, follow.map(|follow| FingerprintUpdate { alone: is_new, ..follow })).await?;
                // For a new slot, the caller does this with the slot's own snapshot.
                if is_new && follows {
                    self.store_tables(std::slice::from_ref(table)).await?;
                    self.save_pre_slot_rows(table, &SlotCreationSnapshot::now(client).await?).await?;
                }
            }
        }
        let mut printed = self.args.plan_slot(outbox, database, None)?.notes;
        for note in notes {
            if !printed.contains(&note) {
                writeln!(self.out, "note: {note}")?;
                printed.push(note);
            }
        }
        let served = outbox.list.tables().iter().filter(|listed| listed.state == TableState::Served).count();
        Ok(writeln!(self.out, "publication {}: it has {}", postgres.publication, counted(served as u64, "table"))?)
    }

    /// Stores the definitions and the settings, and lets the waiting tables join. `watches` must be older than the list.
    pub(super) async fn finish_tables(&mut self, outbox: &Outbox, watches: &Watches) -> Fallible {
        let client = self.client;
        self.store_tables(&self.wanted_tables(outbox, watches.last_run.is_some())).await?;
        definition::store_settings(client, outbox, DefinitionWriter::Setup).await?;
        let joined = self.join_tables(outbox, watches).await;
        if self.args.accept_gap {
            for table_name in table_list::decide(client, outbox).await? {
                writeln!(
                    self.out,
                    "accepted: the older rows of {} are not published",
                    table_list::some_of(&[table_name])
                )?;
            }
        }
        joined.map_err(|error| error.if_not_permitted(AS_OWNER))
    }

    async fn join_tables(&mut self, outbox: &Outbox, watches: &Watches) -> Fallible {
        let client = self.client;
        let database = inspect(client, outbox).await?;
        let waiting = outbox.tables_where(|table| matches!(table.state, TableState::Waiting(_)));
        if let Some(holder) = database.slot_holder().filter(|_| !watches.expect(outbox)) {
            if self.args.takes_over.is_none() {
                watches.announce(client, outbox).await?;
            }
            if self.args.at_start || self.args.takes_over.is_some() {
                return waiting.first().map_or(Ok(()), |table| Err(relay_lacks(table, holder)));
            }
            return self.prepare_tables(waiting, &database).await;
        }
        if database.checkpoint.is_none() {
            return Ok(());
        }
        table_list::follow(client, database.version, outbox, &database.recorded, &[]).await?;
        watches.store(client, outbox, false).await?;
        // One table's failure does not keep the others waiting.
        let mut result = Ok(());
        for table in waiting.iter().filter(|_| !self.args.at_start) {
            let joined = self.join_table(table, &database).await;
            result = result.and(
                joined.map_err(|error| error.context(format!("{} has not joined the publication", table.own.name))),
            );
        }
        result
    }

    /// Checks the tables that the running relay does not know yet, and grants their privileges.
    async fn prepare_tables(&mut self, waiting: Vec<Table>, database: &Inspection) -> Fallible {
        for inspected in &catalog::inspect_tables(self.client, database.version, waiting).await? {
            joining::check(self.client, database.version, inspected).await?;
            self.grant(&inspected.table, &inspected.facts, database).await?;
            writeln!(
                self.out,
                "table {}: it joins when the relays have restarted with these settings. Unless their role owns the table \
                 and the publication, run this command again afterwards",
                table_list::some_of(&[inspected.facts.sql()])
            )?;
        }
        Ok(())
    }

    async fn grant(&mut self, table: &Table, facts: &TableFacts, database: &Inspection) -> Fallible {
        let present = CurrentState { table: Some(facts), ..database.present() };
        let plan = self.args.plan_for(table, &facts.table_name(), &present, None)?;
        for step in plan.steps.iter().filter(|step| step.kind == SetupObjectKind::Grants) {
            self.run_grants(step, facts).await?;
        }
        Ok(())
    }

    pub(super) async fn run_grants(&mut self, step: &SetupStep, table: &TableFacts) -> Fallible {
        steps::run(self.client, step, None).await?;
        match catalog::server::role_without_grant_option(self.client, table.oid).await? {
            None => writeln!(self.out, "{}: granted", step.title)?,
            Some(role) => writeln!(
                self.out,
                "warning: the {} were not granted, because role {} is not the owner; {AS_OWNER}",
                step.title,
                quote_ident(&role)
            )?,
        }
        Ok(())
    }

    async fn join_table(&mut self, table: &Table, database: &Inspection) -> Fallible {
        let (Some(facts), TableState::Waiting(origin)) = (self.find_table(table).await?, table.listed.state) else {
            return Ok(());
        };
        let origin = if self.args.takes_over.is_some() { TableOrigin::Older } else { origin };
        let rows = match RowRange::of(origin, table) {
            Some(rows) => rows,
            None if self.args.accept_gap => RowRange::None,
            None => {
                let conditions = RowRange::All.conditions(table, &facts, &columns::mapping(table, &facts)?);
                if conditions.has_rows(self.client, &facts).await?.0 {
                    return Err(decision_required(Diagnosis::new(
                        "it was recreated, and may hold a restored history",
                        RECOVER_ALL,
                    )));
                }
                RowRange::All
            }
        };
        self.grant(table, &facts, database).await?;
        let is_decided = self.args.accept_gap || self.args.takes_over.is_some();
        let older_rows = if is_decided { OlderRows::Leave } else { OlderRows::of(origin) };
        if let Some(rows) = joining::join(self.client, table, rows, older_rows).await? {
            writeln!(
                self.out,
                "table {}: joined the publication with {}",
                table_list::some_of(&[facts.sql()]),
                counted(rows, "existing row")
            )?;
        }
        self.store_tables(std::slice::from_ref(table)).await
    }
}

fn relay_lacks(table: &Table, holder: String) -> Failure {
    Failure::caused_by(FailureKind::Temporary, RelayLacksTableError { table: table.own.name.clone(), holder })
}

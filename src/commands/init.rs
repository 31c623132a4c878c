//! `walpost init` examines the database and Kafka, and writes the settings and the migration. It must never change either
//! server, overwrite a file, or write a secret.
//!
//! `table` finds the outbox, `columns` maps it, and `old_relay` finds out what publishes it today. Each adds to the
//! `Draft` of the settings, and puts what it cannot know to the `Interview`.

use std::io::Write as _;
use std::path::PathBuf;

use super::cli::ParsedArguments;
use super::import::ImportArgs;
use super::setup::{OptionalObject, SetupArgs};
use super::{Console, doctor};
use crate::config::{Environment, Settings, Table};
use crate::connect;
use crate::database::catalog::{self, TableFacts, server};
use crate::database::encoding::Schema;
use crate::database::slot_admin::{refuse, refuse_if};
use crate::database::state::definition;
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::predecessor::debezium::connector::possible_slots;
use crate::names::{quote_ident, shell_word};
use crate::postgres::{Connector, SqlSession};
use crate::units::counted;

mod columns;
mod draft;
mod files;
mod interview;
mod old_relay;
mod table;

use draft::Draft;
use files::{MIGRATION_FILE, SETTINGS_FILE};
use interview::{Interview, Question};
use old_relay::OldRelay;

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost init";

/// The arguments of `walpost init`.
#[derive(Clone, Debug, clap::Args)]
pub struct InitArgs {
    /// Write this setting to the file, for example to answer a question; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = draft::assignment)]
    assignments: Vec<(&'static str, String)>,
    /// What publishes the table today, if walpost cannot tell
    #[arg(long, value_name = "KIND")]
    old_relay: Option<OldRelay>,
    /// The configuration file of the Debezium connector that publishes the table (see `walpost config import`)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["old_relay", "create_table", "assignments"])]
    connector: Option<PathBuf>,
    /// The configuration file of the connector's Kafka Connect worker
    #[arg(long, value_name = "FILE", requires = "connector")]
    worker: Option<PathBuf>,
    /// Let the migration create a new outbox table
    #[arg(long, conflicts_with = "old_relay")]
    create_table: bool,
    /// The role as which the relay will connect; the default is the current role, if it may replicate
    #[arg(long, value_name = "ROLE")]
    grants: Option<String>,
}

/// One run of the command.
struct Init<'a, 'c> {
    args: &'a InitArgs,
    connector: Connector,
    session: SqlSession,
    draft: Draft<'a>,
    interview: Interview<'a, 'c>,
    warnings: Vec<Diagnosis>,
}

/// What walpost will begin with.
enum Start {
    NewTable,
    ExistingTable(OldRelay),
    Connector(ImportArgs),
}

impl InitArgs {
    pub async fn run(
        &self,
        cli: &ParsedArguments,
        given: &Settings,
        environment: &Environment,
        console: &mut Console<'_>,
    ) -> Fallible {
        let (connector, session) = connect::postgres(given, APPLICATION_NAME).await?;
        Schema::read(&session).await?.require_usable_or_missing()?;
        let draft = Draft::new(cli, environment, &self.assignments)?;
        let interview = Interview::new(console);
        Init { args: self, connector, session, draft, interview, warnings: Vec::new() }.run().await
    }
}

impl Init<'_, '_> {
    async fn run(mut self) -> Fallible {
        let start = if let Some(connector) = &self.args.connector {
            files::require_absent()?;
            Start::Connector(ImportArgs { connector: connector.clone(), worker: self.args.worker.clone() })
        } else {
            let facts = self.choose_table().await?;
            if self.report_existing_relay(facts.as_ref()).await? {
                return Ok(());
            }
            files::require_absent()?;
            self.choose_slot().await?;
            match facts {
                Some(facts) => self.examine_table(&facts).await?,
                None => self.plan_table()?,
            }
        };
        let role = self.relay_role().await?;
        self.interview.require_answers()?;

        let text = match &start {
            Start::Connector(import) => self.draft.import(import).await?,
            Start::NewTable | Start::ExistingTable(_) => self.draft.file(),
        };
        let settings = self.draft.settings()?;
        let migration = migration(&settings, &start, role.clone()).await?;
        self.check_server(&settings, role.as_deref()).await?;
        files::write(&text, &migration)?;
        self.print_result(&settings, &start, role.as_deref()).await
    }

    /// Returns the table as the current draft describes it.
    async fn table(&self) -> Fallible<Table> {
        Ok(definition::apply(&self.session, &self.draft.settings()?).await?.reference_table())
    }

    fn plan_table(&mut self) -> Fallible<Start> {
        let name = self.draft.settings()?.main.name;
        writeln!(self.interview.console, "found no outbox to take over, so the migration creates the table {name}")?;
        // The table would otherwise grow forever.
        self.draft.propose("prune.older_than", "7d".into());
        Ok(Start::NewTable)
    }

    async fn examine_table(&mut self, facts: &TableFacts) -> Fallible<Start> {
        let assumptions = self.assume_columns(facts).await?;
        let start = self.find_old_relay(facts).await?;
        let Start::ExistingTable(old_relay) = start else { return Ok(start) };
        self.match_records(facts, old_relay, assumptions).await?;
        self.settle_due_time(facts).await?;
        if self.interview.is_complete() {
            self.check_rows(facts).await?;
        }
        Ok(start)
    }

    /// Returns the role to which the migration grants privileges, or `None` if the relay will be a superuser.
    async fn relay_role(&mut self) -> Fallible<Option<String>> {
        if self.args.grants.is_some() {
            return Ok(self.args.grants.clone());
        }
        let role = server::role(&self.session, None).await?;
        if role.superuser {
            return Ok(None);
        }
        if role.replication || role.replication_member {
            return Ok(Some(role.name));
        }
        let text = format!("role {} may not replicate. As which role will the relay connect?", quote_ident(&role.name));
        self.interview.ask(Question::flag("--grants", text).suggesting("relay"))
    }

    /// Notes what an administrator must do before the relay can start.
    async fn check_server(&mut self, settings: &Settings, role: Option<&str>) -> Fallible {
        self.warnings.extend(doctor::problems(settings, &["server."], &["server.wal_cap"]).await);
        let Some(role) = role else { return Ok(()) };
        let name = quote_ident(role);
        if !server::role_exists(&self.session, role).await? {
            self.warnings.push(Diagnosis::new(
                format!("role {name} does not exist, so the migration would grant it nothing"),
                format!("first run CREATE ROLE {name} LOGIN REPLICATION PASSWORD '...' as a superuser"),
            ));
        } else if !server::role_replicates(&self.session, role).await? {
            let remedy = format!("run ALTER ROLE {name} REPLICATION as a superuser");
            self.warnings.push(Diagnosis::new(format!("role {name} may not replicate"), remedy));
        }
        Ok(())
    }

    async fn print_result(&mut self, settings: &Settings, start: &Start, role: Option<&str>) -> Fallible {
        let slots = possible_slots(&self.session, &settings.postgres.slot).await?;
        let out = &mut *self.interview.console;
        for warning in &self.warnings {
            writeln!(out, "warning: {warning}")?;
        }
        if matches!(start, Start::Connector(_)) {
            writeln!(out, "wrote {SETTINGS_FILE}, whose comments list the variables to set and the differences")?;
        } else {
            writeln!(out, "wrote {SETTINGS_FILE}, with {}", counted(self.draft.len() as u64, "setting"))?;
        }
        if !self.draft.omitted.is_empty() {
            writeln!(out, "  give these settings to the later commands too: {}", self.draft.omitted.join(", "))?;
        }
        writeln!(out, "wrote {MIGRATION_FILE}, a migration that the table's owner applies in one transaction")?;
        let as_role = role.map_or(String::new(), |role| format!(" as role {}", quote_ident(role)));
        let command = match start {
            Start::NewTable | Start::ExistingTable(OldRelay::None) => "run --setup".to_owned(),
            Start::ExistingTable(OldRelay::Cursor) => "setup --accept-gap".to_owned(),
            Start::ExistingTable(_) if slots.is_empty() => "take-over".to_owned(),
            Start::ExistingTable(_) => "take-over --polling".to_owned(),
            Start::Connector(_) => match &slots[..] {
                [slot] => format!("take-over {}", shell_word(slot)),
                _ => "take-over SLOT".to_owned(),
            },
        };
        writeln!(out, "next: apply {MIGRATION_FILE}, and run `walpost {command} -c {SETTINGS_FILE}`{as_role}")?;
        if matches!(start, Start::ExistingTable(OldRelay::Cursor)) {
            writeln!(
                out,
                "  when the old relay has sent all earlier rows, stop it, and run `walpost run -c {SETTINGS_FILE}`"
            )?;
        }
        Ok(())
    }

    /// Fails if the settings cannot relay the table, and notes the lesser problems.
    async fn check_rows(&mut self, facts: &TableFacts) -> Fallible {
        let table = self.table().await?;
        refuse_if(self.due_time_obstacle(&table, facts).await?)?;
        self.warnings.extend(catalog::columns::warnings(&table, facts));
        let sample = self.sample(facts).await?;
        let mut unsendable = sample.unsendable();
        if sample.rows.iter().filter(|row| row.record.is_err()).count() * 2 > sample.rows.len() {
            let Diagnosis { reason, remedy } = unsendable.swap_remove(0);
            return refuse(format!("{reason}: {remedy}"), "give this command the setting with --set KEY=VALUE");
        }
        self.warnings.extend(unsendable);
        Ok(())
    }
}

/// Returns what `walpost setup --print --without-slot` prints.
async fn migration(settings: &Settings, start: &Start, grants: Option<String>) -> Fallible<Vec<u8>> {
    let create_table = matches!(start, Start::NewTable);
    let mut args = SetupArgs { print: true, without_slot: true, create_table, grants, ..SetupArgs::default() };
    if create_table && settings.main.preset.is_none() {
        args.install = vec![OptionalObject::Record, OptionalObject::PayloadLimit];
    }
    let mut sql = Vec::new();
    args.run(settings, &mut Console { out: &mut sql, answers: None }).await?;
    Ok(sql)
}

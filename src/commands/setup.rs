//! `walpost setup` creates the missing objects in the database, and prints each step. It creates the publication before
//! the slot, and is idempotent. It never replaces a lost slot or hides a gap unless `--accept-gap` is given.

use std::io::Write;

use super::Console;
use crate::config::{Outbox, Preset, Settings, Table};
use crate::connect;
use crate::database::catalog::history::remedy_after_repair;
use crate::database::catalog::server::{self, ServerFacts};
use crate::database::catalog::setup_plan::{self, CurrentState, DesiredState, SetupObjectKind, SetupPlan, SetupStep};
use crate::database::catalog::{Inspection, PublicationFacts, TableFacts, TableLookup, columns, neighbors};
use crate::database::slot_admin::{inspect, refuse, refuse_if, require_free, require_primary};
use crate::database::state::checkpoint::{self, Checkpoint, LastHolderState, NewCheckpoint, ReplaceableCheckpoint};
use crate::database::state::shard_layout::{self, ShardState};
use crate::database::state::steps::{self, FingerprintUpdate, StepError};
use crate::database::state::table_list::Watches;
use crate::database::state::{definition, interval};
use crate::failure::{Failure, Fallible};
use crate::features::evidence::mode::CleanupMode;
use crate::features::predecessor::debezium::take_over::TakeOver;
use crate::message::outbox::{Field, MARK, Mapping};
use crate::names::{TableName, quote_ident};
use crate::postgres::Client;

mod added_partitions;
mod existing_rows;
mod exposure;
mod failover;
mod first_rows;
mod gap;
mod install;
mod migration;
mod parked;
mod pre_slot_rows;
mod print;
mod reshard;
mod scheduled;
mod script;
mod slot;
mod tables;
mod updates;
mod upgrade;
mod waiting_rows;

use gap::GapDecision;
pub use install::OptionalObject;
pub use tables::{PartitionBy, RelayLacksTableError};

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost setup";

/// The arguments of `walpost setup`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct SetupArgs {
    /// Set by `run --setup`.
    #[arg(skip)]
    pub at_start: bool,
    /// Set by `take-over`, which is responsible for the rows that are older than the slot. It is saved before the slot
    /// is created, so that no relay can start without those rows.
    #[arg(skip)]
    pub takes_over: Option<TakeOver>,
    /// Print the SQL for a migration instead of running it
    #[arg(long)]
    pub print: bool,
    /// With --print, print everything except the slot, as SQL that can run repeatedly and in a transaction
    ///
    /// Use this for a framework's migration. `walpost setup` or `walpost run --setup` then creates the slot.
    #[arg(long, requires = "print")]
    pub without_slot: bool,
    /// Print only the SQL for the schema walpost, which a logical replica of all tables needs
    #[arg(long, conflicts_with = "print")]
    pub print_schema: bool,
    /// Also create the outbox table
    #[arg(long)]
    pub create_table: bool,
    /// Partition the new table, so that pruning removes whole partitions
    #[arg(long, value_name = "KIND", requires = "create_table", conflicts_with = "preset")]
    pub partition_by: Option<PartitionBy>,
    /// The table layout to create or to expect; overrides the setting `preset`
    #[arg(long, value_name = "PRESET", value_parser = super::cli::choices("preset"))]
    pub preset: Option<String>,
    /// Grant this role the privileges that the relay needs
    #[arg(long, value_name = "ROLE")]
    pub grants: Option<String>,
    /// Remove the publication's column list, which prevents Postgres from altering or dropping the listed columns
    #[arg(long)]
    pub all_columns: bool,
    /// Take over the checkpoint of another relay or Kafka cluster, or of a database that has moved to other hosts
    #[arg(long)]
    pub adopt: bool,
    /// Take over the parked messages that a slot with another name has left behind when it was torn down
    #[arg(long, value_name = "SLOT", conflicts_with = "print")]
    pub adopt_parked: Option<String>,
    /// Continue without the rows that the slot has missed or that precede it, and print which rows may be missing
    #[arg(long)]
    pub accept_gap: bool,
    /// Move the keys of these topics, or of all, to the partitions that were added; the relay can keep running
    #[arg(long, value_name = "TOPIC", num_args = 0.., value_delimiter = ',', conflicts_with_all = added_partitions::OTHER_STEPS)]
    pub accept_partitions: Option<Vec<String>>,
    /// With --accept-gap, do not ask for confirmation on a terminal
    #[arg(long, requires = "accept_gap")]
    pub yes: bool,
    /// Let standby servers synchronize the slot, so that it survives a failover (PostgreSQL 17 or later)
    ///
    /// The command also prints the settings that the standby servers need. Stop the relay first, unless `walpost setup`
    /// created the slot, in which case the slot is already enabled for failover.
    #[arg(long, conflicts_with = "print")]
    pub failover: bool,
    /// Install these helpers for the application, separated by commas
    #[arg(long, value_name = "PIECE", value_delimiter = ',')]
    pub install: Vec<OptionalObject>,
    /// Divide the outbox among N slots by key, or change the number of slots, while the relays keep running (PostgreSQL
    /// 15 or later)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64),
          conflicts_with_all = ["print", "adopt", "accept_gap"])]
    pub shards: Option<u32>,
}

impl SetupArgs {
    pub async fn run(&self, settings: &Settings, out: &mut Console<'_>) -> Fallible {
        if self.print_schema {
            return Ok(writeln!(out, "{}", setup_plan::whole_schema())?);
        }
        if let Some(topics) = &self.accept_partitions {
            return added_partitions::accept(settings, topics, out).await;
        }
        if self.without_slot {
            return self.print_migration(settings, out).await;
        }
        if self.accept_gap && !self.yes && !self.print {
            gap::confirm(out)?;
        }
        match connect::postgres(settings, APPLICATION_NAME).await {
            Ok((_, session)) => {
                let mut setup = Setup { client: &session, args: self, out };
                setup.run(settings).await?;
                setup.announce_first_start(settings).await?;
                setup.warn_about_topics(settings).await
            }
            Err(error) if self.print => {
                print::comment(out, &error.to_string())?;
                let scheduled = self.plan_scheduled(None, &Outbox::declared(settings)).await?;
                self.print_offline_with(settings, scheduled, out)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the state that the arguments and the settings request, before the table is known.
    fn wanted<'a>(&'a self, table: &'a Table, table_name: &'a TableName) -> DesiredState<'a> {
        let cleanup = CleanupMode::asked_for(table);
        DesiredState {
            create_table: self.create_table.then(|| table.own.preset.unwrap_or(Preset::Walpost)),
            creates_ring: self.partition_by == Some(PartitionBy::Ring),
            all_columns: self.all_columns,
            removes_list: !self.at_start,
            grants: self.grants.as_deref(),
            grant_update: cleanup.contains(&CleanupMode::Mark).then(|| vec![MARK.to_owned()]),
            grant_delete: cleanup.iter().any(|mode| matches!(mode, CleanupMode::Delete { .. }))
                || table.is_pruned_by_relay(),
            grant_drop: table.own.prune.older_than.is_some() || table.is_pruned_by_relay(),
            row_filter: Some(table.own.row_filter.as_str()).filter(|filter| !filter.is_empty()),
            ..DesiredState::new(table, table_name)
        }
    }

    /// Plans the steps that all tables share, and those of a table that the outbox requires.
    fn plan_slot(&self, outbox: &Outbox, database: &Inspection, shard_filter: Option<&str>) -> Fallible<SetupPlan> {
        if let Some(only) = outbox.only_table() {
            return self.plan(&only, database, shard_filter);
        }
        let first = outbox.reference_table();
        let wanted = DesiredState { without_table: true, ..self.wanted(&first, &database.table_name) };
        Ok(setup_plan::plan(&wanted, &database.present()))
    }

    /// Plans the steps for one table. `shard_filter` replaces `route.row_filter`, but only in a publication that the
    /// plan creates.
    fn plan(&self, table: &Table, database: &Inspection, shard_filter: Option<&str>) -> Fallible<SetupPlan> {
        self.plan_for(table, &database.table_name, &database.present(), shard_filter)
    }

    fn plan_for(
        &self,
        table: &Table,
        name: &TableName,
        present: &CurrentState<'_>,
        shard_filter: Option<&str>,
    ) -> Fallible<SetupPlan> {
        let mut wanted = self.wanted(table, name);
        wanted.row_filter = shard_filter.or(wanted.row_filter);
        wanted.add_row_filter = shard_filter.is_none();
        Self::plan_wanted(table, wanted, present)
    }

    fn plan_wanted(table: &Table, mut wanted: DesiredState<'_>, present: &CurrentState<'_>) -> Fallible<SetupPlan> {
        let new_table = wanted.create_table.map(setup_plan::preset_table);
        let facts = present.table.or(new_table.as_ref());
        let mut mapped = table.clone();
        if present.table.is_none() {
            // The converters depend on the types of the columns, which are known only when the table exists.
            mapped.own.connect = crate::config::ConnectFormat::default();
        }
        wanted.columns = facts.map(|facts| columns::mapped_columns(&mapped, facts)).transpose()?;
        wanted.key = facts.map(|facts| columns::useful_columns(table, facts)).unwrap_or_default();
        let Some(facts) = present.table else { return Ok(setup_plan::plan(&wanted, present)) };
        let mapping = columns::mapping(table, facts)?;
        if let (Some(columns), Some(mark)) = (&mut wanted.grant_update, mapping.mark()) {
            *columns = mark.columns().cloned().collect();
        }
        let mut plan = setup_plan::plan(&wanted, present);
        if mapping.found(Field::AggregateId).is_none() {
            plan.notes.push(format!("the rows of {} have no key, so their records are not ordered", facts.sql()));
        }
        plan.notes.extend(columns::warnings(table, facts).iter().map(ToString::to_string));
        plan.notes.extend(Mapping::unused_columns(&facts.relation(), table));
        Ok(plan)
    }
}

/// One run of `walpost setup` over an open session.
pub struct Setup<'a> {
    pub client: &'a Client,
    pub args: &'a SetupArgs,
    pub out: &'a mut (dyn Write + Send),
}

impl Setup<'_> {
    async fn run_steps(&mut self, settings: &Settings) -> Fallible {
        // This comes first, because Aurora's WAL functions fail until logical decoding is enabled.
        if !self.args.print {
            refuse_if(server::server(self.client).await?.without_decoding())?;
        }
        refuse_if(definition::emptied_columns(self.client, settings).await?)?;
        let scheduled = self.args.plan_scheduled(Some(self.client), &Outbox::declared(settings)).await?;
        // A table that appears from now on is new.
        let watches = Watches::read(self.client, settings).await?;
        let outbox = &self.find_tables(settings).await?;
        self.check_due_columns(outbox).await?;
        self.accept_added_tables(outbox).await?;
        self.print_stored_settings(outbox)?;
        self.close_tables(outbox).await?;
        self.warn_about_side_effects(outbox).await?;
        self.create_slots_and_objects(outbox, &scheduled).await?;
        self.review_scheduled_table(outbox).await?;
        if self.args.failover {
            self.enable_failover(outbox).await?;
        }
        if !self.args.print {
            self.inherit_parked(outbox).await?;
            self.finish_tables(outbox, &watches).await?;
            if self.args.accept_gap || self.args.takes_over.is_some() {
                self.accept_pre_slot_rows(outbox).await?;
            }
            if self.args.accept_gap {
                self.leave_older_rows(outbox).await?;
            }
        }
        self.report_updates(outbox).await
    }

    async fn warn_about_side_effects(&mut self, outbox: &Outbox) -> Fallible {
        // A later step reports why the database cannot be inspected.
        let Ok(database) = inspect(self.client, outbox).await else { return Ok(()) };
        let effects = neighbors::side_effects(self.client, outbox, &database, self.args.grants.as_deref()).await?;
        let mut warnings = Vec::from_iter(effects.iter().map(|it| format!("{}, and {}", it.consequence, it.diagnosis)));
        if database.schema_version.is_none() {
            warnings.extend(neighbors::schema_tool_note(self.client).await?.map(str::to_owned));
        }
        for warning in warnings {
            let warning = format!("warning: {warning}");
            if self.args.print { print::comment(self.out, &warning)? } else { writeln!(self.out, "{warning}")? }
        }
        Ok(())
    }

    fn print_stored_settings(&mut self, settings: &Settings) -> Fallible {
        let Some(comparison) = settings.record_settings.comparison.as_ref().filter(|_| !self.args.print) else {
            return Ok(());
        };
        if !comparison.taken.is_empty() {
            writeln!(self.out, "note: using the relay's stored settings for {}", comparison.taken.join(", "))?;
        }
        for difference in &comparison.differences {
            writeln!(self.out, "note: {difference}; the change takes effect when a relay starts with it")?;
        }
        Ok(())
    }

    /// Sets up the slot that `outbox` names.
    pub async fn one_slot(&mut self, outbox: &Outbox, shard_filter: Option<&str>) -> Fallible {
        let server = server::server(self.client).await?;
        if server.version < server::OLDEST_VERSION {
            return refuse(
                format!("the server runs PostgreSQL {}", server.version_text),
                "walpost requires PostgreSQL 14 or later",
            );
        }
        let mut database = inspect(self.client, outbox).await?;
        // If no schema was named, a table of this name in another schema is probably the intended one.
        let is_ambiguous =
            matches!(database.lookup, TableLookup::Elsewhere { .. }) && database.table_name.schema.is_none();
        if !self.args.create_table || database.table().is_some() || is_ambiguous {
            database.require_table(outbox)?;
        }
        if self.args.print {
            return self.print(outbox, &server, self.args.plan_slot(outbox, &database, shard_filter)?).await;
        }
        self.check_server(&server, &database).await?;
        self.check_tables(outbox, &server, &database).await?;
        if self.args.adopt {
            self.adopt(outbox, &mut database).await?;
        }
        refuse_if(database.publication.as_ref().and_then(PublicationFacts::unusable))?;
        self.warn_about_foreign_tables(&database)?;
        if database.publication.as_ref().and_then(PublicationFacts::row_filter).is_some() {
            refuse_if(database.row_filter_mismatch(self.client, &outbox.reference_table()).await?)?;
        }
        let gap = self.find_gap(outbox, &mut database).await?;
        let remaining_remedy = remedy_after_repair(&database.slot_history(outbox, None));
        let created = self.create_objects(outbox, &mut database, shard_filter, gap == GapDecision::None).await;
        if let GapDecision::Undecided(mut diagnosis) = gap {
            let repaired =
                if let Err(error) = created { Err(error) } else { self.add_tables(outbox, &database, false).await };
            if let Err(error) = repaired {
                writeln!(self.out, "warning: not all missing objects could be created: {error}")?;
            } else if inspect(self.client, outbox).await?.fingerprint != database.fingerprint {
                let repaired = "the publication was repaired, and the next step is `walpost recover`";
                diagnosis.reason = format!("{repaired}. Before the repair, {}", diagnosis.reason);
                diagnosis.remedy = remaining_remedy.unwrap_or(diagnosis.remedy);
            }
            return Err(gap::decision_required(diagnosis));
        }
        created?;
        if let Some(take_over) = &self.args.takes_over {
            take_over.save(self.client, &outbox.postgres.slot).await?;
        }
        self.add_tables(outbox, &database, gap == GapDecision::None).await?;
        self.try_reporting_updates(outbox).await?;
        let created_in = self.ensure_slot(outbox, &server, &database, gap == GapDecision::RecreateSlot).await?;
        let current = inspect(self.client, outbox).await?;
        if let Err(problem) = current.all_tables(self.client, outbox).await? {
            writeln!(self.out, "warning: a relay cannot stream yet: {problem}")?;
        }
        let is_first_slot = database.checkpoint.as_ref().is_none_or(Checkpoint::is_unused)
            && self.args.takes_over.is_none()
            && !self.is_successor(outbox).await?;
        if gap == GapDecision::None && database.checkpoint.is_some() {
            return Ok(());
        }
        if !is_first_slot {
            return self.create_checkpoint(outbox, &current).await;
        }
        // A relay that is waiting can start as soon as it finds the checkpoint.
        self.store_snapshot(outbox, created_in.clone()).await?;
        self.create_checkpoint(outbox, &current).await?;
        if let Some(snapshot) = created_in {
            self.count_pre_slot_rows(outbox, snapshot).await?;
        }
        Ok(())
    }

    async fn check_server(&mut self, server: &ServerFacts, database: &Inspection) -> Fallible {
        require_primary(database)?;
        let limit = server.number("max_replication_slots").unwrap_or(i64::MAX);
        let slots: Vec<&str> = server.slots.iter().map(|slot| slot.name.as_str()).collect();
        if database.slot.is_none() && slots.len() as i64 >= limit {
            let reason = format!("all replication slots of the server are in use ({limit}: {})", slots.join(", "));
            return refuse(
                reason,
                "drop a slot that is not needed, or raise max_replication_slots and restart the server",
            );
        }
        if let Some(role) = &self.args.grants
            && !server::role_exists(self.client, role).await?
        {
            let role = quote_ident(role);
            let remedy = format!("run CREATE ROLE {role} LOGIN REPLICATION PASSWORD '...' first");
            return refuse(format!("role {role} does not exist"), remedy);
        }
        Ok(())
    }

    async fn adopt(&mut self, settings: &Settings, database: &mut Inspection) -> Fallible {
        let slot = &settings.postgres.slot;
        let relay = &settings.name;
        let Some(checkpoint) = &mut database.checkpoint else {
            return Ok(writeln!(
                self.out,
                "checkpoint of slot {slot}: it does not exist, so there is nothing to adopt"
            )?);
        };
        require_free(database.slot.as_ref())?;
        checkpoint::adopt(self.client, slot, relay).await?;
        let cluster = checkpoint.kafka_cluster_id.take().unwrap_or_else(|| "none yet".to_owned());
        let before = std::mem::replace(&mut checkpoint.relay_name, relay.clone());
        Ok(writeln!(
            self.out,
            "checkpoint of slot {slot}: adopted by {relay:?} (previously {before:?}, Kafka cluster {cluster}); the \
             next run binds it to its Postgres hosts and its Kafka cluster"
        )?)
    }

    /// Creates all objects except the slot. The checkpoint is updated for a change of the publication only if
    /// `is_gapless`, because it must otherwise keep showing that rows may be missing.
    async fn create_objects(
        &mut self,
        outbox: &Outbox,
        database: &mut Inspection,
        shard_filter: Option<&str>,
        is_gapless: bool,
    ) -> Fallible {
        let table = match outbox.only_table() {
            Some(only) => self.ensure_table(&only, database).await?,
            None => database.recorded.clone(),
        };
        let mut plan = self.args.plan_slot(outbox, database, shard_filter)?;
        if let Some(role) = &self.args.grants
            && server::role_replicates(self.client, role).await?
        {
            plan.omit_replication_note();
        }
        let checkpoint = database.checkpoint.as_ref().filter(|_| is_gapless);
        let follow =
            checkpoint.map(|checkpoint| following(checkpoint, &outbox.postgres.publication, &table, database.version));
        for step in
            plan.steps.iter().filter(|step| !matches!(step.kind, SetupObjectKind::Table | SetupObjectKind::Slot))
        {
            if step.kind == SetupObjectKind::Grants {
                self.run_grants(step, &table).await?;
                continue;
            }
            self.run_step(step, follow.filter(|_| step.kind == SetupObjectKind::Publication)).await?;
        }
        for note in &plan.notes {
            writeln!(self.out, "note: {note}")?;
        }
        Ok(())
    }

    async fn run_step(&mut self, step: &SetupStep, follow: Option<FingerprintUpdate<'_>>) -> Fallible {
        if !step.done {
            steps::run(self.client, step, follow).await?;
        }
        Ok(writeln!(self.out, "{}: {}", step.title, if step.done { "exists" } else { "created" })?)
    }

    /// Returns whether the slot is a new shard that will continue the stream of the current slots without a break.
    async fn is_successor(&mut self, settings: &Settings) -> Fallible<bool> {
        let outbox_name = settings.postgres.outbox_name();
        let layout = shard_layout::read(self.client, outbox_name).await?;
        Ok(layout.in_state(ShardState::Prepared).any(|shard| shard.slot == settings.postgres.slot)
            && (layout.in_state(ShardState::Open).next().is_some()
                || checkpoint::read(self.client, outbox_name).await?.is_some()))
    }

    /// Begins an epoch at the slot's position. Any earlier row may be missing, unless the slot continues other slots.
    async fn create_checkpoint(&mut self, settings: &Settings, database: &Inspection) -> Fallible {
        let slot = &settings.postgres.slot;
        let relay = &settings.name;
        let new = NewCheckpoint {
            slot,
            relay,
            identity: &database.identity,
            table_oid: database.recorded.oid,
            kafka_cluster_id: None,
            fingerprint: &database.fingerprint,
            state: LastHolderState::SignedOff,
            replaces: ReplaceableCheckpoint::Any,
        };
        let beginning = checkpoint::begin(self.client, new);
        let checkpoint::NewEpochValues { confirmed_lsn: lsn, .. } = match self.is_successor(settings).await? {
            true => beginning.await?,
            false => interval::end_with(self.client, settings.postgres.outbox_name(), beginning).await?,
        };
        writeln!(self.out, "checkpoint of slot {slot}: created for relay {relay:?}, confirmed up to {lsn}")?;
        Ok(())
    }
}

fn following<'a>(
    checkpoint: &'a Checkpoint,
    publication: &'a str,
    table: &'a TableFacts,
    version: u32,
) -> FingerprintUpdate<'a> {
    let slot = &checkpoint.slot_name;
    let fingerprint = &checkpoint.fingerprint;
    FingerprintUpdate { slot, fingerprint, publication, table, version, alone: false }
}

fn step_failed_with(error: &Failure, sqlstate: &str) -> bool {
    error.cause::<StepError>().and_then(StepError::sqlstate) == Some(sqlstate)
}

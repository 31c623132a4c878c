//! What `walpost run` does before a session: it runs the setup, publishes the first rows of new tables,
//! and in development mode starts over after a reset.

use std::io::{self, Write};

use futures_util::future::LocalBoxFuture;

use super::RunArgs;
use crate::commands::console::LineEditor;
use crate::commands::setup::{RelayLacksTableError, Setup, SetupArgs};
use crate::config::{Outbox, Settings};
use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::neighbors::LogicalReplicas;
use crate::database::catalog::setup_plan::{self, DesiredState, SetupObjectKind};
use crate::database::catalog::{self, InspectedTable, Inspection, TableLookup, columns, slot};
use crate::database::encoding::Schema;
use crate::database::slot_admin::{SlotInUseError, inspect, refuse, refuse_if, require_free};
use crate::database::state::first_start::unstarted_slots;
use crate::database::state::other_outboxes::{Intent, OtherOutboxes};
use crate::database::state::table_list::{Moment, RowRange, Watches};
use crate::database::state::{checkpoint, definition, shard_layout, steps};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::cleanup::partitions::supply;
use crate::features::recovery::first_rows;
use crate::features::recovery::new_tables::{self, NewTable};
use crate::features::shards;
use crate::postgres::{ErrorKind, QueryError, SqlSession};
use crate::relay::development;
use crate::relay::first_start::{FirstStart, FirstStartGate};
use crate::relay::start::{SetupHook, StartBlocked, slot_in_use};
use crate::status::{State, Telemetry};

/// The [`SetupHook`] of one relay.
pub(super) struct Preparation {
    settings: Settings,
    /// Whether `--setup` has yet to succeed.
    sets_up: bool,
    is_brief: bool,
    /// The moment at which none of the tables existed.
    without_tables: Option<Moment>,
    /// Whether a relay is known to have streamed from the slot.
    has_streamed: bool,
    first_start: FirstStartGate,
}

impl SetupHook for Preparation {
    fn look<'a>(&'a mut self, session: Option<&'a SqlSession>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            match session {
                // The next start reports a failure.
                Some(session) => _ = self.note_missing_tables(session).await,
                None => self.without_tables = Some(Moment { transaction: 0, time: jiff::Timestamp::now().as_second() }),
            }
        })
    }

    fn check_schema<'a>(&'a mut self, session: &'a SqlSession) -> LocalBoxFuture<'a, Result<(), StartBlocked>> {
        Box::pin(async move {
            let Err(error) = self.upgrade_or_check_schema(session).await else { return Ok(()) };
            self.look(Some(session)).await;
            Err(blocked(error, &self.settings.postgres.slot))
        })
    }

    fn prepare<'a>(
        &'a mut self,
        session: &'a SqlSession,
        kafka_cluster: Option<&'a str>,
        telemetry: &'a Telemetry,
    ) -> LocalBoxFuture<'a, Result<(), StartBlocked>> {
        Box::pin(async move {
            let result = if self.settings.is_development {
                require_development_database(session, &self.settings).await?;
                self.follow_reset(session, kafka_cluster, telemetry).await
            } else {
                self.prepare_ordinary(session, kafka_cluster, telemetry).await
            };
            result.map_err(|error| match error.kind() {
                // A relay that keeps running tries again, because the row can still be corrected in the table.
                FailureKind::Decision if self.is_brief => {
                    StartBlocked::DecisionRequired(State::Stopped, error.diagnosis)
                }
                _ => blocked(error, &self.settings.postgres.slot),
            })
        })
    }
}

impl Preparation {
    pub(super) fn new(settings: Settings, args: &RunArgs) -> Preparation {
        Preparation {
            settings,
            sets_up: args.setup || args.dev,
            is_brief: args.until_caught_up,
            without_tables: None,
            has_streamed: false,
            first_start: FirstStartGate::default(),
        }
    }

    async fn upgrade_or_check_schema(&self, client: &SqlSession) -> Fallible {
        if !self.sets_up && !self.settings.is_development {
            refuse_if(supply::any_lacking_default(client, &Outbox::declared(&self.settings)).await?)?;
            return Ok(Schema::read(client).await?.require_usable_or_missing()?);
        }
        let args = &SetupArgs { at_start: true, ..SetupArgs::default() };
        Setup { client, args, out: &mut setup_log() }.upgrade_schema(&self.settings).await
    }

    async fn prepare_ordinary(
        &mut self,
        session: &SqlSession,
        kafka_cluster: Option<&str>,
        telemetry: &Telemetry,
    ) -> Fallible {
        // The relay's own inspection reports a failure in more detail.
        let _ = self.note_missing_tables(session).await;
        let is_unstarted = !self.has_streamed && self.is_unstarted(session).await;
        if is_unstarted {
            refuse_if(intended_slot(session, &self.settings, kafka_cluster).await.unwrap_or_default())?;
        }
        let has_first_rows = self.has_first_rows(session).await?;
        let may_create_slot = self.sets_up && is_unstarted;
        if !has_first_rows && !may_create_slot {
            return if self.sets_up { self.set_up(session).await } else { Ok(()) };
        }
        // A second setup would take a slot that is still being created for one that already receives rows.
        if !new_tables::try_lock(session, &self.settings).await? {
            let reason = "another relay is creating the slot or publishing the first rows";
            return Err(Failure::new(FailureKind::Temporary, reason, ""));
        }
        let result = if has_first_rows {
            self.publish_first_rows(session, kafka_cluster, telemetry).await
        } else {
            self.set_up(session).await
        };
        let unlocked = new_tables::unlock(session, &self.settings).await;
        result?;
        Ok(unlocked?)
    }

    async fn is_unstarted(&self, session: &SqlSession) -> bool {
        unstarted_slots(session, &Outbox::declared(&self.settings)).await.is_ok_and(|slots| !slots.is_empty())
    }

    /// Returns whether rows from before the slot may have to be published.
    async fn has_first_rows(&self, session: &SqlSession) -> Fallible<bool> {
        if self.without_tables.is_some() {
            return Ok(true);
        }
        Ok(!self.has_streamed && !new_tables::of_outbox(session, &self.settings).await?.is_empty())
    }

    async fn publish_first_rows(
        &mut self,
        session: &SqlSession,
        kafka_cluster: Option<&str>,
        telemetry: &Telemetry,
    ) -> Fallible {
        if self.sets_up {
            self.set_up(session).await?;
        }
        let outbox = &definition::apply(session, &self.settings).await?;
        // The notes apply to all shards, so one process publishes for all of them.
        let shards = shards::of(session, &outbox.with_all_shards()).await?;
        for shard in &shards {
            // The relay's own inspection must not find a table or a slot that has appeared since this one.
            let database = inspect(session, shard).await?;
            database.require_table(outbox)?;
            if let ResumeVerdict::NotSetUp(why) = database.verdict(shard, None) {
                return refuse(why.reason, why.remedy);
            }
            if database.checkpoint.is_none() {
                self.set_up(session).await?;
            }
        }
        let tables = catalog::inspect_tables(session, session.server_version(), outbox.tables()).await?;
        if let Some(moment) = self.without_tables {
            note_new_tables(session, outbox, &tables, moment).await?;
        }
        // Nothing is published while the rows of another table need a decision.
        match self.first_start.check(session, outbox, kafka_cluster).await? {
            FirstStart::Stream | FirstStart::PublishFirstRows => {}
            FirstStart::Retry(why) => return Err(Failure::diagnosed(FailureKind::Temporary, why)),
            FirstStart::Refuse(why) => return refuse(why.reason, why.remedy),
        }
        let noted = new_tables::of_outbox(session, &self.settings).await?;
        if !noted.is_empty() {
            for shard in &shards {
                publish_noted(session, shard, &noted, telemetry).await?;
            }
        }
        self.without_tables = None;
        Ok(new_tables::forget_outbox(session, &self.settings).await?)
    }

    /// Remembers if a relay that has never streamed has no table. With `--setup`, that knowledge outlasts the process.
    async fn note_missing_tables(&mut self, session: &SqlSession) -> Fallible {
        let checkpoint = checkpoint::read(session, &self.settings.postgres.slot).await;
        let has_streamed = matches!(checkpoint, Ok(Some(checkpoint)) if !checkpoint.is_unused());
        if has_streamed && !self.has_streamed {
            // A table that a later migration has created was published from its first row on.
            new_tables::forget_outbox(session, &self.settings).await?;
        }
        self.has_streamed = has_streamed;
        if self.settings.is_development || has_streamed {
            self.without_tables = None;
            return Ok(());
        }
        let watches = Watches::read(session, &self.settings).await?;
        self.without_tables = self.without_tables.or(watches.without_tables());
        if watches.last_run.is_some() {
            return Ok(());
        }
        let outbox = &definition::apply(session, &self.settings).await?;
        let database = inspect(session, outbox).await?;
        if database.table().is_some() || shard_layout::read(session, &outbox.postgres.slot).await?.is_divided() {
            return Ok(());
        }
        self.without_tables = Some(watches.now);
        let is_stored = watches.without_tables().is_some_and(|stored| watches.now.time - stored.time < 3600);
        if self.is_brief || is_stored {
            return Ok(());
        }
        if self.sets_up && matches!(database.lookup, TableLookup::Missing { .. }) {
            create_schema(session, outbox, &database).await?;
        }
        Ok(watches.store_without_tables(session, outbox, watches.now).await?)
    }

    async fn set_up(&mut self, client: &SqlSession) -> Fallible {
        let args = &SetupArgs { at_start: true, ..SetupArgs::default() };
        let result = Setup { client, args, out: &mut setup_log() }.run(&self.settings).await;
        // The relay's own startup checks report these problems in more detail.
        let is_reported =
            |error: &Failure| error.kind() == FailureKind::Decision || error.cause::<SlotInUseError>().is_some();
        result.or_else(|error| if is_reported(&error) { Ok(()) } else { Err(error) })?;
        self.sets_up = false;
        Ok(())
    }

    async fn follow_reset(
        &mut self,
        session: &SqlSession,
        kafka_cluster: Option<&str>,
        telemetry: &Telemetry,
    ) -> Fallible {
        let outbox = &definition::apply(session, &self.settings).await?;
        let mut database = inspect(session, outbox).await?;
        database.require_table(outbox)?;
        require_free(database.slot.as_ref())?;
        if let ResumeVerdict::Refused(why) = database.verdict(outbox, None) {
            return refuse(why.reason, why.remedy);
        }
        database.infer_checkpoint(session, outbox, true).await?;
        let verdict = database.verdict(outbox, kafka_cluster);
        // A test cleaner has emptied walpost's tables. The slot still sends every row, so none is read from the table.
        let lacks_only_checkpoint = matches!(verdict, ResumeVerdict::FirstUse { .. }) && database.schema.is_set_up();
        if lacks_only_checkpoint && development::is_emptied(session).await? {
            return create_schema(session, outbox, &database).await;
        }
        let continues = match verdict {
            ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. } => true,
            // The first rows were interrupted.
            ResumeVerdict::Recovering(_) => {
                database.has_intact_slot() && database.checkpoint.as_ref().is_some_and(|it| it.is_unused())
            }
            _ => false,
        };
        if !continues {
            if let Some(why) = database.publication.as_ref().and_then(|publication| publication.unusable()) {
                return refuse(why.reason, why.remedy);
            }
            // A slot that lacks only its checkpoint is adopted, because it can hold the only copy of an event.
            if database.slot.is_some() && !matches!(verdict, ResumeVerdict::FirstUse { .. }) {
                tracing::info!("the database has been reset, so walpost discards its slot and its parked messages");
                slot::drop(session, &outbox.postgres.slot).await?;
            }
            if database.schema.is_set_up() {
                development::forget(session, &outbox.postgres.slot).await?;
            }
            self.sets_up = true;
        }
        if self.sets_up {
            self.set_up(session).await?;
        }
        development::note(session, outbox).await?;
        let outbox = &definition::apply(session, &self.settings).await?;
        let tables = catalog::inspect_tables(session, session.server_version(), outbox.tables()).await?;
        first_rows::publish(session, outbox, &tables, RowRange::Unmarked, telemetry).await
    }
}

/// Returns a diagnosis if the settings probably mean an outbox that exists under another slot name.
async fn intended_slot(
    session: &SqlSession,
    settings: &Settings,
    kafka_cluster: Option<&str>,
) -> Result<Option<Diagnosis>, QueryError> {
    let others = OtherOutboxes::read(session, settings).await?;
    let unnamed = others.unnamed_slot(session, Intent::Create).await?;
    Ok(unnamed.or(others.renamed_slot(session, kafka_cluster).await?))
}

/// Publishes the first rows of the `noted` tables for one slot.
async fn publish_noted(session: &SqlSession, outbox: &Outbox, noted: &[NewTable], telemetry: &Telemetry) -> Fallible {
    let tables = &catalog::inspect_tables(session, session.server_version(), outbox.tables()).await?;
    let are_all_noted = tables.iter().all(|table| noted.iter().any(|new| new.oid == table.facts.oid));
    let database = inspect(session, outbox).await?;
    let is_unused = database.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_unused());
    // Replacing the slot would lose the rows that it has missed of the other tables.
    if is_unused && !are_all_noted && !database.has_intact_slot() {
        return refuse(
            "the rows that preceded the slot are unpublished, and the slot or the publication has changed since the setup",
            "to publish the unmarked rows of all tables, run `walpost backfill --where-unpublished`; to start without \
             them, run `walpost setup --accept-gap`",
        );
    }
    first_rows::publish(session, outbox, tables, RowRange::None, telemetry).await
}

/// Notes the tables that have appeared since `moment`, unless older rows were loaded into them.
async fn note_new_tables(session: &SqlSession, outbox: &Outbox, tables: &[InspectedTable], moment: Moment) -> Fallible {
    if unstarted_slots(session, outbox).await?.is_empty() {
        return Ok(());
    }
    let watches = Watches::read(session, outbox).await?;
    let noted = new_tables::of_outbox(session, outbox).await?;
    for InspectedTable { table, facts, .. } in tables {
        if noted.iter().any(|new| new.oid == facts.oid) || !watches.is_new(session, facts, moment).await? {
            continue;
        }
        let conditions = RowRange::Since(moment.time).conditions(table, facts, &columns::mapping(table, facts)?);
        let (has_recent_rows, has_loaded_rows) = conditions.has_rows(session, facts).await?;
        if has_recent_rows && !has_loaded_rows {
            new_tables::note(session, outbox, facts).await?;
        }
    }
    Ok(())
}

/// Creates the schema `walpost`, unless the setup would first have to warn about its effect on a logical replica.
async fn create_schema(session: &SqlSession, settings: &Settings, database: &Inspection) -> Fallible {
    let plan = setup_plan::plan(&DesiredState::new(settings, &database.table_name), &database.present());
    let Some(step) = plan.steps.iter().find(|step| step.kind == SetupObjectKind::Schema && !step.done) else {
        return Ok(());
    };
    if !LogicalReplicas::read(session, settings).await?.may_exist() {
        steps::run(session, step, None).await?;
    }
    Ok(())
}

async fn require_development_database(session: &SqlSession, settings: &Settings) -> Result<(), StartBlocked> {
    let because = match development::ordinary_slot(session).await? {
        Some(slot) => format!("an ordinary relay has served it through slot {slot}"),
        None if shard_layout::read(session, &settings.postgres.slot).await?.is_divided() => {
            "its outbox is sharded".to_owned()
        }
        None => return Ok(()),
    };
    Err(StartBlocked::Refused(Diagnosis::new(
        format!("--dev refuses this database, because {because}, and development mode discards unpublished events"),
        "omit --dev, or, if this really is a development database, run `walpost teardown` first",
    )))
}

fn blocked(error: Failure, slot: &str) -> StartBlocked {
    let holder = error.cause().map(|it: &RelayLacksTableError| &it.holder);
    if let Some(holder) = holder.or(error.cause().map(|it: &SlotInUseError| &it.holder)) {
        return slot_in_use(slot, holder);
    }
    if let Some(QueryError::UnusableSchema { diagnosis, is_denied }) = error.cause() {
        return StartBlocked::by_schema(diagnosis.clone(), *is_denied);
    }
    match error.kind() {
        _ if matches!(error.cause(), Some(QueryError::TooManyTables)) => StartBlocked::Refused(error.diagnosis),
        FailureKind::Temporary => {
            let remedy = "walpost retries automatically, so no action is needed unless the error persists";
            StartBlocked::Transient(ErrorKind::Other, Diagnosis::new(error.to_string(), remedy))
        }
        _ if error.diagnosis.remedy.is_empty() => {
            StartBlocked::Misconfigured(error.with_remedy("see `walpost doctor`").diagnosis)
        }
        _ => StartBlocked::Misconfigured(error.diagnosis),
    }
}

/// Returns a writer that logs each line as soon as it is complete, so that a step is visible while it waits.
fn setup_log() -> impl Write {
    LineEditor::new(io::sink(), |line: &str| {
        if !line.trim().is_empty() {
            tracing::info!("setup: {}", line.trim_end());
        }
        String::new()
    })
}

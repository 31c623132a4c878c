//! Runs a recovery inside a relay. This module collects the facts, and [`super::auto_recovery`] decides.
//!
//! The lock is taken only after all conditions have held once, so that a waiting relay never obstructs an operator's
//! command. The conditions are then checked again under the lock.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::execute::Recovered;
use super::plan::RecoveryPlan;
use super::selection::changing_columns;
use super::{RECOVER, Recovery, RecoveryKind, Work, try_again};
use crate::config::{AutoRecover, Outbox};
use crate::database::catalog::history::{ResumeVerdict, timelines};
use crate::database::catalog::{Inspection, columns};
use crate::database::rows::selection;
use crate::database::slot_admin::{inspect, require_primary};
use crate::database::state::checkpoint::HoldingCommand;
use crate::database::state::recovery_note::{RecoveryCause, RecoveryNote};
use crate::database::state::{definition, notes, owner};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::evidence::outbox::find_table;
use crate::features::recovery::auto_recovery::{self, RecoveryRefusal, Surroundings};
use crate::features::republish::PublishError;
use crate::kafka::KafkaSink;
use crate::parking;
use crate::parking::messages::ChangeCounts;
use crate::postgres::{Client, Connector, query};
use crate::status::{ConnectionStatus, State, Target, Telemetry};
use crate::units::counted;

const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);
/// The checks may read a whole table, so a refusal stands for twenty times their duration, within these bounds.
const REFUSAL_LASTS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(3600));
/// The pause after a temporary failure doubles from the first value to the second.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));

/// While parking is full, the topics for which its messages wait are tried at this interval, or less often if that is slow.
pub(super) const TOPICS_TRIED_EVERY: Duration = Duration::from_secs(5);

/// The result of an attempt to recover.
#[derive(Clone, Debug)]
pub(crate) enum RecoveryOutcome {
    Recovered,
    /// Another process is at work or the attempt has failed, for this reason, and the relay should look again soon.
    Pending(String),
    /// The recovery needs no command, but cannot continue while this problem lasts.
    Waiting(Diagnosis),
    /// An operator must decide, for this reason. Without a remedy of its own, that of the state applies.
    Refused(Diagnosis),
    /// The problem is not one from which a relay recovers.
    NotApplicable,
}

/// The attempts of one relay.
#[derive(Default)]
pub(crate) struct AutomaticRecovery {
    last_failure: Option<FailedAttempt>,
    /// Whether the stored number of attempts includes a temporary failure of this process.
    owes_reset: bool,
}

/// The outcome of an attempt, which stands until its pause has passed or the checkpoint has another epoch.
struct FailedAttempt {
    outcome: RecoveryOutcome,
    epoch: i64,
    at: Instant,
    pause: Duration,
    /// If parking was full, another attempt would only publish duplicates until these counts change.
    parked_changes: Option<ChangeCounts>,
}

impl FailedAttempt {
    /// Returns whether another attempt would end in the same way.
    async fn stands(&mut self, recovery: &Recovery<'_>) -> Fallible<bool> {
        let is_pausing = self.at.elapsed() < self.pause;
        let Some(counts) = self.parked_changes else { return Ok(is_pausing) };
        if parking::messages::changes(&recovery.control).await? != Some(counts) {
            return Ok(false);
        }
        if is_pausing {
            return Ok(true);
        }
        // No relay streams, so nobody else publishes the messages that wait for a topic.
        let began = Instant::now();
        let has_space = recovery.make_space_to_park().await;
        self.at = Instant::now();
        self.pause = TOPICS_TRIED_EVERY.max(began.elapsed() * 2);
        Ok(!has_space?)
    }
}

pub(super) fn is_parking_full(error: &Failure) -> bool {
    matches!(error.cause(), Some(PublishError::ParkingFull(_)))
}

fn outcome_of(error: &Failure) -> RecoveryOutcome {
    if error.kind().is_retryable() {
        RecoveryOutcome::Pending(format!("this relay will try again: {}", error.diagnosis.reason))
    } else if is_parking_full(error) {
        RecoveryOutcome::Waiting(error.diagnosis.clone())
    } else if error.cause() == Some(&RecoveryRefusal::NoKafka) {
        let remedy = "restore the connection to Kafka; walpost then recovers by itself, so do not change the slot";
        RecoveryOutcome::Waiting(Diagnosis::new("Kafka is unreachable", remedy))
    } else {
        RecoveryOutcome::Refused(error.diagnosis.clone())
    }
}

impl From<RecoveryRefusal> for Failure {
    fn from(refusal: RecoveryRefusal) -> Failure {
        Failure::caused_by(FailureKind::Decision, refusal)
    }
}

/// Tries once to close the gap of each table. Returns whether one was closed, and otherwise fails if one is open.
pub(crate) async fn close_gaps(outbox: &Outbox, telemetry: &Telemetry) -> Fallible<bool> {
    let recovery = Recovery::connect(outbox, RecoveryKind::Automatic(telemetry)).await?;
    let closed = Box::pin(recovery.close_gaps()).await?;
    if closed.tables.is_empty() { closed.failure.map_or(Ok(false), Err) } else { Ok(true) }
}

impl AutomaticRecovery {
    /// Recovers the slot of `outbox`, if `auto_recover` allows that. The future may be dropped at any time.
    pub(crate) async fn recover(&mut self, outbox: &Outbox, telemetry: &Telemetry) -> RecoveryOutcome {
        // The future is large, and each caller would otherwise hold a copy of it on the stack.
        Box::pin(self.attempt(outbox, telemetry)).await.unwrap_or_else(|error| outcome_of(&error))
    }

    /// Resets the stored number of attempts after a temporary failure, which must never need an operator.
    async fn reset_attempts(&mut self, client: &Client, slot: &str) -> Fallible {
        if self.owes_reset {
            let reset = query::checkpoint(client, "write");
            query::within(reset.execute(statement!(notes, forget_attempts), &[&slot])).await?;
            self.owes_reset = false;
        }
        Ok(())
    }

    async fn attempt(&mut self, outbox: &Outbox, telemetry: &Telemetry) -> Fallible<RecoveryOutcome> {
        if outbox.auto_recover == AutoRecover::Never {
            return Ok(RecoveryOutcome::NotApplicable);
        }
        let slot = &outbox.postgres.slot;
        let mut recovery = Recovery::connect(outbox, RecoveryKind::Automatic(telemetry)).await?;
        let Recovery { connector, control, .. } = &recovery;
        let database = inspect(control, outbox).await?;
        require_primary(&database)?;
        let Some(checkpoint) = &database.checkpoint else { return Ok(RecoveryOutcome::NotApplicable) };
        let is_in_progress = selection::is_under_way(Some(checkpoint));
        if is_in_progress && let Ok(Some(holder)) = selection::lock_holder(control, slot).await {
            return Ok(RecoveryOutcome::Pending(format!("slot {slot} is being recovered by {holder}")));
        }
        self.reset_attempts(control, slot).await?;
        let Some((cause, _)) = find_cause(control, connector, outbox, &database).await? else {
            // Another process may have repaired the slot since the relay looked at it.
            let is_repaired =
                matches!(database.verdict(outbox, None), ResumeVerdict::Resume { .. }) && !checkpoint.is_unused();
            let pending = || RecoveryOutcome::Pending(format!("another process has recovered slot {slot}"));
            return Ok(if is_repaired { pending() } else { RecoveryOutcome::NotApplicable });
        };
        if let Some(holder) = database.slot_holder().filter(|_| !is_in_progress) {
            return Ok(RecoveryOutcome::Pending(format!("slot {slot} needs a recovery, but is held by {holder}")));
        }
        self.last_failure.take_if(|failure| failure.epoch != checkpoint.epoch);
        if let Some(failure) = &mut self.last_failure
            && failure.stands(&recovery).await?
        {
            return Ok(failure.outcome.clone());
        }
        let parked_changes = parking::messages::changes(control).await?;

        let mut sink = recovery.start_sink().await?;
        let has_kafka = recovery.identify_cluster(&mut sink, KAFKA_TIMEOUT).await.is_ok();
        let began = Instant::now();
        match recovery.run_for_relay(&database, &mut sink, has_kafka).await {
            Ok(Work::Nothing { .. }) => {}
            Ok(Work::Rows(recovered)) => {
                let rows = recovered.tally.rows;
                let action = if recovered.plan.drains_slot() { "recovered" } else { "replaced" };
                telemetry.recovered(cause.as_str(), rows);
                tracing::warn!(
                    cause = cause.as_str(),
                    rows,
                    "walpost has {action} slot {slot}, and has published {} from the table, which may include duplicates",
                    counted(rows, "row")
                );
                if outbox.auto_recover == AutoRecover::Always
                    && let Some(warning) = recovered.plan.unknown_order()
                {
                    tracing::warn!("{warning}");
                }
            }
            Err(error) if !has_kafka => return Err(error),
            Err(error) => {
                let parked_changes = if is_parking_full(&error) { parked_changes } else { None };
                let pause = if parked_changes.is_some() {
                    TOPICS_TRIED_EVERY
                } else if error.kind().is_retryable() {
                    self.last_failure.as_ref().map_or(RETRY_AFTER.0, |last| (last.pause * 2).min(RETRY_AFTER.1))
                } else {
                    (began.elapsed() * 20).clamp(REFUSAL_LASTS.0, REFUSAL_LASTS.1)
                };
                let outcome = outcome_of(&error);
                self.last_failure =
                    Some(FailedAttempt { outcome, epoch: checkpoint.epoch, at: Instant::now(), pause, parked_changes });
                // A permanent error must keep counting, because each attempt may publish the same rows again.
                self.owes_reset = error.kind().is_retryable() || is_parking_full(&error);
                // If the connection is lost, the next attempt does this.
                let _ = self.reset_attempts(&recovery.control, slot).await;
                return Err(error);
            }
        }
        Ok(RecoveryOutcome::Recovered)
    }
}

async fn find_cause(
    client: &Client,
    connector: &Connector,
    outbox: &Outbox,
    database: &Inspection,
) -> Fallible<Option<(RecoveryCause, RecoveryNote)>> {
    let note: Option<RecoveryNote> = notes::read(client, &outbox.postgres.slot, RecoveryNote::KEY).await?;
    let resume_facts = database.slot_history(outbox, None);
    match auto_recovery::cause(&resume_facts, outbox.auto_recover, note.as_ref(), &connector.hosts()?) {
        // The owner has changed since the relay looked, and its next attempt to start accepts that.
        Err(RecoveryRefusal::OtherOutbox) if owner::has_changed(client, outbox).await? => {
            try_again("the publication has a new owner")
        }
        cause => Ok(cause?.zip(note)),
    }
}

/// Returns the reason to doubt that a recovery would find every unpublished event in the tables.
async fn missing_rows(client: &Client, outbox: &Outbox) -> Fallible<Option<String>> {
    if let Some(reason) = events_without_rows(outbox) {
        return Ok(Some(reason));
    }
    for table in &outbox.tables() {
        if let Some(reason) = LastRowWatch::new(table, &find_table(client, table).await?).missing_rows(client).await? {
            return Ok(Some(reason));
        }
    }
    Ok(None)
}

fn events_without_rows(outbox: &Outbox) -> Option<String> {
    outbox.messages.prefix.as_ref().map(|_| "logical messages (messages.prefix) are in no table".to_owned())
}

/// Returns why a relay with these settings would not recover by itself if a failover lost its slot now.
pub(crate) async fn obstacle(client: &Client, outbox: &Outbox) -> Fallible<Option<String>> {
    if outbox.auto_recover == AutoRecover::Never {
        return Ok(Some(RecoveryRefusal::Disabled.to_string()));
    }
    for table in outbox.tables().iter().filter(|table| !table.own.row_filter.is_empty()) {
        let facts = &find_table(client, table).await?;
        let changing = changing_columns(&table.own.row_filter, table, facts, &columns::mapping(table, facts)?);
        if let Some(column) = changing.first() {
            let name = facts.sql();
            return Ok(Some(format!(
                "rows of {name} that the row filter excludes may have matched it before an UPDATE of {column}"
            )));
        }
    }
    let note: Option<RecoveryNote> = notes::read(client, &outbox.postgres.slot, RecoveryNote::KEY).await?;
    match note {
        None if outbox.messages.prefix.is_none() => Ok(None),
        _ => missing_rows(client, outbox).await,
    }
}

impl Recovery<'_> {
    /// Checks the conditions that are expensive to check, and recovers unless another process has already done so.
    async fn run_for_relay(
        &self,
        database: &Inspection,
        sink: &mut KafkaSink,
        has_kafka: bool,
    ) -> Fallible<Work<Recovered>> {
        let old = database.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.timeline);
        let ends = timelines::since(&self.connector, old, database.identity.timeline.unwrap_or(old)).await?;
        let is_restored = ends.iter().any(|end| end.is_restore);
        let was_requested = self.was_requested(database).await?;
        let missing_rows = events_without_rows(self.outbox).filter(|_| !was_requested);
        Surroundings { is_restored, missing_rows, has_kafka }.check()?;
        if definition::topic_refusal(&self.control, &self.outbox.reference_table(), database.table()).await?.is_some() {
            return Err(Failure::new(
                FailureKind::Decision,
                "the check of an existing topic has stopped the relay",
                "",
            ));
        }
        if self.limits_lock_waits() {
            query::to(&self.control, "set", "lock_timeout").batch("SET lock_timeout = '2s'").await?;
        }
        if let Work::Rows(plan) = self.plan().await? {
            let progress = self.stored_progress(&plan.database).await?;
            self.screen(&plan, &self.tables_left(&plan, progress.as_ref())).await?;
        }
        self.execute(sink).await
    }

    /// Returns whether the recovery is due to [`request_recovery`](crate::database::state::checkpoint::request_recovery), and the
    /// slot still has the events that are in no table.
    pub(super) async fn was_requested(&self, database: &Inspection) -> Fallible<bool> {
        let note: Option<RecoveryNote> =
            notes::read(&self.control, &self.outbox.postgres.slot, RecoveryNote::KEY).await?;
        let cause = note.and_then(|note| note.attempts).map(|(cause, _)| cause);
        Ok(cause == Some(RecoveryCause::PublicationChanged) && database.has_readable_slot())
    }

    /// Checks the conditions under the lock, and counts the attempt. This does nothing for an operator's command.
    pub(super) async fn begin_attempt(&self, plan: &RecoveryPlan) -> Fallible {
        let Some(telemetry) = self.kind.relay() else { return Ok(()) };
        let Some((cause, note)) = find_cause(&self.control, &self.connector, self.outbox, &plan.database).await? else {
            return Err(Failure::new(FailureKind::Temporary, format!("`{RECOVER}` has begun a recovery"), ""));
        };
        let note = note.with_attempt(cause);
        notes::write(&self.control, &self.outbox.postgres.slot, RecoveryNote::KEY, &note).await?;
        telemetry.connected(Target::Postgres, ConnectionStatus::connected());
        self.show_progress(plan, plan.tables().count());
        Ok(())
    }

    /// Shows in a relay's status how many tables are left.
    pub(super) fn show_progress(&self, plan: &RecoveryPlan, tables_left: usize) {
        let Some(telemetry) = self.kind.relay() else { return };
        let source = match plan.tables().count() {
            1 => "the table".to_owned(),
            tables => format!("the tables ({} of {tables} are complete)", tables - tables_left),
        };
        let remedy = format!("no action is needed, because walpost is publishing those rows from {source}");
        telemetry.set_state(State::Recovering, plan.reason.clone(), remedy);
    }

    /// Fails an automatic recovery as soon as a migration waits for the session `reader`, because the application's
    /// writes queue up behind that migration.
    pub(super) async fn yield_to_migrations(&self, reader: Option<i32>) -> Fallible<Infallible> {
        let Some(pid) = self.kind.relay().and(reader) else { return std::future::pending().await };
        let locks = query::read(&self.control, "pg_locks");
        loop {
            match locks.first::<bool>(statement!(recovery, end_if_blocking), &[&pid]).await {
                Ok(Some(_)) => break,
                Ok(None) => {}
                // The publisher shares the session, and is about to roll back a transaction that has failed.
                Err(error) if error.sqlstate() == Some("25P02") => {}
                Err(error) => return Err(error.into()),
            }
            sleep(Duration::from_millis(250)).await;
        }
        Err(Failure::new(FailureKind::Temporary, "another session needed an exclusive lock on the table", ""))
    }

    /// Lets an operator's command wait for a relay's recovery, so that a scheduled `walpost recover` does not fail.
    pub(super) async fn wait_for_relay(&self) {
        let slot = &self.outbox.postgres.slot;
        let mut is_logged = false;
        while self.kind.relay().is_none()
            && let Ok(Some(holder)) = selection::lock_holder(&self.control, slot).await
            && holder.application.as_deref() == Some(HoldingCommand::Run.as_str())
        {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!("waiting for the relay that is recovering slot {slot} ({holder})");
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
}

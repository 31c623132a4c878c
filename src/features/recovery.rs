//! Publishes rows from the outbox tables when the slot cannot send them, and lets the stream continue without a hole.
//! It passes them to `republish`, between two sessions or for a command. This module returns values
//! and logs. It never prints, prompts or chooses an exit code.
//!
//! A `RecoveryKind` says who has asked. `decision` and `selection` have the rules, without I/O. `plan`, `rows`,
//! `former_tables` and `rewritten_history` collect their facts. `execute` changes the checkpoint and publishes, with
//! the slot from `new_slot` and the stored `progress`. A relay enters through `automatic` if its slot is lost, and
//! through `first_rows` if it has started before its tables existed.
//!
//! `old_slot` first publishes the events that only a readable slot has, which `deleted_rows` finds, unless `merge` puts
//! them among their table's rows. `delayed_rows` tells cancelled events from those. A table that cannot be read gets a gap
//! from `obstacles`, which `table_gaps` closes while the relay streams.
//!
//! # Backfills
//!
//! A backfill publishes the rows that a polling relay has left. Before the relay's first start, it replaces the slot as
//! a recovery does. A *late* backfill runs after that start, and changes neither the slot nor the checkpoint. It skips
//! every row that is marked, has evidence of publication, or whose message was given up.
//!
//! A late backfill is possible only while the slot has an entry in `walpost.backlogs`, which is written when walpost
//! creates or adopts the slot. Shards have none. A backfill, a takeover or a recovery of all rows deletes the entry.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::config::{Outbox, Settings};
use crate::connect;
use crate::database::rows::reader::TableReader;
use crate::database::slot_admin::{FIRST_PROGRESS, NEXT_PROGRESS};
use crate::database::state::checkpoint::HoldingCommand;
use crate::database::state::definition::{self, DefinitionWriter};
use crate::database::state::topics;
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::continuity::{self, TopicGate};
use crate::features::republish::table_publisher::{RowCounts, TablePublisher};
use crate::kafka::KafkaSink;
use crate::message::router::TableReadingCommand;
use crate::parking::messages::ParkedStore;
use crate::postgres::{ConnectError, Connector, SqlSession};
use crate::status::Telemetry;

pub(crate) mod automatic;
mod decision;
mod delayed_rows;
mod deleted_rows;
mod due_rows;
mod rewritten_history;
mod execute;
pub(crate) mod first_rows;
mod former_tables;
mod kind;
mod merge;
mod new_slot;
mod obstacles;
mod old_slot;
mod plan;
mod progress;
mod replaced;
mod rows;
mod selection;
mod table_gaps;
mod unknown_order;
pub mod auto_recovery;
pub(crate) mod new_tables;
pub(crate) mod pre_slot_rows;

pub(crate) use decision::{SlotHandling, Work};
pub(crate) use kind::{FilteredRowsPolicy, OperatorChoices, RecoveryKind};
pub(crate) use plan::RecoveryPlan;
pub(crate) use replaced::WaitingTables;
pub(crate) use rows::TableRowSelection;

/// The name of the connection that reads the tables, in `pg_stat_activity`.
const RECOVER: &str = HoldingCommand::Recover.as_str();
/// The time to wait for the slot to be released. A killed recovery releases it within seconds, as does a relay whose
/// slot needs recovery.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// The recovery or backfill of one slot.
pub(crate) struct Recovery<'a> {
    pub outbox: &'a Outbox,
    kind: RecoveryKind<'a>,
    /// The status of the relay in which this runs.
    telemetry: Option<&'a Telemetry>,
    connector: Connector,
    /// The session that holds the lock, and that writes the checkpoint and the parked messages.
    control: SqlSession,
    /// The session of `rewritten_history`, with its process id.
    searcher: OnceCell<(SqlSession, i32)>,
    cluster_id: Option<String>,
    is_unfinished: Cell<bool>,
    /// Whether a table with an obstacle can get a gap, so that the others need not wait for it.
    can_leave_gaps: bool,
    obstacles: RefCell<obstacles::Obstacles>,
}

impl Recovery<'_> {
    /// Starts the sink for a recovery. Read-back is disabled, because a row from the table has no token to look for.
    pub(crate) async fn start_sink(&self) -> Fallible<KafkaSink> {
        topics::start_sink(&self.control, Arc::new(Settings { read_back: false, ..Settings::clone(self.outbox) })).await
    }
}

impl<'a> Recovery<'a> {
    pub(crate) async fn connect(outbox: &'a Outbox, kind: RecoveryKind<'a>) -> Fallible<Recovery<'a>> {
        let (connector, control) = connect::postgres(outbox, kind.application_name()).await?;
        let can_leave_gaps = outbox.kind().tables_can_change() && !kind.reads_all_rows();
        Ok(Recovery {
            outbox,
            kind,
            telemetry: kind.relay(),
            connector,
            control,
            searcher: OnceCell::new(),
            cluster_id: None,
            is_unfinished: Cell::new(false),
            can_leave_gaps,
            obstacles: RefCell::default(),
        })
    }

    /// Waits for Kafka. From then on, a checkpoint that belongs to another cluster is refused.
    pub(crate) async fn identify_cluster(&mut self, sink: &mut KafkaSink, within: Duration) -> Fallible {
        self.cluster_id = Some(connect::kafka_cluster_id(sink, within).await?).filter(|id| !id.is_empty());
        Ok(())
    }

    /// Returns whether an error or a cancellation has left the checkpoint in the state `recovering`.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.is_unfinished.get()
    }

    /// Fails if these would be walpost's first records, and the existing topics partition their keys differently.
    pub(crate) async fn check_topics(&self, plan: &RecoveryPlan) -> Fallible {
        if self.is_first_backfill(plan) {
            continuity::require_same_partitions(&self.control, self.outbox).await
        } else {
            Ok(())
        }
    }

    /// Stores the settings of a backfill, so that a relay with other ones can warn.
    pub(crate) async fn store_settings(&self) {
        if let Err(error) = definition::store_settings(&self.control, self.outbox, DefinitionWriter::Backfill).await {
            tracing::warn!("the relay will not notice if its settings differ from these: {}", error.text());
        }
    }

    /// Counts the rows of a plan without publishing them. No transaction stays open afterwards.
    pub(crate) async fn count(&self, plan: &RecoveryPlan) -> Fallible<RowCounts> {
        let (mut publisher, mut reader) = self.open(plan, None).await?;
        let progress = self.stored_progress(&plan.database).await?;
        self.screen(plan, &self.tables_left(plan, progress.as_ref())).await?;
        for rows in self.tables_left(plan, progress.as_ref()) {
            rows.begin(&mut reader, false).await?;
            let mut source = rows.open(&mut publisher, &mut reader, None).await?;
            publisher.count(&mut source, &mut reader).await.map_err(replication_failed)?;
            reader.release().await.map_err(replication_failed)?;
        }
        reader.end().await.map_err(replication_failed)?;
        Ok(publisher.tally)
    }

    /// Returns a publisher that has loaded the parked messages, and a reader. For `requeue`, see
    /// [`TablePublisher::load_parked`].
    async fn open(&self, plan: &RecoveryPlan, requeue: Option<&Outbox>) -> Fallible<(TablePublisher<'_>, TableReader)> {
        let mut publisher = TablePublisher::new(if self.kind.is_backfill() {
            TableReadingCommand::Backfill
        } else {
            TableReadingCommand::Recover
        });
        publisher.telemetry = self.telemetry;
        publisher.defers_topics = self.kind.defers_topics();
        // The initial check of the topics covered only some of the rows.
        publisher.topic_gate =
            self.is_first_backfill(plan).then(|| TopicGate::shared(self.outbox.settings(), None, false));
        publisher.load_parked(&self.control, self.parked_store(plan), requeue).await?;
        let reader = TableReader::connect(&self.connector, RECOVER).await.map_err(replication_failed)?;
        Ok((publisher, reader))
    }

    fn parked_store(&self, plan: &RecoveryPlan) -> ParkedStore {
        ParkedStore {
            slot: self.outbox.postgres.slot.clone(),
            system_identifier: plan.database.identity.system_identifier.clone(),
            epoch: plan.checkpoint.epoch,
            holder: None,
        }
    }

    /// Returns the tables that this attempt has yet to read.
    fn tables_left<'p>(
        &self,
        plan: &'p RecoveryPlan,
        progress: Option<&progress::Progress>,
    ) -> Vec<&'p rows::TableRowSelection> {
        let is_done = |table| progress.is_some_and(|progress| progress.is_done(table));
        plan.tables().filter(|rows| !is_done(&rows.facts) && !self.has_obstacle(&rows.facts)).collect()
    }

    fn is_first_backfill(&self, plan: &RecoveryPlan) -> bool {
        self.kind.is_backfill() && plan.checkpoint.is_unused()
    }
}

fn replication_failed(error: ConnectError) -> Failure {
    let kind = FailureKind::of_reconnection(&error);
    Failure::from(error).with_kind(kind).context("the replication connection failed")
}

fn try_again<T>(reason: impl Into<String>) -> Fallible<T> {
    Err(Failure::new(FailureKind::Temporary, reason, "run this command again"))
}

/// Runs a statement and logs while it is waiting, because Postgres does not report a wait for a lock.
async fn log_lock_wait<T>(object: &str, statement: impl Future<Output = T>) -> T {
    let mut statement = std::pin::pin!(statement);
    let mut pause = FIRST_PROGRESS;
    loop {
        match timeout(pause, &mut statement).await {
            Ok(result) => return result,
            Err(_) => tracing::info!("waiting for a lock on {object}"),
        }
        pause = NEXT_PROGRESS;
    }
}

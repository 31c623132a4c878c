//! Signs on to the checkpoint after the slot has been acquired, and assembles the session.

use std::sync::Arc;

use tokio::time::Instant;

use super::blocked::{RETRIES, transient};
use super::queues::SlowStart;
use super::{SessionStarter, StartBlocked, StartPlan};
use crate::config::TableState;
use crate::database::catalog::{self, Inspection, TableFacts, synchronous};
use crate::database::state::checkpoint::{self, CheckpointWriter};
use crate::database::state::owner;
use crate::database::state::receipts::ReceiptStore;
use crate::database::state::table_list::{self, Watches};
use crate::features::joining::joiner::Joiner;
use crate::features::phantoms::TopicNoteWriter;
use crate::features::predecessor::debezium::connector_watch::ConnectorWatch;
use crate::features::scheduled::DueEvents;
use crate::features::scheduled::scheduler::Scheduler;
use crate::features::used_topics::TopicWatch;
use crate::parking::gaps::{self, Gap};
use crate::parking::messages::ParkedStore;
use crate::parking::queues::ParkedQueues;
use crate::parking::stranger_tables;
use crate::postgres::replication::stream::Stream;
use crate::postgres::{ConnectError, ErrorKind, QueryError, SqlSession};
use crate::relay::control::context::ControlContext;
use crate::relay::control::list_watch::ListWatch;
use crate::relay::control::recovery_notes::RecoveryNoteWriter;
use crate::relay::control::replication_check::ReplicationCheck;
use crate::relay::control::status_writer::StatusWriter;
use crate::relay::control::table_watch::TableWatch;
use crate::relay::{control, development};
use crate::stream::session::goal::SessionGoal;
use crate::stream::session::protocol::PgoutputMode;
use crate::stream::session::{KnownTables, SessionStart};
use crate::stream::window::receipts::{ReceiptIssuer, ReceiptPolicy};

impl SessionStarter {
    pub(super) async fn begin(
        &mut self,
        control: SqlSession,
        mut stream: Stream,
        protocol: PgoutputMode,
        mut plan: StartPlan,
        kafka_cluster: Option<&str>,
    ) -> Result<SessionStart, StartBlocked> {
        let version = plan.inspection.version;
        let unpublished_from = plan.inspection.identity.flush_lsn;
        let closes_at = plan.closes_at;
        if plan.inspection.checkpoint.is_some() {
            table_list::follow(&control, version, &self.outbox, &plan.inspection.recorded, &[]).await?;
        }
        let (epoch, confirmed) = self.enter_epoch(&control, &plan, kafka_cluster).await?;
        let waiting = self.outbox.tables_where(|table| matches!(table.state, TableState::Waiting(_)));
        plan.tables.extend(catalog::inspect_tables(&control, version, waiting).await?);
        let tables = KnownTables::published(&self.outbox, &plan.tables)
            .inspected_at(unpublished_from)
            .after(&plan.take_over.tables, |oid| plan.take_over.resumes_at(oid));

        let slow_start = SlowStart::of(self);
        let opening = self.open_stores(&control, &plan, &tables, epoch);
        let (stores, queues) = slow_start.during(opening, &mut stream).await?;
        let receipts = ReceiptIssuer::new(&self.outbox, &stores.receipts, stores.policies.clone());
        let recorded = plan.inspection.recorded.clone();
        let context = self.control_context(plan, stores)?;
        // These rows may belong to a history that this server does not have.
        self.receipts.forget_last_rows();
        if self.until_caught_up {
            self.determine_end(&control, &recorded).await?;
        }
        let clock_ahead_ms = catalog::clock_ahead_ms(&control).await?;
        Ok(SessionStart {
            stream,
            protocol,
            has_synchronous_standbys: synchronous::standbys(&control).await?.are_configured(),
            control: control::start(self.connector.clone(), control, context),
            epoch: epoch.unsigned_abs(),
            clock_ahead_ms,
            confirmed,
            unpublished_from,
            remembered: self.resume_state.remembered().clone(),
            history: self.resume_state.history(),
            quiet_until: self.resume_state.quiet_until(Instant::now()),
            goal: SessionGoal { closes_at, ..self.goal },
            tables,
            queues,
            // A run that ends by itself must first carry out the stored requests to retry or discard.
            parked_first: self.resume_state.parked_first() || self.until_caught_up,
            receipts,
            topic_gate: self.topic_gate.clone(),
        })
    }

    /// Signs on, and opens the tables of the schema `walpost`. Also returns the parked queues.
    async fn open_stores(
        &mut self,
        control: &SqlSession,
        plan: &StartPlan,
        tables: &KnownTables,
        epoch: i64,
    ) -> Result<(SessionStores, ParkedQueues), StartBlocked> {
        let inspection = &plan.inspection;
        let slot = self.outbox.postgres.slot.clone();
        let gaps = gaps::list(control, &slot).await?;
        self.has_gaps = gaps.iter().any(|gap| !stranger_tables::is_stranger(gap, &self.outbox));
        let writer = self.sign_on(control, inspection, epoch).await?;
        self.update_stored_state(control, inspection).await?;

        let system_identifier = inspection.identity.system_identifier.clone();
        let parked =
            ParkedStore { slot, system_identifier, epoch, holder: Some(self.resume_state.holder().to_owned()) };
        let queues = self.parked_queues(control, tables, &parked).await?;
        let outbox_name = self.outbox.postgres.outbox_name().to_owned();
        let topics = TopicWatch::begin(control, &outbox_name, self.placements.clone(), self.telemetry.clone()).await?;
        let receipts = ReceiptStore { outbox_name, queue: self.receipts.clone() };
        let policies = ReceiptPolicy::read_all(control, &plan.tables).await?;
        Ok((SessionStores { writer, parked, receipts, policies, gaps, topics }, queues))
    }

    /// Makes this relay the holder of the checkpoint, unless that has changed since the inspection.
    async fn sign_on(
        &mut self,
        control: &SqlSession,
        inspection: &Inspection,
        epoch: i64,
    ) -> Result<CheckpointWriter, StartBlocked> {
        let Inspection { version, identity, recorded, checkpoint: found, .. } = inspection;
        let postgres = &self.outbox.postgres;
        let table = (recorded.schema.as_str(), recorded.name.as_str());
        let holder = self.resume_state.holder();
        let writer = CheckpointWriter::new(*version, &postgres.publication, table, &postgres.slot, epoch, holder);
        self.phantoms.signed_on(control, &self.outbox, identity, found.as_ref(), epoch).await;
        // This commit also flushes all earlier ones, including those of sessions that commit asynchronously.
        checkpoint::make_durable(control, postgres.wait_until_visible).await?;
        if !writer.sign_on(control, Some(&inspection.fingerprint)).await? {
            return Err(transient(ErrorKind::SlotInUse, "the checkpoint was changed during the takeover", RETRIES));
        }
        Ok(writer)
    }

    /// Stores what later sessions must know about this relay's settings and its publication.
    async fn update_stored_state(&self, control: &SqlSession, inspection: &Inspection) -> Result<(), QueryError> {
        let outbox = &self.outbox;
        owner::remember(control, outbox).await?;
        development::note(control, outbox).await?;
        Watches::read(control, outbox).await?.store(control, outbox, true).await?;
        if inspection.checkpoint.is_none() {
            table_list::follow(control, inspection.version, outbox, &inspection.recorded, &[]).await?;
        }
        stranger_tables::review(control, outbox).await
    }

    /// Assembles the components that the control connection drives.
    fn control_context(&mut self, plan: StartPlan, stores: SessionStores) -> Result<ControlContext, StartBlocked> {
        let Inspection { version, identity, fingerprint, recorded, .. } = plan.inspection;
        let SessionStores { writer, parked, receipts, policies, gaps, topics } = stores;
        let (outbox, telemetry) = (&self.outbox, &self.telemetry);
        let mut list = None;
        if outbox.kind().tables_can_change() {
            let joiner = self.joiner.get_or_insert_with(|| Joiner::start(self.connector.clone(), outbox.clone()));
            list = Some(ListWatch::new(outbox.clone(), joiner.clone(), gaps));
        }
        let hosts = self.connector.hosts().map_err(ConnectError::from)?;
        let topic_notes = TopicNoteWriter::new(outbox, telemetry.clone());
        Ok(ControlContext {
            outbox: outbox.clone(),
            server: identity,
            replication_check: ReplicationCheck::new(version, &outbox.postgres.publication, &recorded, fingerprint),
            recorded_table: recorded,
            writer,
            parked,
            receipts,
            tables: TableWatch::new(outbox, &plan.tables, &policies, telemetry.clone()),
            list,
            connectors: ConnectorWatch::new(telemetry.clone(), plan.take_over),
            status: StatusWriter::new(telemetry.clone(), self.resume_state.holder(), self.outbox.http.listen),
            notes: RecoveryNoteWriter::new(outbox, &plan.tables, hosts, topic_notes),
            topics,
            scheduler: (!self.until_caught_up).then(|| Scheduler::new(self.connector.clone(), telemetry.clone())),
        })
    }

    /// Finds the places of waiting events and the last position, for a run that ends by itself.
    async fn determine_end(&mut self, control: &SqlSession, recorded: &TableFacts) -> Result<(), QueryError> {
        self.due_events = DueEvents::find(control, &self.outbox, recorded).await?.map(Box::new);
        if self.goal.until.is_none() {
            // After the checkpoint's own commit, everything that was committed before is on disk, below this position.
            self.goal.until = Some(catalog::identity(control).await?.flush_lsn);
        }
        Ok(())
    }
}

/// A session's access to the schema `walpost`.
struct SessionStores {
    writer: CheckpointWriter,
    parked: ParkedStore,
    receipts: ReceiptStore,
    policies: Vec<Arc<ReceiptPolicy>>,
    /// The open gaps.
    gaps: Vec<Gap>,
    topics: TopicWatch,
}

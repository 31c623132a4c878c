//! Takes over the checkpoint after the slot has been acquired, and assembles the session.

use tokio::time::Instant;

use super::blocked::{RETRIES, transient};
use super::{SessionStarter, StartBlocked, StartPlan};
use crate::catalog::scheduled::{self, ScheduledTable};
use crate::catalog::{self, Inspection, TableFacts, synchronous};
use crate::config::TableState;
use crate::postgres::replication::stream::Stream;
use crate::postgres::{ConnectError, ErrorKind, SqlSession};
use crate::relay::control::{
    ConnectorWatch, ControlConnection, ControlContext, ListWatch, OptionalCheckpointWriter, RecoveryNoteWriter,
    ReplicationCheck, Scheduler, StatusWriter, TableWatch,
};
use crate::relay::ending::SessionGoal;
use crate::relay::joiner::Joiner;
use crate::relay::phantoms::TopicNoteWriter;
use crate::relay::protocol::PgoutputMode;
use crate::relay::receipts::ReceiptIssuer;
use crate::relay::session::{KnownTables, SessionStart};
use crate::store::checkpoint::{self, CheckpointWriter};
use crate::store::parked::ParkedStore;
use crate::store::receipts::ReceiptAccess;
use crate::store::table_list::{self, Watches};
use crate::store::{development, gaps, held_tables, owner};

impl SessionStarter {
    pub(super) async fn begin(
        &mut self,
        control: SqlSession,
        stream: Stream,
        protocol: PgoutputMode,
        mut plan: StartPlan,
        kafka_cluster: Option<&str>,
    ) -> Result<SessionStart, StartBlocked> {
        let unpublished_from = plan.inspection.identity.flush_lsn;
        if plan.inspection.checkpoint.is_some() {
            table_list::follow(&control, plan.inspection.version, &self.outbox, &plan.inspection.recorded, &[]).await?;
        }
        let (epoch, confirmed) = self.enter_epoch(&control, &plan, kafka_cluster).await?;
        let Inspection { version, identity, fingerprint, checkpoint_error, schema_version, schema, recorded, .. } =
            plan.inspection;
        let slot = self.outbox.postgres.slot.clone();
        let publication = self.outbox.postgres.publication.clone();
        let TableFacts { schema: table_schema, name: table, .. } = recorded.clone();
        let waiting = self.outbox.tables_where(|table| matches!(table.state, TableState::Waiting(_)));
        plan.tables.extend(catalog::inspect_tables(&control, version, waiting).await?);
        let tables = KnownTables::published(&self.outbox, &plan.tables).after(&plan.take_over);
        let can_have_gaps = checkpoint_error.is_none() && schema.allows_gaps;
        let gaps = if can_have_gaps { Some(gaps::list(&control, &slot).await?) } else { None };
        self.has_gaps = gaps.iter().flatten().any(|gap| !held_tables::is_held(gap, &self.outbox));
        let replication_check = ReplicationCheck::new(version, &publication, &recorded, fingerprint.clone());
        let (checkpointing, parking) = if checkpoint_error.is_none() {
            let holder = self.resume_state.holder().to_owned();
            let mut writer =
                CheckpointWriter::new(version, &publication, (&table_schema, &table), &slot, epoch, &holder);
            if schema.has_notes {
                writer = writer.with_snapshots(version);
            }
            let found = plan.inspection.checkpoint.as_ref();
            self.phantoms.signed_on(&control, schema, &self.outbox, &identity, found, epoch).await;
            // This commit also flushes all earlier ones, including those of sessions that commit asynchronously.
            checkpoint::make_durable(&control, self.outbox.postgres.wait_until_visible).await?;
            if !writer.sign_on(&control, Some(&fingerprint)).await? {
                return Err(transient(ErrorKind::SlotInUse, "the checkpoint was changed during the takeover", RETRIES));
            }
            owner::remember(&control, schema, &self.outbox).await?;
            development::note(&control, schema, &self.outbox).await?;
            Watches::read_with(&control, schema, &self.outbox).await?.store(&control, &self.outbox, true).await?;
            if plan.inspection.checkpoint.is_none() {
                table_list::follow(&control, version, &self.outbox, &recorded, &[]).await?;
            }
            held_tables::review(&control, schema, &self.outbox).await?;
            let system_identifier = identity.system_identifier.clone();
            let store = ParkedStore { slot: slot.clone(), system_identifier, epoch, holder: Some(holder) };
            let queues = self.parked_queues(&control, schema_version, &tables, &store).await?;
            (OptionalCheckpointWriter::Enabled(writer), Some(store).zip(queues))
        } else {
            (
                OptionalCheckpointWriter::Disabled { publication, schema: table_schema, table, fingerprint, version },
                None,
            )
        };
        let (parked, queues) = parking.unzip();
        let (receipts, policies) = match checkpoint_error {
            None => self
                .receipts(&control, schema.receipts, &plan.tables)
                .await
                .map(|(store, policies)| (Some(store), policies))?,
            Some(_) => (None, Vec::new()),
        };
        let list = receipts.as_ref().filter(|_| self.outbox.kind().tables_can_change()).map(|store| {
            let joiner = self.joiner.get_or_insert_with(|| Joiner::start(self.connector.clone(), self.outbox.clone()));
            ListWatch::new(self.outbox.clone(), joiner.clone(), store.access == ReceiptAccess::Writable).with_gaps(gaps)
        });
        let watch = TableWatch::new(&self.outbox, &plan.tables, &policies, self.telemetry.clone());
        let issuer = receipts.as_ref().map(|store| ReceiptIssuer::new(&self.outbox, store, policies));
        let outbox = self.outbox.clone();
        let status = StatusWriter::new(self.telemetry.clone(), self.resume_state.holder());
        let address = self.connector.address_digest().map_err(ConnectError::from)?;
        let topics = TopicNoteWriter::new(&outbox, self.telemetry.clone());
        let mut scheduler = None;
        if self.until_caught_up {
            let outbox_oid = scheduled::streamed_outbox_oid(&outbox, &recorded);
            self.scheduled_table = ScheduledTable::find(&control, &outbox, outbox_oid).await?;
        } else {
            scheduler = Some(Scheduler::new(self.connector.clone(), self.telemetry.clone()));
        }
        let context = ControlContext {
            outbox,
            server: identity,
            recorded_table: recorded,
            checkpointing,
            replication_check,
            parked,
            receipts,
            tables: watch,
            list,
            connectors: ConnectorWatch::new(self.telemetry.clone(), plan.take_over),
            status,
            notes: RecoveryNoteWriter::new(&self.outbox, &plan.tables, address, topics),
            scheduler,
        };
        // These rows may belong to a history that this server does not have.
        self.receipts.forget_last_rows();
        if self.until_caught_up && self.goal.until.is_none() {
            // After the checkpoint's own commit, everything that was committed before is on disk, below this position.
            self.goal.until = Some(catalog::identity(&control).await?.flush_lsn);
        }
        let clock_ahead_ms = catalog::clock_ahead_ms(&control).await?;
        Ok(SessionStart {
            stream,
            protocol,
            has_synchronous_standbys: synchronous::standbys(&control).await?.are_configured(),
            control: ControlConnection::start(self.connector.clone(), control, context),
            epoch: epoch.unsigned_abs(),
            clock_ahead_ms,
            confirmed,
            unpublished_from,
            remembered: self.resume_state.remembered().clone(),
            history: self.resume_state.history(),
            quiet_until: self.resume_state.quiet_until(Instant::now()),
            goal: SessionGoal { closes_at: plan.closes_at, ..self.goal },
            tables,
            queues,
            // A run that ends by itself must first carry out the stored requests to retry or discard.
            parked_first: self.resume_state.parked_first() || self.until_caught_up,
            receipts: issuer.unwrap_or_default(),
            topic_gate: self.topic_gate.clone(),
        })
    }
}

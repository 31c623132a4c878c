//! Carries out the control worker's operations on a real server.

use super::APPLICATION_NAME;
use super::publication_change::{follow, harmless_reason, publication_changed, record_ancestor};
use super::shutdown_watch::ShutdownWatch;
use crate::database::catalog::fingerprint::StoredFingerprint;
use crate::database::catalog::lineage::{self, Lineage};
use crate::database::catalog::{self, DatabaseIdentity, slot, synchronous};
use crate::database::state::checkpoint::{self, CheckpointOutcome};
use crate::database::state::receipts::SettledRows;
use crate::database::state::{leader, shard_layout};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::names::TableName;
use crate::parking::messages::{ActionableMessage, ParkedSize, RequestWatch, RetryBatchResults};
use crate::parking::queues::{OrderingScope, ParkedMessage};
use crate::parking::waiting_rows::WaitingRow;
use crate::parking::{self, vanished_row};
use crate::postgres::query::within;
use crate::postgres::{Connector, QueryError, SqlSession};
use crate::relay::control::context::ControlContext;
use crate::relay::control::list_watch::ListWatch;
use crate::stream::control::TableNews;
use crate::stream::control::database::{
    Answer, CheckpointLost, ConnectionFailure, ControlDatabase, FingerprintChange, Observation, SynchronousStandbys,
    TableCheck,
};
use crate::units::Lsn;

/// The stores and watches of one session.
pub(super) struct PostgresControl {
    connector: Connector,
    context: ControlContext,
    parked_requests: RequestWatch,
    shutdown: ShutdownWatch,
}

impl PostgresControl {
    pub(super) fn new(connector: Connector, context: ControlContext) -> PostgresControl {
        PostgresControl { connector, context, parked_requests: RequestWatch::default(), shutdown: ShutdownWatch::new() }
    }

    fn slot(&self) -> &str {
        &self.context.outbox.postgres.slot
    }

    /// Returns whether only dropped or added tables caused this outcome, and the checkpoint has now followed them.
    async fn has_followed_tables(&self, session: &SqlSession, outcome: &CheckpointOutcome) -> Answer<bool> {
        if !matches!(outcome, CheckpointOutcome::FingerprintChanged { .. }) {
            return Ok(false);
        }
        let outbox = self.context.list.as_ref().map_or(&*self.context.outbox, ListWatch::outbox);
        Ok(within(follow(session, outbox, &self.context.recorded_table)).await?)
    }
}

impl ControlDatabase for PostgresControl {
    type Connection = SqlSession;

    async fn connect(&self) -> Answer<SqlSession> {
        let connected = self.connector.sql(APPLICATION_NAME).await;
        connected.map_err(|error| ConnectionFailure { kind: error.kind(), text: error.text() })
    }

    async fn closed(session: &mut SqlSession) -> ConnectionFailure {
        let closed = session.closed().await;
        ConnectionFailure { kind: closed.kind(), text: closed.to_string() }
    }

    async fn make_durable(&self, session: &SqlSession) -> Answer<()> {
        within(checkpoint::make_durable(session, self.context.outbox.postgres.wait_until_visible)).await?;
        Ok(())
    }

    async fn identity(&self, session: &SqlSession) -> Answer<DatabaseIdentity> {
        Ok(within(catalog::identity(session)).await?)
    }

    async fn position(&self, session: &SqlSession) -> Answer<Result<Option<Lsn>, CheckpointLost>> {
        match within(checkpoint::read(session, self.slot())).await {
            Err(error @ QueryError::NotSetUp { .. }) if self.context.outbox.is_development => {
                Ok(Err(CheckpointLost(error.text())))
            }
            checkpoint => Ok(Ok(checkpoint?.map(|checkpoint| checkpoint.confirmed_lsn))),
        }
    }

    async fn standbys(&self, session: &SqlSession) -> Answer<SynchronousStandbys> {
        Ok(within(synchronous::standbys(session)).await?)
    }

    async fn receipts_filled(&self) {
        self.context.receipts.queue.filled().await;
    }

    async fn write_settled(&mut self, session: &SqlSession) -> Answer<()> {
        within(self.context.topics.poll(session)).await?;
        Ok(self.context.notes.write_with_receipts(session, &self.context.receipts).await?)
    }

    async fn write_checkpoint(&self, session: &SqlSession, lsn: Lsn) -> Answer<CheckpointOutcome> {
        loop {
            let outcome = within(self.context.writer.record(session, lsn)).await?;
            // The statement has waited for a transaction that changed both the publication and the checkpoint.
            let was_overtaken = matches!(outcome, CheckpointOutcome::Behind { recorded } if recorded <= lsn);
            if !was_overtaken && !self.has_followed_tables(session, &outcome).await? {
                return Ok(outcome);
            }
        }
    }

    async fn sign_off(&self, session: &SqlSession) -> Answer<()> {
        within(self.context.writer.sign_off(session)).await?;
        Ok(())
    }

    async fn reserve_slot(&self, session: &SqlSession) -> Answer<()> {
        Ok(within(leader::reserve_slot(session, self.slot())).await?)
    }

    async fn objection_to_parking(
        &self,
        session: &SqlSession,
        messages: &[ParkedMessage],
    ) -> Answer<Option<Diagnosis>> {
        Ok(within(vanished_row::objection(session, &self.context.outbox, messages)).await?)
    }

    async fn park(
        &mut self,
        session: &SqlSession,
        messages: &[ParkedMessage],
    ) -> Answer<Result<(ParkedSize, Lsn), CheckpointLost>> {
        self.parked_requests.on_parking(messages);
        match within(self.context.parked.park(session, messages)).await {
            Err(error @ QueryError::Superseded(_)) => Ok(Err(CheckpointLost(error.text()))),
            parked => Ok(Ok(parked?)),
        }
    }

    async fn list(&self, session: &SqlSession, rows: &[WaitingRow]) -> Answer<Result<Lsn, Diagnosis>> {
        Ok(within(self.context.parked.list(session, rows)).await?)
    }

    async fn resolved(&mut self, session: &SqlSession, skipped_topics: &[String]) -> Answer<Vec<ActionableMessage>> {
        self.parked_requests.skip(skipped_topics);
        Ok(self.parked_requests.resolved(session, &self.context.parked).await?)
    }

    async fn settle(
        &mut self,
        session: &SqlSession,
        outcome: &RetryBatchResults,
    ) -> Answer<(ParkedSize, Vec<OrderingScope>)> {
        let receipts = Some(&self.context.receipts);
        let (gone, empty) = within(self.context.parked.settle(session, outcome, receipts)).await?;
        self.parked_requests.on_settled(outcome, &empty);
        Ok((gone, empty))
    }

    async fn parked_size(&self, session: &SqlSession) -> Answer<ParkedSize> {
        Ok(parking::messages::within_scan(session, parking::messages::size(session, self.slot())).await?)
    }

    async fn compare(&self, session: &SqlSession) -> Answer<(CheckpointOutcome, String)> {
        loop {
            let (outcome, now) = within(self.context.writer.look(session)).await?;
            if !self.has_followed_tables(session, &outcome).await? {
                return Ok((outcome, now));
            }
        }
    }

    async fn check_tables(&mut self, session: &SqlSession, fingerprint: String, checked_to: Lsn) -> Answer<TableCheck> {
        let ControlContext { tables, list, notes, replication_check, receipts, .. } = &mut self.context;
        within(receipts.flush_first_values(session)).await?;
        if let Some(reason) = within(tables.outdated(session)).await? {
            return Ok(TableCheck::Outdated(reason));
        }
        let mut news = TableNews { checked_to, change: None, problem: None };
        if let Some(list) = list {
            if let Some((change, changed)) = within(list.poll(session)).await? {
                tables.update(&change.outbox, &changed, &change.policies);
                notes.update(&change.outbox, &changed);
                news.change = Some(change);
            }
            match list.has_new_gap(session).await {
                Ok(false) => news.problem = list.problem(),
                Ok(true) => {
                    let reason = "a table was added to the publication, and its earlier rows come first";
                    return Ok(TableCheck::Outdated(reason.to_owned()));
                }
                // The list has already been updated, so a repeated check would not report the change.
                Err(error) => return Ok(TableCheck::Outdated(error.text())),
            }
        }
        replication_check.accepted = fingerprint;
        Ok(TableCheck::Current(news))
    }

    async fn check_without_connection(&self, server: &DatabaseIdentity, received: Lsn) -> bool {
        self.context.replication_check.passes(&self.connector, server, received).await
    }

    async fn explain_change(&self, session: &SqlSession, stored: &StoredFingerprint, now: &str) -> FingerprintChange {
        let ControlContext { outbox, recorded_table, .. } = &self.context;
        if let Some(reason) = harmless_reason(session, outbox, recorded_table.oid, stored, now).await {
            return FingerprintChange::Routine(reason);
        }
        FingerprintChange::MayOmitRows(publication_changed(stored, now))
    }

    async fn mark_changed(&self, session: &SqlSession, stored: &StoredFingerprint) -> Answer<()> {
        within(checkpoint::mark_changed(session, self.slot(), stored, None)).await?;
        Ok(())
    }

    async fn identify(&self, session: &SqlSession, oid: u32) -> Answer<Lineage> {
        let publications = std::slice::from_ref(&self.context.outbox.postgres.publication);
        Ok(within(lineage::read(session, oid, publications)).await?)
    }

    async fn record_ancestor(&self, session: &SqlSession, ancestor: &TableName) -> Answer<Diagnosis> {
        Ok(within(record_ancestor(session, self.slot(), ancestor)).await?)
    }

    async fn observe(&mut self, session: &SqlSession) -> Answer<Observation> {
        // The events that the statistics show precede the end of the WAL, which the slot's facts include.
        let may_have_new_events =
            within(self.context.tables.may_have_new_events(session, &self.context.outbox)).await?;
        let slot = within(slot::facts(session, self.slot())).await?;
        let mut closes_at = None;
        if slot.as_ref().is_some_and(|slot| slot.has_shards_table) {
            closes_at = within(shard_layout::closes_at(session, self.slot())).await?;
        }
        let estimated_rows = within(catalog::estimated_rows(session, self.context.recorded_table.oid)).await?;
        let is_awaited = within(leader::are_checkpoints_awaited(session, self.slot())).await?;
        Ok(Observation { slot, may_have_new_events, closes_at, estimated_rows, is_awaited })
    }

    async fn write_status(&mut self, session: &SqlSession) -> Answer<()> {
        let ControlContext { notes, status, outbox, topics, .. } = &mut self.context;
        within(topics.poll(session)).await?;
        within(notes.write(session, &SettledRows::default())).await?;
        within(status.poll(session, &outbox.postgres.slot)).await?;
        Ok(())
    }

    async fn shutdown_refusal(&mut self, session: &SqlSession) -> Answer<Option<String>> {
        Ok(within(self.shutdown.poll(session, &self.connector)).await?)
    }

    async fn poll_watches(&mut self, session: &SqlSession) -> Answer<()> {
        let ControlContext { scheduler, list, outbox, recorded_table, .. } = &mut self.context;
        if let Some(scheduler) = scheduler {
            let outbox = list.as_ref().map_or(&**outbox, ListWatch::outbox);
            within(scheduler.poll(session, outbox, recorded_table)).await?;
        }
        within(self.context.connectors.poll(session)).await?;
        Ok(within(self.context.tables.poll(session, &self.context.outbox)).await?)
    }
}

//! Passes what the control connection reports to the components of a session.

use tokio::time::Instant;

use super::ending::Ending;
use super::protocol::FallbackCause;
use super::{Session, SessionError, show_slot};
use crate::database::catalog::lineage::Lineage;
use crate::parking::requests::ParkingAnswer;
use crate::postgres::StreamError;
use crate::postgres::replication::stream::Transport;
use crate::stream::control::database::{Observation, SynchronousStandbys};
use crate::stream::control::{ListChange, TableNews, TransactionAnswer};
use crate::stream::publisher::parked_retries::CurrentTables;
use crate::units::Lsn;

impl<S: Transport> Session<'_, S> {
    pub(super) fn on_parking(&mut self, mut answer: ParkingAnswer, now: Instant) {
        // A session with a cutoff never reads the commit that has listed the rows.
        if self.read_state.goal.ends_before.is_some()
            && let ParkingAnswer::Listed { flushed } = &mut answer
        {
            *flushed = Lsn::INVALID;
        }
        let has_stopped = matches!(answer, ParkingAnswer::Refused(_));
        let known = &self.mapper.mappings.known;
        let tables = CurrentTables { outbox: known.outbox(), called: &|was| known.called(was) };
        let needs_new_session = self.publisher.on_answer(answer, tables, now);
        if needs_new_session {
            self.read_state.end(Ending::ParkedFirst);
        }
        if has_stopped {
            self.report_state(now);
        }
        self.report_parked();
    }

    pub(super) fn on_transactions(&mut self, answer: TransactionAnswer, now: Instant) {
        match answer {
            TransactionAnswer::Snapshot(snapshot) => self.read_state.visibility.on_snapshot(snapshot, now),
            TransactionAnswer::RolledBack(answer) => self.on_rolled_back(answer, now),
            TransactionAnswer::StableTables(Ok(true)) => self.decoder.accept_block(),
            TransactionAnswer::StableTables(Ok(false)) => self.fall_back(FallbackCause::ChangedTables, now),
            TransactionAnswer::StableTables(Err(error)) => self.fall_back(FallbackCause::UncheckedTables(error), now),
        }
    }

    pub(super) fn on_tables(&mut self, TableNews { checked_to, change, problem }: TableNews) {
        self.read_state.checked_to = checked_to;
        self.reporter.tables = problem;
        if let Some(ListChange { outbox, tables, policies }) = change {
            self.publisher.update_receipts(&outbox, policies);
            self.mapper.mappings.update(outbox, &tables);
        }
    }

    pub(super) fn on_identified(&mut self, oid: u32, lineage: Lineage) {
        self.mapper.mappings.known.learn(oid, lineage);
        self.read_state.identified_row = self.read_state.unidentified_row.take();
    }

    pub(super) fn on_observed(&mut self, observation: Observation, now: Instant) -> Result<(), SessionError> {
        let Observation { slot, may_have_new_events, closes_at, estimated_rows, is_awaited } = observation;
        let end_of_wal = slot.as_ref().and_then(|slot| slot.current_lsn);
        if may_have_new_events && let Some(before) = end_of_wal {
            self.reporter.unread.on_written(before, now);
        }
        if closes_at.is_some() {
            self.read_state.goal.closes_at = closes_at;
        }
        if is_awaited {
            self.checkpoint_tracker.on_awaited();
        }
        self.telemetry.metrics.outbox_rows.set(estimated_rows.unwrap_or(f64::NAN));
        self.reporter.control_error = None;
        show_slot(self.telemetry, slot.as_ref());
        self.checkpoint_tracker.on_safe_wal_size(slot.as_ref().and_then(|slot| slot.safe_wal_size));
        self.server.on_slot(slot.as_ref(), self.stream.received(), now);
        self.resume_streaming_if_due(slot.as_ref(), now);
        self.reporter.slot = slot.map(Box::new);
        // While reading is paused, the socket may still hold rows and the walsender's own error.
        if self.may_read() && self.server.has_lost_walsender(now) {
            return Err(SessionError::WalsenderGone);
        }
        Ok(())
    }

    pub(super) async fn on_standbys(&mut self, standbys: SynchronousStandbys) -> Result<(), StreamError> {
        let setting = self.publisher.outbox().postgres.wait_until_visible;
        self.read_state.visibility.configure(setting, standbys.are_configured());
        if self.server.on_standbys(standbys) {
            self.send_status(false).await?;
        }
        Ok(())
    }

    pub(super) fn on_disconnected(&mut self, error: String) {
        tracing::warn!(error, "the control connection to Postgres is lost, so checkpoints are delayed");
        self.reporter.control_error = Some(error);
    }
}

//! Continues the checkpoint's epoch, or begins a new one, after the relay has acquired the slot.

use tokio::time::Instant;

use super::{SessionStarter, StartPlan};
use crate::database::catalog::Inspection;
use crate::database::catalog::history::ResumeVerdict;
use crate::database::state::checkpoint::{self, LastHolderState, NewCheckpoint, ReplaceableCheckpoint};
use crate::database::state::epoch;
use crate::postgres::{QueryError, SqlSession};
use crate::relay::resume_state::AcquiredSlot;
use crate::units::Lsn;

impl SessionStarter {
    /// Returns the epoch of the new session, and the confirmed position.
    pub(super) async fn enter_epoch(
        &mut self,
        control: &SqlSession,
        plan: &StartPlan,
        kafka_cluster_id: Option<&str>,
    ) -> Result<(i64, Lsn), QueryError> {
        let Inspection { identity, fingerprint, checkpoint, .. } = &plan.inspection;
        let slot = &self.outbox.postgres.slot;
        let checkpoint = checkpoint.as_ref();
        let same_history = checkpoint.is_some() && matches!(plan.verdict, ResumeVerdict::Resume { .. });
        let (epoch, confirmed) = match (checkpoint, same_history) {
            (Some(checkpoint), true) => {
                if let (None, Some(id)) = (&checkpoint.kafka_cluster_id, kafka_cluster_id) {
                    checkpoint::set_kafka_cluster(control, slot, id).await?;
                }
                let epoch = epoch::resume(control, checkpoint, self.resume_state.holder()).await?;
                (epoch, self.resume_state.confirmed(checkpoint.confirmed_lsn))
            }
            _ => {
                let relay = &self.outbox.name;
                let table_oid = plan.inspection.recorded.oid;
                let state = LastHolderState::Streaming;
                let replaces = ReplaceableCheckpoint::only(checkpoint);
                let new =
                    NewCheckpoint { slot, relay, identity, table_oid, kafka_cluster_id, fingerprint, state, replaces };
                let begun = checkpoint::begin_at(control, new, plan.from).await?;
                (begun.epoch, begun.confirmed_lsn)
            }
        };
        match &plan.verdict {
            ResumeVerdict::NewEpoch { why, .. } => {
                tracing::warn!(epoch, from = %confirmed, "a new epoch begins, and some rows may be duplicated: {why}");
            }
            ResumeVerdict::FirstUse { streams_from } => tracing::info!(from = %streams_from,
                "the slot {slot:?} is used for the first time: it streams the rows that committed after \
                 {streams_from}"
            ),
            _ => tracing::info!(from = %confirmed, "the relay streams the rows that commit after {confirmed}"),
        }
        self.resume_state.begin(&AcquiredSlot {
            identity,
            checkpoint,
            same_history,
            epoch,
            confirmed,
            now: Instant::now(),
        });
        Ok((epoch, confirmed))
    }
}

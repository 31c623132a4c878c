//! The step that the loops outside a session have in common. Unlike a session, they may wait for Postgres.

use tokio::time::Instant;

use crate::kafka::SinkWaitReason;
use crate::parking::messages::ParkedStore;
use crate::parking::vanished_row;
use crate::postgres::{Client, QueryError};
use crate::stream::publisher::{PublishObserver, Publisher};

/// The reason why a step has failed.
pub(crate) enum StepError {
    /// The sink cannot tell which records Kafka has stored.
    Sink(String),
    Parking(QueryError),
}

impl<O: PublishObserver> Publisher<'_, O> {
    /// Handles the delivery reports, and then writes the parked messages if `parks_now` says so. Returns their number.
    pub(crate) async fn step(
        &mut self,
        now: Instant,
        store: Option<(&Client, &ParkedStore)>,
        parks_now: impl FnOnce(&Self) -> bool,
    ) -> Result<u64, StepError> {
        self.run_iteration(now);
        if let Some(reason) = self.sink().fault() {
            return Err(StepError::Sink(reason.to_owned()));
        }
        let Some((client, store)) = store else { return Ok(0) };
        if !parks_now(self) {
            return Ok(0);
        }
        let mut parked = 0;
        while let Some(batch) = self.next_parked_batch() {
            // A row that was just read from the table has no other copy for which a stop could wait.
            if self.is_streamed()
                && let Some(objection) =
                    vanished_row::objection(client, self.outbox(), &batch).await.map_err(StepError::Parking)?
            {
                self.on_not_parked(objection);
                break;
            }
            let (added, flushed) = store.park(client, &batch).await.map_err(StepError::Parking)?;
            parked += self.on_parked(added, flushed);
        }
        Ok(parked)
    }

    /// Describes why Kafka accepts no records, if the reason is known.
    pub(crate) fn delay(&self) -> Option<String> {
        match (self.sink().waiting(), self.sink().connection()) {
            (Some(SinkWaitReason::Topic(blocked)), _) => Some(blocked.diagnosis().to_string()),
            (Some(SinkWaitReason::Rebuild { reason, .. }), _) => {
                Some(format!("a failed delivery is being retried: {reason}"))
            }
            (None, (false, Some(error))) => Some(format!("last connection error: {error}")),
            (None, _) => None,
        }
    }
}

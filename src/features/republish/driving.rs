//! The step that the loops outside a session have in common. Unlike a session, they may wait for Postgres.

use tokio::time::Instant;

use crate::features::republish::PublishError;
use crate::kafka::SinkWaitReason;
use crate::parking::messages::ParkedStore;
use crate::parking::vanished_row;
use crate::postgres::Client;
use crate::stream::publisher::{PublishObserver, Publisher};

impl<O: PublishObserver> Publisher<'_, O> {
    /// Handles the delivery reports, and then writes the parked messages if `parks_now` says so.
    pub(crate) async fn step(
        &mut self,
        now: Instant,
        store: Option<(&Client, &ParkedStore)>,
        parks_now: impl FnOnce(&Self) -> bool,
    ) -> Result<(), PublishError> {
        self.run_iteration(now);
        if let Some(reason) = self.sink().fault() {
            return Err(PublishError::Sink(reason.to_owned()));
        }
        let Some((client, store)) = store else { return Ok(()) };
        if !parks_now(self) {
            return Ok(());
        }
        while let Some(batch) = self.next_parked_batch() {
            // A row that was just read from the table has no other copy for which a stop could wait.
            if self.is_streamed()
                && let Some(objection) = vanished_row::objection(client, self.outbox(), &batch).await?
            {
                self.on_not_parked(objection);
                break;
            }
            let (added, flushed) = store.park(client, &batch).await?;
            self.on_parked(added, flushed);
        }
        while let Some(rows) = self.next_waiting_rows() {
            let flushed = store.list(client, &rows).await?.map_err(PublishError::Stopped)?;
            self.on_listed(flushed);
        }
        Ok(())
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

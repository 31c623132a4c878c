//! The step that the loops outside a session have in common. Unlike a session, they may wait for Postgres.

use tokio::time::Instant;

use crate::config::Outbox;
use crate::database::state::receipts::ReceiptStore;
use crate::features::republish::PublishError;
use crate::kafka::SinkWaitReason;
use crate::parking::messages::{self, ParkedStore, RequestWatch};
use crate::parking::requests::{ParkingAnswer, ParkingRequest};
use crate::parking::vanished_row;
use crate::postgres::Client;
use crate::stream::publisher::parked_retries::CurrentTables;
use crate::stream::publisher::{PublishObserver, Publisher};

/// Answers a publisher's requests at once, on a connection that commits synchronously.
pub(crate) struct ParkingConnection<'a> {
    client: &'a Client,
    store: &'a ParkedStore,
    /// Takes the receipts of the parked messages that are published or discarded.
    pub receipts: Option<&'a ReceiptStore>,
    /// Set if the rows come from a slot. A row that was just read from the table has no other copy for which a stop
    /// could wait.
    pub streamed_from: Option<&'a Outbox>,
    requests: RequestWatch,
}

impl<'a> ParkingConnection<'a> {
    pub(crate) fn new(client: &'a Client, store: &'a ParkedStore) -> ParkingConnection<'a> {
        ParkingConnection { client, store, receipts: None, streamed_from: None, requests: RequestWatch::default() }
    }

    pub(crate) async fn answer(&mut self, request: ParkingRequest) -> Result<ParkingAnswer, PublishError> {
        let (client, store) = (self.client, self.store);
        match request {
            ParkingRequest::Park(batch) => {
                if let Some(outbox) = self.streamed_from
                    && let Some(objection) = vanished_row::objection(client, outbox, &batch).await?
                {
                    return Ok(ParkingAnswer::Refused(objection));
                }
                let (added, flushed) = store.park(client, &batch).await?;
                Ok(ParkingAnswer::Parked { added, flushed })
            }
            ParkingRequest::List(rows) => {
                let flushed = store.list(client, &rows).await?.map_err(PublishError::Stopped)?;
                Ok(ParkingAnswer::Listed { flushed })
            }
            ParkingRequest::Find { skipped_topics } => {
                self.requests.skip(&skipped_topics);
                Ok(ParkingAnswer::Found(self.requests.resolved(client, store).await?))
            }
            ParkingRequest::Settle(outcome) => {
                let (gone, empty) = store.settle(client, &outcome, self.receipts).await?;
                self.requests.on_settled(&outcome, &empty);
                Ok(ParkingAnswer::Settled { gone, empty })
            }
            ParkingRequest::Count => Ok(ParkingAnswer::Counted(messages::size(client, &store.slot).await?)),
        }
    }
}

impl<O: PublishObserver> Publisher<'_, O> {
    /// Handles the delivery reports, and fails if the sink cannot tell what Kafka has stored.
    pub(crate) fn step(&mut self, now: Instant) -> Result<(), PublishError> {
        self.handle_deliveries(now);
        match self.sink().fault() {
            Some(reason) => Err(PublishError::Sink(reason.to_owned())),
            None => Ok(()),
        }
    }

    /// Commits the rows that are to be parked or listed, for a caller that retries no parked messages.
    pub(crate) async fn store_rows(&mut self, parking: &mut ParkingConnection<'_>) -> Result<(), PublishError> {
        while let Some(request) = self.poll_request() {
            self.carry_out(request, parking).await?;
        }
        Ok(())
    }

    /// Carries out one request for such a caller.
    pub(crate) async fn carry_out(
        &mut self,
        request: ParkingRequest,
        parking: &mut ParkingConnection<'_>,
    ) -> Result<(), PublishError> {
        let answer = parking.answer(request).await?;
        self.on_answer(answer, CurrentTables { outbox: self.outbox(), called: &|_| None }, Instant::now());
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

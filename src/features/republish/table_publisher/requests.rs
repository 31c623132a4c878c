//! Carries out `walpost parked retry` and `discard` while no relay can stream.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::TablePublisher;
use crate::config::Outbox;
use crate::failure::Fallible;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::parking::messages::RequestWatch;
use crate::parking::requests::{ParkingAnswer, ParkingRequest};
use crate::stream::publisher::parked_retries::{CurrentTables, StreamState};
use crate::stream::publisher::{Publisher, PublisherMode};
use crate::stream::session::KnownTables;
use crate::units::Lsn;

const ITERATION_EVERY: Duration = Duration::from_millis(20);

impl TablePublisher<'_> {
    /// Publishes and discards parked messages, until none is actionable. Those that wait for a topic stay parked.
    pub(crate) async fn carry_out_requests(
        mut self,
        outbox: &Outbox,
        tables: &KnownTables,
        mut sink: KafkaSink,
    ) -> Fallible {
        let Some((client, store)) = &self.store else { return Ok(()) };
        let receipts = self.receipts.as_ref().map(|(_, receipts, _)| receipts);
        let mut router = Router::new(outbox)?;
        let mode = PublisherMode::Table(self.origin);
        let mut publisher =
            Publisher::new(outbox, &mut router, &mut sink, mode, &mut self.tally, self.parking, Lsn::INVALID);
        let mut requests = RequestWatch::default();
        let tables = CurrentTables { outbox: tables.outbox(), called: &|was| tables.called(was) };
        while !publisher.parking().queues.is_empty() && publisher.stopped().is_none() {
            let now = Instant::now();
            publisher.step(now, None, |_| false).await?;
            let answer = match publisher.retry_parked(StreamState::NO_STREAM, now) {
                Some(ParkingRequest::Find { skipped_topics }) => {
                    requests.skip(&skipped_topics);
                    let messages = requests.resolved(client, store).await?;
                    if messages.is_empty() {
                        break;
                    }
                    ParkingAnswer::Found(messages)
                }
                Some(ParkingRequest::Settle(outcome)) => {
                    let (gone, empty) = store.settle(client, &outcome, receipts).await?;
                    requests.on_settled(&outcome, &empty);
                    ParkingAnswer::Settled { gone, empty }
                }
                _ => {
                    _ = timeout(ITERATION_EVERY, publisher.sink_mut().woken()).await;
                    continue;
                }
            };
            publisher.on_answer(answer, tables, now);
        }
        publisher.release(|_, _, _, _| {}).await;
        Ok(())
    }
}

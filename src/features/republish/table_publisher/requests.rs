//! Carries out `walpost parked retry` and `discard` while no relay can stream.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::TablePublisher;
use crate::config::Outbox;
use crate::failure::Fallible;
use crate::features::republish::driving::ParkingConnection;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::parking::requests::ParkingAnswer;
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
        let mut parking = ParkingConnection::new(client, store);
        parking.receipts = self.receipts.as_ref().map(|(_, receipts, _)| receipts);
        let mut router = Router::new(outbox)?;
        let mode = PublisherMode::Table(self.origin);
        let mut publisher =
            Publisher::new(outbox, &mut router, &mut sink, mode, &mut self.tally, self.parking, Lsn::INVALID);
        let tables = CurrentTables { outbox: tables.outbox(), called: &|was| tables.called(was) };
        while !publisher.parking().queues.is_empty() && publisher.stopped().is_none() {
            let now = Instant::now();
            publisher.step(now)?;
            publisher.retry_parked(StreamState::NO_STREAM, now);
            let Some(request) = publisher.poll_request() else {
                _ = timeout(ITERATION_EVERY, publisher.sink_mut().woken()).await;
                continue;
            };
            let answer = parking.answer(request).await?;
            if matches!(&answer, ParkingAnswer::Found(messages) if messages.is_empty()) {
                break;
            }
            publisher.on_answer(answer, tables, now);
        }
        publisher.release(|_, _, _, _| {}).await;
        Ok(())
    }
}

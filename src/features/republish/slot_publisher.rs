//! Publishes the rows of a [`CopiedSlot`] as a session would have published them, for a takeover or a recovery. They
//! have their real positions, so parked rows precede all rows of walpost's own slot, and read-back recognizes the records of
//! an interrupted attempt.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::config::Outbox;
use crate::database::catalog;
use crate::database::state::receipts::{ReceiptQueue, ReceiptStore};
use crate::features::republish::PublishError;
use crate::features::republish::copied_slot::{CopiedSlot, KEEP_ALIVE_EVERY, SlotSection};
use crate::features::republish::driving::ParkingConnection;
use crate::kafka::KafkaSink;
use crate::message::router::{Router, TableReadingCommand};
use crate::parking::buffer::ParkingBuffer;
use crate::parking::messages::ParkedStore;
use crate::pgoutput::SourceEvent;
use crate::postgres::{Client, QueryError};
use crate::status::Telemetry;
use crate::stream::fate::{RowMapper, RowOrigin};
use crate::stream::publisher::{Publisher, PublisherMode, RowSource};
use crate::stream::session::metrics::PublishMetricsRecorder;
use crate::stream::session::{KnownTables, StreamPublisher, show_update_problem};
use crate::stream::window::gate::RecordGate;
use crate::stream::window::receipts::{ReceiptIssuer, ReceiptPolicy};
use crate::units::{Lsn, StreamPosition, counted};

const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Publishes sections of other relays' slots. It cannot be used again after it has failed to publish a row.
pub(crate) struct SlotPublisher<'a> {
    /// This session must commit synchronously.
    pub client: &'a Client,
    pub outbox: &'a Arc<Outbox>,
    pub tables: KnownTables,
    pub router: Router,
    pub sink: KafkaSink,
    pub parked: ParkedStore,
    pub topic_gate: Option<Arc<dyn RecordGate>>,
    /// How often other rows of the section have been published. The records of a later pass have no tokens, because a
    /// consumer would take a lower token for a duplicate.
    pub earlier_passes: u8,
    /// Counts the published and the parked rows.
    pub telemetry: Arc<Telemetry>,
}

impl SlotPublisher<'_> {
    /// Publishes a section, and returns when each of its rows is settled. It calls `save` about once a second with the
    /// position before which all rows are settled.
    pub(crate) async fn publish(
        &mut self,
        mut slot: CopiedSlot<'_>,
        section: &SlotSection<'_>,
        mut save: impl AsyncFnMut(Lsn) -> Result<(), QueryError>,
    ) -> Result<(), PublishError> {
        let (client, outbox, telemetry) = (self.client, &**self.outbox, &*self.telemetry);
        let outbox_name = outbox.postgres.outbox_name().to_owned();
        let receipts = ReceiptStore { outbox_name, queue: ReceiptQueue::default() };
        let issuer = ReceiptIssuer::new(outbox, &receipts, receipt_policies(client, outbox, section).await?);
        let parking = ParkingBuffer::new(self.parked.load(client).await?.queues);
        let epoch = self.parked.epoch.unsigned_abs();
        let mode = PublisherMode::CopiedSlot { epoch };
        let label =
            if self.earlier_passes == 0 { mode.source() } else { RowSource::Table(TableReadingCommand::Recover) };
        let mut mapper = RowMapper::new(self.tables.clone(), label);
        // Rows of one transaction that are parked in different passes need different positions.
        let first_ordinal = u32::from(self.earlier_passes) << 24;
        let mut topics = Vec::new();
        let metrics = PublishMetricsRecorder::new(outbox, telemetry, &mut topics);
        self.sink.begin(section.from..crate::units::Lsn(u64::MAX), catalog::clock_ahead_ms(client).await?);
        let mut publisher =
            Publisher::new(outbox, &mut self.router, &mut self.sink, mode, metrics, parking, section.from)
                .with_receipts(issuer)
                .with_topic_gate(self.topic_gate.clone());
        let mut connection = ParkingConnection::new(client, &self.parked);
        connection.streamed_from = Some(outbox);
        let mut events = VecDeque::new();
        let mut next_row = StreamPosition::default();
        let mut saved = section.from;
        let mut save_at = Instant::now();
        let mut report_at = save_at + PROGRESS_EVERY;
        loop {
            let now = Instant::now();
            publisher.step(now)?;
            publisher.store_rows(&mut connection).await?;
            publisher.observer_mut().flush(std::time::SystemTime::now);
            let uncommitted = publisher.parking().uncommitted();
            let is_open = |publisher: &StreamPublisher| publisher.can_send() && publisher.stopped().is_none();
            if events.is_empty() && is_open(&publisher) {
                events = slot.take(client).await?;
            }
            let needs_data = events.is_empty() && !slot.is_at_end();
            while is_open(&publisher)
                && let Some(event) = events.pop_front()
            {
                match event {
                    SourceEvent::Begin { final_lsn, commit_time, xid } => {
                        debug_assert!((section.from..section.to).contains(&final_lsn), "a commit is in the section");
                        publisher.begin(final_lsn, commit_time);
                        mapper.begin(xid, commit_time);
                        next_row = StreamPosition { commit_lsn: final_lsn, ordinal: first_ordinal };
                    }
                    SourceEvent::Row(row) => {
                        mapper.publish(&row, RowOrigin::Outbox, next_row, &mut publisher, now);
                        next_row.ordinal += 1;
                    }
                    SourceEvent::Skipped(positions) => next_row.ordinal += positions,
                    SourceEvent::UpdateProblem(problem) => show_update_problem(telemetry, &problem),
                    SourceEvent::Commit { end_lsn, .. } => publisher.commit(end_lsn),
                    SourceEvent::Ignored(_) => {}
                }
            }
            let is_read = slot.is_at_end() && events.is_empty();
            // The next step writes the rows that have just been parked.
            let has_parked = publisher.parking().uncommitted() > uncommitted;
            let has_stopped = !has_parked && publisher.has_stopped_fully();
            let is_complete = is_read && publisher.tracker().in_flight().0 == 0;
            let is_over = has_stopped || is_complete;
            if is_over || now >= save_at {
                save_at = now + KEEP_ALIVE_EVERY;
                // The position commits after the parked rows and the receipts, so it cannot survive without them.
                receipts.flush(client).await?;
                let settled = publisher.tracker().watermark().min(section.to);
                if settled > std::mem::replace(&mut saved, settled) {
                    save(settled).await?;
                }
                if is_over {
                    break;
                }
                slot.keep_alive().await?;
            }
            if now >= report_at {
                report_at = now + PROGRESS_EVERY;
                log_progress(&publisher, telemetry);
            }
            let reads = is_open(&publisher) && !is_read;
            let has_decoded_rows = reads && !needs_data;
            let wake_at = publisher.next_iteration(now).unwrap_or(save_at);
            tokio::select! {
                biased;
                () = publisher.sink_mut().woken() => {}
                () = receipts.queue.filled() => receipts.flush(client).await?,
                () = tokio::task::yield_now(), if has_decoded_rows || has_parked => {}
                read = slot.readable(), if reads && needs_data => read?,
                () = sleep_until(wake_at) => {}
            }
        }
        let stopped = publisher.stopped().cloned();
        publisher.release(|_, _, _, _| {}).await;
        let closed = slot.close().await;
        stopped.map_or(closed.map_err(PublishError::from), |why| Err(PublishError::Stopped(why)))
    }
}

/// Returns policies that give every row a receipt, because the horizon never covers these rows.
async fn receipt_policies(
    client: &Client,
    outbox: &Outbox,
    section: &SlotSection<'_>,
) -> Result<Vec<Arc<ReceiptPolicy>>, QueryError> {
    let mut policies = Vec::new();
    for wanted in &section.tables {
        let table = outbox.of_table(&wanted.facts.schema, &wanted.facts.name);
        let policy = ReceiptPolicy::read(client, &table, &wanted.facts, wanted.row_filter.as_deref()).await?;
        policy.require_receipts();
        policies.push(Arc::new(policy));
    }
    Ok(policies)
}

fn log_progress(publisher: &StreamPublisher, telemetry: &Telemetry) {
    let rows = counted(telemetry.metrics.messages_published.get(), "row");
    match publisher.delay() {
        Some(why) => tracing::warn!("published so far: {rows}; {why}"),
        None => tracing::info!("published so far: {rows}"),
    }
}

//! Feeds rows of a table to the same publisher as the stream uses, for `recover`, `backfill` and `replay`, and counts
//! them.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jiff::Timestamp;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use crate::config::{Outbox, Settings};
use crate::database::catalog;
use crate::database::rows::due_rule::Standing;
use crate::database::rows::reader::{TableReader, TableRow};
use crate::database::state::receipts::{ReceiptQueue, ReceiptStore};
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::republish::PublishError;
use crate::features::republish::driving::ParkingConnection;
use crate::kafka::KafkaSink;
use crate::message::identity::RowKey;
use crate::message::outbox::Field;
use crate::message::outbox::{Due, Moment};
use crate::message::router::{PublishOrSkip, Router, TableReadingCommand};
use crate::names::TableName;
use crate::parking;
use crate::parking::buffer::ParkingBuffer;
use crate::parking::messages::ParkedStore;
use crate::parking::messages::recognition::ParkedRows;
use crate::parking::queues::{OrderingScope, ParkedQueues};
use crate::pgoutput::Relation;
use crate::postgres::query::QueryError;
use crate::postgres::{Client, ConnectError};
use crate::status::Telemetry;
use crate::stream::fate::{Fate, ParkCause, fate_of_routed};
use crate::stream::publisher::{PoisonRow, Publisher, PublisherMode, cannot_wait};
use crate::stream::window::gate::RecordGate;
use crate::stream::window::receipts::{ReceiptIssuer, ReceiptPolicy};
use crate::units::{Lsn, StreamPosition};

mod counts;
mod first_pass;
mod latency;
mod progress;
mod receipts;
mod requests;
mod source;

pub(crate) use counts::RowCounts;
use progress::report_progress;
pub(crate) use progress::show_first_rows_wait;
use receipts::ReceiptWriter;
use source::TableMapping;
pub(crate) use source::ValidatedTable;

const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Whether a row from the table was routed, must be queued behind its parked table, or is omitted.
enum TableRowRouting {
    Routed(Result<PublishOrSkip, Box<PoisonRow>>),
    WaitsWithTable {
        message_id: Bytes,
    },
    NotDue(RowKey, Due),
    LeftOut,
    /// The row is left out because its message is parked, but that message has no receipt yet.
    LacksReceipt {
        parked_as: String,
    },
}

/// Publishes the rows of any number of tables in one run. It cannot be used again after an error or a cancellation.
pub(crate) struct TablePublisher<'a> {
    origin: TableReadingCommand,
    /// If this is set, every record goes to this topic instead of its own.
    pub to: Option<Arc<str>>,
    /// Checks each topic before its first record.
    pub topic_gate: Option<Arc<dyn RecordGate>>,
    /// The status of the relay that is recovering, or is publishing its first rows.
    pub telemetry: Option<&'a Telemetry>,
    /// See [`parking::queues::ParkingCause::Deferred`].
    pub defers_topics: bool,
    store: Option<(&'a Client, ParkedStore)>,
    receipts: Option<(&'a Client, ReceiptStore, Vec<Arc<ReceiptPolicy>>)>,
    parking: ParkingBuffer,
    /// The rows that are omitted because they are parked.
    pub parked_rows: ParkedRows,
    /// The omitted rows of a gap whose messages have no receipt, each with its number and the name of its message.
    missing_receipts: VecDeque<(u64, String)>,
    /// The number of rows that were read, and the queues that block their keys from a later row on.
    rows_read: u64,
    coming_queues: VecDeque<(u64, OrderingScope)>,
    /// The number of the last row that is not omitted.
    last_wanted: u64,
    /// The table whose last row is stored together with its receipts.
    pub last_row: Option<LastRowWatch>,
    next_row: StreamPosition,
    pub tally: RowCounts,
}

impl<'a> TablePublisher<'a> {
    pub(crate) fn new(origin: TableReadingCommand) -> TablePublisher<'a> {
        TablePublisher {
            origin,
            to: None,
            topic_gate: None,
            telemetry: None,
            defers_topics: false,
            store: None,
            receipts: None,
            parking: ParkingBuffer::default(),
            parked_rows: ParkedRows::default(),
            missing_receipts: VecDeque::new(),
            rows_read: 0,
            coming_queues: VecDeque::new(),
            last_wanted: u64::MAX,
            last_row: None,
            next_row: StreamPosition::default(),
            tally: RowCounts::default(),
        }
    }

    /// Enables parking. `client` must commit synchronously. With
    /// `settings`, rows that were parked as columns first move to the queues that these settings give them.
    pub(crate) async fn load_parked(
        &mut self,
        client: &'a Client,
        store: ParkedStore,
        settings: Option<&Outbox>,
    ) -> Result<(), QueryError> {
        let name = |was: &Relation| Some(TableName { schema: Some(was.schema.clone()), name: was.name.clone() });
        let loaded = match settings {
            Some(outbox) => {
                store.load_rerouted(client, &mut parking::messages::Rerouting::default(), outbox, name).await?
            }
            None => store.load(client).await?,
        };
        self.parked_rows = ParkedRows::read(client, std::slice::from_ref(&store.slot)).await?;
        let refusing_topic = loaded.refusing_topics.keys().next().map(|topic| topic.as_str().into());
        self.parking = ParkingBuffer::new(loaded.queues);
        self.parking.refusing_topic = refusing_topic;
        self.store = Some((client, store));
        Ok(())
    }

    /// Enables parking without loading the messages that are already parked.
    pub(crate) fn park_in(&mut self, client: &'a Client, store: ParkedStore) {
        self.parking = ParkingBuffer::new(ParkedQueues::default());
        self.store = Some((client, store));
    }

    /// Records the outcome of each row through `client`, with receipts where the tables' `policies` want them.
    pub(crate) fn keep_receipts(&mut self, client: &'a Client, settings: &Settings, policies: Vec<Arc<ReceiptPolicy>>) {
        let outbox_name = settings.postgres.outbox_name().to_owned();
        self.receipts = Some((client, ReceiptStore { outbox_name, queue: ReceiptQueue::default() }, policies));
    }

    /// Rows are parked in reading order just below `lsn`, where the slot continues: after all that it has sent, and
    /// before all that it will send. They follow those that an interrupted attempt has parked there.
    pub(crate) async fn park_before(&mut self, lsn: Lsn) -> Result<(), QueryError> {
        self.next_row.commit_lsn = Lsn(lsn.0.saturating_sub(1));
        if let Some((client, store)) = &self.store {
            self.next_row = store.next_position(client, self.next_row.commit_lsn).await?;
        }
        Ok(())
    }

    /// Counts the rows that `reader` has open, without publishing them.
    pub(crate) async fn count(
        &mut self,
        source: &mut ValidatedTable<'_>,
        reader: &mut TableReader,
    ) -> Result<(), ConnectError> {
        self.find_moment(source).await;
        let mut tally = self.take_tally(source);
        let mut parking = take(&mut self.parking);
        let queues = &mut parking.queues;
        while !reader.is_at_end() {
            reader.fetch().await?;
            while let Some(row) = reader.row().await? {
                match self.prepare(&row, &source.layout, &mut source.router, queues, &mut tally) {
                    TableRowRouting::Routed(Ok(PublishOrSkip::Publish(record))) => {
                        tally.waiting +=
                            u64::from(queues.holds(&record.topic, record.key.as_ref(), StreamPosition::LAST));
                    }
                    TableRowRouting::Routed(Ok(PublishOrSkip::Skip(_))) => tally.skipped += 1,
                    TableRowRouting::Routed(Err(poison)) => {
                        tally.unsendable += 1;
                        tally.first_unsendable.get_or_insert_with(|| poison.to_string());
                    }
                    TableRowRouting::WaitsWithTable { .. } => tally.waiting += 1,
                    TableRowRouting::NotDue(..) | TableRowRouting::LacksReceipt { .. } | TableRowRouting::LeftOut => {}
                }
            }
        }
        (self.tally, self.parking) = (tally, parking);
        Ok(())
    }

    /// Publishes the rows that `reader` has open. Returns when each is confirmed by Kafka or committed as parked.
    pub(crate) async fn publish(
        &mut self,
        source: &mut ValidatedTable<'_>,
        reader: &mut TableReader,
        sink: &mut KafkaSink,
    ) -> Result<(), PublishError> {
        self.find_moment(source).await;
        let mut tally = self.take_tally(source);
        let recovering_relay = self.telemetry.filter(|_| self.origin == TableReadingCommand::Recover);
        tally.latencies = recovering_relay.map(|relay| latency::RowLatencies::new(relay.recovery_began()));
        let parking = take(&mut self.parking);
        let ValidatedTable { table, router, layout, .. } = source;
        let mode =
            if self.defers_topics { PublisherMode::Recovery(self.origin) } else { PublisherMode::Table(self.origin) };
        let mut publisher = Publisher::new(&table.outbox, router, sink, mode, &mut tally, parking, Lsn::INVALID)
            .with_topic_gate(self.topic_gate.clone());
        if let Some((_, store, policies)) = &self.receipts {
            publisher = publisher.with_receipts(ReceiptIssuer::new(&table.outbox, store, policies.clone()));
        }
        let receipt_target = self.receipts.as_ref().map(|(client, store, _)| (*client, store.clone()));
        let mut receipts = ReceiptWriter::new(receipt_target, self.last_row.take());
        // All rows count as one transaction that never ends.
        publisher.begin(self.next_row.commit_lsn, SystemTime::now());
        let mut progress = interval_at(Instant::now() + PROGRESS_EVERY, PROGRESS_EVERY);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let now = Instant::now();
            let before = (publisher.observer().delivered, publisher.observer().delivered_bytes);
            publisher.step(now)?;
            // Parked rows are written as late as possible, for large batches.
            let only_parked_are_left = reader.is_at_end() && publisher.waiting_for_kafka() == 0;
            let blocks_reading = publisher.parking().full || !publisher.window_has_room();
            if (only_parked_are_left || blocks_reading)
                && let Some((client, store)) = &self.store
            {
                let mut parking = ParkingConnection::new(client, store);
                while let Some(request) = publisher.poll_request() {
                    // Receipts and parked rows may share a connection.
                    receipts.end_write().await?;
                    publisher.carry_out(request, &mut parking).await?;
                }
            }
            if let Some(Telemetry { metrics, .. }) = recovering_relay {
                if let Some(mut latencies) = publisher.observer_mut().latencies.take() {
                    latencies.flush(metrics, publisher.sink());
                    publisher.observer_mut().latencies = Some(latencies);
                }
                metrics.messages_published.inc_by(publisher.observer().delivered - before.0);
                metrics.bytes_published.inc_by(publisher.observer().delivered_bytes - before.1);
            }
            let is_full = publisher.parking().full;
            if let Some(cause) = publisher.stopped() {
                if !is_full {
                    return Err(PublishError::Stopped(cause.clone()));
                }
                // The messages that fit are stored first, so that the user has something to retry or discard.
                if publisher.parking().uncommitted() == 0 {
                    receipts.finish().await?;
                    return Err(PublishError::ParkingFull(cause.clone()));
                }
            }
            if reader.is_at_end() && !is_full && publisher.tracker().in_flight().0 == 0 {
                self.last_row = receipts.finish().await?;
                self.parking = publisher.into_parking();
                self.tally = tally;
                return Ok(());
            }
            let open = publisher.can_send() && !is_full && !receipts.is_behind();
            let next_iteration = publisher.next_iteration(now);
            if open && reader.needs_fetch() {
                reader.fetch().await.map_err(PublishError::read)?;
                // Rows that have already arrived never suspend this task, and the receipts' connection has another one.
                tokio::task::yield_now().await;
            }
            tokio::select! {
                biased;
                _ = progress.tick() => report_progress(&publisher, self.origin, self.telemetry),
                written = receipts.write_next() => written?,
                // Deliveries free space in the window, so they take precedence over new rows.
                () = publisher.sink_mut().woken() => {}
                row = reader.row(), if open && !reader.is_at_end() => if let Some(row) = row.map_err(PublishError::read)? {
                    self.on_row(&row, layout, &mut publisher, now);
                },
                () = sleep_until(next_iteration.unwrap_or(now)), if next_iteration.is_some() => {}
            }
        }
    }

    /// Determines the moment with which the time in an undecided column is compared.
    async fn find_moment(&self, source: &mut ValidatedTable<'_>) {
        // A replay has no store in which it could park a row.
        let Some((parking_client, _)) = &self.store else { return };
        if !source.layout.mapping.undecided().iter().any(|column| column.field == Field::AvailableAt) {
            return;
        }
        // The connection that parks the rows of a gap is inside a transaction.
        let client = self.receipts.as_ref().map_or(*parking_client, |(client, ..)| *client);
        let now_ms = Timestamp::now().as_millisecond() + catalog::clock_ahead_ms(client).await.unwrap_or(0);
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms.unsigned_abs());
        source.layout.moment = Some(Moment::Read(now));
    }

    fn take_tally(&mut self, source: &mut ValidatedTable<'_>) -> RowCounts {
        if take(&mut source.is_new) {
            // The ids of different tables do not form a range.
            self.tally.first_id = None;
            self.tally.last_id = None;
        }
        take(&mut self.tally)
    }

    fn on_row(
        &mut self,
        read: &TableRow,
        layout: &TableMapping,
        publisher: &mut Publisher<&mut RowCounts>,
        now: Instant,
    ) {
        if publisher.waiting_for_kafka() == 0 {
            publisher.reset_stall_timer(now);
        }
        let position = self.next_row;
        // Rows with equal ordinals keep the order in which they are inserted.
        self.next_row.ordinal = (position.ordinal + 1).min(u32::MAX - 1);
        let (router, queues, counts) = publisher.routing();
        let fate = match self.prepare(read, layout, router, queues, counts) {
            TableRowRouting::Routed(routed) => fate_of_routed(routed, &layout.mapping, position, publisher),
            TableRowRouting::WaitsWithTable { message_id } => {
                Fate::Park(ParkCause::BehindTable { message_id: Some(message_id) })
            }
            TableRowRouting::NotDue(key, due) => Fate::Wait(key, due),
            TableRowRouting::LacksReceipt { parked_as } => return publisher.issue_parked_receipt(&read.row, parked_as),
            TableRowRouting::LeftOut => return,
        };
        publisher.accept(&read.row, position, fate, now);
    }

    /// Routes a row, and counts it if it is sent or left out.
    fn prepare(
        &mut self,
        TableRow { row, marked, standing }: &TableRow,
        layout: &TableMapping,
        router: &mut Router,
        queues: &mut ParkedQueues,
        tally: &mut RowCounts,
    ) -> TableRowRouting {
        self.rows_read += 1;
        if let Some((_, scope)) = self.coming_queues.pop_front_if(|(first_row, _)| *first_row == self.rows_read) {
            queues.hold(scope, StreamPosition::default());
        }
        let id_or = |default: &[u8]| {
            let id = layout.id_column.and_then(|column| row.text(column));
            String::from_utf8_lossy(id.as_deref().unwrap_or(default)).into_owned()
        };
        let mut message = match layout.moment {
            Some(moment) => layout.mapping.message_at(row, moment),
            None => layout.mapping.message(row),
        };
        let id = message
            .as_ref()
            .map_or_else(|_| layout.mapping.readable(row).message_id, |message| message.message_id.clone());
        // The row is published from the parked table after the messages that are ahead of it.
        let parked = if self.rows_read > self.last_wanted {
            let missing_receipt = self.missing_receipts.pop_front_if(|(row, _)| *row == self.rows_read);
            Some(missing_receipt.map(|(_, parked_as)| parked_as))
        } else {
            self.parked_rows.take(&id, || layout.describe(row, router, self.origin))
        };
        if let Some(missing_receipt) = parked {
            tally.parked += 1;
            return missing_receipt
                .map_or(TableRowRouting::LeftOut, |parked_as| TableRowRouting::LacksReceipt { parked_as });
        }
        if *standing == Standing::Cancelled {
            tally.cancelled += 1;
            return TableRowRouting::LeftOut;
        }
        if let Standing::Waits(due) = *standing {
            if let Some(key) = layout.key(row) {
                tally.not_due += 1;
                return TableRowRouting::NotDue(key, due);
            }
            message = Err(cannot_wait());
        }
        if queues.has(&layout.scope) {
            return TableRowRouting::WaitsWithTable { message_id: id };
        }
        let unreadable = |poison| {
            PoisonRow::unreadable(format!("id {}", id_or(b"unknown")), Some(id).filter(|id| !id.is_empty()), poison)
        };
        let message = match message {
            Ok(message) => message,
            Err(poison) => return TableRowRouting::Routed(Err(unreadable(poison))),
        };
        tally.note_creation(message.created_at.as_deref());
        let mut routed = router.route_from_table(&message, row, self.origin);
        tally.excluded += u64::from(matches!(routed, Ok(PublishOrSkip::Skip(_))));
        if let Ok(PublishOrSkip::Publish(record)) = &mut routed {
            if let Some(to) = &self.to {
                // In its own topic, the record would follow newer records with the same key.
                if record.topic == *to {
                    tally.in_own_topic += 1;
                    return TableRowRouting::LeftOut;
                }
                record.topic = to.clone();
            }
            if !queues.holds(&record.topic, record.key.as_ref(), StreamPosition::LAST) {
                let id = tally.last_id.insert(id_or(&message.message_id));
                tally.first_id.get_or_insert_with(|| id.clone());
                tally.rows += 1;
                tally.marked += u64::from(*marked);
                *tally.topic(&record.topic) += 1;
            }
        }
        TableRowRouting::Routed(routed.map_err(|poison| PoisonRow::unroutable(&message, poison)))
    }
}

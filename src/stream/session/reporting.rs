//! Passes the state of a session's components to the metrics and the status. Nothing here affects a row.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::Session;
use super::reporter::ReadProgress;
use crate::postgres::replication::stream::Transport;
use crate::status::{Target, WarningKind};

impl<S: Transport> Session<'_, S> {
    pub(super) fn report_deliveries(&mut self) {
        self.publisher.observer_mut().flush(SystemTime::now);
        for reason in self.publisher.sink_mut().take_rebuilds() {
            self.telemetry.metrics.retry(Target::Kafka, reason);
        }
        let (messages, bytes) = self.publisher.tracker().in_flight();
        self.telemetry.in_flight(messages as u64, bytes as u64);
    }

    pub(super) fn report_iteration(&mut self, was_running: bool, now: Instant) {
        if was_running && self.publisher.stopped().is_some() {
            self.report_state(now);
        }
        self.telemetry.record_iteration();
    }

    /// Handles a period of length `pause` in which the loop did not run. No delivery reports could be processed during
    /// it, so it does not count as a stall.
    pub(super) fn on_suspended(&mut self, pause: Duration, now: Instant) {
        tracing::warn!(
            "walpost made no progress for {} s: the process was suspended, got no CPU time, or handled a very large \
             row; Postgres closes the replication connection if such a pause exceeds wal_sender_timeout",
            pause.as_secs()
        );
        self.publisher.discount_pause(pause, now);
        self.reporter.discount(pause, now);
    }

    pub(super) fn report_state(&mut self, now: Instant) {
        self.telemetry.metrics.receipts_dropped.inc_by(self.publisher.take_dropped_receipts());
        if self.checkpoint_tracker.has_progressed() {
            self.reporter.unreadable = None;
        }
        let sink = self.publisher.sink_mut();
        self.telemetry.metrics.kafka_records_lost.inc_by(sink.take_lost());
        let delays = sink.take_throttled();
        let reason = sink.producer_reason();
        self.telemetry.producer(sink.is_direct(), reason, sink.is_throttled(), delays);
        if let Some(shortage) = sink.connection_shortage(now) {
            self.telemetry.warn(WarningKind::ConnectionShortage, &shortage);
        }
        let reading =
            ReadProgress { pause: self.read_pause(), received: self.stream.received(), late_at: self.late_at };
        self.reporter.report(self.telemetry, &self.publisher, &self.read_state, &self.server, reading);
        let (is_connected, _) = self.publisher.sink().connection();
        let deferred_need_kafka = self.publisher.has_deferred() && !is_connected;
        if self.publisher.tracker().is_idle() && !deferred_need_kafka {
            self.publisher.reset_stall_timer(now);
        }
    }

    pub(super) fn report_parked(&self) {
        let queues = &self.publisher.parking().queues;
        self.telemetry.parked(queues.messages(), queues.scopes() as u64);
    }
}

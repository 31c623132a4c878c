//! The definitions of the relay's metrics. They have their own registry, so that no library can add to them. Label
//! values are bounded: reasons are constants, there are at most [`TOPICS_MAX`] topics, and keys and ids are never
//! labels.
//!
//! The main loop counts up to half a million rows a second, so it keeps a [`TopicMetrics`] for each topic and updates
//! it in batches. Only [`super::Telemetry`] sets the gauges that mirror the status, and they are NaN while unknown.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use prometheus::core::Collector;
use prometheus::{
    Counter, CounterVec, Gauge, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry,
};

use super::failover::FailoverMetrics;
use super::health::{State, Status, WalStatus};
use super::latency_histogram::LatencyHistogram;
use super::lateness::LateCounter;
use super::topic_metrics::TopicMetrics;
use crate::message::outbox::PoisonReason;

/// The values of the label `kind` of `walpost_changes_ignored_total`.
const IGNORED_CHANGES: &str =
    "update delete truncate message message_not_transactional stream_abort foreign_row malformed_report";

/// The maximum number of values of the label `topic`. Additional topics are counted under [`OTHER`]. A topic template
/// can produce any number of topics, and each one costs about twenty series.
pub(crate) const TOPICS_MAX: usize = 100;

/// The value of the label `topic` for all topics beyond [`TOPICS_MAX`].
pub(crate) const OTHER: &str = "other";

/// The bucket bounds in seconds, from the latency of an idle relay to that of an outage.
pub(super) const LATENCY_BUCKETS: [f64; 17] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0];

/// The values of the label `reason` for retries of a Postgres connection.
const POSTGRES_RETRIES: [&str; 14] = [
    "unreachable",
    "shutting_down",
    "too_many_connections",
    "slot_in_use",
    "auth",
    "no_database",
    "not_permitted",
    "tls",
    "pooler",
    "read_only",
    "undefined_object",
    "object_not_in_state",
    "protocol",
    "other",
];

label_enum! {
    /// The values of the label `target`.
    Target {
        Postgres = "postgres",
        Kafka = "kafka",
    }
}

label_enum! {
    /// The activities on which the main loop spends its time.
    Activity {
        /// The loop reads, routes, produces or handles acknowledgements.
        Work = "work",
        /// There is nothing to read.
        WaitingForPostgres = "waiting_for_postgres",
        /// The window is full, or the producer cannot accept a record.
        WaitingForKafka = "waiting_for_kafka",
        /// Reading is paused because the relay has stopped, is shutting down or has just taken over, or because another
        /// step must finish first.
        Paused = "paused",
    }
}

/// The metrics of one relay. Callers update the public fields directly, and the others through methods.
pub struct Metrics {
    pub(super) registry: Registry,
    /// The metrics that are the same for every relay in the process.
    pub(super) process: Registry,
    topics: Mutex<HashMap<String, TopicMetrics>>,
    end_to_end_latency: HistogramVec,
    pub(super) late: Arc<LateCounter>,
    /// The time from handing a record to the producer to its acknowledgement.
    pub publish_latency: Histogram,
    pub messages_published: IntCounter,
    pub bytes_published: IntCounter,
    messages_failed: IntCounterVec,
    pub messages_parked: IntCounter,
    pub messages_skipped: IntCounter,
    pub scheduled_events: IntGauge,
    pub marked_rows: IntCounter,
    /// Receipts that could not be written. Their rows stay in the outbox.
    pub receipts_dropped: IntCounter,
    pub kafka_records_lost: IntCounter,
    pub(super) failover: FailoverMetrics,
    changes_ignored: IntCounterVec,
    streamed_transactions: IntCounterVec,
    retries: IntCounterVec,
    /// 1 while this relay holds the slot.
    pub leader: IntGauge,
    pub connectors_restarted: IntGauge,
    /// The planner's estimate, or NaN until it is known.
    pub outbox_rows: Gauge,
    /// The clock of the Postgres server minus the local clock.
    pub clock_skew: Gauge,
    /// Precise latencies from commit to acknowledgement, which are recorded only once a caller has requested them.
    fine_latencies: OnceLock<Mutex<LatencyHistogram>>,
    spill_bytes: IntCounter,
    loop_seconds: [Counter; Activity::ALL.len()],
    pub(super) in_flight_messages: IntGauge,
    pub(super) in_flight_bytes: IntGauge,
    pub(super) kafka_producers: IntGauge,
    pub(super) kafka_throttled_seconds: Counter,
    pub(super) oldest_unconfirmed_age: Gauge,
    pub(super) confirmed_flush_age: Gauge,
    parked_messages: IntGauge,
    slot_lag_bytes: Gauge,
    slot_retained_wal_bytes: Gauge,
    slot_safe_wal_bytes: Gauge,
    slot_wal_status: IntGaugeVec,
    connected: IntGaugeVec,
    state: IntGaugeVec,
}

impl Metrics {
    /// Registers all metrics. `version` and `details`, such as `("librdkafka", "2.12.1")`, become labels of
    /// `walpost_build_info`. `shard` becomes a label of every metric that belongs to this relay.
    pub fn new(version: &str, details: &[(&str, &str)], shard: Option<u32>) -> Metrics {
        let labels = shard.map(|shard| HashMap::from([("shard".to_owned(), shard.to_string())]));
        let registry = Registry::new_custom(None, labels).expect("the label is valid");
        let process = Registry::new();
        #[cfg(target_os = "linux")]
        process
            .register(Box::new(prometheus::process_collector::ProcessCollector::for_self()))
            .expect("the registry is empty");

        let mut build =
            Opts::new("walpost_build_info", "Always 1. The labels give the versions of walpost and its libraries.")
                .const_label("version", version);
        for (name, value) in details {
            build = build.const_label(*name, *value);
        }
        add(&process, IntGauge::with_opts(build)).set(1);

        let counter = |name, help| add(&registry, IntCounter::new(name, help));
        let counters = |name, help, labels: &[&str]| add(&registry, IntCounterVec::new(Opts::new(name, help), labels));
        let gauge = |name, help| add(&registry, IntGauge::new(name, help));
        let gauges = |name, help, label| add(&registry, IntGaugeVec::new(Opts::new(name, help), &[label]));
        let unknown = |name, help| unknown_gauge(&registry, name, help);
        let latency = |name: &str, help: &str| HistogramOpts::new(name, help).buckets(LATENCY_BUCKETS.to_vec());

        let metrics = Metrics {
            topics: Mutex::default(),
            late: Arc::default(),
            fine_latencies: OnceLock::new(),
            end_to_end_latency: add(
                &registry,
                HistogramVec::new(
                    latency(
                        "walpost_end_to_end_latency_seconds",
                        "Time from a row's commit to the broker's acknowledgement. It includes any clock skew between \
                         Postgres and the relay.",
                    ),
                    &["topic"],
                ),
            ),
            publish_latency: add(
                &registry,
                Histogram::with_opts(latency(
                    "walpost_publish_latency_seconds",
                    "Time from handing a record to the producer to the broker's acknowledgement.",
                )),
            ),
            messages_published: counter("walpost_messages_published_total", "Records that the broker acknowledged."),
            bytes_published: counter(
                "walpost_bytes_published_total",
                "Bytes of the acknowledged records: key, value and headers, before compression.",
            ),
            messages_failed: counters(
                "walpost_messages_failed_total",
                "Messages that could not be sent in their current form, by reason. Each is parked or skipped, or \
                 stops the relay.",
                &["reason"],
            ),
            messages_parked: counter("walpost_messages_parked_total", "Messages that were parked."),
            parked_messages: gauge("walpost_parked_messages", "Messages that are currently parked."),
            messages_skipped: counter(
                "walpost_messages_skipped_total",
                "Rows that were deliberately not published, because they were already in the topic, empty, or skipped \
                 by policy.",
            ),
            scheduled_events: gauge(
                "walpost_scheduled_events",
                "Events that wait for their due time, in the outbox or its scheduled table. At most 1,000 of each are counted.",
            ),
            marked_rows: counter(
                "walpost_rows_inserted_marked_total",
                "Rows that were inserted with the published mark already set, as by a restore. See skip_marked_rows.",
            ),
            receipts_dropped: counter(
                "walpost_receipts_dropped_total",
                "Receipts that could not be written. Their rows are in Kafka, but may stay in the outbox.",
            ),
            kafka_records_lost: counter(
                "walpost_kafka_records_lost_total",
                "Records that Kafka has lost after acknowledging them. The log names their rows.",
            ),
            failover: FailoverMetrics::new(&registry),
            changes_ignored: counters(
                "walpost_changes_ignored_total",
                "Changes in the WAL that were skipped because they are not inserts into the outbox, by kind.",
                &["kind"],
            ),
            streamed_transactions: counters(
                "walpost_streamed_transactions_total",
                "Large transactions that Postgres sent while they were in progress, by outcome.",
                &["outcome"],
            ),
            retries: counters(
                "walpost_retries_total",
                "Failed attempts that are retried, by target and reason.",
                &["target", "reason"],
            ),
            leader: gauge("walpost_leader", "1 while this relay holds the slot, and 0 while it is a standby."),
            connectors_restarted: gauge(
                "walpost_connectors_restarted",
                "Connectors whose slots have been read again since walpost took over from them.",
            ),
            outbox_rows: unknown(
                "walpost_outbox_rows",
                "The planner's estimate of the number of rows in the outbox table.",
            ),
            clock_skew: unknown(
                "walpost_clock_skew_seconds",
                "The clock of the Postgres server minus the relay's clock. This difference affects every end-to-end \
                 latency.",
            ),
            spill_bytes: counter(
                "walpost_spill_bytes_total",
                "Bytes of large transactions that Postgres spilled to disk while decoding for the slot.",
            ),
            loop_seconds: {
                let opts = Opts::new(
                    "walpost_loop_seconds_total",
                    "Time that the main loop spent working, waiting for Postgres, waiting for Kafka, or paused.",
                );
                let seconds = add(&registry, CounterVec::new(opts, &["doing"]));
                Activity::ALL.map(|activity| seconds.with_label_values(&[activity.as_str()]))
            },
            kafka_producers: gauge("walpost_kafka_producers", "The number of Kafka producers in use."),
            kafka_throttled_seconds: add(
                &registry,
                Counter::new(
                    "walpost_kafka_throttled_seconds_total",
                    "The sum of the delays that brokers have imposed because of a quota.",
                ),
            ),
            in_flight_messages: gauge("walpost_in_flight_messages", "Rows read and not yet acknowledged."),
            in_flight_bytes: gauge("walpost_in_flight_bytes", "Bytes of the rows read and not yet acknowledged."),
            oldest_unconfirmed_age: unknown(
                "walpost_oldest_unconfirmed_age_seconds",
                "Age of the oldest row that is known to be waiting for Postgres or Kafka. 0 if there is none.",
            ),
            confirmed_flush_age: unknown(
                "walpost_confirmed_flush_age_seconds",
                "Time since the relay last saved its checkpoint, whether or not the position had advanced.",
            ),
            slot_lag_bytes: unknown(
                "walpost_slot_lag_bytes",
                "Bytes of WAL from the slot's confirmed position to the end of the WAL.",
            ),
            slot_retained_wal_bytes: unknown(
                "walpost_slot_retained_wal_bytes",
                "Bytes of WAL that Postgres retains for the slot. A value far above the lag indicates an open \
                 transaction.",
            ),
            slot_safe_wal_bytes: unknown(
                "walpost_slot_safe_wal_bytes",
                "Bytes of WAL that can still be written before the slot is invalidated. NaN if there is no limit.",
            ),
            slot_wal_status: gauges(
                "walpost_slot_wal_status",
                "1 for the slot's current wal_status, 0 for the others.",
                "status",
            ),
            connected: gauges("walpost_connected", "1 while the relay is connected to this target.", "target"),
            state: gauges("walpost_state", "1 for the relay's current state, 0 for the others.", "state"),
            registry,
            process,
        };
        metrics.initialize_labels();
        metrics
    }

    /// Starts the known label values at 0. `rate` would miss the first event of a counter that did not exist before.
    fn initialize_labels(&self) {
        self.topic(OTHER);
        for reason in PoisonReason::ALL {
            self.messages_failed.with_label_values(&[reason.as_str()]);
        }
        self.expect_retries(Target::Postgres, POSTGRES_RETRIES);
        for kind in IGNORED_CHANGES.split(' ') {
            self.changes_ignored.with_label_values(&[kind]);
        }
        for outcome in ["committed", "rolled_back", "fallback"] {
            self.streamed_transactions.with_label_values(&[outcome]);
        }
    }

    /// Starts the retry counters for these reasons at 0.
    pub fn expect_retries(&self, target: Target, reasons: impl IntoIterator<Item = &'static str>) {
        for reason in reasons {
            self.retries.with_label_values(&[target.as_str(), reason]);
        }
    }

    /// Returns the counters of a topic. This takes a lock, so call it once per topic rather than for each row.
    pub fn topic(&self, name: &str) -> TopicMetrics {
        let mut topics = self.topics.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(topic) = topics.get(name) {
            return topic.clone();
        }
        // The map also contains `OTHER`, which does not count toward the limit.
        if topics.len() > TOPICS_MAX
            && let Some(other) = topics.get(OTHER)
        {
            return other.clone();
        }
        let topic = TopicMetrics {
            own: IntCounter::new("published", "Records published to one topic.").expect("the metric is valid"),
            messages: self.messages_published.clone(),
            bytes: self.bytes_published.clone(),
            end_to_end: self.end_to_end_latency.with_label_values(&[name]),
            late: self.late.clone(),
        };
        topics.insert(name.to_owned(), topic.clone());
        topic
    }

    /// Returns the number of published messages for each topic that has any.
    pub(crate) fn published_by_topic(&self) -> Vec<(String, u64)> {
        let topics = self.topics.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = topics.iter().map(|(name, topic)| (name.clone(), topic.own.get()));
        counts.filter(|(_, published)| *published > 0).collect()
    }

    /// Returns each topic's histogram of the latency from commit to acknowledgement.
    pub(super) fn end_to_end_latencies(&self) -> Vec<prometheus::proto::MetricFamily> {
        self.end_to_end_latency.collect()
    }

    /// Returns the histogram of the latency from the producer to the acknowledgement.
    pub(super) fn publish_latencies(&self) -> Vec<prometheus::proto::MetricFamily> {
        self.publish_latency.collect()
    }

    /// Records the latency from the producer to the acknowledgement for `messages` records.
    pub fn observe_publish(&self, latency: Duration, messages: u64) {
        observe(&self.publish_latency, latency, messages);
    }

    /// Counts a message that cannot be sent in its current form.
    pub fn failed(&self, reason: &'static str) {
        self.messages_failed.with_label_values(&[reason]).inc();
    }

    /// Returns and resets the precise latencies. The first call starts recording them.
    pub fn take_fine_latencies(&self) -> LatencyHistogram {
        let kept = self.fine_latencies.get_or_init(|| Mutex::new(LatencyHistogram::default()));
        std::mem::take(&mut *kept.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Records a precise latency for `messages` rows, if recording has been started.
    pub fn observe_finely(&self, latency: Duration, messages: u64) {
        if let Some(kept) = self.fine_latencies.get() {
            kept.lock().unwrap_or_else(PoisonError::into_inner).add(latency, messages);
        }
    }

    /// Adds to the time that the main loop has spent on an activity.
    pub fn spent(&self, activity: Activity, time: Duration) {
        self.loop_seconds[activity as usize].inc_by(time.as_secs_f64());
    }

    /// Returns the seconds that the main loop has spent on an activity.
    pub fn seconds(&self, activity: Activity) -> f64 {
        self.loop_seconds[activity as usize].get()
    }

    /// Counts a failed attempt that will be retried.
    pub fn retry(&self, target: Target, reason: &'static str) {
        self.retries.with_label_values(&[target.as_str(), reason]).inc();
    }

    /// Counts a change in the WAL that was skipped because it is not an inserted row.
    pub fn ignored(&self, kind: &'static str) {
        self.changes_ignored.with_label_values(&[kind]).inc();
    }

    /// Counts a streamed transaction that has ended, or that is read again with protocol version 1.
    pub(crate) fn streamed(&self, outcome: &'static str) {
        self.streamed_transactions.with_label_values(&[outcome]).inc();
    }

    /// Copies `pg_stat_replication_slots.spill_bytes`, which an administrator may reset.
    pub fn spilled(&self, total_bytes: u64) {
        self.spill_bytes.reset();
        self.spill_bytes.inc_by(total_bytes);
    }

    /// Sets every gauge that mirrors the status.
    pub(super) fn mirror(&self, status: &Status) {
        let known = |value: Option<f64>| value.unwrap_or(f64::NAN);
        self.parked_messages.set(status.parked.messages.unwrap_or(0) as i64);
        self.slot_lag_bytes.set(known(status.lag_bytes.map(|bytes| bytes as f64)));
        self.slot_retained_wal_bytes.set(known(status.slot.retained_wal_bytes.map(|bytes| bytes as f64)));
        self.slot_safe_wal_bytes.set(known(status.slot.safe_wal_bytes.map(|bytes| bytes as f64)));

        let current = status.slot.wal_status.map_or("unknown", WalStatus::as_str);
        for word in WalStatus::ALL.map(WalStatus::as_str).into_iter().chain(["unknown"]) {
            self.slot_wal_status.with_label_values(&[word]).set((word == current).into());
        }
        for state in State::ALL.into_iter().filter(|state| *state != State::NotRunning) {
            self.state.with_label_values(&[state.as_str()]).set((state == status.state).into());
        }
        for (target, end) in [(Target::Postgres, &status.postgres), (Target::Kafka, &status.kafka)] {
            let connected = self.connected.with_label_values(&[target.as_str()]);
            connected.set((end.connected == Some(true)).into());
        }
    }
}

/// Observes a value `count` times. Larger counts use a local histogram, which needs no atomic operations until it is
/// flushed.
pub(super) fn observe(histogram: &Histogram, latency: Duration, count: u64) {
    let seconds = latency.as_secs_f64();
    if count < 4 {
        for _ in 0..count {
            histogram.observe(seconds);
        }
        return;
    }
    let local = histogram.local();
    for _ in 0..count {
        local.observe(seconds);
    }
    local.flush();
}

/// Registers a metric and returns it.
///
/// # Panics
///
/// Panics if a name or a label is invalid or already registered, which is a programming error.
pub(super) fn add<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("the metric is valid");
    registry.register(Box::new(metric.clone())).expect("the metric's name is unique");
    metric
}

/// Registers a gauge that is NaN until its value is known.
pub(super) fn unknown_gauge(registry: &Registry, name: &str, help: &str) -> Gauge {
    let gauge = add(registry, Gauge::new(name, help));
    gauge.set(f64::NAN);
    gauge
}

//! Records the streamed rows in metrics and traces. Consecutive deliveries with equal values are observed together,
//! because updating a histogram costs more than tracking a row.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::config::Settings;
use crate::kafka::{KafkaSink, Ticket, TopicIndex};
use crate::message::router::Record;
use crate::status::{Metrics, SilenceWatch, Telemetry, TopicMetrics, Trace, TraceExporter};
use crate::stream::publisher::{DeliveredRecord, PublishObserver};

/// The number of buffered deliveries that triggers a flush. It keeps the buffer within the CPU cache.
const FLUSH_AT: usize = 512;

/// Observes a session's publisher, and updates the metrics and exports spans for its rows.
pub(crate) struct PublishMetricsRecorder<'a> {
    settings: &'a Settings,
    telemetry: &'a Telemetry,
    pub(crate) metrics: &'a Metrics,
    silence: SilenceWatch,
    /// The metrics of each topic, indexed by [`TopicIndex`].
    topics: &'a mut Vec<TopicMetrics>,
    traces: Option<Arc<TraceExporter>>,
    /// Records in flight that continue a trace, with topic and message id.
    spans: HashMap<Ticket, (Trace, Arc<str>, Option<String>)>,
    /// The records that were delivered since the last flush.
    delivered: Vec<DeliveredRecord>,
}

impl<'a> PublishMetricsRecorder<'a> {
    pub(crate) fn new(settings: &'a Settings, telemetry: &'a Telemetry, topics: &'a mut Vec<TopicMetrics>) -> Self {
        let metrics = &telemetry.metrics;
        let traces = telemetry.traces();
        PublishMetricsRecorder {
            settings,
            telemetry,
            metrics,
            silence: SilenceWatch::new(),
            topics,
            traces,
            spans: HashMap::new(),
            delivered: Vec::new(),
        }
    }

    /// Returns the metrics of a topic, which are looked up only on first use.
    pub(super) fn topic(&mut self, topic: TopicIndex, sink: &KafkaSink) -> &TopicMetrics {
        for id in (0..=topic.0).skip(self.topics.len()) {
            self.topics.push(self.metrics.topic(&sink.topic_name(TopicIndex(id))));
        }
        &self.topics[topic.0 as usize]
    }

    pub(crate) fn flush(&mut self, clock: impl FnOnce() -> SystemTime) {
        if self.delivered.is_empty() {
            return;
        }
        let now = clock();
        let mut longest = Duration::ZERO;
        for run in self.delivered.chunk_by(|a, b| a.publish_latency == b.publish_latency) {
            self.metrics.observe_publish(run[0].publish_latency, run.len() as u64);
            longest = longest.max(run[0].publish_latency);
        }
        if let Some(silence) = self.silence.observe(now, longest) {
            self.telemetry.kafka_was_silent(silence);
        }
        for run in self.delivered.chunk_by(|a, b| (a.topic, a.commit_time, a.age) == (b.topic, b.commit_time, b.age)) {
            let topic = &self.topics[run[0].topic.0 as usize];
            let messages = run.len() as u64;
            topic.published(messages, run.iter().map(|record| record.bytes as u64).sum());
            let Some(commit_time) = run[0].commit_time else { continue };
            let latency = now.duration_since(commit_time).unwrap_or(Duration::ZERO).saturating_sub(run[0].age);
            topic.observe_end_to_end(latency, messages);
            self.metrics.observe_finely(latency, messages);
        }
        self.delivered.clear();
    }
}

impl PublishObserver for PublishMetricsRecorder<'_> {
    fn sent(&mut self, ticket: Ticket, record: &Record) {
        let Some(traces) = &self.traces else { return };
        let text = |name| record.header(name).and_then(|value| str::from_utf8(value).ok());
        let Some(trace) = text("traceparent").and_then(|parent| traces.of(parent, text("tracestate"))) else { return };
        // Parked and skipped records leave their spans behind.
        if self.spans.len() / 2 >= self.settings.window.messages {
            self.spans.clear();
        }
        self.spans.insert(ticket, (trace, record.topic.clone(), text(&self.settings.headers.id).map(str::to_owned)));
    }

    fn delivered(&mut self, record: DeliveredRecord, sink: &KafkaSink) {
        if let Some(traces) = self.traces.as_ref().filter(|_| !self.spans.is_empty())
            && let Some(((trace, topic, id), commit_time)) = self.spans.remove(&record.ticket).zip(record.commit_time)
        {
            traces.published(&trace, &topic, id, commit_time..SystemTime::now() - record.age);
        }
        self.topic(record.topic, sink);
        self.delivered.push(record);
        if self.delivered.len() >= FLUSH_AT {
            self.flush(SystemTime::now);
        }
    }

    fn failed(&mut self, reason: &'static str) {
        self.metrics.failed(reason);
    }

    fn committed_as_parked(&mut self, messages: u64) {
        self.metrics.messages_parked.inc_by(messages);
    }

    fn ignored(&mut self, kind: &'static str) {
        self.metrics.ignored(kind);
    }

    fn skipped(&mut self) {
        self.metrics.messages_skipped.inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_delivery_is_counted_once_however_they_are_grouped() {
        let settings = Settings::default();
        let telemetry = Telemetry::new("0", &[]);
        let metrics = &telemetry.metrics;
        let topics = [metrics.topic("a"), metrics.topic("b")];
        let mut known = topics.to_vec();
        let clock = SystemTime::now();
        let mut observer = PublishMetricsRecorder::new(&settings, &telemetry, &mut known);
        let at = |seconds| Some(clock - Duration::from_secs(seconds));
        let added = [(0, at(9), 1), (0, at(9), 1), (0, at(8), 1), (1, at(8), 2), (1, None, 2), (0, at(9), 3)];
        for (topic, commit_time, millis) in added {
            let ticket = Ticket(0);
            let topic = TopicIndex(topic);
            let publish_latency = Duration::from_millis(millis);
            let age = Duration::from_secs(topic.0.into());
            observer.delivered.push(DeliveredRecord { ticket, topic, bytes: 10, publish_latency, age, commit_time });
        }
        observer.flush(|| clock);
        observer.flush(|| clock);
        assert_eq!((metrics.messages_published.get(), metrics.bytes_published.get()), (6, 60));
        assert_eq!(metrics.publish_latency.get_sample_count(), 6);
        let sum = metrics.publish_latency.get_sample_sum();
        assert!((sum - 0.010).abs() < 1e-9, "{sum}");
        // The delivery without a commit time has no end-to-end latency.
        let observed = topics.each_ref().map(|topic| topic.observed());
        assert_eq!(observed.map(|(count, seconds)| (count, seconds.round())), [(4, 35.0), (1, 7.0)]);
    }
}

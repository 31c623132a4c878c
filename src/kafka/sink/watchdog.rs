//! Acts on missing delivery reports. The producers first look up the leaders and retry by themselves, which cannot
//! duplicate a record. They are replaced only if a *probe*, a request by a new client, shows that this may help.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::overdue::{CHECK_EVERY, OverdueRecord};
use super::{KafkaSink, SinkPhase};
use crate::kafka::metadata::{MetadataRequest, ProbeRequest, TopicHealthReport, UnderMinIsr};
use crate::kafka::refusal::TopicProblem;

/// A producer with a record of this age is *late*, and its further requests get the extended time limit. By default,
/// Kafka does not replace a silent leader any sooner.
const LATE_AFTER: Duration = Duration::from_secs(7);

impl KafkaSink {
    /// Adapts the time limits of the producers, and lets them look for new leaders while a record is overdue.
    pub(super) fn check_overdue(&mut self, now: Instant) {
        // librdkafka reports a request to a removed broker as not stored, so a drain would omit its read-back.
        let SinkPhase::Producing { .. } = self.mode else { return };
        if !self.overdue.start_check(now) {
            return;
        }
        let is_throttled = self.brokers.is_throttled(now);
        let record = if is_throttled { None } else { self.overdue_record(now) };
        let oldest = if record.is_some() { self.pending.oldest_by_generation() } else { BTreeMap::new() };
        self.overdue.observe(record, now);
        let topic = self.overdue.start_refresh(now);
        for (producer, generation) in self.producers.with_generations() {
            let age = oldest.get(&generation).map_or(Duration::ZERO, |sent_at| now - *sent_at);
            let is_late = age >= LATE_AFTER;
            let limit = if is_late || is_throttled { self.timeouts.extended_response } else { self.timeouts.response };
            producer.set_response_timeout(limit);
            // A lookup with the normal limit could time out behind a slow request, and end its connection. Producers that
            // wait for nothing look up too, because they could otherwise send their next record to the former leader.
            let may_look_up = is_late || age < CHECK_EVERY;
            if may_look_up && let Some(topic) = &topic {
                producer.refresh_leaders(topic);
            }
        }
    }

    fn overdue_record(&mut self, now: Instant) -> Option<OverdueRecord> {
        let (ticket, entry) = self.pending.in_flight().next()?;
        if now < entry.sent_at + CHECK_EVERY {
            return None;
        }
        Some(OverdueRecord {
            ticket,
            generation: entry.generation()?,
            partition: (self.topics.name(entry.topic), entry.partition),
            last_broker: self.producers.turns.last_broker((entry.topic, entry.partition)),
        })
    }

    pub(super) fn probe_if_overdue(&mut self, now: Instant) {
        let SinkPhase::Producing { .. } = self.mode else { return };
        let Some((_, &oldest)) = self.pending.in_flight().next() else { return };
        if self.brokers.start_probe(oldest.sent_at, now) {
            // Only topics with records in flight are probed, because an unused one may have been deleted on purpose.
            let topics = BTreeSet::from_iter(self.pending.in_flight().map(|(_, entry)| self.topics.name(entry.topic)));
            let oldest = (self.topics.name(oldest.topic), oldest.partition);
            self.client.request(MetadataRequest::Probe(ProbeRequest { topics: topics.into_iter().collect(), oldest }));
        }
    }

    pub(super) fn on_probe(&mut self, result: TopicHealthReport, now: Instant) {
        self.brokers.finish_probe(result.under_min_isr, result.without_leader, now);
        self.overdue.on_probe(result.leader);
        if self.pending.is_idle() {
            return;
        }
        if let Some(topic) = result.missing {
            // librdkafka retries for half a minute before it reports this. If the topic is recreated meanwhile, the
            // broker does not know this producer there: see `turns`.
            self.topics.block(&topic, TopicProblem::new(Code::UnknownTopicOrPartition, "it has been deleted"), now);
            self.drain("route", format!("the topic {topic:?} has been deleted"), true, now);
        }
        if matches!(self.mode, SinkPhase::Producing { .. })
            && let Some(text) = self.take_stall(result.healthy, now)
        {
            self.producers.on_own_failure("got no response", now);
            self.drain("stalled", text, true, now);
        }
    }

    /// Returns the reason for a restart, if a whole producer or one partition is stuck.
    fn take_stall(&mut self, is_healthy: bool, now: Instant) -> Option<String> {
        if is_healthy && let Some(silence) = self.brokers.take_stall(now) {
            let seconds = silence.as_secs();
            return Some(format!("it has had no answer for {seconds} s, although the brokers answer a new client"));
        }
        let lacks_replicas = self.brokers.under_min_isr.as_ref().is_some_and(UnderMinIsr::is_certain);
        if lacks_replicas || !self.overdue.others_deliver() {
            return None;
        }
        self.overdue.take_stall(now)
    }
}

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
            last_broker: self.producers.last_broker((entry.topic, entry.partition)),
        })
    }

    pub(super) fn probe_if_overdue(&mut self, now: Instant) {
        let SinkPhase::Producing { .. } = self.mode else { return };
        let Some((_, &oldest)) = self.pending.in_flight().next() else { return };
        // A frozen broker does not answer a new producer either, and a drain would make all partitions wait for it.
        let may_be_refused = self.overdue.own_broker_delivers(now)
            || self.brokers.closes_connections(now)
            || now > oldest.sent_at + self.timeouts.stall();
        if may_be_refused
            && !self.brokers.is_throttled(now)
            && let Some(limit) = self.producers.limit_if_refused(oldest.sent_at, now)
        {
            let text = format!(
                "an additional producer gets no response from a broker, which may limit its connections; the pool is now \
                 limited to {limit} (kafka.max_producers)"
            );
            self.drain("stalled", text, true, now);
            self.producers.spare_first(now);
        } else if self.brokers.start_probe(oldest.sent_at, now) {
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
            // broker does not know this producer there: see `partitions`.
            self.topics.block(&topic, TopicProblem::new(Code::UnknownTopicOrPartition, "it has been deleted"), now);
            self.drain("route", format!("the topic {topic:?} has been deleted"), true, now);
        }
        if matches!(self.mode, SinkPhase::Producing { .. })
            && let Some(text) = self.take_stall(result.reachable, result.healthy, now)
        {
            self.producers.on_own_failure("got no response", now);
            self.drain("stalled", text, true, now);
            self.producers.spare_first(now);
        }
    }

    /// Returns the reason for a restart, if a whole producer or one partition is stuck.
    fn take_stall(&mut self, is_reachable: bool, is_healthy: bool, now: Instant) -> Option<String> {
        // If new clients cannot connect, only the first producer shows that the cluster works.
        let has_alternative = is_healthy || (!is_reachable && self.producers.can_spare_first(now));
        if has_alternative && let Some(silence) = self.brokers.take_stall(self.producers.silent_since(), now) {
            let seconds = silence.as_secs();
            let other = if is_healthy { "a new client" } else { "another producer" };
            return Some(format!("it has had no answer for {seconds} s, although the brokers answer {other}"));
        }
        let lacks_replicas = self.brokers.under_min_isr.as_ref().is_some_and(UnderMinIsr::is_certain);
        if lacks_replicas || !self.overdue.others_deliver() {
            return None;
        }
        self.overdue.take_stall(now)
    }
}

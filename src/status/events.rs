//! The recent events in the status: state changes, producer replacements, warnings and errors. The relay reports its
//! states directly. The other events are taken from log lines, so that nothing has to be reported twice.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::metrics::{OTHER, TOPICS_MAX};
use super::recent::EventStatus;

/// Beyond this number, the oldest events are discarded.
const EVENTS_MAX: usize = 20;

/// A call site keeps at most this many events, so that it cannot displace all other events.
const EVENTS_PER_CALLSITE_MAX: usize = 10;

/// Longer texts are truncated, because a log line may quote an error of any length.
const TEXT_BYTES_MAX: usize = 1000;

/// The module that replaces the producer. Its info lines are also events.
const PRODUCER_REBUILDS: &str = "walpost::kafka::sink::failures";

/// A shared handle to the recent events. It is also a `tracing` layer, which sees the lines that `log.level` enables.
#[derive(Clone, Default)]
pub struct Events {
    log: Arc<Mutex<EventLog>>,
}

/// The state behind [`Events`].
#[derive(Default)]
struct EventLog {
    /// The events, with the newest last.
    events: VecDeque<EventGroup>,
    /// The number of errors for each topic.
    failed: BTreeMap<String, u64>,
}

/// Either one change of state, or all lines that one call site has logged about one topic, in the same [`wording`].
struct EventGroup {
    /// `None` for a change of state.
    callsite: Option<Identifier>,
    topic: Option<String>,
    at: SystemTime,
    level: &'static str,
    text: String,
    times: u64,
}

impl Events {
    /// Records a change of a relay's state or reason, or the end of an incident.
    pub(super) fn state(&self, level: Level, text: String) {
        self.lock().add(None, None, level, text);
    }

    /// Returns the events, with the newest first.
    pub(super) fn newest(&self) -> Vec<EventStatus> {
        let status = |group: &EventGroup| EventStatus::new(group.at, group.level, group.text.clone(), group.times);
        self.lock().events.iter().rev().map(status).collect()
    }

    /// Returns the number of unsendable messages for each topic.
    pub(super) fn failed(&self) -> BTreeMap<String, u64> {
        self.lock().failed.clone()
    }

    fn lock(&self) -> MutexGuard<'_, EventLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether a log line is an event. The lines of librdkafka are not, because the state summarizes them.
fn is_event(metadata: &Metadata<'_>) -> bool {
    let is_notable = *metadata.level() <= Level::WARN || metadata.target() == PRODUCER_REBUILDS;
    is_notable && metadata.target().starts_with("walpost")
}

impl<S: Subscriber> Layer<S> for Events {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if !is_event(event.metadata()) {
            return;
        }
        let mut line = LogFields::default();
        event.record(&mut line);
        if line.is_state {
            return;
        }
        let level = *event.metadata().level();
        let mut log = self.lock();
        if let Some(topic) = line.topic.as_deref().filter(|_| level == Level::ERROR) {
            log.fail(topic);
        }
        log.add(Some(event.metadata().callsite()), line.topic.take(), level, line.text());
    }
}

impl EventLog {
    /// An event replaces the previous one from the same call site about the same topic, unless it says something else.
    fn add(&mut self, callsite: Option<Identifier>, topic: Option<String>, level: Level, text: String) {
        let same_callsite = |group: &EventGroup| callsite.is_some() && group.callsite == callsite;
        let is_same = |group: &EventGroup| {
            same_callsite(group) && group.topic == topic && wording(&group.text).eq(wording(&text))
        };
        let same = self.events.iter().position(is_same);
        let times = 1 + same.and_then(|index| self.events.remove(index)).map_or(0, |group| group.times);
        if self.events.iter().filter(|group| same_callsite(group)).count() >= EVENTS_PER_CALLSITE_MAX
            && let Some(oldest) = self.events.iter().position(same_callsite)
        {
            self.events.remove(oldest);
        }
        let level = match level {
            Level::ERROR => "error",
            Level::WARN => "warning",
            _ => "info",
        };
        self.events.push_back(EventGroup { callsite, topic, at: SystemTime::now(), level, text, times });
        while self.events.len() > EVENTS_MAX {
            self.events.pop_front();
        }
    }

    fn fail(&mut self, topic: &str) {
        let name = if self.failed.len() < TOPICS_MAX || self.failed.contains_key(topic) { topic } else { OTHER };
        *self.failed.entry(name.to_owned()).or_default() += 1;
    }
}

/// Returns the words of a text without its numbers and quoted values, which differ between occurrences of one problem.
fn wording(text: &str) -> impl Iterator<Item = &str> {
    let unquoted = text.split('"').step_by(2);
    unquoted.flat_map(str::split_whitespace).filter(|word| !word.contains(|it: char| it.is_ascii_digit()))
}

/// The fields of a log line that make up an event. A payload is logged in another field, and is never included.
#[derive(Default)]
struct LogFields {
    message: String,
    error: Option<String>,
    topic: Option<String>,
    is_state: bool,
}

impl LogFields {
    fn text(mut self) -> String {
        if let Some(error) = self.error.filter(|error| !self.message.contains(error.as_str())) {
            self.message += &format!(": {error}");
        }
        if self.message.len() > TEXT_BYTES_MAX {
            self.message.truncate(self.message.floor_char_boundary(TEXT_BYTES_MAX));
            self.message.push('…');
        }
        self.message
    }
}

impl Visit for LogFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            "error" => self.error = Some(value.to_owned()),
            "topic" => self.topic = Some(value.to_owned()),
            "state" => self.is_state = true,
            _ => {}
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if matches!(field.name(), "message" | "error") {
            self.record_str(field, &format!("{value:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;
    use crate::status::{ProcessStatus, State, Telemetry};

    fn seen(log: impl FnOnce(&Telemetry)) -> Events {
        let events = Events::default();
        let telemetry = Telemetry::new("1.2.3", &[]);
        let _board = ProcessStatus::with_events(telemetry.clone(), "walpost", "", events.clone());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(events.clone()), || log(&telemetry));
        events
    }

    fn texts(events: &Events) -> Vec<String> {
        events.newest().into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn only_states_and_warnings_are_kept_newest_first() {
        let events = seen(|telemetry| {
            telemetry.set_state(State::Streaming, "up to date", "");
            tracing::info!("nothing of note");
            tracing::warn!(target: "librdkafka", "a broker said something");
            tracing::warn!(error = "refused", "the control connection is lost");
            telemetry.set_state(State::Stalled, "no broker answers", "start one");
        });
        assert_eq!(
            texts(&events),
            ["stalled: no broker answers", "the control connection is lost: refused", "streaming: up to date"]
        );
        assert_eq!(events.newest()[0].level, "warning");
    }

    #[test]
    fn repeated_events_share_one_entry() {
        let events = seen(|_| {
            tracing::warn!("once");
            for number in 0..1000 {
                tracing::error!(topic = "orders", row = "a secret payload", "parked message {number}");
            }
        });
        let newest = events.newest();
        assert_eq!((newest.len(), newest[0].times, newest[0].text.as_str()), (2, 1000, "parked message 999"));
        assert_eq!(events.failed(), BTreeMap::from([("orders".to_owned(), 1000)]));
    }

    #[test]
    fn different_errors_of_one_call_site_are_listed_separately() {
        let events = seen(|_| {
            for (key, error) in [("a", "the key is NULL"), ("b", "the payload is NULL"), ("c", "the key is NULL")] {
                tracing::error!(topic = "orders", "parked {key:?}: {error}");
            }
        });
        assert_eq!(texts(&events), ["parked \"c\": the key is NULL", "parked \"b\": the payload is NULL"]);
    }

    #[test]
    fn each_topic_has_its_own_event_and_many_topics_do_not_evict_other_events() {
        let events = seen(|_| {
            tracing::warn!("once");
            for topic in (0..100).chain([99]).map(|number| format!("t{number}")) {
                tracing::warn!(topic, "{topic} has a single replica");
            }
        });
        let newest = events.newest();
        assert_eq!((newest[0].text.as_str(), newest[0].times), ("t99 has a single replica", 2));
        assert_eq!((newest[1].text.as_str(), newest[1].times), ("t98 has a single replica", 1));
        assert_eq!(newest[EVENTS_PER_CALLSITE_MAX].text, "once");
    }

    #[test]
    fn the_oldest_events_are_evicted() {
        let events = seen(|telemetry| {
            for number in 0..100 {
                telemetry.set_state(State::Starting, format!("try {number}"), "");
            }
        });
        assert_eq!((events.newest().len(), texts(&events)[0].as_str()), (EVENTS_MAX, "starting: try 99"));
    }
}

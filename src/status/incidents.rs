//! Closes each incident with one line. An *incident* lasts while the relay is blocked or behind, or while its events
//! arrive late. This module decides that from regular looks at the status, and does no I/O.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::health::{State, Status};
use super::lateness::{LATE_AFTER, LateEvents, Silence};
use crate::units::{counted, human_seconds, utc};

/// The period that the latency in the status describes.
const LATENCY_PERIOD: Duration = Duration::from_secs(60);

/// The field `last_incident` of the status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct IncidentStatus {
    pub cause: String,
    /// When the incident ended, in UTC.
    pub at: String,
    pub seconds: f64,
    pub late_events: u64,
    pub worst_delay_seconds: f64,
    /// The command that accounts for the events of that period.
    pub command: String,
}

/// What the relays of a process report at one moment.
pub(super) struct Look<'a> {
    pub at: SystemTime,
    pub status: &'a Status,
    /// The events that have arrived late since the previous look.
    pub late: Option<LateEvents>,
    /// When a checkpoint was written from which a relay cannot resume. That can precede the start of the process.
    pub last_served: Option<SystemTime>,
    pub last_silence: Option<Silence>,
}

/// The incident that has not ended yet.
struct OpenIncident {
    began: SystemTime,
    last_seen: SystemTime,
    late_events: u64,
    worst_delay: Duration,
    /// The first reason for which the relay was blocked.
    fault: Option<String>,
    /// The first reason for which it was only slow.
    slowness: Option<String>,
}

/// Follows the incidents of a process.
pub(super) struct IncidentWatch {
    open: Option<OpenIncident>,
    pub last: Option<IncidentStatus>,
    /// When the process was last seen to wait for its slot.
    idle_at: SystemTime,
    had_parked_messages: bool,
    /// The worst delay at each recent look that had late events.
    recent_delays: VecDeque<(SystemTime, Duration)>,
}

impl IncidentWatch {
    pub(super) fn new(started: SystemTime) -> IncidentWatch {
        IncidentWatch {
            open: None,
            last: None,
            idle_at: started,
            had_parked_messages: false,
            recent_delays: VecDeque::new(),
        }
    }

    /// Returns the longest delay of the late events of the last minute.
    pub(super) fn recent_worst_delay(&self) -> Duration {
        self.recent_delays.iter().map(|(_, delay)| *delay).max().unwrap_or_default()
    }

    /// Returns the incident that has ended with this look. It ends once the relay has been punctual for a while.
    pub(super) fn observe(&mut self, look: &Look<'_>) -> Option<IncidentStatus> {
        self.add(look);
        if between(self.open.as_ref()?.last_seen, look.at) < LATE_AFTER {
            return None;
        }
        self.close(look)
    }

    /// Returns the incident that the end of the process cuts short, if any of its events have arrived.
    pub(super) fn finish(&mut self, look: &Look<'_>) -> Option<IncidentStatus> {
        self.add(look);
        if self.open.as_ref()?.late_events == 0 {
            return None;
        }
        self.close(look)
    }

    fn add(&mut self, &Look { at, status, late, last_served, .. }: &Look<'_>) {
        self.recent_delays.retain(|(seen, _)| between(*seen, at) <= LATENCY_PERIOD + LATE_AFTER);
        self.recent_delays.extend(late.map(|late| (at, late.worst_delay)));
        let is_starting = status.state == State::Starting && status.remedy.is_none();
        if is_starting || status.state == State::Standby {
            self.idle_at = at;
        }
        let had_parked_messages = std::mem::replace(&mut self.had_parked_messages, status.parked.messages > Some(0));
        let is_blocked = !status.state.is_ready() && !is_starting && status.state != State::Draining;
        let is_behind = status.state == State::CatchingUp;
        let wait = status.unusual_wait().map(Duration::from_secs_f64);
        let is_resuming = is_starting && self.open.is_some();
        if !is_blocked && !is_behind && !is_resuming && wait.is_none() && late.is_none() {
            return;
        }
        let open = self.open.get_or_insert(OpenIncident {
            began: at,
            last_seen: at,
            late_events: 0,
            worst_delay: Duration::ZERO,
            fault: None,
            slowness: None,
        });
        open.last_seen = at;
        open.began = open.began.min(at - wait.unwrap_or_default());
        if let Some(late) = late {
            open.began = open.began.min(late.first_commit);
            open.late_events += late.count;
            open.worst_delay = open.worst_delay.max(late.worst_delay);
        }
        if is_blocked {
            open.began = open.began.min(last_served.unwrap_or(at));
            open.fault.get_or_insert_with(|| status.reason().to_owned());
        } else if is_behind {
            open.slowness.get_or_insert_with(|| status.reason().to_owned());
        } else if had_parked_messages {
            open.slowness.get_or_insert_with(|| "messages were parked".to_owned());
        }
    }

    fn close(&mut self, look: &Look<'_>) -> Option<IncidentStatus> {
        let open = self.open.take()?;
        let duration = between(open.began, open.last_seen);
        let was_outage = open.fault.is_some() && duration >= LATE_AFTER;
        if open.late_events == 0 && !was_outage {
            return None;
        }
        // A row is created when its transaction begins, and the command's times have whole seconds.
        let (since, until) = (utc(open.began - LATE_AFTER), utc(open.last_seen + Duration::from_secs(1)));
        self.last = Some(IncidentStatus {
            at: utc(open.last_seen),
            seconds: seconds(duration),
            late_events: open.late_events,
            worst_delay_seconds: seconds(open.worst_delay),
            command: format!("walpost find --since {since} --until {until} --summary"),
            cause: self.cause(open, look.last_silence),
        });
        self.last.clone()
    }

    fn cause(&self, open: OpenIncident, last_silence: Option<Silence>) -> String {
        if let Some(fault) = open.fault {
            return fault;
        }
        if open.began < self.idle_at {
            return "no relay was streaming".to_owned();
        }
        if let Some(silence) = last_silence
            && silence.end() > open.began
        {
            return format!("Kafka acknowledged no record for {}", human_seconds(silence.length().as_secs_f64()));
        }
        open.slowness.unwrap_or_else(|| "Postgres, Kafka or the relay was slow".to_owned())
    }
}

fn between(earlier: SystemTime, later: SystemTime) -> Duration {
    later.duration_since(earlier).unwrap_or_default()
}

fn seconds(duration: Duration) -> f64 {
    duration.as_millis() as f64 / 1000.0
}

impl fmt::Display for IncidentStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} until {}, with ", human_seconds(self.seconds), self.at)?;
        if self.late_events == 0 {
            write!(f, "no late event from this relay")?;
        } else {
            let (events, worst) = (counted(self.late_events, "late event"), human_seconds(self.worst_delay_seconds));
            write!(f, "{events} and a worst delay of {worst}")?;
        }
        write!(f, " (cause: {}); see `{}`", self.cause, self.command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// Each step has its second, the state, and the number and the delay of the late events.
    fn lines(steps: &[(u64, State, u64, u64)]) -> Vec<String> {
        let mut watch = IncidentWatch::new(at(100));
        let line = |&(second, state, count, delay): &(u64, State, u64, u64)| {
            let late = LateEvents { count, worst_delay: Duration::from_secs(delay), first_commit: at(second - delay) };
            let status = &Status { reason: Some(format!("reason {second}")), ..Status::of(state) };
            let look = Look {
                at: at(second),
                status,
                late: (count > 0).then_some(late),
                last_served: None,
                last_silence: None,
            };
            Some(watch.observe(&look)?.to_string())
        };
        steps.iter().filter_map(line).collect()
    }

    #[test]
    fn an_outage_and_its_backlog_are_one_incident_with_the_first_cause() {
        use State::{CatchingUp, Stalled, Streaming};
        let steps = [(130, Stalled, 0, 0), (700, Stalled, 0, 0), (720, CatchingUp, 900, 600), (722, Streaming, 0, 0)];
        let end = [(723, Streaming, 300, 20), (728, Streaming, 0, 0), (790, Streaming, 0, 0)];
        assert_eq!(
            lines(&[&steps[..], &end].concat()),
            ["10 min 3 s until 1970-01-01T00:12:03Z, with 1,200 late events and a worst delay of 10 min 0 s (cause: \
              reason 130); see `walpost find --since 1970-01-01T00:01:55Z --until 1970-01-01T00:12:04Z --summary`"]
        );
    }

    #[test]
    fn an_incident_with_a_lost_slot_begins_at_the_checkpoint() {
        let mut watch = IncidentWatch::new(at(100));
        let mut observe = |second, state, last_served| {
            let status = &Status { reason: Some("no slot".to_owned()), ..Status::of(state) };
            watch.observe(&Look { at: at(second), status, late: None, last_served, last_silence: None })
        };
        assert_eq!(observe(101, State::Lost, Some(at(40))), None);
        assert_eq!(
            observe(110, State::Streaming, None).unwrap().to_string(),
            "1 min 1 s until 1970-01-01T00:01:41Z, with no late event from this relay (cause: no slot); see `walpost \
             find --since 1970-01-01T00:00:35Z --until 1970-01-01T00:01:42Z --summary`"
        );
    }

    #[test]
    fn a_start_is_an_incident_only_if_events_have_waited_for_it() {
        use State::{CatchingUp, Standby, Starting, Streaming};
        let start = [(100, Starting, 0, 0), (110, Standby, 0, 0), (120, CatchingUp, 0, 0), (126, CatchingUp, 0, 0)];
        assert!(lines(&[&start[..], &[(140, Streaming, 0, 0)]].concat()).is_empty());
        let late = lines(&[&start[..], &[(127, Streaming, 1, 30), (140, Streaming, 0, 0)]].concat());
        assert!(late[0].contains("1 late event and a worst delay of 30.0 s (cause: no relay was streaming)"));
    }
}

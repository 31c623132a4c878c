//! The scheduled events that are waiting, as the status shows them.

use std::fmt;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::Telemetry;
use crate::units::{Lsn, counted};

/// The field `scheduled` of the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduledStatus {
    pub events: u64,
    /// Whether there may be more, because a large table is not counted.
    pub is_lower_bound: bool,
    /// The earliest due time in the format of RFC 3339, `infinity` or `-infinity`.
    pub next_at: Option<String>,
}

impl ScheduledStatus {
    /// Includes the events of another table.
    pub(crate) fn add(&mut self, other: ScheduledStatus) {
        self.events += other.events;
        self.is_lower_bound |= other.is_lower_bound;
        // The texts sort like their times.
        self.next_at = self.next_at.take().into_iter().chain(other.next_at).min();
    }
}

impl Telemetry {
    /// Notes the position before which every row is settled, so that no release overtakes a row that is still in the WAL.
    pub(crate) fn set_stream_position(&self, position: Lsn) {
        self.stream_position.store(position.0, Ordering::Relaxed);
    }

    pub(crate) fn stream_position(&self) -> Lsn {
        Lsn(self.stream_position.load(Ordering::Relaxed))
    }

    /// Shows the waiting events. `None` means that the outbox has no place for them, or that they could not be counted.
    pub(crate) fn scheduled(&self, scheduled: Option<ScheduledStatus>) {
        self.metrics.scheduled_events.set(scheduled.as_ref().map_or(0, |it| it.events.cast_signed()));
        self.update(|status| status.scheduled = scheduled);
    }
}

impl fmt::Display for ScheduledStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(next_at) = &self.next_at else { return f.write_str("none") };
        let bound = if self.is_lower_bound { "at least " } else { "" };
        write!(f, "{bound}{} waiting; the earliest due time is {next_at}", counted(self.events, "event"))
    }
}

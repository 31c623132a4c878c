//! The scheduled events that are waiting, as the status shows them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::units::counted;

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

impl fmt::Display for ScheduledStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(next_at) = &self.next_at else { return f.write_str("none") };
        let bound = if self.is_lower_bound { "at least " } else { "" };
        write!(f, "{bound}{} waiting; the earliest due time is {next_at}", counted(self.events, "event"))
    }
}

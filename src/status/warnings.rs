//! Likely mistakes of the operator, which do not stop the relay. Each stays in the status for a while after the relay has
//! last seen it, unless the relay can observe that it was corrected.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts, Registry};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::metrics::add;
use crate::diagnosis::Diagnosis;

label_enum! {
    /// The kinds of warnings.
    WarningKind {
        /// Another program marks new rows as published.
        PollingRelay = "polling_relay",
        /// The relay's records differ from those of the previous relay or of the backfill.
        SettingsChanged = "settings_changed",
        /// A polling relay used to mark the rows, and walpost does not.
        UnmarkedRows = "unmarked_rows",
        /// Partitions keep waiting for the connections of librdkafka's producers.
        ConnectionShortage = "connection_shortage",
        /// The partitions of a table last for fewer than three days.
        PartitionShortage = "partition_shortage",
        /// A ring of partitions has stopped turning or emptying.
        RingStalled = "ring_stalled",
        /// Scheduled events cannot be released, or are overdue.
        ScheduledRows = "scheduled_rows",
        /// A topic has got more partitions, and its keys stay in the former ones.
        AddedPartitions = "added_partitions",
        /// A topic in use has a single replica in a cluster of several brokers.
        SingleReplica = "single_replica",
        /// A table lacks the trigger that reports updates, so its rows are published as they were inserted.
        UnreportedUpdates = "unreported_updates",
        /// A row was published without an update that its own transaction has made.
        UnmergedUpdate = "unmerged_update",
        /// A transaction has given a row that it inserted a key of another shard.
        ChangedShard = "changed_shard",
    }
}

impl WarningKind {
    fn duration(self) -> Duration {
        match self {
            WarningKind::PollingRelay | WarningKind::ConnectionShortage | WarningKind::ScheduledRows => {
                Duration::from_secs(300)
            }
            _ => Duration::from_secs(3600),
        }
    }
}

/// An entry of the field `warnings` of the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WarningStatus {
    /// The name of a [`WarningKind`]. It is a string, because a later release may have more kinds.
    pub name: String,
    pub reason: String,
    pub remedy: String,
}

/// The warnings of one relay, each with the time at which it expires.
#[derive(Default)]
pub(super) struct Warnings(BTreeMap<WarningKind, (Diagnosis, Instant)>);

impl Warnings {
    /// Returns whether the warning is new.
    pub(super) fn raise(&mut self, kind: WarningKind, diagnosis: Diagnosis, now: Instant) -> bool {
        self.0.insert(kind, (diagnosis, now + kind.duration())).is_none_or(|(_, until)| until <= now)
    }

    pub(super) fn clear(&mut self, kind: WarningKind) {
        self.0.remove(&kind);
    }

    pub(super) fn current(&self, now: Instant) -> Vec<WarningStatus> {
        let current = self.0.iter().filter(|(_, (_, until))| *until > now);
        let status =
            |kind: &WarningKind, Diagnosis { reason, remedy }| WarningStatus { name: kind.to_string(), reason, remedy };
        current.map(|(kind, (diagnosis, _))| status(kind, diagnosis.clone())).collect()
    }
}

/// Returns the metric `walpost_warning`.
pub(super) fn metric(warnings: &[WarningStatus]) -> Vec<MetricFamily> {
    let registry = Registry::new();
    let options = Opts::new("walpost_warning", "1 while the status has the warning with this name, and otherwise 0.");
    let gauges = add(&registry, IntGaugeVec::new(options, &["name"]));
    for name in WarningKind::ALL.map(WarningKind::as_str) {
        gauges.with_label_values(&[name]).set(warnings.iter().any(|warning| warning.name == name).into());
    }
    registry.gather()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_ends_some_time_after_it_was_last_raised() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut warnings = Warnings::default();
        let mut raise =
            |seconds| warnings.raise(WarningKind::PollingRelay, Diagnosis::new("marks", "stop"), at(seconds));
        assert_eq!([raise(0), raise(200), raise(600)], [true, false, true]);
        assert_eq!([899, 900].map(|seconds| warnings.current(at(seconds)).len()), [1, 0]);
    }
}

//! Recognizes a ring that has stopped turning or emptying. It judges by the ages of the rows, so `doctor` needs no relay
//! for it, and a restart hides nothing. This module does no I/O.

use std::time::Duration;

use super::{POSITIONS, Ring, period};
use crate::diagnosis::Diagnosis;
use crate::features::cleanup::partitions::{KeptPartition, Obstacle};

/// A relay may be late by one period, or at least by this time.
const GRACE_MIN: Duration = Duration::from_secs(120);
const SEE_REASONS: &str = "`walpost prune --dry-run` shows which rows must stay";
const RUN_A_RELAY: &str = "keep a relay with prune.older_than running, or run `walpost prune --yes`";
const AWAIT_AGE: &str = "if you have raised prune.older_than, wait until a partition has reached that age. Otherwise, let the \
    application leave the partition key and the creation time to their defaults";

impl Ring {
    /// Describes a position without a usable partition. Inserts fail if it is the current one.
    pub(crate) fn missing_partition(&self) -> Option<Diagnosis> {
        let mut positions = self.position.into_iter().chain(0..POSITIONS);
        let position = positions.find(|position| self.at(*position).is_none())?;
        let table = &self.table;
        Some(Diagnosis::new(
            format!("the ring {table} has no ordinary partition for the position {position}"),
            format!(
                "create a partition with `PARTITION OF {table} FOR VALUES FROM ({position}) TO ({})`, and grant the \
                 relay TRUNCATE on it",
                position + 1
            ),
        ))
    }

    /// Returns whether the current position is known to have no partition.
    pub(crate) fn lacks_current(&self) -> bool {
        self.position.is_some() && self.current().is_none()
    }

    /// Says why the ring does not keep up with `age`. `kept` is the result of the last attempt to empty it, if it is known.
    pub(crate) fn stall(&self, age: Duration, kept: &[KeptPartition]) -> Option<Diagnosis> {
        let grace = period(age).max(GRACE_MIN);
        let not_emptied = self.stopped_emptying(age, grace, kept);
        let late = period(age).saturating_add(grace);
        let Some(current) = self.current().filter(|current| current.began_before(late)) else { return not_emptied };
        let stopped = format!("the ring {} has stopped turning, so {} keeps growing", self.table, current.name);
        if self.next_empty().is_some() {
            return Some(Diagnosis::new(stopped, RUN_A_RELAY));
        }
        let is_full = format!("{stopped}: no other partition is empty");
        Some(match not_emptied {
            Some(Diagnosis { reason, remedy }) => Diagnosis::new(format!("{is_full}, and {reason}"), remedy),
            None if self.observer.is_none() && self.old(age).is_empty() => {
                Diagnosis::new(format!("{is_full} or old enough"), AWAIT_AGE)
            }
            None => Diagnosis::new(is_full, SEE_REASONS),
        })
    }

    fn stopped_emptying(&self, age: Duration, grace: Duration, kept: &[KeptPartition]) -> Option<Diagnosis> {
        let stopped = format!("the ring {} has stopped emptying", self.table);
        let overdue = age.saturating_add(grace);
        for partition in self.old(overdue) {
            let Some(kept) = kept.iter().find(|kept| kept.name == partition.name) else {
                let reason = format!("{stopped}: {} is overdue", partition.name);
                return Some(Diagnosis::new(reason, format!("{RUN_A_RELAY}, which says why it keeps a partition")));
            };
            let remedy = match kept.obstacle {
                // A dump may begin at any time, and ends by itself.
                Obstacle::Locked if !partition.ended_before(overdue.saturating_add(grace)) => continue,
                Obstacle::Changed | Obstacle::Observed(_) => continue,
                Obstacle::Locked => "find that transaction in pg_locks, and end it",
                Obstacle::Unpublished => SEE_REASONS,
                Obstacle::Young => "correct the creation time of those rows, or wait until they are old",
                Obstacle::Denied | Obstacle::Refused(_) => "correct this as the owner of the table",
            };
            return Some(Diagnosis::new(format!("{stopped}: {kept}"), remedy));
        }
        None
    }
}

//! Metrics of marking and deleting published rows.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus::{Gauge, IntCounter, Registry};

use super::metrics::{add, unknown_gauge};
use super::rings::{RingReport, RingStatus};
use crate::diagnosis::Diagnosis;

/// The state of a table that is partitioned by time, and has no default partition.
pub struct PartitionReport {
    /// The Unix time from which inserts fail unless more partitions are created.
    pub fails_at: i64,
    pub shortage: Option<Diagnosis>,
}

/// The metrics of `after_publish` and of pruning.
pub struct CleanupMetrics {
    pub(super) registry: Registry,
    /// Rows whose `published_at` was set.
    pub marked: IntCounter,
    pub deleted: IntCounter,
    /// The largest value in `each_oldest`. NaN while this process marks no rows.
    oldest_unmarked: Gauge,
    /// The age of the oldest unmarked row of each table, in seconds.
    each_oldest: Mutex<BTreeMap<String, f64>>,
    last_prune: Gauge,
    each_last_prune: Mutex<BTreeMap<String, f64>>,
    /// 1 or 0, or NaN if this process does no cleanup.
    failing: Gauge,
    /// The error of the latest pass over each table that this process cleans up.
    failures: Mutex<BTreeMap<String, Option<String>>>,
    /// The earliest time in `partitions`.
    partitions_end: Gauge,
    partitions: Mutex<BTreeMap<String, PartitionReport>>,
    rings: Mutex<BTreeMap<String, RingReport>>,
}

impl Default for CleanupMetrics {
    fn default() -> CleanupMetrics {
        let registry = Registry::new();
        let counter = |name, help| add(&registry, IntCounter::new(name, help));
        let gauge = |name, help| unknown_gauge(&registry, name, help);
        CleanupMetrics {
            marked: counter("walpost_rows_marked_total", "Outbox rows that were marked as published."),
            deleted: counter("walpost_rows_deleted_total", "Published rows that were deleted from the outbox."),
            oldest_unmarked: gauge(
                "walpost_oldest_unmarked_age_seconds",
                "Age of the oldest row that is not yet marked, because it is in flight, parked or waiting for \
                 cleanup. 0 if there is none.",
            ),
            each_oldest: Mutex::default(),
            last_prune: gauge(
                "walpost_last_prune_timestamp_seconds",
                "When pruning last completed, in Unix time. Until the first completion, the start time of the relay. \
                 NaN if pruning is disabled.",
            ),
            each_last_prune: Mutex::default(),
            failing: gauge(
                "walpost_cleanup_failing",
                "1 while marking or deleting published rows fails, and 0 while it succeeds. NaN if this process does \
                 no cleanup.",
            ),
            failures: Mutex::default(),
            partitions_end: gauge(
                "walpost_partitions_end_timestamp_seconds",
                "When inserts will fail unless more partitions are created, in Unix time. NaN unless an outbox is \
                 partitioned by time and lacks a default partition.",
            ),
            partitions: Mutex::default(),
            rings: Mutex::default(),
            registry,
        }
    }
}

impl CleanupMetrics {
    /// Records the result of a pass over a table. `None` means that it succeeded.
    pub fn set_failure(&self, table: &str, failure: Option<String>) {
        self.update_failures(|failures| _ = failures.insert(table.to_owned(), failure));
    }

    /// Clears the error of a table because another process has taken over its cleanup.
    pub fn forget_failure(&self, table: &str) {
        self.update_failures(|failures| _ = failures.remove(table));
    }

    /// Clears all values of a table that no longer needs cleanup.
    pub fn forget(&self, table: &str) {
        self.forget_failure(table);
        for each in [&self.each_oldest, &self.each_last_prune] {
            each.lock().unwrap_or_else(PoisonError::into_inner).remove(table);
        }
    }

    pub(super) fn set_partitions(&self, table: &str, report: Option<PartitionReport>) {
        let mut each = self.partitions.lock().unwrap_or_else(PoisonError::into_inner);
        match report {
            Some(report) => each.insert(table.to_owned(), report),
            None => each.remove(table),
        };
        let earliest = each.values().map(|report| report.fails_at).min();
        self.partitions_end.set(earliest.map_or(f64::NAN, |time| time as f64));
    }

    /// Returns the shortage of the table whose inserts fail first.
    pub(super) fn partition_shortage(&self) -> Option<Diagnosis> {
        let each = self.partitions.lock().unwrap_or_else(PoisonError::into_inner);
        let short = each.values().filter(|report| report.shortage.is_some());
        short.min_by_key(|report| report.fails_at)?.shortage.clone()
    }

    pub(super) fn set_ring(&self, table: &str, report: Option<RingReport>) {
        let mut each = self.rings.lock().unwrap_or_else(PoisonError::into_inner);
        match report {
            Some(report) => each.insert(table.to_owned(), report),
            None => each.remove(table),
        };
    }

    pub(super) fn rings(&self) -> Vec<RingStatus> {
        self.rings.lock().unwrap_or_else(PoisonError::into_inner).values().map(|ring| ring.status.clone()).collect()
    }

    /// Returns the problem of the first ring that has stopped.
    pub(super) fn ring_stall(&self) -> Option<Diagnosis> {
        self.rings.lock().unwrap_or_else(PoisonError::into_inner).values().find_map(|ring| ring.stall.clone())
    }

    fn update_failures(&self, update: impl FnOnce(&mut BTreeMap<String, Option<String>>)) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        update(&mut failures);
        self.failing.set(failures.values().map(|failure| f64::from(failure.is_some())).fold(f64::NAN, f64::max));
    }

    /// Returns the error of the first table whose cleanup is failing.
    pub fn failure(&self) -> Option<String> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).values().flatten().next().cloned()
    }

    /// Records the age of a table's oldest row that has yet to be marked.
    pub fn oldest_unmarked(&self, table: &str, seconds: f64) {
        let mut each = self.each_oldest.lock().unwrap_or_else(PoisonError::into_inner);
        each.insert(table.to_owned(), seconds);
        self.oldest_unmarked.set(each.values().copied().fold(0.0, f64::max));
    }

    /// Records that all rows that are due have been deleted from a table. It is also called once when pruning starts.
    pub fn pruned(&self, table: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut each = self.each_last_prune.lock().unwrap_or_else(PoisonError::into_inner);
        each.insert(table.to_owned(), now.as_secs_f64().floor());
        // The gauge shows the table that has waited longest.
        self.last_prune.set(each.values().copied().fold(f64::INFINITY, f64::min));
    }
}

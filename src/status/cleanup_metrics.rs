//! Metrics of marking and deleting published rows.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus::{Gauge, IntCounter, Registry};

use super::metrics::{add, unknown_gauge};

/// The metrics of `after_publish` and of pruning.
pub struct CleanupMetrics {
    pub(super) registry: Registry,
    /// Rows whose `published_at` was set.
    pub marked: IntCounter,
    pub deleted: IntCounter,
    /// In seconds; NaN while nothing is marked here.
    oldest_unmarked: Gauge,
    /// Of each table.
    each_oldest: Mutex<BTreeMap<String, f64>>,
    last_prune: Gauge,
    each_last_prune: Mutex<BTreeMap<String, f64>>,
    /// 1 or 0; NaN where this process does no clean-up.
    failing: Gauge,
    /// For each table that this process cleans up, why the last pass has failed.
    failures: Mutex<BTreeMap<String, Option<String>>>,
}

impl Default for CleanupMetrics {
    fn default() -> CleanupMetrics {
        let registry = Registry::new();
        let counter = |name, help| add(&registry, IntCounter::new(name, help));
        let gauge = |name, help| unknown_gauge(&registry, name, help);
        CleanupMetrics {
            marked: counter("walpost_rows_marked_total", "Rows of the outbox whose published_at was set."),
            deleted: counter("walpost_rows_deleted_total", "Published rows that were deleted from the outbox."),
            oldest_unmarked: gauge(
                "walpost_oldest_unmarked_age_seconds",
                "How long the oldest row has waited for its mark: for Kafka, as a parked message or for clean-up; 0 when there is none.",
            ),
            each_oldest: Mutex::default(),
            last_prune: gauge(
                "walpost_last_prune_timestamp_seconds",
                "When the published rows that are due were last deleted, or none was due, in Unix time; until then the \
                     start of the relay, and NaN where the settings delete nothing.",
            ),
            each_last_prune: Mutex::default(),
            failing: gauge(
                "walpost_cleanup_failing",
                "1 while published rows cannot be marked or deleted as the settings ask, and 0 while they can; NaN where this \
                 process does no clean-up.",
            ),
            failures: Mutex::default(),
            registry,
        }
    }
}

impl CleanupMetrics {
    /// Records the result of a pass over a table. None means that it has succeeded.
    pub fn set_failure(&self, table: &str, failure: Option<String>) {
        self.update_failures(|failures| _ = failures.insert(table.to_owned(), failure));
    }

    /// Another process cleans the table up.
    pub fn forget_failure(&self, table: &str) {
        self.update_failures(|failures| _ = failures.remove(table));
    }

    /// The table needs no clean-up any more.
    pub fn forget(&self, table: &str) {
        self.forget_failure(table);
        for each in [&self.each_oldest, &self.each_last_prune] {
            each.lock().unwrap_or_else(PoisonError::into_inner).remove(table);
        }
    }

    fn update_failures(&self, update: impl FnOnce(&mut BTreeMap<String, Option<String>>)) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        update(&mut failures);
        self.failing.set(failures.values().map(|failure| f64::from(failure.is_some())).fold(f64::NAN, f64::max));
    }

    /// Returns why clean-up fails for one of the tables, if it does.
    pub fn failure(&self) -> Option<String> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner).values().flatten().next().cloned()
    }

    /// The age in seconds of the oldest row of a table that is to be marked and is not.
    pub fn oldest_unmarked(&self, table: &str, seconds: f64) {
        let mut each = self.each_oldest.lock().unwrap_or_else(PoisonError::into_inner);
        each.insert(table.to_owned(), seconds);
        self.oldest_unmarked.set(each.values().copied().fold(0.0, f64::max));
    }

    /// Every row of a table that is due is deleted as of now; or deleting begins, and how long it takes counts from here.
    pub fn pruned(&self, table: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut each = self.each_last_prune.lock().unwrap_or_else(PoisonError::into_inner);
        each.insert(table.to_owned(), now.as_secs_f64().floor());
        // Of the table that waits longest.
        self.last_prune.set(each.values().copied().fold(f64::INFINITY, f64::min));
    }
}

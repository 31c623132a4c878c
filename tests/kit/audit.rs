//! The audit that every end-to-end test gets: when a [`Postgres`] is dropped, each row that walpost has marked or
//! deleted in it must be in its topic, unless the test has called [`Postgres::waive_audit`].
//!
//! Hidden triggers write those rows to the server's log (`witness.sql`), so the audit needs no connection, slot or
//! table. It asks Kafka only if there are such rows. `settings` finds a row's topics, and `matching` its record.

mod matching;
mod row;
pub(super) mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::postgres::{Postgres, as_server_user, checked};
use super::programs::{postgres_bindir, repository};
use matching::Records;
use row::{CleanedRow, squashed};
use settings::DatabaseSettings;

/// The text that precedes a row in the server's log.
pub(super) const LOG_PREFIX: &str = "LOG:  cleaned up: ";
const ROWS_SHOWN: usize = 20;

/// The texts that exempt a row from the audit.
pub(super) type Waivers = Mutex<Vec<String>>;

static IS_ENABLED: AtomicBool = AtomicBool::new(true);

/// Starts this program's servers without the audit, whose triggers slow down every `UPDATE` and `DELETE`.
pub fn disable_audit() {
    IS_ENABLED.store(false, Ordering::Relaxed);
}

pub(super) fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// Installs the triggers in a new data directory.
pub(super) fn install(major: u32, data: &Path) {
    for database in ["template1", "postgres"] {
        let script = File::open(repository().join("tests/kit/audit/witness.sql")).expect("the script");
        let mut single = as_server_user(&postgres_bindir(major).join("postgres"));
        single.args(["--single", "-j", "-F", "-c", "exit_on_error=on", "-D"]).arg(data).arg(database);
        checked(single.stdin(script));
    }
}

impl Postgres {
    /// Exempts the rows whose text contains `text` from the audit. An empty text exempts all rows.
    #[track_caller]
    pub fn waive_audit(&self, text: &str, reason: &str) {
        assert!(!reason.is_empty(), "a waiver needs a reason");
        self.waivers.lock().expect("no panic under this lock").push(text.to_owned());
    }

    /// Returns the distinct rows that walpost has marked or deleted and that are not exempt, by database.
    pub(super) fn cleaned_rows(&self) -> BTreeMap<String, BTreeSet<CleanedRow>> {
        let log = fs::read(self.log_path()).unwrap_or_default();
        let waivers = self.waivers.lock().expect("no panic under this lock");
        let mut rows: BTreeMap<String, BTreeSet<CleanedRow>> = BTreeMap::new();
        for line in String::from_utf8_lossy(&log).lines() {
            let Some((database, row)) = line.split_once(LOG_PREFIX).and_then(|(_, note)| CleanedRow::parse(note))
            else {
                continue;
            };
            if !waivers.iter().any(|text| row.text.contains(text)) {
                rows.entry(database).or_default().insert(row);
            }
        }
        rows
    }
}

/// Fails if a row has no record.
pub(super) fn assert_published(rows: &BTreeMap<String, BTreeSet<CleanedRow>>) {
    let lost: Vec<String> = rows.iter().flat_map(|(database, rows)| unpublished(database, rows)).collect();
    assert!(
        lost.is_empty(),
        "walpost cleaned up rows that are not in their topics. If the test intends that, call \
         `postgres.waive_audit(TEXT_OF_THE_ROWS, REASON)`.\n  {}",
        lost.join("\n  ")
    );
}

fn unpublished(database: &str, rows: &BTreeSet<CleanedRow>) -> Vec<String> {
    let settings = DatabaseSettings::of(database);
    let topics: Vec<BTreeSet<String>> = rows.iter().map(|row| settings.topics(row)).collect();
    let wanted: BTreeSet<&String> = topics.iter().flatten().collect();
    let mut records = Records::new(settings.converts_payloads);
    for kafka in settings.clusters() {
        let existing = kafka.topics();
        let read = existing.iter().filter(|topic| wanted.contains(&squashed(topic.as_bytes())));
        kafka.scan(&read.map(String::as_str).collect::<Vec<_>>(), |record| records.add(&record));
    }
    // One record is enough to mark a row and to delete it later.
    let mut lost = Vec::new();
    for action in ["marked", "deleted"] {
        let mut matching = records.matching();
        let rows = rows.iter().zip(&topics).filter(|(row, _)| row.action == action);
        let without_record = rows.filter(|(row, topics)| !matching.assign(row, topics)).take(ROWS_SHOWN);
        lost.extend(without_record.map(|(row, _)| format!("{action} in {database}, {}: {:.200}", row.table, row.text)));
    }
    lost
}

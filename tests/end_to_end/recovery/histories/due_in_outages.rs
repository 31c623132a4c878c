//! The scheduled events that fall due around the end of an outage, while a relay starts or recovers.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::history::{Change, Due};
use super::run::Run;
use super::scheduled::DUE_MS;

/// The events fall due at this interval, so that some transaction is open whenever a recovery takes its snapshot.
const INTERVAL_MS: u64 = 450;
const CHANGES_BEFORE_DUE: Duration = Duration::from_millis(150);
const COMMITS_AFTER_DUE: Duration = Duration::from_millis(600);
/// Each event's change, and whether that commits.
const CHANGES: [(Change, bool); 6] = [
    (Change::Cancel, true),
    (Change::Reschedule(Due::Tomorrow), true),
    (Change::Cancel, true),
    (Change::Cancel, false),
    (Change::Reschedule(Due::Tomorrow), true),
    (Change::Cancel, true),
];

/// A transaction that changes an event just before its time, and ends after it.
pub struct LateChange {
    number: u64,
    change: Change,
    /// It returns the event's due time if the change has committed.
    writer: JoinHandle<Option<i64>>,
}

impl Run<'_> {
    /// Schedules the last of three events of one key, which the relay can still list before the outage.
    pub fn begin_series(&mut self) {
        self.finish_late_changes();
        self.events += 3;
        self.ledger.series = self.events;
        self.add_to_series(self.events);
    }

    /// Schedules the other two in reverse order, and lets all of them fall due. Their numbers follow their times, so the
    /// check of every key's order applies to them.
    pub fn complete_series(&mut self) {
        let last = self.ledger.series;
        self.add_to_series(last - 1);
        self.add_to_series(last - 2);
        self.outbox.sql.execute(&format!(
            "update {} set available_at = now() + (payload::int - {last} + 2) * interval '1 ms' where {} = 'series{last}'",
            self.scheduled_table(),
            self.key_column()
        ));
        self.owed.extend(last - 2..=last);
    }

    fn add_to_series(&self, number: u64) {
        self.outbox.sql.execute(&format!(
            "insert into {} ({}, payload, available_at) values ('series{}', {number}, now() + '1 day')",
            self.scheduled_table(),
            self.key_column(),
            self.ledger.series
        ));
    }

    /// Starts the writers, which the next steps do not wait for.
    pub fn begin_late_changes(&mut self) {
        for (place, (change, commits)) in (1..).zip(CHANGES) {
            let application = self.postgres.sql(&self.outbox.name);
            let due_at = Instant::now() + Duration::from_millis(place * INTERVAL_MS);
            let number = self.schedule(Due::InMilliseconds(place * INTERVAL_MS));
            let statement = format!("{} returning {DUE_MS}", self.change_statement(change, number));
            let writer = thread::spawn(move || {
                kit::pace(due_at - CHANGES_BEFORE_DUE);
                application.execute("begin");
                let due_ms = application.optional(&statement)?;
                kit::pace(due_at + COMMITS_AFTER_DUE);
                application.execute(if commits { "commit" } else { "rollback" });
                commits.then(|| due_ms.parse().expect("a number"))
            });
            self.ledger.late_changes.push(LateChange { number, change, writer });
        }
    }

    pub fn finish_late_changes(&mut self) {
        for LateChange { number, change, writer } in std::mem::take(&mut self.ledger.late_changes) {
            if let Some(due_ms) = writer.join().expect("a writer without a fault") {
                self.note_change(number, change, due_ms);
            }
        }
    }
}

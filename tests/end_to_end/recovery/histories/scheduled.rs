//! The steps of a history that schedule, reschedule and cancel events, and the ledger of those events.
//!
//! A change can race with the release, so the ledger believes its row count, as an application would.

use std::collections::{BTreeMap, BTreeSet};

use kit::*;

use super::due_in_outages::LateChange;
use super::history::{Change, Due, Layout, ScheduleStep};
use super::run::Run;

pub const DUE_MS: &str = "floor(extract(epoch from available_at) * 1000)::bigint";

/// What the application was told about its scheduled events, by their numbers.
#[derive(Default)]
pub struct Ledger {
    /// All events, in the order in which they were scheduled.
    numbers: Vec<u64>,
    /// Those that [`ScheduleStep::Add`] has scheduled.
    added: Vec<u64>,
    pub late_changes: Vec<LateChange>,
    /// The number of the last event of the current series.
    pub series: u64,
    /// The last due time of each event that is not cancelled, in milliseconds since 1970.
    due_ms: BTreeMap<u64, i64>,
}

impl Ledger {
    pub fn keys(&self) -> Vec<String> {
        self.numbers.iter().copied().map(key).collect()
    }
}

fn key(number: u64) -> String {
    format!("scheduled{number}")
}

fn time(due: Due) -> String {
    match due {
        Due::InMilliseconds(delay) => format!("now() + interval '{delay} ms'"),
        Due::Tomorrow => "now() + interval '1 day'".to_owned(),
    }
}

impl Run<'_> {
    /// The table that gets the scheduled events. Among tenants, it is one that no step renames or drops.
    pub fn scheduling_outbox(&self) -> &'static str {
        if self.history.layout == Layout::Tenants { "tenant_4.outbox" } else { "tenant_0.outbox" }
    }

    pub fn scheduled_table(&self) -> String {
        format!("{}{}", self.scheduling_outbox(), if self.history.has_due_column { "" } else { "_scheduled" })
    }

    /// Returns the condition for the rows of that table which can still be changed.
    fn is_waiting(&self) -> &'static str {
        if self.history.has_due_column { "(available_at > clock_timestamp()) is true" } else { "true" }
    }

    /// Returns the condition for the outbox rows that are in Kafka at the end of a history.
    pub fn is_published(&self) -> String {
        let is_due = if self.history.has_due_column { format!("not {}", self.is_waiting()) } else { "true".to_owned() };
        format!("payload !~ 'too_large|withdrawn' and {is_due}")
    }

    pub fn apply_to_schedule(&mut self, step: ScheduleStep) {
        match step {
            ScheduleStep::Add(due) => {
                let number = self.schedule(due);
                self.ledger.added.push(number);
            }
            ScheduleStep::Change(change, index) => {
                let application = self.postgres.sql(&self.outbox.name);
                self.change(&application, change, self.ledger.added[index]);
            }
            ScheduleStep::ChangeDuringRelease(change) => self.change_during_release(change),
            ScheduleStep::Release if self.history.has_due_column => {}
            ScheduleStep::Release => {
                self.outbox.sql.execute(&format!("select walpost.release_scheduled('{}')", self.scheduling_outbox()));
            }
        }
    }

    pub fn schedule(&mut self, due: Due) -> u64 {
        self.events += 1;
        let number = self.events;
        // In the outbox, a delay of less than two seconds would be ignored.
        let first_due = if self.history.has_due_column { Due::Tomorrow } else { due };
        let due_ms = self.outbox.sql.number(&format!(
            "insert into {} ({}, payload, available_at) values ('{}', {number}, {}) returning {DUE_MS}",
            self.scheduled_table(),
            self.key_column(),
            key(number),
            time(first_due)
        ));
        self.ledger.numbers.push(number);
        self.note_due_time(number, first_due, due_ms);
        if self.history.has_due_column {
            self.change(&self.postgres.sql(&self.outbox.name), Change::Reschedule(due), number);
        }
        number
    }

    /// Returns the statement that changes an event unless it is too late.
    pub fn change_statement(&self, change: Change, number: u64) -> String {
        let table = self.scheduled_table();
        let statement = match change {
            Change::Cancel => format!("delete from {table}"),
            Change::Reschedule(due) => format!("update {table} set available_at = {}", time(due)),
        };
        format!("{statement} where payload = '{number}' and {}", self.is_waiting())
    }

    fn change(&mut self, application: &Sql, change: Change, number: u64) {
        let statement = format!("{} returning {DUE_MS}", self.change_statement(change, number));
        if let Some(due_ms) = application.optional(&statement) {
            self.note_change(number, change, due_ms.parse().expect("a number"));
        }
    }

    pub fn note_change(&mut self, number: u64, change: Change, due_ms: i64) {
        match change {
            Change::Cancel => {
                self.ledger.due_ms.remove(&number);
                self.owed.remove(&number);
            }
            Change::Reschedule(due) => self.note_due_time(number, due, due_ms),
        }
    }

    /// Returns whether a recovery could take a cancellation for the loss of a row, as the manual says.
    pub fn lacks_published_row(&self) -> bool {
        let table = self.scheduling_outbox();
        let lacks_row = format!("select count(*) = 0 from walpost.last_rows where table_oid = '{table}'::regclass");
        self.history.has_due_column && self.outbox.sql.is_true(&lacks_row)
    }

    fn note_due_time(&mut self, number: u64, due: Due, due_ms: i64) {
        self.ledger.due_ms.insert(number, due_ms);
        match due {
            Due::InMilliseconds(_) => self.owed.insert(number),
            Due::Tomorrow => self.owed.remove(&number),
        };
    }

    fn change_during_release(&mut self, change: Change) {
        // A recovery would wait for the open transaction.
        self.settle();
        let application = self.postgres.sql(&self.outbox.name);
        // A row of the outbox can be changed only until it is due.
        let due = Due::InMilliseconds(if self.history.has_due_column { 1000 } else { 0 });
        let changed = self.schedule(due);
        application.execute("begin");
        self.change(&application, change, changed);
        let later = Some(key(self.schedule(due)).into_bytes());
        self.wait("the release of a row behind a locked one", || {
            self.outbox.records().iter().any(|it| it.key == later)
        });
        application.execute("commit");
    }

    fn waiting_events(&self) -> BTreeSet<u64> {
        let rows = self.outbox.sql.rows(&format!(
            "select payload from {} where {}",
            self.scheduled_table(),
            self.is_waiting()
        ));
        rows.into_iter().flatten().flatten().map(|payload| payload.parse().expect("a number")).collect()
    }

    /// The caller has already waited for the events that are owed.
    pub fn check_ledger(&self) {
        let records = self.outbox.records();
        for &number in &self.ledger.numbers {
            let key = Some(key(number).into_bytes());
            for record in records.iter().filter(|record| record.key == key) {
                let Some(&due_ms) = self.ledger.due_ms.get(&number) else {
                    panic!("event {number} was published although it was cancelled");
                };
                assert!(record.timestamp >= due_ms, "event {number} was sent {} ms early", due_ms - record.timestamp);
            }
        }
        let not_due = self.ledger.due_ms.keys().copied().filter(|number| !self.owed.contains(number)).collect();
        assert_eq!(self.waiting_events(), not_due, "the events that still wait");
    }
}

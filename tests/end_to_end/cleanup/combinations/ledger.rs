//! What must become of each committed row. Rows are known by their payloads, which begin with the kind of the row.

use std::collections::{BTreeMap, BTreeSet};

pub type Payloads = BTreeSet<String>;

#[derive(Clone, Copy, PartialEq)]
pub enum Duty {
    /// walpost must publish the row.
    Publish,
    /// walpost need not publish the row, but must leave it alone unless it does.
    Keep,
    /// The row may be missing from both the table and Kafka.
    None,
}

pub struct Entry {
    pub table: &'static str,
    pub duty: Duty,
    /// Whether cleanup may lack evidence for the row although it was sent.
    pub may_stay: bool,
}

#[derive(Default)]
pub struct Ledger {
    pub rows: BTreeMap<String, Entry>,
}

impl Ledger {
    /// Enters a row, and returns its payload.
    pub fn add(&mut self, table: &'static str, kind: &str, duty: Duty) -> String {
        let payload = format!("{kind}-{table}-{}", self.rows.len());
        self.rows.insert(payload.clone(), Entry { table, duty, may_stay: false });
        payload
    }

    pub fn of_tables(&mut self, tables: &[&str]) -> impl Iterator<Item = &mut Entry> {
        self.rows.values_mut().filter(move |entry| tables.contains(&entry.table))
    }

    pub fn set_duty(&mut self, duty: Duty, is_chosen: impl Fn(&str, &Entry) -> bool) {
        self.rows.iter_mut().filter(|(payload, entry)| is_chosen(payload, entry)).for_each(|(_, it)| it.duty = duty);
    }

    /// Notes that the evidence for the rows written so far may be gone.
    pub fn lose_evidence(&mut self, tables: &[&str]) {
        self.of_tables(tables).for_each(|entry| entry.may_stay = true);
    }

    /// Notes that the operator has given up the rows that are not yet in Kafka.
    pub fn give_up(&mut self, tables: &[&str]) {
        self.of_tables(tables).filter(|entry| entry.duty == Duty::Publish).for_each(|entry| entry.duty = Duty::Keep);
        self.lose_evidence(tables);
    }

    pub fn select(&self, is_chosen: impl Fn(&Entry) -> bool) -> Payloads {
        self.rows.iter().filter(|(_, entry)| is_chosen(entry)).map(|(payload, _)| payload.clone()).collect()
    }
}

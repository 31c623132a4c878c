//! An outbox with one topic of one partition, whose rows are numbered, so that a test can state what arrived as a list.

use std::collections::HashSet;

use serde_json::Value;

use super::fixture::OutboxFixture;
use super::kafka::Kafka;
use super::outbox::TablePreset;
use super::postgres::Postgres;
use super::run::unique;
use super::sql::Sql;
use super::wait::{seconds, wait_count, wait_some};

/// An outbox fixture whose rows carry numbers and all go to one partition, so that a test can compare the records in
/// Kafka with a list of numbers.
pub struct NumberedOutbox<'a> {
    pub fixture: OutboxFixture,
    pub topic: String,
    pub sql: Sql,
    kafka: &'a Kafka,
}

impl<'a> NumberedOutbox<'a> {
    /// Creates a database with walpost's own table, and runs `setup`. The topic has one partition, so its rows are
    /// totally ordered.
    pub fn new(postgres: &Postgres, kafka: &'a Kafka) -> NumberedOutbox<'a> {
        let outbox = NumberedOutbox::without_setup(postgres, kafka);
        outbox.fixture.walpost("setup").succeeds(seconds(30));
        outbox
    }

    pub fn without_setup(postgres: &Postgres, kafka: &'a Kafka) -> NumberedOutbox<'a> {
        let fixture = OutboxFixture::without_setup(postgres, kafka, TablePreset::Walpost);
        let topic = format!("case-{}", unique());
        kafka.create_topic(&topic, 1, &[]);
        NumberedOutbox { sql: fixture.sql(), fixture, topic, kafka }
    }

    /// Returns a statement that inserts these numbers in order, as rows with one key.
    pub fn row(&self, key: &str, numbers: impl IntoIterator<Item = u64>) -> String {
        let row = |number| format!("('a', '{key}', 'e', '{}', '{{\"n\": {number}}}')", self.topic);
        let rows: Vec<String> = numbers.into_iter().map(row).collect();
        format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload) values {};",
            rows.join(", ")
        )
    }

    /// Opens a new SQL connection after the server has restarted.
    pub fn reconnect(&mut self) {
        self.sql = self.fixture.sql();
    }

    /// Commits one row for each number, each in a separate transaction.
    #[track_caller]
    pub fn insert(&self, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            self.sql.execute(&self.row("k", [number]));
        }
    }

    /// Returns the numbers in the topic, in offset order within each partition.
    pub fn arrived(&self) -> Vec<u64> {
        let number = |value: &[u8]| serde_json::from_slice::<Value>(value).ok()?["n"].as_u64();
        let records = self.kafka.read(&[&self.topic]);
        records.iter().map(|record| record.value.as_deref().and_then(number).expect("a number")).collect()
    }

    /// Waits until the topic holds these numbers in this order, and nothing else.
    #[track_caller]
    pub fn wait_arrived(&self, numbers: &[u64]) {
        let arrived = wait_some(seconds(40), &format!("{} rows in the topic", numbers.len()), || {
            Some(self.arrived()).filter(|arrived| arrived.len() >= numbers.len() || !numbers.starts_with(arrived))
        });
        assert_eq!(arrived, numbers, "the rows in the topic, and the expected ones");
    }

    /// Waits until the topic holds each of these numbers, whatever else it holds.
    #[track_caller]
    pub fn wait_contains(&self, numbers: impl IntoIterator<Item = u64>) {
        let wanted: HashSet<u64> = numbers.into_iter().collect();
        wait_count(seconds(120), "expected rows in the topic", wanted.len() as u64, || {
            wanted.intersection(&self.arrived().into_iter().collect()).count() as u64
        });
    }

    /// The slot's `confirmed_flush_lsn`.
    #[track_caller]
    pub fn confirmed(&self) -> String {
        let slot = &self.fixture.name;
        self.sql.value(&format!("select confirmed_flush_lsn from pg_replication_slots where slot_name = '{slot}'"))
    }

    /// Returns the current end of the WAL.
    #[track_caller]
    pub fn end_of_wal(&self) -> String {
        self.sql.value("select pg_current_wal_insert_lsn()")
    }

    /// Returns whether the slot's confirmed position has reached `lsn`.
    #[track_caller]
    pub fn is_confirmed(&self, lsn: &str) -> bool {
        self.sql.is_true(&format!("select '{}'::pg_lsn >= '{lsn}'::pg_lsn", self.confirmed()))
    }
}

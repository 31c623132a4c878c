//! An application's database with its outbox, and the command line of the relay that belongs to it.

use std::collections::HashSet;
use std::time::Duration;

use super::kafka::Kafka;
use super::outbox::TablePreset;
use super::postgres::Postgres;
use super::run::unique;
use super::sql::Sql;
use super::verify::{ExpectedRecord, VerificationReport, Verifier};
use super::wait::{seconds, wait_count, wait_for};
use super::walpost::{WalpostCommand, walpost};
use super::workload::WorkloadSettings;

/// The database, outbox table and topics of one test. It holds only their names and addresses, so the servers may be
/// restarted.
#[derive(Clone)]
pub struct OutboxFixture {
    /// The name of both the database and the slot. Slot names must be unique across the server.
    pub name: String,
    pub url: String,
    pub brokers: String,
    pub table: TablePreset,
}

impl OutboxFixture {
    /// Creates a database with an empty outbox, a slot and a publication.
    pub fn new(postgres: &Postgres, kafka: &Kafka, table: TablePreset) -> OutboxFixture {
        let fixture = OutboxFixture::without_setup(postgres, kafka, table);
        fixture.walpost("setup").succeeds(seconds(30));
        fixture
    }

    /// Creates a database with an empty outbox, without running `walpost setup`.
    pub fn without_setup(postgres: &Postgres, kafka: &Kafka, table: TablePreset) -> OutboxFixture {
        let name = format!("app{}", unique());
        table.create(&postgres.create_database(&name), "outbox_messages");
        OutboxFixture { url: postgres.url(&name), brokers: kafka.bootstrap(), name, table }
    }

    /// Builds the command `walpost ARGUMENTS` with this fixture's database, brokers and slot.
    pub fn walpost(&self, arguments: &str) -> WalpostCommand {
        let command = walpost(arguments).env("WALPOST_DATABASE_URL", &self.url).env("WALPOST_BROKERS", &self.brokers);
        let command = command.slot(&self.name);
        if self.table == TablePreset::LaravelTopic { command.env("WALPOST_COLUMNS_TIME_ZONE", "UTC") } else { command }
    }

    #[track_caller]
    pub fn sql(&self) -> Sql {
        Sql::connect(&self.url)
    }

    pub fn workload(&self) -> WorkloadSettings {
        WorkloadSettings::new(&self.url, self.table)
    }

    /// Runs a relay until everything committed so far is in Kafka.
    #[track_caller]
    pub fn catch_up(&self, patience: Duration) {
        self.walpost("run --until-caught-up").succeeds(patience);
    }

    /// Waits until the slot's `confirmed_flush_lsn` is within 1.5 MB of the current end of the WAL. An idle slot need
    /// not follow more closely. This does not imply that the latest rows have arrived; use [`Kafka::wait_arrived`] for
    /// that.
    #[track_caller]
    pub fn wait_slot_follows(&self, patience: Duration) {
        let sql = self.sql();
        let target = sql.value("select pg_current_wal_insert_lsn()");
        let slot = &self.name;
        let query = format!(
            "select pg_wal_lsn_diff('{target}', confirmed_flush_lsn) < 1500000 from pg_replication_slots where slot_name = '{slot}'"
        );
        wait_for(patience, "the slot to follow", || sql.is_true(&query));
    }
}

impl Kafka {
    /// Waits until the workload's topics contain every committed row.
    #[track_caller]
    pub fn wait_arrived(&self, workload: &WorkloadSettings, committed: &[ExpectedRecord], patience: Duration) {
        let topics = workload.topics();
        let topics = topics.each_ref().map(String::as_str);
        // Counting records is cheaper than reading them, but it counts duplicates too.
        wait_count(patience, "records", committed.len() as u64, || self.count(&topics));
        wait_count(patience, "committed rows in Kafka", committed.len() as u64, || {
            let seen: HashSet<_> = self.read(&topics).iter().filter_map(|record| record.header("id")).collect();
            committed.iter().filter(|row| seen.contains(&row.id)).count() as u64
        });
    }

    /// Compares the committed rows with the records in the workload's topics.
    #[track_caller]
    pub fn verify(&self, workload: &WorkloadSettings, expected: &[ExpectedRecord]) -> VerificationReport {
        self.verify_shards(1, workload, expected)
    }

    /// Like [`Self::verify`], for rows that were divided among `shards` shards.
    #[track_caller]
    pub fn verify_shards(
        &self,
        shards: usize,
        workload: &WorkloadSettings,
        expected: &[ExpectedRecord],
    ) -> VerificationReport {
        let topics = workload.topics();
        let topics = topics.each_ref().map(String::as_str);
        let mut verifier = Verifier::new(expected, |topic: &str| self.partition_count(topic)).shards(shards);
        self.scan(&topics, |seen| {
            verifier.see(&seen);
        });
        verifier.finish()
    }
}

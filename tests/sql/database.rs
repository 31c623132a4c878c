//! Creates a separate database for each test, and provides helpers for common operations on it.

use std::time::Duration;

use tokio_postgres::types::ToSql;
use tokio_postgres::{Config, NoTls};
use walpost::commands::Console;
use walpost::commands::doctor::{self, CheckResult, CheckSeverity};
use walpost::commands::setup::{Setup, SetupArgs};
use walpost::commands::teardown::TeardownArgs;
use walpost::config::{Outbox, Secret, SecretSource, Settings};
use walpost::database::catalog::{self, DatabaseIdentity, TableFacts, TableLookup, slot};
use walpost::database::state::checkpoint::{
    self, CheckpointWriter, LastHolderState, NewCheckpoint, ReplaceableCheckpoint,
};
use walpost::failure::Failure;
use walpost::names::TableName;
use walpost::postgres::Client;
use walpost::units::Lsn;

pub const WITHIN: Duration = Duration::from_secs(20);

pub fn server_config() -> Config {
    let url = std::env::var("WALPOST_TEST_DATABASE_URL").unwrap_or_else(|_| {
        panic!(
            "WALPOST_TEST_DATABASE_URL is not set: it must name a superuser on an empty Postgres with wal_level = \
            logical"
        )
    });
    url.parse().expect("WALPOST_TEST_DATABASE_URL is a connection string")
}

pub async fn connect(config: &Config) -> Client {
    let (client, connection) = config.connect(NoTls).await.expect("the test server answers");
    tokio::spawn(connection);
    Client::from(client)
}

/// A Postgres database that belongs to one test, with a superuser connection and the name of the test's replication
/// slot.
pub struct TestDatabase {
    pub config: Config,
    pub client: Client,
    pub version: u32,
    pub slot: String,
}

impl TestDatabase {
    pub async fn new(name: &str) -> TestDatabase {
        let mut config = server_config();
        let admin = connect(&config).await;
        let database = format!("walpost_sql_{name}");
        let slot = database.clone();
        let version = catalog::server_version(&admin).await.unwrap();
        let stale = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{slot}' AND NOT \
            active"
        );
        admin.batch_execute(&stale).await.unwrap();
        admin.batch_execute(&format!("DROP DATABASE IF EXISTS {database} WITH (FORCE)")).await.unwrap();
        // The default of newer versions writes the whole template to the WAL, which takes longer.
        let strategy = if version >= 150_000 { "STRATEGY file_copy" } else { "" };
        admin.batch_execute(&format!("CREATE DATABASE {database} {strategy}")).await.unwrap();
        config.dbname(&database);
        let client = connect(&config).await;
        TestDatabase { config, client, version, slot }
    }

    pub async fn sql(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }

    pub async fn one(&self, sql: &str) -> String {
        self.client.query_one(sql, &[]).await.unwrap_or_else(|error| panic!("{sql}: {error:?}")).get(0)
    }

    /// Returns the first column of a query as texts that are separated by spaces.
    pub async fn list(&self, query: &str, params: &[&(dyn ToSql + Sync)]) -> String {
        let sql = format!("SELECT value::text FROM ({query}\n) listed (value)");
        let rows = self.client.query(&sql, params).await.unwrap_or_else(|error| panic!("{query}: {error:?}"));
        Vec::from_iter(rows.iter().map(|row| row.get::<_, Option<&str>>(0).unwrap_or("null"))).join(" ")
    }

    /// Waits for the end of every transaction that has begun so far, which may be an autovacuum in any database.
    pub async fn wait_for_older_transactions(&self) {
        let own = self.one("SELECT pg_current_xact_id()::text").await;
        let have_ended = format!("SELECT (pg_snapshot_xmin(pg_current_snapshot()) > '{own}')::text");
        let wait = async { while self.one(&have_ended).await != "true" {} };
        tokio::time::timeout(WITHIN, wait).await.expect("the older transactions end");
    }

    pub async fn as_role(&self, role: &str) -> Client {
        let mut config = self.config.clone();
        config.user(role).password("x");
        connect(&config).await
    }

    pub async fn table(&self) -> TableFacts {
        match catalog::table(&self.client, &TableName::parse("outbox_messages").unwrap()).await.unwrap() {
            TableLookup::Found(table) => *table,
            other => panic!("{other:?}"),
        }
    }

    pub async fn fingerprint(&self) -> String {
        catalog::fingerprint(&self.client, self.version, "walpost", "public", "outbox_messages").await.unwrap()
    }

    pub async fn identity(&self) -> DatabaseIdentity {
        catalog::identity(&self.client).await.unwrap()
    }

    /// Creates the outbox table, the `walpost` schema, the publication and the slot.
    pub async fn set_up(&self) {
        self.sql(include_str!("../../sql/001_outbox_table.sql")).await;
        self.sql(&walpost::database::catalog::setup_plan::schema_upgrade().sql).await;
        self.sql(include_str!("../../sql/010_publication.sql")).await;
        slot::create(&self.client, self.version, &self.slot, WITHIN).await.unwrap();
    }

    pub async fn begin(&self) -> CheckpointWriter {
        let (identity, fingerprint) = (self.identity().await, self.fingerprint().await);
        let begun = checkpoint::begin(&self.client, self.beginning(&identity, &fingerprint)).await.unwrap();
        self.writer(begun.epoch, "relay-1")
    }

    pub fn writer(&self, epoch: i64, holder: &str) -> CheckpointWriter {
        let table = ("public", "outbox_messages");
        CheckpointWriter::new(self.version, "walpost", table, &self.slot, epoch, holder)
    }

    pub fn beginning<'a>(&'a self, identity: &'a DatabaseIdentity, fingerprint: &'a str) -> NewCheckpoint<'a> {
        NewCheckpoint {
            slot: &self.slot,
            relay: "orders",
            identity,
            table_oid: 1,
            kafka_cluster_id: None,
            fingerprint,
            state: LastHolderState::SignedOff,
            replaces: ReplaceableCheckpoint::Any,
        }
    }

    pub async fn end_of_wal(&self) -> Lsn {
        self.one("SELECT pg_current_wal_insert_lsn()::text").await.parse().unwrap()
    }

    pub async fn record(&self) -> checkpoint::Checkpoint {
        checkpoint::read(&self.client, &self.slot).await.unwrap().expect("the checkpoint exists")
    }

    pub fn settings(&self) -> Settings {
        let mut settings = Settings { name: "orders".into(), ..Settings::default() };
        settings.postgres.slot = self.slot.clone();
        let url = std::env::var("WALPOST_TEST_DATABASE_URL").unwrap();
        let (server, _) = url.rsplit_once('/').expect("the connection string ends with a database name");
        settings.postgres.url = Some(SecretSource::Value(Secret::new(format!("{server}/{}", self.slot))));
        settings
    }

    pub async fn setup_with(&self, settings: &Settings, options: &SetupArgs) -> (Result<(), Failure>, String) {
        let mut out = Vec::new();
        let result = Setup { client: &self.client, args: options, out: &mut out }.run(settings).await;
        (result, String::from_utf8(out).unwrap())
    }

    /// Runs `setup`, which must succeed, and returns its output.
    pub async fn setup(&self, options: SetupArgs) -> String {
        let (result, said) = self.setup_with(&self.settings(), &options).await;
        result.unwrap_or_else(|error| panic!("{error:?} after {said}"));
        said
    }

    pub async fn setup_fails(&self, options: SetupArgs) -> Failure {
        let (result, said) = self.setup_with(&self.settings(), &options).await;
        result.expect_err(&said)
    }

    pub async fn teardown(&self, yes: bool, answer: Option<&str>) -> (Result<(), Failure>, String) {
        let mut out = Vec::new();
        let mut answer = answer.map(str::as_bytes);
        let answers = answer.as_mut().map(|answer| answer as &mut (dyn std::io::BufRead + Send));
        let options = TeardownArgs { yes, ..TeardownArgs::default() };
        let result = options
            .one_slot(&self.client, &Outbox::declared(&self.settings()), &mut Console { out: &mut out, answers })
            .await;
        (result, String::from_utf8(out).unwrap())
    }

    /// Returns the Postgres checks of `doctor` that did not pass, except the one that depends on the test server's WAL
    /// limit.
    pub async fn doctor(&self, settings: &Settings) -> Vec<CheckResult> {
        let found = doctor::postgres(settings, doctor::Subject::Slot).await;
        let odd = found
            .checks
            .into_iter()
            .filter(|check| check.outcome != CheckSeverity::Ok && check.name != "server.wal_cap");
        odd.collect()
    }

    pub async fn slot_at(&self) -> Option<Lsn> {
        slot::facts(&self.client, &self.slot).await.unwrap().and_then(|slot| slot.confirmed_flush_lsn)
    }

    /// Advances the slot to the current WAL position, which skips all pending rows.
    pub async fn move_slot(&self) -> Lsn {
        let advance =
            format!("SELECT end_lsn::text FROM pg_replication_slot_advance('{}', pg_current_wal_lsn())", self.slot);
        self.one(&advance).await.parse().unwrap()
    }

    pub async fn insert(&self) {
        self.sql("INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) VALUES ('a', 'b', 'c')").await;
    }

    pub async fn clean_up(self) {
        slot::drop(&self.client, &self.slot).await.unwrap();
    }
}

/// Returns a statement of `sql/statements/`. This is for those that walpost runs only beside a connection to Kafka.
pub fn statement(file: &str, name: &str) -> String {
    let path = format!("{}/statements/{file}.{name}.sql", env!("OUT_DIR"));
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

pub fn create_table() -> SetupArgs {
    SetupArgs { create_table: true, ..SetupArgs::default() }
}

pub fn accept_gap() -> SetupArgs {
    SetupArgs { accept_gap: true, ..SetupArgs::default() }
}

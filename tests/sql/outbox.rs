//! An outbox that is set up, for which a test does the relay's bookkeeping. Each row has a name in its `event_type`.

use std::ops::Deref;
use std::sync::Arc;

use openssl::sha::sha256;
use serde_json::{Value, json};
use walpost::commands::Console;
use walpost::commands::cli::{Command, ParsedArguments};
use walpost::commands::setup::SetupArgs;
use walpost::config::{Outbox, Settings};
use walpost::database::state::receipts::{ReceiptOutcome, ReceiptQueue, ReceiptStore, UnsentReason};
use walpost::failure::Failure;
use walpost::features::cleanup::cleaner::{self, Cleaner};
use walpost::features::evidence::mode::CleanupMode;
use walpost::message::receipt::{Receipt, ReceiptColumns};
use walpost::parking::messages::{ParkedStore, RetryBatchResults};
use walpost::parking::queues::{ParkedMessage, ParkingCause};
use walpost::postgres::Connector;
use walpost::units::{Lsn, StreamPosition};

use super::database::*;

pub const DEFAULT_TABLE: &str = include_str!("../../sql/001_outbox_table.sql");
pub const ADD_MARK: &str = "ALTER TABLE outbox_messages ADD published_at timestamptz;";

/// Returns the statement that inserts rows that are two hours old. A row's key is the first letter of its name.
pub fn insert_into(table: &str, names: &str) -> String {
    format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, created_at) \
         SELECT 'order', left(name, 1), name, now() - interval '2 hours' FROM unnest(string_to_array('{names}', ' ')) name;"
    )
}

/// Returns the statements that create the table of a tenant.
pub fn tenant(schema: &str) -> String {
    format!(
        "CREATE SCHEMA {schema}; CREATE TABLE {schema}.outbox (id bigserial PRIMARY KEY, \
         message_id uuid NOT NULL DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, \
         payload text, created_at timestamptz, published_at timestamptz);"
    )
}

pub struct TestOutbox {
    pub database: TestDatabase,
    pub settings: Settings,
}

impl Deref for TestOutbox {
    type Target = TestDatabase;

    fn deref(&self) -> &TestDatabase {
        &self.database
    }
}

impl TestOutbox {
    /// Sets up the table `outbox_messages`, which `schema` creates.
    pub async fn new(name: &str, schema: &str) -> TestOutbox {
        TestOutbox::of_table(name, schema, "outbox_messages").await
    }

    /// Sets up a pattern, which so far matches only `tenant_a.outbox`.
    pub async fn of_tenants(name: &str) -> TestOutbox {
        TestOutbox::of_table(name, &tenant("tenant_a"), "tenant_*.outbox").await
    }

    async fn of_table(name: &str, schema: &str, table: &str) -> TestOutbox {
        let database = TestDatabase::new(name).await;
        database.sql(schema).await;
        let mut settings = database.settings();
        settings.main.name = table.to_owned();
        let outbox = TestOutbox { database, settings };
        outbox.run_setup().await;
        outbox
    }

    /// Runs `setup`, which must succeed, and returns its output.
    pub async fn run_setup(&self) -> String {
        let (result, said) = self.setup_with(&self.settings, &SetupArgs::default()).await;
        result.unwrap_or_else(|error| panic!("{error:?} after {said}"));
        said
    }

    pub async fn add(&self, names: &str) {
        self.sql(&insert_into("outbox_messages", names)).await;
    }

    /// Changes the row with this name.
    pub async fn update(&self, name: &str, assignment: &str) {
        self.sql(&format!("UPDATE outbox_messages SET {assignment} WHERE event_type = '{name}'")).await;
    }

    /// Returns the names of the rows, in the order of their ids.
    pub async fn names(&self) -> String {
        self.list("SELECT event_type FROM outbox_messages ORDER BY id", &[]).await
    }

    /// Moves the horizon past every committed row.
    pub async fn confirm(&self) {
        self.sql("UPDATE walpost.checkpoint SET horizon = pg_current_xact_id()").await;
    }

    pub async fn cleaner(&self, mode: CleanupMode) -> Cleaner {
        let session = Connector::new(&self.settings.postgres).unwrap().sql("test").await.unwrap();
        cleaner::of_table(&session, &Outbox::declared(&self.settings).reference_table(), mode).await.unwrap()
    }

    /// Runs `prune` for the rows that are older than an hour, and returns its first report.
    pub async fn prune(&self, options: &str) -> Result<Value, Failure> {
        let line = format!("walpost prune --older-than 1h --pause 1ms --json {options}");
        let parsed = ParsedArguments::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Prune(prune) = parsed.command else { panic!("{line}") };
        let mut out = Vec::new();
        prune.run(&self.settings, &mut Console { out: &mut out, answers: None }).await?;
        Ok(serde_json::Deserializer::from_slice(&out).into_iter().next().expect("a report").unwrap())
    }

    pub async fn value(&self, name: &str, column: &str) -> String {
        self.one(&format!("SELECT {column}::text FROM outbox_messages WHERE event_type = '{name}'")).await
    }

    fn receipts(&self) -> ReceiptStore {
        ReceiptStore { outbox_name: self.slot.clone(), queue: ReceiptQueue::default() }
    }

    async fn parking(&self) -> ParkedStore {
        let system_identifier = self.identity().await.system_identifier;
        ParkedStore { slot: self.slot.clone(), system_identifier, epoch: 1, holder: None }
    }

    /// Stores a receipt for a row, which need not be visible.
    pub async fn store_receipt(&self, id: &str, message_id: &str, outcome: ReceiptOutcome) {
        let columns = Arc::new(ReceiptColumns {
            table_oid: self.table().await.oid,
            key: vec!["id".to_owned()],
            witness: vec!["id".to_owned(), "message_id".to_owned()],
        });
        let key = format!("{id}\0").as_bytes().into();
        let receipt = Receipt { columns, key, witness: digest(&format!("{id}\x1f{message_id}")) };
        let receipts = self.receipts();
        receipts.queue.push(receipt, outcome, true);
        receipts.flush(&self.client).await.unwrap();
    }

    /// Stores one receipt for each of these rows.
    pub async fn publish(&self, names: &str) {
        for name in names.split(' ') {
            let (id, message_id) = (self.value(name, "id").await, self.value(name, "message_id").await);
            self.store_receipt(&id, &message_id, ReceiptOutcome::Published).await;
        }
    }

    /// Returns the stored form of a row's identity.
    async fn row_identity(&self, name: &str) -> Value {
        let identity = self.cleaner(CleanupMode::Delete { older_than: Default::default() }).await.outbox.identity;
        let values = format!("concat_ws(chr(31), {})", identity.names().join(", "));
        let key = hex::encode(digest(&self.value(name, &values).await));
        json!({ "outbox": self.slot, "table_oid": identity.table_oid, "key_columns": identity.signature(), "key": key })
    }

    /// Parks the message of a row together with its receipt, and returns the id of the parked message.
    pub async fn park(&self, name: &str) -> i64 {
        let (id, message_id) = (self.value(name, "id").await, self.value(name, "message_id").await);
        let position = StreamPosition { commit_lsn: Lsn(100), ordinal: 0 };
        let message = ParkedMessage {
            position,
            message_id: Some(message_id.clone()),
            identity: serde_json::from_value(self.row_identity(name).await).unwrap(),
            topic: Some("orders".into()),
            key: Some(name[..1].to_owned().into()),
            value: None,
            headers: Vec::new(),
            row: None,
            state: ParkingCause::Parked { reason: "too_large".into(), error: "too large".into() },
        };
        self.parking().await.park(&self.client, &[message]).await.unwrap();
        let commit_lsn = self.one("SELECT min(commit_lsn)::text FROM walpost.parked_messages").await;
        let parked_as = format!("{} {commit_lsn} 0 {message_id}", self.slot);
        self.store_receipt(&id, &message_id, ReceiptOutcome::Parked(parked_as)).await;
        self.one("SELECT max(id)::text FROM walpost.parked_messages").await.parse().unwrap()
    }

    /// Removes parked messages that were published, and others that were discarded.
    pub async fn resolve(&self, published: &[i64], discarded: &[i64]) {
        let done = [published, discarded].concat();
        let results = RetryBatchResults { done, discarded: discarded.to_vec(), ..RetryBatchResults::default() };
        self.parking().await.settle(&self.client, &results, Some(&self.receipts())).await.unwrap();
    }

    /// Notes that the message of a row will never be in its own topic.
    pub async fn withhold(&self, name: &str, reason: UnsentReason) {
        let identity = serde_json::from_value(self.row_identity(name).await).unwrap();
        let receipts = self.receipts();
        receipts.queue.push_unsent(self.value(name, "message_id").await.as_bytes(), Some(&identity), reason);
        receipts.flush(&self.client).await.unwrap();
    }

    pub async fn clean_up(self) {
        self.database.clean_up().await;
    }
}

fn digest(text: &str) -> [u8; 16] {
    *sha256(text.as_bytes()).first_chunk().unwrap()
}

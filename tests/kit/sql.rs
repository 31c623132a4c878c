//! A blocking SQL connection for tests. The kit runs the runtime that `tokio_postgres` needs on separate threads.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, NoTls, SimpleQueryMessage, Statement};

use super::channel::settle_horizons;
use super::wait::{seconds, wait_for};

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
});

/// Runs a future to completion on the calling thread. Its connections run on the kit's runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    RUNTIME.block_on(future)
}

/// A blocking SQL connection for tests.
pub struct Sql {
    pub client: Client,
    prepared: Mutex<HashMap<String, Statement>>,
}

impl Sql {
    /// Makes the running relays advance their slots and horizons, which an idle relay does only after a minute or a
    /// megabyte of WAL. A test that waits for either calls this in every poll, because any open transaction holds back
    /// the horizon. If a relay does not answer on its test channel, this function writes WAL for it.
    #[track_caller]
    pub fn advance_horizon(&self) {
        if !settle_horizons() {
            self.execute("select pg_logical_emit_message(true, 'tests', repeat('x', 262144))");
        }
    }

    /// Writes 32 KiB of WAL.
    #[track_caller]
    pub fn grow_wal(&self) {
        self.execute("select pg_logical_emit_message(true, 'tests', repeat('x', 32768))");
    }

    #[track_caller]
    /// Revokes `pg_logical_emit_message` from `PUBLIC`, as a relay with `messages.prefix` requires.
    pub fn restrict_messages(&self) {
        self.execute(include_str!("../../sql/124_emit_rights.sql"));
    }

    pub fn connect(url: &str) -> Sql {
        Sql::try_connect(url).unwrap_or_else(|error| panic!("no connection to {url}: {}", explain(&error)))
    }

    pub fn try_connect(url: &str) -> Result<Sql, Error> {
        let mut config: tokio_postgres::Config = url.parse()?;
        config.connect_timeout(Duration::from_secs(5)).application_name("walpost-tests");
        let (client, connection) = block_on(config.connect(NoTls))?;
        RUNTIME.spawn(connection);
        Ok(Sql { client, prepared: Mutex::default() })
    }

    /// Executes any number of statements, and discards their results.
    #[track_caller]
    pub fn execute(&self, sql: &str) {
        self.try_execute(sql).unwrap_or_else(|error| panic!("{}\nin: {sql}", explain(&error)));
    }

    pub fn try_execute(&self, sql: &str) -> Result<(), Error> {
        block_on(self.client.batch_execute(sql))
    }

    /// Returns the first column of the first row as text. Panics if there is no row or the value is NULL.
    #[track_caller]
    pub fn value(&self, sql: &str) -> String {
        self.optional(sql).unwrap_or_else(|| panic!("no value: {sql}"))
    }

    /// Returns the first column of the first row as text, or `None` if there is no row or the value is NULL.
    #[track_caller]
    pub fn optional(&self, sql: &str) -> Option<String> {
        self.rows(sql).into_iter().next()?.into_iter().next()?
    }

    #[track_caller]
    pub fn number(&self, sql: &str) -> i64 {
        let value = self.value(sql);
        value.parse().unwrap_or_else(|_| panic!("{value:?} is not a whole number: {sql}"))
    }

    #[track_caller]
    pub fn is_true(&self, sql: &str) -> bool {
        self.optional(sql).as_deref() == Some("t")
    }

    /// Waits until the checkpoints of a running relay have passed every transaction that has committed so far.
    #[track_caller]
    pub fn wait_horizon(&self) {
        let next = self.value("select pg_snapshot_xmax(pg_current_snapshot())");
        wait_for(seconds(60), "the horizon", || {
            self.advance_horizon();
            self.is_true(&format!("select bool_and(horizon >= '{next}') from walpost.checkpoint"))
        });
    }

    /// Waits until the stored snapshot of the horizon shows everything that has committed. A writer must be open.
    #[track_caller]
    pub fn wait_settled_snapshot(&self) {
        let next = self.value("select pg_current_xact_id()");
        let is_shown = format!("pg_visible_in_snapshot('{next}', (notes #>> '{{snapshots,settled}}')::pg_snapshot)");
        wait_for(seconds(60), "the snapshot of the horizon", || {
            self.advance_horizon();
            self.is_true(&format!("select bool_and({is_shown} is true) from walpost.checkpoint"))
        });
    }

    /// Returns all rows, with each column as text.
    #[track_caller]
    pub fn rows(&self, sql: &str) -> Vec<Vec<Option<String>>> {
        self.try_rows(sql).unwrap_or_else(|error| panic!("{}\nin: {sql}", explain(&error)))
    }

    pub fn try_rows(&self, sql: &str) -> Result<Vec<Vec<Option<String>>>, Error> {
        let row = |message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|column| row.get(column).map(str::to_owned)).collect())
            }
            _ => None,
        };
        Ok(block_on(self.client.simple_query(sql))?.into_iter().filter_map(row).collect())
    }

    pub fn try_execute_with(&self, sql: &str, parameters: &[&(dyn ToSql + Sync)]) -> Result<u64, Error> {
        let mut prepared = self.prepared.lock().expect("no panic under this lock");
        if !prepared.contains_key(sql) {
            prepared.insert(sql.to_owned(), block_on(self.client.prepare(sql))?);
        }
        block_on(self.client.execute(&prepared[sql], parameters))
    }
}

/// Returns the server's error message, which the driver keeps in the error's source.
pub fn explain(error: &Error) -> String {
    match error.as_db_error() {
        Some(server) => format!("{server} ({})", server.code().code()),
        None => format!("{error:?}"),
    }
}

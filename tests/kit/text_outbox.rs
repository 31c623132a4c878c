//! An outbox whose table a test defines itself, and whose payloads are short texts that all go to one partition.

use std::collections::HashSet;
use std::path::PathBuf;

use super::kafka::Kafka;
use super::postgres::Postgres;
use super::read::ConsumedRecord;
use super::run::{new_dir, unique};
use super::sql::Sql;
use super::wait::{seconds, wait_for, wait_some};
use super::walpost::{CommandOutput, WalpostCommand, walpost};

/// The columns that most of these tables have. Their rows are a month old, so that pruning reaches them.
pub const EVENT_COLUMNS: &str =
    "aggregate_id text default 'k', payload text, created_at timestamptz not null default now() - interval '30 days'";

/// Counts the entries of all publications, apart from those for the reports of updates.
pub const PUBLISHED_TABLES: &str =
    "select count(*) from pg_publication_rel where prrelid::regclass::text <> 'walpost.updated_rows'";

/// Returns the statements that rename a column of a table whose column numbers are not stored, as after release 0.8.0.
/// walpost cannot follow that, so the table no longer matches its settings until the rename is undone.
pub fn unfollowed_rename(table: &str, column: &str, new_name: &str) -> String {
    format!(
        "delete from walpost.columns where table_oid = '{table}'::regclass; alter table {table} rename {column} to {new_name}"
    )
}

/// An outbox fixture whose table the test defines itself. Its payloads are short strings, so that a test can compare
/// the table and the topic with a list of words.
pub struct ShortPayloadOutbox {
    /// The name of the database, the slot and the topic.
    pub name: String,
    pub sql: Sql,
    url: String,
    settings: Vec<(String, String)>,
    program: Option<PathBuf>,
}

impl ShortPayloadOutbox {
    /// Creates a table `outbox_messages` with a serial id, [`EVENT_COLUMNS`] and the additional `columns`.
    pub fn new(postgres: &Postgres, columns: &str) -> ShortPayloadOutbox {
        let columns = if columns.is_empty() { String::new() } else { format!(", {columns}") };
        ShortPayloadOutbox::with(
            postgres,
            &format!("create table outbox_messages (id bigserial primary key, {EVENT_COLUMNS}{columns})"),
        )
    }

    /// Creates a database and executes `statements` in it, without running `walpost setup`.
    pub fn with(postgres: &Postgres, statements: &str) -> ShortPayloadOutbox {
        let name = format!("text{}", unique());
        postgres.create_database(&name).execute(statements);
        ShortPayloadOutbox::in_database(postgres, &name)
    }

    pub fn in_database(postgres: &Postgres, name: &str) -> ShortPayloadOutbox {
        Kafka::shared().create_topic(name, 1, &[("max.message.bytes", "2000")]);
        ShortPayloadOutbox {
            name: name.to_owned(),
            sql: postgres.sql(name),
            url: postgres.url(name),
            settings: Vec::new(),
            program: None,
        }
    }

    /// Sets `WALPOST_{name}` for all later commands.
    pub fn set(&mut self, name: &str, value: &str) -> &mut ShortPayloadOutbox {
        let name = format!("WALPOST_{name}");
        self.settings.retain(|(other, _)| *other != name);
        self.settings.push((name, value.to_owned()));
        self
    }

    /// Gives all later commands this settings file.
    pub fn configure(&mut self, toml: &str) -> &mut ShortPayloadOutbox {
        let path = new_dir("settings").join("walpost.toml");
        std::fs::write(&path, toml).expect("a settings file");
        self.set("CONFIG", path.to_str().expect("UTF-8"))
    }

    /// Runs all later commands with another binary, or with the built one.
    pub fn use_program(&mut self, program: Option<PathBuf>) {
        self.program = program;
    }

    /// Returns from an earlier release to the built binary, and takes no other step of its setup than the new format.
    pub fn upgrade(&mut self) {
        self.use_program(None);
        let script = self.run("setup --print").stdout;
        assert!(script.contains("This upgrades the schema walpost"), "{script}");
        self.sql.execute(&script);
    }

    pub fn walpost(&self, arguments: &str) -> WalpostCommand {
        let command = walpost(arguments).env("WALPOST_DATABASE_URL", &self.url).kafka(Kafka::shared()).slot(&self.name);
        let command = self.program.iter().fold(command, WalpostCommand::installed_at).env("WALPOST_TOPIC", &self.name);
        self.settings.iter().fold(command, |command, (name, value)| command.env(name, value))
    }

    /// Runs a command that must succeed.
    #[track_caller]
    pub fn run(&self, arguments: &str) -> CommandOutput {
        self.walpost(arguments).succeeds(seconds(60))
    }

    /// Runs a command that must end with this exit code, and returns its standard error.
    #[track_caller]
    pub fn refuses(&self, arguments: &str, code: i32) -> String {
        let output = self.walpost(arguments).output(seconds(60));
        assert_eq!(output.code, code, "{output:?}");
        output.stderr
    }

    #[track_caller]
    pub fn catch_up(&self) -> CommandOutput {
        self.run("run --until-caught-up")
    }

    /// Inserts a row for each payload. The payloads are separated by spaces.
    #[track_caller]
    pub fn add(&self, payloads: &str) {
        for payload in payloads.split_whitespace() {
            self.sql.execute(&format!("insert into outbox_messages (payload) values ('{payload}')"));
        }
    }

    /// Inserts a row of the key `large` whose record the topic rejects.
    #[track_caller]
    pub fn add_too_large(&self) {
        self.sql.execute(
            "insert into outbox_messages (aggregate_id, payload)
             select 'large', 'large ' || string_agg(md5(n::text), '') from generate_series(1, 500) n",
        );
    }

    /// The first word of each payload in the table that meets the condition, in alphabetical order.
    #[track_caller]
    pub fn in_table(&self, condition: &str) -> String {
        let words = "string_agg(split_part(payload, ' ', 1), ' ' order by payload collate \"C\")";
        self.sql.value(&format!("select coalesce({words}, '') from outbox_messages where {condition}"))
    }

    #[track_caller]
    pub fn wait_in_table(&self, condition: &str, expected: &str) {
        wait_for(seconds(60), &format!("the rows {expected:?} to be those with {condition}"), || {
            self.sql.advance_horizon();
            self.in_table(condition) == expected
        });
    }

    pub fn records(&self) -> Vec<ConsumedRecord> {
        Kafka::shared().read(&[&self.name])
    }

    /// The first word of each record's value, in the order of the topic.
    pub fn published(&self) -> String {
        let text =
            |record: ConsumedRecord| String::from_utf8(record.value.unwrap_or(b"tombstone".into())).expect("UTF-8");
        let values: Vec<String> = self.records().into_iter().map(text).collect();
        values.iter().filter_map(|value| value.split(' ').next()).collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    pub fn wait_published(&self, expected: &str) {
        let is_decided = |published: &String| published == expected || !expected.starts_with(published);
        assert_eq!(wait_some(seconds(60), expected, || Some(self.published()).filter(is_decided)), expected);
    }

    /// Like [`Self::wait_published`], but ignores duplicates.
    #[track_caller]
    pub fn wait_first_arrivals(&self, expected: &str) {
        let first_arrivals = || {
            let (published, mut seen) = (self.published(), HashSet::new());
            published.split(' ').filter(|word| seen.insert(word.to_string())).collect::<Vec<_>>().join(" ")
        };
        let is_decided = |published: &String| published == expected || !expected.starts_with(published);
        assert_eq!(wait_some(seconds(60), expected, || Some(first_arrivals()).filter(is_decided)), expected);
    }

    #[track_caller]
    pub fn wait_horizon(&self) {
        self.sql.wait_horizon();
    }

    /// Waits until the statistics include the work of all sessions. This needs Postgres 15.
    pub fn wait_for_statistics(&self) {
        let is_alone =
            "select count(*) = 0 from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()";
        wait_for(seconds(30), "the sessions to report their statistics", || self.sql.is_true(is_alone));
        self.sql.execute("select pg_stat_force_next_flush()");
    }

    /// Returns how many pages of the tables in the schema `public` have been read.
    pub fn pages_read(&self) -> i64 {
        self.wait_for_statistics();
        self.sql
            .number("select sum(heap_blks_read + heap_blks_hit) from pg_statio_user_tables where schemaname = 'public'")
    }

    /// Runs `ALTER PUBLICATION` with this action for all publications, in one transaction.
    pub fn alter_publications(&self, action: &str) {
        let statements = format!("'alter publication ' || pubname || $$ {action}$$");
        self.sql.execute(&self.sql.value(&format!("select string_agg({statements}, ';') from pg_publication")));
    }

    /// Creates a publication with a column list, which `walpost setup` extends by the columns that it needs.
    pub fn list_columns(&self) {
        self.sql.execute("create publication walpost for table outbox_messages (payload) with (publish = 'insert')");
    }

    /// Drops the slots as soon as no relay holds them.
    #[track_caller]
    pub fn lose_slots(&self) {
        let drop =
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()";
        wait_for(seconds(30), "the slots to be free", || self.sql.try_execute(drop).is_ok());
    }

    /// Creates a role with the `REPLICATION` attribute, and returns its name and its connection string.
    pub fn role(&self, postgres: &Postgres) -> (String, String) {
        let role = format!("{}_relay", self.name);
        self.sql.execute(&format!("create role {role} login replication"));
        let url = postgres.url_as(&role, &self.name);
        (role, url)
    }
}

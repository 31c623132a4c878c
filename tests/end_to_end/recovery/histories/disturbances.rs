//! The steps of a history in which migrations, scripts and other applications disturb the outbox or its publication.

use kit::*;

use super::history::{Interruption, Layout, OrderFact, Step, Transaction};
use super::run::Run;

impl Run<'_> {
    /// Writes the rows that will be copied later, each with a key of its own, and copies the first. The manual gives no
    /// guarantee for a false value that the stream has never seen.
    pub fn prepare_copies(&mut self) {
        let copies = self.history.steps.iter().filter(|step| matches!(step, Step::CopyRow)).count() as u64;
        if copies == 0 {
            return;
        }
        self.events = copies + 1;
        self.outbox.sql.execute(&format!(
            "create table drafts (like tenant_0.outbox including defaults);
             insert into drafts ({}, payload) select 'copy' || n, n from generate_series(1, {}) n",
            self.key_column(),
            self.events
        ));
        self.copy_row();
        self.write(Transaction::Plain, 0, 0);
    }

    pub fn copy_row(&mut self) {
        let number = self.outbox.sql.value(
            "with due as (delete from drafts where payload::int = (select min(payload::int) from drafts) returning *)
             insert into tenant_0.outbox select * from due returning payload",
        );
        self.owed.insert(number.parse().expect("a number"));
    }

    pub fn rewrite(&self, table: usize) {
        // A rewrite erases commit timestamps, and makes the row of a discarded message look like a new one.
        if matches!(self.history.order, OrderFact::CommitTimestamp) || self.has_discarded {
            return;
        }
        // Postgres refuses to change the type of a column that a row filter reads.
        let action = if self.history.has_row_filter {
            format!("add c{} float default random()", unique())
        } else {
            "alter payload type text using payload || ''".to_owned()
        };
        self.outbox.sql.execute(&format!("alter table {}.outbox {action}", self.schemas[table]));
    }

    pub fn publish_foreign_table(&mut self, is_like_outbox: bool) {
        let table = format!("foreign_{}", unique());
        let (columns, row) = if is_like_outbox {
            (
                "like tenant_0.outbox including defaults",
                format!("({}, payload) values ('foreign', 0)", self.key_column()),
            )
        } else {
            ("id int primary key, name text", "values (1, 'foreign')".to_owned())
        };
        self.outbox.sql.execute(&format!("create table {table} ({columns})"));
        self.outbox.alter_publications(&format!("add table {table}"));
        self.outbox.sql.execute(&format!("insert into {table} {row}"));
        self.outbox.alter_publications(&format!("drop table {table}"));
        self.settle();
    }

    pub fn interrupt(&mut self, how: Interruption, key: u64) {
        // A script would not restore a row filter, which the entries of shards have too.
        let is_filtered = self.history.has_row_filter || self.history.layout == Layout::Shards;
        let (cause, repair) = match how {
            Interruption::DropAndAdd if !is_filtered => ("drop table tenant_0.outbox", "add table tenant_0.outbox"),
            _ => ("set (publish = '')", "set (publish = 'insert')"),
        };
        self.has_operator = true;
        self.outbox.alter_publications(cause);
        self.write(Transaction::Plain, 0, key);
        self.events += 1;
        self.owed.insert(self.events);
        let open = self.postgres.sql(&self.outbox.name);
        open.execute(&format!("begin; {} {}", self.insertion(0, key), self.events));
        self.outbox.alter_publications(repair);
        if matches!(how, Interruption::PauseAndNewOwner) {
            self.change_owner();
        }
        open.execute("commit");
        self.write(Transaction::Plain, 0, key);
        self.settle();
    }

    pub fn change_owner(&self) {
        let role = format!("owner_{}", unique());
        self.outbox.sql.execute(&format!("create role {role}"));
        self.outbox.alter_publications(&format!("owner to {role}"));
    }

    pub fn use_up_connections(&mut self) {
        self.settle();
        let Some(relay) = self.relay.take() else { return };
        // The pause lets the application win the race for the free connections.
        relay.pause();
        self.outbox.sql.execute(
            "select pg_terminate_backend(pid, 60000) from pg_stat_activity
             where backend_type = 'client backend' and application_name like 'walpost%'
               and application_name <> current_setting('application_name')",
        );
        let url = self.postgres.url(&self.outbox.name);
        let leaked = Vec::from_iter(std::iter::from_fn(|| Sql::try_connect(&url).ok()));
        relay.resume();
        self.write(Transaction::Plain, 0, 0);
        relay.wait_log("too many clients", seconds(60));
        relay.kill9();
        let relay = self.relay.insert(self.outbox.walpost("run").spawn());
        relay.wait_log("too many clients", seconds(60));
        drop(leaked);
        self.settle();
    }
}

//! The steps of the application, and the faults of the relay's process.

use super::ledger::{Duty, Payloads};
use super::plan::{Cleanup, Key, Shell};
use super::trial::Trial;

const ROWS: usize = 6;

/// A row without a key cannot be sent.
fn insert_statement(into: &str, payload: &str, key: Option<usize>, status: &str, day: usize) -> String {
    let keys = key.map_or("null, null".to_owned(), |key| format!("'aggregate{key}', 'customer{key}'"));
    format!(
        "insert into {into} (aggregate_id, customer, payload, status, day) values ({keys}, '{payload}', '{status}', {day});"
    )
}

impl Trial {
    /// Enters six rows into the ledger, and returns the statements that insert them. With a filter, two are drafts.
    fn rows(&mut self, table: &'static str, into: &str, kind: &str, duty: Duty, day: usize) -> String {
        let row = |number| {
            let is_draft = self.features.has_filter && number % 3 == 2;
            let payload = match is_draft {
                true => self.ledger.add(table, &format!("filtered-{kind}"), Duty::Keep),
                false => self.ledger.add(table, kind, duty),
            };
            self.ledger.rows.get_mut(&payload).expect("a new row").may_stay = self.ids_collide;
            insert_statement(into, &payload, Some(number), if is_draft { "DRAFT" } else { "READY" }, day)
        };
        (0..ROWS).map(row).collect()
    }

    /// Inserts rows into every table in one transaction. `duty` applies to the tables of the chosen outbox, and to all
    /// tables before the first step.
    pub fn insert(&mut self, kind: &str, duty: Duty) {
        let mut statements = String::new();
        for table in self.features.tables() {
            let applies = self.steps_taken == 0 || self.outbox().tables.contains(table);
            statements += &self.rows(table, table, kind, if applies { duty } else { Duty::Publish }, 1);
        }
        self.sql.execute(&statements);
    }

    /// Inserts a row into each table of the outbox, with an id that no earlier row has had.
    pub fn insert_probes(&mut self) -> Payloads {
        let tables = self.outbox().tables;
        let probe = |table: &&'static str| {
            let payload = self.ledger.add(table, "probe", Duty::Publish);
            let ids = format!("greatest(last_value, {})", self.ledger.rows.len());
            self.sql.execute(&format!("select setval('{table}_ids', {ids}) from {table}_ids"));
            self.sql.execute(&insert_statement(table, &payload, Some(0), "READY", 1));
            payload
        };
        tables.iter().map(probe).collect()
    }

    fn on_each_table(&self, statement: &str) {
        self.features.tables().iter().for_each(|table| self.sql.execute(&statement.replace("{table}", table)));
    }

    pub fn count_attempts(&mut self) {
        self.on_each_table("update {table} set attempts = attempts + 1 where aggregate_id < 'aggregate2'");
    }

    pub fn release_drafts(&mut self) {
        self.insert("released", Duty::Publish);
        self.on_each_table("update {table} set status = 'READY' where payload like 'filtered-released%'");
    }

    pub fn reuse_ids(&mut self) {
        self.for_each_outbox(Trial::catch_up);
        self.check();
        let unpublished = &self.ledger.select(|entry| entry.duty == Duty::Publish) - &self.published();
        if !unpublished.is_empty() {
            self.fail(&format!("never published: {unpublished:?}"));
        }
        self.on_each_table("truncate {table}; alter sequence {table}_ids restart");
        self.ids_collide = self.ledger.rows.keys().any(|payload| payload.starts_with("keyless"));
        self.ledger.set_duty(Duty::None, |_, _| true);
        self.insert("reused", Duty::Publish);
    }

    pub fn add_relative(&mut self) {
        let (table, day) = (self.outbox().tables[0], self.steps_taken + 1);
        let relative = format!("{table}_{day}");
        if self.features.is_partitioned {
            self.sql.execute(&format!("create table {relative} (like {table} including defaults)"));
            let rows = self.rows(table, &relative, "attached", Duty::Keep, day);
            self.sql.execute(&rows);
            let bounds = format!("from ({day}) to ({})", day + 1);
            return self.sql.execute(&format!("alter table {table} attach partition {relative} for values {bounds}"));
        }
        self.settle();
        // Child tables work neither with shards nor in a relay for several tables.
        if self.outbox().is_sharded || self.outbox().tables.len() > 1 {
            return;
        }
        self.sql.execute(&format!("create table {relative} () inherits ({table})"));
        let rows = self.rows(table, &relative, "child", Duty::Publish, 1);
        self.sql.execute(&rows);
        self.settle_unless("publication_changed");
        self.check();
        self.stop();
        let filter = if self.features.has_filter { "where (status = 'READY')" } else { "" };
        let publication = self.outbox().slot.clone();
        self.sql.execute(&format!("alter publication {publication} add table {relative} {filter}"));
        if self.features.key == Key::None && self.outbox().cleanup == Cleanup::Prune {
            // Without a primary key, `recover` takes pruned rows for another program's deletions, and keeps the slot.
            self.lose_slots();
        }
        self.recover(Shell::OfRelay);
        if self.outbox().cleanup == Cleanup::Prune {
            let tables = self.outbox().tables;
            self.ledger.lose_evidence(tables);
        }
    }

    fn keyless_row(&mut self) -> String {
        let table = self.outbox().tables[0];
        insert_statement(table, &self.ledger.add(table, "keyless", Duty::Keep), None, "READY", 1)
    }

    pub fn poison(&mut self) {
        let row = self.keyless_row();
        self.sql.execute(&row);
        self.settle();
    }

    pub fn park_and_discard(&mut self) {
        self.poison();
        self.check();
        if self.features.skips_poison {
            return;
        }
        let (tables, slot) = (self.outbox().tables, self.outbox().slot.clone());
        // With shards, the row may be parked later than the probe is published.
        let parked = format!("select count(*) from walpost.parked_messages where starts_with(slot_name, '{slot}')");
        self.wait("the parked message", |trial| trial.sql.number(&parked) > 0);
        self.ledger.set_duty(Duty::None, |payload, it| payload.starts_with("keyless") && tables.contains(&it.table));
        self.run(Shell::OfRelay, "parked discard --all --yes", &[0]);
        let requested = format!("{parked} and state = 'discard'");
        self.wait("the discard", |trial| trial.sql.number(&requested) == 0);
    }

    pub fn stop_within_transaction(&mut self) {
        self.catch_up();
        let table = self.outbox().tables[0];
        let before = self.rows(table, table, "before-stop", Duty::Publish, 1);
        let keyless = self.keyless_row();
        let after = self.rows(table, table, "after-stop", Duty::Publish, 1);
        self.sql.execute(&format!("{before} {keyless} {after}"));
        let relay = self.walpost(Shell::OfRelay, "run --until-caught-up").env("WALPOST_ON_POISON", "stop").spawn();
        self.end(&relay, "run --until-caught-up, with on_poison = stop", &[100]);
        self.start();
    }

    /// Kills the relay while it starts, or while it publishes new rows.
    pub fn kill(&mut self) {
        self.start();
        if !self.steps_taken.is_multiple_of(3) {
            self.wait_streaming();
        }
        for _ in 0..3 {
            self.insert("new", Duty::Publish);
        }
        self.outbox().relay.take().inspect(|relay| relay.kill9());
    }
}

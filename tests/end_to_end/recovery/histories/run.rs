//! Carries out a history on a server of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use kit::*;

use super::history::{History, Layout, Obstacle, OrderFact, Step, Transaction};
use super::ring;
use super::scheduled::Ledger;
use super::writers::WITHDRAWN;

const HAS_PARKED: &str = "select count(*) > 0 from walpost.parked_messages where state = 'parked'";

/// The numbers of one key's events.
#[derive(Debug, Default, PartialEq)]
pub struct Arrivals {
    first: Vec<u64>,
    last: u64,
}

pub struct Run<'a> {
    pub history: &'a History,
    pub postgres: &'a Postgres,
    pub outbox: ShortPayloadOutbox,
    pub relay: Option<Walpost>,
    pub loses_slot: bool,
    pub schemas: Vec<String>,
    pub events: u64,
    /// The events that must arrive.
    pub owed: BTreeSet<u64>,
    /// The event that the topic rejects. There is at most one at a time.
    pub too_large: Option<u64>,
    pub replayed_keys: BTreeSet<String>,
    pub has_discarded: bool,
    /// Whether the next recovery must name the dropped tenant.
    owes_warning: bool,
    /// Whether an operator runs `walpost recover` when the relay asks for it.
    pub has_operator: bool,
    /// The session of [`Step::BeginJob`].
    pub job: Option<Sql>,
    pub ledger: Ledger,
}

pub fn arrivals(history: &History, loses_slot: bool) -> BTreeMap<String, Arrivals> {
    let tracks_commits = matches!(history.order, OrderFact::CommitTimestamp);
    // In a third of the histories, Postgres streams the larger transactions.
    let memory = if history.steps.len().is_multiple_of(3) { "64kB" } else { "64MB" };
    let builder =
        Postgres::builder(MAJOR).conf("max_connections = 40").conf(&format!("logical_decoding_work_mem = {memory}"));
    let postgres = &builder.conf(&format!("track_commit_timestamp = {tracks_commits}")).start();
    postgres.waive_audit("too_large", "a discarded message may be cleaned up");
    let outbox = ShortPayloadOutbox::with(postgres, "");
    let mut run = Run {
        history,
        postgres,
        outbox,
        relay: None,
        loses_slot,
        schemas: Vec::new(),
        events: 0,
        owed: BTreeSet::new(),
        too_large: None,
        replayed_keys: BTreeSet::new(),
        has_discarded: false,
        owes_warning: false,
        has_operator: false,
        job: None,
        ledger: Ledger::default(),
    };
    run.set_up();
    if history.has_batch_job {
        start_batch_job([postgres.sql("postgres"), postgres.sql("postgres")]);
    }
    history.steps.iter().for_each(|step| run.beside_writers(*step, |run| run.apply(*step)));
    run.finish()
}

/// The job ends with the server.
fn start_batch_job(workers: [Sql; 2]) {
    workers[0].execute("create table other (n int)");
    let batch = "begin; do 'begin for n in 1..300 loop \
                 begin insert into other values (n); exception when others then end; end loop; end'";
    workers.iter().for_each(|worker| worker.execute(batch));
    thread::spawn(move || {
        for _ in workers.iter().cycle().map_while(|worker| worker.try_execute(&format!("commit; {batch}")).ok()) {
            pace(Instant::now() + Duration::from_millis(500));
        }
    });
}

impl Run<'_> {
    fn set_up(&mut self) {
        let History { layout, cleanup, .. } = *self.history;
        let (tables, name) = if layout == Layout::Tenants { (4, "tenant_*.outbox") } else { (1, "tenant_0.outbox") };
        (0..tables).for_each(|_| self.create_table());
        if self.history.is_large {
            self.enlarge_table();
        }
        self.outbox.set("TABLE", name).set(cleanup.0, cleanup.1);
        if self.history.has_row_filter {
            self.outbox.set("ROUTE_ROW_FILTER", &format!("payload <> {WITHDRAWN}"));
        }
        if self.history.has_schedule && layout == Layout::Tenants {
            self.create_table();
            let first = self.scheduling_outbox();
            self.outbox.set("TABLE", first).configure(&format!("[tables.\"{name}\"]"));
        }
        self.outbox.run(if layout == Layout::Shards { "setup --shards 2" } else { "setup" });
        if self.history.has_schedule && !self.history.has_due_column {
            self.outbox.run("setup --install scheduled");
        }
        self.prepare_copies();
        self.outbox.catch_up();
        self.relay = Some(self.outbox.walpost("run").spawn());
    }

    fn create_table(&mut self) {
        let columns = match self.history.order {
            OrderFact::Id => "id bigserial primary key",
            OrderFact::UnmappedSequence => "counter bigserial, primary key (message_id)",
            OrderFact::CommitTimestamp => "primary key (message_id)",
            OrderFact::Clock => "moment timestamptz default clock_timestamp(), primary key (message_id)",
        };
        let schema = format!("tenant_{}", self.schemas.len());
        let mut columns = format!(
            "message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS}, published_at timestamptz, {columns}"
        );
        if self.history.is_debezium {
            columns = columns.replace("message_id", "id").replace("aggregate_id", "aggregateid");
            columns += ", aggregatetype text default 'order', type text default 'Placed'";
        }
        if self.history.has_due_column {
            columns += ", available_at timestamptz";
        }
        if self.history.has_inserted_by {
            columns += ", inserted_by bigint not null default pg_current_xact_id()::text::bigint";
        }
        self.outbox.sql.execute(&format!("create schema {schema}"));
        if self.history.is_ring {
            self.outbox.sql.execute(&ring::creation(&schema, &columns));
        } else {
            self.outbox.sql.execute(&format!("create table {schema}.outbox ({columns})"));
        }
        self.schemas.push(schema);
    }

    fn apply(&mut self, step: Step) {
        let has_tenants = self.history.layout == Layout::Tenants;
        let index = |table: u64| if has_tenants { table as usize } else { 0 };
        match step {
            Step::Write(transaction, table, key) => self.write(transaction, index(table), key),
            Step::AddColumn(table) => {
                self.outbox.sql.execute(&format!(
                    "alter table {}.outbox add c{} int",
                    self.schemas[index(table)],
                    unique()
                ));
            }
            Step::CreateTenant if has_tenants => {
                self.create_table();
                let table = self.schemas.len() - 1;
                self.outbox
                    .sql
                    .execute(&format!("alter table tenant_{table}.outbox alter created_at set default now()"));
                self.write(Transaction::Plain, table, 0);
            }
            Step::Suspend(table @ 1..) if has_tenants => {
                let name = format!("suspended_{}", unique());
                self.outbox.sql.execute(&format!("alter schema {} rename to {name}", self.schemas[index(table)]));
                self.schemas[index(table)] = name;
            }
            Step::DropTenant
                if has_tenants && self.outbox.sql.is_true("select to_regnamespace('tenant_3') is not null") =>
            {
                self.outbox
                    .sql
                    .execute("insert into tenant_3.outbox (payload) values (0); drop schema tenant_3 cascade");
                self.owes_warning = self.loses_slot && self.relay.is_none();
            }
            Step::Maintain(statement, table) => self.maintain(statement, index(table)),
            Step::CreateTenant | Step::Suspend(_) | Step::DropTenant => {}
            Step::Rewrite(table) => self.rewrite(index(table)),
            Step::CopyRow => self.copy_row(),
            Step::ForeignTable { is_like_outbox } => self.publish_foreign_table(is_like_outbox),
            Step::Interrupt(how, key) => self.interrupt(how, key),
            Step::NewOwner => {
                self.change_owner();
                self.settle();
            }
            Step::UseUpConnections => self.use_up_connections(),
            Step::DiscardParked => self.discard(),
            Step::TurnRings => self.turn_rings(),
            Step::Replay(meanwhile, table, key) => self.replay(meanwhile, index(table), key),
            Step::PruneNewest(key) => self.prune_newest(key),
            Step::BeginJob { in_savepoint } => self.begin_job(in_savepoint),
            Step::CommitJob => self.commit_job(),
            Step::Schedule(step) => self.apply_to_schedule(step),
            Step::Stop | Step::Kill => {
                self.wait("a session", || self.is_recovered());
                if self.history.has_schedule {
                    self.begin_series();
                }
                let relay = self.relay.take().expect("a relay");
                if matches!(step, Step::Kill) { relay.kill9() } else { relay.stop() }
            }
            Step::Start(obstacle) => self.start(obstacle),
        }
    }

    fn start(&mut self, obstacle: Obstacle) {
        if self.loses_slot {
            self.invalidate();
            self.has_operator |= self.lacks_published_row();
        }
        if self.history.has_schedule {
            self.complete_series();
            self.begin_late_changes();
        }
        // An operator's command would wait for the obstacle.
        let obstacle = if self.has_operator { Obstacle::None } else { obstacle };
        let migration = self.postgres.sql(&self.outbox.name);
        // A parked message among the rows of a gap can be parked twice, as the manual says.
        // After a rename that walpost cannot follow, the row filter differs from its setting, so no relay starts.
        let may_mismatch =
            self.history.layout == Layout::Tenants && self.too_large.is_none() && !self.history.has_row_filter;
        let mismatch = unfollowed_rename("tenant_0.outbox", "payload", "old");
        let (cause, repair) = match obstacle {
            Obstacle::Locked => ("begin; lock tenant_0.outbox", "commit"),
            Obstacle::Mismatched if may_mismatch => (&*mismatch, "alter table tenant_0.outbox rename old to payload"),
            Obstacle::None | Obstacle::Mismatched => ("", ""),
        };
        migration.execute(cause);
        self.relay = Some(self.outbox.walpost("run").spawn());
        let relay = self.relay.as_ref().expect("a relay");
        if matches!(obstacle, Obstacle::Mismatched) {
            self.wait("the other tenants", || self.is_streaming());
        }
        if matches!(obstacle, Obstacle::Locked) {
            let is_blocked = "select count(*) > 0 from pg_locks where not granted";
            // A recovery that keeps the slot polls for the end of the transaction, so `pg_locks` does not show its wait.
            // The lookup of the last published row gives up too quickly to be seen there reliably.
            self.wait("the relay to meet the lock", || {
                self.is_streaming()
                    || self.outbox.sql.is_true(is_blocked)
                    || relay.log().contains("recovery is blocked")
                    || relay.log().contains("due to lock timeout")
            });
        }
        migration.execute(repair);
        if std::mem::take(&mut self.owes_warning) && !self.has_operator {
            relay.wait_log("tenant_3.outbox was dropped or is no longer served", seconds(30));
        }
    }

    fn maintain(&self, statement: &str, table: usize) {
        let mut statement = statement.replace('#', &format!("{}.outbox", self.schemas[table]));
        if self.history.is_ring {
            statement = statement.replace("concurrently ", "");
        }
        let resembles_truncation = self.history.is_ring || self.history.cleanup.1 == "delete";
        if !(statement.starts_with("vacuum full") && resembles_truncation) {
            return self.outbox.sql.execute(&statement);
        }
        // Until a relay has passed it, this looks like TRUNCATE, as the manual says.
        if self.relay.is_some() {
            self.settle();
            self.outbox.sql.execute(&statement);
            self.settle();
        }
    }

    pub fn key_column(&self) -> &'static str {
        if self.history.is_debezium { "aggregateid" } else { "aggregate_id" }
    }

    pub fn write(&mut self, transaction: Transaction, table: usize, key: u64) {
        let numbers = [1, 2, 3].map(|offset| self.events + offset);
        self.events += 3;
        let [mut a, b, mut c] = numbers.map(|number| format!("{} '{number}'", self.insertion(table, key)));
        if self.completes_events() {
            (a, c) = (self.completion(table, key, numbers[0]), self.completion(table, key, numbers[2]));
        }
        let sql = &self.outbox.sql;
        match transaction {
            Transaction::RolledBack => return sql.execute(&format!("begin; {a}; rollback")),
            Transaction::Savepoint => sql.execute(&format!("begin; {a}; savepoint s; {b}; release s; {c}; commit")),
            Transaction::Crossed => {
                sql.execute("begin; select pg_current_xact_id()");
                self.postgres.sql(&self.outbox.name).execute(&a);
                sql.execute(&format!("{b}; {c}; commit"));
            }
            Transaction::TooLarge if self.too_large.is_none() => {
                // A message that commits during a recovery can be parked twice, as the manual says.
                if self.relay.is_some() {
                    self.wait("the end of a recovery", || self.is_recovered());
                }
                let padding = "' too_large' || string_agg(md5(n::text), '') from generate_series(1, 500) n";
                sql.execute(&format!("{a}; {b} || {padding}; {c}"));
                self.too_large = Some(numbers[1]);
            }
            Transaction::Plain | Transaction::TooLarge => sql.execute(&format!("{a}; {b}; {c}")),
        }
        self.owed.extend(numbers);
    }

    fn discard(&mut self) {
        let Some(number) = self.too_large.take() else { return };
        self.wait("a parked message", || self.outbox.sql.is_true(HAS_PARKED));
        // A crash before the next checkpoint would park the message again, as the manual says.
        self.settle();
        self.outbox.run("parked discard --all --yes");
        self.wait("empty queues", || self.outbox.sql.is_true("select count(*) = 0 from walpost.parked_messages"));
        self.owed.remove(&number);
        self.has_discarded = true;
    }

    fn invalidate(&self) {
        let sql = &self.outbox.sql;
        let limit = |size: i32| {
            sql.execute(&format!("alter system set max_slot_wal_keep_size = {size}"));
            sql.execute("select pg_reload_conf()");
        };
        limit(0);
        wait_for(seconds(60), "the slots to be invalidated", || {
            sql.execute("select pg_logical_emit_message(false, 'tests', ''), pg_switch_wal()");
            sql.execute("checkpoint");
            sql.is_true("select bool_and(wal_status = 'lost') from pg_replication_slots")
        });
        limit(-1);
    }

    fn is_streaming(&self) -> bool {
        self.outbox.sql.is_true(
            "select bool_and(state = 'streaming' and active is true) \
             from walpost.checkpoint left join pg_replication_slots using (slot_name)",
        )
    }

    fn is_recovered(&self) -> bool {
        self.is_streaming()
            && self.outbox.sql.is_true("select count(*) = 0 from walpost.parked_messages where key = '*'")
    }

    #[track_caller]
    pub fn wait(&self, what: &str, condition: impl Fn() -> bool) {
        let relay = self.relay.as_ref().expect("a relay");
        wait_for(seconds(30), what, || {
            if self.has_operator {
                let remedy = relay.try_status().map(|status| status["remedy"].to_string());
                if remedy.is_some_and(|remedy| remedy.contains("`walpost recover")) {
                    println!("{:?}: {}", thread::current().name(), self.outbox.run("recover --yes").stderr);
                }
            } else {
                let log = relay.log();
                let refusal = log.lines().find(|line| line.contains("does not recover by itself"));
                assert_eq!(refusal, None, "an operator is needed");
            }
            condition()
        });
    }

    /// Waits until a running relay has passed everything that has committed.
    pub fn settle(&self) {
        if self.relay.is_none() {
            return;
        }
        let sql = &self.outbox.sql;
        let next = sql.value("select pg_current_xact_id()");
        self.wait("the horizon", || {
            sql.execute("select pg_logical_emit_message(true, 'tests', repeat('x', 262144))");
            sql.is_true(&format!("select bool_and(horizon > '{next}') from walpost.checkpoint")) && self.is_recovered()
        });
    }

    fn finish(mut self) -> BTreeMap<String, Arrivals> {
        self.finish_late_changes();
        self.wait("the end of a recovery", || self.is_streaming());
        Kafka::shared().alter_topic(&self.outbox.name, &[("max.message.bytes", "100000")]);
        self.wait("every event", || {
            if self.outbox.sql.is_true(HAS_PARKED) {
                self.outbox.run("parked retry --all");
            }
            self.owed.is_subset(&self.read().into_values().flat_map(|arrivals| arrivals.first).collect())
        });
        if self.history.cleanup.1 == "mark" {
            // A mark renews the row's transaction id, which the horizon must pass again before the row can be pruned.
            for table in self.served_tables() {
                let all = format!("select count(*) = count(published_at) from {table} where {}", self.is_published());
                self.wait("the marks", || self.outbox.sql.is_true(&all));
            }
        }
        self.settle();
        self.relay.as_ref().expect("a relay").stop();
        let mut arrivals = self.read();
        assert!(!arrivals.contains_key("foreign"), "a row of another table was published");
        // The relay and the server still exist here, so a failure prints their logs.
        for (key, arrivals) in &arrivals {
            assert!(arrivals.first.is_sorted(), "key {key}: {arrivals:?}");
            if self.replayed_keys.contains(key) {
                assert_eq!(arrivals.first.last(), Some(&arrivals.last), "the last record of the replayed key {key}");
            }
        }
        self.check_pruning();
        if self.history.has_schedule {
            self.check_ledger();
        }
        // A cancellation can succeed in one run, and come too late in the other.
        for key in self.ledger.keys() {
            arrivals.remove(&key);
        }
        arrivals
    }

    pub fn served_tables(&self) -> Vec<String> {
        let served =
            "select schemaname || '.outbox' from pg_tables where tablename = 'outbox' and schemaname ~ '^tenant_'";
        self.outbox.sql.rows(served).into_iter().flatten().flatten().collect()
    }

    /// Every row is now in Kafka, except for one that is written here and those of discarded messages.
    fn check_pruning(&self) {
        let sql = &self.outbox.sql;
        let tables = self.served_tables();
        for table in &tables {
            sql.execute(&format!("insert into {table} (payload) values ('unpublished')"));
        }
        self.outbox.run("prune --older-than 0s --pause 0s --yes");
        for table in &tables {
            // An age applies only to `postgres.table`, which is not the pattern in this case.
            if self.history.has_schedule && table != self.scheduling_outbox() {
                self.outbox.run(&format!("prune --older-than 0s --pause 0s --yes --in-table {table}"));
            }
            let left =
                format!("select coalesce(string_agg(payload, ' '), '') from {table} where {}", self.is_published());
            assert_eq!(sql.value(&left), "unpublished", "the rows that pruning has left in {table}");
        }
    }

    fn read(&self) -> BTreeMap<String, Arrivals> {
        let mut keys = BTreeMap::<String, Arrivals>::new();
        for record in self.outbox.records() {
            let [key, value] = [record.key, record.value].map(|bytes| String::from_utf8(bytes.unwrap()).unwrap());
            assert!(!value.contains("placeholder"), "key {key} has a record that was not committed: {value}");
            let arrivals = keys.entry(key).or_default();
            arrivals.last = value.split(' ').next().unwrap().parse().unwrap();
            if !arrivals.first.contains(&arrivals.last) {
                arrivals.first.push(arrivals.last);
            }
        }
        // This is the key of the dropped tenant.
        keys.remove("k");
        keys
    }
}

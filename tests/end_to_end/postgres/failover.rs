//! Postgres fails over under load to a standby that has the slot, and the relay and the applications continue on their
//! own. Exactly the rows that the new primary has arrive, in order. Only rows that the standby's copy of the slot had
//! not seen confirmed can be duplicated.

use std::collections::{HashMap, HashSet};

use kit::*;

/// A primary with an outbox, and a standby server that is configured as `walpost setup --failover` recommends.
struct FailoverPair {
    old: Postgres,
    new: Postgres,
    /// The fixture's connection string lists both servers.
    fixture: OutboxFixture,
}

impl FailoverPair {
    fn new(major: u32, kafka: &Kafka) -> FailoverPair {
        let mut old = Postgres::start_major(major);
        let mut fixture = OutboxFixture::without_setup(&old, kafka, TablePreset::Walpost);
        let slot = fixture.name.clone();
        // The publication already exists, as if an earlier version or another tool had created it.
        fixture.sql().execute("create publication walpost for table outbox_messages with (publish = 'insert')");
        fixture.sql().value(&format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')"));
        fixture.walpost("setup").succeeds(seconds(30));
        let relay = fixture.walpost("run").spawn();
        relay.wait_streaming();
        let held = fixture.walpost("setup --failover").output(seconds(30));
        assert!(held.code == 75 && held.stderr.contains("is held by pid"), "{}: {}", held.code, held.stderr);
        relay.stop();

        let said = fixture.walpost("setup --failover").succeeds(seconds(30)).stdout;
        assert!(
            fixture.sql().is_true(&format!("select failover from pg_replication_slots where slot_name = '{slot}'"))
        );
        let lines = |word: &str| said.lines().filter(|line| line.contains(word)).map(str::trim).collect::<Vec<_>>();
        fixture.sql().execute(lines("pg_create_physical_replication_slot")[0]);
        let conf = [lines("= on"), lines("primary_slot_name")].concat();
        assert_eq!(conf.len(), 3, "{said}");
        let new = old.copy(true, &conf);
        fixture.url = format!("postgres://127.0.0.1:{},127.0.0.1:{}/{slot}", old.port, new.port);
        fixture.url += "?user=postgres&target_session_attrs=read-write&connect_timeout=5";
        let sql = old.sql("postgres");
        wait_for(seconds(30), "the standby", || sql.is_true("select count(*) = 1 from pg_stat_replication"));
        for statement in ["ALTER SYSTEM SET synchronized_standby_slots", "pg_reload_conf"] {
            sql.execute(lines(statement)[0]);
        }
        FailoverPair { old, new, fixture }
    }

    /// Waits until the standby's copy of the slot would survive a promotion, and `doctor` finds no obstacle to a
    /// failover.
    fn wait_copied(&self) {
        let name = &self.fixture.name;
        let copied = format!("select synced and not temporary from pg_replication_slots where slot_name = '{name}'");
        let (old, new) = (self.old.sql("postgres"), self.new.sql("postgres"));
        wait_for(seconds(90), "a copied slot", || {
            // The copy needs a snapshot of running transactions to start from. The server itself logs one only every 15
            // s.
            old.value("select pg_log_standby_snapshot()");
            new.is_true(&copied)
        });
        wait_for(seconds(40), "doctor's checks to pass", || {
            let said = self.fixture.walpost("doctor").output(seconds(60)).stdout;
            let names = ["standby.settings", "server.synchronized_standby_slots", "slot.failover"];
            let of_failover = |line: &&str| names.iter().any(|name| line.contains(name));
            let lines: Vec<&str> = said.lines().filter(of_failover).collect();
            lines.len() >= 3 && lines.iter().all(|line| line.starts_with("ok"))
        });
    }

    /// The committed rows that the new primary has.
    fn survived(&self, committed: Vec<ExpectedRecord>) -> Vec<ExpectedRecord> {
        let rows = self.new.sql(&self.fixture.name).rows("select message_id from outbox_messages");
        let there: HashSet<String> = rows.into_iter().filter_map(|row| row.into_iter().next()?).collect();
        committed.into_iter().filter(|row| there.contains(&row.id)).collect()
    }
}

#[test]
fn a_failover_under_load_loses_no_row_that_the_new_primary_has() {
    let kafka = Kafka::shared();
    let mut pair = FailoverPair::new(19, kafka);
    let workload = pair.fixture.workload().transactions_per_second(60);
    let load = workload.start();
    // Read-back is off, so that the test sees which rows are sent again.
    let relay = pair.fixture.walpost("run").env("WALPOST_READ_BACK", "false").spawn();
    relay.wait_published(300, seconds(60));
    pair.wait_copied();
    let published = relay.published();
    relay.wait_published(published + 300, seconds(60));

    // Later commits never reach the standby, so they must not reach Kafka either.
    pair.new.kill9();
    let before = load.committed();
    wait_for(seconds(40), "rows that only the old primary has", || load.committed() > before + 300);
    pair.old.kill9();
    pair.new.start();
    let slot = &pair.fixture.name;
    let sql = pair.new.sql("postgres");
    assert!(sql.is_true("select pg_promote(true, 30)"));
    let heard = sql.value(&format!(
        "select confirmed_flush_lsn - '0/0'::pg_lsn from pg_replication_slots where slot_name = '{slot}' and synced"
    ));
    let (heard, before): (u64, _) = (heard.parse().expect("a position"), load.committed());
    wait_for(seconds(90), "the applications to resume writing", || load.committed() > before + 300);
    let committed = load.stop();
    let (all, expected) = (committed.len(), pair.survived(committed));
    assert!(expected.len() + 300 <= all, "rows were lost with the old primary");
    kafka.wait_arrived(&workload, &expected, seconds(90));
    relay.wait_state("streaming", seconds(30));
    relay.stop();

    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    let topics = workload.topics();
    let mut firsts: HashMap<String, PositionToken> = HashMap::new();
    for record in kafka.read(&topics.each_ref().map(String::as_str)) {
        let (id, token) = (record.header("id").expect("an id"), record.header("token").expect("a token"));
        let token = PositionToken::parse(&token).expect("a token");
        if let Some(first) = firsts.insert(id, token) {
            assert!(first.commit_lsn >= heard, "{first:X?} came again, and the slot's copy stood at {heard:X}");
        }
    }
    println!("{all} rows committed, {} survived, {} came again", expected.len(), report.repeated.len());
}

/// The primary shuts down cleanly and its standby is promoted. No row is lost or duplicated.
#[test]
fn a_planned_switchover_loses_and_duplicates_nothing_slow() {
    let kafka = Kafka::shared();
    let mut pair = FailoverPair::new(17, kafka);
    let workload = pair.fixture.workload().transactions_per_second(60);
    let load = workload.start();
    let relay = pair.fixture.walpost("run").spawn();
    relay.wait_published(300, seconds(60));
    pair.wait_copied();

    pair.old.stop(ShutdownMode::Fast, seconds(30));
    assert!(pair.new.sql("postgres").is_true("select pg_promote(true, 30)"));
    let before = load.committed();
    wait_for(seconds(90), "the applications to resume writing", || load.committed() > before + 300);
    let committed = load.stop();
    let all = committed.len();
    let expected = pair.survived(committed);
    assert_eq!(expected.len(), all, "the standby had everything");
    kafka.wait_arrived(&workload, &expected, seconds(90));
    relay.wait_state("streaming", seconds(30));
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();

    // The old primary returns as the standby. It still has its original slot, which prevents the slot from being
    // synchronized.
    let (slot, new) = (&pair.fixture.name, pair.new.sql("postgres"));
    new.value("select pg_create_physical_replication_slot('standby_1')");
    pair.old.follow(&pair.new);
    for line in ["primary_slot_name = 'standby_1'", "hot_standby_feedback = on", "sync_replication_slots = on"] {
        pair.old.conf(line);
    }
    pair.old.start();
    wait_for(seconds(60), "a log line about the slot", || pair.old.log().contains("already exists on the standby"));
    // The server synchronizes the slot at its next attempt, a minute later.
    pair.old.sql("postgres").value(&format!("select pg_drop_replication_slot('{slot}')"));
}

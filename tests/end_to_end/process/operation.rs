//! Everyday operation: partitions come and go, servers hang or are unavailable, and the relay starts under load without
//! querying the table.

use kit::*;

/// A publication works with or without `publish_via_partition_root`. That includes partitions that are created after
/// the relay started, written to directly, detached, or dropped before they are read.
#[test]
fn partitions_may_come_and_go_under_either_kind_of_publication() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for via_root in ["true", "false"] {
        let outbox = NumberedOutbox::without_setup(&postgres, kafka);
        outbox.sql.execute(&format!(
            "create table plain (like outbox_messages including defaults including identity); drop table outbox_messages;
             create table outbox_messages (like plain including defaults) partition by list (event_type);
             create table outbox_e partition of outbox_messages for values in ('e');
             create publication walpost for table outbox_messages with (publish_via_partition_root = {via_root}, publish = 'insert')"
        ));
        let row = |number: u64, kind: &str| {
            outbox
                .row("k", [number])
                .replace("(aggregate_type", "(id, aggregate_type")
                .replace("('a'", &format!("({number}, 'a'"))
                .replace("'e'", &format!("'{kind}'"))
        };
        outbox.fixture.walpost("setup").succeeds(seconds(30));
        let relay = outbox.fixture.walpost("run").spawn();
        outbox.sql.execute(&row(1, "e"));
        outbox.wait_arrived(&[1]);
        outbox.sql.execute("create table outbox_f partition of outbox_messages for values in ('f')");
        outbox.sql.execute(&row(2, "f"));
        outbox.sql.execute(&row(3, "f").replace("outbox_messages", "outbox_f"));
        outbox.wait_arrived(&[1, 2, 3]);
        let pid = postgres.walsender(&outbox.fixture.name);
        outbox.sql.execute("alter table outbox_messages detach partition outbox_e concurrently");
        outbox.sql.execute(&row(4, "f"));
        outbox.wait_arrived(&[1, 2, 3, 4]);
        assert_eq!(postgres.walsender(&outbox.fixture.name), pid, "the session went on");
        relay.stop();
        outbox.sql.execute(&row(5, "f"));
        outbox
            .sql
            .execute("drop table outbox_f; create table outbox_g partition of outbox_messages for values in ('g')");
        outbox.sql.execute(&row(6, "g"));
        let relay = outbox.fixture.walpost("run").spawn();
        outbox.wait_arrived(&[1, 2, 3, 4, 5, 6]);
        assert!(relay.readyz().0, "{}", relay.readyz().1);
        relay.stop();
    }
}

/// A walsender that hangs with its connection open is not mistaken for an idle database. The relay reports the silence
/// and reconnects.
#[test]
fn a_walsender_that_hangs_is_noticed_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    let pid = postgres.walsender(&outbox.fixture.name).expect("a walsender");
    // SAFETY: plain system calls on a child of the test's own server.
    unsafe { libc::kill(pid, libc::SIGSTOP) };
    outbox.insert([2]);
    wait_for(seconds(90), "a relay that is not ready", || !relay.get("/readyz").is_ok_and(|(code, _)| code == 200));
    unsafe { libc::kill(pid, libc::SIGCONT) };
    outbox.wait_contains([1, 2]);
    relay.wait_streaming();
    relay.stop();
}

/// While the database is unavailable, the relay leaks no memory or file descriptors and logs little. It recovers
/// without a restart.
#[test]
fn an_unavailable_database_leaks_no_memory_or_descriptors_slow() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    let open = || std::fs::read_dir(format!("/proc/{}/fd", relay.pid())).map(|fds| fds.count()).unwrap_or(0);
    postgres.stop(ShutdownMode::Fast, seconds(20));
    relay.wait_state("starting", seconds(30));
    let (descriptors, memory, lines) = (open(), relay.memory().expect("memory").now, relay.log().lines().count());
    // The relay makes several attempts to connect in this time.
    hold(seconds(12), "descriptors, memory and the log do not grow", || {
        open() <= descriptors + 3
            && relay.memory().is_some_and(|now| now.now < memory + 20_000_000)
            && relay.log().lines().count() < lines + 30
    });
    postgres.start();
    relay.wait_streaming();
    let sql = outbox.fixture.sql();
    sql.execute(&outbox.row("k", [2]));
    outbox.wait_arrived(&[1, 2]);
    // The control connection has reconnected too, so the metrics that it measures change.
    sql.execute("create table busy (filler text)");
    sql.execute("begin; insert into busy values ('')");
    outbox.fixture.sql().execute("insert into busy select repeat('x', 1000) from generate_series(1, 50000)");
    wait_for(seconds(40), "the gauge to change", || {
        relay.metric("walpost_slot_retained_wal_bytes", "").unwrap_or(0.0) > 40e6
    });
    sql.execute("rollback");
    relay.stop();
}

/// In the steady state, the relay never reads the table, so its size and its dead rows do not matter.
#[test]
fn the_table_is_never_read() {
    let postgres = Postgres::builder(MAJOR).conf("shared_preload_libraries = 'pg_stat_statements'").start();
    let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
    outbox.sql.execute("create extension pg_stat_statements");
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([0]);
    outbox.wait_arrived(&[0]);
    let scans = "select seq_scan + coalesce(idx_scan, 0) from pg_stat_user_tables where relname = 'outbox_messages'";
    outbox.sql.value("select pg_stat_force_next_flush()");
    let before = outbox.sql.number(scans);
    outbox.sql.value("select count(pg_stat_statements_reset())");
    outbox.sql.execute(&outbox.row("k", 1..=5000));
    outbox.wait_contains(1..=5000);
    relay.stop();
    outbox.sql.value("select pg_stat_force_next_flush()");
    assert_eq!(outbox.sql.number(scans), before);
    // `pg_stat_statements` hides constants, but it shows table names.
    let statements = outbox.sql.rows("select query from pg_stat_statements where query ~* '\\moutbox_messages\\M'");
    let statements: Vec<&str> = statements.iter().filter_map(|row| row[0].as_deref()).collect();
    assert!(!statements.is_empty(), "the test's own INSERT is counted");
    assert!(statements.iter().all(|query| query.to_lowercase().starts_with("insert into")), "{statements:?}");
}

/// A first start takes no snapshot and leaves no gap. Under continuous writes, rows that precede the slot are not
/// published, and all later rows are.
#[test]
fn a_first_start_under_load_publishes_every_row_after_the_slot() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.insert(0..300);
    let stop = std::sync::atomic::AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let sql = outbox.fixture.sql();
            let mut number = 300;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                sql.execute(&outbox.row("k", [number]));
                number += 1;
            }
            number
        });
        let said = outbox.fixture.walpost("setup --accept-gap").succeeds(seconds(30)).stdout;
        assert!(said.contains("unmarked rows of"), "{said}");
        let relay = outbox.fixture.walpost("run").spawn();
        relay.wait_published(300, seconds(40));
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        let written = writer.join().expect("a writer");
        relay.wait_streaming();
        outbox.wait_contains([written - 1]);
        relay.stop();
        written
    });
    let arrived = outbox.arrived();
    let seam = arrived[0];
    assert!(seam >= 300, "row {seam} was there before the slot");
    assert_eq!(arrived, Vec::from_iter(seam..written));
}

#[test]
fn a_stream_that_a_proxy_drops_silently_is_replaced_slow() {
    let postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start();
    let (outbox, proxy) = (NumberedOutbox::new(&postgres, Kafka::shared()), Proxy::before(postgres.port));
    let url = postgres.url_by(&proxy, &outbox.fixture.name);
    let relay = outbox.fixture.walpost("run").env("WALPOST_DATABASE_URL", url).spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    proxy.freeze_connection(outbox.sql.number("select client_port from pg_stat_replication") as u16);
    outbox.insert([2]);
    outbox.wait_arrived(&[1, 2]);
    relay.wait_streaming();
    assert_eq!(relay.metric("walpost_retries_total", "session"), Some(1.0));
}

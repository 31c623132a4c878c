//! Measures how late scheduled events arrive and what they cost, while a million others wait.

use std::error::Error;
use std::time::Instant;

use super::figure::{self, Figure, Goal};
use super::incidents::ledger::{self, Writer};
use super::latency::percentile;
use super::markdown;
use super::meter::{now_s, peak_rss_mb, processor};
use super::relay::Binaries;
use super::report;
use kit::{JvmProfile, Kafka, MAJOR, Postgres, Sql, pace, seconds, wait_for, walpost};

const WAITING_ROWS: u64 = 1_000_000;
const IDLE_S: u64 = 15;
const DUE_PER_SECOND: u64 = 200;
const WARM_UP_S: u64 = 25;
const STEADY_S: u64 = 30;
const BURST_ROWS: u64 = 100_000;
/// The rows of the burst are inserted this long before they are due, so that their insertion is not measured.
const BURST_NOTICE_S: u64 = 15;

// These are aggregate types, and also the names of their topics.
const ORDINARY: &str = "ordinary";
const STEADY: &str = "steady";
const BURST: &str = "burst";
const TOPICS: [&str; 3] = [ORDINARY, STEADY, BURST];

pub fn run(binaries: &Binaries) -> Result<(), Box<dyn Error>> {
    let figures = measure(binaries);
    let table = figure::table(&figures);
    let origin = format!("These figures are from one run of commit {} on {}.", binaries.revision(), processor());
    report::publish("scheduled", &format!("{table}\n{}", markdown::paragraph(&origin)))?;
    if figures.iter().any(Figure::misses_goal) {
        return Err("walpost has missed a goal in the table above".into());
    }
    Ok(())
}

fn measure(binaries: &Binaries) -> Vec<Figure> {
    let kafka = Kafka::builder().brokers(3).heap("1g").jvm(JvmProfile::Lasting).start();
    for topic in TOPICS {
        kafka.create_topic(topic, 12, &[("message.timestamp.type", "LogAppendTime"), ("min.insync.replicas", "2")]);
    }
    let postgres = Postgres::builder(MAJOR)
        .conf("fsync = on")
        .conf("shared_buffers = 512MB")
        .conf("max_wal_size = 8GB")
        .conf("shared_preload_libraries = 'pg_stat_statements'")
        .start();
    let sql = postgres.create_database("shop");
    sql.execute("create extension pg_stat_statements");
    let url = format!("{}?sslmode=disable", postgres.url("shop"));
    let command = |arguments| {
        let command = walpost(arguments).installed_at(&binaries.walpost).kafka(&kafka);
        command.env("WALPOST_DATABASE_URL", &url).env("WALPOST_TOPIC", "{aggregate_type}")
    };

    // The slot is created afterwards, so that Postgres need not decode the waiting rows.
    let migration = command("setup --print --without-slot --create-table --install scheduled").succeeds(seconds(60));
    sql.execute(&migration.stdout);
    eprintln!("bench: scheduling {WAITING_ROWS} events for tomorrow and later");
    schedule(&sql, "waiting", WAITING_ROWS, now_s() + 86_400.0, 1.0);
    sql.execute("vacuum analyze");
    sql.execute("checkpoint");
    let relay = command("run --setup").spawn();
    relay.wait_state("streaming", seconds(60));

    let mut figures = idle(&sql);
    let writer = Writer::start(url.clone(), ORDINARY.to_owned());
    figures.push(steady(&sql, &kafka));
    figures.extend(burst(&sql, &kafka, writer));
    let peak_mb = peak_rss_mb(relay.pid()).expect("a running relay");
    figures.push(Figure::new("Peak memory, MB", peak_mb, Goal::Below(100.0)));
    relay.stop();
    let waiting = sql.number("select count(*) from outbox_messages_scheduled");
    assert_eq!(waiting as u64, WAITING_ROWS, "the rows that still wait");
    figures
}

/// The payloads are those of the ledger, except that the field `at` is the due time.
fn schedule(sql: &Sql, aggregate_type: &str, count: u64, first_due_s: f64, interval_s: f64) {
    sql.execute(&format!(
        "insert into outbox_messages_scheduled (aggregate_type, aggregate_id, event_type, payload, available_at)
         select '{aggregate_type}', n % 997, 'Expired',
                jsonb_build_object('n', n, 'at', due, 'note', repeat(md5(n::text), 10)), to_timestamp(due)
         from generate_series(0, {count} - 1) n, lateral (select {first_due_s:.3} + n * {interval_s}) times (due)"
    ));
}

fn idle(sql: &Sql) -> Vec<Figure> {
    const PAGES: &str = "shared_blks_hit + shared_blks_read";
    const IS_RELEASE: &str = "query ~ 'release_scheduled'";
    let sum = |counter: &str, condition: &str| {
        sql.number(&format!(
            "select coalesce(sum({counter}), 0) from pg_stat_statements
             where {condition} and query !~ 'pg_stat_statements'"
        ))
    };
    // The first calls fill the caches of the session.
    sql.execute("select pg_stat_statements_reset()");
    wait_for(seconds(60), "the first calls of the scheduler", || sum("calls", IS_RELEASE) >= 5);
    sql.execute("select pg_stat_statements_reset()");
    pace(Instant::now() + seconds(IDLE_S));
    let rate = |counter, condition| sum(counter, condition) as f64 / IDLE_S as f64;
    vec![
        Figure::new("Idle: pages that the scheduler reads per second", rate(PAGES, IS_RELEASE), Goal::Below(50.0)),
        Figure::new("Idle: WAL that the scheduler writes per second, bytes", rate("wal_bytes", IS_RELEASE), Goal::Zero),
        Figure::new("Idle: pages that all of the relay's statements read per second", rate(PAGES, "true"), Goal::None),
    ]
}

fn steady(sql: &Sql, kafka: &Kafka) -> Figure {
    let began_s = now_s();
    let count = (WARM_UP_S + STEADY_S) * DUE_PER_SECOND;
    schedule(sql, STEADY, count, began_s, 1.0 / DUE_PER_SECOND as f64);
    pace(Instant::now() + seconds(WARM_UP_S + STEADY_S));
    wait_records(kafka, STEADY, count);
    let p99_s = percentile(&mut delays_s(kafka, STEADY, began_s + WARM_UP_S as f64), 0.99);
    Figure::new("Steady: p99 from the due time to the broker's append, s", p99_s, Goal::Below(1.5))
}

fn burst(sql: &Sql, kafka: &Kafka, writer: Writer) -> Vec<Figure> {
    let due_s = now_s().ceil() + BURST_NOTICE_S as f64;
    schedule(sql, BURST, BURST_ROWS, due_s, 0.0);
    assert!(now_s() < due_s, "inserting the rows of the burst took more than {BURST_NOTICE_S} s");
    wait_records(kafka, BURST, BURST_ROWS);
    writer.stop();
    let tally = ledger::check(sql, kafka, &TOPICS, 1, due_s);
    let last_s = percentile(&mut delays_s(kafka, BURST, due_s), 1.0);
    vec![
        Figure::new("Burst: longest delay of an ordinary event, s", tally.longest_delay_s, Goal::Below(1.0)),
        Figure::new("Burst: time until its last event has arrived, s", last_s, Goal::None),
        Figure::new("Duplicates", tally.duplicates as f64, Goal::Zero),
    ]
}

/// Asks the brokers only once a second, because they are being measured.
fn wait_records(kafka: &Kafka, topic: &str, count: u64) {
    let deadline = Instant::now() + seconds(180);
    while kafka.count(&[topic]) < count {
        assert!(Instant::now() < deadline, "the topic {topic} has not received its {count} events");
        pace(Instant::now() + seconds(1));
    }
}

/// Returns the delays of the events that were due at or after `since_s`, and panics if any event was early.
fn delays_s(kafka: &Kafka, topic: &str, since_s: f64) -> Vec<f64> {
    let mut delays = Vec::new();
    kafka.scan(&[topic], |record| {
        let payload: serde_json::Value = serde_json::from_slice(&record.value.expect("a value")).expect("JSON");
        let due_s = payload["at"].as_f64().expect("a time");
        let delay_s = record.timestamp as f64 / 1000.0 - due_s;
        // Kafka truncates the time to milliseconds.
        assert!(delay_s > -0.001, "event {} of {topic} arrived {} s early", payload["n"], -delay_s);
        if due_s >= since_s {
            delays.push(delay_s);
        }
    });
    delays
}

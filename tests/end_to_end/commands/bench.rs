//! `walpost bench` measures on the user's own servers, names the bottleneck, and removes everything that it created.

use serde_json::Value;

use kit::*;

/// Lists the objects that `walpost bench` creates and that still exist.
fn left_behind(sql: &Sql) -> String {
    sql.value(
        "select concat_ws(' ', (select string_agg(slot_name, ',') from pg_replication_slots),
           (select string_agg(pubname, ',') from pg_publication),
           (select string_agg(relname, ',') from pg_class where relname like 'walpost_bench%'),
           (select string_agg(nspname, ',') from pg_namespace where nspname = 'walpost'))",
    )
}

#[test]
fn bench_reports_rates_percentiles_and_the_bottleneck_and_cleans_up_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let command = |arguments: &str| walpost(arguments).postgres(&postgres, "postgres").kafka(kafka);
    let sql = Sql::connect(&postgres.url("postgres"));
    let small = "bench --rows 4000 --rows-per-commit 10 --rate 100 --seconds 4 --payload-bytes 300";
    let output = command(&format!("{small} --json")).succeeds(seconds(90));
    let report: Value = serde_json::from_str(&output.stdout).expect("one JSON document");
    let backlog = &report["backlog"];
    assert_eq!(backlog["rows"], 4_000, "{report}");
    assert!(backlog["rows_per_second"].as_f64().is_some_and(|rate| rate > 0.0), "{report}");
    assert!(backlog["wal_bytes"].as_u64().is_some_and(|bytes| bytes > 4_000 * 300), "{report}");
    assert!(["postgres", "walpost", "kafka"].map(Value::from).contains(&backlog["limit"]), "{report}");
    let steady = &report["steady"];
    assert!(steady["acknowledged"].as_u64().is_some_and(|rows| rows > 0), "{report}");
    let latency = |name: &str| steady["latency_ms"][name].as_f64().unwrap_or(-1.0);
    assert!(0.0 < latency("p50") && latency("p50") <= latency("p99") && latency("p99") <= latency("max"), "{report}");
    assert_eq!(left_behind(&sql), "");

    let output = command(small).succeeds(seconds(90));
    for part in ["rows/s", "bottleneck", "p99.9", "deleted at the end"] {
        assert!(output.stdout.contains(part), "{part}: {}", output.stdout);
    }
    // Other tests run their benchmarks on the same broker.
    let topic = output.stdout.split(' ').find(|word| word.starts_with("walpost_bench_")).expect("the topic's name");
    wait_for(seconds(30), "the topic to be gone", || kafka.topics().iter().all(|name| name != topic));

    // A benchmark that was killed leaves such a slot behind.
    sql.execute("select pg_create_logical_replication_slot('walpost_bench_left', 'pgoutput')");
    let output = command("bench --rows 10 --rate 0").succeeds(seconds(60));
    assert!(output.stderr.contains("pg_drop_replication_slot('walpost_bench_left')"), "{}", output.stderr);
    assert_eq!(left_behind(&sql), "walpost_bench_left", "somebody else's slot is not ours to drop");
}

#[test]
fn bench_compares_both_producers_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let bench =
        || walpost("bench --compare-producers --rows 500 --rate 0").postgres(&postgres, "postgres").kafka(kafka);
    let report = bench().arg("--json").succeeds(seconds(60)).json();
    assert!(["librdkafka", "direct"].iter().all(|name| report[name]["backlog"]["rows"] == 500), "{report}");
    let table = bench().succeeds(seconds(60)).stdout;
    let rates = table.lines().find_map(|line| line.strip_prefix("backlog, rows/s")).expect("a row for the backlog");
    assert_eq!(rates.split_whitespace().count(), 2, "{table}");
    // The first acknowledgement of a single row is also the last.
    for arguments in ["bench --rows 1 --rate 0", "bench --compare-producers --rows 1 --rate 0"] {
        let text = walpost(arguments).postgres(&postgres, "postgres").kafka(kafka).succeeds(seconds(60)).stdout;
        assert!(text.contains("Raise --rows"), "{text}");
    }
    assert_eq!(left_behind(&Sql::connect(&postgres.url("postgres"))), "");

    let refused = bench().producer(Producer::Librdkafka).args("-X ssl.curves.list=P-256").output(seconds(30));
    assert!(refused.code == 78 && refused.stderr.contains("ssl.curves.list"), "{refused:?}");
}

/// A setting for the user's own table must not prevent the scratch table from being read.
#[test]
fn bench_ignores_the_column_settings_of_the_users_table_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let command = walpost("bench --rows 10 --rate 0 --json").postgres(&postgres, "postgres").kafka(kafka);
    let command = command.env("WALPOST_HEADERS_COLUMNS", "tenant=tenant_id").env("WALPOST_COLUMNS_PAYLOAD", "body");
    let report: Value = serde_json::from_str(&command.succeeds(seconds(60)).stdout).expect("one JSON document");
    assert_eq!(report["backlog"]["rows"], 10, "{report}");
}

#[test]
fn an_interrupted_bench_removes_only_what_it_created_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let before = left_behind(&fixture.sql());
    let bench = fixture.walpost("bench --rows 0 --rate 50 --seconds 600").spawn();
    wait_for(seconds(60), "the scratch slot to be active", || {
        fixture.sql().is_true(
            "select exists (select from pg_replication_slots where slot_name like 'walpost_bench%' and active)",
        )
    });
    bench.sigterm();
    assert_eq!(bench.wait_exit(seconds(60)), 75);
    assert_eq!(left_behind(&fixture.sql()), before);
    let confirmed = format!("select count(*) from walpost.checkpoint where slot_name = '{}'", fixture.name);
    assert_eq!(fixture.sql().number(&confirmed), 1);
}

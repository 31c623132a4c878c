//! `walpost recover` replaces a lost slot and publishes the missing rows from the table. It loses no committed row,
//! although it may cause duplicates, and it refuses to guess which rows are missing.

use std::collections::HashSet;

use serde_json::Value;

use kit::*;

mod interrupted;
mod parking;
mod refusals;
mod xid_wraparound;

/// Waits until no process reads the slot, and drops it.
#[track_caller]
fn drop_slot(fixture: &OutboxFixture) {
    let (sql, slot) = (fixture.sql(), &fixture.name);
    wait_for(seconds(10), "the slot to be free", || {
        sql.is_true(&format!("select not active from pg_replication_slots where slot_name = '{slot}'"))
    });
    sql.value(&format!("select pg_drop_replication_slot('{slot}')"));
}

/// Makes the recovery treat every row as possibly missing.
#[track_caller]
fn treat_all_rows_as_missing(fixture: &OutboxFixture) {
    fixture.sql().execute("update walpost.checkpoint set horizon = '3'");
}

#[track_caller]
fn recovered(fixture: &OutboxFixture) -> Value {
    fixture.walpost("recover --yes --json").succeeds(seconds(60)).json()
}

/// Returns a row with a unique key, and its expected record.
fn row(workload: &WorkloadSettings, number: u64) -> (OutboxRow, ExpectedRecord) {
    let [aggregate_type, _] = workload.aggregate_types();
    let [topic, _] = workload.topics();
    let message = OutboxRow {
        id: Random::new(u64::from(unique())).uuid(),
        aggregate_type,
        key: format!("own-{number}"),
        event_type: "Own".into(),
        topic: String::new(),
        payload: format!("{{\"n\": {number}}}"),
        headers: "{}".into(),
    };
    let expected = ExpectedRecord {
        id: message.id.clone(),
        topic,
        key: message.key.clone(),
        value: message.payload.clone(),
        event_type: Some("Own".into()),
        headers: Vec::new(),
        sequence: number,
        transaction: u64::from(unique()),
    };
    (message, expected)
}

/// The slot is dropped under load while transactions of every kind are open: begun before and after the loss, with
/// savepoints, prepared, and committed or rolled back while the new slot is created. `WALPOST_TEST_RATE=400` gives a
/// load of 5,000 rows a second.
#[test]
fn a_slot_dropped_under_load_is_recovered_without_loss() {
    let rate: u32 = std::env::var("WALPOST_TEST_RATE").ok().and_then(|rate| rate.parse().ok()).unwrap_or(60);
    for major in [14, MAJOR, 18] {
        let kafka = Kafka::shared();
        let postgres = Postgres::builder(major).conf("max_prepared_transactions = 10").start();
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        let workload = fixture.workload().transactions_per_second(rate);
        let mut own = Vec::new();
        let mut open = |begin: &str, number| {
            let ((message, expected), sql) = (row(&workload, number), fixture.sql());
            sql.execute(begin);
            insert(&sql, fixture.table, "outbox_messages", &[message]);
            own.push(expected);
            sql
        };
        let load = workload.start();
        let relay = fixture.walpost("run").spawn();
        relay.wait_published(200, seconds(40));
        let old = open("set application_name = 'the-old-one'; begin", 1);
        let prepared = open("begin", 2);
        prepared.execute("prepare transaction 'old'");
        let ghost = open("begin", 3);
        // The horizon advances only to the oldest open transaction, whose row is the first that may be missing.
        let oldest = old.value("select pg_current_xact_id()");
        wait_for(seconds(40), "the horizon to reach the oldest transaction", || {
            fixture.sql().is_true(&format!("select horizon = '{oldest}' from walpost.checkpoint"))
        });
        relay.kill9();
        drop_slot(&fixture);
        let before = load.committed();
        let began = std::time::Instant::now();
        wait_for(seconds(40), "rows that no slot saw", || load.committed() > before + 300);
        let relay = fixture.walpost("run").spawn();
        relay.wait_state("lost", seconds(30));
        let written = (load.committed() - before) as f64 / began.elapsed().as_secs_f64();
        println!("Postgres {major}: {written:.0} rows a second");
        assert!(relay.status()["remedy"].as_str().is_some_and(|remedy| remedy.contains("walpost recover")));

        let young = open("begin; savepoint a", 4);
        young.execute("savepoint b");
        let recover = fixture.walpost("recover --yes").spawn();
        // The recovery names the transaction that it waits for, and the relay reports that it is waiting.
        recover.wait_log("the-old-one", seconds(30));
        recover.wait_log("prepared transaction", seconds(30));
        relay.wait_state("recovering", seconds(30));
        old.execute("commit");
        ghost.execute("rollback");
        young.execute("release savepoint a; commit");
        prepared.execute("commit prepared 'old'");
        assert_eq!(recover.wait_exit(seconds(60)), 0, "{}", recover.log_tail());

        let from_here = relay.published();
        relay.wait_published(from_here + 100, seconds(60));
        let mut expected = load.stop();
        relay.stop();
        fixture.catch_up(seconds(60));
        own.remove(2);
        expected.extend(own);
        let report = kafka.verify(&workload, &expected);
        report.assert_at_least_once();
        let (repeated, from_table) = (report.repeated.len(), report.from_table);
        println!("{} rows, {from_table} from the table, {repeated} repeated", expected.len());
        assert!(report.from_table >= 300, "{report}");
        // The duplicates are the rows that were published after the horizon, which the open transaction held back.
        assert!(report.repeated.len() < report.from_table, "{report}");
        no_overlap(kafka, &workload);
    }
}

/// Asserts that the new slot does not stream the rows that were read from the table.
#[track_caller]
fn no_overlap(kafka: &Kafka, workload: &WorkloadSettings) {
    let topics = workload.topics();
    let records = kafka.read(&topics.each_ref().map(String::as_str));
    let read: HashSet<String> =
        records.iter().filter(|seen| seen.header("origin").is_some()).filter_map(|seen| seen.header("id")).collect();
    let token = |seen: &ConsumedRecord| seen.header("token").as_deref().and_then(PositionToken::parse);
    let last_epoch = records.iter().filter_map(token).map(|token| token.epoch).max().expect("streamed rows");
    let of_the_new_slot = records.iter().filter(|seen| token(seen).is_some_and(|token| token.epoch == last_epoch));
    let twice: Vec<_> = of_the_new_slot.filter_map(|seen| seen.header("id")).filter(|id| read.contains(id)).collect();
    assert!(
        twice.is_empty(),
        "{} rows came from the table and through the new slot, as {:?}",
        twice.len(),
        twice.first()
    );
}

/// For every preset, a recovered record has the same key, value, topic, partition and headers as a streamed one.
#[test]
fn recovered_records_equal_streamed_ones_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for table in TABLES {
        let fixture = OutboxFixture::new(&postgres, kafka, table);
        let workload = fixture.workload().rows(300);
        let expected = workload.run();
        fixture.catch_up(seconds(60));
        kafka.verify(&workload, &expected).assert_exactly_once();
        drop_slot(&fixture);
        treat_all_rows_as_missing(&fixture);
        let result = recovered(&fixture);
        assert_eq!((&result["healed"], &result["rows"]), (&Value::from(true), &Value::from(300)), "{result}");
        let counts = result["topics"].as_object().expect("topics").values().filter_map(Value::as_u64);
        assert_eq!(counts.sum::<u64>(), 300, "{result}");
        let report = kafka.verify(&workload, &expected);
        report.assert_at_least_once();
        assert_eq!((report.from_table, report.repeated.len()), (300, 300), "{table:?}: {report}");
        same_as_streamed(kafka, &workload.topics());
        // Only Debezium's id does not come from a sequence, so its rows are ordered by the time of their insert.
        let order = if table == TablePreset::Debezium {
            "walpost_order NULLS FIRST, age(xmin) < -100000000 DESC, age(xmin) DESC, ctid"
        } else {
            "ORDER BY id"
        };
        assert!(result["select"].as_str().is_some_and(|select| select.ends_with(order)), "{result}");
    }
}

/// Asserts that each record read from the table equals a streamed record, except for its token.
#[track_caller]
fn same_as_streamed(kafka: &Kafka, topics: &[String]) {
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
    let (read, streamed): (Vec<ConsumedRecord>, Vec<ConsumedRecord>) =
        kafka.read(&topics).into_iter().partition(|seen| seen.header("origin").is_some());
    assert!(!read.is_empty(), "nothing was read from the table");
    for seen in &read {
        let id = seen.header("id");
        let twin = streamed.iter().find(|twin| twin.header("id") == id).expect("it was streamed before");
        let plain = |seen: &ConsumedRecord| {
            let headers = seen.headers.iter().filter(|(name, _)| name != "token" && name != "origin");
            (
                seen.topic.clone(),
                seen.partition,
                seen.key.clone(),
                seen.value.clone(),
                headers.cloned().collect::<Vec<_>>(),
            )
        };
        assert_eq!(plain(seen), plain(twin));
    }
}

/// The table has a domain column, and columns whose text form depends on settings, casts or padding.
#[test]
fn recovered_values_do_not_depend_on_the_roles_settings_slow() {
    for major in [14, 18] {
        let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(major));
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        let sql = fixture.sql();
        sql.execute(
            "alter role postgres set bytea_output = 'escape'; alter role postgres set datestyle = 'German';
             alter role postgres set timezone = 'Asia/Kathmandu'; alter role postgres set intervalstyle = 'iso_8601';
             alter role postgres set extra_float_digits = -10;
             create domain bytes as bytea; create domain more_bytes as bytes;
             alter table outbox_messages alter payload type more_bytes using convert_to(payload::text, 'UTF8')::more_bytes,
               add flag boolean, add code char(5), add at timestamptz, add day date, add net inet, add amount numeric,
               add ratio float8, add took interval, add raw bytea, add list text[]",
        );
        fixture.walpost("setup").succeeds(seconds(30));
        let [kind, topic] = [format!("odd{}", unique()), String::new()];
        let topics = [format!("outbox.event.{kind}"), topic];
        let columns = "flag=flag,code=code,at=at,day=day,net=net,amount=amount,ratio=ratio,took=took,raw=raw,list=list";
        let settings = |command: &str| fixture.walpost(command).env("WALPOST_HEADERS_COLUMNS", columns);
        settings("setup").succeeds(seconds(30));
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, flag, code, at, day, net, amount,
               ratio, took, raw, list) values
             ('{kind}', 'a', 'x', '\\x00ff41'::bytea, true, 'ab', '2026-11-30 16:00:00.25+00', '2026-11-30', '10.0.0.1',
               1.500, 0.1::float8 + 0.2::float8, interval '1 day 02:03:04', '\\xdeadbeef', '{{a,\"b c\",null}}'),
             ('{kind}', 'b', 'x', '\\x'::bytea, false, null, 'infinity', null, '10.0.0.0/8', 'NaN', 1e-320, null, '', '{{}}')"
        ));
        settings("run --until-caught-up").succeeds(seconds(60));
        drop_slot(&fixture);
        treat_all_rows_as_missing(&fixture);
        settings("recover --yes").succeeds(seconds(60));
        same_as_streamed(kafka, &topics[..1]);
        let seen = kafka.read(&[&topics[0]]);
        assert_eq!(seen.len(), 4);
        assert!(seen.iter().any(|seen| seen.value.as_deref() == Some(b"\0\xffA")), "{seen:?}");
    }
}

#[test]
fn an_invalidated_slot_is_recovered_slow() {
    for major in [14, 18] {
        let kafka = Kafka::shared();
        let postgres =
            Postgres::builder(major).conf("max_slot_wal_keep_size = 32MB").conf("max_wal_size = 64MB").start();
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::LaravelTopic);
        fixture.catch_up(seconds(40));
        let workload = fixture.workload().rows(300);
        let expected = workload.run();
        let sql = fixture.sql();
        sql.execute("create table busy (filler text)");
        sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 120000)");
        wait_for(seconds(40), "the server to invalidate the slot", || {
            sql.execute("checkpoint");
            sql.value(&format!("select wal_status from pg_replication_slots where slot_name = '{}'", fixture.name))
                == "lost"
        });
        let result = recovered(&fixture);
        assert_eq!(result["rows"], 300, "{result}");
        let more = assert_rows_flow(&fixture, kafka);
        assert!(more > 0);
        let report = kafka.verify(&workload, &expected);
        report.assert_exactly_once();
        assert_eq!(report.from_table, 300);
    }
}

/// Asserts that new rows are published again, without duplicates.
#[track_caller]
fn assert_rows_flow(fixture: &OutboxFixture, kafka: &Kafka) -> usize {
    let workload = fixture.workload().rows(50);
    let expected = workload.run();
    fixture.catch_up(seconds(60));
    let report = kafka.verify(&workload, &expected);
    report.assert_exactly_once();
    assert_eq!(report.from_table, 0, "{report}");
    report.seen
}

/// The slot was recreated or advanced by hand, so the rows in between are missing from the stream.
#[test]
fn a_recreated_or_advanced_slot_is_recovered() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let again =
        "select pg_drop_replication_slot('SLOT'); select pg_create_logical_replication_slot('SLOT', 'pgoutput')";
    let moved = "select pg_replication_slot_advance('SLOT', pg_current_wal_lsn())";
    for deed in [again, moved] {
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        fixture.catch_up(seconds(40));
        let workload = fixture.workload().rows(200);
        let expected = workload.run();
        fixture.sql().execute(&deed.replace("SLOT", &fixture.name));
        let result = recovered(&fixture);
        assert_eq!(result["rows"], 200, "{result}");
        assert_rows_flow(&fixture, kafka);
        kafka.verify(&workload, &expected).assert_exactly_once();
    }
}

#[test]
fn rows_that_the_publication_omitted_are_recovered() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let sql = fixture.sql();
    sql.execute("alter publication walpost drop table outbox_messages");
    let workload = fixture.workload().rows(200);
    let expected = workload.run();
    // The relay could not stream after this recovery, so `recover` refuses and names the command to run first.
    let refused = fixture.walpost("recover --yes").output(seconds(30));
    assert_eq!(refused.code, 78, "{}", refused.stderr);
    assert!(refused.stderr.contains("ALTER PUBLICATION walpost ADD TABLE"), "{}", refused.stderr);
    sql.execute("alter publication walpost add table outbox_messages");
    assert_eq!(recovered(&fixture)["rows"], 200);
    assert_rows_flow(&fixture, kafka);
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// Rows that the publication's filter excludes are not recovered. Marked rows are excluded on request.
#[test]
fn recover_skips_filtered_rows_and_optionally_marked_ones() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Laravel);
    fixture.catch_up(seconds(40));
    let workload = fixture.workload().rows(100);
    let expected = workload.run();
    let sql = fixture.sql();
    let (slot, first) = (&fixture.name, &expected[0].id);
    sql.execute(&format!(
        "alter publication walpost set table outbox_messages where (message_id <> '{first}');
         select pg_drop_replication_slot('{slot}');
         update outbox_messages set published_at = now() where message_id = '{}'",
        expected[1].id
    ));
    let seen = fixture.walpost("recover --dry-run --json").succeeds(seconds(30)).json();
    assert_eq!((&seen["rows"], &seen["marked"]), (&Value::from(99), &Value::from(1)), "{seen}");
    let result = fixture.walpost("recover --yes --json --unmarked-only").succeeds(seconds(60)).json();
    assert_eq!((&result["rows"], &result["marked"]), (&Value::from(98), &Value::from(0)), "{result}");
    kafka.verify(&workload, &expected[2..]).assert_exactly_once();
}

/// All partitions of a partitioned table are read in a single order.
#[test]
fn a_partitioned_outbox_is_recovered_with_the_printed_grants_slow() {
    for major in [14, 18] {
        let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(major));
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        fixture.sql().execute(
            "alter table outbox_messages rename to old;
             create table outbox_messages (like old including defaults including identity) partition by hash (aggregate_id);
             drop table old;
             create table outbox_a partition of outbox_messages for values with (modulus 2, remainder 0);
             create table outbox_b partition of outbox_messages for values with (modulus 2, remainder 1);
             create role relay login replication",
        );
        fixture.walpost("setup --grants relay").succeeds(seconds(30));
        fixture.catch_up(seconds(40));
        let workload = fixture.workload().rows(300);
        let expected = workload.run();
        drop_slot(&fixture);
        let relay =
            fixture.walpost("recover --yes").env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name));
        relay.succeeds(seconds(60));
        assert_rows_flow(&fixture, kafka);
        let report = kafka.verify(&workload, &expected);
        report.assert_exactly_once();
        assert_eq!(report.from_table, 300);
    }
}

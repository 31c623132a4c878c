//! `recover` does not guess which rows are at risk, does not touch a slot that is intact or belongs to another relay,
//! and notices a table that changes while it is read.

use super::*;

/// An intact slot is not changed, whether or not a relay is reading it.
#[test]
fn an_intact_slot_is_left_alone() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let before = fixture.sql().value("select slot_name || catalog_xmin from pg_replication_slots");
    assert_eq!(recovered(&fixture)["healed"], false);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    let result = fixture.walpost("recover --yes --json").succeeds(seconds(30)).json();
    assert_eq!(result["healed"], false, "{result}");
    assert_eq!(fixture.sql().value("select slot_name || catalog_xmin from pg_replication_slots"), before);
    relay.stop();
}

#[test]
fn a_dry_run_shows_what_would_be_published_and_changes_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let workload = fixture.workload().rows(200);
    let expected = workload.run();
    drop_slot(&fixture);
    let everything =
        "select md5(string_agg(c::text, '')) || (select count(*) from pg_replication_slots) from walpost.checkpoint c";
    let before = fixture.sql().value(everything);
    let text = fixture.walpost("recover --dry-run").succeeds(seconds(30)).stdout;
    let topics = workload.topics();
    let oldest = fixture.sql().value("select min(created_at) at time zone 'UTC' from outbox_messages");
    assert!(text.len() < 2_000 && !text.contains("SELECT"), "{text}");
    for word in ["200", &oldest, "will be recreated", &topics[0], &topics[1], "deleted"] {
        assert!(text.contains(word), "no {word:?} in {text}");
    }
    let seen = fixture.walpost("recover --dry-run --json").succeeds(seconds(30)).json();
    let sql = fixture.sql();
    for (field, query) in
        [("first_id", "select min(id) from outbox_messages"), ("last_id", "select max(id) from outbox_messages")]
    {
        assert_eq!(seen[field].as_str(), Some(sql.value(query).as_str()), "{seen}");
    }
    for topic in &topics {
        let rows = expected.iter().filter(|row| row.topic == *topic).count();
        assert_eq!(seen["topics"][topic], rows, "{seen}");
    }
    assert_eq!((&seen["dry_run"], &seen["healed"]), (&Value::from(true), &Value::from(false)));
    // The printed statement can be run unchanged.
    assert_eq!(sql.rows(seen["select"].as_str().expect("a statement")).len(), 200);
    // Without `--yes` and without a terminal, the command also changes nothing.
    let unasked = fixture.walpost("recover").output(seconds(30));
    assert_eq!(unasked.code, 2, "{}", unasked.stderr);
    assert!(unasked.stderr.contains("--yes"), "{}", unasked.stderr);
    assert_eq!(sql.value(everything), before);
    assert_eq!(kafka.count(&topics.each_ref().map(String::as_str)), 0);
}

/// The checkpoint does not apply to another table, database or cluster. `recover` does not guess a horizon, and lists
/// the operator's options.
#[test]
fn another_table_database_or_cluster_waits_for_an_explicit_choice_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let wrongs = [
        "update walpost.checkpoint set table_oid = 1",
        "update walpost.checkpoint set database_oid = 1",
        "update walpost.checkpoint set system_identifier = '7000000000000000001'",
        "update walpost.checkpoint set horizon = null",
        "update walpost.checkpoint set horizon = '9000000000'",
        "alter table outbox_messages rename to old; create table outbox_messages (like old including all);
         insert into outbox_messages overriding system value select * from old; drop table old cascade;
         select setval(pg_get_serial_sequence('outbox_messages', 'id'), 1000);
         alter publication walpost add table outbox_messages",
    ];
    for wrong in wrongs {
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        fixture.catch_up(seconds(40));
        let workload = fixture.workload().rows(50);
        let expected = workload.run();
        drop_slot(&fixture);
        let sql = fixture.sql();
        sql.execute(wrong);
        let record = sql.value("select c::text from walpost.checkpoint c");
        let refused = fixture.walpost("recover --yes").output(seconds(30));
        assert_eq!(refused.code, 100, "after {wrong}: {}", refused.stderr);
        for choice in ["--all-rows", "--accept-gap"] {
            assert!(refused.stderr.contains(choice), "after {wrong}: {}", refused.stderr);
        }
        assert_eq!(sql.value("select c::text from walpost.checkpoint c"), record, "after {wrong}");
        if wrong.contains("system_identifier") {
            assert!(refused.stderr.contains("--after-pg-upgrade"), "{}", refused.stderr);
            fixture.walpost("recover --yes --after-pg-upgrade").succeeds(seconds(60));
        } else {
            let result = fixture.walpost("recover --yes --json --all-rows").succeeds(seconds(60)).json();
            assert_eq!((&result["all_rows"], &result["rows"]), (&Value::from(true), &Value::from(50)), "{result}");
        }
        assert_rows_flow(&fixture, kafka);
        kafka.verify(&workload, &expected).assert_exactly_once();
    }
}

#[test]
fn a_missing_held_or_foreign_slot_is_refused_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let refused = fixture.walpost("recover --yes").output(seconds(30));
    assert_eq!(refused.code, 78, "{}", refused.stderr);
    assert!(refused.stderr.contains("walpost setup"), "{}", refused.stderr);
    fixture.walpost("setup").succeeds(seconds(30));
    fixture.catch_up(seconds(40));
    let sql = fixture.sql();

    // The slot is in use, and its position differs from the checkpoint.
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    sql.execute("update walpost.checkpoint set confirmed_lsn = '0/1'");
    let held = fixture.walpost("recover --yes").output(seconds(30));
    assert_eq!(held.code, 75, "{}", held.stderr);
    assert!(held.stderr.contains("is held by pid"), "{}", held.stderr);
    relay.kill9();
    drop_slot(&fixture);

    let renamed = fixture.walpost("recover --yes --name other").output(seconds(30));
    assert_eq!(renamed.code, 78, "{}", renamed.stderr);
    assert!(renamed.stderr.contains("--adopt"), "{}", renamed.stderr);
    sql.execute("update walpost.checkpoint set kafka_cluster_id = 'productionscluster0001'");
    let elsewhere = fixture.walpost("recover --yes").output(seconds(30));
    assert_eq!(elsewhere.code, 78, "{}", elsewhere.stderr);
    assert!(elsewhere.stderr.contains("productionscluster0001"), "{}", elsewhere.stderr);
}

/// A rewritten table appears empty to an older snapshot. The recovery must not conclude that there are no rows.
#[test]
fn a_table_that_is_rewritten_while_the_slot_is_made_is_read_whole() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let workload = fixture.workload().rows(200);
    let expected = workload.run();
    drop_slot(&fixture);
    let (open, sql) = (fixture.sql(), fixture.sql());
    open.execute("create table other (n int); begin; insert into other values (1)");
    let recover = fixture.walpost("recover --yes").spawn();
    recover.wait_log("waiting for the transactions that are open", seconds(40));
    sql.execute("alter table outbox_messages add more bigserial");
    open.execute("commit");
    assert_eq!(recover.wait_exit(seconds(60)), 0, "{}", recover.log_tail());
    assert_rows_flow(&fixture, kafka);
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// The row is still in the table, where it can be corrected.
#[test]
fn an_unsendable_row_stops_a_recovery_until_it_is_corrected() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let workload = fixture.workload().rows(100);
    let expected = workload.run();
    drop_slot(&fixture);
    let (sql, id) = (fixture.sql(), &expected[40].id);
    sql.execute(&format!("update outbox_messages set headers = '[1]' where message_id = '{id}'"));
    let seen = fixture.walpost("recover --dry-run --json").succeeds(seconds(30)).json();
    assert_eq!((&seen["rows"], &seen["unsendable"]), (&Value::from(99), &Value::from(1)), "{seen}");
    let stopped = fixture.walpost("recover --yes").env("WALPOST_ON_POISON", "stop").output(seconds(60));
    assert_eq!(stopped.code, 100, "{}", stopped.stderr);
    assert!(stopped.stderr.contains(id) && stopped.stderr.contains("correct the row"), "{}", stopped.stderr);
    let headers: serde_json::Map<_, _> = expected[40]
        .headers
        .iter()
        .map(|(name, value)| (name.clone(), value.clone().map_or(Value::Null, Value::from)))
        .collect();
    sql.execute(&format!("update outbox_messages set headers = '{}' where message_id = '{id}'", Value::from(headers)));
    fixture.walpost("recover --yes").succeeds(seconds(60));
    assert_rows_flow(&fixture, kafka);
    kafka.verify(&workload, &expected).assert_at_least_once();
}

/// Row security would silently hide rows from the recovery, so it is checked before anything is changed.
#[test]
fn a_role_that_may_not_see_all_rows_is_refused() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let sql = fixture.sql();
    sql.execute("create role relay login replication");
    fixture.walpost("setup --grants relay").succeeds(seconds(30));
    fixture.catch_up(seconds(40));
    let workload = fixture.workload().rows(50);
    let expected = workload.run();
    drop_slot(&fixture);
    let recover = fixture.walpost("recover --yes").env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name));
    let wrongs = [
        (
            "alter table outbox_messages enable row level security",
            "alter table outbox_messages disable row level security",
        ),
        ("revoke select on outbox_messages from relay", "grant select on outbox_messages to relay"),
    ];
    for (wrong, right) in wrongs {
        sql.execute(wrong);
        let refused = recover.output(seconds(30));
        assert_eq!(refused.code, 77, "after {wrong}: {}", refused.stderr);
        assert!(refused.stderr.contains("may not read all rows"), "after {wrong}: {}", refused.stderr);
        assert_ne!(sql.value("select state from walpost.checkpoint"), "recovering");
        sql.execute(right);
    }
    recover.succeeds(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// The memory usage of a recovery does not depend on the number of rows.
#[test]
fn a_large_recovery_stays_within_the_memory_bound_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let bulk = format!("bulk{}", unique());
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
         select '{bulk}', n::text, 'x', jsonb_build_object('text', repeat(md5(n::text), 64)) from generate_series(1, 150000) n"
    ));
    drop_slot(&fixture);
    let recover = fixture.walpost("recover --yes").spawn();
    let mut peak = 0;
    wait_for(seconds(180), "the end of the recovery", || {
        peak = peak.max(recover.memory().map_or(0, |memory| memory.peak));
        !recover.is_running()
    });
    assert_eq!(recover.wait_exit(seconds(1)), 0, "{}", recover.log_tail());
    assert_eq!(kafka.count(&[&format!("outbox.event.{bulk}")]), 150_000);
    // The rows total 300 MB. The window is 32 MiB, and librdkafka holds another copy of the records in flight.
    assert!(peak > 0 && peak < 200 << 20, "{} MiB", peak >> 20);
}

#[test]
fn the_manual_shows_the_preview() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.catch_up();
    outbox.lose_slots();
    outbox.add("1 2");
    let without_numbers = |text: &str| text.replace(|digit: char| matches!(digit, '0'..='9' | 'A'..='F' | '.'), "");
    let page = std::fs::read_to_string(repository().join("docs/recovery.md")).expect("the page");
    let printed = outbox.run("recover --dry-run").stdout.replace(&outbox.name, "orders");
    assert!(without_numbers(&page).contains(&without_numbers(&printed)), "{printed}");
    outbox.run("recover --yes");
}

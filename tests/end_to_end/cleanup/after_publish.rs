//! Rows are marked or deleted once they are in Kafka, and rows that are not in Kafka are left alone.

use kit::*;

/// Creates three rows that must not be cleaned up: a row of an open transaction, a parked row, and a row that predates
/// the slot.
fn unpublished(fixture: &OutboxFixture, kafka: &Kafka, insert: &dyn Fn(&Sql, &str, &str)) -> (Sql, u64) {
    let sql = fixture.sql();
    insert(&sql, "early", "1");
    fixture.walpost("setup --accept-gap").succeeds(seconds(30));
    kafka.create_topic(&format!("outbox.event.{}", fixture.name), 1, &[("max.message.bytes", "2000")]);
    let open = fixture.sql();
    open.execute("begin");
    insert(&open, "open", "1");
    for key in 0..50 {
        insert(&sql, &format!("key{key}"), "1");
    }
    insert(&sql, "large", &format!("\"{}\"", "x".repeat(5_000)));
    (open, 50)
}

#[test]
fn only_rows_that_are_in_kafka_are_marked() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    let insert = |sql: &Sql, key: &str, payload: &str| {
        sql.execute(&format!(
            "insert into outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload) \
             values (gen_random_uuid(), '{}', '{key}', 'placed', '{payload}')",
            fixture.name
        ));
    };
    // A marked row no longer matches the publication's row filter, although it was published.
    fixture.sql().execute(
        "create publication walpost for table outbox_messages where (published_at is null) \
         with (publish = 'insert', publish_via_partition_root = true)",
    );
    let (open, published) = unpublished(&fixture, kafka, &insert);
    let marking = |arguments| {
        fixture
            .walpost(arguments)
            .env("WALPOST_AFTER_PUBLISH", "mark")
            .env("WALPOST_ROUTE_ROW_FILTER", "published_at is null")
    };
    assert_eq!(marking("doctor --json").output(seconds(60)).check("after_publish").outcome, "ok");
    let relay = marking("run").spawn();
    relay.wait_published(published, seconds(40));
    let sql = fixture.sql();
    let left = || {
        sql.value("select string_agg(aggregate_id, ' ' order by id) from outbox_messages where published_at is null")
    };
    wait_for(seconds(40), "the parked message", || relay.metric("walpost_parked_messages", "") == Some(1.0));
    wait_for(seconds(60), "the marks, which do not wait for the open transaction", || left() == "early large");
    open.execute("commit");
    wait_for(seconds(60), "the marks", || left() == "early large");
    wait_for(seconds(20), "the counts, which come after the marks", || {
        relay.metric("walpost_rows_marked_total", "") == Some(51.0)
            && relay.metric("walpost_oldest_unmarked_age_seconds", "").is_some_and(|age| age > 0.0)
    });
    // An idle relay checks the WAL less often.
    insert(&sql, "last", "1");
    wait_for(seconds(40), "the checkpoint to cover the marked rows", || {
        let report = fixture.walpost("prune --older-than 1s --dry-run --json").succeeds(seconds(30)).stdout;
        serde_json::from_str::<serde_json::Value>(&report).expect("JSON")["would_delete"].as_u64() >= Some(51)
    });
}

#[test]
fn only_rows_that_are_in_kafka_and_old_are_deleted() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let insert = |sql: &Sql, key: &str, payload: &str| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
             values ('{}', '{key}', 'placed', '{payload}', now() - interval '2 days')",
            fixture.name
        ));
    };
    // Rows that the publication excludes are never published.
    fixture.sql().execute(
        "create publication walpost for table outbox_messages where (aggregate_id <> 'private') \
         with (publish = 'insert', publish_via_partition_root = true)",
    );
    let (open, published) = unpublished(&fixture, kafka, &insert);
    let sql = fixture.sql();
    insert(&sql, "private", "1");
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{}', 'young', 'placed', '1')",
        fixture.name
    ));
    let keys = || {
        sql.value("select string_agg(aggregate_id, ' ' order by id) from outbox_messages where aggregate_id !~ '^key'")
    };
    let count = || sql.value("select count(*) from outbox_messages").parse::<u64>().expect("a number");

    // Nothing has been published yet.
    let prune = || fixture.walpost("prune --older-than 1d --yes --json").succeeds(seconds(30)).json();
    assert_eq!(prune()["deleted"], 0);
    let relay = fixture.walpost("run").env("WALPOST_ROUTE_ROW_FILTER", "aggregate_id <> 'private'").spawn();
    relay.wait_published(published + 1, seconds(40));
    wait_for(seconds(40), "the parked message", || relay.metric("walpost_parked_messages", "") == Some(1.0));
    open.execute("commit");
    relay.wait_published(published + 2, seconds(40));
    let would = |options: &str| {
        let report = fixture.walpost("prune --older-than 1d --dry-run --json").args(options).succeeds(seconds(30));
        serde_json::from_str::<serde_json::Value>(&report.stdout).expect("JSON")["would_delete"].as_u64()
    };
    wait_for(seconds(40), "the checkpoint to cover the published rows", || would("") == Some(published + 1));
    // The relay is not asked to settle, so that its own timer moves the horizon.
    wait_for(seconds(40), "the horizon", || {
        sql.grow_wal();
        would("--include-earlier") == Some(published + 2)
    });
    assert_eq!(count(), published + 5);

    let confirmed = fixture.walpost("prune --older-than 1d").output(seconds(30));
    assert_eq!(confirmed.code, 2, "there is nobody to ask: {}", confirmed.stderr);

    // A relay that prunes automatically leaves the same rows in the table.
    relay.stop();
    let relay = fixture.walpost("run").env("WALPOST_PRUNE_OLDER_THAN", "1d").spawn();
    wait_for(seconds(60), "the old rows to be deleted", || keys() == "early large private young" && count() == 4);
    wait_for(seconds(20), "the count, which comes after the deletions", || {
        relay.metric("walpost_rows_deleted_total", "") == Some(published as f64 + 1.0)
    });
    relay.stop();
    let relay = fixture.walpost("run").env("WALPOST_AFTER_PUBLISH", "delete").spawn();
    wait_for(seconds(60), "the recent row to be deleted", || keys() == "early large private");
    assert!(relay.is_running());
}

#[test]
fn rows_that_a_former_publication_left_out_never_count_as_published() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let sql = fixture.sql();
    let insert = |key: &str| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
             values ('{}', '{key}', 'placed', '1', now() - interval '2 days')",
            fixture.name
        ));
    };
    sql.execute(
        "create publication walpost for table outbox_messages where (aggregate_id <> 'private') \
         with (publish = 'insert', publish_via_partition_root = true)",
    );
    fixture.walpost("setup").succeeds(seconds(30));
    sql.execute("create role relay login replication");
    fixture.walpost("setup --grants relay").succeeds(seconds(30));
    insert("private");
    insert("early");
    let relay = fixture.walpost("run").env("WALPOST_ROUTE_ROW_FILTER", "aggregate_id <> 'private'").spawn();
    let would = || fixture.walpost("prune --older-than 1d --dry-run").output(seconds(30));
    wait_for(seconds(60), "the checkpoint to cover the published row", || would().stdout.starts_with("1 row "));
    relay.stop();

    sql.execute("alter publication walpost set table outbox_messages");
    let untold = would();
    assert_eq!(untold.code, 75, "{}", untold.stderr);
    assert!(untold.stderr.contains("has changed since the relay last saw it"), "{}", untold.stderr);
    // The recovery uses a role that was granted its privileges after all objects had been created.
    let address = postgres.url_as("relay", &fixture.name);
    fixture.walpost("recover --yes").env("WALPOST_DATABASE_URL", address).succeeds(seconds(60));
    let _relay = fixture.walpost("run").env("WALPOST_AFTER_PUBLISH", "delete").spawn();
    insert("late");
    // The row that was published has a receipt.
    wait_for(seconds(60), "the published rows to be deleted", || {
        sql.value("select string_agg(aggregate_id, ' ' order by id) from outbox_messages") == "private"
    });
    assert!(would().stdout.contains("1 more are kept"), "{}", would().stdout);
    postgres.waive_audit(",private,", "--include-earlier deletes the row that the publication left out");
    fixture.walpost("prune --older-than 1d --include-earlier --yes").succeeds(seconds(30));
    assert_eq!(sql.number("select count(*) from outbox_messages"), 0);
}

#[test]
fn a_relay_that_ends_when_caught_up_has_marked_its_rows_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    outbox.add("a b");
    outbox.catch_up();
    assert_eq!(outbox.in_table("published_at is null"), "");
}

#[test]
fn a_dead_connection_of_clean_up_is_replaced_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let proxy = Proxy::before(postgres.port);
    let url = postgres.url(&outbox.name).replace(&format!(":{}/", postgres.port), &format!(":{}/", proxy.port));
    outbox.set("AFTER_PUBLISH", "delete").set("DATABASE_URL", &url).run("setup");
    let _relay = outbox.walpost("run").spawn();
    outbox.add("a");
    outbox.wait_in_table("true", "");
    let port = outbox.sql.number("select client_port from pg_stat_activity where application_name = 'walpost sweeper'");
    proxy.freeze_connection(port as u16);
    outbox.add("b");
    outbox.wait_in_table("true", "");
}

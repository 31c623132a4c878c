//! A recovery parks rows, and queues rows behind parked ones, as the stream does.

use super::*;

/// Parked messages stay parked, later rows of their keys queue behind them, and unsendable rows are parked. All other
/// rows are published. Each queue is published in order once its first message is retried or discarded.
#[test]
fn a_recovery_keeps_the_order_of_keys_with_parked_messages() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let (sql, kind) = (fixture.sql(), format!("parked{}", unique()));
    let topic = format!("outbox.event.{kind}");
    kafka.create_topic(&topic, 4, &[("max.message.bytes", "5000")]);
    let write = |key: &str, event: &str, headers: &str| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers)
             values ('{kind}', '{key}', '{event}', '{{}}', '{headers}')"
        ));
    };
    let write_too_large = |key: &str, event: &str| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
             select '{kind}', '{key}', '{event}', jsonb_agg(md5(random()::text)) from generate_series(1, 500)"
        ));
    };
    write("a", "a1", "[1]");
    write("a", "a2", "{}");
    fixture.catch_up(seconds(40));
    drop_slot(&fixture);
    treat_all_rows_as_missing(&fixture);
    write_too_large("d", "d1");
    write("d", "d2", "{}");
    for (key, event, headers) in
        [("a", "a3", "{}"), ("b", "b1", "{}"), ("c", "c1", "[1]"), ("c", "c2", "{}"), ("b", "b2", "{}")]
    {
        write(key, event, headers);
    }
    let seen = fixture.walpost("recover --dry-run --json").succeeds(seconds(30)).json();
    assert_eq!((&seen["parked"], &seen["waiting"], &seen["unsendable"]), (&2.into(), &1.into(), &1.into()), "{seen}");
    let result = recovered(&fixture);
    let counts = ["rows", "parked", "waiting", "set_aside"].map(|field| result[field].as_u64());
    assert_eq!(counts, [2, 2, 3, 2].map(Some), "{result}");
    let events = || -> Vec<String> {
        let mut records = kafka.read(&[&topic]);
        records.sort_by_key(|seen| (seen.key.clone(), seen.offset));
        records.iter().filter_map(|seen| seen.header("eventType")).collect()
    };
    assert_eq!(events(), ["b1", "b2"]);
    // A second recovery finds nothing to do, and a relay appends later rows to the queues.
    write("a", "a4", "{}");
    write("b", "b3", "{}");
    fixture.catch_up(seconds(40));
    assert_eq!(events(), ["b1", "b2", "b3"]);
    fixture.walpost("parked discard --all --yes").succeeds(seconds(30));
    let relay = fixture.walpost("run").spawn();
    wait_for(seconds(40), "the queues to be published", || kafka.count(&[&topic]) == 8);
    relay.stop();
    assert_eq!(events(), ["a2", "a3", "a4", "b1", "b2", "b3", "c2", "d2"]);
}

/// Parked messages stay parked, rows of their keys wait behind them, and no row is duplicated.
#[test]
fn parked_messages_stay_parked_and_block_their_keys() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("recovered-{}", unique());
    kafka.create_topic(&topic, 2, &[("max.message.bytes", "5000")]);
    let sql = fixture.sql();
    let insert = |key: &str, number: u64, bytes: usize| {
        let noise = noise(&mut Random::new(number), bytes);
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', '{key}', 'e', '{topic}', '{{\"n\": {number}, \"noise\": \"{noise}\"}}')"
        ));
    };
    let arrived = |key: &str| {
        let records = kafka.read(&[&topic]);
        let of_key = records.into_iter().filter(|record| record.key.as_deref() == Some(key.as_bytes()));
        let number = |record: ConsumedRecord| {
            let value: serde_json::Value =
                serde_json::from_slice(record.value.as_deref().unwrap_or_default()).expect("JSON");
            value["n"].as_u64().expect("a number")
        };
        of_key.map(number).collect::<Vec<_>>()
    };
    let parked = |relay: &Walpost| relay.try_status().and_then(|status| status["parked"]["messages"].as_u64());
    // An open transaction holds the horizon back, so that all of these rows count as possibly missing.
    let holder = fixture.sql();
    holder.execute("begin");
    holder.execute("select pg_current_xact_id()");
    let relay = fixture.walpost("run").spawn();
    insert("a", 1, 20_000);
    insert("a", 2, 10);
    insert("b", 3, 10);
    wait_for(seconds(40), "two parked messages", || parked(&relay) == Some(2));
    wait_for(seconds(40), "the row of the other key", || arrived("b") == [3]);
    relay.stop();
    holder.execute("rollback");
    sql.execute(&format!("select pg_drop_replication_slot('{}')", fixture.name));
    insert("a", 4, 10);
    insert("b", 5, 10);
    fixture.walpost("recover --yes").succeeds(seconds(60));
    assert_eq!(arrived("a"), [0; 0]);
    let relay = fixture.walpost("run").spawn();
    insert("a", 6, 10);
    insert("b", 7, 10);
    wait_for(seconds(40), "four parked messages", || parked(&relay) == Some(4));
    wait_for(seconds(40), "the row of the other key", || arrived("b").contains(&7));
    kafka.alter_topic(&topic, &[("max.message.bytes", "100000")]);
    fixture.walpost("parked retry --all").succeeds(seconds(20));
    wait_for(seconds(40), "nothing to be parked", || parked(&relay) == Some(0));
    relay.stop();
    assert_eq!(arrived("a"), [1, 2, 4, 6]);
    assert_eq!(arrived("b").last(), Some(&7));
}

/// Depending on `on_poison` and `on_route_error`, a row goes to the dead-letter topic, is skipped, or is parked because
/// its topic is missing.
#[test]
fn unsendable_rows_follow_on_poison_and_on_route_error() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let choices = [
        ("WALPOST_ON_POISON", "dead_letter", 3, [1, 0, 2]),
        ("WALPOST_ON_POISON", "skip", 1, [1, 2, 0]),
        ("WALPOST_ON_ROUTE_ERROR", "park", 0, [0, 0, 3]),
    ];
    for (setting, choice, arrives, [rows, skipped, set_aside]) in choices {
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        fixture.catch_up(seconds(40));
        let (kind, letters) = (format!("odd{}", unique()), format!("letters-{}", unique()));
        let topic = format!("outbox.event.{kind}");
        if arrives > 0 {
            kafka.create_topic(&topic, 2, &[("max.message.bytes", "5000")]);
            kafka.create_topic(&letters, 1, &[]);
        }
        drop_slot(&fixture);
        fixture.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers) values
             ('{kind}', 'a', 'good', '{{}}', '{{}}'), ('{kind}', 'b', 'bad', '{{}}', '[1]');
             insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
             select '{kind}', 'c', 'large', jsonb_agg(md5(random()::text)) from generate_series(1, 500)"
        ));
        let recover =
            fixture.walpost("recover --yes --json").env(setting, choice).env("WALPOST_TOPICS_CREATE", "never");
        let result = recover.env("WALPOST_DEAD_LETTER_TOPIC", &letters).succeeds(seconds(60)).json();
        let counts = ["rows", "skipped", "set_aside"].map(|field| result[field].as_u64());
        assert_eq!(counts, [rows, skipped, set_aside].map(Some), "{choice}: {result}");
        let there: Vec<ConsumedRecord> = match arrives {
            0 => Vec::new(),
            _ => kafka.read(&[&topic, &letters]),
        };
        assert_eq!(there.len(), arrives, "{choice}: {there:?}");
        let reasons: Vec<_> = there.iter().filter_map(|seen| seen.header("dead_letter.reason")).collect();
        assert_eq!(reasons.len(), arrives.saturating_sub(1), "{choice}: {reasons:?}");
        assert!(there.iter().all(|seen| seen.header("origin").as_deref() == Some("recover")), "{choice}: {there:?}");
        let parked = fixture.sql().number("select count(*) from walpost.parked_messages where state = 'parked'");
        assert_eq!(parked, if choice == "park" { 3 } else { 0 }, "{choice}");
        if choice == "park" {
            kafka.create_topic(&topic, 2, &[]);
            let relay = fixture.walpost("run").spawn();
            fixture.walpost("parked retry --all").succeeds(seconds(30));
            wait_for(seconds(40), "the two messages that can be sent now", || kafka.count(&[&topic]) == 2);
            relay.stop();
            for seen in kafka.read(&[&topic]) {
                let origins: Vec<_> = seen.headers.iter().filter(|(name, _)| name == "origin").collect();
                assert_eq!((origins.len(), seen.header("origin").as_deref()), (1, Some("parked")), "{seen:?}");
            }
        }
    }
}

/// The broker refuses the first row only after the second has proved unreadable, and more rows wait than the window
/// holds.
#[test]
fn rows_are_parked_in_reading_order_through_a_small_window() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("window-{}", unique());
    kafka.create_topic(&topic, 1, &[("max.message.bytes", "5000")]);
    fixture.catch_up(seconds(40));
    drop_slot(&fixture);
    let large = noise(&mut Random::new(1), 20_000);
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload, headers)
         select 'a', 'key', n::text, '{topic}', to_jsonb(case n when 1 then '{large}' else '' end),
                case n when 2 then '[1]' else '{{}}' end::jsonb
         from generate_series(1, 30) n"
    ));
    let result =
        fixture.walpost("recover --yes --json").env("WALPOST_WINDOW_MESSAGES", "4").succeeds(seconds(60)).json();
    assert_eq!(["rows", "waiting", "set_aside"].map(|field| result[field].as_u64()), [0, 28, 2].map(Some), "{result}");
    kafka.alter_topic(&topic, &[("max.message.bytes", "100000")]);
    fixture.sql().execute("update walpost.parked_messages set state = 'discard' where reason = 'bad_headers'");
    fixture.walpost("parked retry --all").succeeds(seconds(20));
    let relay = fixture.walpost("run").spawn();
    wait_for(seconds(40), "the queue to be published", || kafka.count(&[&topic]) == 29);
    relay.stop();
    let events: Vec<String> = kafka.read(&[&topic]).iter().filter_map(|record| record.header("eventType")).collect();
    assert_eq!(events, (1..=30).filter(|n| *n != 2).map(|n| n.to_string()).collect::<Vec<_>>());
}

/// Clean-up spares a parked row by its id.
#[test]
fn a_row_that_cannot_be_read_is_parked_once_and_under_its_id() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    outbox.insert([1]);
    for _ in 0..2 {
        drop_slot(&outbox.fixture);
        let recover = outbox.fixture.walpost("recover --all-rows --yes");
        recover.env("WALPOST_COLUMNS_PAYLOAD", "payload|base64").succeeds(seconds(60));
        let parked = outbox.sql.rows("select message_id from walpost.parked_messages");
        assert_eq!(parked, outbox.sql.rows("select message_id::text from outbox_messages"));
    }
}

#[test]
fn a_published_row_is_not_queued_behind_its_successor_and_a_discarded_one_stays_discarded() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    postgres.waive_audit("\"large ", "the message is discarded");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    let add = |payload| {
        outbox.sql.execute(&format!("insert into outbox_messages (aggregate_id, payload) values ('large', {payload})"));
    };
    add(1);
    outbox.add_too_large();
    add(2);
    outbox.catch_up();
    add(3);
    outbox.lose_slots();
    outbox.run("recover --all-rows --yes");
    outbox.run("parked discard --all --yes");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 1 2 3");

    assert_eq!(outbox.in_table("published_at is null"), "");
    outbox.lose_slots();
    outbox.run("recover --all-rows --yes");
    assert_eq!(outbox.published(), "1 1 2 3 1 2 3");
}

#[test]
fn a_recovery_supplies_the_receipt_that_a_crash_has_cost_a_parked_message() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = format!("message_id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS}");
    let outbox = ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages ({columns})"));
    outbox.run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add_too_large();
    outbox.wait_horizon();
    relay.stop();
    let receipts = "select count(*) from walpost.receipts where stage = 'parked'";
    assert_eq!(outbox.sql.value(receipts), "1");

    // A parked message commits before its receipt, so a crash can leave this state.
    outbox.sql.execute("delete from walpost.receipts");
    for _ in 0..2 {
        outbox.lose_slots();
        outbox.run("recover --all-rows --yes");
        assert_eq!(outbox.sql.value(receipts), "1");
    }
    assert_eq!(outbox.sql.value("select count(*) from walpost.parked_messages"), "1");
}

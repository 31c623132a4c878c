//! `walpost find` says `published` only for a record that it has read, and otherwise gives the reason.

use serde_json::Value;

use kit::*;

fn events(output: &CommandOutput) -> Vec<Value> {
    output.stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Returns the fate of each event, with its offset if it has one.
fn fates(outbox: &ShortPayloadOutbox, arguments: &str) -> String {
    let fate =
        |event: &Value| format!("{}@{}", event["fate"].as_str().expect("a fate"), event["offset"]).replace("@null", "");
    Vec::from_iter(events(&outbox.run(&format!("find --json {arguments}"))).iter().map(fate)).join(" ")
}

#[test]
fn each_event_has_its_fate_also_after_cleanup() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    outbox.add("before");
    outbox.set("AFTER_PUBLISH", "delete").set("ROUTE_ROW_FILTER", "aggregate_id <> 'hidden'").run("setup --accept-gap");
    outbox.add("one two");
    let message_id = outbox.sql.value("select message_id from outbox_messages where payload = 'two'");
    outbox.add_too_large();
    outbox
        .sql
        .execute("insert into outbox_messages (aggregate_id, payload) values ('large', 'behind'), ('hidden', 'x')");
    outbox.catch_up();
    outbox.add("unread");
    assert_eq!(outbox.in_table("aggregate_id = 'k'"), "before unread");
    assert_eq!(fates(&outbox, "--key k"), "before_slot published@0 published@1 pending");
    assert_eq!(fates(&outbox, "--key k --since 1h"), "published@0 published@1");
    assert_eq!(fates(&outbox, &format!("--message-id {message_id}")), "published@1");
    assert_eq!(fates(&outbox, "--key large"), "parked parked");
    assert_eq!(fates(&outbox, "--id 6"), "filtered");
    assert!(outbox.refuses("find --key nothing", 1).contains("only in the WAL; in that case, start `walpost run`"));
    outbox.refuses("find --message-id no-uuid", 1);
    assert!(outbox.refuses("find --id 2", 75).contains("use --key"));
    outbox.refuses("find --key k --since soon", 2);
}

#[test]
fn a_message_id_with_a_time_is_sought_near_that_time_and_then_everywhere() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let ring = std::fs::read_to_string(repository().join("sql/001_outbox_table_ring.sql")).unwrap();
    let outbox = ShortPayloadOutbox::with(&postgres, &ring);
    let insert = |columns: &str, rows: &str| {
        let into = format!("outbox_messages (aggregate_type, aggregate_id, event_type, payload{columns})");
        outbox.sql.execute(&format!("insert into {into} select 'a', 'k', 'e', to_jsonb(repeat('p', 900)){rows}"));
    };
    insert(", created_at", ", now() - interval '1 day' from generate_series(1, 16000)");
    outbox.run("setup --accept-gap");
    insert("", "");
    let recent = outbox.sql.value("select message_id from outbox_messages order by id desc limit 1");
    // This id is from the year 2020.
    let old = "01700000-0000-7000-8000-000000000000";
    insert(", message_id", &format!(", '{old}'"));
    outbox.sql.execute("vacuum analyze outbox_messages");
    outbox.catch_up();

    let before = outbox.pages_read();
    assert_eq!(fates(&outbox, &format!("--message-id {recent}")), "published@0");
    let pages = outbox.pages_read() - before;
    assert!(pages < 700, "{pages} of 2,000 pages were read");
    let both = format!("--message-id {old} --message-id {recent}");
    assert_eq!(fates(&outbox, &both), "published@0 published@1");
    assert_eq!(fates(&outbox, &format!("--message-id {old}")), "published@1");
    outbox.sql.execute("delete from outbox_messages where id > 16000");
    assert_eq!(fates(&outbox, &both), "published@0 published@1");
}

#[test]
fn the_id_and_the_event_type_of_a_record_find_its_event_or_the_right_option() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = "message_id uuid not null default gen_random_uuid(), aggregate_type text, event_type text";
    let outbox = ShortPayloadOutbox::new(&postgres, columns);
    outbox.run("setup");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, event_type, payload) values ('order', 'Placed', 1), ('order', 'Paid', 2)",
    );
    outbox.catch_up();
    let id = outbox.records()[1].header("id").expect("an id");
    for wrong in [&*format!("--id {id}"), "--message-id 2", "--type Paid"] {
        let said = outbox.walpost(&format!("find {wrong}")).output(seconds(60)).stderr;
        let advised = said.split('`').find(|part| part.starts_with("--")).expect(&said);
        assert_eq!(fates(&outbox, advised), "published@1", "{wrong}");
    }
    assert!(outbox.refuses("replay --type Paid --dry-run", 1).contains("no row for --type \"Paid\""));
    outbox.sql.execute("delete from outbox_messages");
    assert_eq!(fates(&outbox, "--key k --event-type Paid"), "published@1");
}

#[test]
fn compaction_is_named_if_it_has_removed_the_first_records_of_the_period() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let compaction = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0")];
    Kafka::shared().alter_topic(&outbox.name, &compaction);
    outbox.run("setup");
    // Each run begins a segment, and the last segment is never compacted.
    for payload in ["1", "2", "3"] {
        outbox.add(payload);
        outbox.catch_up();
    }
    wait_for(seconds(60), "compaction", || outbox.published() == "2 3");
    let found = outbox.walpost("find --id 1").output(seconds(60));
    assert!(found.stdout.contains("may be compacted"), "{found:?}");
}

#[test]
fn retention_and_the_limit_are_named_and_a_recurring_id_is_not_mistaken() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1 2 3");
    outbox.catch_up();
    Kafka::shared().add_partitions(&outbox.name, 7);
    assert_eq!(fates(&outbox, "--id 3"), "published@2");
    outbox.sql.execute(
        "delete from outbox_messages where id = 2; insert into outbox_messages (id, payload) values (2, 'new')",
    );
    assert_eq!(fates(&outbox, "--id 2"), "unknown");
    outbox.sql.execute("delete from outbox_messages");
    assert_eq!(fates(&outbox, "--key k"), "published@0 published@1 published@2");

    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1 2 3");
    outbox.catch_up();
    assert!(outbox.run("find --id 3 --max-records 1").stdout.contains("the limit of 1 records"));
    Kafka::shared().delete_records(&outbox.name, 0, 1);
    assert_eq!(fates(&outbox, "--key k"), "unknown published@1 published@2");
    assert!(outbox.run("find --id 1").stdout.contains("retention"));
}

#[test]
fn the_rows_of_many_keys_are_found_in_one_pass() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox
        .sql
        .execute("insert into outbox_messages (aggregate_id, payload) select n, n from generate_series(1, 1000) n");
    outbox.catch_up();
    for ids in ["601..800", "701..900", "801..1000"] {
        assert_eq!(
            fates(&outbox, &format!("--id {ids} --max-records 1000")).matches("published").count(),
            200,
            "{ids}"
        );
    }
}

#[test]
fn a_slow_scan_is_announced_and_text_never_controls_the_terminal_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox
        .sql
        .execute("insert into outbox_messages (aggregate_id) select n from generate_series(1, 100000) n; analyze");
    outbox.run("setup");
    let key = "\u{1b}[2J\u{9b}\u{7f}\r\u{202e}";
    outbox.sql.execute(&format!("insert into outbox_messages (aggregate_id, payload) values ('{key}', 'x')"));
    for arguments in ["find --id 100001", "find --id 100001 --json"] {
        let output = outbox.run(arguments);
        assert!(output.stdout.chars().all(|it| it.is_ascii_graphic() || " \n".contains(it)), "{output:?}");
        assert!(!output.stderr.contains("no index"), "{output:?}");
    }
    let output = outbox.walpost("find --json --key").arg(key).succeeds(seconds(60));
    assert_eq!(events(&output)[0]["key"], key);
    let slow = outbox.walpost("find --key 7 --where").arg("(select true from pg_sleep(2.1))").succeeds(seconds(60));
    assert!(slow.stderr.contains("no index"), "{slow:?}");
}

#[test]
fn only_a_rows_own_record_counts_and_only_a_complete_search_denies_it() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "event_type text default 'Paid'");
    outbox.run("setup");
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    outbox.add("1 2 3 4 5");
    outbox.wait_published("1 2 3 4 5");
    outbox.sql.execute(
        "update outbox_messages set event_type = 'Cancelled' where id = 2;
         update outbox_messages set created_at = now() + interval '2 hours' where id = 3;
         update outbox_messages set aggregate_id = 'other', created_at = now() where id = 4;
         update outbox_messages set aggregate_id = 'other' where id = 5",
    );
    outbox.wait_horizon();
    relay.stop();
    assert_eq!(fates(&outbox, "--id 1..5"), "published@0 unknown published@2 missing unknown");

    let topic = format!("{}.v2", outbox.name);
    outbox.set("TOPIC", &topic).catch_up();
    assert_eq!(fates(&outbox, "--id 1"), "published@0");
    outbox.sql.execute("delete from outbox_messages");
    assert_eq!(fates(&outbox, "--id 1"), "published@0");
    assert!(outbox.refuses("find --key k --until 1h", 75).contains("published after the period"));
}

#[test]
fn a_topic_is_not_read_again_for_each_of_many_keys() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    outbox
        .sql
        .execute("insert into outbox_messages (aggregate_id, payload) select n, n from generate_series(1, 100) n");
    relay.wait_published(100, seconds(60));
    outbox.sql.execute("update outbox_messages set aggregate_id = 'other' || id, created_at = now()");
    outbox.wait_horizon();
    relay.stop();
    assert_eq!(fates(&outbox, "--id 1..100 --max-records 500"), ["missing"; 100].join(" "));
}

#[test]
fn the_record_of_another_outbox_is_not_published() {
    let postgres = Postgres::start_major(MAJOR);
    let [mut own, mut other] = [(); 2].map(|()| ShortPayloadOutbox::new(&postgres, ""));
    let template = format!("{}.{{payload}}", own.name);
    for (outbox, payload) in [(&mut own, "orders"), (&mut other, "customers")] {
        outbox.set("TOPIC", &template).run("setup");
        outbox.add(payload);
        outbox.catch_up();
    }
    let epoch = other.sql.value("select epoch from walpost.checkpoint");
    own.sql.execute(&format!("delete from outbox_messages; update walpost.checkpoint set epoch = {epoch}"));
    assert_eq!(fates(&own, "--key k"), "published@0 unknown@0");
}

#[test]
fn a_cleared_mark_is_named_with_the_way_to_send_the_row_again() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("1 2");
    outbox.wait_in_table("published_at is not null", "1 2");
    relay.stop();
    outbox.sql.execute("update outbox_messages set published_at = null where id = 2");
    // A sweep of a marking relay could find the row.
    let relay = outbox.walpost("run").env("WALPOST_AFTER_PUBLISH", "keep").spawn();
    outbox.wait_horizon();
    relay.stop();
    let found = events(&outbox.run("find --key k --json"));
    assert_eq!((&found[0]["fate"], &found[0]["remedy"]), (&Value::from("published"), &Value::Null));
    let remedy = found[1]["remedy"].as_str().expect("a remedy");
    outbox.run(&format!("{} --yes", remedy.split('`').nth(1).unwrap().trim_start_matches("walpost ")));
    assert_eq!(outbox.published(), "1 2 2");
}

#[test]
fn an_earlier_record_with_the_same_id_is_shown_and_payloads_stay_text() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("wrong\u{1b}[2J second");
    outbox.catch_up();
    outbox.sql.execute(
        "update outbox_messages set payload = 'right' where id = 1; update outbox_messages set aggregate_id = 'other' where id = 2",
    );
    outbox.run("replay --all --yes --allow-stale-keys");
    for (id, earlier, own) in [(1, 0, 2), (2, 1, 3)] {
        let found = outbox.run(&format!("find --json --message-id {id}")).json();
        let offsets = [&found["other_records"][0]["offset"], &found["offset"], &found["duplicates"]];
        assert_eq!(offsets, [earlier, own, 1], "{found}");
    }
    let shown = outbox.run("find --id 1 --payload").stdout;
    assert!(shown.contains("\n  payload: right\n") && shown.contains("\n    payload: wrong\\u001b[2J\n"), "{shown}");
    assert_eq!(outbox.run("find --id 1 --payload --json").json()["other_records"][0]["payload"], "wrong\u{1b}[2J");
    assert!(!outbox.run("find --id 1").stdout.contains("payload"));
}

#[test]
fn a_group_needs_only_describe_and_the_remedy_grants_it() {
    let (kafka, postgres) = (Kafka::shared_with_scram(), Postgres::start_major(MAJOR));
    let (user, fixture) = (kafka.add_user(), OutboxFixture::new(&postgres, kafka, TablePreset::Walpost));
    let topic = format!("outbox.event.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    kafka.grant(&user, "Read", &topic);
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{}', 1, 'E', '1')",
        fixture.name
    ));
    let relay = fixture.walpost("run").spawn();
    fixture.sql().wait_horizon();
    relay.stop();
    let find = fixture.walpost(&format!("find --id 1 --group {}", fixture.name)).kafka_user(&user);
    let denied = wait_some(seconds(60), "the refusal", || Some(find.output(seconds(60))).filter(|it| it.code != 75));
    assert!(denied.code == 77 && denied.stdout.contains("published"), "{denied:?}");
    let (_, grant) = denied.stderr.split_once(" --add").expect("a command");
    kafka.acl(&format!("--add{}", grant.split('`').next().unwrap()));
    wait_for(seconds(60), "the ACL to apply", || find.output(seconds(60)).stdout.contains("no member is active"));
}

//! `find`, `replay` and `prune` select rows in the same way.

use kit::*;

/// Returns how many rows each of the three commands selects.
fn counts(outbox: &ShortPayloadOutbox, options: &str) -> [u64; 3] {
    let found = outbox.walpost(&format!("find --json {options}")).output(seconds(60)).stdout;
    let replay = outbox.run(&format!("replay --to other --dry-run --json {options}")).json();
    let prune = outbox.walpost(&format!("prune --dry-run --json {options}")).env("WALPOST_PRUNE_OLDER_THAN", "1h");
    let prune = prune.succeeds(seconds(60)).json();
    let rows = found.lines().filter(|line| !line.contains("\"table\":null")).count();
    [rows as u64, replay["would_publish"].as_u64().unwrap(), prune["would_delete"].as_u64().unwrap()]
}

fn publish(outbox: &ShortPayloadOutbox) {
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
}

#[test]
fn the_three_commands_have_the_same_options_slow() {
    let postgres = Postgres::start_major(MAJOR);
    // With a row filter, the evidence consists of receipts instead of the horizon.
    for filter in [None, Some("aggregate_id <> 'none'")] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "aggregate_type text");
        if let Some(filter) = filter {
            outbox.set("ROUTE_ROW_FILTER", filter);
        }
        outbox.run("setup");
        outbox.sql.execute(
            "insert into outbox_messages (aggregate_type, aggregate_id, payload, created_at) \
             select n % 2, n % 3, n, now() - n * interval '1 day' from generate_series(1, 6) n",
        );
        publish(&outbox);
        for (options, rows) in [
            ("--key 0 --key 1", 4),
            ("--message-id 2 --message-id 5", 2),
            ("--id 2..5 --type 1", 2),
            ("--since 100h --until 30h", 3),
            ("--older-than 100h --id 6", 1),
        ] {
            assert_eq!(counts(&outbox, options), [rows; 3], "{options}");
        }
        outbox.set("PRUNE_OLDER_THAN", "1h");
        for command in ["find", "replay --to other --dry-run", "prune --dry-run"] {
            let said = outbox.refuses(&format!("{command} --message-id 2 --message-id 77 --message-id x"), 1);
            assert!(said.contains(r#"for --message-id "77", --message-id "x";"#), "{said}");
            outbox.refuses(&format!("{command} --until 03.02.2026"), 2);
            let output = outbox.walpost(&format!("{command} --until 2026-02-03T10:00+02:00")).output(seconds(60));
            assert!((output.stdout + &output.stderr).contains("before 2026-02-03T08:00:00Z"), "{command}");
        }
        outbox.run("prune --key 1 --yes");
        assert_eq!(outbox.in_table("true"), "2 3 5 6");
        outbox.run("prune --yes");
        assert_eq!(outbox.in_table("true"), "");
    }
}

#[test]
fn a_time_without_a_zone_is_neither_overlooked_nor_pruned_early() {
    let postgres = Postgres::start_major(MAJOR);
    for zone in ["America/Sao_Paulo", "Asia/Tokyo"] {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.sql.execute(&format!(
            "alter table outbox_messages alter created_at type timestamp; alter database {} set timezone = '{zone}'",
            outbox.name
        ));
        outbox.run("setup");
        outbox.sql.execute(&format!(
            "insert into outbox_messages (payload, created_at) \
             values ('old', default), ('local', now() at time zone '{zone}'), ('utc', now() at time zone 'UTC')"
        ));
        publish(&outbox);
        assert_eq!(counts(&outbox, "--since 1h --until 0s")[..2], [2, 2]);
        assert!(outbox.run("prune --older-than 2h --yes").stderr.contains(zone));
        assert_eq!(outbox.in_table("true"), "local utc");
    }
}

#[test]
fn a_zone_with_the_name_of_an_abbreviation_has_summer_time() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("alter table outbox_messages alter created_at type timestamp");
    outbox.run("setup");
    outbox.sql.execute("insert into outbox_messages (payload, created_at) values ('noon', '2026-07-01 12:30')");
    for (zone, hour) in [("CET", 10), ("EET", 9), ("UTC+3", 15)] {
        outbox.sql.execute(&format!("alter database {} set timezone = '{zone}'", outbox.name));
        let period = format!("--since 2026-07-01T{hour:02}:00Z --until 2026-07-01T{hour:02}:59Z");
        let replay = outbox.run(&format!("replay --dry-run --json {period}"));
        assert_eq!(replay.json()["would_publish"], 1, "{zone}");
        assert!(replay.stderr.contains(&format!("in UTC or in {zone}")), "{replay:?}");
    }
}

#[test]
fn a_creation_time_that_is_a_number_is_named_with_a_remedy_that_works() {
    let postgres = Postgres::start_major(MAJOR);
    let table = "create table outbox_messages (id bigserial primary key, aggregate_id text default 'k', payload text, \
                 created_at bigint default 0)";
    let mut outbox = ShortPayloadOutbox::with(&postgres, table);
    outbox.run("setup");
    assert!(outbox.refuses("replay --since 1h --dry-run", 78).contains("has the type bigint"));
    let said = outbox.refuses("prune --older-than 1h --dry-run", 78);
    outbox.sql.execute(said.split('`').nth(1).expect("a statement"));
    outbox.set("COLUMNS_CREATED_AT", "walpost_created_at").run("setup");
    outbox.add("a");
    outbox.catch_up();
    outbox.run("replay --since 1h --yes");
    assert_eq!(outbox.published(), "a a");
}

#[test]
fn all_tables_are_processed_even_if_one_of_them_fails() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    outbox.sql.execute("create table billing (like outbox_messages including all)");
    outbox.configure("[tables.\"public.billing\"]\n").run("setup");
    outbox.add("a b");
    outbox.sql.execute("insert into billing (payload) values ('c')");
    publish(&outbox);
    let oid = outbox.sql.value("select 'outbox_messages'::regclass::oid");
    outbox.run(&format!("replay --all --after {oid}/1 --yes"));
    assert_eq!(outbox.published(), "a b c b c");
    assert!(outbox.run("prune --older-than 1d --dry-run").stderr.contains("with `--in-table public.billing`"));

    outbox.sql.execute(&unfollowed_rename("outbox_messages", "payload", "old_format"));
    assert!(outbox.run("find --id 3").stdout.contains("published"));
    assert!(outbox.refuses("replay --all --yes", 78).contains("outbox_messages was left out"));
    assert_eq!(outbox.published(), "a b c b c c");
    outbox.set("PRUNE_OLDER_THAN", "1d").refuses("prune --yes", 78);
    assert_eq!(outbox.sql.number("select count(*) from billing"), 0);
}

#[test]
fn pruning_a_key_names_the_age_that_applies() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("PRUNE_OLDER_THAN", "90d").run("setup");
    let _relay = outbox.walpost("run").spawn();
    outbox.add("a");
    outbox.wait_published("a");
    outbox.wait_horizon();
    let said = outbox.run("prune --key k --yes").stdout;
    assert!(said.contains("0 rows of") && said.contains("the last 90 d 0 h; --older-than 0s"), "{said}");
    outbox.run("prune --key k --yes --older-than 0s");
    assert_eq!(outbox.in_table("true"), "");
}

#[test]
fn no_index_is_proposed_for_a_replay_of_every_row() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("a");
    // This makes the table count as large.
    outbox.sql.execute(&format!("alter database {} set seq_page_cost = 10000", outbox.name));
    assert!(outbox.run("replay --key k --dry-run").stderr.contains("CREATE INDEX"));
    assert!(!outbox.run("replay --all --dry-run").stderr.contains("CREATE INDEX"));
}

#[test]
fn pruning_deletes_nothing_that_a_later_replay_would_not_know_about() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("a");
    outbox.wait_published("a");
    outbox.wait_horizon();
    relay.stop();
    let (role, url) = outbox.role(&postgres);
    outbox.walpost(&format!("setup --grants {role}")).env("WALPOST_PRUNE_OLDER_THAN", "7d").succeeds(seconds(60));
    let prune = outbox.walpost("prune --older-than 0s --yes").env("WALPOST_DATABASE_URL", &url);

    outbox.sql.execute(&format!("revoke insert on walpost.definitions from {role}"));
    let refused = prune.output(seconds(60));
    assert_eq!((refused.code, outbox.in_table("true").as_str()), (77, "a"), "{refused:?}");
    outbox.sql.execute(&format!("grant insert on walpost.definitions to {role}"));
    prune.succeeds(seconds(60));
    assert_eq!(outbox.in_table("true"), "");
}

#[test]
fn find_and_replay_select_by_event_type_topic_and_condition() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "event_type text, region text");
    let template = format!("{}.{{region}}", outbox.name);
    outbox.set("TOPIC", &template).run("setup");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_id, event_type, region, payload) \
         select n, 'type' || n % 2, n % 3, n from generate_series(1, 6) n",
    );
    outbox.catch_up();
    let topic = format!("{}.1", outbox.name);
    let with =
        |command: &str, condition: &str| outbox.walpost(command).arg("--where").arg(condition).output(seconds(60));
    for (options, condition, ids) in [
        ("--event-type type0", "true -- a comment", "2 4 6"),
        (&*format!("--topic {topic}"), "true", "1 4"),
        ("--event-type type1", "payload = '1' or id > 3", "1 5"),
    ] {
        let id = |row: &serde_json::Value| row["id"].as_str().expect("an id").to_owned();
        let found = with(&format!("find --json {options}"), condition).stdout;
        let mut found = Vec::from_iter(found.lines().map(|line| id(&serde_json::from_str(line).unwrap())));
        found.sort();
        let preview = with(&format!("replay --dry-run --json {options}"), condition).json();
        let replayed = Vec::from_iter(preview["first_rows"].as_array().unwrap().iter().map(id));
        assert_eq!([found.join(" "), replayed.join(" ")], [ids; 2], "{options}");
    }
    let preview = outbox.run(&format!("replay --dry-run --topic {topic}"));
    let shown =
        format!("  2 rows to the topic {topic}\nthe replay begins with:\n  row 1, event type \"type1\", key \"1\"\n");
    assert!(
        preview.stdout.contains(&shown) && preview.stderr.contains("discard the ids that they know"),
        "{preview:?}"
    );
    assert!(outbox.run(&format!("replay --yes --topic {topic}")).stderr.contains("discard the ids that they know"));
    assert_eq!(Kafka::shared().count(&[&topic]), 4);
    assert!(outbox.refuses("replay --dry-run --event-type other", 1).contains("no row for --event-type \"other\""));
    for command in ["--topic other replay --all --yes", "prune --older-than 0s --yes --topic other"] {
        assert!(outbox.refuses(command, 2).contains("would set route.topic"));
    }

    for command in ["find --id 1", "find --id 1 --summary", "replay --id 1 --yes"] {
        for invalid in ["true) or (true", "true); delete from outbox_messages; select (true", "no_column = 1"] {
            assert_eq!(with(command, invalid).code, 2, "{command}: {invalid}");
        }
        let writing = with(command, "nextval('outbox_messages_id_seq') > 0");
        assert!(writing.code != 0 && writing.stderr.contains("read-only transaction"), "{writing:?}");
    }
    assert_eq!(outbox.sql.number("select last_value from outbox_messages_id_seq"), 6);
}

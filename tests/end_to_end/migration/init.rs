//! `init` writes files with which `take-over` and `run` continue another relay's work.

use std::fs;

use kit::*;

use super::verdict::poll;

const TAKE_OVER: &str = "take-over -c walpost.toml";

#[test]
fn a_polling_relay_is_replaced_by_a_role_that_owns_nothing_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(
        &postgres,
        "attempts int default 0, available_at timestamp default now(), published_at timestamp, message_id uuid default gen_random_uuid()",
    );
    outbox.sql.execute("create role relay login replication; grant select on outbox_messages to relay");
    outbox.add("1 2");
    poll(&outbox, "select current_database(), aggregate_id, payload, message_id from outbox_messages", &["uuid"]);
    outbox.sql.execute("update outbox_messages set published_at = now()");
    outbox.sql.execute("insert into outbox_messages (id, payload, attempts) values (77, 'failed', 3)");
    let directory = new_dir("init");
    let url = postgres.url_as("relay", &outbox.name).replace("relay@", "relay:hunter2@");
    let command =
        |arguments: &str| outbox.walpost(arguments).env("WALPOST_DATABASE_URL", &url).in_directory(&directory);
    let fails = |arguments: &str, code: i32| {
        let output = command(arguments).output(seconds(60));
        assert_eq!(output.code, code, "{output:?}");
        output.stdout + &output.stderr
    };
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();

    assert!(fails("init", 2).contains("--set columns.time_zone="));
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
    let typed = command("init").typing("Mars\nUTC\n", seconds(60));
    assert!(typed.code == 0 && typed.stdout.contains("2 of 2 records"), "{typed:?}");
    let settings = read("walpost.toml");
    assert!(settings.contains("id = \"uuid\"") && !settings.contains("hunter2"), "{settings}");
    fails("init --set columns.time_zone=Europe/Berlin", 78);
    assert_eq!(read("walpost.toml"), settings);
    assert_eq!(outbox.sql.number("select count(*) from pg_namespace where nspname = 'walpost'"), 0);

    outbox.sql.execute(&read("walpost.sql"));
    assert!(fails(TAKE_OVER, 2).contains("id 77"));
    assert!(fails(&format!("{TAKE_OVER} --yes --topic other"), 1).contains("0 of 2 records"));
    let too_early = command(TAKE_OVER).arg("--yes").spawn();
    wait_for(seconds(60), "the refusal", || {
        outbox.sql.execute("update outbox_messages set published_at = now() where id = 1");
        too_early.log().contains("still being marked")
    });
    assert_eq!(too_early.wait_exit(seconds(30)), 75);
    assert_eq!(outbox.sql.number("select count(*) from pg_replication_slots"), 0);

    let done = command(TAKE_OVER).typing("yes\n", seconds(60));
    assert_eq!(done.code, 0, "{done:?}");
    outbox.add("3");
    command("run --until-caught-up -c walpost.toml").succeeds(seconds(60));
    command(TAKE_OVER).arg("--yes").succeeds(seconds(60));
    assert_eq!(outbox.published(), "1 2 failed 3");
    assert!(command("init").succeeds(seconds(60)).stdout.contains("already serves"));
}

#[test]
fn a_relay_with_a_cursor_keeps_the_earlier_rows_and_unlimited_wal_is_pointed_out() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "note text");
    outbox.add("1 2");
    poll(&outbox, "select current_database(), aggregate_id, payload from outbox_messages order by id", &[]);
    let directory = new_dir("init");
    let run = |arguments: &str| outbox.walpost(arguments).in_directory(&directory).succeeds(seconds(60)).stdout;
    let said = run("init --old-relay cursor");
    for expected in ["2 of 2 records", "max_slot_wal_keep_size = -1", "`walpost setup --accept-gap -c walpost.toml`"] {
        assert!(said.contains(expected), "{said}");
    }
    outbox.sql.execute(&fs::read_to_string(directory.join("walpost.sql")).unwrap());
    run("setup --accept-gap -c walpost.toml");
    outbox.add("3");
    run("run --until-caught-up -c walpost.toml");
    assert_eq!(outbox.published(), "1 2 3");
}

#[test]
fn find_recognizes_the_records_of_a_polling_relay_that_writes_no_message_id() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.add("1 1 2 3");
    let sent = "select current_database(), aggregate_id, payload from outbox_messages where payload <> '3' order by id";
    poll(&outbox, sent, &[]);
    outbox.sql.execute("update outbox_messages set published_at = now()");
    outbox.add("4");
    outbox.run("setup");
    outbox.run("take-over --yes");
    let summary = outbox.walpost("find --key k --summary --json").succeeds(seconds(60)).json();
    let counts = ["events", "published", "before_slot", "duplicates"].map(|name| summary["total"][name].as_u64());
    assert_eq!(counts, [5, 4, 1, 0].map(Some), "the marked row 3 has no record: {summary}");
    let fate = |id: &str| outbox.walpost("find --json --id").arg(id).succeeds(seconds(60)).json()["fate"].clone();
    assert_eq!([fate("3"), fate("4")], ["published", "before_slot"]);
}

#[test]
fn cloudevents_are_recognized_and_a_key_without_an_order_is_pointed_out() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(
        &postgres,
        "create table events_outbox (id uuid primary key default gen_random_uuid(), aggregate_id text, event_type text,
             source text, payload jsonb, inserted_at timestamp default now(), published_at timestamp default null);
         insert into events_outbox (aggregate_id, event_type, source, payload, published_at)
         select 'k', 'Placed', '/shop/' || n, to_jsonb(n), now() from generate_series(1, 3) n",
    );
    let select = r#"select current_database(), id, payload, '1.0', id, event_type, source,
                           to_char(inserted_at, 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"') from events_outbox"#;
    poll(&outbox, select, &["ce_specversion", "ce_id", "ce_type", "ce_source", "ce_time"]);
    let directory = new_dir("init");
    let said = outbox.walpost("init").in_directory(&directory).succeeds(seconds(60)).stdout;
    assert!(said.contains("3 of 3 records") && said.contains("gives up the order"), "{said}");
    let settings = fs::read_to_string(directory.join("walpost.toml")).unwrap();
    assert!(settings.contains("profile = \"cloudevents\"") && !settings.contains("created_at"), "{settings}");
}

#[test]
fn the_slot_of_a_connector_leads_to_its_configuration() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(
        &postgres,
        "create table outboxevent (id uuid primary key, aggregatetype text, aggregateid text, type text, payload jsonb);
         create publication dbz_publication for table outboxevent",
    );
    outbox.sql.execute("select pg_create_logical_replication_slot('orders', 'pgoutput')");
    let directory = new_dir("init");
    let command = |arguments: &str| outbox.walpost(arguments).in_directory(&directory).output(seconds(60));
    let asked = command("init");
    assert!(asked.code == 2 && asked.stderr.contains("--connector"), "{asked:?}");
    let connector = serde_json::json!({"name": "orders", "config": {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": "127.0.0.1", "database.port": "1", "database.user": "dbz", "database.password": "hunter2",
        "database.dbname": "shop", "topic.prefix": "shop", "plugin.name": "pgoutput", "slot.name": "orders",
        "table.include.list": "public.outboxevent",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "transforms": "outbox", "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
    }});
    fs::write(directory.join("connector.json"), connector.to_string()).unwrap();
    let written = command("init --connector connector.json");
    assert!(written.stdout.contains("`walpost take-over orders -c walpost.toml`"), "{written:?}");
    assert!(!fs::read_to_string(directory.join("walpost.toml")).unwrap().contains("hunter2"));
    outbox.sql.execute(&fs::read_to_string(directory.join("walpost.sql")).unwrap());
    let unnamed = command(TAKE_OVER);
    assert!(unnamed.code == 78 && unnamed.stderr.contains("--polling"), "{unnamed:?}");
}

//! While a polling relay runs, `doctor` says what walpost would do differently, and which settings remove that.

use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use kit::*;

/// Does the work of a polling relay. `select` returns each row's topic, key and value, and then the headers.
pub(super) fn poll(outbox: &ShortPayloadOutbox, select: &str, header_names: &[&str]) {
    let producer: BaseProducer = Kafka::shared().client_config().create().expect("a producer");
    for row in outbox.sql.rows(select) {
        let text = |index: usize| row[index].as_deref().expect("a value");
        let headers = header_names.iter().enumerate().fold(OwnedHeaders::new(), |headers, (index, key)| {
            headers.insert(Header { key, value: Some(text(index + 3)) })
        });
        let mut record = BaseRecord::to(text(0)).payload(text(2)).headers(headers);
        record.key = row[1].as_deref();
        producer.send(record).map_err(|(error, _)| error).expect("room for a record");
    }
    producer.flush(seconds(60)).expect("acknowledgements");
}

/// Creates an outbox whose key no other test uses, because `doctor` searches all topics of the shared broker.
fn outbox_with_unique_key(postgres: &Postgres, columns: &str) -> ShortPayloadOutbox {
    let outbox = ShortPayloadOutbox::new(postgres, columns);
    outbox.sql.execute("alter table outbox_messages alter aggregate_id set default current_database()");
    outbox
}

pub(super) fn verdict(command: &WalpostCommand) -> (String, String, String) {
    let report = command.output(seconds(90)).json();
    let check = report["checks"].as_array().and_then(|all| all.iter().find(|check| check["name"] == "switch"));
    let text = |field: &str| check.and_then(|check| check[field].as_str()).expect("a verdict").to_owned();
    (text("outcome"), text("saw"), text("remedy"))
}

#[test]
fn the_proposed_settings_reproduce_the_records_of_the_polling_relay() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let kinds = ["Order", "Invoice"].map(|kind| format!("{kind}{}", unique()));
    let outbox = ShortPayloadOutbox::with(
        &postgres,
        &format!(
            r"create table outbox_messages (id bigserial primary key, message_id uuid default gen_random_uuid(),
                  aggregate_type text, aggregate_id text, customer text, tenant text, payload jsonb, processed_at timestamptz);
              insert into outbox_messages (aggregate_type, aggregate_id, customer, tenant, payload, processed_at)
              select 'App\Models\' || (array['{}', '{}'])[n % 2 + 1], n, 'c' || n, 't' || n % 3, jsonb_build_object('n', n), now()
              from generate_series(1, 40) n",
            kinds[0], kinds[1]
        ),
    );
    kinds.iter().for_each(|kind| kafka.create_topic(&format!("shop.{kind}.v1"), 6, &[]));
    let select = r"select 'shop.' || split_part(aggregate_type, '\', 3) || '.v1', customer, replace(payload::text, ' ', ''),
                          message_id, id, tenant, 'shop' from outbox_messages";
    poll(&outbox, select, &["uuid", "id", "tenant", "source"]);
    let doctor = walpost("doctor --json").postgres(&postgres, &outbox.name).kafka(kafka).slot(&outbox.name);
    assert!(doctor.output(seconds(90)).check("table.rows").remedy.contains("{aggregate_type|last}"));

    let (outcome, saw, remedy) = verdict(&doctor);
    assert!(outcome == "warn" && saw.contains("(40 records compared)"), "{saw}");
    let (_, settings) = remedy.split_once('\n').expect("settings");
    let expected = [
        "after_publish = \"mark\"",
        "topic = \"shop.{aggregate_type|last}.v1\"",
        "partitioner = \"crc32\"",
        "aggregate_id = \"customer\"",
        "published_at = \"processed_at\"",
        "id = \"uuid\"",
        "tenant = \"tenant\"",
        "source = \"shop\"",
    ];
    assert!(expected.iter().all(|line| settings.contains(line)), "{settings}");
    let file = new_dir("settings").join("walpost.toml");
    std::fs::write(&file, settings).expect("a file");
    let (outcome, saw, _) = verdict(&doctor.env_path("WALPOST_CONFIG", &file));
    assert!(outcome == "ok" && saw.contains("(40 records compared)"), "{saw}");
}

#[test]
fn doctor_and_the_dry_run_count_the_rows_that_the_polling_relay_holds_back() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = "published_at timestamptz, attempts int default 0, available_at timestamptz default now()";
    let mut outbox = ShortPayloadOutbox::new(&postgres, columns);
    outbox.set("AFTER_PUBLISH", "mark").add("sent");
    poll(&outbox, "select current_database(), aggregate_id, payload, id from outbox_messages", &["id"]);
    outbox.sql.execute(
        "update outbox_messages set published_at = now();
         insert into outbox_messages (payload, attempts, available_at) values
             ('backs off', 2, now() + '5 min'), ('given up', 10, now())",
    );
    let doctor = outbox.walpost("doctor --json");
    let before_setup = doctor.output(seconds(60));
    assert_eq!(before_setup.check("table.schedule").outcome, "ok");
    assert!(!before_setup.stdout.contains("ERROR") && !before_setup.stdout.contains("\"after_publish\""));

    outbox.sql.execute(
        "insert into outbox_messages (aggregate_id, payload, available_at) values
             ('k', 'tomorrow', now() + '1 day'), (null, 'keyless', now())",
    );
    assert_eq!(doctor.output(seconds(60)).check("table.schedule").outcome, "ok");
    let (_, saw, _) = verdict(&doctor);
    for kind in ["failed to send 1 row", "has postponed 1 row", "1 of 5 recent rows"] {
        assert!(saw.contains(kind), "{kind} in {saw}");
    }
    outbox.run("setup");
    let dry_run = outbox.run("backfill --where-unpublished --dry-run");
    assert!(
        dry_run.stderr.contains("failed to send 1 row") && dry_run.stderr.contains("has postponed 1 row"),
        "{dry_run:?}"
    );
    assert!(dry_run.stderr.contains("according to attempts"), "{dry_run:?}");
    assert!(dry_run.stdout.contains("2 rows not due yet") && dry_run.stdout.contains("1 row cannot be sent"));
}

#[test]
fn equal_json_is_the_same_event_and_a_scheduled_row_is_no_difference() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "available_at timestamptz default now()");
    outbox.run("setup");
    let compare = |insert: &str, record: Option<&str>| {
        let tail = outbox.walpost("tail --compare --records").spawn();
        tail.wait_log("listening", seconds(60));
        outbox.sql.execute(insert);
        let inserted = outbox.sql.value("select pg_current_wal_lsn()");
        if let Some(record) = record {
            poll(&outbox, &format!("select current_database(), {record}"), &["id"]);
        }
        let is_behind = format!(
            "select exists (select from pg_replication_slots where temporary and confirmed_flush_lsn < '{inserted}')"
        );
        wait_for(seconds(60), "tail to have the row", || !outbox.sql.is_true(&is_behind));
        tail.sigterm();
        (tail.wait_exit(seconds(60)), tail.stdout())
    };
    let (code, report) = compare(
        r#"insert into outbox_messages (payload) values ('{"a": 1, "b": 2}')"#,
        Some(r#"'k', '{"b":2,"a":1}', 1"#),
    );
    assert!(code == 0 && report.contains("1 with equivalent JSON"), "{report}");
    assert_eq!(outbox.run("find --id 1 --json").json()["fate"], "published");
    let (code, report) = compare(
        "insert into outbox_messages (payload, available_at) values ('x', now() + '1 day'), ('z', now())",
        Some("'k', 'z', 3"),
    );
    assert!(code == 0 && report.contains("1 message compared"), "{report}");
    // A key that only walpost writes is no difference.
    let (code, report) = compare("insert into outbox_messages (payload) values ('y')", Some("null, 'y', 4"));
    assert!(code == 0 && report.contains("Only walpost writes a key for 1 message"), "{report}");
}

#[test]
fn a_value_that_only_one_side_quotes_gets_a_setting_that_reproduces_it() {
    let postgres = Postgres::start_major(MAJOR);
    for (stored, sent, setting) in [
        ("to_jsonb(event)::text", "payload::jsonb #>> '{}'", "payload#>>'{}'"),
        ("event", "to_jsonb(payload)::text", "value = \"json\""),
    ] {
        let mut outbox = outbox_with_unique_key(&postgres, "published_at timestamptz");
        let insert = |published_at: &str| {
            format!(
                r#"insert into outbox_messages (payload, published_at)
                   select {stored}, {published_at} from (values ('{{"guest":"Zoë"}}')) as given (event)"#
            )
        };
        outbox.sql.execute(&insert("now()"));
        poll(&outbox, &format!("select current_database(), aggregate_id, {sent} from outbox_messages"), &[]);
        let (_, _, remedy) = verdict(&outbox.walpost("doctor --json"));
        let (_, settings) = remedy.split_once('\n').expect("settings");
        assert!(settings.contains(setting), "{settings}");

        outbox.configure(settings).run("setup");
        outbox.sql.execute(&insert("null"));
        outbox.run("backfill --where-unpublished --yes");
        let records = outbox.records();
        assert_eq!(records.len(), 2);
        assert_eq!(records[0].value, records[1].value);
    }
}

#[test]
fn a_payload_that_the_polling_relay_wraps_is_shown_beside_the_record() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = outbox_with_unique_key(&postgres, "published_at timestamptz default now()");
    outbox.add("4117");
    poll(&outbox, "select current_database(), aggregate_id, '[' || payload || ']' from outbox_messages", &[]);
    let (_, saw, _) = verdict(&outbox.walpost("doctor --json"));
    assert!(saw.contains(r#"the value "4117", and the old relay has written "[4117]""#), "{saw}");
}

//! With the settings that `walpost config import` prints, a row becomes the record that Debezium writes for it, however
//! walpost comes to publish the row.

use std::fs;

use super::connect::{ConnectWorker, STRINGS, connector};
use kit::*;

const JSON: &str = "org.apache.kafka.connect.json.JsonConverter";
const ROUTER: &str = "transforms.outbox";

const TYPED_COLUMNS: &str = "
    create type mood as enum ('calm', 'loud');
    create domain code as varchar(10);
    alter table outbox_messages alter aggregateid drop not null, alter id set default gen_random_uuid(),
        add serial bigserial, add flag boolean default true, add small smallint, add whole int default -1, add single real,
        add double float8, add price numeric(12, 2) default 1.5, add tiny numeric(12, 9), add free numeric, add day date,
        add micros timestamp default now(), add millis timestamp(3) not null default '2024-02-29 12:00', add zoned timestamptz,
        add rough timestamptz(0), add mood mood default 'calm', add code code, add padded char(4), add extra jsonb default '{}',
        add bytes bytea, add topic text default 'unused', add headers jsonb default '{\"unused\": 1}', add part int";
/// The columns that every converter can write.
const COLUMNS: &str =
    "serial flag small whole single double price tiny day micros millis zoned rough mood code padded extra";

const TYPED_ROWS: &str = r#"
    insert into outbox_messages (aggregatetype, aggregateid, type, payload, flag, small, whole, single, double, price, tiny, free, day,
        micros, millis, zoned, rough, mood, code, padded, extra, bytes, part) values
    ('typed', 'clé "1" 😀', 'A', '{}', false, -5, 2147483647, 1.5, 15000000000, -1234.50, 0.000000012, 1234567890.123, '2024-02-29',
        '2024-02-29 12:34:56.123456', '2024-02-29 12:34:56.12', '2024-02-29 12:34:56.12+02', '2024-02-29 12:34:00+00', 'loud', 'c',
        'ab', '{"a": [1]}', '\x00fbff', 1),
    ('typed', 'second', 'B', '{}', true, 0, 0, 1e-5, 0.001, 1.28, 0, -128, '1969-12-31', '1969-12-31 23:59:59.999999',
        '2030-01-01', '2024-02-29 12:00:00+00', '1999-01-01 00:00:01+00', 'calm', '', '', 'null', '', 0),
    ('typed', '', 'C', null, null, null, null, 'NaN', '-Infinity', null, null, null, null, null, default, 'infinity', null, null,
        null, null, null, null, 2)"#;

/// Payloads that Debezium can expand, or leaves as strings.
const PAYLOADS: [&str; 14] = [
    r#"{"text": "Żółć 😀 \u001f\n\t\"q\" \\ / \u007f", "none": null, "empty": [], "object": {}, "yes": true}"#,
    r#"{"a": 1, "b": 3000000000, "c": 49.90, "d": 1.5e10, "e": 0.00012, "f": 12345678.9, "g": -0.0, "h": 100.0, "i": -7}"#,
    r#"{"nested": {"list": [{"id": 1, "tags": ["a", null]}, {"id": 2, "tags": ["b"]}], "none": null}}"#,
    r#"{"unequal": [{"a": 1}, {"a": 2, "b": "x"}, {"a": 3, "b": null}]}"#,
    r#"{"matrix": [[1, 2], [], [3]], "deep": [[{"a": {"b": 1}}]]}"#,
    r#"{"objects": [null, {"a": 1}]}"#,
    r#"{"mixed": [1, 2.5]}"#,
    r#"{"mixed": ["a", 1]}"#,
    r#"{"nulls": [null]}"#,
    r#"{"b":1,"a":2,"b":3}"#,
    r#" {"blank": "before"}"#,
    r#""text""#,
    "null",
    "{}",
];

fn placement(kind: &str, more: &str) -> String {
    let entries: Vec<String> =
        COLUMNS.split(' ').chain(more.split_whitespace()).map(|it| format!("{it}:{kind}")).collect();
    entries.join(",")
}

/// Returns the payload type and the connector's options for each case.
fn cases() -> Vec<(&'static str, String)> {
    let placed = |entries: String| format!("{ROUTER}.table.fields.additional.placement={entries}\n");
    let (headers, envelope) = (placement("header", "free bytes"), placement("envelope", "free bytes"));
    let expand = format!("{ROUTER}.table.expand.json.payload=true\n");
    let json =
        |part: &str, schemas: bool| format!("{part}.converter={JSON}\n{part}.converter.schemas.enable={schemas}\n");
    vec![
        ("jsonb", json("key", true) + &json("value", true) + &expand + &placed(format!("{headers},id:header"))),
        (
            "text",
            json("key", false)
                + &json("value", false)
                + &json("header", false)
                + &expand
                + &placed(format!("{envelope},{headers},part:partition"))
                + &format!("{ROUTER}.table.json.payload.null.behavior=optional_bytes\ntime.precision.mode=isostring\n")
                + "decimal.handling.mode=string\nbinary.handling.mode=hex\n",
        ),
        (
            "json",
            json("key", true)
                + &json("value", true)
                + &json("header", true)
                + &placed(format!("{envelope},mood:header:how"))
                + &format!("{ROUTER}.table.field.event.key=id\n{ROUTER}.table.field.event.timestamp=millis\n")
                + &format!("{ROUTER}.route.tombstone.on.empty.payload=true\n"),
        ),
        (
            "text",
            expand.clone()
                + &placed(placement("header", ""))
                + &format!("header.converter={STRINGS}\n")
                + &format!("{ROUTER}.table.field.event.key=serial\ntime.precision.mode=nanoseconds\n"),
        ),
        (
            "jsonb",
            json("key", true)
                + &json("value", false)
                + &placed(format!("{envelope},{headers}"))
                + &format!("{ROUTER}.table.field.event.key=serial\ntime.precision.mode=connect\n")
                + "decimal.handling.mode=double\nbinary.handling.mode=base64-url-safe\n",
        ),
    ]
}

/// Formats a record without the headers that only one of the relays writes.
fn comparable(record: &ConsumedRecord, has_timestamp: bool) -> String {
    let text = |value: &Option<Vec<u8>>| {
        value.as_ref().map_or("NULL".into(), |value| format!("'{}'", String::from_utf8_lossy(value)))
    };
    let headers = record
        .headers
        .iter()
        .filter(|(name, _)| !["token", "origin"].contains(&&**name) && !name.starts_with("__debezium."));
    let mut headers: Vec<String> = headers.map(|(name, value)| format!("\n{name}={}", text(value))).collect();
    headers.sort();
    let timestamp = has_timestamp.then_some(record.timestamp);
    format!(
        "{} {timestamp:?}\nkey={}\nvalue={}{}",
        record.partition,
        text(&record.key),
        text(&record.value),
        headers.concat()
    )
}

#[test]
fn imported_settings_give_the_records_of_debezium_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let slot = |fixture: &OutboxFixture| format!("{}_debezium", fixture.name);
    let prepare = |(payload, options): (&str, String)| {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Debezium);
        fixture.sql().execute(&format!("{TYPED_COLUMNS}, alter payload type {payload} using null"));
        kafka.create_topic(
            &format!("{}.typed", fixture.name),
            3,
            &[("retention.ms", "-1"), ("message.timestamp.after.max.ms", "9223372036854775807")],
        );
        let options = format!("{options}{ROUTER}.route.topic.replacement={}.${{routedByValue}}", fixture.name);
        (connector(&postgres, &fixture, &slot(&fixture), &options), fixture)
    };
    let (connectors, fixtures): (Vec<String>, Vec<OutboxFixture>) = cases().into_iter().map(prepare).unzip();
    let connect = ConnectWorker::start(kafka, &connectors);
    let mut differences = Vec::new();
    for (number, fixture) in fixtures.iter().enumerate() {
        let path = |name: &str| connect.dir.join(name).to_str().expect("UTF-8").to_owned();
        let import = walpost("config import")
            .arg(path(&format!("{number}.properties")))
            .arg("--worker")
            .arg(path("worker.properties"));
        let settings = import.succeeds(seconds(30)).stdout;
        assert!(!settings.contains("unused"), "the password was copied:\n{settings}");
        fs::write(path("walpost.toml"), &settings).expect("a settings file");
        let run = |arguments: &str| {
            fixture.walpost(arguments).env("WALPOST_CONFIG", path("walpost.toml")).succeeds(seconds(60))
        };
        run("setup");
        connect.wait_reads(&postgres, &slot(fixture));
        let sql = fixture.sql();
        sql.execute(TYPED_ROWS);
        for (row, payload) in PAYLOADS.iter().enumerate() {
            let values = format!("('typed', 'key-{row}', 'E', $p${payload}$p$, 0)");
            sql.execute(&format!(
                "insert into outbox_messages (aggregatetype, aggregateid, type, payload, part) values {values}"
            ));
        }
        let (topic, rows) = (format!("{}.typed", fixture.name), 3 + PAYLOADS.len());
        wait_count(seconds(60), "Debezium's records", rows as u64, || kafka.count(&[&topic]));
        // The topic check reads Debezium's records before walpost publishes, and finds no problem.
        let log = run("run --until-caught-up").stderr;
        assert!(!log.contains("existing"), "{log}");
        let has_timestamp = settings.contains("timestamp = ");
        let (ours, theirs): (Vec<_>, Vec<_>) =
            kafka.read(&[&topic]).into_iter().partition(|record| record.header("token").is_some());
        assert_eq!((ours.len(), theirs.len()), (rows, rows), "case {number}\n{settings}\n{log}");
        for (ours, theirs) in ours.iter().zip(&theirs) {
            let [ours, theirs] = [ours, theirs].map(|record| comparable(record, has_timestamp));
            let lines = ours.lines().zip(theirs.lines()).filter(|(ours, theirs)| ours != theirs);
            differences
                .extend(lines.map(|(ours, theirs)| format!("case {number}\nwalpost:  {ours}\nDebezium: {theirs}\n")));
            assert_eq!(ours.lines().count(), theirs.lines().count(), "{ours}\n{theirs}");
        }
    }
    assert!(differences.is_empty(), "{}", differences.concat());
}

const CONVERTING: &str = r#"
after_publish = "mark"
[headers]
columns = { at = "created_at" }
[connect]
key = "json_with_schema"
value = "json"
headers = "json"
expand_json = true
envelope = ["number=id"]
timestamp = "created_at"
"#;

/// The key's schema stays as it was at the first start, although the column becomes NOT NULL.
#[test]
fn streamed_retried_recovered_and_replayed_rows_give_the_same_record() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    kafka.alter_topic(&outbox.name, &[("max.message.bytes", "2000"), ("retention.ms", "-1")]);
    outbox.configure(CONVERTING).run("setup");
    let insert = |payload: &str, at: &str| {
        outbox.sql.execute(&format!("insert into outbox_messages (payload, created_at) select {payload}, '{at}'"));
    };
    insert(r#"'{"n": 1.50, "none": null}'"#, "2024-02-29 12:00:00.5+00");
    insert(
        "(select json_build_object('large', string_agg(md5(n::text), '')) from generate_series(1, 500) n)",
        "2024-03-01 00:00+00",
    );
    insert(r#"'{"n": 3}'"#, "2024-03-02 00:00+00");
    outbox.catch_up();
    assert_eq!(outbox.sql.value("select string_agg(message_id, ' ' order by id) from walpost.parked_messages"), "2 3");
    assert_eq!(outbox.sql.number("select count(*) from outbox_messages where published_at is not null and id > 1"), 0);

    kafka.alter_topic(&outbox.name, &[("max.message.bytes", "100000"), ("retention.ms", "-1")]);
    outbox.sql.execute("alter table outbox_messages alter aggregate_id set not null");
    outbox.run("parked retry --all");
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(60), "the retries", || outbox.sql.number("select count(*) from walpost.parked_messages") == 0);
    relay.stop();
    outbox.run("replay --all --yes");
    outbox.lose_slots();
    outbox.run("recover --all-rows --yes");
    let records: Vec<String> = outbox.records().iter().map(|record| comparable(record, true)).collect();
    let first = "0 Some(1709208000500)\n\
                 key='{\"schema\":{\"type\":\"string\",\"optional\":true,\"default\":\"k\"},\"payload\":\"k\"}'\n\
                 value='{\"payload\":{\"n\":1.5},\"number\":1}'\nat='\"2024-02-29T12:00:00.500000Z\"'\nid='1'";
    assert_eq!(records[0], first);
    assert_eq!(records, [&records[..3]; 3].concat());
}

/// A retry cannot change a timestamp that comes from the row, so the row must not block its topic.
#[test]
fn a_row_whose_timestamp_is_refused_is_parked_and_holds_its_key() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    kafka.alter_topic(&outbox.name, &[("message.timestamp.after.max.ms", "3600000"), ("retention.ms", "-1")]);
    outbox.set("CONNECT_KEY", "json").set("CONNECT_TIMESTAMP", "created_at").run("setup");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_id, payload, created_at) values ('a', 'first', now()), ('b', 'future', '2999-01-01'),
         ('c', 'infinite', 'infinity'), ('b', 'behind', now()), ('c', 'behind', now()), ('a', 'last', now())",
    );
    outbox.catch_up();
    assert_eq!(outbox.published(), "first last");
    let parked = "select string_agg(convert_from(key, 'UTF8'), ' ' order by message_id) from walpost.parked_messages";
    assert_eq!(outbox.sql.value(parked), r#""b" "c" "b" "c""#);
    let refused = outbox.set("CONNECT_KEY", "json_with_schema").refuses("run --until-caught-up", 78);
    assert!(refused.contains("set connect.key back to json"), "{refused}");
}

#[test]
fn a_row_that_is_parked_without_a_record_gets_the_schema_of_a_streamed_one() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.configure("[connect]\nvalue = \"json_with_schema\"\nenvelope = [\"created_at\"]").run("setup");
    outbox.sql.execute("insert into outbox_messages (payload) values (null)");
    outbox.catch_up();
    outbox.set("ON_NULL_PAYLOAD", "convert").run("parked retry --all");
    outbox
        .sql
        .execute("insert into outbox_messages (payload, created_at) select payload, created_at from outbox_messages");
    let relay = outbox.walpost("run").spawn();
    relay.wait_published(2, seconds(60));
    let [retried, streamed] = &outbox.records()[..] else { panic!("two records") };
    assert_eq!(retried.value, streamed.value);
    assert!(comparable(retried, false).contains("public.outbox_messages."), "{}", comparable(retried, false));
}

#[test]
fn a_pattern_of_tables_is_resolved_in_the_database_and_new_topics_get_their_configuration() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Debezium);
    let sql = fixture.sql();
    sql.execute("create table outbox_more (like outbox_messages including all); create table outbox_notes (note text)");
    let options = format!(
        "table.include.list=public\\\\.outbox_.*\n{ROUTER}.route.topic.replacement=${{env:STAGE}}.$1\n\
         topic.creation.default.partitions=2\ntopic.creation.default.replication.factor=-1\n\
         topic.creation.default.max.message.bytes=1000"
    );
    let [file, settings] =
        ["connector", "walpost.toml"].map(|name| new_dir("import").join(name).to_str().expect("UTF-8").to_owned());
    fs::write(&file, connector(&postgres, &fixture, "debezium", &options)).expect("a connector's file");
    let offline = walpost("config import").arg(&file).output(seconds(30));
    assert!(offline.code == 78 && offline.stdout.is_empty() && offline.stderr.contains("--table"), "{offline:?}");
    fs::write(&settings, fixture.walpost("config import").arg(&file).succeeds(seconds(30)).stdout)
        .expect("a settings file");
    let walpost = |arguments: &str| fixture.walpost(arguments).env("WALPOST_CONFIG", &settings);
    assert!(walpost("setup").output(seconds(30)).stderr.contains("the variable STAGE"));
    walpost("setup").env("STAGE", &fixture.name).succeeds(seconds(30));
    sql.execute(
        "insert into outbox_messages (aggregatetype, aggregateid, type, payload) values ('order', 'a', 'E', '1');
         insert into outbox_more (aggregatetype, aggregateid, type, payload)
         select 'order', n, 'E', (select jsonb_agg(md5(m::text)) from generate_series(1, n) m) from unnest(array[1, 500]) n",
    );
    walpost("run --until-caught-up").env("STAGE", &fixture.name).succeeds(seconds(60));
    let topic = format!("{}.order", fixture.name);
    assert_eq!((kafka.partition_count(&topic), kafka.count(&[&topic])), (2, 2));
    assert_eq!(sql.value("select reason from walpost.parked_messages"), "too_large");
}

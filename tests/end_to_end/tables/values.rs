//! Payloads, keys and headers arrive unchanged, whatever their type, encoding or size is.

use kit::*;

/// Creates and sets up an outbox whose payload column has the given type.
fn of_type<'a>(postgres: &Postgres, kafka: &'a Kafka, payload: &str) -> NumberedOutbox<'a> {
    let outbox = NumberedOutbox::without_setup(postgres, kafka);
    outbox
        .sql
        .execute(&format!("alter table outbox_messages alter payload type {payload} using payload::text::{payload}"));
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    outbox
}

/// Publishes rows with these payloads (SQL), and returns the values that arrived.
fn published(outbox: &NumberedOutbox, kafka: &Kafka, payloads: &[&str]) -> Vec<Option<Vec<u8>>> {
    for payload in payloads {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', 'k', 'e', '{}', {payload})",
            outbox.topic
        ));
    }
    outbox.fixture.catch_up(seconds(60));
    kafka.read(&[&outbox.topic]).into_iter().map(|record| record.value).collect()
}

fn bytes(texts: &[&str]) -> Vec<Option<Vec<u8>>> {
    texts.iter().map(|text| Some(text.as_bytes().to_vec())).collect()
}

/// Payloads are not parsed, so values that a language's numbers, strings or maps cannot represent arrive unchanged.
#[test]
fn a_payload_arrives_as_the_bytes_that_postgres_has_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let texts = [
        r#"{"a":"\u0000"}"#,
        r#"{"half":"\ud800"}"#,
        r#"[9007199254740993,1234567890123456789,1e400,0.1000,1E-20,-0,0.1234567890123456789012345678901234567890]"#,
        "{\"b\" :1,\t\"a\":null, \"b\": 2, \"c\": {\"d\": [null, {}]}}",
        "null",
        r#""""#,
        "{}",
        "\"e\u{301}\u{1F600}\u{7f}\"",
    ];
    let quoted: Vec<String> = texts.iter().map(|text| format!("'{text}'")).collect();
    let quoted: Vec<&str> = quoted.iter().map(String::as_str).collect();
    for payload in ["json", "text"] {
        let outbox = of_type(&postgres, kafka, payload);
        assert_eq!(published(&outbox, kafka, &quoted), bytes(&texts), "{payload}");
    }
    let empty = of_type(&postgres, kafka, "text");
    assert_eq!(published(&empty, kafka, &["''", "'{}'"]), bytes(&["", "{}"]));
    // `jsonb` normalizes its input, and the normalized text arrives.
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let seen = published(&outbox, kafka, &[quoted[2], quoted[3], quoted[4], quoted[5], quoted[6]]);
    let stored = outbox.sql.rows("select payload::text from outbox_messages order by id");
    let stored: Vec<Option<Vec<u8>>> = stored.into_iter().map(|row| row[0].clone().map(String::into_bytes)).collect();
    assert_eq!(seen, stored);
    assert!(seen[0].as_ref().is_some_and(|value| value.len() > 400), "1e400 in full");
    // A row with a NULL payload is parked unless tombstones are enabled.
    assert_eq!(published(&outbox, kafka, &["null"]), seen);
    let parked = outbox.fixture.walpost("parked list --json").succeeds(seconds(20));
    assert_eq!(parked.json()["messages"][0]["reason"], "null_payload");
}

#[test]
fn bytea_arrives_unchanged_whatever_bytea_output_is() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.sql.execute("alter table outbox_messages drop payload, add payload bytea");
    outbox.sql.execute("alter role postgres set bytea_output = 'escape'");
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    let all: Vec<u8> = (0..=255).collect();
    let hex: String = all.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(published(&outbox, kafka, &[&format!("'\\x{hex}'"), "''"]), [Some(all), Some(Vec::new())]);
}

#[test]
fn nan_and_infinity_become_headers_as_postgres_prints_them() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.sql.execute("alter table outbox_messages add amount numeric, add rate float8");
    let file = new_dir("config").join("walpost.toml");
    std::fs::write(&file, "[headers]\ncolumns = { amount = \"amount\", rate = \"rate\" }\n").expect("a file");
    let walpost =
        |arguments: &str| outbox.fixture.walpost(arguments).env("WALPOST_CONFIG", file.to_str().expect("a path"));
    walpost("setup").succeeds(seconds(30));
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload, amount, rate)
         select 'a', 'k', 'e', '{}', '{{}}', a::numeric, r::float8 from
         (values ('NaN', '-Infinity'), ('Infinity', 'NaN'), (repeat('7', 600) || '.' || repeat('3', 300), '0.1'), (null, '-0')) v (a, r)",
        outbox.topic
    ));
    walpost("run --until-caught-up").succeeds(seconds(60));
    let seen = kafka.read(&[&outbox.topic]);
    let header = |name: &str| Vec::from_iter(seen.iter().map(|record| record.header(name)));
    let long = format!("{}.{}", "7".repeat(600), "3".repeat(300));
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(header("amount"), [some("NaN"), some("Infinity"), some(&long), None]);
    assert_eq!(header("rate"), [some("-Infinity"), some("NaN"), some("0.1"), some("-0")]);
}

/// The server converts text from a LATIN1 database, and passes the bytes of an SQL_ASCII database unchanged. Non-ASCII
/// names work.
#[test]
fn databases_that_are_not_utf_8_lose_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let other = |encoding: &str| {
        let name = format!("other{}", unique());
        let admin = postgres.sql("postgres");
        admin.execute(&format!("create database {name} encoding '{encoding}' template template0 locale 'C'"));
        let sql = postgres.sql(&name);
        TablePreset::Walpost.create(&sql, "outbox_messages");
        sql.execute("alter table outbox_messages alter payload type text");
        let fixture = OutboxFixture {
            url: postgres.url(&name),
            brokers: kafka.bootstrap(),
            name: name.clone(),
            table: TablePreset::Walpost,
        };
        fixture.walpost("setup").succeeds(seconds(30));
        kafka.create_topic(&name, 1, &[]);
        (fixture, sql, name)
    };
    let (fixture, sql, topic) = other("LATIN1");
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
         values ('a', 'clé', 'e', '{topic}', 'é')"
    ));
    fixture.catch_up(seconds(60));
    let seen = kafka.read(&[&topic]);
    assert_eq!((seen[0].key.as_deref(), seen[0].value.as_deref()), (Some("clé".as_bytes()), Some("é".as_bytes())));

    let (fixture, sql, topic) = other("SQL_ASCII");
    let insert = |payload: &str| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', 'k', 'e', '{topic}', {payload})"
        ));
    };
    insert("'fine'");
    fixture.catch_up(seconds(60));
    insert("chr(255) || 'x'");
    // Invalid UTF-8 is passed unchanged. If it occurs in a name that must be text, the whole row is parked.
    sql.execute("insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a' || chr(255), 'k2', 'e', 'ü' || chr(254))");
    let relay = fixture.walpost("run").spawn();
    insert("'after'");
    relay.wait_status(seconds(40), "a parked message", |status| {
        status["parked"]["messages"].as_u64().filter(|n| *n == 1)
    });
    wait_for(seconds(40), "the rows that were written afterwards", || kafka.count(&[&topic]) == 3);
    let values: Vec<_> = kafka.read(&[&topic]).into_iter().filter_map(|record| record.value).collect();
    assert_eq!(values, [&b"fine"[..], b"\xffx", b"after"]);
    relay.stop();
    // With another topic setting, the parked row is published with its bytes unchanged.
    let elsewhere = format!("elsewhere-{}", unique());
    kafka.create_topic(&elsewhere, 1, &[]);
    fixture.walpost("parked retry --all").succeeds(seconds(30));
    let relay = fixture.walpost("run").arg("--topic").arg(&elsewhere).spawn();
    wait_for(seconds(40), "the parked row", || kafka.count(&[&elsewhere]) == 1);
    assert_eq!(kafka.read(&[&elsewhere])[0].value.as_deref(), Some(&b"\xc3\xbc\xfe"[..]));
    relay.stop();
    let encoding = fixture.walpost("doctor --json").output(seconds(60)).check("server.encoding");
    assert!(encoding.saw.contains("SQL_ASCII"), "{encoding:?}");

    let named = NumberedOutbox::without_setup(&postgres, kafka);
    named.sql.execute("alter table outbox_messages rename aggregate_id to ключ");
    let walpost = |arguments: &str| named.fixture.walpost(arguments).env("WALPOST_COLUMNS_AGGREGATE_ID", "ключ");
    walpost("setup").succeeds(seconds(30));
    named.sql.execute(&named.row("e\u{301}\u{1F600}", [1]).replace("aggregate_id", "ключ"));
    walpost("run --until-caught-up").succeeds(seconds(60));
    assert_eq!(kafka.read(&[&named.topic])[0].key.as_deref(), Some("e\u{301}\u{1F600}".as_bytes()));
}

/// Kafka's size limits apply to the key, the value and the headers after compression. Only the broker rejects a record,
/// and log lines do not include a long key in full.
#[test]
fn long_keys_and_compressible_values_pass_up_to_the_brokers_limit() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = of_type(&postgres, kafka, "text");
    let random = noise(&mut Random::new(7), 1_100_000);
    kafka.alter_topic(&outbox.topic, &[("max.message.bytes", "300000")]);
    let key = |bytes: usize| random[..bytes].to_owned();
    let insert = |key: &str, payload: &str| {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
             values ('a', '{key}', 'e', '{}', {payload})",
            outbox.topic
        ));
    };
    insert(&key(10_000), "'1'");
    insert("line\nbreak\\u0000", "'2'");
    insert(&key(1_100_000), "'3'");
    insert("k", "repeat('x', 2000000)");
    let relay = outbox.fixture.walpost("run -X compression.type=lz4").spawn();
    wait_for(seconds(60), "three records and one parked message", || {
        kafka.count(&[&outbox.topic]) == 3
            && relay.try_status().is_some_and(|status| status["parked"]["messages"].as_u64() == Some(1))
    });
    let seen = kafka.read(&[&outbox.topic]);
    assert_eq!(seen[0].key.as_deref(), Some(key(10_000).as_bytes()));
    assert_eq!(seen[1].key.as_deref(), Some(&b"line\nbreak\\u0000"[..]));
    assert_eq!(seen[2].value.as_ref().map(Vec::len), Some(2_000_000));
    assert!(relay.log().lines().all(|line| line.len() < 5_000), "a log line holds a key");
    assert!(!relay.get("/metrics").expect("metrics").1.contains(&random[..50]));
    relay.stop();
}

/// A row's own timestamp can have any value. Records carry the time at which they are sent, so the broker neither
/// rejects them nor expires them early.
#[test]
fn a_records_timestamp_is_the_time_at_which_it_is_sent() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let limits = [("message.timestamp.before.max.ms", "3600000"), ("message.timestamp.after.max.ms", "3600000")];
    kafka.alter_topic(&outbox.topic, &limits);
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload, created_at)
         select 'a', 'k', 'e', '{}', '{{}}', t::timestamptz
         from unnest(array['1999-01-01', '2099-01-01', 'infinity', '-infinity', '4000-01-01 BC']) t",
        outbox.topic
    ));
    let now =
        || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock").as_millis() as i64;
    let before = now();
    outbox
        .fixture
        .walpost("run --until-caught-up")
        .env("WALPOST_HEADERS_CREATED_AT", "createdAt")
        .succeeds(seconds(60));
    let seen = kafka.read(&[&outbox.topic]);
    assert_eq!(seen.len(), 5);
    assert!(seen.iter().all(|record| (before..=now()).contains(&record.timestamp)), "{seen:?}");
    assert_eq!(seen[2].header("createdAt").as_deref(), Some("infinity"));
}

/// Columns are added, dropped, retyped and renamed while rows are in flight. A rename is followed even in the middle of a
/// transaction.
#[test]
fn columns_may_change_while_rows_are_in_flight() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for (column, other) in [("payload", "paylod"), ("aggregate_id", "agregate_id")] {
        let outbox = NumberedOutbox::without_setup(&postgres, kafka);
        outbox.sql.execute("create type colour as enum ('red'); create domain short as text check (length(value) < 9)");
        outbox.sql.execute("create type pair as (a int, b text); create publication walpost for table outbox_messages with (publish = 'insert')");
        outbox.fixture.walpost("setup").succeeds(seconds(30));
        let run = || outbox.fixture.walpost("run");
        let (relay, first) = (run().spawn(), outbox.row("k", [1]));
        relay.wait_streaming();
        let row = |number| outbox.row("k", [number]);
        outbox.sql.execute(&format!(
            "begin; {first}
             alter table outbox_messages add colour colour default 'red', add short short default 'x', add pair pair default (1, 'b'), add n int;
             {} select pg_logical_emit_message(true, 'somebody', 'else');
             alter table outbox_messages drop n, drop created_at; {}
             alter table outbox_messages alter payload type json using payload::json; {} commit",
            row(2), row(3), row(4)
        ));
        outbox.wait_arrived(&[1, 2, 3, 4]);
        // This simulates rows that a subscription to another server wrote. Replication origins are global to the
        // server.
        let origin = &outbox.fixture.name;
        outbox.sql.value(&format!("select pg_replication_origin_create('{origin}')"));
        outbox.sql.value(&format!("select pg_replication_origin_session_setup('{origin}')"));
        outbox.insert([5]);
        outbox.sql.value("select pg_replication_origin_session_reset()");
        outbox.wait_arrived(&[1, 2, 3, 4, 5]);

        outbox.sql.execute(&format!("begin; {} alter table outbox_messages rename {column} to {other};", row(6)));
        outbox.sql.execute(
            &row(7)
                .replace(&format!("{column},"), &format!("{other},"))
                .replace(&format!("{column})"), &format!("{other})")),
        );
        outbox.sql.execute("commit");
        outbox.wait_contains([6, 7]);
        relay.stop();
        let mut arrived = outbox.arrived();
        arrived.dedup();
        assert_eq!(arrived, [1, 2, 3, 4, 5, 6, 7]);
        assert!(kafka.read(&[&outbox.topic]).iter().all(|record| record.key.as_deref() == Some(b"k")));
    }
}

#[test]
fn doctor_warns_only_about_a_payload_that_would_get_the_registry_prefix_twice() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "encoded bytea, schema_id int default 300");
    outbox.set("COLUMNS_PAYLOAD", "encoded").set("COLUMNS_SCHEMA_ID", "schema_id");
    let warns_after = |payload: &str| {
        outbox.sql.execute(&format!(r"insert into outbox_messages (encoded) values ('\x{payload}')"));
        outbox.walpost("doctor --json").output(seconds(60)).stdout.contains("table.schema_prefix")
    };
    assert!(!warns_after("0000000000ce49"));
    assert!(warns_after("000000012cce49"));
}

//! walpost replaces Debezium's outbox event router: the same rows become the same records, and each takes over from the
//! other while the application writes.

use super::connect::{BYTES, ConnectWorker, STRINGS, connector};
use kit::*;

/// The aggregate type, aggregate id, event type and payload of a row in Debezium's outbox table.
type DebeziumRow<'a> = (&'a str, Option<&'a str>, Option<&'a str>, Option<&'a str>);

const ROWS: [DebeziumRow<'_>; 16] = [
    ("order", Some("plain"), Some("Placed"), Some(r#"{"id": 1}"#)),
    ("order", Some("nested"), Some("Placed"), Some(r#"{"b": {"y": [1, {"z": null}]}, "a":   "s", "aa": 1.50}"#)),
    ("order", Some("twice"), Some("Placed"), Some(r#"{"b":1,"a":2,"b":3}"#)),
    ("order", Some("unicode"), Some("Placed"), Some(r#"{"name": "Żółć 😀 \u00e9 \"q\" \\ /"}"#)),
    ("order", Some("numbers"), Some("Placed"), Some(r#"{"n": 12345678901234567890.10, "e": 1e30, "m": -0.0}"#)),
    ("order", Some("array"), Some("Placed"), Some(r#"[1, "2", null]"#)),
    ("order", Some("text"), Some("Placed"), Some(r#""text""#)),
    ("order", Some("json null"), Some("Placed"), Some("null")),
    ("order", Some("empty object"), Some("Placed"), Some("{}")),
    ("order", Some("plain"), Some("Deleted"), None),
    ("order", Some("clé ü/☃"), Some("Plaçé"), Some(r#"{"id": 2}"#)),
    ("order", Some("type empty"), Some(""), Some(r#"{"id": 3}"#)),
    ("order", Some("type null"), None, Some(r#"{"id": 4}"#)),
    ("Order-v1.x_Y", Some("a"), Some("Placed"), Some(r#"{"id": 5}"#)),
    // Each of these rows has its own topic, because their partitions differ.
    ("key-empty", Some(""), Some("Placed"), Some(r#"{"id": 6}"#)),
    ("key-null", None, Some("Placed"), Some(r#"{"id": 7}"#)),
];

/// Each entry holds the payload's column type, the conversion from text to that type, a sample payload for that type,
/// and Debezium's converter.
const PAYLOADS: [(&str, &str, &str, &str); 4] = [
    ("jsonb", "$4::text::jsonb", "{}", STRINGS),
    ("json", "$4::text::json", " {\n \"a\" : 1 } ", STRINGS),
    ("text", "$4::text", "", STRINGS),
    ("bytea", "decode($4::text, 'escape')", "\\000\\377\\200", BYTES),
];

#[test]
fn the_same_row_through_debezium_and_walpost_is_the_same_record_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let walpost = |fixture: &OutboxFixture, arguments: &str| {
        let command = fixture.walpost(arguments).env("WALPOST_HEADERS_COLUMNS", "attempt=attempt,tenant=tenant");
        command.env("WALPOST_ON_NULL_PAYLOAD", "tombstone").env("WALPOST_ON_NULL_KEY", "allow")
    };
    let fixtures = PAYLOADS.map(|(payload, ..)| {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Debezium);
        fixture.sql().execute(&format!(
            "alter table outbox_messages alter payload type {payload} using null, alter aggregateid drop not null, \
             alter type drop not null, add attempt int, add tenant text"
        ));
        walpost(&fixture, "setup").succeeds(seconds(30));
        fixture
    });
    let slot = |fixture: &OutboxFixture| format!("{}_debezium", fixture.name);
    let connectors: Vec<String> = (fixtures.iter().zip(PAYLOADS))
        .map(|(fixture, (.., converter))| {
            let placement = "type:header:eventType,attempt:header,tenant:header";
            let more = format!(
                "transforms.outbox.table.fields.additional.placement={placement}\nkey.converter={STRINGS}\n\
                 value.converter={converter}"
            );
            connector(&postgres, fixture, &slot(fixture), &more)
        })
        .collect();
    let connect = ConnectWorker::start(kafka, &connectors);
    fixtures.iter().for_each(|fixture| connect.wait_reads(&postgres, &slot(fixture)));

    for (fixture, (payload, cast, own, _)) in fixtures.iter().zip(PAYLOADS) {
        let sql = fixture.sql();
        let statement = format!(
            "insert into outbox_messages (aggregatetype, aggregateid, type, payload, attempt, tenant) \
             values ($1, $2, $3, {cast}, 3, 'a \"b\" ü')"
        );
        let insert = |(kind, key, event_type, value): DebeziumRow<'_>| {
            let kind = format!("{kind}-{}", fixture.name);
            let inserted = sql.try_execute_with(&statement, &[&kind, &key, &event_type, &value]);
            inserted.unwrap_or_else(|error| panic!("{payload}, {key:?}: {}", explain(&error)));
        };
        for (kind, key, event_type, value) in ROWS {
            // In the text form of a `bytea`, a backslash begins an escape sequence.
            let value = value.map(|value| if payload == "bytea" { value.replace('\\', "\\\\") } else { value.into() });
            insert((kind, key, event_type, value.as_deref()));
        }
        insert(("order", Some("own"), Some("Placed"), Some(own)));
        sql.execute("begin");
        insert(("order", Some("deleted"), Some("Placed"), Some(r#"{"id": 8}"#)));
        sql.execute("delete from outbox_messages where aggregateid = 'deleted'; commit");

        walpost(fixture, "run --until-caught-up").succeeds(seconds(60));
    }

    // Both publish to the same topics; only walpost's records have a token.
    for (fixture, (payload, ..)) in fixtures.iter().zip(PAYLOADS) {
        let kinds = ["order", "Order-v1.x_Y", "key-empty", "key-null"];
        let topics = kinds.map(|kind| format!("outbox.event.{kind}-{}", fixture.name));
        let topics = topics.each_ref().map(String::as_str);
        let rows = ROWS.len() + 2;
        wait_for(seconds(60), "the records of Debezium and walpost", || kafka.count(&topics) >= 2 * rows as u64);
        let (walposts, debeziums): (Vec<ConsumedRecord>, Vec<ConsumedRecord>) =
            kafka.read(&topics).into_iter().partition(|record| record.header("token").is_some());
        assert_eq!((walposts.len(), debeziums.len()), (rows, rows), "{payload}");
        for (walposts, debeziums) in walposts.iter().zip(&debeziums) {
            assert_eq!(comparable(walposts), comparable(debeziums), "{payload}: walpost's, and Debezium's");
        }
    }
}

/// Formats a record without the parts that `docs/guides/from-debezium.md` lists as different.
fn comparable(record: &ConsumedRecord) -> String {
    let bytes = |value: &Option<Vec<u8>>| match value {
        Some(value) => format!("'{}'", value.escape_ascii()),
        None => "NULL".into(),
    };
    let headers = record.headers.iter().filter(|(name, value)| {
        name != "token" && !name.starts_with("__debezium.context.") && (name != "eventType" || value.is_some())
    });
    let headers: String = headers.map(|(name, value)| format!(" {name}={}", bytes(value))).collect();
    let has_key = record.key.as_ref().is_some_and(|key| !key.is_empty());
    let partition = has_key.then_some(record.partition);
    format!("{} {partition:?} key={} value={}{headers}", record.topic, bytes(&record.key), bytes(&record.value))
}

/// The maximum number of rows in one transaction.
const LARGEST: u64 = 5;

/// This follows the manual: each relay continues from the position of the other's slot.
#[test]
#[ignore = "slow: restarts Debezium under load"]
fn switching_from_debezium_and_back_under_load_loses_and_reorders_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Debezium);
    let (sql, slot, debezium) = (fixture.sql(), &fixture.name, format!("{}_debezium", fixture.name));
    let workload = fixture.workload().transactions_per_second(30).largest_transaction(LARGEST);
    let topics = workload.topics();
    let topics = topics.each_ref().map(String::as_str);
    let wait_more = |rows: u64| {
        let wanted = kafka.count(&topics) + rows;
        wait_for(seconds(60), "more records", || kafka.count(&topics) >= wanted);
    };
    // Debezium's records get a header that distinguishes them from walpost's.
    let more = format!(
        "publication.name=filtered\npublication.autocreate.mode=filtered\n\
         extended.headers.enabled=false\ntransforms=outbox,origin\n\
         transforms.origin.type=org.apache.kafka.connect.transforms.InsertHeader\n\
         transforms.origin.header=origin\ntransforms.origin.value.literal={POLLER}"
    );
    let connectors = [connector(&postgres, &fixture, &debezium, &more)];
    let connect = ConnectWorker::start(kafka, &connectors);
    connect.wait_reads(&postgres, &debezium);
    let load = workload.start();
    wait_more(300);
    let filter = |clause: &str| sql.execute(&format!("alter publication filtered set table outbox_messages {clause}"));
    filter("where (id is not null)");
    let refused = fixture.walpost("take-over").arg(&debezium).output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("route.row_filter = \"(id IS NOT NULL)\""), "{refused:?}");
    filter("");
    // An interrupted takeover changes nothing that the next one depends on.
    let early = fixture.walpost("take-over --timeout 0s").arg(&debezium).output(seconds(60));
    assert!(early.code == 75 && early.stderr.contains("keep the connector running"), "{early:?}");
    // While the connector is more than three seconds behind, every row is too recent for a comparison.
    let compared = wait_some(seconds(60), "a record to compare", || {
        let tail = fixture.walpost("tail --compare --records --json --seconds 3");
        let tail = tail.env("WALPOST_HEADERS_ORIGIN", "").env("WALPOST_HEADERS_FIXED", format!("origin={POLLER}"));
        let output = tail.output(seconds(60));
        let counts = &output.json()["records"];
        let has_verdict = ["same", "same_json", "different", "without_record"].iter().any(|count| counts[count] != 0);
        has_verdict.then_some(output)
    });
    assert!(compared.code == 0 && compared.json()["records"]["different"] == 0, "{compared:?}");
    let take_over = fixture.walpost("take-over").arg(&debezium).spawn();
    wait_for(seconds(60), "the request to stop", || take_over.stdout().contains("stop the connector now"));
    wait_more(300);
    connect.stop(&debezium);
    assert_eq!(take_over.wait_exit(seconds(60)), 0, "{}", take_over.log());
    let positions = format!("from pg_replication_slots where slot_name in ('{slot}', '{debezium}')");
    assert_eq!(sql.number(&format!("select count(distinct confirmed_flush_lsn) {positions}")), 1);

    let relay = fixture.walpost("run").spawn();
    relay.wait_published(500, seconds(60));
    relay.stop();
    assert_eq!(fixture.walpost("take-over").arg(&debezium).output(seconds(60)).code, 78, "it has streamed");

    sql.execute(&format!("select pg_drop_replication_slot('{debezium}')"));
    sql.execute(&format!("select pg_copy_logical_replication_slot('{slot}', '{debezium}')"));
    let connect = ConnectWorker::start(kafka, &connectors);
    connect.wait_reads(&postgres, &debezium);
    wait_more(300);
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    let report = kafka.verify(&workload, &expected);
    println!("{report}");
    report.assert_at_least_once();
    // Debezium confirms a transaction when it has begun to publish the next one.
    assert!(report.repeated.len() as u64 <= 2 * LARGEST, "{report}");
}

//! `walpost replay` publishes the selected rows again, and never mixes old rows of a key into its new ones.

use kit::*;

fn insert(sql: &Sql, fixture: &OutboxFixture, key: &str, number: u32) {
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{}', '{key}', 'n', '{number}')",
        fixture.name
    ));
}

/// Returns the key and the value of each replayed record in a topic.
fn replayed(kafka: &Kafka, topic: &str) -> Vec<String> {
    let text = |bytes: Option<Vec<u8>>| String::from_utf8(bytes.unwrap_or_default()).expect("text");
    let records =
        kafka.read(&[topic]).into_iter().filter(|record| record.header("origin").as_deref() == Some("replay"));
    records.map(|record| format!("{}={}", text(record.key), text(record.value))).collect()
}

#[test]
fn a_replay_ends_with_the_latest_row_of_each_key_and_can_be_resumed() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("outbox.event.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    let sql = fixture.sql();
    for number in 1..=3 {
        insert(&sql, &fixture, "a", number);
        insert(&sql, &fixture, "b", number);
    }
    fixture.catch_up(seconds(60));
    let would = |options: &str| {
        let report = fixture.walpost("replay --dry-run --json").args(options).succeeds(seconds(30));
        serde_json::from_str::<serde_json::Value>(&report.stdout).expect("JSON")["would_publish"].as_u64()
    };
    let relay = fixture.walpost("run").spawn();
    insert(&sql, &fixture, "c", 1);
    relay.wait_published(1, seconds(40));
    assert_eq!(would("--all"), Some(7));

    let busy = fixture.walpost("replay --key a --yes").output(seconds(30));
    assert_eq!(busy.code, 75, "{}", busy.stderr);
    assert!(busy.stderr.contains("stop the relay"), "{}", busy.stderr);
    // A replay to another topic may run beside a relay, and adds no later rows of the selected keys.
    let other = format!("{topic}.again");
    fixture.walpost("replay --ids 3..4 --yes --to").arg(&other).succeeds(seconds(60));
    assert_eq!(replayed(kafka, &other), ["a=2", "b=2"]);
    // Rows are skipped if `--to` names their own topic while the relay is writing to it.
    let left_out = fixture.walpost("replay --ids 3..4 --yes --to").arg(&topic).succeeds(seconds(60));
    assert!(left_out.stderr.contains("2 rows skipped"), "{}", left_out.stderr);
    assert!(replayed(kafka, &topic).is_empty());
    relay.stop();

    // Later rows of the key are replayed too, so that its last record is its latest row.
    assert_eq!(would("--ids 3..3"), Some(2));
    fixture.walpost("replay --ids 3..3 --yes").succeeds(seconds(60));
    assert_eq!(replayed(kafka, &topic), ["a=2", "a=3"]);
    fixture.walpost("replay --key b --after 4 --rate 100 --yes").succeeds(seconds(60));
    assert_eq!(replayed(kafka, &topic), ["a=2", "a=3", "b=3"]);
    assert_eq!(fixture.walpost("replay --yes").output(seconds(30)).code, 2, "everything must be asked for");
    // The replay has not moved the slot.
    insert(&sql, &fixture, "a", 4);
    fixture.catch_up(seconds(60));
    let all = kafka.read(&[topic.as_str()]);
    assert_eq!(all.last().and_then(|record| record.value.clone()).as_deref(), Some(&b"4"[..]));
    assert_eq!(all.len(), 7 + 3 + 1);
}

/// Rows reach the same topic with the same key, although their columns differ.
#[test]
fn a_replay_follows_the_topic_and_key_of_the_records() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let topic = format!("orders.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    fixture.sql().execute(&format!(
        "alter table outbox_messages add new_key text, add region text;
         insert into outbox_messages (aggregate_type, aggregate_id, new_key, topic, region, event_type, payload) values
             ('order', 'a', null, null, '{name}', 'n', '1'),
             ('order', 'a', null, '{topic}', null, 'n', '2'),
             ('refund', 'a', null, '', '{name}', 'n', '3'),
             ('order', 'old', 'a', null, '{name}', 'n', '4'),
             ('order', 'a', 'b', null, '{name}', 'n', '5'),
             ('order', 'a', null, null, 'elsewhere', 'n', '6')",
        name = fixture.name
    ));
    let walpost = |arguments: &str, template: &str| {
        let command = fixture.walpost(arguments).env("WALPOST_TOPIC", template);
        command.env("WALPOST_COLUMNS_AGGREGATE_ID", "new_key,aggregate_id").succeeds(seconds(60))
    };
    walpost("setup", "orders.{region}");
    assert_eq!(walpost("replay --ids 1..1 --yes --json", "orders.{region}").json()["published"], 4);
    assert_eq!(replayed(kafka, &topic), ["a=1", "a=2", "a=3", "a=4"]);
    // The selection also finds the rows whose key is in the second listed column.
    assert_eq!(walpost("replay --key a --dry-run --json", "orders.{region}").json()["would_publish"], 5);
    // SQL cannot compute a topic with a filter, so the key is followed through all topics.
    assert_eq!(walpost("replay --ids 1..1 --dry-run --json", "orders.{region|snake}").json()["would_publish"], 5);
}

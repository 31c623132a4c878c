//! A retried message is the record that the stream would have sent, and a request about one message does not wait for
//! unrelated ones.

use kit::*;

/// Creates an outbox with a column `part`, and a topic with four partitions that rejects records above 2,000 bytes.
fn outbox_with_small_topic(postgres: &Postgres) -> (OutboxFixture, String) {
    let fixture = OutboxFixture::without_setup(postgres, Kafka::shared(), TablePreset::Walpost);
    fixture.sql().execute("alter table outbox_messages add part int, alter aggregate_id drop not null");
    let topic = format!("outbox.event.{}", fixture.name);
    Kafka::shared().create_topic(&topic, 4, &[("max.message.bytes", "2000")]);
    (fixture, topic)
}

/// Inserts a row whose event type is `number`. `key` and `part` are SQL expressions.
fn insert_row(fixture: &OutboxFixture, number: u64, key: &str, part: &str, bytes: usize) {
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, part)
         values ('{}', {key}, '{number}', '\"{}\"', {part})",
        fixture.name,
        noise(&mut Random::new(number), bytes)
    ));
}

#[track_caller]
fn wait_parked(relay: &Walpost, messages: u64) {
    let what = format!("{messages} parked messages");
    relay.wait_status(seconds(40), &what, |status| (status["parked"]["messages"] == messages).then_some(()));
}

#[test]
fn retried_messages_go_to_the_partition_that_their_rows_name() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, topic) = outbox_with_small_topic(&postgres);
    let walpost = |arguments: &str| fixture.walpost(arguments).env("WALPOST_COLUMNS_PARTITION", "part");
    walpost("setup").succeeds(seconds(30));
    let named = (partition(b"k", 4) + 1) % 4;
    for (number, bytes) in [(1, 16), (2, 20_000), (3, 16)] {
        insert_row(&fixture, number, "'k'", &named.to_string(), bytes);
    }
    walpost("run --until-caught-up").succeeds(seconds(60));

    kafka.alter_topic(&topic, &[]);
    let relay = walpost("run").spawn();
    wait_parked(&relay, 2);
    wait_for(seconds(40), "the retries", || {
        walpost("parked retry --all").succeeds(seconds(20));
        kafka.count(&[&topic]) == 3
    });
    let place = |record: &ConsumedRecord| (record.partition, record.header("eventType").expect("a number"));
    let places: Vec<_> = kafka.read(&[&topic]).iter().map(place).collect();
    assert_eq!(places, ["1", "2", "3"].map(|number| (named, number.to_owned())));
}

#[test]
fn the_second_of_two_parked_messages_without_a_key_can_be_discarded_first() {
    let postgres = Postgres::start_major(MAJOR);
    let (fixture, _) = outbox_with_small_topic(&postgres);
    fixture.walpost("setup").succeeds(seconds(30));
    let relay = fixture.walpost("run").spawn();
    (1..=2).for_each(|number| insert_row(&fixture, number, "null", "null", 16));
    wait_parked(&relay, 2);
    let id = |which: &str| fixture.sql().value(&format!("select {which}(id) from walpost.parked_messages"));
    let first = id("min");
    fixture.walpost("parked discard --yes").arg(id("max")).succeeds(seconds(20));
    wait_parked(&relay, 1);
    assert_eq!(id("max"), first);
}

#[test]
fn a_record_that_a_compacted_topic_rejects_is_parked_with_a_reason() {
    let postgres = Postgres::start_major(MAJOR);
    let (fixture, topic) = outbox_with_small_topic(&postgres);
    Kafka::shared().alter_topic(&topic, &[("cleanup.policy", "compact")]);
    let walpost = |arguments: &str| fixture.walpost(arguments).env("WALPOST_ON_NULL_KEY", "allow");
    walpost("setup").succeeds(seconds(30));
    insert_row(&fixture, 1, "null", "null", 16);
    walpost("run --until-caught-up").succeeds(seconds(60));
    let parked = &walpost("parked list --json").succeeds(seconds(20)).json()["messages"][0];
    assert_eq!(parked["reason"], "invalid_record");
    // The text is the broker's own if librdkafka has passed it on, and walpost's otherwise.
    assert!(parked["error"].as_str().is_some_and(|error| error.to_lowercase().contains("compacted")), "{parked}");
}

#[test]
fn new_rows_are_not_parked_once_a_missing_topic_exists_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute("alter table outbox_messages add part int");
    let run = fixture.walpost("run --setup --topics-create never").env("WALPOST_ON_ROUTE_ERROR", "park");
    let relay = run.spawn();
    relay.wait_streaming();
    insert_row(&fixture, 1, "'first'", "null", 16);
    wait_parked(&relay, 1);

    let topic = format!("outbox.event.{}", fixture.name);
    kafka.create_topic(&topic, 1, &[]);
    hold(seconds(11), "the relay outlives the 10 s for which a refusal applies", || relay.is_running());
    (2..=20).for_each(|number| insert_row(&fixture, number, &format!("'key{number}'"), "null", 16));
    relay.wait_published(19, seconds(20));
    assert_eq!(relay.status()["parked"]["messages"], 1);
}

#[test]
fn a_retry_does_not_report_success_for_a_message_that_is_discarded_meanwhile() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add_too_large();
    wait_parked(&relay, 1);
    let id = outbox.sql.value("select id from walpost.parked_messages");
    relay.pause();
    // The lock keeps the command from looking at the outcome until there is one.
    let holder = postgres.sql(&outbox.name);
    holder.execute("begin; select from walpost.parked_messages for update");
    let retry = outbox.walpost("parked retry").arg(&id).spawn();
    let is_blocked = "select count(*) = 1 from pg_stat_activity where application_name = 'walpost parked' and wait_event_type = 'Lock'";
    wait_for(seconds(30), "the request to wait", || outbox.sql.is_true(is_blocked));
    retry.pause();
    holder.execute("rollback");
    wait_for(seconds(30), "the request", || outbox.sql.is_true("select state = 'retry' from walpost.parked_messages"));
    outbox.run(&format!("parked discard --yes --json {id}"));
    relay.resume();
    wait_parked(&relay, 0);
    retry.resume();
    retry.wait_exit(seconds(30));
    assert!(retry.stdout().starts_with("1 message not published, but discarded"), "{}", retry.stdout());
}

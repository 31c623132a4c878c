//! A missing topic holds up neither the first start nor a recovery for longer than it is missing.

use std::collections::HashSet;

use kit::*;

const PARKED: &str = "select count(*) from walpost.parked_messages";

/// Returns an outbox that a migration has created without a slot, and the name of a topic that does not exist.
fn migrated(postgres: &Postgres) -> (ShortPayloadOutbox, String) {
    let mut outbox = ShortPayloadOutbox::with(postgres, "");
    outbox.set("TOPICS_CREATE", "never").set("AUTO_RECOVER", "always");
    outbox.sql.execute(&outbox.run("setup --print --without-slot --create-table").stdout);
    let late = format!("{}.late", outbox.name);
    (outbox, late)
}

/// Inserts each number for both topics, with one key.
fn add(outbox: &ShortPayloadOutbox, late: &str, first: u64, last: u64) {
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload)
         select 'a', 'k', 'e', topic, to_jsonb(n) from generate_series({first}, {last}) n,
                unnest(array['{late}', '{}']) topic
         order by n",
        outbox.name
    ));
}

#[track_caller]
fn wait_first_arrivals(topic: &str, count: u64) {
    let first_arrivals = || {
        let values = Kafka::shared().read(&[topic]).into_iter().filter_map(|record| record.value);
        let mut numbers = Vec::from_iter(values.map(|value| String::from_utf8(value).unwrap().parse::<u64>().unwrap()));
        let mut seen = HashSet::new();
        numbers.retain(|number| seen.insert(*number));
        numbers
    };
    wait_count(seconds(90), topic, count, || first_arrivals().len() as u64);
    assert_eq!(first_arrivals(), Vec::from_iter(1..=count));
}

#[test]
fn the_first_start_passes_a_missing_topic_slow() {
    let postgres = Postgres::start_major(MAJOR);
    // With two rows, not even the records in the window can be parked.
    let limits = [(1000, None), (10, Some("no more messages can be parked")), (2, Some("does not accept records"))];
    for (max_rows, cause) in limits {
        let (mut outbox, late) = migrated(&postgres);
        add(&outbox, &late, 1, 30);
        outbox.set("WINDOW_MESSAGES", "8").set("PARKED_MAX_ROWS", &max_rows.to_string());
        let relay = outbox.walpost("run --setup").spawn();
        if let Some(cause) = cause {
            relay.wait_status(seconds(60), "the cause and the topic", |status| {
                let text = format!("{} {}", status["reason"].as_str()?, status["remedy"].as_str()?);
                text.strip_prefix("the rows that preceded the slot are waiting")?.find(cause)?;
                text.find(&late)
            });
        } else {
            wait_first_arrivals(&outbox.name, 30);
            relay.wait_state("waiting_for_topic", seconds(60));
        }
        add(&outbox, &late, 31, 35);
        Kafka::shared().create_topic(&late, 1, &[]);
        wait_first_arrivals(&late, 35);
        wait_first_arrivals(&outbox.name, 35);
        relay.wait_streaming();
    }
}

#[test]
fn a_slot_that_was_lost_while_parking_was_full_is_recovered_once_the_topic_exists_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let (mut outbox, late) = migrated(&postgres);
    outbox.set("WINDOW_MESSAGES", "8").set("PARKED_MAX_ROWS", "10");
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_streaming();
    for number in 1..=30 {
        add(&outbox, &late, number, number);
    }
    wait_for(seconds(60), "parking to be full", || outbox.sql.number(PARKED) == 10);
    relay.stop();
    outbox.lose_slots();

    let relay = outbox.walpost("run").spawn();
    relay.wait_status(seconds(60), "the topic in the remedy", |status| {
        status["reason"].as_str()?.find("no more messages can be parked")?;
        status["remedy"].as_str()?.find(&late)
    });
    Kafka::shared().create_topic(&late, 1, &[]);
    wait_first_arrivals(&late, 30);
    wait_first_arrivals(&outbox.name, 30);
    relay.wait_streaming();
}

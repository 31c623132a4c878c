//! A key keeps its partition when a topic gets more, until an operator accepts the move.

use std::collections::BTreeSet;

use kit::*;

/// Inserts one row for each of twenty keys.
fn add_round(outbox: &ShortPayloadOutbox, payload: &str) {
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_id, payload) select 'k' || n, '{payload}' from generate_series(1, 20) n"
    ));
}

/// Returns the partitions that have records with this payload, once there are at least `count` such records.
#[track_caller]
fn partitions(outbox: &ShortPayloadOutbox, payload: &str, count: usize) -> Vec<i32> {
    wait_some(seconds(60), payload, || {
        let mut records = outbox.records();
        records.retain(|record| record.value.as_deref() == Some(payload.as_bytes()));
        let partitions = BTreeSet::from_iter(records.iter().map(|record| record.partition));
        if records.len() >= count { Some(Vec::from_iter(partitions)) } else { None }
    })
}

/// Returns an outbox that has published to the only partition of its topic.
fn in_use(postgres: &Postgres, setup: &str) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::new(postgres, "part int, published_at timestamptz");
    outbox.set("COLUMNS_PARTITION", "part").set("ON_NULL_KEY", "allow").run(setup);
    add_round(&outbox, "first");
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(60), "the topic's id", || {
        outbox.sql.is_true("select exists (select from walpost.topics where topic_id <> '')")
    });
    assert_eq!(partitions(&outbox, "first", 20), [0]);
    relay.stop();
    outbox
}

#[test]
fn keys_stay_in_every_shard_and_command_until_the_partitions_are_accepted_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for setup in ["setup", "setup --shards 2"] {
        let outbox = in_use(&postgres, setup);
        Kafka::shared().add_partitions(&outbox.name, 3);
        add_round(&outbox, "recovered");
        outbox.lose_slots();
        outbox.run("recover --yes");
        assert_eq!(partitions(&outbox, "recovered", 20), [0]);

        let relay = outbox.walpost("run").spawn();
        add_round(&outbox, "streamed");
        outbox.sql.execute("insert into outbox_messages (payload, part) values ('placed', 2)");
        outbox.sql.execute(
            "insert into outbox_messages (aggregate_id, payload) select null, 'keyless' from generate_series(1, 40)",
        );
        assert_eq!(partitions(&outbox, "streamed", 20), [0]);
        assert_eq!(partitions(&outbox, "placed", 1), [2]);
        assert_eq!(partitions(&outbox, "keyless", 40), [0, 1, 2]);
        outbox.wait_horizon();
        outbox.run("replay --all --allow-stale-keys --yes");
        assert_eq!(partitions(&outbox, "streamed", 40), [0]);
        assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("kafka.partitions").outcome, "warn");

        let warning = |status: &serde_json::Value| {
            status["warnings"].as_array()?.iter().find(|warning| warning["name"] == "added_partitions").cloned()
        };
        let remedy = relay.wait_status(seconds(60), "the warning", warning)["remedy"].to_string();
        assert!(outbox.refuses("setup --accept-partitions other", 2).contains(&outbox.name));
        outbox.run(remedy.split('`').nth(1).and_then(|command| command.strip_prefix("walpost ")).expect("a command"));
        wait_for(seconds(60), "the warning to end", || warning(&relay.status()).is_none());
        add_round(&outbox, "moved");
        assert_eq!(partitions(&outbox, "moved", 20), [0, 1, 2]);
        relay.stop();

        // Keyless records were in the added partitions before the keys moved.
        outbox.sql.execute("delete from outbox_messages");
        for key in ["k1", "k2", "k3", "k4"] {
            let found = outbox.run(&format!("find --json --key {key}")).stdout;
            assert!(found.lines().count() >= 4, "{found}");
        }
    }
}

#[test]
fn a_recreated_or_empty_topic_and_the_setting_continue_use_all_partitions() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let [recreated, empty, mut continued] = [(); 3].map(|()| in_use(&postgres, "setup"));
    kafka.delete_topic(&recreated.name);
    kafka.create_topic(&recreated.name, 3, &[]);
    // The other outbox keeps the recreated topic from being empty.
    let mut other = ShortPayloadOutbox::new(&postgres, "");
    other.set("TOPIC", &recreated.name).run("setup");
    add_round(&other, "other");
    other.catch_up();
    kafka.delete_records(&empty.name, 0, 20);
    continued.set("ROUTE_ON_MOVED_KEYS", "continue");
    [&empty, &continued].iter().for_each(|outbox| kafka.add_partitions(&outbox.name, 3));
    for outbox in [&recreated, &empty, &continued] {
        add_round(outbox, "second");
        outbox.catch_up();
        assert_eq!(partitions(outbox, "second", 20), [0, 1, 2]);
        assert_eq!(outbox.sql.number("select partitions from walpost.topics"), 3);
    }
}

#[test]
fn the_topics_of_an_earlier_release_get_their_number_without_an_event_and_hand_back_names_a_difference() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = in_use(&postgres, "setup");
    // Release 0.8.0 has only noted the topic's name in the checkpoint.
    outbox.sql.execute("delete from walpost.topics");
    let relay = outbox.set("AFTER_PUBLISH", "mark").walpost("run").spawn();
    relay.wait_streaming();
    // The periodic refresh of the metadata would come too late.
    wait_for(seconds(25), "the number", || {
        outbox.sql.is_true("select exists (select from walpost.topics where partitions = 1)")
    });
    relay.stop();
    Kafka::shared().add_partitions(&outbox.name, 3);
    add_round(&outbox, "last");
    let said = outbox.run("hand-back --yes").stdout;
    assert!(said.contains(&format!("only 1 of 3 in {}", outbox.name)), "{said}");
    assert_eq!(partitions(&outbox, "last", 20), [0]);
    assert_eq!(outbox.sql.number("select count(*) from walpost.topics"), 0);
}

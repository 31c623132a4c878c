//! A service keeps to its own topics, and `doctor` says nothing about those of its neighbors.

use kit::*;

#[test]
fn the_prefix_precedes_every_topic_in_every_command() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "topic text");
    let prefix = format!("staging{}.", unique());
    let [own, named, letters] = [&*outbox.name, "refunds", "walpost.dead_letter"].map(|name| format!("{prefix}{name}"));
    for topic in [&own, &named, &letters] {
        kafka.create_topic(topic, 1, &[]);
    }
    // The original's relay parks a record for its own topic.
    outbox.run("setup");
    outbox.add_too_large();
    outbox.catch_up();

    outbox.set("TOPICS_PREFIX", &prefix).set("ON_POISON", "dead_letter").run("parked retry --all");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_id, topic, payload)
         values ('a', null, 'ordinary'), ('b', 'refunds', 'named'), ('c', 'not valid', 'unsendable')",
    );
    outbox.catch_up();
    let counts = || [&outbox.name, &own, &named, &letters].map(|topic| kafka.count(&[topic]));
    assert_eq!(counts(), [0, 2, 1, 1]);

    // These commands take the prefix from the relay's stored settings.
    let command = |arguments: &str| {
        walpost(arguments).postgres(&postgres, &outbox.name).kafka(kafka).slot(&outbox.name).output(seconds(60))
    };
    let refusal = command("replay --key b --to elsewhere --yes");
    assert!(refusal.code == 2 && refusal.stderr.contains(&format!("--to {prefix}elsewhere")), "{refusal:?}");
    let replay = command("replay --key b --yes");
    assert_eq!((replay.code, counts()), (0, [0, 2, 2, 1]), "{replay:?}");
    outbox.sql.execute("delete from outbox_messages where aggregate_id = 'b'");
    let found = command("find --key b");
    assert!(found.stdout.contains(&named), "{found:?}");

    // A relay without its configuration would publish to the original's topics.
    let run = command("run --until-caught-up");
    assert!(run.code == 78 && run.stderr.contains("topics.prefix was"), "{run:?}");
}

#[test]
fn doctor_checks_only_the_topics_that_the_outbox_uses_under_the_default_template() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let [own, foreign] = ["own", "foreign"].map(|name| format!("{name}{}", unique()));
    for name in [&own, &foreign] {
        kafka.create_topic(&format!("outbox.event.{name}"), 1, &[]);
    }
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{own}', '1', 'E', '{{}}')"
    ));
    let report = fixture.walpost("doctor --json").output(seconds(60)).json();
    let checks = report["checks"].as_array().expect("checks").iter().filter(|check| check["name"] == "kafka.topic");
    let topics = Vec::from_iter(checks.filter_map(|check| check["saw"].as_str()?.split(':').next()));
    assert_eq!(topics, [format!("outbox.event.{own}")]);
}

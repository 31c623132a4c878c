//! An operator who follows the relay's advice blindly ends with a healthy relay, and with every event in Kafka.

use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use kit::*;

/// Each case holds SQL that runs between the rows 1 and 3 while no relay is running, and the state that follows. It
/// writes row 2 itself.
const CASES: [(&str, &str); 7] = [
    ("select pg_drop_replication_slot(current_database())\nROW", "lost"),
    ("ROW\nselect pg_replication_slot_advance(current_database(), pg_current_wal_lsn())", "gap"),
    ("alter publication walpost drop table outbox_messages\nROW", "publication_changed"),
    ("drop publication walpost\nROW", "publication_changed"),
    ("alter publication walpost set (publish = 'truncate')\nROW", "publication_changed"),
    (
        "alter table outbox_messages rename to old\ncreate table outbox_messages (like old including all)\n\
         alter sequence outbox_messages_id_seq owned by none\ndrop table old\nROW",
        "publication_changed",
    ),
    ("update walpost.checkpoint set state = 'recovering', holder = 'walpost recover pid 1'\nROW", "recovering"),
];

/// Types the first command of a remedy and those that are to follow it, and confirms each as it asks.
fn follow(outbox: &ShortPayloadOutbox, remedy: &str) {
    let commands = super::remedies::commands(remedy);
    for (index, command) in commands.iter().enumerate() {
        assert!(!command.contains("--accept-gap"), "{remedy}");
        let answer = if command.starts_with("walpost take-over") { "yes" } else { &outbox.name };
        let command = outbox.walpost(command.strip_prefix("walpost ").expect("a command of walpost"));
        let output = command.typing(&format!("{answer}\n"), seconds(60));
        // This code says that the next step is still needed.
        assert!(output.code == 0 || output.code == 100 && index + 1 < commands.len(), "{remedy}: {output:?}");
    }
}

fn remedy_of(relay: &Walpost, state: &str) -> String {
    relay.wait_status(seconds(60), state, |status| {
        Some(status["remedy"].as_str().filter(|remedy| status["state"] == state && remedy.contains('`'))?.to_owned())
    })
}

#[test]
fn the_remedy_of_each_state_restores_every_event_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let cases = CASES.map(|(script, state)| {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run("setup");
        outbox.add("1");
        outbox.catch_up();
        wait_for(seconds(30), "a free slot", || postgres.walsender(&outbox.name).is_none());
        script.lines().for_each(|line| if line == "ROW" { outbox.add("2") } else { outbox.sql.execute(line) });
        let relay = outbox.walpost("run").spawn();
        follow(&outbox, &remedy_of(&relay, state));
        (outbox, relay)
    });
    for (outbox, relay) in cases {
        outbox.add("3");
        outbox.wait_first_arrivals("1 2 3");
        relay.wait_streaming();
    }
}

fn description_of(alert: &str) -> String {
    let rules = std::fs::read_to_string(repository().join("deploy/prometheus/walpost.rules.yml")).unwrap();
    let rule = rules.split_once(&format!("alert: {alert}\n")).expect("the alert").1;
    rule.split_once("runbook:").unwrap().0.replace('\n', " ")
}

/// `kafka::outage` and `postgres::phantoms` run the commands of the other alerts.
#[test]
fn the_alerts_for_a_lost_slot_and_for_parked_messages_lead_to_every_event_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("PARKED_MAX_ROWS", "1");
    let relay = outbox.walpost("run").spawn();
    follow(&outbox, &remedy_of(&relay, "starting"));
    outbox.add("1");
    outbox.wait_horizon();
    relay.stop();
    outbox.lose_slots();
    outbox.add("2");
    let relay = outbox.walpost("run").spawn();
    remedy_of(&relay, "lost");
    follow(&outbox, &description_of("WalpostSlotLost"));
    relay.wait_streaming();

    outbox.add_too_large();
    wait_for(seconds(60), "a parked message", || relay.metric("walpost_parked_messages", "") == Some(1.0));
    outbox.add_too_large();
    relay.wait_status(seconds(60), "full parking", |status| (status["state"] == "stopped").then_some(()));
    follow(&outbox, &description_of("WalpostParked"));
    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "100000")]);
    outbox.run("parked retry --all");
    wait_for(seconds(60), "both large rows", || outbox.published().matches("large").count() == 2);
    outbox.wait_first_arrivals("1 2 large");
    relay.wait_streaming();
}

#[test]
fn a_skipped_backfill_and_a_polling_relay_that_starts_again_are_named_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for cleanup in ["keep", "mark"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
        outbox.set("AFTER_PUBLISH", cleanup).run("setup");
        let mark = "update outbox_messages set published_at = now() where published_at is null";
        outbox.add("polled");
        let poller: BaseProducer = Kafka::shared().client_config().create().unwrap();
        poller.send(BaseRecord::to(&outbox.name).key("k").payload("polled")).unwrap();
        poller.flush(seconds(60)).unwrap();
        outbox.sql.execute(mark);
        outbox.add("left");
        let relay = outbox.walpost("run").spawn();
        follow(&outbox, &remedy_of(&relay, "starting"));
        outbox.add("streamed");
        outbox.wait_published("polled left streamed");
        assert!(!relay.log().contains("stop that relay"));
        wait_for(seconds(60), "the warning", || {
            outbox.add("again");
            outbox.sql.execute(mark);
            relay.log().contains("events are published twice; stop that relay")
        });
        relay.stop();
    }
}

#[test]
fn a_standby_reports_failing_cleanup_and_a_parked_message_until_they_are_resolved_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    outbox.run(&format!("setup --grants {role}"));
    let run = outbox.walpost("run").env("WALPOST_DATABASE_URL", url);
    let leader = run.spawn();
    outbox.add("1");
    outbox.add_too_large();
    outbox.wait_horizon();
    leader.stop();
    let run = run.env("WALPOST_PRUNE_OLDER_THAN", "1d");
    let leader = run.spawn();
    leader.wait_streaming();
    let standby = run.spawn();
    let error = standby.wait_status(seconds(60), "both problems", |status| {
        Some(status["cleanup_error"].as_str().filter(|_| status["parked"]["messages"] == 1)?.to_owned())
    });
    assert!(standby.get("/").unwrap().1.contains("state busy"));

    // This shell lacks the relay's setting.
    follow(&outbox, &error);
    assert!(outbox.run("parked show 1").stdout.contains("--json prints everything"));
    let has_outcome = |text| outbox.run("parked retry 1").stdout.contains(text);
    wait_for(seconds(60), "a failed retry", || has_outcome("1 message parked again"));
    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "100000")]);
    outbox.run("parked retry 1");
    outbox.wait_published("1 large");
    standby.wait_status(seconds(90), "no problem", |status| {
        (status["cleanup_error"].is_null() && status["parked"]["messages"] == 0).then_some(())
    });
    outbox.wait_in_table("payload = '1'", "");
}

#[test]
fn a_gap_is_accepted_on_a_terminal_only_after_a_confirmation() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.lose_slots();
    assert_eq!(outbox.walpost("setup --accept-gap").typing("\n", seconds(30)).code, 1);
    outbox.refuses("setup", 100);
    assert_eq!(outbox.walpost("setup --accept-gap").typing("yes\n", seconds(30)).code, 0);
    outbox.run("setup");
}

//! Each test follows one of the pages that start from the symptom of an incident.

use std::time::Instant;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use serde_json::Value;

use kit::*;

use super::output::{assert_shown, masked};
use super::sql_blocks::sql_blocks;

fn page(name: &str) -> String {
    std::fs::read_to_string(repository().join("docs").join(name)).expect("the page")
}

fn insert(sql: &Sql, key: &str, payload: &str) {
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
         values ('order', '{key}', 'Placed', {payload})"
    ));
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[test]
fn an_outage_is_closed_with_a_command_that_accounts_for_it_slow() {
    // If the broker were fenced when it resumes, it could acknowledge a record seconds after it has stored it.
    let kafka = Kafka::builder().property("broker.session.timeout.ms=600000").start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let (sql, relay) = (fixture.sql(), fixture.walpost("run").spawn());
    relay.wait_streaming();
    insert(&sql, "punctual", "'1'");
    relay.wait_published(1, seconds(60));
    // On a busy machine, even the first event can be late.
    let punctual = relay.metric("walpost_end_to_end_latency_seconds_bucket", "event.order\",le=\"5\"");
    let late = 4 - punctual.expect("the metric") as u64;

    kafka.pause();
    insert(&sql, "unsendable", "null");
    ["a", "b", "c"].iter().for_each(|key| insert(&sql, key, "'2'"));
    let asked_at = Instant::now();
    assert_eq!(fixture.walpost("find --key a --json").succeeds(seconds(60)).json()["fate"], "pending");
    assert!(asked_at.elapsed() < seconds(9), "find has waited for Kafka");
    relay.wait_state("stalled", seconds(60));
    let cause = relay.status()["reason"].as_str().expect("a reason").to_owned();
    wait_for(seconds(30), "the page to count the waiting events", || {
        relay.get("/").expect("the page").1.contains("<dt>Waiting</dt><dd>4 ")
    });
    // The relay looks for the cause of an incident once a second.
    let age = || relay.status()["oldest_unconfirmed_seconds"].as_f64().expect("an age");
    let stalled_at = age();
    wait_for(seconds(30), "the stall to last", || age() > stalled_at + 2.0);
    kafka.resume();

    let incident = relay.wait_status(seconds(60), "the end of the incident", |status| {
        let incident = &status["last_incident"];
        (incident["worst_delay_seconds"].as_f64() > Some(10.0)).then(|| incident.clone())
    });
    assert!((3..=late).contains(&incident["late_events"].as_u64().unwrap()), "{incident}");
    assert_eq!(words(incident["cause"].as_str().unwrap())[..2], words(&cause)[..2], "{incident}");
    let command = incident["command"].as_str().unwrap();
    relay.wait_log(&format!("; see `{command}`"), seconds(10));
    let shown = relay.get("/").expect("the page").1;
    assert!(shown.contains(&format!("<code>{command}</code></p>")) && shown.contains("60 min ago"), "{shown}");
    relay.stop();

    let manual = page("outage.md");
    assert!(masked(&manual).contains(&format!("see `{}`", masked(command))));
    let summary = fixture.walpost(command.trim_start_matches("walpost "));
    let table = summary.succeeds(seconds(60)).stdout;
    assert!(manual.lines().any(|line| words(line) == words(table.lines().next().unwrap())), "{table}");
    let counts = &summary.arg("--json").succeeds(seconds(60)).json()["topics"]["outbox.event.order"];
    assert_eq!([&counts["parked"], &counts["missing"], &counts["duplicates"]], [1, 0, 0], "{counts}");
    assert!((3..=late).contains(&counts["late"].as_u64().unwrap()), "{counts}");
    let worst = |figures: &Value| figures["worst_delay_seconds"].as_f64().expect("a delay");
    assert!((worst(counts) - worst(&incident)).abs() < 3.0, "{counts} {incident}");
}

#[test]
fn an_event_is_followed_to_its_consumer() {
    const COMMAND: &str = "find --key 4711 --group warehouse --payload";
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "");
    outbox.run("setup --create-table");
    ["4711", "2", "3"].iter().for_each(|key| insert(&outbox.sql, key, "'{\"total\": 0}'"));
    outbox.catch_up();
    let group = format!("{}-warehouse", outbox.name);
    let find = || outbox.run(&COMMAND.replace("warehouse", &group)).stdout.replace(&group, "warehouse");
    let consumer: BaseConsumer = Kafka::shared()
        .client_config()
        .set("group.id", &group)
        .set("enable.auto.commit", "false")
        .create()
        .expect("a consumer");
    let commit = |offset| {
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(&outbox.name, 0, Offset::Offset(offset)).unwrap();
        wait_for(seconds(60), "the commit", || consumer.commit(&offsets, CommitMode::Sync).is_ok());
    };
    commit(0);
    let stopped = find();
    assert!(stopped.contains("has not read it: 3 records behind"), "{stopped}");
    assert_shown("not-received.md", COMMAND, &stopped.replace(&outbox.name, "orders"));
    let unknown = outbox.run(&format!("find --key 4711 --group {group}-misspelled")).stdout;
    assert!(unknown.contains("has committed no offset") && !unknown.contains("total"), "{unknown}");

    commit(1);
    consumer.subscribe(&[&outbox.name]).unwrap();
    wait_for(seconds(60), "the consumer to join", || consumer.poll(seconds(1)).is_some_and(|it| it.is_ok()));
    assert!(find().contains("group warehouse has read it, and is now 2 records behind, and 1 member is active"));
    let second = outbox.run(&format!("find --key 2 --group {group} --json")).json();
    assert_eq!(second["groups"][0]["has_read"], false);
    assert_eq!((&second["groups"][0]["committed_offset"], second.get("payload")), (&Value::from(1), None));
}

#[test]
fn wrong_events_are_corrected_by_new_ones() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "");
    outbox.run("setup --create-table");
    for (key, currency) in [("1", "JPY"), ("2", "EUR"), ("3", "JPY")] {
        insert(&outbox.sql, key, &format!("jsonb_build_object('currency', '{currency}', 'total', {key}00)"));
    }
    outbox.catch_up();
    let manual = page("wrong-data.md");
    let commands = Vec::from_iter(manual.lines().filter_map(|line| line.trim().strip_prefix("walpost ")));
    let published = |line: &str| {
        let mut command = outbox.walpost("");
        for (index, part) in line.split('"').enumerate() {
            command = if index % 2 == 1 { command.arg(part) } else { command.args(part) };
        }
        command.arg("--json").succeeds(seconds(60)).json()["total"]["published"].clone()
    };
    assert_eq!(published(commands[0]), 2);
    let [(_, statement)] = &sql_blocks(&manual)[..] else { panic!("the page has one statement") };
    outbox.sql.execute(statement);
    outbox.sql.execute(statement);
    outbox.catch_up();
    assert_eq!(published(commands[1]), 2);

    let records = outbox.records();
    assert_eq!(records.len(), 5);
    for (wrong, correction, total) in [(&records[0], &records[3], 1), (&records[2], &records[4], 3)] {
        assert_eq!((correction.header("corrects"), &correction.key), (wrong.header("id"), &wrong.key));
        assert_ne!(correction.header("id"), wrong.header("id"));
        assert_eq!(serde_json::from_slice::<Value>(correction.value.as_ref().unwrap()).unwrap()["total"], total);
    }
}

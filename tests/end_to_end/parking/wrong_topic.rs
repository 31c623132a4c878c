//! A mistyped topic, in `route.topic` or in one row, is named and can be corrected, and the keys keep their order.

use kit::*;

use super::deferral::{add_late, with_missing_topic};

#[test]
fn a_retry_uses_the_corrected_topic_and_later_rows_wait_for_it() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let topic = outbox.name.clone();
    outbox.sql.execute(&format!("alter table outbox_messages add aggregate_type text default '{topic}'"));
    outbox.set("TOPIC", "{aggregate_type}.typo").set("TOPICS_CREATE", "never").set("ON_ROUTE_ERROR", "park");
    outbox.run("setup");
    outbox.add("first second third");
    outbox.catch_up();
    // One row has been deleted, and earlier releases parked a record without its row.
    outbox.sql.execute(
        "delete from outbox_messages where payload = 'first';
         update walpost.parked_messages set row = null where value = 'second'",
    );
    outbox.set("TOPIC", "{aggregate_type}").add("fourth");
    outbox.catch_up();
    assert_eq!(outbox.published(), "");
    let list = outbox.run("parked list").stdout;
    assert_eq!(quoted_commands(&list)[0], "parked retry --all");
    outbox.run("parked retry --all");
    outbox.catch_up();
    assert_eq!(outbox.published(), "first second third fourth");
}

#[test]
fn a_start_moves_older_messages_although_the_newest_keeps_its_topic() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "aggregate_type text");
    let (topic, missing) = (outbox.name.clone(), format!("{}_", outbox.name));
    outbox.set("TOPIC", &missing).set("TOPICS_CREATE", "never").set("ON_ROUTE_ERROR", "park").run("setup");
    // As an unescaped pattern, the missing topic would match this one.
    let similar = format!("{topic}x");
    Kafka::shared().create_topic(&similar, 1, &[]);
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_id, aggregate_type, payload)
         values ('a', '{missing}', 'stays'), ('b', '{topic}', 'moves'), ('c', '{similar}', 'too'), ('d', '{missing}', 'last')"
    ));
    outbox.catch_up();
    outbox.set("TOPIC", "{aggregate_type}").catch_up();
    let topics = outbox.sql.value("select string_agg(topic, ' ' order by id) from walpost.parked_messages");
    assert_eq!(topics, format!("{missing} {topic} {similar} {missing}"));
}

#[test]
fn a_start_with_unchanged_settings_does_not_fetch_the_deferred_messages() {
    let postgres = Postgres::builder(MAJOR).conf("log_statement = 'all'").start();
    let (outbox, _) = with_missing_topic(&postgres);
    let relay = outbox.walpost("run").spawn();
    add_late(&outbox, 1..=120);
    let is_deferred = "select count(*) = 120 from walpost.parked_messages";
    wait_for(seconds(60), "the deferral", || outbox.sql.is_true(is_deferred));
    relay.stop();
    outbox.walpost("run").spawn().wait_state("waiting_for_topic", seconds(60));
    // A batch that is not empty would be followed by another.
    assert_eq!(postgres.log().matches("CASE WHEN row IS NOT NULL THEN value END").count(), 1);
}

#[test]
fn a_start_that_moves_parked_rows_for_longer_than_its_time_limit_completes_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.sql.execute("insert into outbox_messages (aggregate_id) select generate_series(1, 1200)");
    outbox.catch_up();
    outbox.sql.execute(
        "update walpost.parked_messages set topic = 'former';
         insert into outbox_messages (aggregate_id, payload) values ('1200', 'behind'), ('other', 'free')",
    );
    // The relay moves all batches but the last to their current topic before it reaches the time limit.
    let delay = postgres.sql(&outbox.name);
    delay.execute("begin; select from walpost.parked_messages order by id desc limit 1 for update");
    let job = outbox.walpost("run --until-caught-up").spawn();
    wait_for(seconds(60), "the time limit", || job.log().contains("applying the current settings to the parked"));
    delay.execute("rollback");
    assert_eq!(job.wait_exit(seconds(60)), 0, "{}", job.log());
    assert_eq!(outbox.published(), "free");
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages where topic <> 'former'"), 1201);
}

/// Returns the walpost commands that a text quotes.
fn quoted_commands(text: &str) -> Vec<&str> {
    text.split('`').filter_map(|part| part.strip_prefix("walpost ")).collect()
}

#[test]
fn a_row_with_an_invalid_topic_is_overtaken_and_the_advised_steps_mend_its_key_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for after_publish in ["keep", "mark"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "topic text, published_at timestamptz");
        outbox.set("AFTER_PUBLISH", after_publish).run("setup");
        let relay = outbox.walpost("run").spawn();
        outbox
            .sql
            .execute(&format!("insert into outbox_messages (topic, payload) values ('{} ', 'paid')", outbox.name));
        outbox.add("shipped");
        outbox.wait_published("shipped");
        relay
            .wait_status(seconds(30), "the parked message", |status| (status["parked"]["messages"] == 1).then_some(()));
        let status = outbox.walpost("status").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port));
        let doctor = outbox.walpost("doctor").output(seconds(60)).stdout;
        let list = outbox.run("parked list").stdout;
        for text in [&status.succeeds(seconds(30)).stdout, &doctor, &list] {
            assert!(text.contains("later events overtake") && !text.contains("queued behind"), "{text}");
        }

        assert!(list.contains("UPDATE; it has the id 1 in "), "{list}");
        let [discard, replay, ..] = quoted_commands(&list)[..] else { panic!("no steps in {list}") };
        outbox.sql.execute("update outbox_messages set topic = null where id = 1");
        outbox.run(&format!("{discard} --yes"));
        if after_publish == "mark" {
            // The discarded row is marked only if the sweep after the start meets it. The replay must work either way.
            outbox.wait_in_table("id = 2 and published_at is not null", "shipped");
        } else {
            outbox.wait_in_table("published_at is null", "paid shipped");
        }
        outbox.wait_horizon();
        outbox.run(&format!("{replay} --yes"));
        assert_eq!(outbox.published(), "shipped paid shipped");
    }
}

#[test]
fn the_advised_steps_mend_a_row_whose_topic_is_missing_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let (outbox, _) = with_missing_topic(&postgres);
    let _relay = outbox.walpost("run").spawn();
    outbox.sql.execute("insert into outbox_messages (aggregate_type, topic, payload) values ('typo', null, 'paid')");
    outbox.add("shipped");
    outbox.wait_published("shipped");
    wait_for(seconds(60), "the deferral", || outbox.sql.is_true("select count(*) = 1 from walpost.parked_messages"));

    let list = outbox.run("parked list --all").stdout;
    assert!(list.contains("UPDATE; it has the id 1 in "), "{list}");
    let [discard, replay, ..] = quoted_commands(&list)[..] else { panic!("no steps in {list}") };
    outbox.sql.execute("update outbox_messages set topic = default where id = 1");
    outbox.run(&format!("{discard} --yes"));
    outbox.run(&format!("{replay} --yes"));
    assert_eq!(outbox.published(), "shipped paid shipped");
}

#[test]
fn every_command_names_the_missing_topic_once() {
    let postgres = Postgres::start_major(MAJOR);
    let (outbox, late) = with_missing_topic(&postgres);
    let _relay = outbox.walpost("run").spawn();
    add_late(&outbox, 1..=120);
    let is_deferred = "select count(*) = 120 from walpost.parked_messages";
    wait_for(seconds(60), "the deferral", || outbox.sql.is_true(is_deferred));
    let list = outbox.run("parked list").stdout;
    assert!(list.contains(&late) && list.contains("120 messages") && list.lines().count() == 4, "{list}");
    assert!(list.contains("if a row is the cause, correct it with UPDATE"), "{list}");
    assert!(quoted_commands(&list).ends_with(&["parked list --all"]), "{list}");
    let all = outbox.run("parked list --all").stdout;
    assert!(all.contains("the state \"retry\" means") && all.contains("the reason \"route\" means"), "{all}");
    let id = outbox.sql.value("select min(id) from outbox_messages where topic is null");
    let replay = format!("replay --id {id} --in-table outbox_messages");
    assert_eq!(quoted_commands(&all)[..2], ["parked discard 1", &replay], "{all}");
    let found = outbox.run(&format!("find --id {id}")).stdout;
    assert!(found.contains(&format!("\n  topic {late}\n")) && found.contains("accepts records"), "{found}");
    let doctor = outbox.walpost("doctor --json").output(seconds(60));
    for name in ["kafka.topics", "slot.parked"] {
        assert!(doctor.check(name).saw.contains(&late), "{doctor:?}");
    }
}

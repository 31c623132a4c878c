//! A receipt, a parked message and an unsent message each stand for one row, whatever its message id.

use kit::*;

const PRUNE: &str = "prune --older-than 1d --yes --json";
const LARGE: &str = "'large ' || (select string_agg(md5(n::text), '') from generate_series(1, 500) n)";

fn pass_with_the_horizon(outbox: &ShortPayloadOutbox) {
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
}

#[test]
fn a_receipt_does_not_match_the_row_of_another_channel() {
    let postgres = Postgres::start_major(MAJOR);
    for omits_key in [false, true] {
        let mut outbox = ShortPayloadOutbox::with(
            &postgres,
            &format!(
                "create table outbox_messages (message_id uuid, channel text, {EVENT_COLUMNS}, response jsonb,
                     primary key (message_id, channel))"
            ),
        );
        outbox.set("ROUTE_ROW_FILTER", "channel = 'kafka'").set("AFTER_PUBLISH", "delete");
        if omits_key {
            // Earlier releases created this column list, which `run --setup` leaves unchanged.
            outbox.sql.execute(
                "create publication walpost for table outbox_messages (message_id, aggregate_id, payload, created_at)
                 where (channel = 'kafka') with (publish = 'insert')",
            );
        }
        outbox.run("run --setup --until-caught-up");
        let has_key =
            "select 'channel' = any (attnames) from pg_publication_tables where tablename = 'outbox_messages'";
        assert_eq!(outbox.sql.is_true(has_key), !omits_key);
        outbox.sql.execute(
            "insert into outbox_messages (message_id, channel, payload)
             select (select gen_random_uuid()), unnest(array['kafka', 'mail']), 'a'",
        );
        outbox.catch_up();
        assert_eq!(outbox.sql.value("select string_agg(channel, ' ') from outbox_messages"), "mail");
        outbox.run("setup");
        assert!(outbox.sql.is_true(has_key));
    }
}

#[test]
fn an_unsent_message_protects_only_its_own_row_after_any_change_of_the_settings() {
    let postgres = Postgres::start_major(MAJOR);
    for policy in ["park", "skip"] {
        let mut outbox = ShortPayloadOutbox::new(
            &postgres,
            "message_id text default 'same', event_id uuid default gen_random_uuid()",
        );
        outbox.set("ON_POISON", policy).run("setup");
        outbox.add_too_large();
        outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values (null, 'keyless')");
        outbox.add("a");
        pass_with_the_horizon(&outbox);
        outbox.sql.execute("alter table outbox_messages rename id to number");
        outbox.set("COLUMNS_ID", "number").set("COLUMNS_MESSAGE_ID", "event_id").run("setup");
        assert_eq!(outbox.run(PRUNE).json()["deleted"], 1);
        assert_eq!(outbox.in_table("true"), "keyless large");
    }
}

#[test]
fn an_entry_without_an_identity_protects_rows_but_withholds_none() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox =
        ShortPayloadOutbox::new(&postgres, "message_id text default 'same', event_id uuid default gen_random_uuid()");
    outbox.run("setup");
    outbox.add_too_large();
    outbox.add("a");
    pass_with_the_horizon(&outbox);
    outbox.sql.execute("update walpost.parked_messages set row_identity = null");
    outbox.lose_slots();
    outbox.add("b");
    outbox.run("recover --yes");
    let again = format!("{}.again", outbox.name);
    Kafka::shared().create_topic(&again, 1, &[]);
    let report = outbox.run(&format!("replay --all --to {again} --yes --json")).json();
    assert_eq!((&report["published"], &report["left_out"]["parked"]), (&2.into(), &1.into()));
    assert!(outbox.published().ends_with('b'));

    outbox.set("COLUMNS_MESSAGE_ID", "event_id");
    pass_with_the_horizon(&outbox);
    assert_eq!(outbox.run(PRUNE).json()["kept"]["parked"], 3);
}

#[test]
fn a_parked_message_does_not_stand_for_the_same_event_in_another_topic() {
    let postgres = Postgres::start_major(MAJOR);
    for key in ["id bigserial primary key,", ""] {
        let table = format!("create table outbox_messages ({key} message_id text, topic text, {EVENT_COLUMNS})");
        let outbox = ShortPayloadOutbox::with(&postgres, &table);
        let roomy = format!("{}.roomy", outbox.name);
        Kafka::shared().create_topic(&roomy, 1, &[]);
        let insert = |topic: &str| {
            outbox.sql.execute(&format!(
                "insert into outbox_messages (message_id, topic, payload) values ('e', '{topic}', {LARGE})"
            ));
        };
        outbox.run("setup");
        insert(&outbox.name);
        outbox.catch_up();
        outbox.lose_slots();
        insert(&roomy);
        outbox.run("recover --yes --all-rows");
        let parked = outbox.sql.number("select count(*) from walpost.parked_messages");
        assert_eq!((Kafka::shared().count(&[&roomy]), parked), (1, 1));
    }
}

#[test]
fn json_that_sql_cannot_read_stops_neither_pruning_nor_a_replay_slow() {
    let broken = "{broken}";
    for major in [MAJORS[0], MAJOR] {
        let postgres = Postgres::start_major(major);
        let mut outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.set("COLUMNS_AGGREGATE_ID", "payload->>'key'").set("COLUMNS_PAYLOAD", "payload->'value'");
        outbox.set("ON_POISON", "skip").run("setup");
        for text in [r"\u0000", r"\ud83d", r"\ud83d\ude00", r"\\u0000"] {
            outbox.sql.execute(&format!(
                r#"insert into outbox_messages (payload) values ('{{"key": "k", "value": ["{text}"]}}')"#
            ));
        }
        let deep = r#"'{"deep": ' || repeat('["]",', 30000) || 0 || repeat(']', 30000) || ', "key": "k", "value": 1}'"#;
        outbox.sql.execute(&format!("insert into outbox_messages (payload) values ({deep}), ('{broken}')"));
        pass_with_the_horizon(&outbox);
        assert_eq!(outbox.run("replay --key k --yes --json").json()["published"], 5);
        assert_eq!(outbox.run(PRUNE).json()["deleted"], 5);
        assert_eq!(outbox.sql.value("select payload from outbox_messages"), broken);
    }
}

//! A recovery of many tables locks one table at a time, and keeps its progress.

use kit::*;

fn create_tenant(outbox: &ShortPayloadOutbox, name: &str) {
    outbox.sql.execute(&format!(
        "create schema {name}; create table {name}.outbox (id bigserial primary key, \
         message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS}) partition by range (id)"
    ));
    for part in 0..40 {
        let bounds = format!("from ({part}00) to ({}00)", part + 1);
        outbox.sql.execute(&format!("create table {name}.p{part} partition of {name}.outbox for values {bounds}"));
    }
}

#[test]
fn an_interrupted_recovery_keeps_its_slot_and_its_completed_tables() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    let [topic, first, second] = ["{schema}", "tenant_a", "tenant_b"].map(|end| format!("{}.{end}", outbox.name));
    kafka.create_topic(&first, 1, &[]);
    create_tenant(&outbox, "tenant_a");
    create_tenant(&outbox, "tenant_b");
    outbox.set("TABLE", "tenant_*.outbox").set("TOPIC", &topic).set("TOPICS_CREATE", "never");
    outbox.set("AUTO_RECOVER", "always").run("setup");
    // Without space to park the rows, the missing topic holds the recovery up.
    outbox.set("PARKED_MAX_ROWS", "1").catch_up();
    outbox.lose_slots();
    let add =
        |tenant, payload| outbox.sql.execute(&format!("insert into {tenant}.outbox (payload) values ({payload})"));
    add("tenant_a", 1);
    add("tenant_b", 2);
    add("tenant_b", 4);

    let relay = outbox.walpost("run").spawn();
    relay.wait_status(seconds(60), "the progress", |status| status["remedy"].as_str()?.find("1 of 2 are complete"));
    outbox.sql.execute("begin; lock tenant_a.outbox nowait; commit");
    relay.kill9();
    // Only the new slot has this event.
    add("tenant_a", 3);
    outbox.sql.execute("delete from tenant_a.outbox where payload = '3'");
    kafka.create_topic(&second, 1, &[]);
    outbox.catch_up();
    let values = kafka.read(&[&first, &second]).into_iter().filter_map(|record| record.value);
    assert_eq!(Vec::from_iter(values), [b"1", b"3", b"2", b"4"]);
}

#[test]
fn a_completed_table_is_read_again_if_the_new_slot_has_omitted_its_rows() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    let [topic, first, second] = ["{schema}", "tenant_a", "tenant_b"].map(|end| format!("{}.{end}", outbox.name));
    kafka.create_topic(&first, 1, &[]);
    create_tenant(&outbox, "tenant_a");
    create_tenant(&outbox, "tenant_b");
    outbox.set("TABLE", "tenant_*.outbox").set("TOPIC", &topic).set("TOPICS_CREATE", "never").run("setup");
    // Without space to park the rows, the missing topic holds the recovery up.
    outbox.set("PARKED_MAX_ROWS", "1").catch_up();
    outbox.lose_slots();
    let sql = &outbox.sql;
    sql.execute(
        "insert into tenant_a.outbox (payload) values (1); insert into tenant_b.outbox (payload) values (2), (4)",
    );

    let recover = outbox.walpost("recover --yes").spawn();
    wait_for(seconds(60), "the first table", || kafka.count(&[&first]) == 1);
    sql.execute("alter table tenant_a.p0 set unlogged; insert into tenant_a.outbox (payload) values (3)");
    kafka.create_topic(&second, 1, &[]);
    assert_eq!(recover.wait_exit(seconds(60)), 75, "{}", recover.log_tail());
    sql.execute("alter table tenant_a.p0 set logged");
    outbox.run("recover --yes");
    outbox.catch_up();
    let values = kafka.read(&[&first]).into_iter().filter_map(|record| record.value);
    assert_eq!(Vec::from_iter(values), [b"1", b"1", b"3"]);
}

#[test]
fn a_shard_without_rows_recognizes_the_cleanup_of_another_shard() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("AUTO_RECOVER", "always").set("AFTER_PUBLISH", "delete").run("setup --shards 2");
    outbox.add("1");
    outbox.catch_up();
    let is_counted = "select pg_stat_get_tuples_deleted('outbox_messages'::regclass) = 1";
    wait_for(seconds(30), "the deletion", || outbox.sql.is_true(is_counted));
    outbox.lose_slots();
    outbox.add("2");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2");
}

#[test]
fn a_row_that_was_written_while_its_table_joined_needs_no_operator() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    outbox.set("TABLE", "public.outbox_*").set("AUTO_RECOVER", "always").run("setup");
    outbox.catch_up();
    // Like a concurrent writer, the exception block has a newer transaction id than the transaction that adds the table.
    outbox.sql.execute(
        "create table outbox_new (like outbox_messages including all);
         alter table outbox_new alter created_at set default now() - interval '1 hour';
         insert into outbox_new (payload) values (1);
         create function write() returns trigger language plpgsql as 'begin
             insert into public.outbox_new (id, payload) values (2, 2); return null;
             exception when unique_violation then return null; end';
         create trigger write after insert on walpost.joining_rows execute function write()",
    );
    outbox.run("setup");
    outbox.lose_slots();
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2");
}

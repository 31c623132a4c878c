//! A slot can hold the only copy of an event, so walpost does not drop a slot that it can still read.

use kit::*;

const TABLE: &str =
    "create table outbox_messages (id bigserial primary key, aggregate_id text default 'k', payload text)";

/// Writes an event that only the slot has.
fn add_and_delete(outbox: &ShortPayloadOutbox, payload: &str) {
    outbox.add(payload);
    outbox.sql.execute(&format!("delete from outbox_messages where payload = '{payload}'"));
}

fn emit(outbox: &ShortPayloadOutbox, number: &str) {
    outbox.sql.execute(&format!(
        "select pg_logical_emit_message(true, 'outbox', json_build_object('message_id', gen_random_uuid(), \
         'aggregate_type', 'order', 'aggregate_id', 'k', 'event_type', 'E', 'payload', {number})::text)"
    ));
}

#[test]
fn recover_publishes_the_events_that_no_table_has_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (setup, has_messages) in [("setup", false), ("setup --shards 2", false), ("setup", true)] {
        let mut outbox = ShortPayloadOutbox::with(&postgres, TABLE);
        let write = if has_messages { emit } else { add_and_delete };
        if has_messages {
            outbox.set("MESSAGES_PREFIX", "outbox").sql.restrict_messages();
        }
        outbox.run(setup);
        write(&outbox, "1");
        outbox.catch_up();
        for publication in outbox.sql.rows("select pubname from pg_publication").into_iter().flatten().flatten() {
            outbox.sql.execute(&format!("alter publication {publication} set (publish = 'insert')"));
        }
        write(&outbox, "2");
        outbox.run("recover --yes");
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2");
    }
}

#[test]
fn a_recovery_skips_the_events_of_the_slot_that_were_published_after_the_checkpoint() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, TABLE);
    outbox.set("MESSAGES_PREFIX", "outbox").run("setup --install emit");
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    let _held = relay.hold_at("checkpoint");
    emit(&outbox, "1");
    outbox.wait_first_arrivals("1");
    relay.kill9();
    outbox
        .sql
        .execute("select pg_terminate_backend(pid, 60000) from pg_stat_activity where backend_type = 'walsender'");
    outbox.alter_publications("set (publish = 'insert')");
    emit(&outbox, "2");
    outbox.run("recover --yes");
    assert_eq!(outbox.published(), "1 2");
}

#[test]
fn the_deletion_of_published_rows_does_not_prevent_a_recovery() {
    let postgres = Postgres::start_major(MAJOR);
    for after_publish in ["delete", "keep"] {
        let mut outbox = ShortPayloadOutbox::with(&postgres, &TABLE.replace(" primary key", ""));
        outbox.set("AFTER_PUBLISH", after_publish).run("setup");
        outbox.add("1");
        outbox.catch_up();
        outbox.sql.execute("delete from outbox_messages; alter publication walpost set (publish = 'insert')");
        outbox.add("2");
        outbox.run("recover --yes");
        outbox.wait_first_arrivals("1 2");
    }
}

#[test]
fn a_deleted_row_comes_from_the_slot_and_the_others_keep_their_order() {
    let postgres = Postgres::start_major(17);
    for omission in ["alter publication walpost drop table outbox_messages", "drop publication walpost"] {
        let outbox = ShortPayloadOutbox::with(&postgres, TABLE);
        outbox.run("setup");
        outbox.add("1");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();
        outbox.add("2");
        add_and_delete(&outbox, "3");
        outbox.sql.execute(&format!("{omission}; select pg_stat_force_next_flush()"));
        outbox.add("4");
        outbox.refuses("setup", 100);
        outbox.add("5");
        let preview = outbox.run("recover --dry-run").stdout;
        assert!(preview.contains("a deleted row is recovered only if the slot has it"), "{preview}");
        let log = outbox.run("recover --yes").stderr;
        assert_eq!(
            log.contains("may be lost: it is older than its publication"),
            omission.starts_with("drop"),
            "{log}"
        );
        outbox.add("6");
        outbox.catch_up();
        assert_eq!(outbox.published(), if omission.starts_with("drop") { "1 2 3 2 4 5 6" } else { "1 2 3 4 5 6" });
    }
}

#[test]
fn the_first_rows_precede_everything_that_the_slot_holds() {
    let postgres = Postgres::start_major(MAJOR);
    for setup in ["setup", "setup --shards 2"] {
        let outbox = ShortPayloadOutbox::with(&postgres, "");
        let relay = outbox.walpost("run --setup").spawn();
        relay.wait_log("there is no table", seconds(40));
        relay.stop();
        outbox.sql.execute(TABLE);
        outbox.add("first");
        outbox.run(setup);
        outbox.add("1");
        add_and_delete(&outbox, "2");
        outbox.add("3");
        // The first row now looks newer than the slot.
        outbox.sql.execute("update outbox_messages set payload = payload");
        outbox.run("run --setup --until-caught-up");
        assert_eq!(outbox.published(), "first 1 2 3", "{setup}");
    }
}

#[test]
fn development_mode_adopts_a_slot_without_a_checkpoint() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, TABLE);
    outbox.sql.execute("create publication walpost for table outbox_messages with (publish = 'insert')");
    outbox.sql.execute("insert into outbox_messages default values");
    outbox.sql.execute(&format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", outbox.name));
    add_and_delete(&outbox, "waiting");
    // The row without a payload interrupts the first attempt.
    outbox.set("ON_POISON", "stop").refuses("run --dev --until-caught-up", 100);
    outbox.sql.execute("update outbox_messages set payload = 'seed'");
    outbox.run("run --dev --until-caught-up");
    assert_eq!(outbox.published(), "seed waiting");
}

#[test]
fn a_new_owner_of_the_publication_needs_no_operator_unless_its_options_differ_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (setup, table) in
        [("setup", "outbox_messages"), ("setup --shards 2", "outbox_messages"), ("setup", "public.outbox_*")]
    {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        let (role, url) = outbox.role(&postgres);
        outbox.set("TABLE", table).set("PRUNE_OLDER_THAN", "90d").run(&format!("{setup} --grants {role}"));
        let relay = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
        outbox.add("1");
        outbox.wait_horizon();
        outbox.alter_publications("owner to pg_monitor");
        add_and_delete(&outbox, "2");
        outbox.wait_horizon();
        relay.stop();
        outbox.wait_first_arrivals("1 2");
        outbox.alter_publications("owner to postgres");
        add_and_delete(&outbox, "3");
        outbox.add("4");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_first_arrivals("1 2 3 4");
        outbox.wait_horizon();
        relay.stop();
        outbox.run("prune --older-than 1d --yes");
        assert_eq!(outbox.in_table("true"), "", "{setup} {table}");

        outbox.alter_publications("owner to pg_monitor");
        outbox.alter_publications("set (publish = 'update')");
        outbox.refuses("run --until-caught-up", 100);
    }
}

/// Before Postgres 17.5, a walsender that decodes the open transaction goes on omitting the table.
#[test]
fn a_kept_slot_continues_after_the_transactions_that_were_open_during_the_change() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    add_and_delete(&outbox, "deleted");
    outbox.wait_for_statistics();
    outbox.sql.execute("alter publication walpost drop table outbox_messages");
    let writer = postgres.sql(&outbox.name);
    writer.execute("begin; insert into outbox_messages (payload) values ('open')");
    outbox.sql.execute("alter publication walpost add table outbox_messages");
    let recovery = outbox.walpost("recover --yes").spawn();
    recovery.wait_log("waiting for", seconds(60));
    let before_commit = outbox.sql.value("select pg_current_wal_insert_lsn()");
    writer.execute("commit");
    recovery.wait_log("was kept", seconds(60));
    recovery.wait_exit(seconds(60));
    assert!(outbox.sql.is_true(&format!("select confirmed_lsn > '{before_commit}' from walpost.checkpoint")));
    outbox.add("later");
    outbox.catch_up();
    outbox.wait_first_arrivals("deleted open later");
}

#[test]
fn the_slot_keeps_the_rows_of_a_dropped_partition_and_not_those_of_another_table() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(
        &postgres,
        "create table outbox_messages (id bigserial, aggregate_id text default 'k', payload text, primary key (id))
             partition by range (id);
         create table first_rows partition of outbox_messages for values from (1) to (3);
         create table later_rows partition of outbox_messages default;
         create publication walpost for table outbox_messages with (publish = 'insert')",
    );
    outbox.run("setup");
    outbox.add("1");
    outbox.catch_up();
    assert!(!outbox.sql.is_true("select pubviaroot from pg_publication"));
    outbox.add("2 3");
    outbox.sql.execute(
        "create table backup (like outbox_messages); alter publication walpost add table backup;
         insert into backup values (9, 'k', 'foreign'); alter publication walpost drop table backup;
         drop table first_rows; alter publication walpost set (publish = 'insert')",
    );
    outbox.run("recover --yes");
    outbox.wait_first_arrivals("1 2 3");
}

#[test]
fn a_new_owner_does_not_excuse_a_slot_that_was_advanced() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1");
    outbox.catch_up();
    outbox.add("2");
    outbox.sql.execute("select pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) from pg_replication_slots");
    outbox.alter_publications("owner to pg_monitor");
    assert!(outbox.refuses("run --until-caught-up", 100).contains("on purpose"));
    outbox.run("recover --yes");
    outbox.wait_first_arrivals("1 2");
}

#[test]
fn recover_enables_failover_for_a_slot_that_another_program_has_recreated() {
    let postgres = Postgres::start_major(17);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1");
    outbox.sql.execute(&format!("select pg_drop_replication_slot('{}')", outbox.name));
    outbox.sql.execute(&format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", outbox.name));
    outbox.add("2");
    assert!(outbox.run("recover --yes").stderr.contains("was kept"));
    assert!(outbox.sql.is_true("select failover from pg_replication_slots"));
    outbox.add("3");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 3");
}

#[test]
fn a_second_recovery_does_not_repeat_the_rows_of_one_that_kept_the_slot() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    for payload in ["1", "2"] {
        outbox.add(payload);
        outbox.alter_publications("set (publish = 'insert')");
        assert!(outbox.run("recover --yes").stderr.contains("was kept"));
    }
    assert_eq!(outbox.published(), "1 2");
}

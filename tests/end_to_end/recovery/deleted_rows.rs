//! Each row of a readable slot comes from the slot or from its table, whenever and however the table loses rows.

use kit::*;

/// Writes a row that the publication omits, and one that follows it.
fn add_omitted_and_third(outbox: &ShortPayloadOutbox) {
    outbox.alter_publications("set (publish = '')");
    outbox.add("omitted");
    outbox.alter_publications("set (publish = 'insert')");
    outbox.add("3");
}

/// Publishes row 1, and lets the horizon pass it, so that a recovery does not duplicate it.
fn publish_first_row(outbox: &ShortPayloadOutbox) {
    outbox.add("1");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
}

/// Returns what is published if `migration` and `VACUUM FULL` follow the cleanup of row 1 and the insertion of row 2.
fn after_a_new_file(postgres: &Postgres, columns: &str, setup: &str, migration: &str) -> String {
    let table = format!("create table outbox_messages ({columns}, {EVENT_COLUMNS})");
    let mut outbox = ShortPayloadOutbox::with(postgres, &table);
    outbox.set("AFTER_PUBLISH", "delete").set("ROUTE_ROW_FILTER", "payload <> 'excluded'").run(setup);
    outbox.add("1");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_in_table("true", "");
    relay.stop();
    outbox.add("2");
    outbox.sql.execute(migration);
    outbox.sql.execute("vacuum full outbox_messages");
    add_omitted_and_third(&outbox);
    outbox.add("excluded");
    outbox.run("recover --yes");
    outbox.published()
}

#[test]
fn after_cleanup_a_new_file_neither_reorders_omitted_rows_nor_hides_truncated_ones() {
    let postgres = Postgres::start_major(MAJOR);
    let uuid = "id bigserial primary key, message_id uuid default gen_random_uuid()";
    let counted = "id bigserial primary key, message_id text default 'id-' || lastval()";
    // Row 3 gets the id of row 2.
    let truncate = "truncate outbox_messages restart identity";
    for (columns, setup, migration) in [
        ("id bigserial primary key", "setup", ""),
        ("id bigserial primary key", "setup --shards 2", truncate),
        ("id bigserial", "setup", ""),
        ("id bigserial", "setup", truncate),
        (counted, "setup", truncate),
        (uuid, "setup --shards 2", ""),
        (uuid, "setup", truncate),
    ] {
        let published = after_a_new_file(&postgres, columns, setup, migration);
        assert_eq!(published, "1 2 omitted 3", "{columns}; {setup}; {migration}");
    }
}

#[test]
fn a_truncated_row_arrives_although_its_id_has_a_former_type() {
    let columns = "id bigserial primary key, message_id text default 'id-' || gen_random_uuid()";
    let migration = "truncate outbox_messages; alter table outbox_messages alter message_id drop default,
        alter message_id type uuid using null, alter message_id set default gen_random_uuid()";
    let published = after_a_new_file(&Postgres::start_major(MAJOR), columns, "setup", migration);
    assert!(["1", "2", "omitted", "3"].iter().all(|word| published.contains(word)), "{published}");
}

#[test]
fn omitted_rows_keep_their_place_after_another_program_has_deleted_the_published_ones() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1");
    outbox.catch_up();
    outbox.add("2");
    outbox.sql.execute("delete from outbox_messages");
    add_omitted_and_third(&outbox);
    outbox.run("recover --yes");
    assert_eq!(outbox.published(), "1 2 omitted 3");
}

#[test]
fn the_slot_sends_a_row_whose_deletion_the_server_has_not_counted_slow() {
    let postgres = Postgres::builder(MAJOR).conf("track_counts = off").start();
    let pause =
        "alter publication walpost set (publish = ''); insert into outbox_messages (payload) values ('omitted');
        alter publication walpost set (publish = 'insert')";
    let recreation = "drop publication walpost; insert into outbox_messages (payload) values ('omitted');
        create publication walpost for table outbox_messages with (publish = 'insert')";
    for id in ["id bigserial primary key,", "id bigserial,", "message_id uuid default gen_random_uuid(),"] {
        for omission in [pause, recreation] {
            let table = format!("create table outbox_messages ({id} {EVENT_COLUMNS})");
            let outbox = ShortPayloadOutbox::with(&postgres, &table);
            outbox.run("setup");
            publish_first_row(&outbox);
            outbox.add("2");
            outbox.sql.execute("delete from outbox_messages where payload = '2'");
            omission.split(';').for_each(|statement| outbox.sql.execute(statement));
            outbox.add("3");
            outbox.run("recover --yes");
            assert_eq!(outbox.published(), "1 2 omitted 3", "{id} {omission}");
        }
    }
}

/// Starts `command`, and holds its recovery between the search for deleted rows and the reading of the tables.
fn held_after_the_search(outbox: &ShortPayloadOutbox, command: &str) -> Walpost {
    outbox.sql.execute(
        "select pg_advisory_lock(1);
         create function hold() returns trigger language plpgsql
             as 'begin perform pg_advisory_xact_lock_shared(1); return new; end';
         create trigger hold before update on walpost.checkpoint for each row
             when (new.notes -> 'progress' ? 'slot') execute function hold()",
    );
    let process = outbox.walpost(command).spawn();
    let is_held = "select count(*) > 0 from pg_stat_activity where wait_event = 'advisory'";
    wait_for(seconds(60), "the recovery to store its progress", || outbox.sql.is_true(is_held));
    process
}

#[test]
fn rows_that_disappear_during_a_recovery_arrive_in_order() {
    let postgres = Postgres::start_major(MAJOR);
    for (table, removal) in [
        ("outbox_messages", "truncate outbox_messages restart identity"),
        ("outbox_messages", "delete from outbox_messages where payload = '3'"),
        ("outbox_messages", "alter table outbox_messages alter id type int"),
        ("public.outbox_*", "truncate outbox_messages"),
    ] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        outbox.sql.execute("create table outbox_others (like outbox_messages including all)");
        outbox.set("TABLE", table).run("setup");
        outbox.add("1");
        outbox.catch_up();
        outbox.add("2 3 4");
        outbox.alter_publications("owner to pg_monitor");
        let relay = held_after_the_search(&outbox, "run");
        outbox.sql.execute(removal);
        outbox.add("5");
        outbox.sql.execute("select pg_advisory_unlock(1)");
        outbox.wait_first_arrivals("1 2 3 4 5");
        relay.wait_streaming();
        outbox.add("6");
        outbox.wait_first_arrivals("1 2 3 4 5 6");
        relay.stop();
    }
}

/// Kills `recover` before it reads `outbox_messages`, and then executes `statements`.
fn interrupt_a_recovery(outbox: &ShortPayloadOutbox, statements: &str) {
    let recovery = held_after_the_search(outbox, "recover --yes");
    outbox.sql.execute("begin; lock outbox_messages; select pg_advisory_unlock(1)");
    recovery.wait_log("was kept", seconds(60));
    recovery.kill9();
    outbox.sql.execute(&format!("{statements}; commit"));
    outbox.wait_for_statistics();
}

#[test]
fn the_slot_sends_the_rows_of_a_table_that_becomes_unreadable_during_a_recovery() {
    let postgres = Postgres::start_major(MAJOR);
    for change in ["truncate outbox_messages; revoke select on outbox_messages from ROLE", "drop table outbox_messages"]
    {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        outbox.sql.execute("create table outbox_others (like outbox_messages including indexes)");
        let (role, url) = outbox.role(&postgres);
        outbox.set("TABLE", "public.outbox_*").run(&format!("setup --grants {role}"));
        outbox.set("DATABASE_URL", &url).add("1");
        outbox.catch_up();
        outbox.sql.execute("delete from outbox_messages");
        outbox.add("2 3");
        outbox.alter_publications("set (publish = 'insert')");
        interrupt_a_recovery(&outbox, &change.replace("ROLE", &role));
        let recovery = outbox.walpost("recover --yes").output(seconds(60));
        assert_eq!(outbox.published(), "1 2 3", "{change}: {recovery:?}");
    }
}

#[test]
fn rows_that_are_deleted_while_a_recovery_is_interrupted_arrive_once() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("READ_BACK", "false").run("setup");
    outbox.add_too_large();
    outbox.add("1");
    outbox.sql.execute("delete from outbox_messages");
    outbox.wait_for_statistics();
    outbox.add("2");
    add_omitted_and_third(&outbox);
    interrupt_a_recovery(&outbox, "delete from outbox_messages where payload = '2'");
    assert!(outbox.run("recover --yes").stderr.contains("continuing the interrupted recovery"));
    outbox.add("4");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 omitted 3 4");
    let has_token = outbox.records().into_iter().map(|record| record.header("token").is_some());
    assert_eq!(Vec::from_iter(has_token), [true, false, false, false, true]);
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 1);
}

#[test]
fn deleted_rows_keep_their_places_among_omitted_ones() {
    let postgres = Postgres::start_major(MAJOR);
    let counted = "message_id uuid primary key default gen_random_uuid(), counter bigserial";
    for (columns, setup, (setting, value)) in [
        (counted, "setup", ("TABLE", "public.outbox_*")),
        ("id bigserial primary key", "setup --shards 2", ("AFTER_PUBLISH", "delete")),
        ("id bigserial", "setup", ("ROUTE_ROW_FILTER", "payload <> 'excluded'")),
        ("id bigserial primary key", "setup", ("KAFKA_PRODUCER", "direct")),
    ] {
        let table = format!("create table outbox_messages ({columns}, {EVENT_COLUMNS})");
        let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
        outbox.set(setting, value).run(setup);
        // A parked message makes the recovery read the rows twice.
        outbox.add_too_large();
        outbox.walpost("run --until-caught-up").output(seconds(60));
        outbox.add("1 2");
        add_omitted_and_third(&outbox);
        outbox.add("4 5");
        outbox.sql.execute("delete from outbox_messages where payload in ('1', '3', '5')");
        outbox.run("recover --yes");
        assert_eq!(outbox.published(), "1 2 omitted 3 4 5", "{columns}; {setting}");
        assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 1);
    }
}

#[test]
fn deleted_rows_follow_those_that_a_slot_has_skipped_even_if_the_recovery_is_interrupted() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1");
    outbox.sql.execute("select pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) from pg_replication_slots");
    outbox.sql.execute("insert into outbox_messages (payload) select generate_series(2, 4000)");
    // The remaining rows fill exactly two fetches.
    outbox.sql.execute("delete from outbox_messages where id % 2 = 0 and id > 2");
    interrupt_a_recovery(&outbox, "delete from outbox_messages where id = 2");
    outbox.run("recover --yes");
    assert_eq!(outbox.published(), Vec::from_iter((1..=4000).map(|number| number.to_string())).join(" "));
}

#[test]
fn truncated_rows_arrive_first_although_their_ids_are_reused_before_any_row_was_published() {
    let postgres = Postgres::start_major(MAJOR);
    for truncated in ["1 2", "a b c d"] {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run("setup");
        outbox.add(truncated);
        outbox.sql.execute("truncate outbox_messages restart identity");
        add_omitted_and_third(&outbox);
        outbox.run("recover --yes");
        assert_eq!(outbox.published(), format!("{truncated} omitted 3"));
    }
}

#[test]
fn the_slot_sends_an_uncounted_deletion_of_a_table_that_gets_a_gap() {
    let postgres = Postgres::builder(MAJOR).conf("track_counts = off").start();
    for (obstacle, repair) in [
        ("revoke select on outbox_messages from ROLE", "grant select on outbox_messages to ROLE"),
        (&unfollowed_rename("outbox_messages", "payload", "old"), "alter table outbox_messages rename old to payload"),
    ] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
        outbox.sql.execute("create table outbox_others (like outbox_messages including indexes)");
        let (role, url) = outbox.role(&postgres);
        outbox.set("TABLE", "public.outbox_*").run(&format!("setup --grants {role}"));
        outbox.set("DATABASE_URL", &url).catch_up();
        outbox.add("1 2");
        outbox.sql.execute("delete from outbox_messages where payload = '1'");
        outbox.alter_publications("set (publish = 'insert')");
        outbox.sql.execute(&obstacle.replace("ROLE", &role));
        let recovery = outbox.walpost("recover --yes").output(seconds(60));
        assert!(recovery.stderr.contains("is recovered later"), "{recovery:?}");
        outbox.sql.execute(&repair.replace("ROLE", &role));
        let relay = outbox.walpost("run").spawn();
        outbox.add("3");
        outbox.wait_first_arrivals("1 2 3");
        relay.stop();
    }
}

#[test]
fn a_deleted_row_keeps_its_place_after_a_migration_has_added_and_filled_a_column() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1");
    outbox.catch_up();
    add_omitted_and_third(&outbox);
    outbox.sql.execute(
        "delete from outbox_messages where payload = '3';
         alter table outbox_messages add region text; update outbox_messages set region = 'north'",
    );
    outbox.run("recover --yes");
    assert_eq!(outbox.published(), "1 1 omitted 3");
}

#[test]
fn deleted_rows_arrive_although_the_sequence_was_set_back_and_their_ids_were_reused() {
    let postgres = Postgres::start_major(MAJOR);
    for (columns, setup, (setting, value)) in [
        ("", "setup --shards 2", ("ROUTE_ROW_FILTER", "payload <> 'excluded'")),
        ("message_id uuid not null default gen_random_uuid()", "setup", ("KAFKA_PRODUCER", "direct")),
        ("", "setup", ("AFTER_PUBLISH", "delete")),
    ] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, columns);
        outbox.set(setting, value).run(setup);
        publish_first_row(&outbox);
        outbox.add("a b");
        outbox.sql.execute("delete from outbox_messages where id > 1; select setval('outbox_messages_id_seq', 1)");
        add_omitted_and_third(&outbox);
        outbox.run("recover --yes");
        assert_eq!(outbox.published(), "1 a b omitted 3", "{setting}");
    }
}

#[test]
fn a_surviving_row_does_not_look_deleted_because_of_its_types_or_a_migration() {
    let postgres = Postgres::builder(MAJOR).conf("timezone = 'Asia/Kathmandu'").conf("datestyle = 'SQL, DMY'").start();
    for (payload, migration) in [
        ("json", "alter table outbox_messages add event_type text default 'created'"),
        ("document", "alter table outbox_messages rename aggregate_id to aggregateid"),
        ("bytea", "alter table outbox_messages alter aggregate_id type text"),
    ] {
        let table = format!(
            "create domain document as jsonb not null;
             create table outbox_messages (id serial primary key, aggregate_id varchar(9) collate \"C\" default 'k',
                 payload {payload}, headers jsonb, created_at timestamptz default '2024-03-04 05:06:07.89Z')"
        );
        let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
        outbox.set("COLUMNS_AGGREGATE_ID", "aggregateid,aggregate_id").run("setup");
        outbox.add("1");
        outbox.sql.execute(migration);
        outbox.add("2");
        outbox.alter_publications("set (publish = 'insert')");
        outbox.run("recover --yes");
        assert_eq!(outbox.published(), "1 2", "{payload}");
    }
}

#[test]
fn a_reused_id_does_not_hide_a_deleted_row_whose_column_was_renamed_or_converted() {
    let postgres = Postgres::start_major(MAJOR);
    for (migration, (setting, value)) in [
        ("rename aggregate_id to aggregateid", ("KAFKA_PRODUCER", "direct")),
        ("alter aggregate_id type text", ("ROUTE_ROW_FILTER", "payload <> 'excluded'")),
    ] {
        let table =
            "create table outbox_messages (id serial primary key, aggregate_id varchar(9) default 'k', payload text)";
        let mut outbox = ShortPayloadOutbox::with(&postgres, table);
        outbox.set("COLUMNS_AGGREGATE_ID", "aggregateid,aggregate_id").set(setting, value).run("setup");
        publish_first_row(&outbox);
        outbox.sql.execute("insert into outbox_messages values (2, 'deleted', '2')");
        outbox.sql.execute("insert into outbox_messages values (3, 'kept', '3')");
        outbox
            .sql
            .execute(&format!("delete from outbox_messages where id = 2; alter table outbox_messages {migration}"));
        outbox.sql.execute("insert into outbox_messages values (2, 'later', '2')");
        outbox.alter_publications("set (publish = 'insert')");
        outbox.run("recover --yes");
        let keys = outbox.records().into_iter().map(|record| String::from_utf8(record.key.unwrap()).unwrap());
        assert_eq!(Vec::from_iter(keys), ["k", "deleted", "later", "kept"], "{migration}");
    }
}

#[test]
fn a_lookup_compares_values_that_are_large_or_not_valid_utf8() {
    let postgres = Postgres::start_major(MAJOR);
    for (encoding, kind, filler, setup) in [
        ("UTF8", "text", "repeat(chr(233), 600000)", "setup --shards 2"),
        ("LATIN1", "text", "repeat(chr(233), 600000)", "setup"),
        ("UTF8", "bytea", "repeat('x', 600000)", "setup"),
        ("SQL_ASCII", "text", "chr(233)", "setup"),
    ] {
        let name = format!("encoded{}", unique());
        postgres
            .sql("postgres")
            .execute(&format!("create database {name} template template0 locale 'C' encoding '{encoding}'"));
        Kafka::shared().create_topic(&format!("{name}_large"), 1, &[("max.message.bytes", "9000000")]);
        let mut outbox = ShortPayloadOutbox::in_database(&postgres, &name);
        outbox.sql.execute(&format!(
            "create table outbox_messages (id serial primary key, aggregate_id text default 'k', payload {kind})"
        ));
        outbox.set("TOPIC", &format!("{name}_large")).run(setup);
        let insert = |id: u8, letter: char| {
            outbox
                .sql
                .execute(&format!("insert into outbox_messages values ({id}, 'k', ({filler} || '{letter}')::{kind})"));
        };
        publish_first_row(&outbox);
        insert(2, 'a');
        outbox.sql.execute("delete from outbox_messages where id = 2");
        insert(2, 'b');
        insert(3, 'c');
        outbox.alter_publications("set (publish = 'insert')");
        outbox.run("recover --yes");
        let records = Kafka::shared().read(&[&format!("{name}_large")]);
        let letters = records.into_iter().map(|record| char::from(record.value.unwrap().pop().unwrap()));
        assert_eq!(String::from_iter(letters), "1abc", "{encoding} {kind}");
    }
}

#[test]
fn a_merged_row_does_not_prevent_the_next_automatic_recovery() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("AUTO_RECOVER", "always").run("setup");
    publish_first_row(&outbox);
    add_omitted_and_third(&outbox);
    outbox.sql.execute("delete from outbox_messages where payload = '3'");
    outbox.run("recover --yes");
    outbox.lose_slots();
    outbox.add("4");
    outbox.catch_up();
    outbox.wait_first_arrivals("1 omitted 3 4");
}

#[test]
fn the_slot_sends_the_deleted_rows_that_cannot_be_merged() {
    let postgres = Postgres::start_major(MAJOR);
    for (statement, expected) in [
        ("insert into outbox_messages (payload, published_at) values ('restored', now())", "1 2 1"),
        ("alter table outbox_messages drop filler", "1 2 1"),
        ("insert into outbox_messages (payload, filler) values ('3', repeat('x', 33 << 20))", "1 2 3 1"),
    ] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz, filler text");
        outbox.set("SKIP_MARKED_ROWS", "true").run("setup");
        outbox.add("1 2");
        outbox.sql.execute(&format!("{statement}; delete from outbox_messages where id > 1"));
        outbox.alter_publications("set (publish = 'insert')");
        outbox.run("recover --yes");
        assert_eq!(outbox.published(), expected, "{statement}");
    }
}

#[test]
fn rows_that_differ_only_in_the_column_of_an_expression_are_told_apart() {
    let postgres = Postgres::start_major(MAJOR);
    for key in ["primary key", ""] {
        let table =
            format!("create table outbox_messages (id serial {key}, aggregate_id text default 'k', payload text)");
        let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
        outbox.set("COLUMNS_PAYLOAD", "payload|lower").run("setup");
        publish_first_row(&outbox);
        outbox.add("A");
        outbox.sql.execute("delete from outbox_messages where id > 1; select setval('outbox_messages_id_seq', 1)");
        add_omitted_and_third(&outbox);
        outbox.run("recover --yes");
        assert_eq!(outbox.published(), "1 a omitted 3", "{key}");
    }
}

#[test]
fn the_rows_of_a_restarted_sequence_do_not_overtake_deleted_ones() {
    let postgres = Postgres::start_major(MAJOR);
    // Row d takes the id of the last published row, which hides its deletion.
    for (survivor, later) in [("a", "c"), ("none", "c d")] {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run("setup");
        outbox.add("0");
        publish_first_row(&outbox);
        outbox.add("a b");
        outbox.sql.execute(&format!("delete from outbox_messages where payload <> '{survivor}'"));
        outbox.sql.execute("alter sequence outbox_messages_id_seq restart");
        outbox.add(later);
        outbox.alter_publications("set (publish = 'insert')");
        outbox.run("recover --yes");
        outbox.wait_first_arrivals(&format!("0 1 a b {later}"));
    }
}

//! An application's schema migration passes while walpost runs, and changes no record.

use kit::*;

fn keys(outbox: &ShortPayloadOutbox) -> Vec<String> {
    outbox
        .records()
        .into_iter()
        .map(|record| String::from_utf8(record.key.unwrap_or_default()).expect("UTF-8"))
        .collect()
}

#[test]
fn columns_can_be_widened_unless_the_publication_has_a_column_list() {
    let postgres = Postgres::start_major(MAJOR);
    let table = "create table outbox_messages
        (id serial primary key, aggregate_id varchar(9) default 'k', payload text, snapshot jsonb)";
    let widen = "alter table outbox_messages alter id type bigint, alter aggregate_id type text";
    for has_list in [false, true] {
        let outbox = ShortPayloadOutbox::with(&postgres, table);
        if has_list {
            outbox.list_columns();
        }
        outbox.run("setup");
        let _relay = outbox.walpost("run").spawn();
        outbox.add("a");
        outbox.wait_published("a");
        if has_list {
            assert!(outbox.sql.try_execute(widen).is_err());
            assert!(outbox.run("doctor --json").check("publication.migrations").remedy.contains("--all-columns"));
            outbox.run("setup --all-columns");
        }
        outbox.sql.execute(widen);
        outbox.add("b");
        outbox.wait_published("a b");
    }
}

#[test]
fn a_row_whose_receipt_a_migration_has_outdated_is_still_marked_in_a_plain_table_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("a");
    outbox.wait_in_table("published_at is null", "");
    outbox.sql.execute(
        "insert into outbox_messages (payload) values ('b'); alter table outbox_messages rename created_at to inserted_at",
    );
    outbox.wait_in_table("published_at is null", "");
    assert!(!relay.log().contains("does not exist"), "{}", relay.log());
}

#[test]
fn a_new_column_changes_no_record_until_a_setting_names_it() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(
        &postgres,
        "create table outbox_messages (id bigserial primary key, partition_key text default 'k', payload text)",
    );
    outbox.run("setup");
    outbox.add("a");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_published("a");
    outbox.sql.execute(
        "alter table outbox_messages add entity_id text default 'entity', add aggregate_id text default 'other',
           add topic text, add type text default 'Placed', add headers json default '{}',
           add message_id uuid default gen_random_uuid()",
    );
    outbox.add("b");
    outbox.wait_published("a b");
    relay.stop();
    outbox.add("c");
    outbox.run("run --setup --until-caught-up");
    outbox.run("replay --id 3..3 --yes");
    let names =
        |record: &ConsumedRecord| record.headers.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>().join(" ");
    let records = outbox.records();
    assert_eq!(records.iter().map(names).collect::<Vec<_>>(), ["id token", "id token", "id token", "id origin"]);
    assert_eq!(records.iter().filter_map(|record| record.header("id")).collect::<Vec<_>>(), ["1", "2", "3", "3"]);
    assert_eq!(keys(&outbox), ["k"; 4]);

    outbox.set("COLUMNS_EVENT_TYPE", "type").add("d");
    outbox.catch_up();
    assert_eq!((outbox.records()[4].header("eventType").as_deref(), &*keys(&outbox)[4]), (Some("Placed"), "k"));
}

#[test]
fn the_mapping_survives_a_teardown_only_if_it_is_kept_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let table = "create table outbox_messages (id bigserial primary key, partition_key text default 'k', payload text)";
    for shards in ["", " --shards 2"] {
        let outbox = ShortPayloadOutbox::with(&postgres, table);
        outbox.run(&format!("setup{shards}"));
        outbox.sql.execute("alter table outbox_messages add type text default 'Placed'");
        for (teardown, event_type) in [("teardown --yes --keep-mapping", None), ("teardown --yes", Some("Placed"))] {
            let printed = outbox.run(teardown).stdout;
            assert_eq!(printed.contains("column mapping"), event_type.is_some(), "{printed}");
            outbox.run(&format!("setup{shards}"));
            outbox.run("setup --accept-gap");
            outbox.add("a");
            outbox.catch_up();
            assert_eq!(outbox.records().last().expect("a record").header("eventType").as_deref(), event_type);
        }
    }
}

#[test]
fn a_column_list_that_omits_a_detected_column_stops_the_relay() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "headers jsonb");
    outbox.run("setup");
    outbox.alter_publications("set table outbox_messages (id, aggregate_id, payload, created_at)");
    // The checkpoint now looks as if the slot had been created for this publication.
    outbox.sql.execute(
        "update walpost.checkpoint set fingerprint = regexp_replace(fingerprint, 'tables=[^ ]+', \
         (select 'tables=' || oid || '/' || xmin from pg_publication_rel))",
    );
    assert!(outbox.refuses("run --until-caught-up", 78).contains("omits headers"));
    outbox.run("setup");
    outbox.sql.execute("insert into outbox_messages (payload, headers) values ('a', '{\"tenant\": \"7\"}')");
    outbox.catch_up();
    assert_eq!(outbox.records()[0].header("tenant").as_deref(), Some("7"));
}

#[test]
fn a_column_list_that_omits_part_of_the_whole_row_is_reported() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("create publication walpost for table outbox_messages (id, aggregate_id, payload, created_at) with (publish = 'insert')");
    outbox.set("COLUMNS_PAYLOAD", "*").run("run --setup --until-caught-up");
    outbox.sql.execute("alter table outbox_messages add discount int");
    assert!(outbox.catch_up().stderr.contains("column list omits discount"));
}

#[test]
fn a_payload_that_moves_to_a_new_column_is_read_from_the_table_as_it_was_streamed() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("ON_NULL_PAYLOAD", "tombstone").run("setup");
    outbox.add("old");
    outbox.sql.execute(
        "alter table outbox_messages add body text; insert into outbox_messages (body) values ('new'), (null)",
    );
    outbox.configure("[columns]\npayload = [\"body\", \"payload\"]").catch_up();
    outbox.run("replay --all --yes");
    outbox.lose_slots();
    outbox.run("recover --all-rows --yes");
    assert_eq!(outbox.published(), ["old new tombstone"; 3].join(" "));
}

#[test]
fn the_key_changes_only_if_no_record_can_be_overtaken() {
    let postgres = Postgres::start_major(MAJOR);
    let mut sharded = ShortPayloadOutbox::new(&postgres, "customer text default 'c'");
    sharded.run("setup --shards 2");
    sharded.set("COLUMNS_AGGREGATE_ID", "customer");
    for command in ["setup", "setup --shards 3", "run --until-caught-up"] {
        assert!(sharded.refuses(command, 78).contains("sharded by aggregate_id"), "{command}");
    }
    sharded.refuses("doctor", 1);

    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add_too_large();
    outbox.catch_up();
    outbox.add("a");
    outbox.sql.execute("alter table outbox_messages add customer text default 'c'");
    outbox.add("b");
    assert!(outbox.set("COLUMNS_AGGREGATE_ID", "customer").refuses("run --until-caught-up", 78).contains("are parked"));
    outbox.sql.execute("delete from walpost.parked_messages");
    // The first row of the backlog has no such column.
    outbox.refuses("run --until-caught-up", 100);
    assert_eq!(outbox.published(), "");
    outbox.set("COLUMNS_AGGREGATE_ID", "customer,aggregate_id").catch_up();
    assert_eq!((outbox.published(), keys(&outbox)), ("a b".to_owned(), vec!["k".to_owned(), "c".to_owned()]));
}

#[test]
fn a_table_that_replaces_the_outbox_works_after_the_printed_statement() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("a");
    outbox.catch_up();
    outbox.sql.execute("alter table outbox_messages rename to outbox_old; create table outbox_messages (like outbox_old including all)");
    let statement = "ALTER PUBLICATION walpost DROP TABLE public.outbox_old";
    for command in ["setup --accept-gap", "recover --all-rows --yes"] {
        let said = outbox.refuses(command, 78);
        assert!(said.contains(statement), "{said}");
    }
    outbox.sql.execute(statement);
    outbox.run("setup --accept-gap");
    outbox.add("b");
    outbox.catch_up();
    assert_eq!(outbox.published(), "a b");
}

#[test]
fn tenants_come_and_go_without_stopping_the_others() {
    let postgres = Postgres::start_major(MAJOR);
    let tenant = |name: &str| {
        format!(
            "create schema {name}; create table {name}.outbox (message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS});"
        )
    };
    let mut outbox = ShortPayloadOutbox::with(&postgres, &["a", "b", "c", "d"].map(tenant).concat());
    let settings = "[postgres]\ntable = \"a.outbox\"\n[tables.\"b.outbox\"]\n[tables.\"c.outbox\"]\n";
    outbox.configure(settings).run("setup");
    outbox.sql.execute("insert into d.outbox (payload) values ('early')");
    let said = outbox.configure(&format!("{settings}[tables.\"d.outbox\"]\n")).run("setup").stdout;
    assert!(said.contains("table d.outbox: joined the publication with 1 existing row"), "{said}");

    let add = |tenant: &str| outbox.sql.execute(&format!("insert into {tenant}.outbox (payload) values ('{tenant}')"));
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    outbox.sql.execute("drop schema b cascade");
    add("a");
    outbox.wait_horizon();
    relay.stop();
    // The last row of a tenant is still in the WAL when its table is dropped.
    add("c");
    outbox.sql.execute("drop schema c cascade");
    add("d");
    outbox.catch_up();
    assert_eq!(outbox.published(), "early a c d");

    // Removing a table from the publication still causes a gap.
    outbox.sql.execute("alter publication walpost drop table d.outbox");
    outbox.refuses("run --until-caught-up", 100);
}

#[test]
fn default_or_foreign_partitions_are_warned_of() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(
        &postgres,
        &format!(
            "create table outbox_messages (id bigserial primary key, {EVENT_COLUMNS}) partition by range (id);
             create table rest partition of outbox_messages default"
        ),
    );
    assert!(outbox.run("setup").stdout.contains("has a default partition, rest"));
    let foreign = ShortPayloadOutbox::with(
        &postgres,
        &format!(
            "create table outbox_messages (id bigserial, {EVENT_COLUMNS}) partition by range (id);
             create foreign data wrapper nowhere; create server archive foreign data wrapper nowhere;
             create foreign table archived partition of outbox_messages for values from (-9) to (0) server archive"
        ),
    );
    assert!(foreign.run("setup").stdout.contains("is never published: archived"));
    assert_eq!(outbox.run("doctor --json").check("table.partitions").outcome, "warn");
}

#[test]
fn rows_before_one_that_cannot_be_converted_arrive() {
    let postgres = Postgres::start_major(MAJOR);
    let name = format!("win{}", unique());
    postgres
        .sql("postgres")
        .execute(&format!("create database {name} encoding 'WIN1252' locale 'C' template template0"));
    let outbox = ShortPayloadOutbox::in_database(&postgres, &name);
    outbox.sql.execute(&format!("create table outbox_messages (id bigserial primary key, {EVENT_COLUMNS})"));
    outbox.run("setup");
    assert_eq!(outbox.run("doctor --json").check("server.encoding").outcome, "warn");
    outbox.add("a");
    outbox.sql.execute(r"insert into outbox_messages (payload) values (E'\x9d')");
    let _relay = outbox.walpost("run").spawn();
    outbox.wait_published("a");
}

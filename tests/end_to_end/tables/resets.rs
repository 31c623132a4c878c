//! walpost fits the habits of frameworks: any start order, migrations, resets and loaded fixtures.

use kit::*;

const TABLE: &str = "create table outbox_messages (id bigserial primary key, aggregate_id text default 'k', \
    payload text, created_at timestamptz default now(), published_at timestamptz)";

fn migrate(outbox: &ShortPayloadOutbox, seed: &str) {
    outbox.sql.execute(&format!(
        "drop table if exists outbox_messages; {TABLE}; insert into outbox_messages (payload) values ('{seed}')"
    ));
}

#[test]
fn a_relay_that_started_before_the_migration_publishes_the_first_rows_even_after_a_crash() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "");
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_log("there is no table", seconds(40));
    relay.kill9();
    migrate(&outbox, "first");
    outbox.sql.execute("insert into outbox_messages (payload, created_at) values ('loaded', '2020-01-01')");
    assert!(outbox.refuses("run --setup --until-caught-up", 78).contains("walpost backfill"));
    outbox.sql.execute("delete from outbox_messages where payload = 'loaded'");
    // Only the stored moment shows that these rows are new.
    outbox.sql.execute("insert into outbox_messages (payload, published_at) values ('marked', now())");
    outbox.add("second");
    outbox.catch_up();
    assert_eq!(outbox.published(), "first marked second");
}

#[test]
fn a_relay_that_owns_nothing_publishes_the_first_rows_after_the_owner_has_run_setup() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    let relay = outbox.walpost("run").env("WALPOST_DATABASE_URL", url).spawn();
    relay.wait_log("there is no table", seconds(40));
    migrate(&outbox, "first");
    outbox.run(&format!("setup --grants {role}"));
    outbox.add("second");
    outbox.wait_published("first second");
}

#[test]
fn development_mode_follows_every_reset_and_refuses_a_served_database_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    let (name, relay) = (outbox.name.clone(), outbox.walpost("run --dev").spawn());
    migrate(&outbox, "1");
    outbox.wait_published("1");
    outbox.sql.execute("insert into outbox_messages default values");
    wait_for(seconds(40), "a parked message", || {
        outbox.sql.number("select count(*) from walpost.parked_messages") == 1
    });
    migrate(&outbox, "2");
    outbox.wait_published("1 2");
    let wait_leader = |sql: &Sql| {
        wait_for(seconds(40), "streaming", || {
            sql.is_true("select exists (select from walpost.checkpoint where leader_status ->> 'state' = 'streaming')")
        })
    };
    wait_leader(&outbox.sql);
    outbox.sql.execute("drop schema walpost cascade");
    outbox.wait_published("1 2 2");
    wait_leader(&outbox.sql);
    let server = postgres.sql("postgres");
    wait_for(seconds(40), "the database to be dropped", || {
        server.execute("select pg_terminate_backend(active_pid, 5000) from pg_replication_slots");
        server.try_execute(&format!("drop database {name} with (force)")).is_ok()
    });
    outbox.sql = postgres.create_database(&name);
    migrate(&outbox, "3");
    outbox.wait_published("1 2 2 3");
    wait_leader(&outbox.sql);
    relay.stop();

    outbox.add("4");
    outbox.run("run --dev --until-caught-up");
    outbox.catch_up();
    assert!(outbox.refuses("run --dev", 78).contains("an ordinary relay"));
    assert_eq!(outbox.walpost("run --dev").slot("another").output(seconds(60)).code, 78);
    assert_eq!(outbox.published(), "1 2 2 3 4");
}

#[test]
fn the_first_remedy_for_a_replaced_table_works_with_and_without_shards_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for setup in ["setup", "setup --shards 2"] {
        let outbox = ShortPayloadOutbox::with(&postgres, TABLE);
        outbox.run(setup);
        let relay = outbox.walpost("run").spawn();
        outbox.add("old");
        outbox.wait_published("old");
        outbox.wait_horizon();
        migrate(&outbox, "seed");
        relay.wait_state("publication_changed", seconds(40));
        let remedy = relay.status()["remedy"].to_string();
        assert_eq!(remedy.split('`').nth(1), Some("walpost recover --all-rows"), "{remedy}");
        outbox.run("recover --all-rows --dry-run");
        assert_eq!(outbox.sql.number(PUBLISHED_TABLES), 0);
        outbox.run("recover --all-rows --yes");
        outbox.add("later");
        outbox.wait_published("old seed later");
    }
}

#[test]
fn the_printed_migration_runs_in_a_transaction_after_a_reset_and_in_a_test_database() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, TABLE);
    outbox.run("setup");
    let migration = format!("begin; {} commit", outbox.run("setup --print --without-slot").stdout);
    outbox.sql.execute(&migration);
    outbox.catch_up();
    let test = ShortPayloadOutbox::with(&postgres, "");
    for seed in ["1", "2"] {
        migrate(&test, seed);
        test.sql.execute(&migration);
    }
    assert_eq!(
        test.sql.value("select string_agg(tablename, ' ') from pg_publication_tables where schemaname <> 'walpost'"),
        "outbox_messages"
    );
    assert_eq!(test.sql.value("select version || ' ' || format from walpost.schema_version"), "2 7");
    assert_eq!(test.sql.number("select count(*) from pg_replication_slots"), 1);
}

#[test]
fn marked_rows_are_published_with_a_warning_or_skipped() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "status text default 'NEW'");
    outbox.set("COLUMNS_PUBLISHED_AT", "status = 'SENT'").run("setup");
    for (skips, expected) in [("false", "loaded new"), ("true", "loaded new new")] {
        let relay = outbox.set("SKIP_MARKED_ROWS", skips).walpost("run").spawn();
        outbox.sql.execute("insert into outbox_messages (payload, status) values ('loaded', 'SENT'), ('new', default)");
        outbox.wait_published(expected);
        relay.wait_log("with status already set", seconds(10));
        assert_eq!(relay.metric("walpost_rows_inserted_marked_total", ""), Some(1.0));
        relay.stop();
    }
}

#[test]
fn a_history_that_was_restored_under_an_existing_slot_is_not_recovered_unasked() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, TABLE);
    outbox.run("setup");
    outbox.sql.execute("drop publication walpost; delete from walpost.checkpoint");
    migrate(&outbox, "history");
    outbox.sql.execute("update outbox_messages set created_at = '2020-01-01'; create publication walpost");
    outbox.sql.execute("alter publication walpost add table outbox_messages");
    assert!(outbox.refuses("recover --yes", 100).contains("--all-rows"));
}

#[test]
fn a_template_that_names_the_topic_column_applies_to_every_row() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "topic text not null default 'text'");
    assert!(outbox.run("setup").stdout.contains("has no effect"));
    let template = outbox.name.replace("text", "{topic}");
    outbox.set("TOPIC", &template).add("staged");
    assert!(!outbox.catch_up().stderr.contains("has no effect"));
    assert_eq!(outbox.published(), "staged");
}

#[test]
fn a_bad_first_row_fails_a_pipeline_until_it_is_corrected() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "topic text");
    outbox.sql.execute("insert into outbox_messages (payload, topic) values ('1', 'bad topic')");
    let said = outbox.set("ON_POISON", "stop").refuses("run --dev --until-caught-up", 100);
    for misleading in ["not published", "will not be published", "insert a corrected row"] {
        assert!(!said.contains(misleading), "{said}");
    }
    outbox.sql.execute("update outbox_messages set topic = null");
    outbox.run("run --dev --until-caught-up");
    assert_eq!(outbox.published(), "1");
}

#[test]
fn a_waiting_relay_asks_if_an_older_table_takes_the_name() {
    let postgres = Postgres::start_major(MAJOR);
    let table = format!(
        "create table earlier (id serial primary key, {EVENT_COLUMNS}); insert into earlier (payload) values ('old')"
    );
    let outbox = ShortPayloadOutbox::with(&postgres, &table);
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_log("there is no table", seconds(60));
    outbox.sql.execute("alter table earlier rename to outbox_messages");
    relay.wait_log("walpost setup --accept-gap", seconds(60));
    outbox.run("setup --accept-gap");
    outbox.add("new");
    outbox.wait_published("new");
}

#[test]
fn a_test_cleaner_that_empties_every_table_causes_no_duplicates() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, TABLE);
    let relay = outbox.walpost("run --dev").spawn();
    relay.wait_streaming();
    let has_checkpoint = "select exists (select from walpost.checkpoint where state = 'streaming')";
    let clean = "select 'truncate outbox_messages, ' || string_agg('walpost.' || tablename, ', ') || ' restart identity cascade'
                 from pg_tables where schemaname = 'walpost'";
    outbox.add("1");
    outbox.wait_published("1");
    outbox.sql.execute(&outbox.sql.value(clean));
    outbox.add("2");
    wait_for(seconds(40), "a new checkpoint", || outbox.sql.is_true(has_checkpoint));
    outbox.add("3");
    outbox.wait_published("1 2 3");
    relay.stop();

    outbox.sql.execute(&outbox.sql.value(clean));
    outbox.add("4");
    outbox.run("run --dev --until-caught-up");
    outbox.run("run --dev --until-caught-up");
    assert_eq!(outbox.published(), "1 2 3 4");
}

#[test]
fn setup_creates_the_table_for_settings_with_converters() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    outbox.set("CONNECT_KEY", "json").set("CONNECT_VALUE", "json");
    for print in ["--print", "--print --without-slot"] {
        assert!(outbox.run(&format!("setup --create-table {print}")).stdout.contains("CREATE TABLE"));
    }
    outbox.run("setup --create-table");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'k', 'E', '1')",
    );
    outbox.catch_up();
    assert_eq!(outbox.records()[0].key.as_deref(), Some(b"\"k\"".as_slice()));
}

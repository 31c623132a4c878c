//! `setup` creates what is missing, its printed SQL works as a migration, `teardown` removes what
//! `setup` created, and `doctor` finds what is wrong.

use kit::*;

#[test]
fn a_first_relay_that_sets_up_a_new_database_warns_of_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for table in [TablePreset::Walpost, TablePreset::Laravel] {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, table);
        let relay = fixture.walpost("run --setup").spawn();
        relay.wait_streaming();
        relay.stop();
        let log = relay.log();
        let warnings: Vec<&str> = log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")).collect();
        assert!(warnings.is_empty(), "{}: {warnings:#?}", table.preset());
    }
}

#[test]
fn setup_creates_the_table_on_request() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for table in TABLES {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, table);
        fixture.sql().execute("drop table outbox_messages");
        fixture.walpost("setup --create-table --preset").arg(table.preset()).succeeds(seconds(30));
        let workload = fixture.workload().rows(50);
        let expected = workload.run();
        fixture.catch_up(seconds(60));
        kafka.verify(&workload, &expected).assert_exactly_once();
    }
}

#[test]
fn setup_print_gives_a_working_migration_and_changes_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let printed = fixture.walpost("setup --print").succeeds(seconds(30)).stdout;
    assert_eq!(fixture.sql().number("select count(*) from pg_publication"), 0, "--print touched the database");
    // The statements are sent one at a time, as psql does, because a slot cannot be created in a transaction that has
    // written.
    let sql = fixture.sql();
    for statement in statements(&printed) {
        sql.execute(&statement);
    }
    let workload = fixture.workload().rows(50);
    let expected = workload.run();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// Statements end with a semicolon at the end of a line, unless that is inside a dollar-quoted block.
fn statements(sql: &str) -> Vec<String> {
    let lines = sql
        .lines()
        .filter(|line| !line.trim_start().starts_with("--"))
        .map(|line| line.split(" -- ").next().unwrap_or_default());
    let text: String = lines.map(|line| format!("{}\n", line.trim_end())).collect();
    let mut statements: Vec<String> = Vec::new();
    for part in text.split_inclusive(";\n").filter(|part| !part.trim().is_empty()) {
        match statements.last_mut() {
            Some(open) if open.matches("$walpost$").count() % 2 == 1 => open.push_str(part),
            _ => statements.push(part.to_owned()),
        }
    }
    statements
}

#[test]
fn a_role_with_the_printed_grants_and_no_more_is_enough_slow() {
    for major in MAJORS {
        let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(major));
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        fixture.sql().execute("create role relay login replication");
        fixture.walpost("setup --grants relay").succeeds(seconds(30));
        let workload = fixture.workload().rows(50);
        let expected = workload.run();
        let run = fixture
            .walpost("run --until-caught-up")
            .env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name));
        run.succeeds(seconds(60));
        kafka.verify(&workload, &expected).assert_exactly_once();
    }
}

#[test]
fn teardown_removes_what_setup_created() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.workload().rows(10).run();
    let unasked = fixture.walpost("teardown").output(seconds(30));
    assert_ne!(unasked.code, 0, "it destroyed without --yes and without a terminal");
    fixture.walpost("teardown --yes").succeeds(seconds(30));
    let sql = fixture.sql();
    assert_eq!(sql.number("select count(*) from pg_replication_slots"), 0);
    assert_eq!(sql.number("select count(*) from pg_publication"), 0);
    assert_eq!(sql.number("select count(*) from outbox_messages"), 10, "the application's table is not walpost's");
    fixture.walpost("setup").succeeds(seconds(30));
}

#[test]
fn teardown_says_which_rows_wait_and_leaves_a_publication_to_its_owner() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    fixture.sql().execute("create role relay login replication");
    fixture.walpost("setup --grants relay").env("WALPOST_AFTER_PUBLISH", "mark").succeeds(seconds(30));
    let as_relay = |arguments: &str| {
        let command = fixture.walpost(arguments).env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name));
        command.env("WALPOST_AFTER_PUBLISH", "mark").succeeds(seconds(60)).stdout
    };
    fixture.sql().execute("create table other (); drop table other");
    let kept = "publication walpost: kept, because it belongs to postgres, who can drop it with `walpost teardown` or \
         DROP PUBLICATION walpost";
    for _ in 0..2 {
        let said = as_relay("hand-back --yes");
        assert!(said.contains(kept) && said.contains("the polling relay can be started"), "{said}");
    }
    fixture.sql().execute("drop publication walpost");
    fixture.walpost("setup --grants relay").succeeds(seconds(30));
    fixture.sql().execute("create table other (); drop table other");
    let idle = fixture.walpost("teardown").output(seconds(30));
    assert!(idle.stdout.contains("it contains no outbox rows"), "{}", idle.stdout);
    fixture.workload().rows(3).run();
    let said = as_relay("teardown --yes");
    assert!(said.contains("that will not be published: 3") && said.contains(kept), "{said}");
}

/// The other program is a Postgres subscriber, so no checkpoint reveals its slot.
#[test]
fn teardown_keeps_a_publication_that_another_program_uses() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let sql = fixture.sql();
    sql.value("select pg_create_logical_replication_slot('other', 'pgoutput')");
    let columns = sql.value(
        "select string_agg(quote_ident(attname) || ' text', ', ') from pg_attribute \
         where attrelid = 'outbox_messages'::regclass and attnum > 0",
    );
    let other = postgres.create_database("other");
    other.execute(&format!(
        "create table outbox_messages ({columns}); create schema walpost; create table walpost.updated_rows ();
         create subscription other connection '{}' publication walpost with (create_slot = false, copy_data = false)",
        postgres.url(&fixture.name)
    ));
    let receives = |rows| {
        fixture.workload().rows(1).run();
        wait_for(seconds(60), "the subscriber's row", || other.number("select count(*) from outbox_messages") == rows);
    };
    receives(1);
    let remaining = "select (select string_agg(slot_name, ' ') from pg_replication_slots) || ' ' || count(*) \
                     from pg_publication";

    let said = fixture.walpost("teardown --yes").succeeds(seconds(30)).stdout;
    assert!(said.contains("publication walpost: kept, because slot other also uses it"), "{said}");
    assert_eq!(sql.value(remaining), "other 1");
    receives(2);

    // Postgres does not know the publication of a slot that is not being read.
    other.execute("alter subscription other disable");
    wait_for(seconds(30), "the slot to be released", || !sql.is_true("select active from pg_replication_slots"));
    fixture.walpost("setup").succeeds(seconds(30));
    fixture.walpost("teardown --yes --keep-publication").succeeds(seconds(30));
    assert_eq!(sql.value(remaining), "other 1");
    fixture.walpost("teardown --yes").succeeds(seconds(30));
    assert_eq!(sql.value(remaining), "other 0");
}

#[test]
fn an_unusable_table_is_refused_before_anything_is_created() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(17));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute(
        "alter table outbox_messages drop column aggregate_id, add aggregate_id text generated always as (payload ->> 'id') stored",
    );
    let setup = fixture.walpost("setup").output(seconds(30));
    assert!(
        setup.code == 78 && setup.stderr.contains("map a column that is not generated"),
        "{}: {}",
        setup.code,
        setup.stderr
    );
    assert_eq!(fixture.sql().number("select count(*) from pg_namespace where nspname = 'walpost'"), 0);
    let doctor = fixture.walpost("doctor").output(seconds(60)).stdout;
    assert!(
        doctor.contains("map a column that is not generated") && !doctor.contains("CREATE PUBLICATION"),
        "{doctor}"
    );
}

#[test]
fn another_relays_checkpoint_is_refused_until_it_is_adopted() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    fixture.sql().execute("update walpost.checkpoint set kafka_cluster_id = 'productionscluster0001'");
    let foreign = fixture.walpost("run --until-caught-up");
    let refused = foreign.output(seconds(60));
    assert_ne!(refused.code, 0, "staging took production's slot");
    assert!(refused.stderr.contains("--adopt"), "{}", refused.stderr);
    fixture.walpost("setup --adopt").succeeds(seconds(30));
    foreign.succeeds(seconds(60));
}

#[test]
fn doctor_passes_a_healthy_installation_and_names_each_fault_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.walpost("doctor").succeeds(seconds(60));
    let healthy: serde_json::Value =
        serde_json::from_str(&fixture.walpost("doctor --json").succeeds(seconds(60)).stdout).expect("JSON");
    assert!(healthy.is_object() || healthy.is_array());

    let sql = fixture.sql();
    let wrongs = [
        (
            "alter publication walpost set (publish = 'insert, update')",
            "alter publication walpost set (publish = 'insert')",
            "update",
        ),
        (
            "alter publication walpost drop table outbox_messages",
            "alter publication walpost add table outbox_messages",
            "outbox_messages",
        ),
    ];
    for (wrong, right, word) in wrongs {
        sql.execute(wrong);
        let doctor = fixture.walpost("doctor").output(seconds(60));
        sql.execute(right);
        assert_eq!(doctor.code, 1, "after {wrong}: {}", doctor.stdout);
        assert!(doctor.stdout.contains(word), "{}", doctor.stdout);
    }
    let nowhere = format!("127.0.0.1:{}", free_port());
    let doctor = fixture.walpost("doctor").env("WALPOST_BROKERS", &nowhere).output(seconds(90));
    assert_eq!(doctor.code, 1, "{}", doctor.stdout);
    assert!(doctor.stdout.contains(&nowhere), "{}", doctor.stdout);
}

#[test]
fn a_partitioned_outbox_is_published_through_its_root_table() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Debezium);
    fixture.sql().execute(
        "drop table outbox_messages;
         create table outbox_messages (id uuid not null, aggregatetype varchar(255) not null, aggregateid varchar(255) not null,
           type varchar(255) not null, payload jsonb) partition by hash (id);
         create table outbox_a partition of outbox_messages for values with (modulus 2, remainder 0);
         create table outbox_b partition of outbox_messages for values with (modulus 2, remainder 1)",
    );
    fixture.walpost("setup").succeeds(seconds(30));
    let workload = fixture.workload().rows(500);
    let expected = workload.run();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

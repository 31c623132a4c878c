//! The errors that a new user meets first. `run` stays up, is not ready and says what to do. Other commands exit with
//! the matching code.

use kit::*;

/// Starts a relay, and asserts that it is not ready and that its readiness probe and its log contain each of `words`.
#[track_caller]
fn assert_says(command: WalpostCommand, words: &[&str]) -> Walpost {
    let relay = command.spawn();
    let mut said = String::new();
    let all_said = |text: &str| words.iter().all(|word| text.to_lowercase().contains(&word.to_lowercase()));
    wait_for(seconds(45), &format!("{words:?} in what the probe says"), || {
        assert!(relay.is_running(), "run ended instead of waiting\n{}", relay.log_tail());
        said = relay.get("/readyz").map(|(_, body)| body).unwrap_or_default();
        all_said(&said)
    });
    assert!(!relay.readyz().0, "ready: {said}");
    // A separate thread writes the log, so the probe may respond first.
    wait_for(seconds(10), &format!("the log to say what the probe says: {said}"), || all_said(&relay.log()));
    assert!(relay.get("/livez").is_ok_and(|(code, _)| code == 200), "alive, whatever the two ends do");
    relay
}

#[test]
fn a_wrong_password_is_reported_without_being_shown() {
    let (kafka, postgres) =
        (Kafka::shared(), Postgres::builder(MAJOR).hba("host all relay 127.0.0.1/32 scram-sha-256").start());
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute("create role relay login superuser password 'right'");
    let url = |password: &str| format!("postgres://relay:{password}@127.0.0.1:{}/{}", postgres.port, fixture.name);
    let wrong = fixture.walpost("run").env("WALPOST_DATABASE_URL", url("secret-typo"));
    let relay = assert_says(wrong, &["password", "relay"]);
    assert!(!relay.log().contains("secret-typo"));
    let setup = fixture.walpost("setup").env("WALPOST_DATABASE_URL", url("secret-typo")).output(seconds(30));
    assert_eq!(setup.code, 77, "{}", setup.stderr);
}

#[test]
fn a_corrected_password_file_is_read_again() {
    let (kafka, postgres) =
        (Kafka::shared(), Postgres::builder(MAJOR).hba("host all relay 127.0.0.1/32 scram-sha-256").start());
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute("create role relay login superuser password 'right'");
    let file = new_dir("secret").join("password");
    std::fs::write(&file, "old\n").expect("a file for the password");
    let relay = assert_says(
        fixture
            .walpost("run")
            .env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name))
            .env("WALPOST_POSTGRES_PASSWORD_FILE", file.to_str().expect("a plain path")),
        &["password"],
    );
    std::fs::write(&file, "right\n").expect("a file for the password");
    relay.wait_streaming();
    relay.stop();
}

#[test]
fn postgres_19_needs_no_change_of_wal_level() {
    let postgres = Postgres::start_major(19);
    let outbox = NumberedOutbox::without_setup(&postgres, Kafka::shared());
    assert_eq!(outbox.sql.value("show effective_wal_level"), "replica");
    let check = outbox.fixture.walpost("doctor --json").output(seconds(60)).check("server.wal_level");
    assert_eq!(check.outcome, "ok", "{check:?}");
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    outbox.insert([1]);
    outbox.fixture.catch_up(seconds(30));
    outbox.wait_arrived(&[1]);

    // Without its last logical slot, the server stops writing what decoding needs. A recovery enables it again.
    outbox.sql.execute(&format!("select pg_drop_replication_slot('{}')", outbox.fixture.name));
    wait_for(seconds(30), "decoding to be disabled", || outbox.sql.value("show effective_wal_level") == "replica");
    outbox.insert([2]);
    outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
    outbox.insert([3]);
    outbox.fixture.catch_up(seconds(30));
    outbox.wait_contains([1, 2, 3]);
}

#[test]
fn wal_level_replica_is_reported_with_its_remedy() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::builder(MAJOR).conf("wal_level = replica").start());
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    assert_says(fixture.walpost("run --setup"), &["wal_level", "logical", "restart"]);
    let setup = fixture.walpost("setup").output(seconds(30));
    assert_eq!(setup.code, 78, "{}", setup.stderr);
    assert!(setup.stderr.contains("wal_level") || setup.stdout.contains("wal_level"), "{setup:?}");
}

#[test]
fn a_role_without_privileges_is_named() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute("create role nobody_much login");
    let run = fixture.walpost("run").env("WALPOST_DATABASE_URL", postgres.url_as("nobody_much", &fixture.name));
    assert_says(run, &["nobody_much"]);
}

#[test]
fn a_missing_table_is_named() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let run = fixture.walpost("run --setup").env("WALPOST_TABLE", "outbox_mesages");
    assert_says(run, &["outbox_mesages"]);
}

#[test]
fn a_database_without_setup_points_to_setup() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    assert_says(fixture.walpost("run"), &["walpost setup"]);
}

#[test]
fn a_publication_with_another_table_is_reported() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute("create table billing (like outbox_messages including all)");
    fixture.sql().execute("alter publication walpost add table billing");
    let setup = fixture.walpost("setup").succeeds(seconds(30));
    assert!(setup.stdout.contains("skips the rows of public.billing"), "{}", setup.stdout);
    let doctor = fixture.walpost("doctor --json").output(seconds(60));
    assert!(doctor.check("publication.foreign_tables").remedy.contains("settings"), "{}", doctor.stdout);
}

#[test]
fn topics_are_created_as_configured() {
    let (kafka, postgres) = (Kafka::shared_without_auto_create(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(20);
    let expected = workload.run();
    let run = fixture.walpost("run --until-caught-up --topics-create partitions=7,replication=1");
    run.succeeds(seconds(60));
    assert!(workload.topics().iter().all(|topic| kafka.partition_count(topic) == 7));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn an_unreachable_broker_is_named_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.workload().rows(5).run();
    let nowhere = format!("127.0.0.1:{}", free_port());
    assert_says(fixture.walpost("run").env("WALPOST_BROKERS", &nowhere), &[&nowhere]);
    let one_shot = fixture.walpost("run --until-caught-up").env("WALPOST_BROKERS", &nowhere).output(seconds(120));
    assert_eq!(one_shot.code, 69, "{}", one_shot.stderr);
}

#[test]
fn an_unreachable_postgres_is_named() {
    let nowhere = free_port();
    let url = format!("postgres://app@127.0.0.1:{nowhere}/app");
    let run = walpost("run").env("WALPOST_DATABASE_URL", &url).env("WALPOST_BROKERS", Kafka::shared().bootstrap());
    assert_says(run, &[&nowhere.to_string()]);
    let setup = walpost("setup").env("WALPOST_DATABASE_URL", &url).output(seconds(60));
    assert_eq!(setup.code, 69, "{}", setup.stderr);
}

/// If another client holds the slot, the relay names that client, waits, and takes the slot once it is free.
#[test]
fn a_slot_in_use_is_named_and_not_torn_down() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let first = fixture.walpost("run").spawn();
    first.wait_streaming();
    let doctor = fixture.walpost("doctor").output(seconds(60));
    assert!(doctor.stdout.contains("pid "), "doctor does not say who holds the slot: {}", doctor.stdout);
    let teardown = fixture.walpost("teardown --yes").output(seconds(30));
    assert_ne!(teardown.code, 0, "teardown dropped a slot that is in use");
    assert!(first.is_running() && first.state() == "streaming");
    first.stop();
}

#[test]
fn a_misspelt_publication_points_to_the_setting_and_needs_no_recovery() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let misspelt = |arguments| fixture.walpost(arguments).env("WALPOST_PUBLICATION", "walpots").output(seconds(60));
    let (run, doctor) = (misspelt("run --until-caught-up"), misspelt("doctor"));
    assert_eq!((run.code, doctor.code), (78, 1), "{run:?}\n{doctor:?}");
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    let setup = misspelt("setup");
    relay.stop();
    assert_ne!(setup.code, 0, "{setup:?}");
    assert_eq!(fixture.sql().number("select count(*) from pg_publication where pubname = 'walpots'"), 0);
    for text in [run.stderr, doctor.stdout, setup.stderr] {
        assert!(text.contains("set postgres.publication") && !text.contains("walpost recover"), "{text}");
    }
    fixture.catch_up(seconds(60));

    // Without a running relay, a new name is how an operator gives walpost a publication of its own.
    let is_free = || !fixture.sql().is_true("select bool_or(active) from pg_replication_slots");
    wait_for(seconds(30), "the slot to be released", is_free);
    let switched = misspelt("setup");
    assert_eq!(switched.code, 100, "{switched:?}");
    assert_eq!(fixture.sql().number("select count(*) from pg_publication where pubname in ('walpost', 'walpots')"), 2);
}

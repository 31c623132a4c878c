//! The slot is lost, recreated, in use, impossible to create, or held back by another transaction.

use kit::*;

fn slots(postgres: &Postgres) -> i64 {
    postgres.sql("postgres").number("select count(*) from pg_replication_slots")
}

/// If a streaming relay loses its slot, it reports that immediately and stays up. It neither creates a new slot nor
/// retries forever.
#[test]
fn a_slot_that_is_dropped_under_a_running_relay_is_lost_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    let slot = &outbox.fixture.name;
    let pid = postgres.walsender(slot).expect("a walsender");
    wait_for(seconds(30), "a moment in which the slot is inactive", || {
        outbox.sql.value(&format!("select pg_terminate_backend({pid})"));
        outbox.sql.execute(&format!(
            "select pg_terminate_backend(active_pid) from pg_replication_slots where slot_name = '{slot}'"
        ));
        outbox.sql.try_execute(&format!("select pg_drop_replication_slot('{slot}')")).is_ok()
    });
    outbox.insert([2]);
    relay.wait_state("lost", seconds(30));
    let lines = relay.log().lines().count();
    hold(seconds(5), "the relay stays up, reports the lost slot and creates no new one", || {
        relay.state() == "lost" && slots(&postgres) == 0 && relay.log().lines().count() < lines + 20
    });
    assert!(
        relay.readyz().1.contains("setup --accept-gap") || relay.status()["remedy"].to_string().contains("walpost ")
    );
    relay.stop();
}

/// A recreated slot has the same name, but it lacks the transactions that committed in between.
#[test]
fn a_recreated_slot_is_a_gap() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for plugin in ["pgoutput", "test_decoding"] {
        let outbox = NumberedOutbox::new(&postgres, kafka);
        outbox.insert([1]);
        outbox.fixture.catch_up(seconds(40));
        let slot = &outbox.fixture.name;
        outbox.sql.value(&format!("select pg_drop_replication_slot('{slot}')"));
        outbox.insert([2, 3]);
        outbox.sql.value(&format!("select pg_create_logical_replication_slot('{slot}', '{plugin}')"));
        outbox.insert([4]);
        let relay = outbox.fixture.walpost("run").spawn();
        wait_for(seconds(40), "the relay to refuse to stream", || {
            relay.try_status().is_some_and(|status| !status["reason"].as_str().unwrap_or_default().is_empty())
                && !["starting", "streaming", "catching_up", ""].contains(&relay.state().as_str())
                || plugin == "test_decoding" && relay.log().contains("test_decoding")
        });
        assert!(!relay.readyz().0, "{}", relay.status());
        if plugin == "pgoutput" {
            assert_eq!(relay.state(), "gap");
        }
        assert_eq!(outbox.arrived(), [1]);
        relay.stop();
    }
}

/// A slot of another database indicates a wrong setting and not a lost slot, although the server uses one SQLSTATE for
/// both.
#[test]
fn a_slot_of_another_database_is_not_reported_as_lost() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (ours, theirs) = (NumberedOutbox::new(&postgres, kafka), NumberedOutbox::new(&postgres, kafka));
    let wrong = ours.fixture.walpost("run").slot(&theirs.fixture.name).spawn();
    wait_for(seconds(40), "the other database's name", || {
        wrong.get("/readyz").is_ok_and(|(code, said)| code == 503 && said.contains(&theirs.fixture.name))
    });
    assert_ne!(wrong.state(), "lost");
    wrong.stop();
    theirs.insert([1]);
    theirs.fixture.catch_up(seconds(40));
    theirs.wait_arrived(&[1]);
}

/// Postgres 18 can invalidate a slot that has been idle for too long. The cause is not the WAL size limit, so the
/// remedy differs.
#[test]
fn a_slot_that_was_idle_for_too_long_is_lost_for_that_reason() {
    let (kafka, postgres) =
        (Kafka::shared(), Postgres::builder(18).conf("idle_replication_slot_timeout = '2s'").start());
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let doctor = outbox.fixture.walpost("doctor --json").output(seconds(60));
    assert_ne!(doctor.check("server.idle_slot_timeout").outcome, "ok");
    let slot = &outbox.fixture.name;
    wait_for(seconds(40), "the server to invalidate the slot", || {
        outbox.sql.execute("checkpoint");
        let reason = outbox
            .sql
            .optional(&format!("select invalidation_reason from pg_replication_slots where slot_name = '{slot}'"));
        reason.as_deref() == Some("idle_timeout")
    });
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_state("lost", seconds(30));
    let said = relay.status().to_string();
    assert!(said.contains("idle_replication_slot_timeout") && !said.contains("max_slot_wal_keep_size"), "{said}");
    relay.stop();
}

/// The server has no free slot or walsender. walpost names the limit if an operator must raise it, and waits if the
/// shortage is temporary.
#[test]
fn limits_of_the_server_are_named_or_waited_for() {
    let kafka = Kafka::shared();
    let postgres = Postgres::builder(MAJOR).conf("max_replication_slots = 1").conf("max_wal_senders = 1").start();
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    outbox.sql.value("select pg_create_physical_replication_slot('somebody_elses')");
    let setup = outbox.fixture.walpost("setup").output(seconds(30));
    assert_ne!(setup.code, 0);
    assert!(setup.stderr.contains("max_replication_slots"), "{}", setup.stderr);
    outbox.sql.value("select pg_drop_replication_slot('somebody_elses')");
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    // The relay's slot already exists, so it does not matter that no slot is free.
    outbox.fixture.walpost("setup").succeeds(seconds(30));
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    relay.kill9();
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([2]);
    outbox.wait_contains([1, 2]);
    let second = outbox.fixture.walpost("run").spawn();
    wait_for(seconds(30), "the second relay to report why it is waiting", || {
        second.get("/readyz").is_ok_and(|(_, said)| said.contains("pid ") || said.contains("max_wal_senders"))
    });
    relay.stop();
    second.wait_streaming();
    second.stop();
}

/// Creating a slot waits for all running transactions. The relay names the transaction that it waits for, continues
/// once it ends, and leaves no incomplete slot behind.
#[test]
fn a_first_start_names_the_open_transaction_that_it_waits_for() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, kafka);
    let other = outbox.fixture.sql();
    other.execute("create table theirs (n int); begin; insert into theirs values (1)");
    let pid = other.value("select pg_backend_pid()");
    let relay = outbox.fixture.walpost("run --setup").spawn();
    relay.wait_log(&format!("pid {pid}"), seconds(30));
    assert!(relay.get("/livez").is_ok_and(|(code, _)| code == 200));
    other.execute("commit");
    relay.wait_streaming();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    relay.stop();
    assert_eq!(slots(&postgres), 1);
}

/// WAL that an open transaction retains is not attributed to the relay. The status reports retained WAL and lag
/// separately.
#[test]
fn wal_retained_by_an_open_transaction_is_not_counted_as_lag_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    let other = postgres.create_database("elsewhere");
    other.execute("create table theirs (n int); begin; insert into theirs values (1)");
    outbox.sql.execute("create table busy (filler text)");
    for _ in 0..3 {
        outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 30000)");
        outbox.sql.execute("checkpoint");
    }
    outbox.fixture.wait_slot_follows(seconds(30));
    wait_for(seconds(30), "the retained WAL to differ from the lag", || {
        let (retained, lag) =
            (relay.metric("walpost_slot_retained_wal_bytes", ""), relay.metric("walpost_slot_lag_bytes", ""));
        retained.zip(lag).is_some_and(|(retained, lag)| retained > 80e6 && lag < 10e6)
    });
    relay.stop();
}

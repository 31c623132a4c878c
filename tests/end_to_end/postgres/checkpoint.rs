//! An LSN is confirmed to Postgres only after `walpost.checkpoint` holds it. The checkpoint is also how the relay
//! detects a moved, recreated or lost slot and a changed publication.

use kit::*;

#[test]
fn the_slot_is_never_ahead_of_the_checkpoint_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let load = fixture.workload().transactions_per_second(100).start();
    let relay = fixture.walpost("run").env("WALPOST_FEEDBACK_INTERVAL", "50ms").spawn();
    relay.wait_published(100, seconds(40));
    let sql = fixture.sql();
    let slot = format!("select confirmed_flush_lsn from pg_replication_slots where slot_name = '{}'", fixture.name);
    let mut positions = std::collections::BTreeSet::new();
    wait_count(seconds(20), "different confirmed positions", 8, || {
        // The slot is read first, because the checkpoint can only advance meanwhile.
        let confirmed = sql.value(&slot);
        let recorded = sql.is_true(&format!(
            "select confirmed_lsn >= '{confirmed}'::pg_lsn from walpost.checkpoint where slot_name = '{}'",
            fixture.name
        ));
        assert!(recorded, "the slot is at {confirmed}, ahead of the checkpoint");
        positions.insert(confirmed);
        positions.len() as u64
    });
    drop(load);
    relay.stop();
}

/// Asserts that the relay reaches a state that needs an operator. It stays up, is not ready, reports a reason and a
/// remedy, and reads nothing.
#[track_caller]
fn assert_needs_operator(fixture: &OutboxFixture, relay: &Walpost, state: &str) {
    assert_needs_operator_with(&fixture.walpost("run --until-caught-up"), relay, state);
}

#[track_caller]
fn assert_needs_operator_with(one_shot: &WalpostCommand, relay: &Walpost, state: &str) {
    relay.wait_state(state, seconds(30));
    let (ready, sentence) = relay.readyz();
    assert!(!ready && sentence.len() > 20, "/readyz says {sentence:?}");
    let status = relay.status();
    for field in ["reason", "remedy"] {
        assert!(status[field].as_str().is_some_and(|text| !text.is_empty()), "no {field}: {status}");
    }
    assert!(status["remedy"].as_str().is_some_and(|remedy| remedy.contains("walpost ")), "{status}");
    assert!(relay.is_running(), "it must stay up, or its state cannot be seen");
    let one_shot = one_shot.output(seconds(60));
    assert_eq!(one_shot.code, 100, "a person must decide: {}", one_shot.stderr);
}

/// Accepts the gap, and asserts that rows are published again.
#[track_caller]
fn accept_gap_and_continue(fixture: &OutboxFixture, kafka: &Kafka) {
    fixture.walpost("setup --accept-gap").succeeds(seconds(30));
    let workload = fixture.workload().rows(50);
    let expected = workload.run();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn a_slot_that_was_moved_is_a_gap() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let workload = fixture.workload().rows(20);
    workload.run();
    fixture.sql().value(&format!("select pg_replication_slot_advance('{}', pg_current_wal_lsn())", fixture.name));
    let relay = fixture.walpost("run").spawn();
    assert_needs_operator(&fixture, &relay, "gap");
    assert_eq!(relay.published(), 0);
    assert_eq!(kafka.count(&workload.topics().each_ref().map(String::as_str)), 0);
    relay.stop();
    accept_gap_and_continue(&fixture, kafka);
}

#[test]
fn a_dropped_slot_is_lost_and_never_recreated_silently() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let drop_slot = format!("select pg_drop_replication_slot('{}')", fixture.name);
    fixture.sql().value(&drop_slot);
    let relay = fixture.walpost("run --setup").spawn();
    assert_needs_operator(&fixture, &relay, "lost");
    assert_eq!(postgres.walsender(&fixture.name), None);
    assert_eq!(
        fixture
            .sql()
            .number(&format!("select count(*) from pg_replication_slots where slot_name = '{}'", fixture.name)),
        0
    );
    relay.stop();
    accept_gap_and_continue(&fixture, kafka);
}

#[test]
fn a_slot_that_outgrew_its_limit_is_lost_slow() {
    let kafka = Kafka::shared();
    let postgres = Postgres::builder(MAJOR).conf("max_slot_wal_keep_size = 32MB").conf("max_wal_size = 64MB").start();
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let sql = fixture.sql();
    sql.execute("create table busy (filler text)");
    sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 120000)");
    wait_for(seconds(40), "the server to invalidate the slot", || {
        sql.execute("checkpoint");
        sql.value(&format!("select wal_status from pg_replication_slots where slot_name = '{}'", fixture.name))
            == "lost"
    });
    let run = || fixture.walpost("run").env("WALPOST_AUTO_RECOVER", "never");
    let relay = run().spawn();
    assert_needs_operator_with(&run().arg("--until-caught-up"), &relay, "lost");
    relay.stop();
    accept_gap_and_continue(&fixture, kafka);
}

#[test]
fn a_changed_publication_stops_the_relay() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    let sql = fixture.sql();
    sql.execute("alter publication walpost drop table outbox_messages");
    // These rows never appear in the stream, and the relay must detect that.
    fixture.workload().rows(20).run();
    sql.execute("alter publication walpost add table outbox_messages");
    fixture.workload().rows(20).run();
    assert_needs_operator(&fixture, &relay, "publication_changed");
    relay.stop();
    accept_gap_and_continue(&fixture, kafka);
}

/// `setup` also works while rows are missing. It creates the missing objects, but the gap remains until an operator
/// decides how to handle it.
#[test]
fn setup_repairs_a_publication_and_hides_no_gap() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    outbox.insert([1]);
    outbox.fixture.catch_up(seconds(40));
    outbox.sql.execute("alter publication walpost drop table outbox_messages");
    outbox.insert([2]);
    // A role that may not repair the publication gets the same report.
    outbox.sql.execute("create role relay login replication");
    outbox.sql.execute(include_str!("../../../sql/003_grants.sql"));
    let url = postgres.url_as("relay", &outbox.fixture.name);
    let refused = outbox.fixture.walpost("setup").env("WALPOST_DATABASE_URL", url).output(seconds(30));
    assert_eq!(refused.code, 100, "a person must decide: {}", refused.stderr);
    assert!(refused.stdout.contains("warning: not all missing objects could be created"), "{}", refused.stdout);
    for repairs in [true, false] {
        let refused = outbox.fixture.walpost("setup").output(seconds(30));
        assert_eq!(refused.stderr.contains("the publication was repaired"), repairs, "{}", refused.stderr);
        assert!(!repairs || !refused.stderr.contains("with `walpost setup`"), "{}", refused.stderr);
        assert_eq!(refused.code, 100, "a person must decide: {}", refused.stderr);
        assert!(refused.stderr.contains("walpost recover"), "{}", refused.stderr);
        assert_eq!(
            outbox.sql.number(
                "select count(*) from pg_publication_tables where pubname = 'walpost' and schemaname <> 'walpost'"
            ),
            1
        );
    }
    assert_eq!(outbox.fixture.walpost("run --until-caught-up").output(seconds(60)).code, 100);
    outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
    outbox.insert([3]);
    outbox.fixture.catch_up(seconds(60));
    outbox.wait_contains([1, 2, 3]);
}

/// An idle relay also notices the change, and releases the slot for the recovery.
#[test]
fn an_idle_relay_notices_a_publication_change_and_releases_the_slot() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    outbox.fixture.wait_slot_follows(seconds(30));
    outbox.sql.execute("alter publication walpost drop table outbox_messages");
    relay.wait_state("publication_changed", seconds(15));
    outbox.insert([2, 3]);
    let refused = outbox.fixture.walpost("setup").output(seconds(30));
    assert_eq!(refused.code, 100, "{}", refused.stderr);
    outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
    relay.wait_streaming();
    outbox.insert([4]);
    outbox.wait_contains([1, 2, 3, 4]);
    relay.stop();
    let mut firsts = outbox.arrived();
    let mut seen = std::collections::HashSet::new();
    firsts.retain(|&number| seen.insert(number));
    assert_eq!(firsts, [1, 2, 3, 4], "first arrivals, in their order");
}

/// If the table is added back immediately, no periodic check sees the change. Later rows must wait until the relay
/// knows what happened.
#[test]
fn no_row_overtakes_rows_that_a_publication_change_omitted_slow() {
    for major in [14, 18] {
        let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(major));
        let outbox = NumberedOutbox::new(&postgres, kafka);
        let relay = outbox.fixture.walpost("run").spawn();
        outbox.insert([1]);
        outbox.wait_arrived(&[1]);
        outbox.sql.execute("alter publication walpost drop table outbox_messages");
        outbox.insert([2]);
        outbox.sql.execute("alter publication walpost add table outbox_messages");
        outbox.insert([3, 4]);
        relay.wait_state("publication_changed", seconds(15));
        assert_eq!(outbox.arrived(), [1], "Postgres {major}");
        outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
        relay.wait_streaming();
        outbox.insert([5]);
        outbox.wait_contains([1, 2, 3, 4, 5]);
        relay.stop();
        let mut firsts = outbox.arrived();
        let mut seen = std::collections::HashSet::new();
        firsts.retain(|&number| seen.insert(number));
        assert_eq!(firsts, [1, 2, 3, 4, 5], "first arrivals on Postgres {major}, in their order");
    }
}

#[test]
fn a_restored_database_is_not_mistaken_for_the_original() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    // As after a dump and a restore, the checkpoint exists but the slot does not.
    let sql = fixture.sql();
    sql.value(&format!("select pg_drop_replication_slot('{}')", fixture.name));
    sql.execute("update walpost.checkpoint set system_identifier = '7000000000000000001'");
    let relay = fixture.walpost("run").spawn();
    wait_for(seconds(30), "the relay to refuse to stream", || ["lost", "gap"].contains(&relay.state().as_str()));
    assert!(!relay.readyz().0);
    relay.stop();
}

/// A relay that waits for a lock on the checkpoint at its start reports that wait.
#[test]
fn a_start_that_waits_for_a_lock_on_the_checkpoint_says_so_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let holder = fixture.sql();
    holder.execute("begin");
    holder.execute("select from walpost.checkpoint for update");
    let workload = fixture.workload().rows(100);
    let expected = workload.run();
    let relay = fixture.walpost("run").spawn();
    wait_for(seconds(30), "the relay to report what it is waiting for", || {
        relay.get("/readyz").is_ok_and(|(code, why)| code == 503 && why.contains("walpost.checkpoint"))
    });
    holder.execute("rollback");
    relay.wait_published(100, seconds(30));
    relay.stop();
    kafka.verify(&workload, &expected).assert_at_least_once();
}

/// If a second relay is mistakenly configured with another publication, only that relay is blocked. The streaming relay
/// continues.
#[test]
fn a_relay_with_another_publication_does_not_stop_the_one_that_streams() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    outbox.fixture.sql().execute("create publication another for table outbox_messages");
    let other = outbox.fixture.walpost("run").env("WALPOST_PUBLICATION", "another").spawn();
    other.wait_state("publication_changed", seconds(40));
    outbox.insert([2]);
    outbox.wait_arrived(&[1, 2]);
    other.stop();
    // The relay writes its checkpoint at least once a second while rows arrive, so it would notice a changed
    // checkpoint.
    let confirmed = outbox.end_of_wal();
    outbox.insert([3]);
    wait_for(seconds(20), "the confirmed position to pass the second-to-last row", || outbox.is_confirmed(&confirmed));
    assert_eq!(relay.state(), "streaming");
    relay.stop();
}

//! Standbys, promotions and copies: what a relay may conclude about a server that answers at the known address.

use kit::*;

/// Builds the command that runs the same relay against another server.
fn at(outbox: &NumberedOutbox, postgres: &Postgres) -> WalpostCommand {
    outbox.fixture.walpost("run").env("WALPOST_DATABASE_URL", postgres.url(&outbox.fixture.name))
}

/// Gives the outbox's relays a connection string that lists a second server.
fn list_standby(outbox: &mut NumberedOutbox, primary: &Postgres, standby: &Postgres) {
    let (hosts, name) = (format!("127.0.0.1:{},127.0.0.1:{}", primary.port, standby.port), &outbox.fixture.name);
    outbox.fixture.url = format!("postgres://postgres@{hosts}/{name}?target_session_attrs=read-write");
}

#[track_caller]
fn promote(postgres: &Postgres) {
    assert!(postgres.sql("postgres").is_true("select pg_promote(true, 30)"));
}

#[track_caller]
fn wait_not_ready(relay: &Walpost, word: &str) {
    wait_for(seconds(40), &format!("a relay that is not ready and says {word:?}"), || {
        relay.get("/readyz").is_ok_and(|(code, said)| code == 503 && said.contains(word))
    });
}

/// After an asynchronous failover without the slot, the new primary lacks the last published rows, and a slot created
/// on it lacks earlier commits. The relay ignores neither gap.
#[test]
fn a_promoted_server_without_the_slot_stops_the_relay_slow() {
    let kafka = Kafka::shared();
    let mut old = Postgres::start_major(MAJOR);
    let mut outbox = NumberedOutbox::new(&old, kafka);
    outbox.insert([1]);
    outbox.fixture.catch_up(seconds(40));
    let mut new = old.copy(true, &[]);
    outbox.reconnect();
    list_standby(&mut outbox, &old, &new);
    outbox.fixture.catch_up(seconds(40));
    let end = outbox.end_of_wal();
    wait_for(seconds(30), "the standby to catch up", || {
        new.sql("postgres").is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'"))
    });
    // The relay does not stream from a standby but waits, because it may be promoted at any moment.
    let relay = at(&outbox, &new).env("WALPOST_AUTO_RECOVER", "never").spawn();
    wait_not_ready(&relay, "recovery");
    assert_eq!(
        outbox
            .fixture
            .walpost("setup")
            .env("WALPOST_DATABASE_URL", new.url(&outbox.fixture.name))
            .output(seconds(30))
            .code,
        75
    );

    new.stop(ShutdownMode::Fast, seconds(20));
    outbox.insert([2]);
    outbox.fixture.catch_up(seconds(40));
    outbox.wait_arrived(&[1, 2]);
    old.kill9();
    new.start();
    promote(&new);
    relay.wait_state("lost", seconds(60));
    let sql = new.sql(&outbox.fixture.name);
    sql.execute(&outbox.row("k", [3]));
    sql.value(&format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", outbox.fixture.name));
    sql.execute(&outbox.row("k", [4]));
    relay.wait_state("gap", seconds(60));
    assert_eq!(outbox.arrived(), [1, 2]);
    let url = new.url(&outbox.fixture.name);
    outbox.fixture.walpost("setup --accept-gap").env("WALPOST_DATABASE_URL", url).succeeds(seconds(30));
    sql.execute(&outbox.row("k", [5]));
    outbox.wait_contains([5]);
    assert!(!outbox.arrived().contains(&3), "what the gap is about");
    relay.stop();
}

/// From Postgres 17 on, the standby has a slightly older copy of the slot. No row is lost or reordered, and rows that
/// are streamed again are skipped.
#[test]
fn a_slot_that_was_copied_to_the_standby_loses_nothing_slow() {
    let kafka = Kafka::shared();
    let mut old = Postgres::start_major(17);
    let mut outbox = NumberedOutbox::new(&old, kafka);
    let flag = format!("select failover from pg_replication_slots where slot_name = '{}'", outbox.fixture.name);
    assert!(outbox.sql.is_true(&flag), "setup asks for a slot that standbys copy");
    outbox.sql.value("select pg_create_physical_replication_slot('standby', true)");
    let new =
        old.copy(true, &["primary_slot_name = 'standby'", "hot_standby_feedback = on", "sync_replication_slots = on"]);
    outbox.reconnect();
    list_standby(&mut outbox, &old, &new);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert(1..=10);
    outbox.wait_arrived(&Vec::from_iter(1..=10));
    outbox.sql.execute("create table busy (filler text)");
    let synced = format!(
        "select synced and not temporary from pg_replication_slots where slot_name = '{}'",
        outbox.fixture.name
    );
    wait_for(seconds(60), "a copied slot", || {
        // The copied slot becomes persistent only once the original has advanced past the WAL that the standby lacks.
        outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 500)");
        outbox.sql.value("select pg_log_standby_snapshot()");
        new.sql("postgres").is_true(&synced)
    });
    outbox.insert(11..=20);
    outbox.wait_arrived(&Vec::from_iter(1..=20));
    let end = outbox.end_of_wal();
    wait_for(seconds(30), "the standby to catch up", || {
        new.sql("postgres").is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'"))
    });
    relay.kill9();
    old.kill9();
    promote(&new);
    new.sql(&outbox.fixture.name).execute(&outbox.row("k", 21..=30));
    let relay = at(&outbox, &new).spawn();
    outbox.wait_arrived(&Vec::from_iter(1..=30));
    let tokens: Vec<PositionToken> = kafka
        .read(&[&outbox.topic])
        .iter()
        .map(|record| PositionToken::parse(&record.header("token").expect("a token")).expect("a token"))
        .collect();
    assert!(tokens.windows(2).all(|pair| pair[0] < pair[1]), "a consumer can tell old from new: {tokens:?}");
    assert!(tokens[29].epoch > tokens[0].epoch, "a new history is a new epoch");
    relay.stop();
}

/// A copy of a production database has the checkpoint but no slot. A relay with the production settings does not
/// publish from it.
#[test]
fn a_copy_of_the_server_publishes_nothing_by_itself_slow() {
    let (kafka, mut original) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = NumberedOutbox::new(&original, kafka);
    outbox.insert([1]);
    outbox.fixture.catch_up(seconds(40));
    let copy = original.copy(false, &[]);
    outbox.reconnect();
    let sql = copy.sql(&outbox.fixture.name);
    sql.execute(&outbox.row("k", [2]));
    let relay = at(&outbox, &copy).args("--setup").spawn();
    wait_not_ready(&relay, "may be a copy");
    assert_eq!(sql.number("select count(*) from pg_replication_slots"), 0);
    relay.stop();
    outbox.insert([3]);
    outbox.fixture.catch_up(seconds(40));
    assert_eq!(outbox.arrived(), [1, 3], "the original is untouched");
}

/// A server that waits for a standby sends nothing, although rows commit. The relay must not report that as an idle
/// stream.
#[test]
fn a_server_that_waits_for_a_standby_is_reported() {
    let (kafka, postgres) =
        (Kafka::shared(), Postgres::builder(17).conf("synchronized_standby_slots = 'standby'").start());
    let outbox = NumberedOutbox::new(&postgres, kafka);
    outbox.sql.value("select pg_create_physical_replication_slot('standby')");
    let doctor = outbox.fixture.walpost("doctor").output(seconds(60));
    assert!(doctor.stdout.contains("synchronized_standby_slots"), "{}", doctor.stdout);
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    outbox.insert([1]);
    wait_for(seconds(60), "the relay to report the standby", || {
        relay.get("/readyz").is_ok_and(|(_, said)| said.contains("standby"))
            || relay.log().contains("synchronized_standby_slots")
    });
    outbox.sql.execute("alter system reset synchronized_standby_slots");
    outbox.sql.execute("alter system set synchronized_standby_slots = ''");
    outbox.sql.execute("select pg_reload_conf()");
    outbox.wait_arrived(&[1]);
    relay.stop();
}

//! A recovery that is interrupted at any step can be run again and loses nothing.

use super::*;

/// Creates a database in which the rows since the last run are missing from the stream.
fn lost(postgres: &Postgres, kafka: &Kafka) -> (OutboxFixture, WorkloadSettings, Vec<ExpectedRecord>) {
    let fixture = OutboxFixture::new(postgres, kafka, TablePreset::Walpost);
    fixture.catch_up(seconds(40));
    let workload = fixture.workload().rows(2_000);
    // The topics are created in advance, so that the test can read them at any moment.
    workload.topics().iter().for_each(|topic| kafka.create_topic(topic, 4, &[]));
    let expected = workload.run();
    drop_slot(&fixture);
    (fixture, workload, expected)
}

/// Changes the checkpoint as if the last relay had been killed. A recovery then waits five seconds before it sends
/// anything.
fn simulate_killed_relay(fixture: &OutboxFixture) {
    fixture.sql().execute("update walpost.checkpoint set state = 'streaming', holder = 'a relay that was killed'");
}

fn state(fixture: &OutboxFixture) -> String {
    fixture.sql().value("select state from walpost.checkpoint")
}

fn slots(fixture: &OutboxFixture) -> i64 {
    fixture.sql().number(&format!("select count(*) from pg_replication_slots where slot_name = '{}'", fixture.name))
}

/// Returns a session that locks the checkpoint until it is dropped.
fn lock_checkpoint(fixture: &OutboxFixture) -> Sql {
    let sql = fixture.sql();
    sql.execute("begin");
    sql.value("select slot_name from walpost.checkpoint for update");
    sql
}

#[track_caller]
fn wait_for_a_session_that_waits_for_the_record(fixture: &OutboxFixture) {
    let sql = fixture.sql();
    wait_for(seconds(40), "the recovery to wait for the locked checkpoint", || {
        sql.is_true(
            "select exists (select from pg_stat_activity where application_name = 'walpost recover'
               and wait_event_type = 'Lock')",
        )
    });
}

/// Kills the recovery and waits for its backends to exit. They notice the lost client even while they wait for a lock.
#[track_caller]
fn kill_and_wait_for_backends(fixture: &OutboxFixture, recover: &Walpost) {
    recover.kill9();
    let sql = fixture.sql();
    wait_for(seconds(10), "the end of the recovery's sessions", || {
        sql.is_true("select not exists (select from pg_stat_activity where application_name = 'walpost recover')")
    });
}

/// Asserts that no relay streams while the recovery is incomplete, and that running it again publishes every row.
#[track_caller]
fn assert_next_recovery_completes(
    fixture: &OutboxFixture,
    kafka: &Kafka,
    workload: &WorkloadSettings,
    expected: &[ExpectedRecord],
) {
    let refused = fixture.walpost("run --until-caught-up").output(seconds(60));
    assert_eq!(refused.code, 100, "a relay streams in the middle of a recovery: {}", refused.stderr);
    assert!(refused.stderr.contains("walpost recover"), "{}", refused.stderr);
    fixture.walpost("recover --yes").succeeds(seconds(90));
    assert_eq!(state(fixture), "signed_off");
    assert_rows_flow(fixture, kafka);
    kafka.verify(workload, expected).assert_at_least_once();
}

#[test]
fn a_kill_before_the_checkpoint_changes_loses_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, workload, expected) = lost(&postgres, kafka);
    let holder = lock_checkpoint(&fixture);
    let recover = fixture.walpost("recover --yes").spawn();
    wait_for_a_session_that_waits_for_the_record(&fixture);
    kill_and_wait_for_backends(&fixture, &recover);
    drop(holder);
    assert_ne!(state(&fixture), "recovering");
    assert_next_recovery_completes(&fixture, kafka, &workload, &expected);
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// The backend that creates the slot notices on its own that its client is gone.
#[test]
fn a_kill_while_the_slot_is_created_loses_nothing_slow() {
    for major in [14, 18] {
        let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(major));
        let (fixture, workload, expected) = lost(&postgres, kafka);
        let open = fixture.sql();
        open.execute("create table other (n int); begin; insert into other values (1)");
        let recover = fixture.walpost("recover --yes").spawn();
        recover.wait_log("waiting for the transactions that are open", seconds(40));
        assert_eq!((slots(&fixture), state(&fixture).as_str()), (1, "recovering"));
        recover.kill9();
        // The second recovery starts immediately, so that it finds the incomplete slot.
        let again = fixture.walpost("recover --yes").spawn();
        again.wait_log("waiting for the transactions that are open", seconds(40));
        again.kill9();
        open.execute("commit");
        assert_next_recovery_completes(&fixture, kafka, &workload, &expected);
        kafka.verify(&workload, &expected).assert_exactly_once();
    }
}

/// The new slot exists and looks intact, but no row has been published yet.
#[test]
fn a_kill_before_the_first_row_loses_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, workload, expected) = lost(&postgres, kafka);
    simulate_killed_relay(&fixture);
    let recover = fixture.walpost("recover --yes").spawn();
    recover.wait_log("may have left in flight", seconds(40));
    recover.kill9();
    assert_eq!((slots(&fixture), state(&fixture).as_str()), (1, "recovering"));
    assert_eq!(kafka.count(&workload.topics().each_ref().map(String::as_str)), 0);
    assert_next_recovery_completes(&fixture, kafka, &workload, &expected);
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// The recovery is killed repeatedly between rows, while the application keeps writing.
#[test]
fn kills_between_rows_lose_nothing_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, workload, mut expected) = lost(&postgres, kafka);
    let bulk = format!("bulk{}", unique());
    let topic = format!("outbox.event.{bulk}");
    kafka.create_topic(&topic, 4, &[]);
    // There are enough rows for a kill to interrupt the recovery midway.
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
         select '{bulk}', n::text, 'x', jsonb_build_object('text', repeat('x', 500)) from generate_series(1, 40000) n"
    ));
    let load = workload.clone().transactions_per_second(50).start();
    let mut arrived = 0;
    for _ in 0..3 {
        // A small window and a long linger time limit the rate, so that the kill comes in time on a fast machine too.
        let recover = fixture.walpost("recover --yes -X linger.ms=200").env("WALPOST_WINDOW_MESSAGES", "500").spawn();
        wait_for(seconds(60), "rows that are published", || {
            assert!(recover.is_running(), "{}", recover.log_tail());
            kafka.count(&[&topic]) > arrived + 2_000
        });
        recover.kill9();
        assert_eq!(state(&fixture), "recovering");
        arrived = kafka.count(&[&topic]);
    }
    fixture.walpost("recover --yes").succeeds(seconds(120));
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(100, seconds(60));
    relay.stop();
    expected.extend(load.stop());
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_at_least_once();
    let keys: std::collections::HashSet<_> = kafka.read(&[&topic]).into_iter().map(|seen| seen.key).collect();
    assert_eq!(keys.len(), 40_000);
}

#[test]
fn a_kill_before_the_final_checkpoint_loses_nothing_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, workload, expected) = lost(&postgres, kafka);
    simulate_killed_relay(&fixture);
    let recover = fixture.walpost("recover --yes").spawn();
    recover.wait_log("may have left in flight", seconds(40));
    let holder = lock_checkpoint(&fixture);
    wait_for_a_session_that_waits_for_the_record(&fixture);
    kill_and_wait_for_backends(&fixture, &recover);
    drop(holder);
    assert_eq!(state(&fixture), "recovering");
    kafka.verify(&workload, &expected).assert_exactly_once();
    assert_next_recovery_completes(&fixture, kafka, &workload, &expected);
    assert_eq!(kafka.verify(&workload, &expected).repeated.len(), 2_000);
}

#[test]
fn a_restart_of_postgres_during_a_recovery_loses_nothing_slow() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, workload, expected) = lost(&postgres, kafka);
    simulate_killed_relay(&fixture);
    let recover = fixture.walpost("recover --yes").spawn();
    recover.wait_log("may have left in flight", seconds(40));
    let took = postgres.stop(ShutdownMode::Fast, seconds(20));
    assert!(took < seconds(5), "the server waited {took:?} for a recovery");
    postgres.start();
    let code = recover.wait_exit(seconds(60));
    assert!([69, 75].contains(&code), "exit code {code}: {}", recover.log_tail());
    assert_next_recovery_completes(&fixture, kafka, &workload, &expected);
}

/// A Kafka outage does not abort a recovery. It waits, and reports the reason.
#[test]
fn a_recovery_waits_out_a_kafka_outage_slow() {
    let (kafka, postgres) = (Kafka::turn_on_one_broker(), Postgres::start_major(MAJOR));
    let (fixture, workload, expected) = lost(&postgres, &kafka);
    simulate_killed_relay(&fixture);
    let recover = fixture.walpost("recover --yes").spawn();
    recover.wait_log("may have left in flight", seconds(40));
    kafka.pause();
    recover.wait_log("Kafka has acknowledged no record for more than", seconds(40));
    kafka.resume();
    assert_eq!(recover.wait_exit(seconds(90)), 0, "{}", recover.log_tail());
    assert_rows_flow(&fixture, &kafka);
    kafka.verify(&workload, &expected).assert_at_least_once();
}

/// Two concurrent recoveries would drop each other's slot.
#[test]
fn concurrent_recover_is_refused() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, workload, expected) = lost(&postgres, kafka);
    let open = fixture.sql();
    open.execute("create table other (n int); begin; insert into other values (1)");
    let recover = fixture.walpost("recover --yes").spawn();
    recover.wait_log("waiting for the transactions that are open", seconds(40));
    for command in ["recover --yes", "setup --accept-gap", "teardown --yes"] {
        let second = fixture.walpost(command).output(seconds(30));
        assert_eq!(second.code, 75, "{command}: {}", second.stderr);
        assert!(second.stderr.contains("is being recovered by pid"), "{command}: {}", second.stderr);
    }
    open.execute("commit");
    assert_eq!(recover.wait_exit(seconds(60)), 0, "{}", recover.log_tail());
    assert_rows_flow(&fixture, kafka);
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// SIGTERM ends a recovery immediately, with a message about the remaining work.
#[test]
fn sigterm_ends_a_recovery_and_the_gap_can_be_accepted() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (fixture, ..) = lost(&postgres, kafka);
    let open = fixture.sql();
    open.execute("create table other (n int); begin; insert into other values (1)");
    let recover = fixture.walpost("recover --yes").spawn();
    recover.wait_log("waiting for the transactions that are open", seconds(40));
    recover.sigterm();
    assert_eq!(recover.wait_exit(seconds(10)), 75);
    assert!(recover.log().contains("run `walpost recover` again"), "{}", recover.log_tail());
    open.execute("commit");
    // An operator can accept the gap instead of completing the recovery.
    let refused = fixture.walpost("setup").output(seconds(30));
    assert_eq!(refused.code, 100, "{}", refused.stderr);
    wait_for(seconds(15), "the server process to be gone", || slots(&fixture) == 0);
    fixture.walpost("setup --accept-gap").succeeds(seconds(30));
    assert_rows_flow(&fixture, kafka);
}

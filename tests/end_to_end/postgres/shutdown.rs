//! A shutdown of Postgres never waits for the relay, even if the relay is blocked by a dead broker with a full window
//! and a large backlog.

use kit::*;

/// How long `pg_ctl stop -m fast` may wait. Its own work, such as the checkpoint, does not count.
const STOPS_WITHIN_S: u64 = 5;

#[test]
fn a_shutdown_does_not_wait_for_a_blocked_relay_on_any_version_slow() {
    let mut kafka = Kafka::start_own();
    let mut relays: Vec<_> = MAJORS.map(|major| BlockedRelay::new(major, &kafka)).into();
    kafka.kill9();
    for one in &mut relays {
        // These 32 MB exceed the window of 500 rows and all the buffers on the way.
        one.expected.extend(one.workload.clone().rows(4_000).filler_bytes(8_000).run());
        one.relay.wait_status(seconds(40), "a full window", |status| {
            (status["in_flight"]["messages"].as_u64()? >= 400).then_some(())
        });
    }
    for one in &mut relays {
        let took = one.postgres.stop(ShutdownMode::Fast, seconds(60));
        assert!(took < seconds(STOPS_WITHIN_S), "Postgres {} needed {took:?} to stop", one.postgres.major);
        assert!(!one.postgres.log().contains("due to replication timeout"), "the shutdown waited for the relay");
    }
    kafka.start();
    for one in &mut relays {
        one.postgres.start();
    }
    for one in &mut relays {
        let (relay, workload, expected) = (&one.relay, &one.workload, &one.expected);
        kafka.wait_arrived(workload, expected, seconds(120));
        relay.wait_streaming();
        relay.stop();
        kafka.verify(workload, expected).assert_at_least_once();
    }
}

#[test]
fn a_smart_shutdown_waits_for_the_application_but_not_for_a_relay_beside_a_background_worker_slow() {
    let start = |major| {
        let postgres = Postgres::start_major(major);
        let mut outbox = ShortPayloadOutbox::new(&postgres, "");
        let (role, url) = outbox.role(&postgres);
        outbox.run(&format!("setup --grants {role}"));
        let publisher = postgres.sql("postgres");
        publisher.execute("create publication nothing");
        publisher.execute("select pg_create_logical_replication_slot('nothing', 'pgoutput')");
        outbox.sql.execute(&format!(
            "create subscription nothing connection '{}' publication nothing with (create_slot = false)",
            postgres.url("postgres")
        ));
        wait_for(seconds(30), "the worker", || outbox.sql.is_true("select count(pid) = 1 from pg_stat_subscription"));
        let relay = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
        relay.wait_streaming();
        let standby = outbox.walpost("run").spawn();
        let kept = "select count(*) = 2 from pg_stat_activity \
                    where application_name = 'walpost control' and backend_start < now() - interval '1 s'";
        wait_for(seconds(30), "the standby's connection", || outbox.sql.is_true(kept));
        outbox.sql.execute("set application_name = 'shop'");
        postgres.ask_to_stop(ShutdownMode::Smart);
        (relay, standby, outbox, postgres)
    };
    let cases = [16, MAJOR].map(start);
    // A relay checks for a shutdown every 10 s.
    hold(seconds(12), "the relays stay with the application", || cases.iter().all(|(relay, ..)| relay.is_leader()));
    let without_application = cases.map(|(relay, standby, outbox, postgres)| {
        outbox.add("late");
        outbox.wait_published("late");
        ([relay, standby], postgres)
    });
    for (_, postgres) in &without_application {
        wait_for(seconds(30), "the server to stop", || !postgres.is_running());
    }
}

/// A relay with a small window, together with its Postgres server and workload. A test blocks it by killing Kafka, and
/// then checks that Postgres can still shut down.
struct BlockedRelay {
    postgres: Postgres,
    workload: WorkloadSettings,
    expected: Vec<ExpectedRecord>,
    relay: Walpost,
}

impl BlockedRelay {
    /// Starts a relay, and waits until it has delivered some rows.
    fn new(major: u32, kafka: &Kafka) -> BlockedRelay {
        let postgres = Postgres::start_major(major);
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        let workload = fixture.workload().rows(100).filler_bytes(400);
        let expected = workload.run();
        let relay = fixture.walpost("run").env("WALPOST_WINDOW_MESSAGES", "500").spawn();
        relay.wait_published(100, seconds(40));
        BlockedRelay { postgres, workload, expected, relay }
    }
}

#[test]
fn a_shutdown_does_not_wait_for_an_idle_or_busy_relay_slow() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").spawn();
    for busy in [false, true] {
        relay.wait_streaming();
        let workload = fixture.workload().transactions_per_second(50);
        let load = busy.then(|| workload.start());
        if busy {
            let before = relay.published();
            relay.wait_published(before + 500, seconds(30));
        }
        let took = postgres.stop(ShutdownMode::Fast, seconds(60));
        assert!(took < seconds(STOPS_WITHIN_S), "Postgres needed {took:?} to stop, relay busy: {busy}");
        postgres.start();
        relay.wait_streaming();
        if let Some(load) = load {
            let expected = load.stop();
            kafka.wait_arrived(&workload, &expected, seconds(60));
            kafka.verify(&workload, &expected).assert_at_least_once();
        }
    }
}

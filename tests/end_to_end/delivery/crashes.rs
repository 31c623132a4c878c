//! Every row of a committed transaction reaches Kafka, whichever process dies, and a retry never reorders the rows of a
//! key.

use kit::*;

#[test]
fn five_kills_of_the_relay_under_load_lose_nothing() {
    kills_under_load(5);
}

#[test]
#[ignore = "slow: each new relay waits 5 s for the requests of the killed one"]
fn twenty_kills_of_the_relay_under_load_lose_nothing() {
    kills_under_load(20);
}

fn kills_under_load(kills: usize) {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    const WINDOW: usize = 1_000;
    let workload = fixture.workload().transactions_per_second(30);
    let load = workload.start();
    let mut random = Random::new(20);
    let relay =
        fixture.walpost("run").env("WALPOST_WINDOW_MESSAGES", WINDOW.to_string()).env("WALPOST_READ_BACK", "false");
    for _ in 0..kills {
        let running = relay.spawn();
        running.wait_published(1 + random.below(1_000), seconds(60));
        running.kill9();
    }
    let expected = load.stop();
    let end = fixture.sql().value("select pg_current_wal_flush_lsn()");
    // A running relay confirms what it has delivered, so a crash repeats only its last rows, even without read-back.
    let running = relay.spawn();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    wait_for(seconds(10), "the relay to confirm its rows", || {
        fixture.sql().is_true(&format!("select confirmed_flush_lsn >= '{end}' from pg_replication_slots"))
    });
    running.kill9();
    let repeated = kafka.verify(&workload, &expected).repeated.len();
    relay.args("--until-caught-up").succeeds(seconds(60));
    let report = kafka.verify(&workload, &expected);
    report.assert_at_least_once();
    assert_eq!(report.repeated.len(), repeated, "confirmed rows were repeated: {report}");
}

#[test]
fn crashes_and_restarts_of_postgres_lose_nothing() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(30);
    let load = workload.start();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(200, seconds(40));
    for what in ["immediate", "fast", "kill", "terminate", "terminate"] {
        let before = relay.published();
        match what {
            "immediate" => drop(postgres.stop(ShutdownMode::Immediate, seconds(20))),
            "fast" => drop(postgres.stop(ShutdownMode::Fast, seconds(20))),
            "kill" => postgres.kill9(),
            _ => fixture.sql().execute("select pg_terminate_backend(pid) from pg_stat_replication"),
        }
        if what != "terminate" {
            wait_for(seconds(10), "the relay to notice the lost connection", || {
                !relay.readyz().0 || relay.state() != "streaming"
            });
            postgres.start();
        }
        relay.wait_published(before + 300, seconds(60));
        relay.wait_streaming();
    }
    // These restarts lose no flushed WAL, so the WAL history does not fork.
    assert!(!relay.log().contains("a new epoch begins"), "{}", relay.log_tail());
    let expected = load.stop();
    relay.stop();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_at_least_once();
}

#[test]
#[ignore = "slow: restarts a broker several times"]
fn kills_of_the_broker_under_load_lose_nothing() {
    let (mut kafka, postgres) = (Kafka::start_own(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(30);
    let load = workload.start();
    let relay = fixture.walpost("run").spawn();
    relay.wait_published(500, seconds(40));
    let walsender = postgres.walsender(&fixture.name);
    for _ in 0..2 {
        let before = relay.published();
        kafka.kill9();
        kafka.start();
        relay.wait_published(before + 2_000, seconds(90));
    }
    assert_eq!(postgres.walsender(&fixture.name), walsender, "a Kafka fault touched the Postgres session");
    let expected = load.stop();
    relay.stop();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_at_least_once();
}

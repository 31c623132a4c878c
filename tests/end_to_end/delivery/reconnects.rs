//! A lost connection causes no duplicates: the relay remembers what it delivered, even if Postgres was not told yet.

use kit::*;

/// Up to Postgres 16, a clean restart also moves the slot's confirmed position back.
#[test]
fn a_clean_restart_or_a_terminated_walsender_causes_no_duplicates_slow() {
    for major in [15, 17] {
        let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(major));
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        let workload = fixture.workload().transactions_per_second(50);
        let load = workload.start();
        let relay = fixture.walpost("run").spawn();
        relay.wait_published(200, seconds(40));
        for what in ["fast", "terminate", "terminate", "fast"] {
            let before = relay.published();
            if what == "fast" {
                postgres.stop(ShutdownMode::Fast, seconds(20));
                wait_for(seconds(10), "the relay to notice the lost connection", || relay.state() != "streaming");
                postgres.start();
            } else {
                fixture.sql().execute("select pg_terminate_backend(pid) from pg_stat_replication");
            }
            relay.wait_published(before + 200, seconds(60));
            relay.wait_streaming();
        }
        let expected = load.stop();
        relay.stop();
        fixture.catch_up(seconds(60));
        kafka.verify(&workload, &expected).assert_exactly_once();
    }
}

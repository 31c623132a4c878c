//! One broker fails while the others deliver. Each test runs a relay with each producer, with the default timeouts.

use kit::*;

/// A relay under a light load, which never fills its window.
struct LoadedRelay {
    relay: Walpost,
    load: RunningWorkload,
    workload: WorkloadSettings,
    _fixture: OutboxFixture,
}

impl LoadedRelay {
    fn with_each_producer(postgres: &Postgres, kafka: &Kafka, replicas: &[&[i32]]) -> [LoadedRelay; 2] {
        [Producer::Librdkafka, Producer::Direct].map(|producer| {
            let mut fixture = OutboxFixture::new(postgres, kafka, TablePreset::Walpost);
            fixture.brokers = kafka.proxied_bootstrap();
            let workload = fixture.workload().writers(1).transactions_per_second(5);
            for topic in workload.topics() {
                kafka.create_topic_with_replicas(&topic, replicas);
            }
            let relay =
                fixture.walpost("run").env("WALPOST_TOPICS_ALLOW_SINGLE_REPLICA", "true").producer(producer).spawn();
            let load = workload.start();
            relay.wait_published(50, seconds(60));
            LoadedRelay { relay, load, workload, _fixture: fixture }
        })
    }

    /// The load continues meanwhile, because a producer that has become silent would be replaced anyway.
    fn wait_caught_up(&self) {
        let committed = self.load.committed();
        wait_for(seconds(40), "the delayed rows", || {
            let status = self.relay.status();
            let waiting = status["in_flight"]["messages"].as_u64().expect("a number");
            status["state"] == "streaming" && waiting < 20 && self.relay.published() > committed
        });
    }

    fn assert_exactly_once(self, kafka: &Kafka) {
        let expected = self.load.stop();
        kafka.wait_arrived(&self.workload, &expected, seconds(60));
        self.relay.stop();
        kafka.verify(&self.workload, &expected).assert_exactly_once();
    }
}

#[test]
fn a_connection_to_the_wrong_broker_is_named_and_replaced_slow() {
    let kafka = Kafka::builder().brokers(2).heap("256m").proxied().start();
    let postgres = Postgres::start_major(MAJOR);
    let relays = LoadedRelay::with_each_producer(&postgres, &kafka, &[&[1], &[2]]);
    let [first, second] = [0, 1].map(|index| kafka.brokers()[index].proxy.as_ref().expect("a proxy"));
    second.lead_to(first.upstream);
    second.cut();
    let broker = format!("broker 2 at 127.0.0.1:{}", second.port);
    for LoadedRelay { relay, .. } in &relays {
        relay.wait_status(seconds(60), "the broker and its error", |status| {
            let reason = status["reason"].as_str()?;
            (reason.contains(&broker) && status["kafka"]["error"].is_string()).then_some(())
        });
    }
    second.lead_to(second.upstream);
    for relay in relays {
        relay.wait_caught_up();
        relay.assert_exactly_once(&kafka);
    }
}

#[test]
#[ignore = "slow: starts three brokers, and waits for an election"]
fn a_frozen_broker_is_left_without_a_duplicate() {
    let kafka = Kafka::builder().brokers(3).heap("256m").proxied().start();
    let postgres = Postgres::start_major(MAJOR);
    let relays = LoadedRelay::with_each_producer(&postgres, &kafka, &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    kafka.brokers()[1].pause();
    hold(seconds(8), "the relays keep running", || relays.iter().all(|loaded| loaded.relay.is_running()));
    relays.iter().for_each(LoadedRelay::wait_caught_up);
    kafka.brokers()[1].resume();
    for relay in relays {
        relay.assert_exactly_once(&kafka);
    }
}

//! Shards share partitions, so the records that one of them must find after a failure can lie behind older rows.

use kit::*;

#[test]
fn a_shard_finds_its_unacknowledged_records_behind_the_older_rows_of_another_shard_slow() {
    let (kafka, postgres) = (Kafka::turn_on_two_brokers(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::without_setup(&postgres, &kafka);
    outbox.fixture.walpost("setup --shards 2").succeeds(seconds(30));
    let insert = |numbers: std::ops::RangeInclusive<u64>| {
        let rows: String = numbers.map(|number| outbox.row(&number.to_string(), [number])).collect();
        outbox.sql.execute(&format!("begin; {rows} commit"));
    };
    let proxies = || kafka.brokers().iter().map(|broker| broker.proxy.as_ref().expect("a proxy"));
    let run = outbox.fixture.walpost("run --shard 0").env("WALPOST_BROKERS", kafka.proxied_bootstrap());
    // A transaction must form one batch, because the lower limit below would still admit a batch of its first records.
    let failing = run.env("WALPOST_KAFKA_LINGER_MS", "2000").spawn();
    failing.wait_streaming();
    insert(1..=400);
    let end = outbox.end_of_wal();
    let is_confirmed = format!("select count(*) = 1 from walpost.checkpoint where confirmed_lsn >= '{end}'");
    wait_for(seconds(60), "the first shard's older rows", || outbox.sql.is_true(&is_confirmed));
    let older = kafka.count(&[&outbox.topic]);

    // The broker stores the next records, but its acknowledgement never arrives.
    proxies().for_each(|proxy| proxy.delay(seconds(5)));
    insert(401..=500);
    wait_for(seconds(60), "the unacknowledged records", || kafka.count(&[&outbox.topic]) > older);
    proxies().for_each(Proxy::freeze);
    // The broker will reject the repeated batch before it can recognize it as a duplicate, so the producer fails.
    kafka.alter_topic(&outbox.topic, &[("max.message.bytes", "700")]);
    outbox.fixture.walpost("run --shard 1 --until-caught-up").succeeds(seconds(60));
    proxies().for_each(Proxy::cut);
    proxies().for_each(Proxy::resume);

    wait_for(seconds(90), "the first shard to settle its rows", || failing.status()["in_flight"]["messages"] == 0);
    let mut arrived = outbox.arrived();
    arrived.sort_unstable();
    assert_eq!(arrived, Vec::from_iter(1..=500));
    assert!(failing.metric("walpost_messages_skipped_total", "") > Some(0.0), "nothing was read back");
}

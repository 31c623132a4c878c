//! Brokers restart in turn, answer late, hang, advertise a wrong address or run out of disk space. The relay reports
//! the fault, keeps its Postgres session, and neither loses nor reorders a row.

use std::fs;
use std::time::{Duration, Instant};

use kit::*;

/// After the rolling restart, one of the three brokers hangs with its sockets open. The others take over its
/// partitions, and the relay continues while that broker still hangs.
#[test]
#[ignore = "slow: restarts three brokers under load, which takes several minutes"]
fn a_rolling_restart_and_a_hung_broker_lose_nothing() {
    let (mut kafka, postgres) = (Kafka::builder().brokers(3).start(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(50);
    for topic in workload.topics() {
        kafka.create_topic(&topic, 4, &[("min.insync.replicas", "2")]);
    }
    let relay = fixture.walpost("run").args("--kafka request.timeout.ms=5000").spawn();
    let load = workload.start();
    relay.wait_published(500, seconds(40));
    let walsender = postgres.walsender(&fixture.name);
    for index in 0..3 {
        kafka.broker(index).stop();
        let before = relay.published();
        relay.wait_published(before + 300, seconds(60));
        kafka.broker(index).start();
        wait_for(seconds(60), "all replicas in sync, before the next one is stopped", || kafka.is_in_sync());
    }
    let mut expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    println!("{} rows, {:?} rebuilds", expected.len(), relay.metric("walpost_retries_total", "kafka"));
    kafka.verify(&workload, &expected).assert_exactly_once();
    assert_eq!(postgres.walsender(&fixture.name), walsender, "a Kafka fault touched the Postgres session");

    let load = workload.start();
    kafka.brokers()[1].pause();
    let paused = Instant::now();
    // This exceeds the broker's session timeout at the controller, so its partitions get a new leader.
    hold(seconds(10), "the relay keeps running", || relay.is_running());
    let committed = expected.len() as u64 + load.committed();
    relay.wait_published(committed, seconds(90));
    println!("went on after {:?}", paused.elapsed());
    kafka.brokers()[1].resume();
    expected.extend(load.stop());
    kafka.wait_arrived(&workload, &expected, seconds(60));
    // The new leader's response may leave it uncertain whether a record that the hung broker had stored exists. The
    // relay then correctly restarts its session.
    let again = postgres.walsender(&fixture.name) != walsender;
    assert!(
        !again || relay.log().contains("cannot determine which records the broker has stored"),
        "a Kafka fault touched the Postgres session"
    );
    relay.stop();
    let report = kafka.verify(&workload, &expected);
    println!("session started over: {again}; {report}");
    report.assert_at_least_once();
}

#[test]
fn a_slow_broker_causes_no_restart_and_no_duplicate_slow() {
    let kafka = Kafka::builder().proxied().start();
    let postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start();
    let mut fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    fixture.brokers = kafka.proxied_bootstrap();
    let workload = fixture.workload().transactions_per_second(20);
    // A connection carries five requests at a time, each for one partition. With more partitions than that, a record
    // can wait for two round trips, and that is the 10 s after which the relay rightly reports a stall.
    for topic in workload.topics() {
        kafka.create_topic(&topic, 2, &[]);
    }
    let relay = fixture.walpost("run").spawn();
    let load = workload.start();
    // Every partition is open by then. Opening one takes several round trips, which would also exceed 10 s.
    relay.wait_published(600, seconds(60));
    let walsender = postgres.walsender(&fixture.name);
    let proxy = kafka.brokers()[0].proxy.as_ref().expect("a proxy");
    proxy.delay(Duration::from_millis(2_500));
    let before = relay.published();
    hold(seconds(12), "the replication session stays open", || {
        let (is_ready, reason) = relay.readyz();
        assert!(is_ready, "{reason}");
        postgres.walsender(&fixture.name) == walsender
    });
    assert!(relay.published() > before, "nothing was delivered through the slow line");
    proxy.resume();
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    assert_eq!(relay.metric("walpost_retries_total", "kafka").unwrap_or(0.0), 0.0, "slowness cost a producer");
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn an_idle_relay_reports_that_kafka_is_unreachable_slow() {
    let (mut kafka, postgres) = (Kafka::start_own(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    assert_eq!(relay.status()["kafka"]["connected"], true);
    kafka.stop();
    relay.wait_status(seconds(60), "Kafka to count as disconnected", |status| {
        let reason = status["reason"].as_str().unwrap_or_default();
        (status["kafka"]["connected"] == false && reason.contains("unreachable")).then_some(())
    });
}

/// The alerts about WAL need these metrics most when a relay is restarted during an outage of Kafka.
#[test]
fn a_relay_that_starts_without_kafka_reports_the_retained_wal_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for setup in ["setup", "setup --shards 2"] {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        fixture.walpost(setup).succeeds(seconds(60));
        let relay = fixture.walpost("run").env("WALPOST_BROKERS", format!("127.0.0.1:{}", free_port())).spawn();
        wait_for(seconds(30), "the relay to report the unreachable broker", || {
            relay.get("/readyz").is_ok_and(|(_, said)| said.contains("no broker answers"))
        });
        let retained = || relay.metric("walpost_slot_retained_wal_bytes", "").filter(|bytes| !bytes.is_nan());
        wait_for(seconds(40), "the retained WAL", || retained().is_some());
        fixture.sql().execute("select pg_logical_emit_message(true, 'other', repeat('x', 5000000))");
        wait_for(seconds(40), "the retained WAL to grow", || retained() > Some(5e6));
        assert_eq!(relay.state(), "starting");
        assert_eq!(relay.status()["postgres"]["connected"], true);
        relay.stop();
    }
}

/// The bootstrap brokers respond, but they advertise an address at which nothing listens.
#[test]
fn a_wrong_advertised_listener_is_named_slow() {
    let nobody = free_port();
    let mut kafka = Kafka::builder().property(&format!("advertised.listeners=PLAINTEXT://127.0.0.1:{nobody}")).start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(200);
    let expected = workload.run();
    let relay = fixture.walpost("run").spawn();
    let wrong = format!("127.0.0.1:{nobody}");
    wait_for(seconds(60), "a relay that names the wrong address and the setting it comes from", || {
        let Ok((code, said)) = relay.get("/readyz") else { return false };
        code == 503 && said.contains(&wrong) && said.contains("advertised.listeners")
    });
    let doctor = fixture.walpost("doctor").output(seconds(60));
    assert_eq!(doctor.code, 1, "{doctor:?}");
    assert!(
        doctor.stdout.contains(&wrong) && doctor.stdout.contains("advertised.listeners"),
        "{}\n{}",
        doctor.stdout,
        doctor.stderr
    );
    assert!(doctor.stdout.contains("skip  kafka.topics"), "{}", doctor.stdout);

    let path = kafka.brokers()[0].properties_path();
    let properties = std::fs::read_to_string(&path).expect("the broker's properties");
    let corrected = properties.replace(&format!("advertised.listeners=PLAINTEXT://{wrong}"), "");
    std::fs::write(&path, corrected).expect("the broker's properties");
    kafka.stop();
    kafka.start();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    relay.wait_streaming();
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// A broker exits when its only disk is full.
#[test]
fn a_full_broker_disk_is_reported_and_loses_nothing_slow() {
    let Some(disk) = SmallDisk::new("24m") else { return };
    let mut kafka = Kafka::builder().property(&format!("log.dirs={}/log", disk.path().display())).start();
    let postgres = Postgres::builder(MAJOR).conf("wal_sender_timeout = 4s").start();
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(40).filler_bytes(4_000);
    let relay = fixture.walpost("run").spawn();
    let load = workload.start();
    relay.wait_published(100, seconds(40));
    let walsender = postgres.walsender(&fixture.name);
    wait_for(seconds(60), "the broker to exit because its disk is full", || !kafka.brokers()[0].is_running());
    relay.wait_state("stalled", seconds(40));
    let (ready, said) = relay.readyz();
    assert!(!ready && said.contains("127.0.0.1"), "{said}");
    disk.grow("500m");
    kafka.start();
    relay.wait_streaming();
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(60));
    assert_eq!(postgres.walsender(&fixture.name), walsender, "a Kafka fault touched the Postgres session");
    relay.stop();
    let report = kafka.verify(&workload, &expected);
    println!("{report}");
    report.assert_at_least_once();
}

/// The brokers and the DNS resolver become unavailable together. Neither librdkafka's blocked threads nor the creation
/// of a producer may block the relay's main loop.
#[test]
fn a_hung_resolver_does_not_block_the_relay_slow() {
    let mut kafka = Kafka::builder().advertised_host("kafka.test").start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let dir = new_dir("resolver");
    let (seconds_file, asked) = (dir.join("seconds"), dir.join("seconds.asked"));
    fs::write(&seconds_file, "0").expect("a file for the resolver");
    let lookup = match Producer::of_test() {
        // With this setting, creating a producer blocks until the host names are resolved.
        Producer::Auto | Producer::Librdkafka => "client.dns.lookup=resolve_canonical_bootstrap_servers_only",
        Producer::Direct => "client.dns.lookup=use_all_dns_ips",
    };
    let relay = fixture
        .walpost("run --kafka")
        .arg(lookup)
        .env("WALPOST_BROKERS", kafka.bootstrap().replace("127.0.0.1", "kafka.test"))
        .env("LD_PRELOAD", preloaded_library("slow_resolver"))
        .env("SLOW_RESOLVER", seconds_file.to_str().expect("a plain path"))
        .spawn();
    let workload = fixture.workload().rows(10);
    workload.run();
    relay.wait_published(10, seconds(60));

    fs::write(&seconds_file, "60").expect("a file for the resolver");
    kafka.kill9();
    workload.run();
    wait_for(seconds(30), "a DNS lookup to block", || asked.exists());
    for round in 0..2 {
        let before = postgres.walsender(&fixture.name).expect("a walsender");
        fixture.sql().execute(&format!("select pg_terminate_backend({before})"));
        wait_for(seconds(20), &format!("the next session, {round}"), || {
            postgres.walsender(&fixture.name).is_some_and(|now| now != before)
        });
    }
    relay.kill9();
}

/// A record's timestamp is the time at which it is sent. If the broker rejects it, the clock is at fault and not the
/// row.
#[test]
fn a_refused_timestamp_parks_no_row_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().rows(20);
    for topic in workload.topics() {
        kafka.create_topic(&topic, 1, &[("message.timestamp.before.max.ms", "0")]);
    }
    let relay = fixture.walpost("run").env("WALPOST_ON_ROUTE_ERROR", "park").spawn();
    let expected = workload.run();
    relay.wait_state("waiting_for_topic", seconds(40));
    assert!(relay.status()["remedy"].as_str().is_some_and(|remedy| remedy.contains("clock")), "{}", relay.status());
    hold(seconds(12), "no row is parked", || relay.metric("walpost_parked_messages", "") == Some(0.0));
    for topic in workload.topics() {
        kafka.alter_topic(&topic, &[]);
    }
    relay.wait_published(20, seconds(40));
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// Kafka treats `.` and `_` in topic names as colliding, so no client can create the second topic.
#[test]
fn a_topic_name_collision_names_both_topics_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let other = format!("{}.user.profile", fixture.name);
    kafka.create_topic(&other, 1, &[]);
    fixture.sql().execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('user_profile', '1', 'E', '{}')",
    );
    for create in ["broker", "never", "partitions=1,replication=1"] {
        let relay = fixture
            .walpost("run --topics-create")
            .arg(create)
            .env("WALPOST_TOPIC", format!("{}.{{aggregate_type}}", fixture.name))
            .spawn();
        relay.wait_state("waiting_for_topic", seconds(40));
        let status = relay.status();
        let said = |field: &str| status[field].as_str().unwrap_or_default().to_owned();
        assert!(said("reason").contains("user_profile") && said("reason").contains(&other), "{create}: {status}");
        assert!(said("remedy").contains("route.topic"), "{create}: {status}");
        relay.stop();
    }
}

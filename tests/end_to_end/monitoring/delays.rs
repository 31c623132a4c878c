//! Events that wait before the relay has read them are reported, and a delay that concerns no event is not. The
//! latency includes the wait for a topic or a recovery.

use kit::*;

const AGE: &str = "walpost_oldest_unconfirmed_age_seconds";

#[test]
fn a_walsender_that_is_behind_is_reported_only_if_events_are_waiting_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let [(idle, idle_relay), (busy, relay)] = [(); 2].map(|()| {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run("setup");
        let relay = outbox.walpost("run").spawn();
        relay.wait_streaming();
        outbox.wait_horizon();
        (outbox, relay)
    });
    let signal = |signal| [&idle, &busy].map(|outbox| postgres.signal_walsender(&outbox.name, signal));
    signal(libc::SIGSTOP);
    idle.sql.execute("create table report as select generate_series(1, 1000)");
    busy.sql.execute("insert into outbox_messages (payload) values (1); select pg_stat_force_next_flush()");
    wait_for(seconds(60), "the age of the unread event", || relay.metric(AGE, "") >= Some(33.0));
    let (state, idle_age) = (relay.state(), idle_relay.metric(AGE, ""));
    signal(libc::SIGCONT);
    assert_eq!((&*state, idle_age), ("stalled", Some(0.0)));
    assert!(relay.log().contains("Postgres is still decoding"), "{}", relay.log());
    busy.wait_published("1");
    wait_for(seconds(30), "the end of the delay", || {
        relay.metric(AGE, "") == Some(0.0) && relay.state() == "streaming"
    });
}

/// Returns the number of the topic's events whose latency was above `seconds`, and the number of all its events.
fn late_events(relay: &Walpost, topic: &str, seconds: &str) -> Option<(f64, f64)> {
    let all = relay.metric("walpost_end_to_end_latency_seconds_count", &format!("topic=\"{topic}\""))?;
    let bucket = format!("topic=\"{topic}\",le=\"{seconds}\"");
    Some((all - relay.metric("walpost_end_to_end_latency_seconds_bucket", &bucket)?, all))
}

#[test]
fn a_missing_topic_is_shown_with_its_command_and_its_events_count_as_late() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let topic = format!("{}.late", outbox.name);
    outbox.set("TOPIC", &topic).set("TOPICS_CREATE", "never").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("a b");
    wait_for(seconds(60), "the deferral", || outbox.sql.is_true("select count(*) = 2 from walpost.parked_messages"));
    let shown = relay.wait_status(seconds(30), "the waiting topic", |status| {
        let first = &status["recent"]["topics"][0];
        (first["waiting"] == true).then(|| first["name"].clone())
    });
    assert_eq!(shown, topic);
    let status = outbox.walpost("status").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).output(seconds(30));
    let is_command = |line: &str| line.trim().starts_with("kafka-topics.sh") && line.ends_with(&topic);
    assert!(status.stdout.lines().any(is_command), "{status:?}");

    kafka.create_topic(&topic, 1, &[]);
    wait_for(seconds(60), "both events", || late_events(&relay, &topic, "5").is_some_and(|(_, all)| all >= 2.0));
    assert_eq!(late_events(&relay, &topic, "5"), Some((2.0, 2.0)));
}

#[test]
fn events_that_wait_for_a_blocked_recovery_have_an_age_and_count_as_late_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("alter table outbox_messages alter created_at set default now()");
    outbox.set("AUTO_RECOVER", "always").run("setup");
    outbox.catch_up();
    outbox.lose_slots();
    outbox.add("a");
    let neighbor = postgres.sql("postgres");
    neighbor.execute("begin; select pg_current_xact_id()");
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(60), "the age of the wait", || relay.metric(AGE, "") > Some(2.5));
    assert_eq!(relay.state(), "recovering");
    neighbor.execute("rollback");
    relay.wait_streaming();
    assert_eq!(late_events(&relay, &outbox.name, "2.5"), Some((1.0, 1.0)));
}

#[test]
fn a_relay_that_becomes_a_standby_forgets_the_failure_of_its_cleanup_slow() {
    const FAILING: &str = "walpost_cleanup_failing";
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    let early = outbox.set("PRUNE_OLDER_THAN", "7d").walpost("run").spawn();
    wait_for(seconds(90), "cleanup to miss the table", || {
        early.settle();
        early.metric(FAILING, "") == Some(1.0)
    });
    early.pause();
    // The paused relay must not keep a lock.
    outbox.sql.execute("select pg_terminate_backend(pid, 5000) from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()");
    outbox.run("setup --create-table");
    let leader = outbox.walpost("run").spawn();
    leader.wait_streaming();
    early.resume();
    early.wait_state("standby", seconds(30));
    wait_for(seconds(30), "the end of the failure", || early.metric(FAILING, "") != Some(1.0));
    assert!(early.status()["cleanup_error"].is_null());
}

//! A second relay is ready, waits for the slot and takes over. Two live relays never take the slot from each other.

use kit::*;

#[test]
fn a_standby_takes_over_from_a_killed_relay_and_from_a_stopped_one() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(50);
    let load = workload.start();
    let first = fixture.walpost("run").spawn();
    first.wait_streaming();
    let second = fixture.walpost("run").spawn();
    second.wait_state("standby", seconds(20));
    assert!(second.readyz().0, "a standby is ready, or no rolling update would ever finish");
    assert_eq!(first.metric("walpost_leader", ""), Some(1.0));
    assert_eq!(second.metric("walpost_leader", ""), Some(0.0));

    let walsender = postgres.walsender(&fixture.name);
    let sql = fixture.sql();
    // The standby checks the slot every second, on a connection that it keeps.
    let control_sessions = || {
        sql.rows(
            "select pid from pg_stat_activity where datname = current_database() \
             and application_name = 'walpost control' and backend_start < now() - interval '2 s' order by backend_start",
        )
    };
    wait_for(seconds(20), "the standby's connection", || control_sessions().len() == 2);
    let kept = control_sessions();
    sql.execute(&format!("select pg_terminate_backend({})", kept[1][0].as_ref().expect("a pid")));
    wait_for(seconds(20), "a new connection", || {
        assert!(postgres.walsender(&fixture.name) == walsender && first.state() == "streaming");
        assert_eq!(second.state(), "standby", "a lost connection changes no state");
        let now = control_sessions();
        now.len() == 2 && now != kept
    });
    assert_eq!(second.published(), 0);

    let killed = IdleOnlyStopwatch::start();
    first.kill9();
    second.wait_streaming();
    second.wait_published(1, seconds(20));
    assert!(killed.elapsed() < seconds(20), "the take-over took {:?}", killed.elapsed());

    let third = fixture.walpost("run").spawn();
    third.wait_state("standby", seconds(20));
    second.stop();
    third.wait_published(1, seconds(20));
    let waited =
        |relay: &Walpost| relay.log().contains("waiting a few seconds for the requests of the previous leader");
    assert_eq!((waited(&second), waited(&third)), (true, false), "only a killed relay's requests are waited for");

    let expected = load.stop();
    third.stop();
    fixture.catch_up(seconds(60));
    kafka.verify(&workload, &expected).assert_at_least_once();
}

/// If `synchronous_standby_names` matches every client, Postgres treats a relay that reports a flush position as a
/// synchronous standby. The relay connects first here, so commits would wait for Kafka and count as replicated without
/// a real standby.
#[test]
fn a_relay_does_not_act_as_a_synchronous_standby_slow() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let mut standby = postgres.copy(true, &["cluster_name = 'second'"]);
    standby.stop(ShutdownMode::Fast, seconds(30));
    let relay = fixture.walpost("run").env("WALPOST_POSTGRES_WAIT_UNTIL_VISIBLE", "false").spawn();
    relay.wait_streaming();
    standby.start();
    let sql = fixture.sql();
    let states = "select application_name, sync_state from pg_stat_replication order by 1";
    wait_for(seconds(30), "the standby", || sql.rows(states).len() == 2);
    sql.execute("alter system set synchronous_standby_names = '*'");
    sql.execute("select pg_reload_conf()");
    let row = |state: &str, name: &str| vec![Some(name.to_owned()), Some(state.to_owned())];
    wait_for(seconds(20), "only the real standby to be synchronous", || {
        sql.rows(states) == [row("sync", "second"), row("async", "walpost")]
    });

    let workload = fixture.workload().rows(200);
    let expected = workload.run();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    fixture.wait_slot_follows(seconds(20));
    relay.wait_log("synchronous_standby_names = '*'", seconds(10));

    // Without the standby a commit waits, although Kafka has its row. By default, the row would wait too.
    standby.stop(ShutdownMode::Fast, seconds(30));
    let (url, published) = (fixture.url.clone(), relay.published());
    let insert =
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'b', 'e', '{}')";
    let commit = std::thread::spawn(move || Sql::connect(&url).execute(insert));
    relay.wait_published(published + 1, seconds(20));
    relay.wait_state("stalled", seconds(40));
    assert!(!commit.is_finished(), "a commit was taken for safe that no standby has");
    assert!(relay.readyz().1.contains("synchronous_standby_names"), "{}", relay.readyz().1);
    standby.start();
    commit.join().expect("a commit");
    relay.wait_streaming();

    let check = fixture.walpost("doctor --json").output(seconds(60)).check("server.synchronous_standby_names");
    assert!(check.remedy.contains("FIRST 1 (\"second\")"), "{check:?}");
    relay.stop();
}

//! Events that wait before the relay has read them are reported, and a delay that concerns no event is not.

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

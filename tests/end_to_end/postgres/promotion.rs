//! Relays with default settings follow a promoted standby that has no slot or a stale one, without any command.

use kit::*;

/// Lists both servers in the connection string of all later commands.
fn list_hosts(outbox: &mut ShortPayloadOutbox, role: &str, [first, second]: [&Postgres; 2]) {
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", first.port, second.port);
    outbox.set("DATABASE_URL", &format!("postgres://{role}@{hosts}/{}?target_session_attrs=read-write", outbox.name));
}

fn wait_replayed(outbox: &ShortPayloadOutbox, standby: &Postgres) {
    let end = outbox.sql.value("select pg_logical_emit_message(true, 'tests', '')");
    let sql = standby.sql("postgres");
    wait_for(seconds(30), "the standby", || sql.is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'")));
}

/// Promotes the standby, and moves the application to it.
fn promote(outbox: &mut ShortPayloadOutbox, standby: &Postgres) {
    outbox.sql = standby.sql(&outbox.name);
    assert!(outbox.sql.is_true("select pg_promote(true, 300)"));
}

#[test]
fn relays_leave_a_writable_old_primary_with_their_shards_parked_messages_and_cleanup_slow() {
    let mut old = Postgres::start_major(15);
    let new = old.copy(true, &[]);
    let mut outbox = ShortPayloadOutbox::new(&old, "published_at timestamptz");
    let (role, _) = outbox.role(&old);
    outbox.set("AFTER_PUBLISH", "mark").set("ROUTE_ROW_FILTER", "payload <> 'filtered'");
    outbox.run(&format!("setup --shards 2 --grants {role}"));
    list_hosts(&mut outbox, &role, [&old, &new]);
    let relays = [(); 2].map(|()| outbox.walpost("run").spawn());
    outbox.add_too_large();
    outbox.add("1 2");
    outbox.wait_in_table("published_at is not null", "1 2");
    outbox.wait_horizon();
    wait_replayed(&outbox, &new);

    relays.iter().for_each(Walpost::pause);
    promote(&mut outbox, &new);
    outbox.add("3 filtered");
    outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values ('large', 'behind')");
    relays.iter().for_each(Walpost::resume);
    let recoveries = || relays.iter().map(|relay| relay.log().matches("has replaced slot").count()).sum::<usize>();
    wait_for(seconds(60), "the recovery of both shards", || recoveries() == 2);
    outbox.add("4");
    outbox.wait_first_arrivals("1 2 3 4");
    outbox.wait_in_table("published_at is null", "behind filtered large");
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 2);
}

#[test]
fn a_relay_leaves_a_frozen_primary_and_resumes_a_stale_slot_at_the_checkpoint_slow() {
    let mut old = Postgres::start_major(17);
    let mut outbox = ShortPayloadOutbox::new(&old, "");
    outbox.set("READ_BACK", "false").run("setup");
    let disk = old.keep_disk();
    old.start();
    outbox.sql = old.sql(&outbox.name);
    let mut new = old.of_disk(&disk);
    new.follow(&old);
    new.start();
    list_hosts(&mut outbox, "postgres", [&old, &new]);
    let relay = outbox.walpost("run").spawn();
    outbox.add("1 2");
    outbox.wait_horizon();
    wait_replayed(&outbox, &new);

    old.pause();
    promote(&mut outbox, &new);
    outbox.add("3");
    outbox.wait_published("1 2 3");
    assert!(relay.status()["last_recovery"].is_null());
    old.resume();
}

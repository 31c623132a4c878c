//! A recovery, a backfill and a replay leave each doubtful row to the release, which keeps the order of the due times.

use kit::*;

use super::waiting::{ENTRIES, delay, make_due, outbox_with};

/// Inserts a row that was created an hour ago. The times are SQL expressions.
fn add_old(outbox: &ShortPayloadOutbox, payload: &str, due: &str, mark: &str) {
    outbox.sql.execute(&format!(
        "insert into outbox_messages (payload, created_at, available_at, published_at)
         values ('{payload}', now() - interval '1 hour', {due}, {mark})"
    ));
}

#[test]
fn a_recovery_and_a_replay_publish_only_the_rows_that_nobody_can_have_cancelled() {
    let postgres = Postgres::start_major(MAJOR);
    postgres.waive_audit("cancelled", "the application's own mark cancels the event");
    let outbox = outbox_with(&postgres, "timestamptz");
    outbox.run("setup");
    outbox.catch_up();
    outbox.lose_slots();
    add_old(&outbox, "expired", "now() + '1 day'", "null");
    add_old(&outbox, "reminder", "now()", "null");
    make_due(&outbox, "expired");
    add_old(&outbox, "backed-off", "now() - interval '30 min'", "null");
    add_old(&outbox, "polled", "now()", "clock_timestamp()");
    add_old(&outbox, "cancelled", "now()", "now() - interval '1 min'");
    outbox.add("paid");
    // A lock that has ended casts no doubt.
    outbox.sql.execute("select from outbox_messages for update");
    let report = outbox.run("recover --yes --json").json();
    assert!(report["not_due"] == 2 && report["cancelled"] == 1, "{report}");
    assert_eq!(outbox.published(), "backed-off polled paid");
    outbox.catch_up();
    let all = "backed-off polled paid reminder expired";
    assert_eq!(outbox.published(), all);

    let application = postgres.sql(&outbox.name);
    let mut expected = all.to_owned();
    for before in ["", "select from outbox_messages for update; savepoint s;"] {
        application
            .execute(&format!("begin; {before} delete from outbox_messages where payload in ('backed-off', 'paid')"));
        let replay = outbox.run("replay --key k --since 1d --yes --json");
        application.execute("rollback");
        assert_eq!(replay.json()["left_out"]["not_due"], 2);
        assert!(replay.stderr.contains("counts as created at its release"), "{replay:?}");
        expected += " polled paid reminder expired";
        assert_eq!(outbox.published(), expected);
    }
}

#[test]
fn the_rows_that_fell_due_during_an_outage_arrive_in_the_order_of_their_times_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for setup in ["setup", "setup --shards 2"] {
        let outbox = outbox_with(&postgres, "timestamptz");
        outbox.run(setup);
        delay(&outbox, "1 day", "expired");
        outbox.catch_up();
        delay(&outbox, "1 day", "warning reminder");
        ["reminder", "warning", "expired"].iter().for_each(|payload| make_due(&outbox, payload));
        let _relay = outbox.walpost("run").spawn();
        outbox.wait_published("reminder warning expired");
    }
}

#[test]
fn a_period_selects_the_rows_whose_creation_time_is_in_the_zone_of_the_due_column() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(
        &postgres,
        "create table outbox_messages (id serial primary key, aggregate_id text default 'k', payload text,
             created_at timestamp default (now() at time zone 'America/New_York'), available_at timestamp)",
    );
    outbox.set("COLUMNS_TIME_ZONE", "America/New_York").run("setup");
    outbox.add("a");
    outbox.catch_up();
    assert!(outbox.run("find --since 10m").stdout.contains("published"));
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.run("prune --older-than 1h --yes");
    assert_eq!(outbox.in_table("true"), "a");
}

#[test]
fn an_owner_who_may_not_create_the_slot_creates_all_that_waiting_rows_need() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "available_at timestamptz");
    let (name, (relay, relay_url)) = (outbox.name.clone(), outbox.role(&postgres));
    outbox.sql.execute(&format!(
        "create role {name} login; alter database {name} owner to {name}; alter table outbox_messages owner to {name}"
    ));
    let refusal =
        outbox.set("DATABASE_URL", &postgres.url_as(&name, &name)).refuses(&format!("setup --grants {relay}"), 77);
    assert!(refusal.contains("Everything except the slot exists"), "{refusal}");
    outbox.set("DATABASE_URL", &relay_url).run("setup");
    outbox.sql.execute("insert into outbox_messages (payload, available_at) values ('a', now() + '1 day')");
    outbox.catch_up();
    assert_eq!(outbox.sql.number("select count(*) from walpost.waiting_rows"), 1);
}

#[test]
fn the_dry_run_of_a_backfill_names_the_rows_in_a_back_off() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = outbox_with(&postgres, "timestamptz");
    outbox.sql.execute(
        "alter table outbox_messages add attempts int default 0;
         insert into outbox_messages (id, payload, attempts, available_at) values
             (7, 'failed', 9, now()), (8, 'reminder', 0, '2998-01-01Z'), (9, 'stuck', 900, '2999-01-01Z')",
    );
    outbox.run("setup");
    let said = outbox.run("backfill --where-unpublished --dry-run").stderr;
    assert!(said.contains("send 1 row, which walpost publishes at the switch: id 7;"), "{said}");
    assert!(said.contains("at the due time: id 9 at 2999-01-01T00:00:00Z") && !said.contains("id 8"), "{said}");
    outbox.run("backfill --where-unpublished --yes");
    assert_eq!((&*outbox.published(), outbox.sql.number(ENTRIES)), ("failed", 2));
}

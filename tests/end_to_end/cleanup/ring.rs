//! A relay that owns nothing turns and empties a ring, without making an insert wait or removing an unpublished row.

mod application;
mod incidents;

use kit::*;

pub(crate) const POSITION: &str = "select coalesce(pg_sequence_last_value('outbox_messages_ring'), 0) & 7";
const PRINT: &str = "setup --print --without-slot --create-table --partition-by ring --grants relay";

/// Lets an owner run the printed migration twice. Later commands run as the role `relay`, and prune at six days.
pub(crate) fn installed(postgres: &Postgres) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::with(postgres, "create role owner login; create role relay login replication");
    let (owner, relay) = (postgres.url_as("owner", &outbox.name), postgres.url_as("relay", &outbox.name));
    outbox.sql.execute(&format!("alter database {} owner to owner", outbox.name));
    let migration = outbox.set("DATABASE_URL", &relay).set("PRUNE_OLDER_THAN", "6d").run(PRINT).stdout;
    Sql::connect(&owner).execute(&migration.repeat(2));
    outbox.run("setup");
    outbox
}

fn insertion(table: &str, number: u32, age: &str) -> String {
    let (column, position) = if table == "outbox_messages" { ("", "") } else { (", ring_part", ", 0") };
    format!(
        "insert into {table} (aggregate_type, aggregate_id, event_type, payload, created_at{column}) \
         values ('order', 'k', 'Placed', '{number}', now() - interval '{age}'{position})"
    )
}

pub(crate) fn add(outbox: &ShortPayloadOutbox, number: u32, age: &str) {
    outbox.sql.execute(&insertion("outbox_messages", number, age));
}

pub(crate) fn rows(outbox: &ShortPayloadOutbox) -> String {
    outbox.sql.value("select coalesce(string_agg(payload::text, ' ' order by id), '') from outbox_messages")
}

/// Runs a relay until the horizon has passed every row.
pub(crate) fn publish_without_pruning(outbox: &ShortPayloadOutbox) {
    let relay = outbox.walpost("run").env("WALPOST_PRUNE_OLDER_THAN", "100d").spawn();
    outbox.wait_horizon();
    relay.stop();
}

/// Publishes the old row 1 in the current partition, and turns the ring. The relay has stopped afterwards.
pub(crate) fn close_a_partition(outbox: &ShortPayloadOutbox) {
    add(outbox, 1, "7 days");
    publish_without_pruning(outbox);
    assert!(outbox.run("prune --yes --json").json()["turned_to"].is_string());
}

/// Runs `prune`, which must delete no single row, and returns the partitions that it has emptied.
pub(crate) fn emptied(outbox: &ShortPayloadOutbox) -> String {
    let report = outbox.run("prune --yes --json").json();
    assert_eq!(report["deleted"], 0, "{report}");
    let names = report["emptied"].as_array().expect("a list").iter().filter_map(|name| name.as_str());
    Vec::from_iter(names).join(" ").replace("outbox_messages_", "")
}

/// Starts `prune`, and holds it in its count until `nextval('gate')`. The count reads the checkpoint, whose policy waits.
fn hold_in_count(outbox: &ShortPayloadOutbox) -> Walpost {
    outbox.sql.execute(
        "create sequence gate; grant select on gate to relay;
         create function wait_at_gate() returns bool language plpgsql as $$ begin
             while current_query() ^@ 'SELECT count(*), count(*) FILTER' and not (select is_called from gate) loop
                 perform pg_sleep_for('10 ms');
             end loop;
             return true;
         end $$;
         alter table walpost.checkpoint enable row level security;
         create policy gate on walpost.checkpoint using (wait_at_gate())",
    );
    let prune = outbox.walpost("prune --yes").spawn();
    wait_for(seconds(30), "the count", || {
        outbox.sql.is_true("select count(*) > 0 from pg_stat_activity where wait_event = 'PgSleep'")
    });
    prune
}

#[test]
fn the_relay_takes_the_ring_around_and_reports_when_it_may_not_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = installed(&postgres);
    // A migration tool has given the sequence the usual minimum.
    outbox.sql.execute("alter sequence outbox_messages_ring minvalue 1 start 1 restart");
    let relations = "select string_agg(oid::text, ' ' order by oid) from pg_class";
    let created = outbox.sql.value(relations);
    let relay = outbox.set("PRUNE_OLDER_THAN", "2m").walpost("run").spawn();
    for number in 1..=9 {
        add(&outbox, number, "121 s");
        wait_for(seconds(60), "the ring to turn", || {
            outbox.sql.advance_horizon();
            outbox.sql.number(POSITION) == i64::from(number % 8)
        });
    }
    wait_for(seconds(60), "all partitions to be emptied", || {
        outbox.sql.advance_horizon();
        rows(&outbox).is_empty()
    });
    assert_eq!(relay.metric("walpost_rows_deleted_total", ""), Some(0.0));
    assert_eq!(outbox.published(), "1 2 3 4 5 6 7 8 9");
    assert_eq!(outbox.sql.value(relations), created);
    let functions = "select string_agg(proname, ' ') from pg_proc where pronamespace = 'walpost'::regnamespace";
    assert_eq!(outbox.sql.value(functions), "report_update");
    let shown = relay.wait_status(seconds(30), "the ring", |status| status["rings"].get(0).cloned());
    assert_eq!(shown["current"], "outbox_messages_r1");

    // A restored dump has lost the privileges.
    outbox.sql.execute("revoke truncate on outbox_messages_r1 from relay");
    add(&outbox, 10, "121 s");
    let warning = relay.wait_status(seconds(30), "the warning", |status| status["warnings"].get(0).cloned());
    assert_eq!(warning["name"], "ring_stalled");
    let check = outbox.walpost("doctor --json").output(seconds(60)).check("table.ring");
    assert!(check.outcome == "warn" && check.remedy.contains("`walpost setup --grants relay`"), "{check:?}");
    assert_eq!(relay.metric("walpost_cleanup_failing", ""), Some(0.0));
    let owner = postgres.url_as("owner", &outbox.name);
    outbox.walpost("setup --grants relay").env("WALPOST_DATABASE_URL", owner).succeeds(seconds(60));
    wait_for(seconds(60), "the ring to be emptied again", || {
        outbox.sql.advance_horizon();
        rows(&outbox).is_empty() && relay.metric("walpost_warning", "ring_stalled") == Some(0.0)
    });
}

#[test]
fn no_row_can_enter_a_partition_between_its_count_and_its_truncation() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    close_a_partition(&outbox);
    let application = postgres.sql(&outbox.name);
    application.execute("set lock_timeout = '1ms'; begin; select from outbox_messages");
    let beside_a_dump = outbox.run("prune --yes --json").json();
    assert_eq!(beside_a_dump["kept_partitions"][0]["name"], "outbox_messages_r0");
    application.execute("commit");

    let prune = hold_in_count(&outbox);
    application.execute(&insertion("outbox_messages", 2, "0 s"));
    let late_row = application.try_execute(&insertion("outbox_messages_r0", 3, "0 s")).unwrap_err();
    assert_eq!(late_row.code().map(|code| code.code()), Some("55P03"));
    outbox.sql.execute("select nextval('gate')");
    assert_eq!(prune.wait_exit(seconds(30)), 0);
    assert_eq!(rows(&outbox), "2");
}

#[test]
fn a_policy_that_appears_after_the_inspection_hides_no_unpublished_row_from_the_count() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    close_a_partition(&outbox);
    outbox.sql.execute(&insertion("outbox_messages_r0", 2, "7 days"));
    // The command reads this table between its inspection and its count.
    let migration = postgres.sql(&outbox.name);
    migration.execute("begin; lock walpost.last_rows");
    let prune = outbox.walpost("prune --yes").spawn();
    wait_for(seconds(30), "the command to wait", || outbox.sql.is_true("select bool_or(not granted) from pg_locks"));
    migration.execute(
        "alter table outbox_messages enable row level security;
         create policy tenant on outbox_messages using (payload = '1'); commit",
    );
    assert_eq!(prune.wait_exit(seconds(30)), 0);
    assert_eq!(rows(&outbox), "1 2");
}

//! Nothing streams or changes rows unless the schema `walpost` has the current format and the role may use it.

use kit::*;

const SLOTS: &str = "select count(*) from pg_replication_slots where database = current_database()";
const TO_FORMAT_6: &str = "alter table walpost.checkpoint drop server_started_at, drop rewound_at;
    drop table walpost.topics, walpost.columns, walpost.updated_rows; update walpost.schema_version set format = 6";
const TO_FORMAT_4: &str = "alter table walpost.checkpoint drop notes; alter table walpost.first_rows drop id_column;
    drop table walpost.take_overs, walpost.table_lists, walpost.joining_rows, walpost.last_rows";

#[test]
fn a_relay_without_its_grants_creates_no_slot_and_publishes_the_first_rows_after_the_remedy() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "select");
    // The migration skips the grants, because the role does not exist yet.
    outbox.sql.execute(&outbox.run("setup --print --without-slot --create-table --grants late").stdout);
    outbox.sql.execute("create role late login replication");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'a', 'A', '1')",
    );
    let url = postgres.url_as("late", &outbox.name);
    let as_relay = |arguments| outbox.walpost(arguments).env("WALPOST_DATABASE_URL", &url);
    let remedy = "`walpost setup --grants late`";

    let relay = as_relay("run --setup").spawn();
    relay.wait_log(remedy, seconds(30));
    assert_eq!(relay.status()["state"], "starting");
    assert!(!relay.readyz().0);
    for command in ["run --setup --until-caught-up", "setup", "recover --yes", "prune --older-than 1d --yes"] {
        let output = as_relay(command).output(seconds(60));
        assert!(output.code == 77 && output.stderr.contains(remedy), "{command}: {output:?}");
    }
    let found = as_relay("doctor --json").output(seconds(60)).check("rights.checkpoint");
    assert!(found.outcome == "fail" && found.remedy.contains(remedy), "{found:?}");
    assert_eq!(outbox.sql.number(SLOTS), 0);

    outbox.run("setup --grants late");
    outbox.wait_published("1");
}

#[test]
fn a_relay_waits_for_the_owner_to_upgrade_an_earlier_format_and_to_restore_a_privilege() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    let remedy = format!("setup --grants {role}");
    let as_relay = |arguments| outbox.walpost(arguments).env("WALPOST_DATABASE_URL", &url);
    outbox.run(&remedy);
    outbox.add("1");

    for (damage, code) in [(TO_FORMAT_4, 78), (&format!("revoke insert on walpost.parked_messages from {role}"), 77)] {
        outbox.sql.execute(damage);
        for command in ["run --until-caught-up", "parked retry --all"] {
            let output = as_relay(command).output(seconds(60));
            assert!(output.code == code && output.stderr.contains(&remedy), "{command}: {output:?}");
        }
        let found = as_relay("doctor --json").output(seconds(60)).check("rights.checkpoint");
        assert!(found.outcome == "fail" && found.remedy.contains(&remedy), "{found:?}");
        outbox.run(&remedy);
    }
    assert_eq!(outbox.published(), "");

    // The printed migration extends the role's privileges too.
    outbox.sql.execute(TO_FORMAT_4);
    outbox.sql.execute(&outbox.run("setup --print").stdout);
    as_relay("run --until-caught-up").succeeds(seconds(60));
    // Only with `--setup` does a relay that owns the schema upgrade it.
    outbox.sql.execute(TO_FORMAT_4);
    outbox.add("2");
    outbox.refuses("run --until-caught-up", 78);
    outbox.run("run --setup --until-caught-up");
    assert_eq!(outbox.published(), "1 2");
}

#[test]
fn the_new_tables_of_format_7_get_the_privileges_of_the_checkpoint_and_no_other_table_changes() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    outbox.run(&format!("setup --grants {role}"));
    outbox.sql.execute(TO_FORMAT_6);
    outbox.sql.execute(
        "create role monitor; create role application; grant select on walpost.checkpoint to monitor;
         alter default privileges grant all on tables to application",
    );
    outbox.refuses("run --until-caught-up", 78);
    outbox.run("setup");
    let may = |role: &str, privilege: &str, table: &str| {
        outbox.sql.is_true(&format!("select has_table_privilege('{role}', 'walpost.{table}', '{privilege}')"))
    };
    assert!(may("monitor", "select", "topics") && !may("monitor", "update", "topics"));
    assert!(!may("monitor", "select", "unsent_messages") && !may("application", "update", "topics"));
    assert_eq!(outbox.sql.value("select version || ' ' || format from walpost.schema_version"), "2 7");
    outbox.add("1");
    outbox.walpost("run --until-caught-up").env("WALPOST_DATABASE_URL", &url).succeeds(seconds(60));
    assert_eq!(outbox.published(), "1");
}

#[test]
fn the_created_table_can_be_backfilled_before_any_run() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "select");
    outbox.sql.execute(&outbox.run("setup --print --without-slot --create-table").stdout);
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'a', 'A', '1')",
    );
    outbox.run("setup");
    outbox.run("backfill --where-unpublished --yes");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1");
}

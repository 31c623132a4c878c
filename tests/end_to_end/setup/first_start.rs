//! The first relay of an outbox leaves no row from before its slot behind, and no command overlooks another slot.

use kit::*;

const FIRST_RUN: &str = "run --setup --until-caught-up";
const BACKFILL: &str = "backfill --where-unpublished --yes";
const COLUMNS: &str = "aggregate_id text default 'k', payload text, created_at timestamptz default now()";
const SERIAL: &str = "id bigserial primary key, message_id uuid not null default gen_random_uuid()";
const UUID: &str = "id uuid primary key default gen_random_uuid()";

fn outbox_with(postgres: &Postgres, columns: &str) -> ShortPayloadOutbox {
    ShortPayloadOutbox::with(postgres, &format!("create table outbox_messages ({columns}, {COLUMNS})"))
}

#[test]
fn the_rows_of_a_new_table_precede_those_of_the_slot_once_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (id, setup) in [(SERIAL, "setup"), (UUID, "setup"), (SERIAL, "setup --shards 2")] {
        let outbox = outbox_with(&postgres, id);
        outbox.add("1 2");
        assert!(outbox.run(setup).stdout.contains("The first `walpost run` publishes them"));
        outbox.add("3");
        outbox.catch_up();
        assert_eq!(outbox.published(), "1 2 3", "{id}, {setup}");
    }

    // This is the table and the command of docker-compose.yml.
    let outbox = ShortPayloadOutbox::with(&postgres, include_str!("../../../sql/001_outbox_table.sql"));
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'k', 'e', '1')",
    );
    outbox.run(FIRST_RUN);
    assert_eq!(outbox.published(), "1");
}

#[test]
fn nothing_is_published_until_a_remedy_settles_the_doubtful_rows_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let with_mark = format!("{SERIAL}, published_at timestamptz");
    for (columns, change, remedy, expected) in [
        (&*with_mark, "set published_at = now()", "take-over --yes --accept-differences", "2 3"),
        (&*with_mark, "set created_at = '2020-01-01'", "setup --accept-gap", "3"),
        (UUID, "set created_at = '2020-01-01'", BACKFILL, "1 2 3"),
    ] {
        let outbox = outbox_with(&postgres, columns);
        outbox.add("1 2");
        outbox.run("setup");
        outbox.sql.execute(&format!("update outbox_messages {change} where payload = '1'"));
        // The snapshot of the slot now sees none of the rows.
        outbox.sql.execute("update outbox_messages set aggregate_id = 'k'");
        outbox.add("3");
        let said = outbox.refuses("run --until-caught-up", 78);
        assert!(said.contains(&format!("`walpost {}", remedy.split(" --yes").next().unwrap())), "{said}");
        assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("table.backlog").outcome, "fail");
        assert_eq!(outbox.published(), "");
        outbox.run(remedy);
        outbox.catch_up();
        assert_eq!(outbox.published(), expected, "{columns}, {change}");
    }
}

#[test]
fn one_table_with_a_history_holds_back_all_tables() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, SERIAL);
    outbox.sql.execute(
        "create table outbox_old (like outbox_messages including all);
         insert into outbox_old (payload, created_at) values ('old', '2020-01-01')",
    );
    outbox.set("TABLE", "public.outbox_*").add("new");
    assert!(outbox.refuses(FIRST_RUN, 78).contains("more than a day old"));
    assert_eq!(outbox.published(), "");
    outbox.sql.execute("delete from outbox_old");
    outbox.run(FIRST_RUN);
    assert_eq!(outbox.published(), "new");
    assert!(!outbox.walpost("doctor").output(seconds(60)).stdout.contains("backfill"));
}

#[test]
fn a_renamed_slot_is_refused_and_a_second_outbox_is_not_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, SERIAL);
    let old = outbox.name.clone();
    outbox.run(FIRST_RUN);
    outbox.add("1");
    outbox.catch_up();
    // Only the old slot has this event, and the table is empty.
    outbox.add("2");
    outbox.sql.execute("delete from outbox_messages");
    let said = outbox.set("SLOT", "renamed").refuses(FIRST_RUN, 78);
    assert!(said.contains(&format!("slot {old} already serves")), "{said}");
    assert_eq!(outbox.sql.number("select count(*) from pg_replication_slots"), 1);
    let doctor = outbox.walpost("doctor --json").output(seconds(60));
    assert!(doctor.check("slot.other").saw.contains(&old) && !doctor.stdout.contains("run `walpost setup`"));
    outbox.run("setup");
    outbox.refuses("run --until-caught-up", 78);
    outbox.run("teardown --yes");
    outbox.set("SLOT", &old).catch_up();
    assert_eq!(outbox.published(), "1 2");

    let audit = format!("{old}.audit");
    Kafka::shared().create_topic(&audit, 1, &[]);
    outbox.add("3");
    outbox.walpost(FIRST_RUN).slot("audit").env("WALPOST_TOPIC", &audit).succeeds(seconds(60));
    assert_eq!(Kafka::shared().count(&[&audit]), 1);
    outbox.set("SLOT", "filtered").set("PUBLICATION", "filtered").set("ROUTE_ROW_FILTER", "payload = '4'");
    outbox.run(FIRST_RUN);

    // These rows are recent, but their topic has records.
    let said = outbox.set("SLOT", "other").set("PUBLICATION", "other").set("ROUTE_ROW_FILTER", "payload = '3'");
    let said = said.refuses(FIRST_RUN, 78);
    assert!(said.contains("has records") && said.contains(&format!("served by slot {old}")), "{said}");
}

#[test]
fn a_command_without_a_slot_names_the_one_of_the_database() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = outbox_with(&postgres, SERIAL);
    outbox.run("setup --shards 2");
    let bare = |arguments: &str| walpost(arguments).postgres(&postgres, &outbox.name).kafka(Kafka::shared());
    for command in [
        "parked list",
        "find --id 1",
        "prune --older-than 1d --yes",
        "teardown --yes",
        "setup",
        FIRST_RUN,
        "doctor",
        "status --check --http off",
    ] {
        let output = bare(command).output(seconds(60));
        let said = output.stdout + &output.stderr;
        assert!(output.code != 0 && said.contains(&format!("pass --slot {},", outbox.name)), "{command}: {said}");
    }
    assert_eq!(outbox.sql.number("select count(*) from pg_replication_slots"), 2);
    bare("setup --create-table --table billing --publication billing").succeeds(seconds(60));
}

#[test]
fn the_status_check_fails_for_the_relay_of_another_database() {
    let (postgres, other) = (Postgres::start_major(MAJOR), Postgres::start_major(MAJOR));
    let outbox = outbox_with(&postgres, SERIAL);
    other.create_database(&outbox.name);
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_streaming();
    let proxy = Proxy::before(postgres.port);
    for (url, code) in
        [(postgres.url_by(&proxy, &outbox.name), 0), (postgres.url("postgres"), 1), (other.url(&outbox.name), 1)]
    {
        let status = outbox.walpost("status --check").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port));
        let status = status.env("WALPOST_DATABASE_URL", url).output(seconds(60));
        assert_eq!((status.code, status.stdout.contains("another relay")), (code, code == 1), "{status:?}");
    }
}

#[test]
fn the_remedy_for_replacing_a_slot_keeps_the_order_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, SERIAL);
    let old = outbox.name.clone();
    outbox.run(FIRST_RUN);
    outbox.add("1");
    outbox.add("2");
    let said = outbox.set("SLOT", "renamed").refuses(FIRST_RUN, 78);
    let steps = [
        "setup --slot renamed --accept-gap".to_owned(),
        format!("run --slot {old} --until-caught-up"),
        format!("teardown --slot {old}"),
    ];
    assert!(steps.iter().all(|step| said.contains(step)), "{said}");
    outbox.run(&steps[0]);
    outbox.add("3");
    outbox.run(&steps[1]);
    outbox.run(&format!("{} --yes", steps[2]));
    outbox.add("4");
    outbox.catch_up();
    let published = outbox.published();
    assert!(["1 2 3 4", "1 2 3 3 4"].contains(&&*published), "{published}");
}

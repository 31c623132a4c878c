//! A relay that owns nothing maintains the daily partitions, gains no other privilege, and announces a shortage.

use kit::*;

const PARTITIONS: &str = "select count(*) from pg_inherits where inhparent = 'outbox_messages'::regclass";
const FUNCTIONS: &str = "from pg_proc where pronamespace = 'walpost'::regnamespace";

/// Lets an owner without `REPLICATION` create the table, and the role `relay` the slot.
fn installed(postgres: &Postgres) -> ShortPayloadOutbox {
    let roles = "create role owner login; create role relay login replication; create role app login; \
                 alter default privileges for role owner, postgres grant execute on functions to app";
    let mut outbox = ShortPayloadOutbox::with(postgres, roles);
    outbox.sql.execute(&format!("alter database {} owner to owner", outbox.name));
    let sequence = "grant usage on sequence outbox_messages_id_seq to public";
    outbox.sql.execute(&format!("set role owner; {DAILY_TABLE} {sequence}; reset role"));
    log_in(&mut outbox, postgres, "owner").refuses("setup --grants relay", 77);
    log_in(&mut outbox, postgres, "relay").run("setup");
    assert_eq!(outbox.sql.number(PARTITIONS), 8);
    outbox
}

fn log_in<'a>(outbox: &'a mut ShortPayloadOutbox, postgres: &Postgres, role: &str) -> &'a mut ShortPayloadOutbox {
    let url = postgres.url_as(role, &outbox.name);
    outbox.set("DATABASE_URL", &url)
}

/// Drops the partition of the day after tomorrow, and returns that day.
fn drop_coming_day(sql: &Sql) -> String {
    let day = sql.value("select (now() at time zone 'UTC')::date + 2");
    sql.execute(&format!("drop table outbox_messages_p{}", day.replace('-', "")));
    day
}

#[test]
fn the_relay_creates_days_and_drops_only_published_ones_slow() {
    let postgres = Postgres::start_major(14);
    let mut outbox = installed(&postgres);
    assert_eq!(outbox.sql.number(&format!("select count(*) {FUNCTIONS}")), 1, "dropping needs pruning");
    log_in(&mut outbox, &postgres, "postgres").set("PRUNE_OLDER_THAN", "7d").run("setup --grants relay");
    let is_restricted = "proowner = 'owner'::regrole and not has_function_privilege('app', oid, 'execute')";
    assert_eq!(outbox.sql.number(&format!("select count(*) {FUNCTIONS} and {is_restricted}")), 3);

    let as_relay = Sql::connect(&postgres.url_as("relay", &outbox.name));
    for action in ["lock", "drop"] {
        let function = outbox.sql.value(&format!("select oid::regproc {FUNCTIONS} and proname ^@ '{action}'"));
        for day in ["(now() at time zone 'UTC')::date", "current_date + 3", "null"] {
            let error = as_relay.try_execute(&format!("select {function}({day})")).unwrap_err();
            assert_eq!(error.code().map(|code| code.code()), Some("22023"), "{error:?}");
        }
    }

    let as_owner = Sql::connect(&postgres.url_as("owner", &outbox.name));
    // The row without a payload is parked.
    for (day, payload) in [(1, "null"), (2, "'1'")] {
        as_owner.execute(&format!(
            "create table day{day} partition of outbox_messages \
             for values from ('2020-01-0{day} 00:00Z') to ('2020-01-0{day} 24:00Z')"
        ));
        as_owner.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
             values ('order', {day}, 'Placed', {payload}, '2020-01-0{day} 12:00Z')"
        ));
    }
    as_owner.execute(
        "alter table outbox_messages enable row level security; create policy relay on outbox_messages using (true)",
    );
    as_owner.execute("comment on table outbox_messages is 'Domain events'");
    let day = drop_coming_day(&as_owner);
    let relay = log_in(&mut outbox, &postgres, "relay").walpost("run").spawn();
    outbox.wait_horizon();
    relay.settle();
    let exists = |table: &str| outbox.sql.is_true(&format!("select to_regclass('{table}') is not null"));
    wait_for(seconds(90), "the published day to be dropped", || !exists("day2"));
    assert!(exists("day1"));
    assert!(exists(&format!("outbox_messages_p{}", day.replace('-', ""))));
    assert_eq!(outbox.published(), "1");
}

#[test]
fn a_shortage_is_announced_with_its_time_until_the_owner_grants_the_functions_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = installed(&postgres);
    let check =
        |outbox: &ShortPayloadOutbox| outbox.walpost("doctor --json").output(seconds(60)).check("table.partitions");
    outbox.sql.execute(&outbox.sql.value(&format!("select 'drop function ' || oid::regproc {FUNCTIONS}")));
    let advice = check(log_in(&mut outbox, &postgres, "owner"));
    assert!(advice.outcome == "warn" && advice.remedy.contains("`walpost setup --grants relay`"), "{advice:?}");

    let time = format!("{}T00:00:00Z", drop_coming_day(&outbox.sql));
    let shortage = check(log_in(&mut outbox, &postgres, "relay"));
    assert!(shortage.outcome == "warn" && shortage.saw.contains(&time), "{shortage:?}");
    let relay = outbox.walpost("run").spawn();
    let warning = relay.wait_status(seconds(40), "the warning", |status| status["warnings"].get(0).cloned());
    assert!(warning["name"] == "partition_shortage" && warning["reason"].to_string().contains(&time), "{warning}");
    let end = outbox.sql.number(&format!("select extract(epoch from timestamptz '{time}')::int8"));
    assert_eq!(relay.metric("walpost_partitions_end_timestamp_seconds", ""), Some(end as f64));

    log_in(&mut outbox, &postgres, "owner").run("setup --grants relay");
    assert_eq!(check(log_in(&mut outbox, &postgres, "relay")).outcome, "ok");
    wait_for(seconds(40), "the warning to end", || relay.metric("walpost_warning", "partition_shortage") == Some(0.0));

    relay.stop();
    let farewell = outbox.run("teardown --yes").stdout;
    let remedy = farewell.lines().find_map(|line| line.split_once("as its owner: ")).expect("a warning").1;
    outbox.sql.execute(remedy);
}

#[test]
fn a_drop_is_not_repeated_while_the_same_dump_runs_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, DAILY_TABLE);
    outbox.set("PRUNE_OLDER_THAN", "1h").run("setup");
    let bounds = "format('(%L) to (%L)', now() - interval '26 h', now() - interval '24 h')";
    let bounds = outbox.sql.value(&format!("select {bounds}"));
    outbox.sql.execute(&format!("create table due partition of outbox_messages for values from {bounds}"));
    let dump = postgres.sql(&outbox.name);
    dump.execute("begin; select from outbox_messages");
    let relay = outbox.walpost("run").spawn();
    relay.wait_log("due is kept", seconds(60));
    // The metric has the time of the last pass. Only the relay's own timer starts the next one.
    let first_pass = outbox.sql.number("select extract(epoch from now())::int8") as f64;
    wait_for(seconds(120), "another pass", || {
        relay.metric("walpost_last_prune_timestamp_seconds", "") > Some(first_pass + 30.0)
    });
    assert_eq!(postgres.log().matches("due to lock timeout").count(), 1);
    assert_eq!(relay.metric("walpost_cleanup_failing", ""), Some(0.0));
}

/// Runs the guide's commands, and returns how many it has found.
fn move_to_the_ring(outbox: &ShortPayloadOutbox, as_owner: &Sql) -> usize {
    let guide = std::fs::read_to_string(repository().join("docs/guides/cleanup.md")).expect("the guide");
    let section = guide.split("\n## ").find(|section| section.starts_with("Daily partitions")).expect("the section");
    let section = section.replace("\\\n", " ");
    let lines = Vec::from_iter(section.split("```").skip(1).step_by(2).flat_map(|block| block.lines().skip(1)));
    let mut script = String::new();
    for line in &lines {
        let words = shlex::split(line).expect("balanced quotes");
        match Vec::from_iter(words.iter().map(String::as_str)).as_slice() {
            ["walpost", arguments @ .., ">", "ring.sql"] => script = outbox.run(&arguments.join(" ")).stdout,
            ["walpost", arguments @ ..] => _ = outbox.run(&arguments.join(" ")),
            ["echo", statement, ">>", "ring.sql"] => script += statement,
            ["psql", "$OWNER_URL", "--single-transaction", "-v", _, options @ ..] => {
                let statements = options.chunks(2).map(|option| if option[0] == "-f" { &script } else { option[1] });
                as_owner.execute(&Vec::from_iter(statements).join(";\n"));
            }
            _ => panic!("the test cannot run {line}"),
        }
    }
    lines.len()
}

#[test]
fn the_documented_move_to_the_ring_loses_and_reorders_nothing_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = installed(&postgres);
    outbox.set("PRUNE_OLDER_THAN", "7d");
    log_in(&mut outbox, &postgres, "owner").run("setup --install scheduled --grants relay");
    log_in(&mut outbox, &postgres, "relay");
    let [as_owner, as_app] = ["owner", "app"].map(|role| Sql::connect(&postgres.url_as(role, &outbox.name)));
    as_owner.execute("grant insert on outbox_messages, outbox_messages_scheduled to app");
    let columns = "aggregate_type, aggregate_id, event_type, payload";
    let add = |number: u32| {
        as_app.execute(&format!("insert into outbox_messages ({columns}) values ('a', 'k', 'e', '{number}')"))
    };
    let schedule = |number: u32| {
        as_app.execute(&format!(
            "insert into outbox_messages_scheduled ({columns}, available_at) values ('a', 'k', 'e', '{number}', 'infinity')"
        ));
    };
    add(1);
    outbox.catch_up();
    add(2);
    schedule(4);

    assert_eq!(move_to_the_ring(&outbox, &as_owner), 5);
    add(3);
    as_owner.execute("drop table outbox_messages_daily");
    schedule(5);
    as_owner.execute("update outbox_messages_scheduled set available_at = '2020-01-01'");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_published("1 2 3 4 5");
    outbox.wait_horizon();
    relay.stop();
    let doctor = outbox.walpost("doctor --json").output(seconds(60));
    assert_eq!([doctor.check("table.ring").outcome, doctor.check("table.schedule").outcome], ["ok", "ok"]);
    assert_eq!(outbox.run("prune --older-than 0s --yes --json").json()["deleted"], 3);
}

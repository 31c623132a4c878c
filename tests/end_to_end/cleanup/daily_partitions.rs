//! A table with the daily partitions of an earlier release accepts every insert after `setup`, and can move to the ring.

use kit::*;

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
    outbox
}

fn log_in<'a>(outbox: &'a mut ShortPayloadOutbox, postgres: &Postgres, role: &str) -> &'a mut ShortPayloadOutbox {
    let url = postgres.url_as(role, &outbox.name);
    outbox.set("DATABASE_URL", &url)
}

#[test]
fn a_relay_waits_for_the_default_partition_and_then_prunes_row_by_row_slow() {
    let postgres = Postgres::start_major(14);
    let mut outbox = installed(&postgres);
    let as_owner = Sql::connect(&postgres.url_as("owner", &outbox.name));
    // This is the table as an earlier release leaves it.
    let last_end = outbox.sql.value("select (now() at time zone 'UTC')::date + 2");
    as_owner.execute(&format!(
        "drop table outbox_messages_other_days; comment on table outbox_messages is 'walpost: a partition for each day';
         create table days partition of outbox_messages for values from ('2020-01-01Z') to ('{last_end}Z')"
    ));
    log_in(&mut outbox, &postgres, "owner").set("PRUNE_OLDER_THAN", "7d");
    let setup = outbox.walpost("setup --grants relay");
    let time = format!("{last_end}T00:00:00Z");
    let check =
        log_in(&mut outbox, &postgres, "relay").walpost("doctor --json").output(seconds(60)).check("table.partitions");
    assert!(check.outcome == "fail" && check.saw.contains(&time), "{check:?}");
    assert!(outbox.refuses("run --setup --until-caught-up", 78).contains(&time));
    let relay = outbox.walpost("run").spawn();
    relay.wait_log(&time, seconds(30));
    assert!(!relay.readyz().0);
    let end = outbox.sql.number(&format!("select extract(epoch from timestamptz '{time}')::int8")) as f64;
    wait_for(seconds(40), "the metric", || relay.metric("walpost_partitions_end_timestamp_seconds", "") == Some(end));

    let said = setup.succeeds(seconds(60)).stdout;
    assert!(said.contains("default partition of") && !said.contains("is moved out of it"), "{said}");
    relay.wait_streaming();
    for (payload, time) in [(1, "'2019-01-01'"), (2, "'2020-01-02'"), (3, "now()"), (4, "now() + '30 days'")] {
        as_owner.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
             values ('order', 'k', 'Placed', '{payload}', {time})"
        ));
    }
    outbox.wait_published("1 2 3 4");
    outbox.wait_horizon();
    relay.stop();
    outbox.run("prune --yes");
    assert_eq!(outbox.sql.value("select string_agg(payload::text, ' ' order by id) from outbox_messages"), "3 4");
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

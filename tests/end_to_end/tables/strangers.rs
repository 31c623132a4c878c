//! Tables that a migration adds to the publication while the settings do not name them.

use kit::*;

const UUID: &str = "message_id uuid not null default gen_random_uuid()";
const SECTION: &str = "[tables.\"public.billing\"]\n";
const ADD: &str = "alter publication walpost add table billing";

fn create(table: &str) -> String {
    format!("create table {table} (id bigserial primary key, {UUID}, {EVENT_COLUMNS})")
}

fn insert(payload: &str) -> String {
    format!("insert into billing (payload, created_at) values ('{payload}', now())")
}

#[track_caller]
fn wait_remedy(relay: &Walpost, reason: &str) -> String {
    relay.wait_status(seconds(60), reason, |status| {
        (status["state"] == "stalled" && status["reason"].as_str()?.contains(reason)).then_some(())?;
        Some(status["remedy"].as_str()?.to_owned())
    })
}

#[track_caller]
fn wait_parked(outbox: &ShortPayloadOutbox, count: i64) {
    let parked = || outbox.sql.number("select count(*) from walpost.parked_messages");
    wait_for(seconds(60), &format!("{count} parked messages"), || {
        outbox.sql.grow_wal();
        parked() == count
    });
}

#[test]
fn the_others_continue_and_the_rows_are_published_in_order_once_the_settings_name_the_table() {
    let postgres = Postgres::start_major(MAJOR);
    for (others, is_live, grants_first) in
        [("", true, true), ("", false, false), ("[tables.\"public.other\"]\n", true, false)]
    {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.sql.execute(&create("other"));
        let (role, url) = outbox.role(&postgres);
        let setup = format!("setup --grants {role}");
        outbox.configure(others).set("AFTER_PUBLISH", "delete").run(&setup);
        let start = |outbox: &ShortPayloadOutbox| outbox.walpost("run").env("WALPOST_DATABASE_URL", &url).spawn();
        let old = is_live.then(|| start(&outbox)).inspect(Walpost::wait_streaming);
        outbox.sql.execute(&format!("{}; {}; {ADD}; {}", create("billing"), insert("before"), insert("after")));
        outbox.add("1");
        let old = old.unwrap_or_else(|| start(&outbox));
        let remedy = wait_remedy(&old, "public.billing is in the publication");
        assert!(remedy.contains(SECTION.trim()) && remedy.contains(&setup), "{remedy}");
        outbox.sql.execute(&format!("{}; delete from billing where payload = 'deleted'", insert("deleted")));
        outbox.sql.execute(&insert("kept"));
        outbox.add("2");
        outbox.wait_published("1 2");
        outbox.wait_in_table("true", "");

        // A relay with the former settings can also restart, and can lead while the new ones are set up.
        old.stop();
        let old = start(&outbox);
        outbox.add("3");
        outbox.wait_published("1 2 3");
        outbox.configure(&format!("{others}{SECTION}"));
        if grants_first {
            outbox.run(&setup);
        }
        let new = start(&outbox);
        new.wait_state("standby", seconds(30));
        outbox.add("4");
        outbox.wait_published("1 2 3 4");
        old.stop();
        outbox.sql.execute(&insert("late"));
        if !grants_first {
            wait_remedy(&new, "may not read");
            wait_parked(&outbox, 5);
            outbox.run(&setup);
        }
        outbox.wait_first_arrivals("1 2 3 4 before after deleted kept late");
        new.wait_streaming();
        outbox.sql.execute(&insert("last"));
        outbox.wait_first_arrivals("1 2 3 4 before after deleted kept late last");
        wait_for(seconds(60), "the rows to be deleted", || outbox.sql.number("select count(*) from billing") == 0);
    }
}

#[test]
fn a_process_with_the_new_settings_does_not_hide_the_table_from_the_leader() {
    let postgres = Postgres::start_major(MAJOR);
    for command in ["setup", "run"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.run("setup");
        let old = outbox.walpost("run").spawn();
        old.wait_streaming();
        old.pause();
        outbox.sql.execute(&format!("{}; {ADD}", create("billing")));
        let topic = format!("{}.billing", outbox.name);
        Kafka::shared().create_topic(&topic, 1, &[]);
        let new = outbox.configure(&format!("{SECTION}route.topic = {topic:?}\n")).walpost(command).spawn();
        hold(seconds(3), "the checkpoint to keep its fingerprint", || {
            outbox.sql.is_true("select fingerprint not like '%names=%' from walpost.checkpoint")
        });
        old.resume();
        outbox.sql.execute(&insert("bill"));
        outbox.add("1");
        outbox.wait_published("1");
        old.stop();
        let _relay = if command == "run" { new } else { outbox.walpost("run").spawn() };
        wait_for(seconds(60), "the row of the new table", || !Kafka::shared().read(&[&topic]).is_empty());
        outbox.wait_first_arrivals("1");
    }
}

#[test]
fn a_table_that_was_added_by_mistake_is_removed_with_the_printed_commands() {
    let postgres = Postgres::start_major(MAJOR);
    for (columns, others) in [("", ""), (UUID, "[tables.\"public.other\"]\n")] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, columns);
        outbox.sql.execute(&format!("{}; {}; create table empty (id int)", create("other"), create("billing")));
        outbox.configure(others).run("setup");
        let relay = outbox.walpost("run").spawn();
        relay.wait_streaming();
        let standby = outbox.walpost("run").spawn();
        standby.wait_state("standby", seconds(30));
        let tail = outbox.walpost("tail").spawn();
        tail.wait_log("listening", seconds(30));
        outbox.sql.execute("alter publication walpost add table empty");
        wait_remedy(&relay, "public.empty is in the publication");
        outbox.sql.execute("drop table empty");
        wait_parked(&outbox, 0);

        outbox.sql.execute(&format!("{ADD}; {}; {}", insert("x"), insert("y")));
        outbox.add("1");
        wait_parked(&outbox, 3);
        let gap = outbox.sql.number("select id from walpost.parked_messages where reason = 'gap'");
        tail.wait_log("the rows of public.billing are not shown", seconds(30));
        let remedy = wait_remedy(&relay, "public.billing is in the publication");
        let removal = remedy.split_once("Otherwise, run ").unwrap().1;
        assert!(outbox.refuses(&format!("parked discard --yes {gap}"), 78).contains(removal));
        outbox.sql.execute(removal);
        let remedy = wait_remedy(&relay, "public.billing has left the publication");
        outbox.run(&format!("{} --yes", remedy.split('`').nth(1).unwrap().strip_prefix("walpost ").unwrap()));
        wait_parked(&outbox, 0);
        relay.wait_streaming();
        outbox.add("2");
        outbox.wait_published("1 2");
        assert_eq!(standby.state(), "standby");
        standby.stop();
        relay.stop();
        outbox.run("setup");
    }
}

#[test]
fn a_held_table_that_fills_parking_is_named_with_its_remedy() {
    let postgres = Postgres::start_major(MAJOR);
    for is_outbox in [true, false] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.set("PARKED_MAX_ROWS", "3").run("setup");
        let relay = outbox.walpost("run").spawn();
        let wait_stopped = |advice: &str| {
            relay.wait_status(seconds(60), advice, |status| {
                let remedy = status["remedy"].as_str()?;
                (status["state"] == "stopped" && remedy.contains(advice)).then(|| remedy.to_owned())
            })
        };
        outbox.sql.execute(&format!("{}; {ADD}; {}", create("billing"), ["a", "b", "c", "d"].map(insert).join(";")));
        outbox.add("1");
        let remedy = wait_stopped(SECTION.trim());
        if is_outbox {
            relay.stop();
            let _relay = outbox.configure(SECTION).walpost("run").spawn();
            outbox.wait_first_arrivals("a b c d 1");
            continue;
        }
        outbox.sql.execute(remedy.split_once("Otherwise, run ").unwrap().1);
        let remedy = wait_stopped("parked discard");
        outbox.run(&format!("{} --yes", remedy.split('`').nth(1).unwrap().strip_prefix("walpost ").unwrap()));
        wait_stopped("WALPOST_ON_POISON=skip walpost run --until-caught-up");
        relay.stop();
        outbox.set("ON_POISON", "skip").catch_up();
        outbox.wait_published("1");
    }
}

#[test]
fn a_lost_slot_is_recovered_while_a_table_is_held() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
    outbox.set("AUTO_RECOVER", "always").run("setup");
    outbox.sql.execute(&format!("{}; {ADD}; {}", create("billing"), insert("streamed")));
    outbox.add("1");
    outbox.catch_up();
    outbox.lose_slots();
    outbox.sql.execute(&insert("missed"));
    outbox.add("2");
    outbox.catch_up();
    outbox.sql.execute(&insert("later"));
    outbox.catch_up();
    outbox.wait_first_arrivals("1 2");
    outbox.configure(SECTION).catch_up();
    outbox.wait_first_arrivals("1 2 streamed missed later");
}

#[test]
fn a_held_table_can_replace_the_outbox() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, UUID);
    outbox.run("setup");
    outbox.sql.execute(&format!("{}; {ADD}; {}", create("billing"), insert("held")));
    outbox.add("1");
    outbox.catch_up();
    outbox.sql.execute("drop table outbox_messages; alter table billing rename to outbox_messages");
    outbox.add("2");
    outbox.refuses("run --until-caught-up", 100);
    outbox.run("recover --all-rows --yes");
    outbox.add("3");
    outbox.catch_up();
    outbox.wait_first_arrivals("1 held 2 3");
    wait_parked(&outbox, 0);
}

#[test]
fn a_change_of_the_outbox_is_still_noticed_while_a_table_is_held() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, UUID);
    outbox.run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.sql.execute(&format!("{}; {ADD}", create("billing")));
    wait_remedy(&relay, "public.billing is in the publication");
    outbox.sql.execute(
        "alter publication walpost drop table outbox_messages; insert into outbox_messages (payload) values ('missed');
         alter publication walpost add table outbox_messages",
    );
    relay.wait_state("publication_changed", seconds(30));
    relay.stop();
    outbox.run("recover --yes");
    outbox.add("next");
    outbox.catch_up();
    outbox.wait_first_arrivals("missed next");
}

#[test]
fn a_relay_whose_settings_omit_a_served_table_does_not_start() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
    outbox.sql.execute(&create("billing"));
    outbox.configure(SECTION).run("setup");
    outbox.catch_up();
    outbox.sql.execute(&insert("bill"));
    assert!(outbox.configure("").refuses("run --until-caught-up", 78).contains("billing"));
    outbox.configure(SECTION).catch_up();

    // The table is removed as the manual describes.
    outbox.sql.execute("alter publication walpost drop table billing");
    outbox.add("1");
    outbox.configure("").catch_up();
    outbox.wait_published("bill 1");
}

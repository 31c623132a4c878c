//! Tables that are added or renamed while others are being relayed.

use kit::*;

const UUID: &str = "message_id uuid not null default gen_random_uuid()";

fn create(table: &str) -> String {
    format!("create table {table} (id bigserial primary key, {UUID}, {EVENT_COLUMNS})")
}

fn insert(outbox: &ShortPayloadOutbox, table: &str, payload: &str) {
    outbox.sql.execute(&format!("insert into {table} (payload, created_at) values ('{payload}', now())"));
}

#[test]
fn a_table_is_added_in_any_order_without_a_pause_or_a_row_left_behind_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for steps in ["migrate setup roll", "migrate roll", "roll migrate"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        let (role, url) = outbox.role(&postgres);
        let setup = format!("setup --grants {role}");
        outbox.run(&setup);
        let start = |outbox: &ShortPayloadOutbox| outbox.walpost("run").env("WALPOST_DATABASE_URL", &url).spawn();
        let mut relay = start(&outbox);
        relay.wait_streaming();
        outbox.configure("[tables.\"public.billing\"]\n");
        for step in steps.split(' ') {
            match step {
                "migrate" => {
                    outbox.sql.execute(&create("billing"));
                    insert(&outbox, "billing", "early");
                }
                "setup" => assert!(outbox.run(&setup).stdout.contains("run this command again")),
                _ => {
                    let next = start(&outbox);
                    next.wait_state("standby", seconds(30));
                    std::mem::replace(&mut relay, next).stop();
                }
            }
            outbox.add(step);
            outbox.wait_horizon();
        }
        insert(&outbox, "billing", "waiting");
        relay.wait_status(seconds(30), "the command that lets the table join", |status| {
            (status["state"] == "stalled" && status["remedy"].as_str()?.contains(&format!("`walpost {setup}`")))
                .then_some(())
        });
        let as_relay = outbox.walpost(&setup).env("WALPOST_DATABASE_URL", &url).output(seconds(60));
        assert!(as_relay.code == 77 && as_relay.stderr.contains("WALPOST_DATABASE_URL"), "{as_relay:?}");
        assert!(as_relay.stdout.contains("were not granted") && !as_relay.stdout.contains(": granted"), "{as_relay:?}");
        assert!(outbox.run(&setup).stdout.contains("on public.billing: granted"));
        insert(&outbox, "billing", "streamed");
        outbox.wait_published(&format!("{steps} early waiting streamed"));
        relay.wait_streaming();
    }
}

#[test]
fn the_later_rows_of_an_added_table_wait_for_a_decision_about_its_history() {
    let postgres = Postgres::start_major(MAJOR);
    for is_added_by_hand in [false, true] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.sql.execute(&create("billing"));
        insert(&outbox, "billing", "history");
        outbox.run("setup");
        outbox.catch_up();
        outbox.configure("[tables.\"public.billing\"]\n");
        let command = "backfill --where-unpublished";
        if is_added_by_hand {
            outbox.sql.execute("alter publication walpost add table billing");
        }
        let relay = outbox.walpost("run").spawn();
        relay.wait_status(seconds(30), "the command that publishes the history", |status| {
            (status["state"] == "stalled" && status["remedy"].as_str()?.contains(command)).then_some(())
        });
        insert(&outbox, "billing", "new");
        outbox.add("other");
        outbox.wait_published("other");
        assert!(outbox.walpost("doctor").output(seconds(60)).stdout.contains("older rows"));
        outbox.run(&format!("{command} --yes"));
        outbox.wait_first_arrivals("other history new");
        relay.wait_streaming();
    }
}

fn tenant(schema: &str) -> String {
    format!("create schema {schema}; {}", create(&format!("{schema}.outbox")))
}

#[test]
fn rows_keep_the_name_that_their_tenant_had() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &["t_a", "t_b"].map(tenant).join(";"));
    let name = outbox.name.clone();
    outbox.set("TABLE", "t_*.outbox").set("TOPIC", &format!("{name}.{{schema}}")).run("setup");
    outbox.catch_up();
    insert(&outbox, "t_a.outbox", "before");
    outbox.sql.execute(&format!("alter schema t_a rename to t_c; alter schema t_b rename to gone; {}", tenant("t_b")));
    insert(&outbox, "t_c.outbox", "after");
    insert(&outbox, "gone.outbox", "archived");
    outbox.run("setup");
    insert(&outbox, "t_b.outbox", "reused");
    outbox.catch_up();
    let values = |schema| {
        let records = Kafka::shared().read(&[&format!("{name}.{schema}")]).into_iter();
        Vec::from_iter(records.map(|record| String::from_utf8(record.value.unwrap()).unwrap())).join(" ")
    };
    assert_eq!(["t_a", "t_b", "t_c"].map(values), ["before", "archived reused", "after"]);
}

#[test]
fn a_tenant_that_has_joined_is_mapped_like_the_others() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &tenant("t_a"));
    outbox.set("TABLE", "t_*.outbox").set("COLUMNS_PAYLOAD", "*").run("setup");
    outbox.catch_up();
    outbox
        .sql
        .execute(&(tenant("t_b") + "; create domain cents int; alter table t_b.outbox add total cents default 3"));
    insert(&outbox, "t_b.outbox", "joins");
    outbox.catch_up();
    outbox.sql.execute("alter table t_b.outbox add topic text default 'elsewhere'");
    insert(&outbox, "t_b.outbox", "streamed");
    outbox.catch_up();
    assert_eq!(outbox.sql.value("select reason from walpost.parked_messages"), "undecided_column");
    outbox.sql.execute("update walpost.parked_messages set state = 'retry'");
    outbox.set("COLUMNS_TOPIC", "").catch_up();
    let total = |record: ConsumedRecord| {
        serde_json::from_slice::<serde_json::Value>(&record.value.unwrap()).unwrap()["total"].take()
    };
    assert_eq!(Vec::from_iter(outbox.records().into_iter().map(total)), ["3", "3"]);
}

#[test]
fn the_earlier_rows_of_a_table_that_another_publication_contains_need_a_decision() {
    let postgres = Postgres::start_major(MAJOR);
    for contents in ["all tables", "tables in schema billing"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, UUID);
        outbox.run("setup");
        outbox.sql.execute(&format!("{}; create publication other for {contents}", tenant("billing")));
        insert(&outbox, "billing.outbox", "earlier");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();
        assert!(outbox.configure("[tables.\"billing.outbox\"]\n").refuses("setup", 100).contains("--accept-gap"));
        outbox.run("setup --accept-gap");
        insert(&outbox, "billing.outbox", "later");
        outbox.catch_up();
        assert_eq!(outbox.published(), "later", "{contents}");
    }
}

#[test]
fn setup_lets_a_tenant_join_beside_an_unreadable_one_and_promises_no_retry() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &["t_a", "t_b"].map(tenant).join(";"));
    outbox.set("TABLE", "t_*.outbox").run("setup");
    outbox.catch_up();
    outbox.sql.execute(&[unfollowed_rename("t_a.outbox", "payload", "old_format"), tenant("t_c")].join(";"));
    let writer = postgres.sql(&outbox.name);
    writer.execute("begin; insert into t_c.outbox (payload, created_at) values ('first', now())");
    let refusal = outbox.refuses("setup", 75);
    assert!(refusal.contains("run this command again") && !refusal.contains("automatically"), "{refusal}");
    writer.execute("commit");
    let output = outbox.run("setup").stdout;
    assert!(output.contains("t_a.outbox are parked") && output.contains("t_c.outbox: joined"), "{output}");
}

#[test]
fn the_rows_of_a_tenant_that_is_unreadable_at_the_start_are_pruned_once_they_are_published() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = format!("{UUID} primary key, {EVENT_COLUMNS}");
    let tenants = ["t_a", "t_b"].map(|it| format!("create schema {it}; create table {it}.outbox ({columns})"));
    let mut outbox = ShortPayloadOutbox::with(&postgres, &tenants.join(";"));
    outbox.set("TABLE", "t_*.outbox").run("setup");
    outbox.catch_up();
    insert(&outbox, "t_a.outbox", "before");
    outbox.sql.execute(&unfollowed_rename("t_a.outbox", "payload", "old_format"));
    let relay = outbox.walpost("run").spawn();
    outbox.wait_published("before");
    outbox.sql.execute("alter table t_a.outbox rename old_format to payload");
    insert(&outbox, "t_a.outbox", "repaired");
    outbox.wait_horizon();
    relay.stop();

    insert(&outbox, "t_a.outbox", "unpublished");
    outbox.run("prune --older-than 0s --pause 0s --yes");
    assert_eq!(outbox.sql.value("select string_agg(payload, ' ') from t_a.outbox"), "unpublished");

    // The relay stops issuing receipts by the stream's columns as soon as the table is repaired.
    outbox.sql.execute(&unfollowed_rename("t_a.outbox", "payload", "old_format"));
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    outbox.sql.execute("alter table t_a.outbox rename old_format to payload");
    relay.wait_log("the columns of t_a.outbox match the settings again", seconds(40));
    relay.stop();
}

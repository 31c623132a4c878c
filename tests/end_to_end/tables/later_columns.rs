//! A column that a migration adds sends no event early or astray, and holds up only the rows that use it.

use kit::*;

fn parked(outbox: &ShortPayloadOutbox) -> String {
    outbox.sql.value(
        "select coalesce(string_agg(reason, ' ' order by id), '') from walpost.parked_messages where state = 'parked'",
    )
}

fn add_with(outbox: &ShortPayloadOutbox, key: &str, payload: &str, column: &str, value: &str) {
    let columns = format!("aggregate_id, payload, {column}");
    outbox.sql.execute(&format!("insert into outbox_messages ({columns}) values ('{key}', '{payload}', {value})"));
}

fn waiting_rows(outbox: &ShortPayloadOutbox) -> i64 {
    outbox.sql.number("select count(*) from walpost.waiting_rows")
}

#[test]
fn only_the_rows_that_use_a_new_column_are_parked_until_a_setting_decides() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("ON_POISON", "skip").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("a");
    outbox.wait_published("a");
    outbox.sql.execute(
        "alter table outbox_messages add deliver_at timestamptz default now(), add topic text, add headers jsonb default '{}'",
    );
    add_with(&outbox, "k", "tomorrow", "deliver_at", "now() + '1 day'");
    add_with(&outbox, "k", "b", "topic", &format!("'{}'", outbox.name));
    add_with(&outbox, "routed", "elsewhere", "topic", "'elsewhere'");
    add_with(&outbox, "traced", "traced", "headers", r#"'{"trace": "7"}'"#);
    outbox.wait_published("a b");
    wait_for(seconds(40), "the parked rows", || parked(&outbox) == "undecided_time undecided_column undecided_column");
    relay.stop();
    assert_eq!(outbox.run("doctor --json").check("table.mapping").outcome, "warn");
    assert!(outbox.run("setup --adopt").stdout.contains("columns.available_at = \"deliver_at\""));

    // The future row blocks its key neither after a restart, nor in a recovery.
    outbox.add("c");
    outbox.catch_up();
    outbox.lose_slots();
    add_with(&outbox, "k", "later", "deliver_at", "now() + '1 day'");
    outbox.add("d");
    outbox.run("recover --yes");
    outbox.wait_first_arrivals("a b c d");

    outbox
        .set("COLUMNS_AVAILABLE_AT", "deliver_at")
        .set("COLUMNS_TOPIC", "")
        .set("COLUMNS_HEADERS", "headers")
        .run("setup");
    let _relay = outbox.walpost("run").spawn();
    outbox.run("parked retry --all");
    outbox.wait_first_arrivals("a b c d elsewhere traced");
    assert_eq!(outbox.records().last().and_then(|record| record.header("trace")).as_deref(), Some("7"));
    wait_for(seconds(40), "the future rows to wait", || waiting_rows(&outbox) == 2);
}

#[test]
fn waiting_rows_are_released_after_their_due_column_was_renamed_and_no_warning_remains() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "available_at timestamptz");
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_streaming();
    add_with(&outbox, "k", "a", "available_at", "now() + '1 day'");
    wait_for(seconds(40), "the row to wait", || waiting_rows(&outbox) == 1);
    outbox
        .sql
        .execute("alter table outbox_messages rename available_at to due; update outbox_messages set due = now()");
    outbox.wait_published("a");
    wait_for(seconds(40), "no warning", || relay.status()["warnings"].as_array().is_some_and(Vec::is_empty));
}

#[test]
fn the_variable_that_is_printed_for_a_dropped_column_lets_the_relay_continue() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "event_type text default 'Placed'");
    outbox.run("setup");
    outbox.add("a");
    outbox.catch_up();
    outbox.sql.execute("alter table outbox_messages drop event_type");
    outbox.add("b");
    let refusal = outbox.refuses("run --until-caught-up", 78);
    assert!(refusal.contains("(WALPOST_COLUMNS_EVENT_TYPE=event_type,NULL)"), "{refusal}");
    outbox.set("COLUMNS_EVENT_TYPE", "event_type,NULL").catch_up();
    assert_eq!(outbox.published(), "a b");
}

#[test]
fn a_new_column_available_at_is_used_as_soon_as_the_relay_can_release_rows() {
    let postgres = Postgres::start_major(MAJOR);
    for has_list in [false, true] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "snapshot jsonb");
        if has_list {
            outbox.list_columns();
        }
        let (role, url) = outbox.role(&postgres);
        outbox.run(&format!("setup --grants {role}"));
        let grant = outbox.walpost(&format!("setup --grants {role}"));
        outbox.set("DATABASE_URL", &url).sql.execute("alter table outbox_messages add available_at timestamptz");
        let relay = outbox.walpost("run --setup").spawn();
        if has_list {
            relay.wait_log("column list omits it", seconds(40));
        } else {
            add_with(&outbox, "k", "parked", "available_at", "now() + '1 day'");
        }
        outbox.add("a");
        outbox.wait_published("a");

        relay.wait_log("and the relay uses the column", seconds(40));
        let said = grant.succeeds(seconds(60)).stdout;
        assert!(!said.contains("columns.available_at"), "{said}");
        relay.wait_log("waits for its time in available_at", seconds(40));
        outbox.run("parked retry --all");
        add_with(&outbox, "k", "listed", "available_at", "now() + '1 day'");
        wait_for(seconds(40), "the future rows to wait", || waiting_rows(&outbox) == 1 + i64::from(!has_list));
        assert_eq!(outbox.published(), "a");
        outbox.sql.execute("update outbox_messages set available_at = now() where payload = 'listed'");
        outbox.wait_published("a listed");
    }
}

#[test]
fn a_column_that_is_older_than_the_stored_numbers_stays_ignored_in_every_match_of_a_pattern() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    outbox.set("TABLE", "public.outbox_*").run("setup");
    // Release 0.8.0 has stored only the mapping.
    outbox.sql.execute(
        "delete from walpost.columns; alter table outbox_messages add deliver_at timestamptz default now() + '1 day'",
    );
    outbox.add("a");
    outbox.run("run --setup --until-caught-up");
    outbox.sql.execute(
        "alter table outbox_messages add topic text; create table outbox_new (like outbox_messages including all);
         insert into outbox_new (aggregate_id, payload, topic, created_at)
         values ('k', 'b', null, now()), ('other', 'astray', 'elsewhere', now())",
    );
    outbox.run("setup");
    outbox.catch_up();
    assert_eq!((&*outbox.published(), &*parked(&outbox)), ("a b", "undecided_column"));
}

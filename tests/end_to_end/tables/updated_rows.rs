//! A row is published as its transaction committed it.

use kit::*;

/// Returns the statements that insert a placeholder, and then apply these assignments to it.
fn completed(table: &str, assignments: &str) -> String {
    format!(
        "insert into {table} (payload) values ('placeholder'); update {table} set {assignments} where payload = 'placeholder'"
    )
}

fn complete(outbox: &ShortPayloadOutbox, payload: &str) {
    outbox.sql.execute(&completed("outbox_messages", &format!("payload = '{payload}'")));
}

fn warnings(relay: &Walpost) -> String {
    relay.status()["warnings"].to_string()
}

#[test]
fn the_relay_and_tail_see_the_committed_rows_in_the_order_of_their_inserts() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "secret text, published_at timestamptz");
    outbox.sql.execute("create publication other for table outbox_messages");
    outbox.set("AFTER_PUBLISH", "mark").set("LOG_LEVEL", "debug").run("setup");
    outbox.sql.execute("select pg_create_logical_replication_slot('other_' || current_database(), 'pgoutput')");
    let (relay, tail) = (outbox.walpost("run").spawn(), outbox.walpost("tail --json --messages 3").spawn());
    tail.wait_log("listening", seconds(40));
    outbox.sql.execute(&format!(
        "begin; set local timezone = 'Asia/Tokyo'; set local datestyle = 'German';
         insert into outbox_messages (payload) values ('first'), ('2');
         savepoint s; update outbox_messages set payload = 'undone'; rollback to s;
         {}; update outbox_messages set payload = '1', secret = 'hidden value' where payload = 'first'; commit",
        completed("outbox_messages", "payload = '3'")
    ));
    outbox.wait_published("1 2 3");
    assert_eq!(tail.wait_exit(seconds(40)), 0);
    let shown = tail.stdout();
    assert!(shown.lines().count() == 3 && !shown.contains("placeholder") && !shown.contains("first"), "{shown}");
    outbox.wait_in_table("published_at is null", "");
    outbox.sql.execute("update outbox_messages set payload = 'later'");
    outbox.add("4");
    outbox.wait_published("1 2 3 4");

    let reports_of_other = "select count(*) from pg_logical_slot_get_binary_changes('other_' || current_database(), null, null,
        'proto_version', '1', 'publication_names', 'other', 'messages', 'true') where position('updated_rows' in data) > 0";
    assert_eq!(outbox.sql.number(reports_of_other), 0);
    assert!(!relay.log().contains("hidden value") && warnings(&relay) == "[]", "{}", relay.log());
}

#[test]
fn the_final_row_decides_about_the_row_filter_in_every_shard() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "status text default 'ready'");
    outbox.set("ROUTE_ROW_FILTER", "status = 'ready'").run("setup --shards 2");
    // The change of the filters must keep the reports in the publications.
    outbox.catch_up();
    outbox.run("setup --shards 3");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_id, payload) select n, 'placeholder' from generate_series(1, 12) n;
         update outbox_messages set payload = 'final', status = case when id <= 8 then 'ready' else 'cancelled' end",
    );
    let log = outbox.catch_up().stderr;
    assert_eq!(outbox.published(), ["final"; 8].join(" "));
    assert!(!log.contains("another shard"), "{log}");

    outbox.sql.execute(
        "insert into outbox_messages (payload) select 'moved' from generate_series(1, 8);
         update outbox_messages set aggregate_id = id where payload = 'moved'",
    );
    assert!(outbox.catch_up().stderr.contains("to a key of another shard"));
    let moved = outbox.records().into_iter().filter(|record| record.value.as_deref() == Some(b"moved"));
    assert_eq!(moved.filter(|record| record.key.as_deref() != Some(b"k")).count(), 8);
}

#[test]
fn a_transaction_of_ten_windows_is_merged_and_a_late_update_raises_an_alert() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let relay = outbox.set("WINDOW_BYTES", "1MiB").walpost("run --setup").spawn();
    relay.wait_streaming();
    outbox.sql.execute(
        "do $$ declare new_id bigint; begin for n in 1..7000 loop
             insert into outbox_messages (payload) values (rpad('0', 1500)) returning id into new_id;
             update outbox_messages set payload = rpad(n::text, 1500) where id = new_id;
         end loop; end $$",
    );
    relay.wait_published(7_000, seconds(120));
    assert!(outbox.published().split_whitespace().map(|number| number.parse::<u32>().unwrap()).eq(1..=7_000));
    assert_eq!(warnings(&relay), "[]");

    for _ in 0..2 {
        outbox.sql.execute(
            "begin; insert into outbox_messages (payload) select case n when 1 then 'early' else rpad('x', 1500) end
             from generate_series(1, 400) n; update outbox_messages set payload = 'late' where payload = 'early'",
        );
        let xid = outbox.sql.value("select pg_current_xact_id()");
        outbox.sql.execute("commit");
        relay.wait_log(&format!("transaction {xid} has updated a row of public.outbox_messages"), seconds(40));
    }
    assert_eq!(relay.metric("walpost_warning", "name=\"unmerged_update\""), Some(1.0));
}

#[test]
fn a_malformed_report_is_counted_and_ignored() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_streaming();
    outbox.sql.execute(
        "insert into outbox_messages (payload) values ('a'); insert into walpost.updated_rows values
         (default, array['outbox_messages'::regclass], '{id}', '(1', 'hidden value', '{}', false)",
    );
    outbox.wait_published("a");
    assert_eq!(relay.metric("walpost_changes_ignored_total", "kind=\"malformed_report\""), Some(1.0));
    assert!(!relay.log().contains("hidden value"));
}

#[test]
fn a_role_that_may_not_install_the_trigger_prints_it_and_the_relay_keeps_running() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    outbox
        .walpost(&format!("setup --grants {role}"))
        .env("WALPOST_POSTGRES_UPDATE_TRIGGER", "false")
        .succeeds(seconds(60));
    let relay = outbox.set("DATABASE_URL", &url).walpost("run --setup").spawn();
    outbox.add("a");
    outbox.wait_published("a");
    wait_for(seconds(40), "the warning", || warnings(&relay).contains("unreported_updates"));
    let doctor =
        |wanted| outbox.walpost("doctor --json").env("WALPOST_POSTGRES_UPDATE_TRIGGER", wanted).output(seconds(60));
    assert_eq!(doctor("true").check("table.updates").outcome, "fail");
    assert!(!doctor("false").stdout.contains("table.updates"));

    let said = outbox.run("setup").stdout;
    outbox.sql.execute(said.split_once("the schema walpost:\n").expect("the owner's statements").1);
    complete(&outbox, "b");
    outbox.wait_published("a b");
    wait_for(seconds(40), "the end of the warning", || !warnings(&relay).contains("unreported_updates"));
    assert_eq!(doctor("true").check("table.updates").outcome, "ok");

    relay.stop();
    let said = outbox.run("teardown --yes").stdout;
    for script in said.split("its owner can run this:\n").skip(1) {
        outbox.sql.execute(script.split_inclusive("COMMIT;").next().expect("a transaction"));
    }
    assert_eq!(outbox.sql.number("select count(*) from pg_trigger where tgname like 'walpost%'"), 0, "{said}");
    assert_eq!(outbox.sql.number("select count(*) from pg_publication_tables where schemaname = 'walpost'"), 0);
}

#[test]
fn only_the_last_outbox_of_a_table_removes_the_trigger() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let second = |arguments: &str| {
        let command = outbox.walpost(arguments).env("WALPOST_SLOT", format!("{}_second", outbox.name));
        command.env("WALPOST_PUBLICATION", "second").succeeds(seconds(60))
    };
    outbox.run("setup");
    second("setup");
    second("teardown --yes");
    complete(&outbox, "a");
    outbox.catch_up();
    assert_eq!(outbox.published(), "a");
    outbox.run("teardown --yes");
    assert_eq!(outbox.sql.number("select count(*) from pg_trigger where tgname like 'walpost%'"), 0);
}

#[test]
fn a_table_that_joins_gets_the_trigger() {
    let postgres = Postgres::start_major(MAJOR);
    let table = |schema: &str| {
        format!(
            "create schema {schema}; create table {schema}.outbox (message_id uuid primary key default gen_random_uuid(), aggregate_id text default 'k', payload text)"
        )
    };
    let mut outbox = ShortPayloadOutbox::with(&postgres, &table("tenant_a"));
    let relay = outbox.set("TABLE", "tenant_*.outbox").walpost("run --setup").spawn();
    relay.wait_streaming();
    outbox.sql.execute(&format!("{}; {}", table("tenant_b"), completed("tenant_b.outbox", "payload = 'a'")));
    outbox.wait_published("a");
    for (table, payload) in [("tenant_b.outbox", "b"), ("tenant_a.outbox", "c")] {
        outbox.sql.execute(&completed(table, &format!("payload = '{payload}'")));
    }
    outbox.wait_published("a b c");
}

#[test]
fn a_recovery_takes_the_committed_form_of_a_deleted_row_from_the_slot() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.catch_up();
    outbox.sql.execute(&format!("{}; delete from outbox_messages", completed("outbox_messages", "payload = 'a'")));
    outbox.alter_publications("drop table outbox_messages");
    outbox.add("b");
    outbox.alter_publications("add table outbox_messages");
    outbox.run("recover --yes");
    complete(&outbox, "c");
    outbox.catch_up();
    outbox.wait_first_arrivals("a b c");
}

#[test]
fn a_publication_that_may_feed_a_subscriber_gets_no_reports() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("create publication walpost for table outbox_messages");
    outbox.sql.execute("select pg_create_logical_replication_slot('other_' || current_database(), 'pgoutput')");
    let said = outbox.run("setup").stdout;
    assert_eq!(outbox.sql.number("select count(*) from pg_publication_rel"), 1);
    outbox.sql.execute(said.split_once("run this as its owner: ").expect("a remedy").1);
    complete(&outbox, "a");
    outbox.catch_up();
    assert_eq!(outbox.published(), "a");
}

//! Which rows have evidence that they are in Kafka, and what it costs to keep that evidence.

use kit::*;

const UNMARKED: &str = "published_at is null";

fn receipts(outbox: &ShortPayloadOutbox) -> i64 {
    outbox.sql.number("select coalesce(sum(size), 0) from walpost.receipts")
}

#[test]
fn a_plain_table_with_default_settings_is_never_read_and_gets_no_receipts() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.add("earlier");
    outbox.run("setup --accept-gap");
    outbox.catch_up();
    outbox.add("a b");
    let scans = "select seq_scan + idx_scan from pg_stat_user_tables where relname = 'outbox_messages'";
    let others = "select count(*) from pg_stat_activity where application_name ~ '^walpost( |$)'";
    let scans_when_idle = || {
        wait_for(seconds(30), "walpost's sessions to end", || outbox.sql.number(others) == 0);
        outbox.sql.number(scans)
    };
    let before = scans_when_idle();
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.settle();
    relay.stop();
    assert_eq!((scans_when_idle(), receipts(&outbox), &*outbox.published()), (before, 0, "a b"));

    // The horizon covers those rows, and later ones have receipts, which are removed with the mark.
    let _relay = outbox.set("AFTER_PUBLISH", "mark").walpost("run").spawn();
    outbox.add("c");
    outbox.wait_in_table(UNMARKED, "earlier");
    wait_for(seconds(20), "the receipts to be removed", || receipts(&outbox) == 0);
}

#[test]
fn the_row_filter_applies_to_the_values_at_the_insert() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "status text default 'READY'");
    outbox.set("ROUTE_ROW_FILTER", "status = 'READY'").set("COLUMNS_PUBLISHED_AT", "status = 'SENT'").run("setup");
    outbox.sql.execute("insert into outbox_messages (payload, status) values ('draft', 'DRAFT')");
    outbox.sql.execute("update outbox_messages set status = 'READY'");
    outbox.add("a b");
    let relay = outbox.walpost("run").env("WALPOST_AFTER_PUBLISH", "mark").spawn();
    outbox.wait_in_table("status = 'SENT'", "a b");
    relay.stop();

    // The mark that walpost sets does not hide rows from `replay` and `prune`.
    assert_eq!(outbox.run("replay --id 2..3 --dry-run --json").json()["would_publish"], 2);
    assert_eq!(outbox.run("prune --older-than 1d --yes --json").json()["deleted"], 2);
    assert_eq!((&*outbox.in_table("true"), receipts(&outbox)), ("draft", 0));

    // A recovery cannot know which values a row had when it was inserted.
    outbox.lose_slots();
    outbox.sql.execute("delete from outbox_messages; insert into outbox_messages (payload) values ('seen')");
    outbox.sql.execute("update outbox_messages set status = 'SEEN'");
    assert!(outbox.refuses("recover --yes", 100).contains("--filtered-rows"));
    outbox.run("recover --yes --filtered-rows publish");
    assert_eq!(outbox.published(), "a b seen");

    outbox.sql.execute("insert into outbox_messages (payload, status) values ('draft', 'DRAFT')");
    outbox.sql.execute("update outbox_messages set status = 'READY' where payload = 'draft'");
    outbox.add("c");
    let said = outbox.run("hand-back --yes").stdout;
    assert!(said.contains("left to the polling relay: 1"), "{said}");
    assert_eq!(outbox.in_table("status = 'SENT'"), "c seen");
}

#[test]
fn a_receipt_does_not_match_another_row_with_the_same_id() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "channel text default 'kafka'");
    outbox.set("ROUTE_ROW_FILTER", "channel = 'kafka'").run("setup");
    outbox.add("a b");
    outbox.catch_up();
    assert_eq!(receipts(&outbox), 2);
    outbox.sql.execute("truncate outbox_messages restart identity; insert into outbox_messages (payload, channel) values ('mail', 'mail')");
    let report = outbox.run("prune --older-than 1d --yes --json").json();
    assert_eq!((&report["deleted"], &report["kept"]["filtered"]), (&0.into(), &1.into()));

    // A relay removes the receipts of rows that the application has deleted.
    outbox.add("c");
    outbox.catch_up();
    assert_eq!(receipts(&outbox), 1);
    outbox.sql.execute("delete from outbox_messages where payload = 'c'");
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(90), "the receipt to be removed", || {
        relay.settle();
        receipts(&outbox) == 0
    });
}

#[test]
fn receipts_match_their_rows_for_every_type_and_version_slow() {
    for major in [MAJORS[0], MAJORS[MAJORS.len() - 1]] {
        let postgres = Postgres::start_major(major);
        let mut outbox = ShortPayloadOutbox::with(
            &postgres,
            r"create type mood as enum ('calm');
              create table outbox_messages (code char(8) default 'ab', id numeric(9, 2) default random() * 1000, payload text,
                aggregate_id bytea default '\x00ff', flag bool default true, host inet default '10.0.0.1', body jsonb default '[1.0]',
                at timestamptz default now(), took interval default '1 day', ratio float8 default 0.1, mood mood default 'calm',
                tags text[] default '{a,NULL}', nothing text, primary key (code, id, at))",
        );
        outbox.set("COLUMNS_PAYLOAD", "*").set("AFTER_PUBLISH", "delete").run("setup");
        let _relay = outbox.walpost("run").spawn();
        outbox.add("ä b");
        outbox.wait_in_table("true", "");
    }
}

#[test]
fn rows_of_unsent_messages_stay_and_discarded_ones_are_never_sent_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for policy in ["skip", "dead_letter"] {
        let mut outbox = ShortPayloadOutbox::new(
            &postgres,
            "event_type text default 'Placed', headers json default '{\"tenant\": \"acme\"}'",
        );
        let dead_letters = format!("{}.dead", outbox.name);
        Kafka::shared().create_topic(&dead_letters, 1, &[]);
        outbox.set("ON_POISON", policy).set("DEAD_LETTER_TOPIC", &dead_letters).run("setup");
        outbox.add_too_large();
        outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values (null, 'keyless')");
        outbox.add("a");
        outbox.catch_up();
        // The evidence is the horizon for the rows above, and a receipt for the rows below.
        let _relay = outbox.set("AFTER_PUBLISH", "delete").walpost("run").spawn();
        outbox.wait_in_table("true", "keyless large");
        outbox.add_too_large();
        outbox.add("b");
        outbox.wait_in_table("true", "keyless large large");
        assert_eq!(outbox.run("prune --older-than 1d --yes --json").json()["kept"]["unsent"], 3, "{policy}");
        if policy == "dead_letter" {
            let keyless = Kafka::shared()
                .read(&[&dead_letters])
                .into_iter()
                .find(|record| record.key.is_none())
                .expect("a record");
            assert_eq!(keyless.header("dead_letter.event_type").as_deref(), Some("Placed"));
            assert_eq!(keyless.header("dead_letter.headers").as_deref(), Some("{\"tenant\": \"acme\"}"));
        }
    }

    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.run("setup");
    outbox.add_too_large();
    outbox.add("a");
    outbox.catch_up();
    let dry_run = outbox.walpost("replay --all --dry-run --json").output(seconds(60));
    assert_eq!((dry_run.code, &dry_run.json()["left_out"]["parked"]), (100, &1.into()));
    let discarded = outbox.sql.value("select created_at from outbox_messages where id = 1");
    postgres.waive_audit(&discarded, "the row of a discarded message is marked");
    outbox.run("parked discard --all --yes");
    let relay = outbox.walpost("run").spawn();
    wait_for(seconds(40), "the discard", || outbox.sql.number("select count(*) from walpost.parked_messages") == 0);
    relay.stop();
    Kafka::shared().alter_topic(&outbox.name, &[]);
    outbox.lose_slots();
    assert_eq!(outbox.run("recover --all-rows --yes --json").json()["given_up"], 1);
    let relay = outbox.set("AFTER_PUBLISH", "mark").walpost("run").spawn();
    outbox.wait_in_table(UNMARKED, "");
    relay.stop();
    assert!(outbox.run("replay --all --yes").stdout.contains("1 row skipped: discarded"));
    assert_eq!(outbox.published(), "a a a");
}

#[test]
fn a_retried_message_is_marked_and_a_locked_table_of_receipts_stops_no_row() {
    let postgres = Postgres::start_major(MAJOR);
    let table = format!(
        "create table outbox_messages (id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS}, published_at timestamptz)"
    );
    let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    outbox.add_too_large();
    outbox.add("a");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_in_table(UNMARKED, "large");
    Kafka::shared().alter_topic(&outbox.name, &[]);
    wait_for(seconds(60), "the retry", || {
        outbox.run("parked retry --all");
        outbox.in_table(UNMARKED).is_empty()
    });

    let lock = postgres.sql(&outbox.name);
    lock.execute("begin; lock table walpost.receipts in share mode");
    outbox.add("b");
    let end = outbox.sql.value("select pg_current_wal_flush_lsn()");
    let is_confirmed = format!("select confirmed_lsn >= '{end}' from walpost.checkpoint");
    wait_for(seconds(25), "the checkpoint", || outbox.sql.is_true(&is_confirmed));
    assert_eq!((outbox.in_table(UNMARKED), relay.state()), ("b".to_owned(), "streaming".to_owned()));
    lock.execute("commit");
    outbox.add("c");
    outbox.wait_in_table(UNMARKED, "");
}

#[test]
fn rows_that_a_partition_held_before_it_was_attached_stay() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(
        &postgres,
        &format!(
            "create table outbox_messages (id bigserial, day date not null default '2026-01-01', {EVENT_COLUMNS})
             partition by range (day);
             create table day_1 partition of outbox_messages for values from ('2026-01-01') to ('2026-01-02')"
        ),
    );
    outbox.run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("a");
    outbox.wait_horizon();
    let like = "(like outbox_messages including defaults)";
    outbox.sql.execute(&format!(
        "create table day_2 {like}; insert into day_2 (day, payload) values ('2026-01-02', 'filled')"
    ));
    outbox
        .sql
        .execute("alter table outbox_messages attach partition day_2 for values from ('2026-01-02') to ('2026-01-03')");
    outbox.sql.execute(&format!(
        "create table day_3 {like}; insert into day_3 (day, payload) values ('2026-01-03', 'at-once');
         alter table outbox_messages attach partition day_3 for values from ('2026-01-03') to ('2026-01-04')"
    ));
    assert_eq!(receipts(&outbox), 0);
    relay.wait_log("was attached", seconds(30));
    outbox.sql.execute(
        "update day_2 set aggregate_id = 'updated'; insert into outbox_messages (day, payload) values ('2026-01-02', 'b')",
    );
    outbox.wait_horizon();
    assert_eq!(outbox.run("prune --older-than 1d --yes --json").json()["kept"]["unknown"], 2);
    assert_eq!(outbox.in_table("true"), "at-once filled");
}

#[test]
fn shards_are_not_merged_without_their_row_filter() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "channel text");
    outbox.walpost("setup --shards 2").env("WALPOST_ROUTE_ROW_FILTER", "channel = 'kafka'").succeeds(seconds(60));
    assert!(outbox.refuses("setup --shards 1", 78).contains("route.row_filter is not set"));
}

#[test]
fn a_row_that_was_marked_just_before_a_stop_is_pruned_after_the_next_run() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    outbox.add("1");
    // This transaction lets the horizon pass the INSERT, but not the mark.
    let open = postgres.sql(&outbox.name);
    open.execute("begin; select pg_current_xact_id()");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_in_table("published_at is not null", "1");
    relay.stop();
    open.execute("commit");
    outbox.run("prune --older-than 0s --yes");
    assert_eq!(outbox.in_table("true"), "1");

    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.run("prune --older-than 0s --yes");
    assert_eq!(outbox.in_table("true"), "");
}

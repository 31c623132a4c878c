//! A row with a future `available_at` waits in the outbox itself, and is published once when it is due.

use kit::*;

use super::MESSAGE_ID;

pub(super) const ENTRIES: &str = "select count(*) from walpost.waiting_rows";

pub(super) fn outbox_with(postgres: &Postgres, time_type: &str) -> ShortPayloadOutbox {
    ShortPayloadOutbox::with(postgres, &table("outbox_messages", time_type))
}

fn table(name: &str, time_type: &str) -> String {
    format!(
        "create table {name} (id bigserial primary key, {MESSAGE_ID}, aggregate_id text default 'k', payload text,
         created_at {time_type} not null default now(), available_at {time_type} not null default now(),
         published_at timestamptz);"
    )
}

/// Inserts a row for each of the payloads, which are separated by spaces. `delay` is an interval.
pub(super) fn delay(outbox: &ShortPayloadOutbox, delay: &str, payloads: &str) {
    outbox.sql.execute(&format!(
        "insert into outbox_messages (payload, available_at) select string_to_table('{payloads}', ' '), now() + '{delay}'"
    ));
}

pub(super) fn make_due(outbox: &ShortPayloadOutbox, payload: &str) {
    outbox.sql.execute(&format!("update outbox_messages set available_at = now() where payload = '{payload}'"));
}

pub(super) fn wait_entries(outbox: &ShortPayloadOutbox, count: i64) {
    wait_for(seconds(60), &format!("{count} entries"), || outbox.sql.number(ENTRIES) == count);
}

pub(super) fn wait_warning(relay: &Walpost, text: &str) {
    relay.wait_status(seconds(30), text, |status| {
        let warning = status["warnings"].as_array()?.iter().find(|warning| warning["name"] == "scheduled_rows")?;
        warning["reason"].as_str()?.contains(text).then_some(())
    });
}

#[test]
fn a_future_row_follows_changes_holds_up_nothing_and_is_neither_marked_nor_pruned() {
    let postgres = Postgres::start_major(MAJOR);
    postgres.waive_audit("marked", "the application's own mark cancels the event, and the row is then pruned");
    let mut outbox = outbox_with(&postgres, "timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    delay(&outbox, "1 day", "tomorrow deleted marked advanced locked");
    outbox.add("ordinary");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_published("ordinary");
    wait_entries(&outbox, 5);
    outbox.sql.execute(
        "delete from outbox_messages where payload = 'deleted';
         update outbox_messages set published_at = now(), available_at = now() where payload = 'marked'",
    );
    let due_ms = outbox.sql.number(
        "update outbox_messages set available_at = now() + '2 s' where payload in ('advanced', 'locked')
         returning floor(extract(epoch from available_at) * 1000)::bigint",
    );
    let application = postgres.sql(&outbox.name);
    application.execute("begin");
    // A loaded machine may have let the time pass.
    let cancel =
        "delete from outbox_messages where payload = 'locked' and available_at > clock_timestamp() returning 1";
    let expected =
        if application.optional(cancel).is_some() { "ordinary advanced" } else { "ordinary advanced locked" };
    outbox.wait_published(expected);
    application.execute("commit");
    assert!(outbox.records()[1].timestamp >= due_ms);
    wait_entries(&outbox, 1);

    relay.wait_status(seconds(30), "the count", |status| (status["scheduled"]["events"] == 1).then_some(()));
    assert_eq!(relay.metric("walpost_scheduled_events", ""), Some(1.0));
    let found = outbox.run("find --id 1 --json").json();
    assert!(found["fate"] == "scheduled" && found["scheduled_for"].is_string(), "{found}");
    outbox.wait_in_table("published_at is null", "tomorrow");
    outbox.wait_horizon();
    outbox.run("prune --older-than 0s --include-earlier --yes");
    assert_eq!(outbox.in_table("true"), "tomorrow");
    assert_eq!(outbox.published(), expected);
}

#[test]
fn a_time_without_a_zone_is_read_in_the_zone_that_setup_asks_for() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, "timestamp");
    outbox.sql.execute(&format!("alter database {} set timezone = 'Asia/Tokyo'", outbox.name));
    outbox.sql.execute("set timezone = 'America/Sao_Paulo'");
    outbox.add("earlier");
    let proposal = "columns.time_zone = \"America/Sao_Paulo\"";
    assert!(outbox.refuses("setup", 78).contains(proposal));
    let check = outbox.walpost("doctor --json").output(seconds(60)).check("table.schedule");
    assert!(check.outcome == "fail" && check.remedy.contains(proposal), "{check:?}");
    outbox.sql.execute("truncate outbox_messages; set timezone = 'America/New_York'");
    let without_zone = outbox.walpost("run --until-caught-up");
    outbox.set("COLUMNS_TIME_ZONE", "America/New_York").set("AFTER_PUBLISH", "mark").run("setup --install scheduled");

    delay(&outbox, "1 hour", "delayed");
    outbox.sql.execute(
        "insert into outbox_messages (payload, created_at, available_at) values
             ('backdated', now() - interval '3 hours', now()), ('named', now() - interval '3 hours', now() + '1 hour'),
             ('server', now() at time zone 'UTC', now() + '1 hour');
         insert into outbox_messages_scheduled (payload, available_at) values ('second', now())",
    );
    outbox.catch_up();
    assert_eq!(outbox.published(), "backdated second");
    let is_in_an_hour = format!("{ENTRIES} where due_at - now() between '55 min' and '1 hour'");
    assert_eq!(outbox.sql.number(&is_in_an_hour), 3);
    make_due(&outbox, "named");
    outbox.catch_up();
    assert_eq!(outbox.published(), "backdated second named");
    assert_eq!(outbox.in_table("abs(extract(epoch from created_at - localtimestamp)) < 600"), "delayed named second");

    let output = without_zone.output(seconds(60));
    assert!(output.code == 78 && output.stderr.contains("columns.time_zone"), "{output:?}");
}

#[test]
fn a_waiting_row_survives_a_backfill_a_lost_slot_a_replay_and_the_way_back_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, "timestamp(0)");
    outbox.sql.execute("set timezone = 'America/New_York'");
    delay(&outbox, "1 hour", "backfilled");
    outbox.add("a");
    outbox.set("AFTER_PUBLISH", "mark").set("AUTO_RECOVER", "always");
    outbox.set("COLUMNS_TIME_ZONE", "America/New_York").run("setup");
    assert_eq!(outbox.run("backfill --where-unpublished --yes --json").json()["not_due"], 1);
    delay(&outbox, "1 hour", "streamed overdue");
    outbox.catch_up();

    outbox.sql.execute("update outbox_messages set available_at = now() - interval '5 s' where payload = 'overdue'");
    delay(&outbox, "1 hour", "recovered");
    outbox.add("b");
    outbox.lose_slots();
    outbox.catch_up();
    outbox.wait_first_arrivals("a b overdue");
    assert_eq!(outbox.published().matches("overdue").count(), 1);
    outbox.run("replay --key k --yes");
    outbox.sql.execute("update outbox_messages set available_at = now() - interval '5 s' where payload = 'recovered'");
    outbox.catch_up();
    outbox.run("hand-back --yes");
    outbox.wait_first_arrivals("a b overdue recovered");
    assert_eq!(outbox.in_table("published_at is null"), "backfilled streamed");
    outbox.run("teardown --yes");
    assert_eq!((outbox.sql.number(ENTRIES), &*outbox.in_table("published_at is null")), (0, "backfilled streamed"));
}

#[test]
fn a_cancelled_row_in_a_readable_slot_is_not_published_and_reorders_nothing() {
    let postgres = Postgres::builder(MAJOR).conf("track_commit_timestamp = on").start();
    let inserted_by = ", inserted_by bigint not null default pg_current_xact_id()::text::bigint";
    // A sequence lets a recovery publish deleted rows among the others, and commit timestamps do not.
    for (key, more) in
        [("id bigserial primary key", ""), ("primary key (message_id)", ""), ("primary key (message_id)", inserted_by)]
    {
        let columns =
            table("outbox_messages", "timestamptz").replace("id bigserial primary key", &format!("{key}{more}"));
        let outbox = ShortPayloadOutbox::with(&postgres, &columns);
        outbox.run("setup");
        outbox.add("1");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();

        outbox.alter_publications("set (publish = '')");
        outbox.add("omitted");
        outbox.alter_publications("set (publish = 'insert')");
        outbox.add("2");
        outbox.sql.execute(
            "insert into outbox_messages (payload, available_at) values ('cancelled', now() + '3 s');
             delete from outbox_messages where payload = 'cancelled'",
        );
        let due = outbox.sql.value("select now() + '3 s'");
        delay(&outbox, "1 hour", "waiting");
        wait_for(seconds(30), "the due time", || outbox.sql.is_true(&format!("select now() > '{due}'")));
        outbox.run("recover --yes");
        assert_eq!((&*outbox.published(), outbox.sql.number(ENTRIES)), ("1 omitted 2", 1), "{key}{more}");
    }
}

#[test]
fn a_recovery_lists_a_future_row_whose_inserted_by_is_false() {
    let postgres = Postgres::start_major(MAJOR);
    let inserted_by =
        "alter table outbox_messages add inserted_by bigint not null default pg_current_xact_id()::text::bigint";
    let outbox = ShortPayloadOutbox::with(&postgres, &(table("outbox_messages", "timestamptz") + inserted_by));
    outbox.run("setup");
    outbox.add("1");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    // The row has its own key, because a recovery repeats the published rows that follow it with the same key.
    outbox.sql.execute(
        "insert into outbox_messages (id, aggregate_id, payload, available_at, inserted_by)
         values (0, 'other', 'copied', now() + '1 hour', 3)",
    );
    outbox.alter_publications("set (publish = '')");
    outbox.add("omitted");
    outbox.alter_publications("set (publish = 'insert')");
    outbox.run("recover --yes");
    assert_eq!((&*outbox.published(), outbox.sql.number(ENTRIES)), ("1 omitted", 1));
}

#[test]
fn a_cancellation_before_the_first_published_row_leaves_the_recovery_to_an_operator() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, "timestamptz");
    outbox.set("AUTO_RECOVER", "always").run("setup");
    delay(&outbox, "1 hour", "cancelled waiting");
    outbox.catch_up();
    outbox.sql.execute("delete from outbox_messages where payload = 'cancelled'");
    outbox.add("a");
    wait_for(seconds(30), "the count of the deletion", || {
        outbox.sql.is_true("select pg_stat_get_tuples_deleted('outbox_messages'::regclass) > 0")
    });
    outbox.lose_slots();
    let relay = outbox.walpost("run").spawn();
    relay.wait_log("rows were deleted from", seconds(60));
    outbox.run("recover --yes");
    make_due(&outbox, "waiting");
    outbox.wait_first_arrivals("a waiting");
}

#[test]
fn a_replay_omits_a_future_row_that_is_not_listed() {
    let postgres = Postgres::start_major(MAJOR);
    postgres.waive_audit("marked", "the application's own mark cancels the event");
    for time_type in ["timestamptz", "timestamp"] {
        let mut outbox = outbox_with(&postgres, time_type);
        outbox.sql.execute("set timezone = 'America/New_York'");
        outbox.set("COLUMNS_TIME_ZONE", "America/New_York").run("setup");
        delay(&outbox, "1 day", "cancelled");
        outbox.add("a");
        outbox.sql.execute("update outbox_messages set published_at = now() where payload = 'cancelled'");
        outbox.catch_up();
        outbox.catch_up();
        assert_eq!(outbox.sql.number(ENTRIES), 0);
        delay(&outbox, "1 hour", "unread");
        outbox.add("b");
        // The unread row is not overtaken either.
        outbox.run("replay --id 4 --yes");
        outbox.run("replay --key k --yes");
        assert_eq!(outbox.published(), "a b a b", "{time_type}");
    }
}

#[test]
fn a_waiting_row_survives_the_loss_of_the_leader_and_of_the_primary_slow() {
    let mut primary = Postgres::start_major(MAJOR);
    let replica = primary.copy(true, &[]);
    let mut outbox = outbox_with(&primary, "timestamptz");
    outbox.run("setup");
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", primary.port, replica.port);
    outbox.set("DATABASE_URL", &format!("postgres://postgres@{hosts}/{}?target_session_attrs=read-write", outbox.name));
    let leader = outbox.walpost("run").spawn();
    leader.wait_streaming();
    let standby = outbox.walpost("run").spawn();
    standby.wait_state("standby", seconds(30));
    delay(&outbox, "1 day", "a b never");
    wait_entries(&outbox, 3);
    leader.kill9();
    make_due(&outbox, "a");
    outbox.wait_first_arrivals("a");

    standby.pause();
    delay(&outbox, "1 day", "unlisted");
    let end = outbox.sql.value("select pg_current_wal_flush_lsn()");
    let server = replica.sql("postgres");
    wait_for(seconds(30), "the replica", || server.is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'")));
    primary.kill9();
    assert!(server.is_true("select pg_promote(true, 60)"));
    standby.resume();
    outbox.sql = replica.sql(&outbox.name);
    make_due(&outbox, "b");
    outbox.wait_first_arrivals("a b");
    wait_entries(&outbox, 2);
    make_due(&outbox, "unlisted");
    outbox.wait_first_arrivals("a b unlisted");
}

#[test]
fn the_rows_of_shards_and_of_joining_and_blocked_tables_wait_too_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let sharded = outbox_with(&postgres, "timestamptz");
    sharded.run("setup --shards 2");
    sharded.sql.execute(
        "insert into outbox_messages (aggregate_id, payload, available_at)
         select n, n, now() + '1 day' from generate_series(1, 2500) n",
    );
    sharded.catch_up();
    sharded.sql.execute("update outbox_messages set available_at = now() where id > 1");
    sharded.catch_up();
    assert_eq!((sharded.records().len(), sharded.sql.number(ENTRIES)), (2499, 1));

    let mut outbox = ShortPayloadOutbox::with(&postgres, &table("outbox_1", "timestamp"));
    outbox.set("TABLE", "public.outbox_*").set("AFTER_PUBLISH", "delete");
    outbox.set("COLUMNS_TIME_ZONE", "Asia/Tokyo").run("setup");
    let relay = outbox.walpost("run").spawn();
    let insert = |name: &str| {
        format!(
            "insert into outbox_2 (payload, available_at) values ('{name}', now() + '1 hour'), ('with-{name}', now());"
        )
    };
    outbox.sql.execute(&format!(
        "set timezone = 'Asia/Tokyo'; {} {}",
        table("outbox_2", "timestamp"),
        insert("joined")
    ));
    outbox.wait_published("with-joined");
    let unreadable = insert("blocked").replace("payload", "body");
    outbox.sql.execute(&[unfollowed_rename("outbox_2", "payload", "body"), unreadable].join(";"));
    wait_for(seconds(60), "the queue", || outbox.sql.number("select count(*) from walpost.parked_messages") == 2);
    relay.stop();
    outbox.sql.execute("alter table outbox_2 rename body to payload");
    outbox.set("COLUMNS_PAYLOAD", "payload,body").run("parked retry --all");
    let _relay = outbox.walpost("run").spawn();
    outbox.wait_published("with-joined with-blocked");
    wait_for(seconds(60), "the cleanup of the ordinary rows", || {
        outbox.sql.advance_horizon();
        outbox.sql.value("select string_agg(payload, ' ' order by id) from outbox_2") == "joined blocked"
    });
    let is_in_an_hour = "select count(*) from walpost.waiting_rows where due_at - now() between '50 min' and '1 hour'";
    wait_for(seconds(30), "the entries", || outbox.sql.number(is_in_an_hour) == 2);
    outbox.sql.execute("update outbox_2 set available_at = now()");
    outbox.wait_published("with-joined with-blocked joined blocked");
}

#[test]
fn setup_refuses_a_table_whose_rows_cannot_wait() {
    let postgres = Postgres::start_major(MAJOR);
    let trigger = "create function noop() returns trigger language plpgsql as 'begin return old; end';
                   create trigger archive after delete on outbox_messages for each row execute function noop()";
    let two_zones = "insert into outbox_messages (available_at) select now() + '9 hours' from generate_series(1, 3)";
    let changing_key = "alter table outbox_messages drop id, add primary key (message_id, available_at)";
    // The future row is not among the newest ones, and the other future times are no due times.
    let unknown_name = "alter table outbox_messages rename available_at to expires_at;
                        alter table outbox_messages add locked_until timestamptz, add embargo timestamptz;
                        insert into outbox_messages (expires_at, locked_until, embargo) select t, t, t from (select now() + '1 day') s (t);
                        insert into outbox_messages (payload) select 'later' from generate_series(1, 1000)";
    for (change, reason, setting) in [
        ("create table receipts (id bigint references outbox_messages)", "foreign key", ("AVAILABLE_AT", "")),
        (trigger, "trigger archive", ("AVAILABLE_AT", "")),
        ("alter table outbox_messages drop id", "no primary key", ("AVAILABLE_AT", "")),
        ("alter table outbox_messages alter available_at type text", "timestamp or an integer", ("AVAILABLE_AT", "")),
        (changing_key, "primary key includes available_at", ("AVAILABLE_AT", "")),
        ("alter table outbox_messages drop created_at", "suggest none", ("TIME_ZONE", "UTC")),
        (two_zones, "Asia/Tokyo", ("TIME_ZONE", "Asia/Tokyo")),
        (
            "alter table outbox_messages rename available_at to scheduled_at",
            "may say when",
            ("AVAILABLE_AT", "scheduled_at"),
        ),
        (unknown_name, "future time", ("AVAILABLE_AT", "embargo")),
    ] {
        let mut outbox = outbox_with(&postgres, "timestamp");
        outbox.sql.execute(change);
        if setting.0 != "TIME_ZONE" {
            outbox.set("COLUMNS_TIME_ZONE", "UTC");
        }
        let said = outbox.refuses("setup", 78);
        assert!(said.contains(reason) && said.contains(&format!("columns.{}", setting.0.to_lowercase())), "{said}");
        outbox.set(&format!("COLUMNS_{}", setting.0), setting.1).run("setup");
        let has_table = outbox.sql.is_true("select to_regclass('walpost.waiting_rows') is not null");
        assert_eq!(has_table, !setting.1.is_empty(), "{change}");
    }

    let mut outbox = outbox_with(&postgres, "timestamptz");
    outbox.sql.execute("alter table outbox_messages add cancelled_on timestamptz");
    assert!(outbox.refuses("setup", 78).contains("route.row_filter = \"cancelled_on IS NULL\""));
    outbox.set("ROUTE_ROW_FILTER", "cancelled_on IS NULL OR true").run("setup");
    // Later migrations block no command.
    outbox.sql.execute(&format!("alter table outbox_messages add deleted_at timestamptz; {trigger}"));
    assert!(outbox.run("setup --adopt").stdout.contains("trigger archive"));
}

#[test]
fn rows_wait_while_their_release_fails_and_a_rejected_row_holds_up_no_other_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, "timestamptz");
    let (role, url) = outbox.role(&postgres);
    outbox.run(&format!("setup --grants {role}"));
    let grant = outbox.walpost(&format!("setup --grants {role}"));
    outbox.sql.execute("drop table walpost.waiting_rows");
    assert!(outbox.set("DATABASE_URL", &url).refuses("run --until-caught-up", 78).contains("walpost setup"));
    grant.succeeds(seconds(60));

    let relay = outbox.walpost("run").spawn();
    delay(&outbox, "1 day", "rejected sound");
    wait_entries(&outbox, 2);
    outbox.sql.execute(&format!(
        "create table receipts (id bigint references outbox_messages on delete cascade); insert into receipts values (2);
         revoke insert on outbox_messages from {role}; update outbox_messages set available_at = now();
         alter table outbox_messages add constraint newer check (payload <> 'rejected') not valid"
    ));
    wait_warning(&relay, "foreign key");
    assert_eq!(outbox.sql.number("select count(*) from receipts"), 1);
    outbox.sql.execute("drop table receipts");
    wait_warning(&relay, "permission denied");
    grant.succeeds(seconds(60));
    outbox.wait_published("sound");
    assert!(outbox.sql.value("select release_error from walpost.waiting_rows").contains("newer"));
    assert!(
        outbox.walpost("doctor --json").output(seconds(60)).check("table.schedule").remedy.contains("release_error")
    );
    outbox
        .sql
        .execute("alter table outbox_messages drop constraint newer; update walpost.waiting_rows set try_at = now()");
    outbox.wait_published("sound rejected");
    relay.wait_status(seconds(20), "the end of the warning", |status| {
        (!status["warnings"].to_string().contains("scheduled_rows")).then_some(())
    });
}

#[test]
fn an_earlier_time_is_found_through_the_index_of_a_polling_relay_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = outbox_with(&postgres, "timestamp(0)");
    outbox.sql.execute("create index on outbox_messages (published_at, available_at, id); set timezone = 'Asia/Tokyo'");
    outbox.set("COLUMNS_TIME_ZONE", "Asia/Tokyo").run("setup");
    outbox.sql.execute(
        "insert into outbox_messages (payload, available_at) select n, now() + '1 day' from generate_series(1, 40000) n",
    );
    outbox.catch_up();
    make_due(&outbox, "1");
    let _relay = outbox.walpost("run").spawn();
    outbox.wait_published("1");
    // Page by page, it would take at least 25 seconds to reach all of these entries.
    outbox.sql.execute(
        "update outbox_messages set available_at = now() - (40000 - id) * interval '1 min' where id in (2, 31000, 40000)",
    );
    wait_for(seconds(15), "the advanced rows", || outbox.published() == "1 2 31000 40000");
}

#[test]
fn the_teardown_of_one_slot_keeps_the_entries_that_another_needs() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = outbox_with(&postgres, "timestamptz");
    let other = |command: &str| {
        let command = outbox.walpost(command).slot("other").env("WALPOST_PUBLICATION", "other");
        command.succeeds(seconds(60))
    };
    outbox.run("setup");
    other("setup");
    other("setup --accept-gap --yes");
    delay(&outbox, "1 day", "needed never");
    outbox.catch_up();
    other("run --until-caught-up");
    other("teardown --yes");
    make_due(&outbox, "needed");
    outbox.catch_up();
    assert_eq!(outbox.published(), "needed");
    outbox.run("teardown --yes");
    assert_eq!(outbox.sql.number(ENTRIES), 0);
}

//! Rows that no publication includes, or that a backfill did not send, are neither marked nor deleted.

use kit::*;

/// A Laravel outbox whose rows are a month old, so that pruning applies to them. The key of each row is its name.
struct OutboxWithOldRows {
    fixture: OutboxFixture,
    sql: Sql,
}

impl OutboxWithOldRows {
    fn new(postgres: &Postgres) -> OutboxWithOldRows {
        let fixture = OutboxFixture::without_setup(postgres, Kafka::shared(), TablePreset::Laravel);
        OutboxWithOldRows { sql: fixture.sql(), fixture }
    }

    /// Inserts the rows `{prefix}0` to `{prefix}9`, whose event type is the prefix.
    fn insert_ten(&self, table: &str, prefix: &str) {
        self.sql.execute(&format!(
            "insert into {table} (message_id, aggregate_type, aggregate_id, event_type, payload, created_at)
             select gen_random_uuid(), '{}', '{prefix}' || n, '{prefix}', '1', now() - interval '30 days'
             from generate_series(0, 9) n",
            self.fixture.name
        ));
    }

    fn in_table(&self, prefix: &str) -> i64 {
        self.sql.number(&format!("select count(*) from outbox_messages where event_type = '{prefix}'"))
    }

    fn in_kafka(&self, prefix: &str) -> i64 {
        let records = Kafka::shared().read(&[&format!("outbox.event.{}", self.fixture.name)]);
        records.iter().filter(|record| record.header("eventType").as_deref() == Some(prefix)).count() as i64
    }

    /// Runs a relay that deletes published rows until ten newer rows of the type `event` are gone. Receipts are applied
    /// in order, so it has then seen every older one.
    fn delete_published(&self, run: WalpostCommand) {
        let relay = run.env("WALPOST_AFTER_PUBLISH", "delete").spawn();
        self.insert_ten("outbox_messages", "event");
        self.wait_deleted("event");
        relay.stop();
    }

    #[track_caller]
    fn wait_deleted(&self, prefix: &str) {
        wait_for(seconds(60), "the published rows to be deleted", || {
            self.sql.advance_horizon();
            self.in_table(prefix) == 0
        });
    }
}

#[test]
fn with_shards_filtered_rows_are_neither_deleted_nor_replayed() {
    let postgres = Postgres::start_major(MAJOR);
    let rows = OutboxWithOldRows::new(&postgres);
    let filtered =
        |arguments: &str| rows.fixture.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", "event_type <> 'mail'");
    filtered("setup --shards 2").succeeds(seconds(60));
    rows.insert_ten("outbox_messages", "mail");
    rows.delete_published(filtered("run"));
    assert_eq!((rows.in_table("mail"), rows.in_kafka("mail"), rows.in_kafka("event")), (10, 0, 10));

    // These commands use the row filters of the publications, even if they are run without the setting.
    let prune = rows.fixture.walpost("prune --older-than 1d --yes --json");
    assert_eq!(prune.succeeds(seconds(30)).json()["deleted"], 0);
    let replay = rows.fixture.walpost("replay --all --dry-run --json").succeeds(seconds(30));
    assert_eq!(replay.json()["would_publish"], 0);

    // A wider filter does not publish the earlier rows.
    let publication = rows.sql.value("select min(pubname::text) from pg_publication");
    rows.sql.execute(&format!("alter publication {publication} set table outbox_messages"));
    assert_eq!(prune.output(seconds(30)).code, 75);
    assert_eq!(rows.in_table("mail"), 10);
}

#[test]
fn an_outbox_keeps_its_row_filter_when_it_is_divided_and_merged_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let rows = OutboxWithOldRows::new(&postgres);
    let filter = "event_type = 'event' OR event_type LIKE 'wanted%'";
    let filtered = |arguments: &str| rows.fixture.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", filter);
    filtered("setup").succeeds(seconds(60));
    let refused = rows.fixture.walpost("setup --shards 2").output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("route.row_filter is not set"), "{refused:?}");
    let other = filtered("setup --shards 2").env("WALPOST_ROUTE_ROW_FILTER", "event_type <> 'x'").output(seconds(60));
    assert_eq!(other.code, 78, "{other:?}");

    for (step, shards) in [2, 1, 3, 1].into_iter().enumerate() {
        let wanted = format!("wanted{step}");
        let insert = || ["mail", &wanted].map(|prefix| rows.insert_ten("outbox_messages", prefix));
        insert();
        filtered(&format!("setup --shards {shards}")).succeeds(seconds(60));
        insert();
        if shards == 3 {
            // The single slot is lost before it is drained, so its rows come from the table.
            rows.sql.execute(&format!("select pg_drop_replication_slot('{}')", rows.fixture.name));
            filtered("recover --yes").succeeds(seconds(60));
        }
        rows.delete_published(filtered("run"));
        rows.wait_deleted(&wanted);
        // The recovery also publishes the rows that were inserted after the switch.
        assert_eq!(rows.in_kafka(&wanted), if shards == 3 { 30 } else { 20 }, "step {step}");
        assert_eq!((rows.in_table("mail"), rows.in_kafka("mail")), (20 * (step as i64 + 1), 0), "step {step}");
    }
    assert_eq!(filtered("prune --older-than 1d --yes --json").succeeds(seconds(30)).json()["deleted"], 0);
}

#[test]
fn a_new_child_table_stops_the_relay_and_its_rows_are_recovered() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("create table early_child () inherits (outbox_messages)");
    outbox.set("AFTER_PUBLISH", "delete").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.sql.execute("insert into early_child (payload) values ('early')");
    outbox.wait_in_table("true", "");

    outbox
        .sql
        .execute("create table late_child () inherits (early_child); insert into late_child (payload) values ('late')");
    relay.wait_state("publication_changed", seconds(40));
    assert!(outbox.refuses("recover --yes", 78).contains("late_child"));
    outbox.sql.execute(&outbox.walpost("doctor --json").output(seconds(60)).check("publication.children").remedy);
    assert_eq!(outbox.in_table("true"), "late");
    outbox.run("recover --yes");
    outbox.wait_in_table("true", "");
    assert!(outbox.published().ends_with(" late"));
}

/// The child's row is older than the horizon, but it was never streamed.
#[test]
fn accepting_a_gap_lists_the_rows_of_a_new_child_and_of_every_table() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = format!("message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS}");
    let tables = ["outbox_messages", "second", "child"].map(|name| format!("create table {name} ({columns});"));
    let mut outbox = ShortPayloadOutbox::with(&postgres, &tables.concat());
    outbox.sql.execute("insert into child (payload) values ('old')");
    outbox.configure("[tables.\"public.second\"]").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.sql.execute("alter table child inherit outbox_messages; alter publication walpost add table child");
    outbox.sql.execute("insert into second (payload) values ('new')");
    let printed = outbox.run("setup --accept-gap").stdout;
    let statements = printed.lines().filter_map(|line| Some(line.split_once("are affected: ")?.1));
    let payloads = |select| outbox.sql.value(&format!("select string_agg(payload, ' ') from ({select}) at_risk"));
    assert_eq!(statements.map(payloads).collect::<Vec<_>>(), ["old", "new"], "{printed}");
    assert_eq!(printed.matches("at most 1 of the rows").count(), 2, "{printed}");
}

const BACKFILL: &str = "backfill --where-unpublished --yes";

#[test]
fn a_late_backfill_sends_rows_on_which_the_polling_relay_counted_an_attempt() {
    let postgres = Postgres::start_major(MAJOR);
    for key in ["id", "message_id"] {
        let rows = OutboxWithOldRows::new(&postgres);
        if key == "message_id" {
            rows.sql.execute("alter table outbox_messages drop id, add primary key (message_id)");
        }
        rows.insert_ten("outbox_messages", "old");
        rows.fixture.walpost("setup --accept-gap").succeeds(seconds(30));
        rows.sql.execute("update outbox_messages set attempts = attempts + 1 where aggregate_id < 'old4'");
        rows.insert_ten("outbox_messages", "streamed");
        rows.fixture.catch_up(seconds(60));
        rows.fixture.walpost(BACKFILL).succeeds(seconds(60));
        assert_eq!((rows.in_kafka("old"), rows.in_kafka("streamed")), (10, 10), "{key}");
        rows.delete_published(rows.fixture.walpost("run"));
        assert_eq!(rows.in_table("old"), 0, "{key}");
    }
}

#[test]
fn a_late_backfill_sends_the_rows_of_an_accepted_gap_before_they_are_deleted() {
    let postgres = Postgres::start_major(MAJOR);
    let rows = OutboxWithOldRows::new(&postgres);
    rows.insert_ten("outbox_messages", "old");
    rows.fixture.walpost("setup --accept-gap").succeeds(seconds(30));
    rows.fixture.catch_up(seconds(60));
    let drop_slot = format!("select pg_drop_replication_slot('{}')", rows.fixture.name);
    wait_for(seconds(10), "the slot to be free", || rows.sql.try_execute(&drop_slot).is_ok());
    rows.insert_ten("outbox_messages", "gap");
    rows.fixture.walpost("setup --accept-gap").succeeds(seconds(30));
    rows.fixture.catch_up(seconds(60));
    rows.fixture.walpost(BACKFILL).succeeds(seconds(60));
    rows.delete_published(rows.fixture.walpost("run"));
    assert_eq!((rows.in_kafka("old"), rows.in_kafka("gap"), rows.in_table("gap")), (10, 10, 0));
}

#[test]
fn earlier_rows_are_deleted_only_if_their_shard_was_backfilled() {
    let postgres = Postgres::start_major(MAJOR);
    for (option, all_sent) in [("--shard 0", false), ("", true)] {
        let rows = OutboxWithOldRows::new(&postgres);
        rows.insert_ten("outbox_messages", "old");
        rows.fixture.walpost("setup --shards 2").succeeds(seconds(60));
        rows.fixture.walpost(BACKFILL).args(option).succeeds(seconds(60));
        assert_eq!(rows.in_kafka("old") == 10, all_sent);
        if !all_sent {
            assert_eq!(rows.fixture.walpost("run --until-caught-up").output(seconds(60)).code, 78);
            rows.fixture.walpost("setup --accept-gap").succeeds(seconds(60));
        }
        rows.delete_published(rows.fixture.walpost("run"));
        assert_eq!(rows.in_table("old"), 10 - rows.in_kafka("old"), "{option}");
    }
}

#[test]
fn a_recovery_after_a_change_of_the_publication_keeps_the_evidence_unless_a_filter_was_removed_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (filter, cause, repair, left) in [
        ("", "set (publish = '')", "set (publish = 'insert')", ""),
        ("", "drop table outbox_messages", "add table outbox_messages", ""),
        ("payload <> 'filtered'", "drop table outbox_messages", "add table outbox_messages", "filtered"),
    ] {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        let filtered = |arguments| match filter {
            "" => outbox.walpost(arguments),
            filter => outbox.walpost(arguments).env("WALPOST_ROUTE_ROW_FILTER", filter),
        };
        filtered("setup").succeeds(seconds(60));
        let relay = filtered("run").spawn();
        relay.wait_streaming();
        outbox.add("1 filtered");
        outbox.wait_horizon();
        outbox.alter_publications(cause);
        relay.wait_state("publication_changed", seconds(60));
        relay.stop();
        outbox.add("2");
        outbox.alter_publications(repair);
        outbox.run("recover --yes");
        outbox.run("prune --older-than 1d --yes");
        assert_eq!(outbox.in_table("true"), left, "{cause}");
    }
}

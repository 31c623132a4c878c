//! Everything that release 0.2.0 has stored keeps its meaning after `walpost setup` has upgraded its format.

use serde_json::Value;

use super::{UNMARKED, release};
use kit::*;

/// The rows that are never published.
const KEPT: &str = "earlier skipped-after skipped-before";
const INTEGER: &str = "id bigserial primary key";

/// An outbox whose relays may have a role that does not own the schema `walpost`.
struct Upgrade {
    outbox: ShortPayloadOutbox,
    relay_url: String,
    /// An outbox that is set up with shards records no backlog.
    is_sharded: bool,
}

impl Upgrade {
    fn relay(&self) -> WalpostCommand {
        self.outbox.walpost("run").env("WALPOST_DATABASE_URL", &self.relay_url)
    }

    fn add(&self, key: &str, payload: &str) {
        self.outbox
            .sql
            .execute(&format!("insert into outbox_messages (aggregate_id, payload) values ({key}, {payload})"));
    }

    /// Inserts a row without a key, and lets a relay skip it.
    fn skip(&self, payload: &str) {
        self.add("null", &format!("'{payload}'"));
        self.relay().args("--until-caught-up").env("WALPOST_ON_POISON", "skip").succeeds(seconds(60));
    }

    /// The fields of `parked list` that describe each message.
    fn parked(&self) -> Vec<[Value; 6]> {
        let listed = self.outbox.run("parked list --all --json").json();
        let fields = |it: &Value| ["id", "message_id", "topic", "key", "state", "reason"].map(|name| it[name].clone());
        listed["messages"].as_array().expect("messages").iter().map(fields).collect()
    }

    fn rows_of(&self, table: &str) -> i64 {
        self.outbox.sql.number(&format!("select count(*) from walpost.{table}"))
    }

    /// Leaves published, skipped, discarded, parked and unread rows, and one from before the slot.
    fn fill(&mut self, setup: &str) {
        self.outbox.add("earlier");
        self.outbox.walpost(setup).env("WALPOST_AFTER_PUBLISH", "mark").succeeds(seconds(60));
        self.outbox.add("sent");
        self.skip("skipped-before");
        let relay = self.relay().spawn();
        self.add("null", "'discarded'");
        wait_for(seconds(60), "the parked message", || self.rows_of("parked_messages") == 1);
        self.outbox.run("parked discard --all --yes");
        wait_for(seconds(60), "the discard", || self.rows_of("parked_messages") == 0);
        relay.stop();
        // With `after_publish`, parked rows get receipts in any table.
        self.outbox.add_too_large();
        self.add("'large'", "'behind'");
        self.add("null", "'keyless-before'");
        self.outbox.add("marked");
        let relay = self.relay().env("WALPOST_AFTER_PUBLISH", "mark").spawn();
        self.outbox.wait_in_table(UNMARKED, "behind earlier keyless-before large skipped-before");
        relay.stop();
        let relay = self.relay().spawn();
        self.outbox.add("unmarked");
        self.outbox.wait_horizon();
        relay.stop();
        self.outbox.add("unread");
        // Only the stored definition hides this column.
        self.outbox.sql.execute("alter table outbox_messages add type text default 'Placed'");
        for table in ["parked_messages", "unsent_messages", "receipts", "definitions"] {
            assert!(self.rows_of(table) > 0, "the previous release left walpost.{table} empty");
        }
        assert!(self.rows_of("backlogs") > 0 || self.is_sharded, "the previous release recorded no backlog");
    }

    /// Upgrades the format, adds more rows of the same kinds, and sends the parked messages of both releases.
    fn upgrade(&mut self) {
        let parked = self.parked();
        self.outbox.use_program(None);
        assert!(self.outbox.refuses("parked list", 78).contains("earlier format"));
        self.outbox.set("AFTER_PUBLISH", "mark").run("setup");
        assert_eq!((self.parked(), parked.len()), (parked, 3));
        let unanalyzed = "select count(*) from pg_attribute \
                          where attrelid = 'walpost.receipts'::regclass and attnum > 0 and attstattarget = 0";
        assert_eq!(self.outbox.sql.number(unanalyzed), 2);
        let doctor = self.outbox.walpost("doctor").output(seconds(60)).stdout;
        assert!(doctor.contains("older than the slot") || self.is_sharded, "the backlog is forgotten: {doctor}");

        self.skip("skipped-after");
        let relay = self.relay().spawn();
        self.add("null", "'keyless-after'");
        self.add("'large'", "'behind-after'");
        self.outbox.wait_horizon();
        let unmarked = "behind behind-after earlier keyless-after keyless-before large skipped-after skipped-before";
        self.outbox.wait_in_table(UNMARKED, unmarked);
        relay.stop();

        Kafka::shared().alter_topic(&self.outbox.name, &[]);
        let relay = self.relay().env("WALPOST_ON_NULL_KEY", "allow").spawn();
        self.outbox.run("parked retry --all");
        self.outbox.wait_in_table(UNMARKED, KEPT);
        self.outbox.wait_horizon();
        relay.stop();
    }
}

fn fill_and_upgrade(id: &str, has_role: bool, has_filter: bool, shards: u32) {
    let postgres = Postgres::start_major(MAJOR);
    postgres.waive_audit("discarded", "the row of a discarded message is cleaned up");
    let columns = format!("{id}, {EVENT_COLUMNS}, channel text default 'kafka', published_at timestamptz");
    let mut outbox = ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages ({columns})"));
    let (mut setup, mut relay_url) = ("setup".to_owned(), postgres.url(&outbox.name));
    if has_role {
        let role;
        (role, relay_url) = outbox.role(&postgres);
        setup += &format!(" --grants {role}");
    }
    if has_filter {
        outbox.set("ROUTE_ROW_FILTER", "channel = 'kafka'");
    }
    if shards > 1 {
        setup += &format!(" --shards {shards}");
    }
    let mut upgrade = Upgrade { outbox, relay_url, is_sharded: shards > 1 };
    upgrade.outbox.use_program(Some(release("858526a")));
    upgrade.fill(&setup);
    upgrade.upgrade();

    let outbox = &upgrade.outbox;
    outbox.run("prune --older-than 1d --yes");
    assert_eq!(outbox.in_table("true"), KEPT);
    let published = outbox.published();
    let queue: Vec<&str> =
        published.split(' ').filter(|word| ["large", "behind", "behind-after"].contains(word)).collect();
    assert_eq!(queue, ["large", "behind", "behind-after"]);
    let mut published: Vec<&str> = published.split(' ').collect();
    published.sort_unstable();
    let once = "behind behind-after keyless-after keyless-before large marked sent unmarked unread";
    assert_eq!(published.join(" "), once);
    assert!(outbox.records().iter().all(|record| record.header("eventType").is_none()));
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_state_of_a_plain_table_survives_an_upgrade() {
    fill_and_upgrade(INTEGER, false, false, 1);
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_state_survives_with_a_relay_that_does_not_own_the_schema() {
    fill_and_upgrade(INTEGER, true, false, 1);
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_state_survives_with_a_message_id_beside_the_primary_key() {
    fill_and_upgrade(&format!("{INTEGER}, message_id uuid not null default gen_random_uuid()"), true, false, 1);
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_receipts_of_a_table_without_an_integer_id_survive() {
    fill_and_upgrade("id uuid primary key default gen_random_uuid()", true, false, 1);
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_state_survives_with_shards_and_a_row_filter() {
    fill_and_upgrade(INTEGER, false, true, 2);
}

//! The channel by which a test asks a relay to finish its work, or holds it at a point.

use kit::*;

use crate::scheduled::{installed, schedule};

#[test]
fn a_settled_relay_has_released_retried_confirmed_and_pruned() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = installed(&postgres);
    let relay = outbox.set("PRUNE_OLDER_THAN", "1m").walpost("run").spawn();
    relay.wait_streaming();
    // The first pass of pruning is then over, and the timer would start the next one after a minute.
    relay.settle();
    outbox.add("ordinary");
    schedule(&outbox, "0", "due");
    outbox.add_too_large();
    let next = outbox.sql.value("select pg_snapshot_xmax(pg_current_snapshot())");
    relay.settle();
    assert_eq!(relay.published(), 2);
    assert!(outbox.sql.is_true(&format!("select horizon >= '{next}' from walpost.checkpoint")));
    assert_eq!(outbox.in_table("payload <> 'due'"), "large");

    postgres.waive_audit("large", "the row of a discarded message is deleted");
    outbox.run("parked discard --all --yes");
    relay.settle();
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 0);
}

#[test]
fn a_held_relay_publishes_but_writes_no_checkpoint() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let relay = outbox.walpost("run --setup").spawn();
    relay.wait_streaming();
    let held = relay.hold_at("checkpoint");
    let before = outbox.sql.value("select pg_current_wal_insert_lsn()");
    let has_passed = format!("select confirmed_lsn > '{before}' from walpost.checkpoint");
    outbox.add("a");
    outbox.wait_published("a");
    hold(seconds(3), "the checkpoint stays before the row", || !outbox.sql.is_true(&has_passed));
    drop(held);
    relay.settle();
    assert!(outbox.sql.is_true(&has_passed));
}

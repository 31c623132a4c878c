//! `walpost replay` refuses before its first record if a key could end with an old event, and so does its dry run.

use kit::*;

/// Returns the reason, after checking that the command has published nothing.
#[track_caller]
fn refusal(outbox: &ShortPayloadOutbox, selection: &str) -> String {
    let before = outbox.published();
    outbox.refuses(&format!("replay {selection} --dry-run"), 100);
    let reason = outbox.refuses(&format!("replay {selection} --yes"), 100);
    assert_eq!(outbox.published(), before);
    reason
}

fn insert(outbox: &ShortPayloadOutbox, values: &str) {
    outbox.sql.execute(&format!("insert into outbox_messages (aggregate_id, payload, created_at) values {values}"));
}

#[test]
fn a_key_whose_newer_rows_may_have_been_pruned_is_refused() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    // Pruning keeps a row from before the slot.
    outbox.add("placed");
    outbox.run("setup --accept-gap");
    outbox.add("cancelled");
    insert(&outbox, "('recent', 'new', now() - interval '1 hour')");
    let relay = outbox.walpost("run").env("WALPOST_PRUNE_OLDER_THAN", "7d").spawn();
    outbox.wait_in_table("true", "new placed");
    outbox.wait_horizon();
    assert!(refusal(&outbox, "--all").contains(&format!("(1 key: ({},k))", outbox.name)));
    outbox.run("replay --since 7d --yes");
    assert!(outbox.refuses("replay --since 8d --dry-run", 1).contains("the period may be incomplete"));
    assert!(outbox.refuses("replay --id 2..3 --dry-run", 1).contains("the range of ids is incomplete"));
    relay.stop();

    // The rows stay deleted after the relay has stopped pruning, and a command can delete younger ones.
    outbox.catch_up();
    refusal(&outbox, "--key k");
    outbox.run("replay --key recent --dry-run");
    outbox.run("prune --older-than 10m --id 1 --yes");
    refusal(&outbox, "--key recent");
    outbox.run("replay --key k --allow-stale-keys --yes");
    assert_eq!(outbox.published(), "cancelled new new placed");
}

#[test]
fn a_table_without_an_order_vouches_only_for_a_single_row_or_a_recorded_one() {
    let postgres = Postgres::start_major(MAJOR);
    let table =
        format!("create table outbox_messages (id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS})");
    let outbox = ShortPayloadOutbox::with(&postgres, &table);
    outbox.run("setup");
    // The transaction that began first has committed last.
    insert(&outbox, "('k', 'older', now()), ('single', 'x', now())");
    insert(&outbox, "('k', 'newer', now() - interval '2 hours')");
    outbox.catch_up();
    outbox.run("replay --key single --yes");
    let reason = refusal(&outbox, "--since 1h");
    outbox.sql.execute(reason.split('`').nth(1).expect("a statement"));
    refusal(&outbox, "--key k");
    outbox.add("newest");
    outbox.run("replay --key k --yes");
    assert!(outbox.published().ends_with("newest"), "{}", outbox.published());
}

#[test]
fn a_replay_overtakes_no_row_that_waits_for_a_relay() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("ON_NULL_KEY", "allow").run("setup");
    outbox.add("1 2");
    outbox.catch_up();
    outbox.add("3 4");
    insert(&outbox, "(null, 'a', default), (null, 'b', default), (null, 'c', default)");
    assert!(refusal(&outbox, "--id 4").contains("would overtake"));
    // Rows without a key have no order among each other.
    outbox.run("replay --id 6 --yes");
    outbox.run("replay --id 2 --yes");
    assert_eq!(outbox.published(), "1 2 b 2 3 4");

    outbox.catch_up();
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    relay.pause();
    outbox.add("5 6");
    let replay = outbox.walpost("replay --id 9 --yes").spawn();
    replay.wait_log("waiting for the relay", seconds(30));
    relay.kill9();
    let _successor = outbox.walpost("run").spawn();
    assert_eq!(replay.wait_exit(seconds(60)), 0, "{}", replay.log());
    assert!(outbox.published().ends_with("c 5 6 6"), "{}", outbox.published());
}

#[test]
fn records_that_their_topic_would_reject_or_delete_are_not_reported_as_replayed() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    kafka.alter_topic(&outbox.name, &[("max.message.bytes", "100000")]);
    outbox.run("setup");
    insert(&outbox, "('large', 'old', default)");
    outbox.add_too_large();
    outbox.catch_up();
    kafka.alter_topic(&outbox.name, &[("max.message.bytes", "2000")]);
    assert!(refusal(&outbox, "--key large").contains("max.message.bytes"));
    insert(&outbox, "('large', 'new', default)");
    assert!(outbox.refuses("replay --key large --yes", 100).contains("1 selected row could not be published"));
    // The row is now known to be unsendable.
    outbox.run("replay --key large --yes");

    outbox.set("CONNECT_TIMESTAMP", "created_at");
    assert!(refusal(&outbox, "--id 3").contains("retention"));
    assert!(refusal(&outbox, &format!("--id 3 --to {}.new", outbox.name)).contains("retention"));
}

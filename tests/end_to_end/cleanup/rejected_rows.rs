//! A row that a constraint or a trigger keeps from being marked or deleted holds up no other row, and is named.

use kit::*;

const REJECT_DELETION: &str = "
    create function keep() returns trigger language plpgsql as $$ begin raise 'legal hold'; end $$;
    create constraint trigger keep after delete on outbox_messages deferrable initially deferred
        for each row when (old.payload like 'held%') execute function keep()";

#[track_caller]
fn wait_cleanup_error(relay: &Walpost, parts: &[&str]) {
    relay.wait_status(seconds(60), &parts.join(", "), |status| {
        let error = status["cleanup_error"].as_str()?;
        parts.iter().all(|part| error.contains(part)).then_some(())
    });
}

#[test]
fn a_row_that_rejects_its_mark_is_marked_once_it_is_corrected_and_does_not_prevent_a_hand_back() {
    let postgres = Postgres::start_major(MAJOR);
    let columns =
        "lease text, published_at timestamptz, constraint leased check (lease is null or published_at is null)";
    let mut outbox = ShortPayloadOutbox::new(&postgres, columns);
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.sql.execute(
        "insert into outbox_messages (payload, lease) values ('a', null), ('b', 'x'), ('c', null), ('d', 'x')",
    );
    outbox.wait_in_table("published_at is null", "b d");
    wait_cleanup_error(&relay, &["2 published rows", r#"message id "2", "4""#, "leased"]);
    outbox.add("e");
    outbox.sql.execute("update outbox_messages set lease = null where payload = 'b'");
    outbox.wait_in_table("published_at is null", "d");
    wait_cleanup_error(&relay, &["1 published row", r#"message id "4""#]);
    relay.stop();

    outbox.add("f");
    let said = outbox.run("hand-back --yes").stdout;
    assert!(said.contains(r#"message id "4""#), "{said}");
    assert_eq!((outbox.in_table("published_at is null"), outbox.published()), ("d".into(), "a b c d e f".into()));
}

#[test]
fn a_row_that_rejects_its_deletion_is_kept_by_the_relay_and_by_prune() {
    let postgres = Postgres::start_major(MAJOR);
    // The rows of the second table are found by their receipts.
    for id in ["bigserial", "uuid default gen_random_uuid()"] {
        let table = format!("create table outbox_messages (id {id} primary key, {EVENT_COLUMNS}); {REJECT_DELETION}");
        let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
        outbox.set("AFTER_PUBLISH", "delete").run("setup");
        let relay = outbox.walpost("run").spawn();
        outbox.add("a held b");
        outbox.wait_in_table("true", "held");
        wait_cleanup_error(&relay, &["rejects the deletion of 1 published row", "function keep()"]);
        relay.stop();

        outbox.set("AFTER_PUBLISH", "keep").set("PRUNE_OLDER_THAN", "3650d").add("c d");
        let relay = outbox.walpost("run").spawn();
        outbox.wait_horizon();
        relay.stop();
        let pruned = outbox.run("prune --older-than 1d --yes");
        assert!(pruned.stderr.contains("function keep()") && !pruned.stdout.contains("locked"), "{pruned:?}");
        assert_eq!(outbox.in_table("true"), "held");
    }
}

//! The effect of the transactions that commit while a new slot waits for other transactions.

use kit::*;

/// Recovers a lost slot. `commits` runs while the new slot waits for the first time. `outlasts` runs in a transaction
/// that begins during its second wait, and commits when the slot exists.
fn recover_beside(postgres: &Postgres, outbox: &ShortPayloadOutbox, commits: impl FnOnce(), outlasts: &str) {
    outbox.run("setup");
    outbox.lose_slots();
    let begin = || {
        let session = postgres.sql(&outbox.name);
        session.execute("begin; select pg_logical_emit_message(true, 'tests', '')");
        session
    };
    let wait_until_awaited = |session: &Sql| {
        let is_awaited =
            "select count(*) > 0 from pg_locks where not granted and transactionid = pg_current_xact_id()::xid";
        wait_for(seconds(60), "the new slot to wait", || session.is_true(is_awaited));
    };
    let first = begin();
    let recover = outbox.walpost("recover --yes");
    let recovery = std::thread::spawn(move || recover.succeeds(seconds(120)));
    wait_until_awaited(&first);
    let second = begin();
    commits();
    first.execute("commit");
    wait_until_awaited(&second);
    // Without an open transaction, the slot would set both bounds to the next id.
    let third = begin();
    third.execute(outlasts);
    second.execute("commit");
    let has_slot = "select count(confirmed_flush_lsn) > 0 from pg_replication_slots";
    wait_for(seconds(60), "the new slot", || outbox.sql.is_true(has_slot));
    third.execute("commit");
    recovery.join().unwrap();
}

#[test]
fn rows_above_the_xmax_of_the_slots_snapshot_are_recovered() {
    let postgres = Postgres::builder(MAJOR).conf("autovacuum = off").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    recover_beside(&postgres, &outbox, || outbox.add("1 2 3"), "");
    assert_eq!(outbox.published(), "1 2 3");
}

/// Postgres decodes the last transaction with a catalog that lacks the new table.
#[test]
fn a_slot_that_has_missed_a_new_table_is_explained_and_its_rows_are_recovered() {
    let postgres = Postgres::builder(MAJOR).conf("autovacuum = off").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    let writes = "insert into staging values (1); insert into outbox_messages (payload) values (1)";
    recover_beside(&postgres, &outbox, || outbox.sql.execute("create table staging (n int)"), writes);
    outbox.add("2");
    let relay = outbox.walpost("run").spawn();
    relay.wait_state("stalled", seconds(60));
    let (_, said) = relay.readyz();
    assert!(said.contains("while the slot was being created") && !said.contains("delete that row"), "{said}");
    let drop_slot = format!("SELECT pg_drop_replication_slot('{}')", outbox.name);
    assert!(said.contains(&drop_slot) && said.contains("walpost recover"), "{said}");

    relay.stop();
    wait_for(seconds(30), "the slot to be free", || outbox.sql.try_execute(&drop_slot).is_ok());
    outbox.run("recover --yes");
    outbox.add("3");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 3");
}

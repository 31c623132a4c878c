//! A row that commits while the new slot waits for other transactions is in that slot's snapshot.

use kit::*;

#[test]
fn rows_above_the_xmax_of_the_slots_snapshot_are_recovered() {
    let postgres = Postgres::builder(MAJOR).conf("autovacuum = off").start();
    let outbox = ShortPayloadOutbox::new(&postgres, "");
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
    outbox.add("1 2 3");
    first.execute("commit");
    wait_until_awaited(&second);
    // Without an open transaction, the slot would set both bounds to the next id.
    let third = begin();
    second.execute("commit");
    let has_slot = "select count(confirmed_flush_lsn) > 0 from pg_replication_slots";
    wait_for(seconds(60), "the new slot", || outbox.sql.is_true(has_slot));
    third.execute("commit");
    recovery.join().unwrap();
    assert_eq!(outbox.published(), "1 2 3");
}

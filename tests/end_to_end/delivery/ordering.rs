//! Rows arrive in commit order, whatever their ids, their positions in the WAL and the sizes of their transactions are.

use kit::*;

/// Rows arrive in commit order, regardless of their ids, their WAL positions and any restarts.
#[test]
fn rows_come_in_the_order_of_commits() {
    let postgres = Postgres::builder(MAJOR).conf("max_prepared_transactions = 5").start();
    let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();

    // The transaction that inserts first commits last, so its row has a smaller id and LSN than rows published before
    // it.
    let slow = outbox.fixture.sql();
    slow.execute(&format!("begin; {}", outbox.row("k", [1])));
    outbox.insert([2]);
    outbox.wait_arrived(&[2]);
    relay.stop();
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    slow.execute("commit");
    outbox.wait_arrived(&[2, 1]);

    // A prepared transaction is published once, at `COMMIT PREPARED`, and never if it is rolled back.
    outbox.sql.execute(&format!("begin; {} prepare transaction 'kept'", outbox.row("k", [3])));
    outbox.sql.execute(&format!("begin; {} prepare transaction 'gone'", outbox.row("k", [4])));
    outbox.insert([5]);
    outbox.wait_arrived(&[2, 1, 5]);
    relay.kill9();
    outbox.sql.execute("rollback prepared 'gone'");
    outbox.sql.execute("commit prepared 'kept'");
    outbox.insert([6]);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.wait_arrived(&[2, 1, 5, 3, 6]);

    // No event is lost if a clean-up job deletes rows before the relay reads them, even if it checks only `created_at`.
    relay.stop();
    outbox.sql.execute(&format!("begin; {} delete from outbox_messages; commit", outbox.row("k", [7])));
    slow.execute(&format!("begin; {}", outbox.row("k", [8])));
    outbox.insert([9]);
    slow.execute("commit");
    outbox.sql.execute("delete from outbox_messages where created_at < now()");
    // A row that reuses an id is a new event.
    outbox.sql.execute("truncate outbox_messages restart identity");
    outbox.insert([10]);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.wait_arrived(&[2, 1, 5, 3, 6, 7, 9, 8, 10]);
    relay.stop();
}

/// A transaction that fills whole batches does not overtake an earlier row that is still lingering in a partial batch.
#[test]
fn a_large_transaction_does_not_overtake_a_waiting_row() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    outbox.fixture.walpost("run --until-caught-up").succeeds(seconds(40));
    let relay = outbox.fixture.walpost("run -X linger.ms=300 -X batch.num.messages=500").spawn();
    relay.wait_streaming();
    outbox.insert([0]);
    outbox.wait_arrived(&[0]);
    for round in 0..3 {
        let first = 1 + round * 4001;
        outbox.insert([first]);
        outbox.sql.execute(&outbox.row("k", first + 1..first + 4001));
    }
    outbox.wait_arrived(&Vec::from_iter(0..=12_003));
    relay.stop();
}

/// A row that is inserted before a change of routing and committed after it is routed by the relay that reads it.
#[test]
fn a_row_of_an_open_transaction_survives_a_change_of_routing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    let slow = outbox.fixture.sql();
    let row = outbox.row("k", [1]).replace(&format!("'{}'", outbox.topic), "null");
    slow.execute(&format!("begin; {row}"));
    // Keepalives meanwhile advance the confirmed LSN past the uncommitted row, which must not cause it to be skipped.
    outbox.sql.execute("create table busy (filler text)");
    outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 5000)");
    outbox.fixture.wait_slot_follows(seconds(20));
    relay.stop();
    let other = outbox.fixture.walpost("run").args(&format!("--topic {}", outbox.topic)).spawn();
    other.wait_streaming();
    slow.execute("commit");
    outbox.wait_arrived(&[1]);
    other.stop();
}

/// If the checkpoint is ahead of the server's WAL, the relay must not start streaming there, because it would skip all
/// earlier rows.
#[test]
fn a_checkpoint_ahead_of_the_server_skips_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    outbox.insert([1, 2]);
    outbox.fixture.catch_up(seconds(40));
    outbox.wait_arrived(&[1, 2]);
    outbox.insert([3, 4]);
    outbox.sql.execute("update walpost.checkpoint set confirmed_lsn = 'FF/0'");
    let relay = outbox.fixture.walpost("run").spawn();
    // The relay may stream from the slot's position or stop with an error, but it must not skip the rows silently.
    wait_for(seconds(40), "the rows, or a state that needs an operator", || {
        outbox.arrived() == [1, 2, 3, 4] || ["gap", "lost"].contains(&relay.state().as_str())
    });
    outbox.insert([5]);
    if relay.state() == "streaming" {
        outbox.wait_arrived(&[1, 2, 3, 4, 5]);
    } else {
        assert!(!relay.readyz().0);
        assert_eq!(outbox.arrived(), [1, 2]);
    }
    relay.stop();
}

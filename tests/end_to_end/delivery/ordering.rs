//! Rows arrive in commit order, whatever their ids, their positions in the WAL and the sizes of their transactions are.

use crate::kit::*;

/// Rows come in the order of their commits, whatever their ids, their position in the log, and whoever restarts meanwhile.
#[test]
fn rows_come_in_the_order_of_commits() {
    let postgres = Postgres::builder(MAJOR).conf("max_prepared_transactions = 5").start();
    let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();

    // The first to insert commits last: its id and its place in the log are smaller than those of what came before it.
    let slow = outbox.fixture.sql();
    slow.execute(&format!("begin; {}", outbox.row("k", [1])));
    outbox.insert([2]);
    outbox.wait_arrived(&[2]);
    relay.stop();
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    slow.execute("commit");
    outbox.wait_arrived(&[2, 1]);

    // Two phases: it counts from its second one, once, and not at all when it is rolled back.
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

    // A cleaning job that is quicker than the relay takes nothing away, nor does one that knows only `created_at`.
    relay.stop();
    outbox.sql.execute(&format!("begin; {} delete from outbox_messages; commit", outbox.row("k", [7])));
    slow.execute(&format!("begin; {}", outbox.row("k", [8])));
    outbox.insert([9]);
    slow.execute("commit");
    outbox.sql.execute("delete from outbox_messages where created_at < now()");
    // An id that is used again is another row.
    outbox.sql.execute("truncate outbox_messages restart identity");
    outbox.insert([10]);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.wait_arrived(&[2, 1, 5, 3, 6, 7, 9, 8, 10]);
    relay.stop();
}

/// A transaction that fills batches of its own does not pass a row that still waits for company.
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

/// A row that was written before the routing changed and committed afterwards goes where the relay that reads it sends it.
#[test]
fn a_row_of_an_open_transaction_survives_a_change_of_routing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_streaming();
    let slow = outbox.fixture.sql();
    let row = outbox.row("k", [1]).replace(&format!("'{}'", outbox.topic), "null");
    slow.execute(&format!("begin; {row}"));
    // What keepalives confirm meanwhile is past the row, and must not matter.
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

/// A record that is ahead of the server's log must not make the relay ask for rows from there on: it would skip all before.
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
    // It either reads from where the slot stands, or stops and says so; it does not stream past the rows in silence.
    wait_for(seconds(40), "the rows, or a state that needs a person", || {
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

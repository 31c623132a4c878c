//! After a fork, an operator creates the slot by hand, or the relay's two connections reach different servers.

use super::*;

/// Positions from the old server do not apply to the new one. The new slot starts after unread rows, although its LSN
/// is smaller than one that was confirmed on the old server.
#[test]
fn a_slot_created_by_hand_after_a_failover_is_a_gap_that_the_relay_recovers_slow() {
    for &(major, how) in
        forms(&[(16, RelayDuringFork::Late), (17, RelayDuringFork::Watching), (14, RelayDuringFork::Restarted)])
    {
        let (mut fork, new) = failover(major, how, false);
        let sql = new.sql(&fork.outbox.fixture.name);
        sql.execute(&fork.outbox.row("k", 21..=23));
        sql.value(&format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", fork.outbox.fixture.name));
        let last = fork.outgrow(&new, 24);
        fork.relay().wait_log("it was advanced or recreated", seconds(60));
        fork.relay().wait_log("has replaced slot", seconds(60));
        fork.outbox.insert(last + 1..=last + 5);
        fork.assert_survived(last + 5);
        fork.relay().stop();
    }
}

/// A slot created by hand is also a gap after a disk snapshot is restored, although the timeline is unchanged.
#[test]
fn a_slot_created_by_hand_on_a_restored_snapshot_is_a_gap_slow() {
    for &how in forms(&[RelayDuringFork::Late, RelayDuringFork::Watching]) {
        let mut postgres = Postgres::start_major(MAJOR);
        let mut fork = ForkedHistory::new(&postgres, how);
        fork.start(&postgres);
        fork.shared();
        let kept: PathBuf = postgres.keep_disk();
        postgres.start();
        fork.reconnect(&postgres);
        fork.lost();
        postgres.stop(ShutdownMode::Fast, seconds(30));
        postgres.put_back(&kept);
        postgres.drop_slots();
        postgres.start();
        let sql = postgres.sql(&fork.outbox.fixture.name);
        sql.execute(&fork.outbox.row("k", 21..=23));
        sql.value(&format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", fork.outbox.fixture.name));
        let last = fork.outgrow(&postgres, 24);
        fork.relay().wait_state("gap", seconds(60));
        assert_eq!(fork.outbox.arrived(), Vec::from_iter(1..=20));
        let last = fork.recover(last);
        fork.assert_survived(last);
        fork.relay().stop();
    }
}

/// The old primary keeps running beside the promoted standby. New connections reach the new server while the stream
/// still comes from the old one. The stream's positions must not be written to the new server's checkpoint.
#[test]
fn a_checkpoint_is_not_written_for_the_stream_of_another_server_slow() {
    let mut old = Postgres::start_major(MAJOR);
    let mut fork = ForkedHistory::new(&old, RelayDuringFork::Watching);
    let new = old.copy(true, &[]);
    fork.reconnect(&old);
    // A recovery would rightly change the checkpoint.
    fork.relay = Some(fork.outbox.fixture.walpost("run").env("WALPOST_AUTO_RECOVER", "never").spawn());
    fork.shared();
    let end = fork.outbox.end_of_wal();
    let there = new.sql(&fork.outbox.fixture.name);
    wait_for(seconds(30), "the standby to replay all WAL", || {
        there.is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'"))
    });
    promote(&new);
    let record = "select confirmed_lsn || ' ' || horizon from walpost.checkpoint";
    let before = there.value(record);
    there.execute(&fork.outbox.row("k", 21..=23));
    fork.proxy.lead_to(new.port);
    // Only the control connection is terminated.
    let cut = "select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'walpost control'";
    fork.outbox.sql.execute(cut);
    fork.outbox.insert(11..=20);
    wait_for(seconds(60), "the relay to notice the lost connection", || {
        ["lost", "gap"].contains(&fork.relay().state().as_str())
    });
    assert_eq!(there.value(record), before);
    fork.reconnect(&new);
    let last = fork.recover(23);
    fork.assert_survived_but_for(last, 10);
    fork.relay().stop();
}

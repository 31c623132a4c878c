//! Emptying a partition neither aborts nor stalls a transaction of the application.

use std::thread;

use kit::*;

use super::{close_a_partition, emptied, hold_in_count, installed, rows};

#[test]
fn a_transaction_that_reads_and_then_deletes_during_the_count_commits() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    close_a_partition(&outbox);
    let application = postgres.sql(&outbox.name);
    application.execute("begin; select from outbox_messages");
    let prune = hold_in_count(&outbox);
    thread::scope(|scope| {
        scope.spawn(|| application.execute("delete from outbox_messages where aggregate_id = 'other'; commit"));
        wait_for(seconds(30), "the delete to wait", || outbox.sql.is_true("select bool_or(not granted) from pg_locks"));
        outbox.sql.execute("select nextval('gate')");
    });
    assert_eq!(prune.wait_exit(seconds(30)), 0);
    emptied(&outbox);
    assert_eq!(rows(&outbox), "");
}

#[test]
fn a_frozen_process_loses_its_locks_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    close_a_partition(&outbox);
    let prune = hold_in_count(&outbox);
    prune.pause();
    outbox.sql.execute("select nextval('gate')");
    outbox.sql.execute("set lock_timeout = '30s'; delete from outbox_messages where aggregate_id = 'other'");
    prune.resume();
    prune.wait_exit(seconds(30));
    assert_eq!(rows(&outbox), "1");
    assert_eq!(emptied(&outbox), "r0");
}

#[test]
fn rows_are_deleted_one_by_one_while_commits_wait_until_a_standby_has_applied_them() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    close_a_partition(&outbox);
    // No standby is needed, because only the role that never logs in would wait for it.
    outbox.sql.execute("alter role owner set synchronous_commit = remote_apply");
    outbox.sql.execute("alter system set synchronous_commit = local");
    outbox.sql.execute("alter system set synchronous_standby_names = 'standby'");
    outbox.sql.execute("select pg_reload_conf()");
    wait_for(seconds(30), "the setting", || outbox.sql.value("show synchronous_standby_names") == "standby");
    let report = outbox.run("prune --yes --json").json();
    assert!(report["deleted"] == 1 && report["emptied"][0].is_null(), "{report}");
}

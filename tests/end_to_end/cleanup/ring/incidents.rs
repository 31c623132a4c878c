//! A ring keeps its unpublished rows through a lost slot, a failover, a restore and a stopped shard, and is emptied
//! again afterwards.

use std::process::Command;

use kit::*;

use super::{POSITION, add, close_a_partition, emptied, installed, publish_without_pruning, rows};

fn invalidate_slot(outbox: &ShortPayloadOutbox) {
    outbox.sql.execute("alter system set max_slot_wal_keep_size = 0");
    wait_for(seconds(60), "the slot to be invalidated", || {
        outbox.sql.execute("select pg_reload_conf(), pg_logical_emit_message(false, 'tests', ''), pg_switch_wal()");
        outbox.sql.execute("checkpoint");
        outbox.sql.is_true("select wal_status = 'lost' from pg_replication_slots")
    });
    outbox.sql.execute("alter system reset max_slot_wal_keep_size");
    outbox.sql.execute("select pg_reload_conf()");
}

#[test]
fn a_relay_recovers_by_itself_after_walpost_has_emptied_the_last_published_row() {
    // The last row is stored with the newest file, which is that of the last partition.
    for position in [3, 7] {
        let postgres = Postgres::start_major(MAJOR);
        let outbox = installed(&postgres);
        outbox.sql.execute(&format!("select setval('outbox_messages_ring', {position})"));
        close_a_partition(&outbox);
        assert_eq!(emptied(&outbox), format!("r{position}"));
        add(&outbox, 2, "0 s");
        invalidate_slot(&outbox);
        let _relay = outbox.walpost("run").spawn();
        outbox.wait_published("1 2");
    }
}

#[test]
fn a_relay_does_not_recover_by_itself_after_another_program_has_truncated_one_partition() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    close_a_partition(&outbox);
    add(&outbox, 2, "0 s");
    outbox.sql.execute("truncate outbox_messages_r1");
    // A later truncation by walpost must not hide the first one.
    assert_eq!(emptied(&outbox), "r0");
    invalidate_slot(&outbox);
    let refusal = outbox.refuses("run --until-caught-up", 100);
    assert!(refusal.contains("another program has truncated or rewritten"), "{refusal}");
}

#[test]
fn a_promoted_standby_keeps_the_unpublished_rows_although_its_position_has_jumped_slow() {
    let mut old = Postgres::start_major(MAJOR);
    let new = old.copy(true, &[]);
    let mut outbox = installed(&old);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", old.port, new.port);
    outbox.set("DATABASE_URL", &format!("postgres://relay@{hosts}/{}?target_session_attrs=read-write", outbox.name));
    close_a_partition(&outbox);
    assert_eq!(emptied(&outbox), "r0");
    // The WAL has the first of these values plus 32, so the standby stays at its position.
    for number in 2..=3 {
        outbox.sql.execute("select nextval('outbox_messages_ring')");
        add(&outbox, number, "7 days");
    }
    let end = outbox.sql.value("select pg_logical_emit_message(true, 'tests', '')");
    let standby = new.sql("postgres");
    wait_for(seconds(30), "the standby", || standby.is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'")));
    old.kill9();
    assert!(standby.is_true("select pg_promote(true, 300)"));
    outbox.sql = new.sql(&outbox.name);

    assert_eq!(outbox.sql.number(POSITION), 2);
    add(&outbox, 4, "7 days");
    assert_eq!([emptied(&outbox), emptied(&outbox)], ["", ""]);
    assert_eq!(rows(&outbox), "2 3 4");
    publish_without_pruning(&outbox);
    outbox.wait_first_arrivals("1 2 3 4");
    assert_eq!(emptied(&outbox), "r2 r3");
}

#[test]
fn a_restored_dump_accepts_inserts_at_once_and_is_emptied_after_its_recovery_slow() {
    // Any `pg_dump` can read the oldest version.
    let postgres = Postgres::start_major(MAJORS[0]);
    let mut outbox = installed(&postgres);
    close_a_partition(&outbox);
    add(&outbox, 2, "7 days");
    let dump = new_dir("dump").join("dump.sql");
    let Ok(dumped) = Command::new("pg_dump").arg("-f").arg(&dump).arg(postgres.url(&outbox.name)).status() else {
        return skip("pg_dump is not installed");
    };
    assert!(dumped.success());
    outbox.lose_slots();
    outbox.sql = postgres.create_database("restored");
    let mut restore = Command::new("psql");
    restore.args(["-X", "-v", "ON_ERROR_STOP=1", &postgres.url("restored"), "-f"]).arg(&dump);
    let restored = restore.output().expect("psql");
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    outbox.set("DATABASE_URL", &postgres.url_as("relay", "restored"));

    add(&outbox, 3, "7 days");
    assert_eq!(outbox.sql.number("select count(*) from outbox_messages_r1"), 2);
    assert_ne!(outbox.walpost("prune --yes").output(seconds(60)).code, 0);
    assert_eq!((&*rows(&outbox), outbox.sql.number(POSITION)), ("1 2 3", 2));
    outbox.run("recover --all-rows --yes");
    add(&outbox, 4, "0 s");
    publish_without_pruning(&outbox);
    outbox.wait_first_arrivals("1 2 3 4");
    assert_eq!(emptied(&outbox), "r0 r1");
    assert_eq!(rows(&outbox), "4");
}

#[test]
fn a_partition_waits_for_every_shard_and_is_emptied_beside_marks_and_scheduled_events_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let ring = std::fs::read_to_string(repository().join("sql/001_outbox_table_ring.sql")).expect("the table");
    let mut outbox = ShortPayloadOutbox::with(
        &postgres,
        &format!("{ring} alter table outbox_messages add published_at timestamptz"),
    );
    outbox.set("AFTER_PUBLISH", "mark").set("PRUNE_OLDER_THAN", "6d").run("setup --shards 2 --install scheduled");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at)
         select 'order', n, 'Placed', '1', now() - interval '7 days' from generate_series(1, 8) n;
         insert into outbox_messages_scheduled (aggregate_type, aggregate_id, event_type, payload, available_at)
         values ('order', 'k', 'Expired', '2', 'infinity')",
    );
    assert_eq!(emptied(&outbox), "");
    let unmarked = || outbox.sql.number("select count(*) from outbox_messages where published_at is null");
    let _first = outbox.walpost("run --shard 0").env("WALPOST_PRUNE_OLDER_THAN", "100d").spawn();
    wait_for(seconds(60), "the marks of one shard", || unmarked() < 8);
    assert_eq!(emptied(&outbox), "");

    let _second = outbox.walpost("run --shard 1").env("WALPOST_PRUNE_OLDER_THAN", "100d").spawn();
    outbox.sql.execute("update outbox_messages_scheduled set available_at = now()");
    wait_for(seconds(60), "all marks", || rows(&outbox).ends_with('2') && unmarked() == 0);
    outbox.wait_horizon();
    assert_eq!(emptied(&outbox), "r0");
    assert_eq!((&*rows(&outbox), outbox.records().len()), ("2", 9));
}

//! An idle outbox on a busy server retains no WAL: keepalives advance the slot, without a heartbeat table.

use std::collections::BTreeSet;

use kit::*;

const SIXTEEN_MB: i64 = 16 << 20;

#[test]
fn an_idle_slot_advances_while_other_tables_and_databases_are_written_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    let other = postgres.create_database("neighbour");
    for (sql, where_to) in [(fixture.sql(), "the same database"), (other, "another database")] {
        sql.execute("create table busy (id bigint generated always as identity, filler text)");
        let before = sql.value("select pg_current_wal_insert_lsn()");
        sql.execute("insert into busy (filler) select repeat('x', 1000) from generate_series(1, 100000)");
        let written = sql.number(&format!("select pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '{before}')::bigint"));
        assert!(written > 100_000_000, "only {written} bytes of WAL were written to {where_to}");
        fixture.wait_slot_follows(seconds(15));
        // `restart_lsn` advances only after the server has logged its running transactions and received further
        // feedback. The WAL written for that is much smaller than the WAL released, however fast the machine is.
        let retained = format!(
            "select pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint from pg_replication_slots where slot_name = '{}'",
            fixture.name
        );
        wait_for(seconds(40), "the WAL to be released", || {
            sql.execute("insert into busy (filler) select repeat('x', 1000) from generate_series(1, 400)");
            sql.value("select pg_log_standby_snapshot()");
            sql.number(&retained) < 3 * SIXTEEN_MB
        });
    }
    assert_eq!(relay.state(), "streaming");
    let tables = fixture.sql().rows("select relname from pg_class c join pg_namespace n on n.oid = relnamespace where nspname = 'walpost' and relkind = 'r'");
    assert!(tables.iter().flatten().flatten().all(|name| !name.contains("heartbeat")), "{tables:?}");

    // The relay still publishes rows.
    let workload = fixture.workload().rows(10).writers(1);
    let expected = workload.run();
    relay.wait_published(10, seconds(10));
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// Writing the checkpoint generates WAL too, which must not keep an idle server busy.
#[test]
fn an_idle_relay_writes_almost_no_wal_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    let sql = fixture.sql();
    fixture.wait_slot_follows(seconds(15));
    let before = sql.value("select pg_current_wal_insert_lsn()");
    let mut checkpoints = BTreeSet::new();
    hold(seconds(20), "the relay streams", || {
        checkpoints.insert(sql.value("select confirmed_lsn from walpost.checkpoint"));
        relay.state() == "streaming"
    });
    // Besides the first position, a slow run can see the checkpoint that an idle relay writes once a minute.
    assert!(checkpoints.len() <= 2, "the checkpoint moved through {checkpoints:?} in 20 idle seconds");
    let written = sql.number(&format!("select pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '{before}')::bigint"));
    assert!(written < 100_000, "{written} bytes of WAL in 20 idle seconds");
}

//! Measures what the removal of published rows costs the database. Each measurement begins after a vacuum and a
//! checkpoint, as it would for rows that are days old, and ends with another checkpoint.

use std::process::Command;
use std::time::Instant;

use super::{Database, Outcome, RING, create_topic, start_kafka};
use crate::markdown::{self, integer, number};
use crate::meter::server_cpu_s;
use crate::relay::{Binaries, poller};
use kit::{Kafka, Process, Walpost, pace, seconds, wait_for};

/// This is the size of walpost's own batches.
const DELETED_AT_ONCE: u64 = 5_000;
const VACUUM: &str = "vacuum outbox_messages";

struct Cost {
    cpu_s: f64,
    wal_bytes: f64,
}

pub(super) fn measure(binaries: &Binaries, rows: u64) -> Outcome {
    poller();
    let kafka = start_kafka();
    let [marking, deleting] = by_poller(binaries, &kafka, rows);
    let costs = [
        ("Ring: count and `TRUNCATE`", by_ring(binaries, &kafka, rows)),
        ("Plain table: `DELETE` and vacuum", by_deletion(binaries, &kafka, rows)),
        ("Polling relay: reading and marking", marking),
        ("Polling relay: `DELETE` and vacuum", deleting),
    ];
    let millions = rows as f64 / 1e6;
    let row = |(title, cost): (&str, Cost)| {
        vec![title.to_owned(), number(cost.cpu_s / millions), number(cost.wal_bytes / 1e6 / millions)]
    };
    Outcome {
        table: markdown::table(
            1,
            &["Cleanup of a million rows", "CPU time of Postgres, s", "WAL, MB"],
            &costs.map(row),
        ),
        load: format!(
            "Each table had {} rows. The first two lines include the start of the relay, and the decoding of that WAL.",
            integer(rows)
        ),
        misses_goal: false,
    }
}

fn by_ring(binaries: &Binaries, kafka: &Kafka, rows: u64) -> Cost {
    let database = Database::start(binaries, RING, false);
    publish(&database, kafka, "ring", rows);
    database.sql.execute("select setval('outbox_messages_ring', 1)");
    prune(&database, kafka, |relay| relay.wait_log("emptied partitions", seconds(120)))
}

fn by_deletion(binaries: &Binaries, kafka: &Kafka, rows: u64) -> Cost {
    let database = Database::start(binaries, "", false);
    publish(&database, kafka, "plain", rows);
    prune(&database, kafka, |relay| {
        wait_for(seconds(120), "the deletions", || relay.metric("walpost_rows_deleted_total", "") == Some(rows as f64));
        database.sql.execute(VACUUM);
    })
}

fn by_poller(binaries: &Binaries, kafka: &Kafka, rows: u64) -> [Cost; 2] {
    let database = Database::start(binaries, "", false);
    let sql = &database.sql;
    sql.execute(
        "drop publication walpost; alter table outbox_messages add published_at timestamptz;
         create index on outbox_messages (id) where published_at is null",
    );
    fill(&database, kafka, "polled", rows);
    let marking = cost_of(&database, || {
        let mut command = Command::new(poller());
        command.env("DATABASE_URL", &database.url).env("TABLE", "outbox_messages");
        let process = Process::spawn("poller", command.env("KAFKA_BOOTSTRAP_SERVERS", kafka.bootstrap()));
        while sql.is_true(&format!("select published_at is null from outbox_messages where id = {rows}")) {
            assert_eq!(process.exit_code(), None, "the polling relay has exited");
            pace(Instant::now() + seconds(1) / 4);
        }
    });
    let deleting = cost_of(&database, || {
        for after in (0..rows).step_by(DELETED_AT_ONCE as usize) {
            sql.execute(&format!(
                "delete from outbox_messages where id > {after} and id <= {after} + {DELETED_AT_ONCE}
                 and published_at is not null and created_at < now() - interval '1 h'"
            ));
        }
        sql.execute(VACUUM);
    });
    [marking, deleting]
}

/// The rows have passed the age of one hour, but not twice that age, at which a ring deletes them.
fn fill(database: &Database<'_>, kafka: &Kafka, aggregate_type: &str, rows: u64) {
    eprintln!("bench: filling the {aggregate_type} table");
    create_topic(kafka, aggregate_type);
    for first in (1..=rows).step_by(1_000) {
        database.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at)
             select '{aggregate_type}', n % 997, 'Placed', to_jsonb(n), now() - interval '61 min'
             from generate_series({first}, least({first} + 999, {rows})) n"
        ));
    }
}

/// Publishes new rows, and advances the slot so far that the next relay does not make Postgres decode them again.
fn publish(database: &Database<'_>, kafka: &Kafka, aggregate_type: &str, rows: u64) {
    let relay = database.walpost("run --setup").kafka(kafka).spawn();
    relay.wait_state("streaming", seconds(60));
    fill(database, kafka, aggregate_type, rows);
    relay.wait_published(rows, seconds(120));
    database.sql.execute("vacuum analyze outbox_messages");
    database.sql.wait_horizon();
    let end = database.sql.value("select pg_current_wal_insert_lsn()");
    wait_for(seconds(120), "the slot to release the WAL", || {
        database.sql.execute("select pg_log_standby_snapshot()");
        database.sql.grow_wal();
        database.sql.is_true(&format!("select restart_lsn >= '{end}' from pg_replication_slots"))
    });
    relay.stop();
}

/// Measures a relay that prunes. `finish` waits until it has done so.
fn prune(database: &Database<'_>, kafka: &Kafka, finish: impl FnOnce(&Walpost)) -> Cost {
    cost_of(database, || {
        let relay = database.walpost("run").kafka(kafka).env("WALPOST_PRUNE_OLDER_THAN", "1h").spawn();
        finish(&relay);
        let end = database.sql.value("select pg_logical_emit_message(true, 'bench', '')");
        wait_for(seconds(120), "the WAL to be decoded", || {
            database.sql.is_true(&format!("select sent_lsn >= '{end}' from pg_stat_replication"))
        });
        relay.stop();
        assert!(database.sql.is_true("select not exists (table outbox_messages)"), "pruning has left rows");
    })
}

fn cost_of(database: &Database<'_>, work: impl FnOnce()) -> Cost {
    let read = || {
        database.sql.execute("checkpoint");
        let wal_bytes = database.sql.number("select pg_current_wal_insert_lsn() - '0/0'") as f64;
        Cost { cpu_s: server_cpu_s(database.postgres.pid()), wal_bytes }
    };
    database.sql.execute("vacuum analyze outbox_messages");
    let before = read();
    work();
    let after = read();
    Cost { cpu_s: after.cpu_s - before.cpu_s, wal_bytes: after.wal_bytes - before.wal_bytes }
}

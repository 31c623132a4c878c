//! Changes after which a publication omits rows without an error, on each version of Postgres and while the relay is
//! idle, busy, behind or stopped. The relay never confirms past an omitted row, and its state reports the change.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kit::*;

/// What the relay is doing when the schema changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayActivity {
    /// The relay has read everything.
    Idle,
    /// The relay is streaming while other sessions keep committing rows.
    Busy,
    /// The walsender has not yet decoded the commits before and after the change.
    Behind,
    /// No relay is running.
    Stopped,
}

const PHASES: [RelayActivity; 4] =
    [RelayActivity::Idle, RelayActivity::Busy, RelayActivity::Behind, RelayActivity::Stopped];

/// A test case: SQL that changes the publication or the outbox table, SQL that reverts it, and whether rows are
/// omitted.
struct SchemaChange {
    what: &'static str,
    /// The first major version of Postgres that supports the change.
    since: u32,
    apply: &'static str,
    /// The statement that reverts the change after some rows.
    revert: &'static str,
    /// Whether the change makes the publication omit rows.
    leaves_out: bool,
    /// Whether a transaction that has inserted a row is open during the change.
    open_writer: bool,
    /// Whether the case with an idle relay continues with a restart and `setup --accept-gap`.
    is_accepted: bool,
}

const CHANGE: SchemaChange = SchemaChange {
    what: "",
    since: 14,
    apply: "",
    revert: "",
    leaves_out: true,
    open_writer: false,
    is_accepted: false,
};

const MADE: &str = "create publication walpost for table outbox_messages with (publish = 'insert')";

fn changes() -> Vec<SchemaChange> {
    vec![
        SchemaChange { what: "the publication is dropped", apply: "drop publication walpost", ..CHANGE },
        SchemaChange {
            what: "it is dropped and made again",
            apply: "drop publication walpost",
            revert: MADE,
            is_accepted: true,
            ..CHANGE
        },
        SchemaChange {
            what: "it publishes no inserts",
            apply: "alter publication walpost set (publish = 'update')",
            revert: "alter publication walpost set (publish = 'insert')",
            is_accepted: true,
            ..CHANGE
        },
        SchemaChange {
            what: "the table is taken out for good",
            apply: "alter publication walpost drop table outbox_messages",
            is_accepted: true,
            ..CHANGE
        },
        SchemaChange {
            what: "the table is taken out",
            apply: "alter publication walpost drop table outbox_messages",
            revert: "alter publication walpost add table outbox_messages",
            ..CHANGE
        },
        SchemaChange {
            what: "another table has the name",
            apply: "begin; alter table outbox_messages rename to old_outbox; \
                   create table outbox_messages (like old_outbox including defaults including identity); commit",
            is_accepted: true,
            ..CHANGE
        },
        // Postgres refuses this change while the publication names the table.
        SchemaChange {
            what: "the table is unlogged for a while",
            apply: "alter publication walpost drop table outbox_messages; alter table outbox_messages set unlogged",
            revert: "alter table outbox_messages set logged; alter publication walpost add table outbox_messages",
            ..CHANGE
        },
        SchemaChange {
            what: "a row filter is added",
            since: 15,
            apply: "alter publication walpost set table outbox_messages where (id < 0)",
            revert: "alter publication walpost set table outbox_messages",
            ..CHANGE
        },
        SchemaChange {
            what: "a column list lacks columns",
            since: 15,
            apply: "alter publication walpost set table outbox_messages (id, message_id, payload)",
            revert: "alter publication walpost set table outbox_messages",
            ..CHANGE
        },
        SchemaChange {
            what: "the table is added beside an open writer",
            apply: "alter publication walpost drop table outbox_messages; \
                   alter publication walpost add table outbox_messages",
            open_writer: true,
            ..CHANGE
        },
        SchemaChange {
            what: "a partition is detached and dropped",
            apply: "alter table outbox_messages detach partition outbox_k; drop table outbox_k; \
                   create table outbox_k partition of outbox_messages for values in ('k')",
            leaves_out: false,
            ..CHANGE
        },
        SchemaChange { what: "a partition is unlogged", apply: "alter table outbox_k set unlogged", ..CHANGE },
    ]
}

impl SchemaChange {
    fn of_partitions(&self) -> bool {
        self.what.contains("partition")
    }
}

/// The number of a committed row, and a WAL position after its commit.
struct RowNumberAndLsn {
    number: u64,
    behind: String,
}

fn commit(outbox: &NumberedOutbox, sql: &Sql, number: u64) -> Option<RowNumberAndLsn> {
    sql.try_execute(&outbox.row("k", [number])).ok()?;
    Some(RowNumberAndLsn { number, behind: sql.value("select pg_current_wal_insert_lsn()") })
}

fn set_up<'a>(postgres: &Postgres, change: &SchemaChange) -> NumberedOutbox<'a> {
    let outbox = NumberedOutbox::without_setup(postgres, Kafka::shared());
    if change.of_partitions() {
        outbox.sql.execute(
            "alter table outbox_messages rename to old;
             create table outbox_messages (like old including defaults including identity) partition by list (aggregate_id);
             drop table old;
             create table outbox_k partition of outbox_messages for values in ('k');
             create table outbox_rest partition of outbox_messages default",
        );
    }
    outbox.fixture.walpost("setup").succeeds(seconds(60));
    outbox.sql.execute("create table busy (filler text)");
    outbox
}

/// A guard that sets the writer thread's stop flag when it is dropped, so that the thread also ends if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Tests one change in one phase, and panics if a row is lost silently.
fn run_case(postgres: &Postgres, change: &SchemaChange, phase: RelayActivity) {
    let outbox = set_up(postgres, change);
    let start = || outbox.fixture.walpost("run").spawn();
    let mut relay = start();
    let mut rows = Vec::from_iter(commit(&outbox, &outbox.sql, 1));
    outbox.wait_contains([1]);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let stopping = StopOnDrop(&stop);
        let busy = (phase == RelayActivity::Busy).then(|| {
            scope.spawn(|| {
                let (sql, mut rows) = (outbox.fixture.sql(), Vec::new());
                for number in 1000.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    rows.extend(commit(&outbox, &sql, number));
                    pace(std::time::Instant::now() + std::time::Duration::from_millis(20));
                }
                rows
            })
        });
        match phase {
            RelayActivity::Stopped => relay.stop(),
            RelayActivity::Behind => postgres.signal_walsender(&outbox.fixture.name, libc::SIGSTOP),
            RelayActivity::Idle | RelayActivity::Busy => {}
        }
        rows.extend(commit(&outbox, &outbox.sql, 2));
        let writer = change.open_writer.then(|| {
            let sql = outbox.fixture.sql();
            sql.execute(&format!("begin; {}", outbox.row("k", [3])));
            sql
        });
        outbox.sql.execute(change.apply);
        if let Some(writer) = &writer {
            writer.execute("commit");
            rows.push(RowNumberAndLsn { number: 3, behind: outbox.end_of_wal() });
        }
        rows.extend((4..=5).filter_map(|number| commit(&outbox, &outbox.sql, number)));
        outbox.sql.execute(change.revert);
        rows.extend(commit(&outbox, &outbox.sql, 6));
        // This additional WAL makes an idle slot advance.
        outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 2000)");
        match phase {
            RelayActivity::Stopped => relay = start(),
            RelayActivity::Behind => postgres.signal_walsender(&outbox.fixture.name, libc::SIGCONT),
            RelayActivity::Idle | RelayActivity::Busy => {}
        }
        let mut decided = || {
            let state = relay.state();
            state == "publication_changed"
                || state == "streaming" && !change.leaves_out && {
                    let arrived = outbox.arrived();
                    rows.iter().all(|row| arrived.contains(&row.number))
                }
        };
        wait_for(seconds(60), &format!("the state that says that {}, or all rows", change.what), &mut decided);
        drop(stopping);
        rows.extend(busy.map(|busy| busy.join().expect("a writer")).into_iter().flatten());
    });
    if !change.leaves_out {
        outbox.wait_contains(rows.iter().map(|row| row.number));
    }
    let arrived: HashSet<u64> = outbox.arrived().into_iter().collect();
    for row in rows.iter().filter(|row| !arrived.contains(&row.number)) {
        assert!(change.leaves_out, "row {} is missing", row.number);
        assert!(
            !outbox.is_confirmed(&row.behind),
            "row {} is missing, and {} is confirmed",
            row.number,
            outbox.confirmed()
        );
    }
    if change.is_accepted && phase == RelayActivity::Idle {
        restart_and_accept(&outbox, &relay);
    } else {
        if change.leaves_out {
            stays_changed(&outbox, &relay);
        }
        relay.kill9();
    }
    let slot = &outbox.fixture.name;
    wait_for(seconds(30), "the slot to be free", || postgres.walsender(slot).is_none());
    outbox.sql.value(&format!("select pg_drop_replication_slot('{slot}')"));
}

/// Asserts that the probe and a restarted relay report the change, and that `setup` says what accepting it costs.
fn restart_and_accept(outbox: &NumberedOutbox, relay: &Walpost) {
    let (is_ready, said) = relay.readyz();
    assert!(!is_ready && said.contains("publication"), "{said}");
    relay.stop();
    let relay = outbox.fixture.walpost("run").spawn();
    relay.wait_state("publication_changed", seconds(60));
    relay.stop();
    let told = outbox.fixture.walpost("setup --accept-gap").output(seconds(30));
    // If the publication now includes another table, `setup` reports that first.
    let may_go_on = told.code == 0 && (told.stdout.contains("may be missing") || told.stdout.contains("at most"));
    assert!(may_go_on || told.code == 78 && told.stderr.contains("old_outbox"), "{told:?}");
}

/// Asserts that the state persists even after the change is reverted, because the rows in between are missing from the
/// stream.
fn stays_changed(outbox: &NumberedOutbox, relay: &Walpost) {
    for undo in [
        "alter table outbox_k set logged",
        "begin; drop table outbox_messages; alter table old_outbox rename to outbox_messages; commit",
    ] {
        let _ = outbox.fixture.sql().try_execute(undo);
    }
    let again = outbox.fixture.walpost("run --until-caught-up").output(seconds(60));
    assert_eq!((again.code, relay.state().as_str()), (100, "publication_changed"), "{}", again.stderr);
}

/// Runs the selected cases, several at a time. Each has its own database on the server of its version.
fn run_cases(cases: impl Fn(usize, usize, usize) -> bool) {
    let servers: Vec<Postgres> =
        MAJORS.iter().map(|&major| Postgres::builder(major).conf("max_replication_slots = 60").start()).collect();
    let changes = changes();
    let mut todo = Vec::new();
    for (c, change) in changes.iter().enumerate() {
        for (p, phase) in PHASES.into_iter().enumerate() {
            for (m, server) in servers.iter().enumerate() {
                if server.major >= change.since && cases(c, p, m) {
                    todo.push((server, change, phase));
                }
            }
        }
    }
    let (count, todo, failed) = (todo.len(), Mutex::new(todo), Mutex::new(Vec::new()));
    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                loop {
                    let next = todo.lock().expect("a list").pop();
                    let Some((server, change, phase)) = next else { break };
                    if catch_unwind(AssertUnwindSafe(|| run_case(server, change, phase))).is_err() {
                        let what = format!("{}: {} while {phase:?}", server.major, change.what);
                        failed.lock().expect("a list").push(what);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("a list");
    println!("{count} cases");
    assert!(failed.is_empty(), "{} of {count}:\n{}", failed.len(), failed.join("\n"));
}

/// Each change is tested in each phase, on one of the versions.
#[test]
fn no_change_omits_rows_silently_slow() {
    run_cases(|change, phase, major| (change + phase + major).is_multiple_of(MAJORS.len()));
}

#[test]
#[ignore = "slow: runs about 200 cases"]
fn no_change_omits_rows_silently_on_any_version() {
    run_cases(|_, _, _| true);
}

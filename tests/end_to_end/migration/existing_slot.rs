//! walpost takes over a slot that it did not create. If that slot cannot send some rows, walpost says so before it
//! streams, and an operator decides.

use kit::*;

/// Each case lists the steps that precede `walpost setup`. `SLOT` creates the slot, and `ROW` inserts the next number.
const ORDERS: &[(&str, &[&str])] = &[
    ("the publication is younger", &["SLOT", "ROW", "create publication walpost for table outbox_messages"]),
    ("its entry is younger", &["create publication walpost", "SLOT", "ROW"]),
    ("setup makes the publication", &["SLOT", "ROW"]),
    ("it is of a schema", &["SLOT", "ROW", "create publication walpost for tables in schema public"]),
    (
        "it was made anew",
        &[
            "create publication walpost for table outbox_messages",
            "SLOT",
            "drop publication walpost",
            "ROW",
            "create publication walpost",
            "alter publication walpost add table outbox_messages",
        ],
    ),
];

fn prepare(outbox: &NumberedOutbox<'_>, steps: &[&str]) {
    for step in steps {
        match *step {
            "SLOT" => {
                outbox.sql.value(&format!(
                    "select pg_create_logical_replication_slot('{}', 'pgoutput')",
                    outbox.fixture.name
                ));
            }
            "ROW" => outbox.insert([1]),
            statement => outbox.sql.execute(statement),
        }
    }
}

/// Up to Postgres 17, the server reports an error, and from 18 on it skips the rows silently. In both cases, walpost
/// reports the problem first.
#[test]
fn a_slot_older_than_its_publication_waits_for_an_operator_slow() {
    let kafka = Kafka::shared();
    for major in [17, 18] {
        let postgres = Postgres::start_major(major);
        for (index, (what, steps)) in ORDERS.iter().enumerate() {
            let outbox = NumberedOutbox::without_setup(&postgres, kafka);
            prepare(&outbox, steps);
            for _ in 0..2 {
                let setup = outbox.fixture.walpost("setup").output(seconds(30));
                assert_eq!(setup.code, 100, "{major}, {what}: {}{}", setup.stdout, setup.stderr);
                assert!(setup.stderr.contains("is older than"), "{major}, {what}: {}", setup.stderr);
            }
            let doctor = outbox.fixture.walpost("doctor").output(seconds(60));
            assert!(doctor.code == 1 && doctor.stdout.contains("is older than"), "{major}, {what}: {}", doctor.stdout);
            let run = outbox.fixture.walpost("run --until-caught-up").output(seconds(60));
            assert_eq!((run.code, outbox.arrived()), (100, vec![]), "{major}, {what}: {}", run.stderr);
            let expected: &[u64] = if (index + major as usize).is_multiple_of(2) {
                outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
                &[1, 2]
            } else {
                let accepted = outbox.fixture.walpost("setup --accept-gap").succeeds(seconds(60));
                assert!(accepted.stdout.contains("at most 1 of the rows"), "{major}, {what}: {}", accepted.stdout);
                &[2]
            };
            outbox.insert([2]);
            outbox.fixture.catch_up(seconds(60));
            assert_eq!(outbox.arrived(), expected, "{major}, {what}");
            outbox.fixture.walpost("teardown --yes").succeeds(seconds(30));
        }
    }
}

/// Another slot holds back the catalog horizon, so only the stream shows whether the slot or the publication is older.
#[test]
fn a_slot_that_is_younger_than_its_publication_is_taken_over_as_it_is() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    postgres.sql("postgres").value("select pg_create_logical_replication_slot('another', 'test_decoding')");
    for (publication, is_older) in [("create publication walpost for table outbox_messages", true), ("select 1", false)]
    {
        let outbox = NumberedOutbox::without_setup(&postgres, kafka);
        prepare(&outbox, &[publication, "SLOT", "ROW"]);
        if is_older {
            let setup = outbox.fixture.walpost("setup").succeeds(seconds(30));
            assert!(setup.stdout.contains("adopted unchanged"), "{}", setup.stdout);
            outbox.fixture.catch_up(seconds(60));
            assert_eq!(outbox.arrived(), [1]);
            continue;
        }
        outbox.sql.execute("create publication walpost for table outbox_messages");
        assert_eq!(outbox.fixture.walpost("setup").output(seconds(30)).code, 100);
    }
}

/// Advancing the slot would wait for the standby, which is down.
#[test]
fn a_gap_is_accepted_while_a_standby_is_down() {
    let postgres = Postgres::builder(17).conf("synchronized_standby_slots = 'standby_1'").start();
    postgres.sql("postgres").value("select pg_create_physical_replication_slot('standby_1', true)");
    let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
    outbox.sql.execute("drop publication walpost");
    outbox.insert([1]);
    assert_eq!(outbox.fixture.walpost("setup").output(seconds(30)).code, 100);
    outbox.fixture.walpost("setup --accept-gap").succeeds(seconds(30));
}

/// If a migration script omits `backfill`, walpost reports the unpublished rows, and a later backfill publishes only
/// those rows.
#[test]
fn rows_that_a_polling_relay_has_left_are_named_and_published_also_after_a_first_run_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    let workload = fixture.workload().transactions_per_second(30);
    let load = workload.start();
    wait_for(seconds(40), "rows that no relay has published", || load.committed() > 200);
    let make_old = "update outbox_messages set created_at = created_at - interval '2 days' where id = (select min(id) from outbox_messages)";
    fixture.sql().execute(make_old);
    let command = "walpost backfill --where-unpublished";
    let setup = fixture.walpost("setup").succeeds(seconds(30));
    assert!(setup.stdout.contains("unmarked rows of") && setup.stdout.contains(command), "{}", setup.stdout);
    let expected = load.stop();
    let doctor = || fixture.walpost("doctor").output(seconds(60)).stdout;
    let first = fixture.walpost("run --until-caught-up").output(seconds(60));
    assert!(first.code == 78 && first.stderr.contains(command) && doctor().contains(command), "{first:?}");
    fixture.walpost("setup --accept-gap").succeeds(seconds(30));
    fixture.catch_up(seconds(60));

    fixture.walpost("backfill --where-unpublished --yes").succeeds(seconds(60));
    assert_eq!(fixture.walpost("backfill --where-unpublished --yes").output(seconds(60)).code, 78);
    // These rows arrive after newer messages of their keys.
    let report = kafka.verify(&workload, &expected);
    assert!(report.lost.is_empty() && report.repeated.is_empty(), "{report}");
    assert!(report.from_table > 200 && !doctor().contains(command), "{report}");
    fixture.catch_up(seconds(40));
}

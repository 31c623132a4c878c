//! A database that an earlier release has set up works with this one, and with the earlier one again afterwards.

mod state_of_0_4;
mod stored_state;

use std::path::PathBuf;

use kit::*;

use crate::cleanup::ring;
use crate::parking::deferral;
use crate::scheduled;

const UNMARKED: &str = "published_at is null";

/// Returns the binaries of the release with this commit and of all later ones.
fn releases_since(commit: &str) -> Vec<PathBuf> {
    let all = std::env::var("WALPOST_TEST_RELEASES").expect("WALPOST_TEST_RELEASES, which `make upgrade` sets");
    let releases: Vec<_> = all.lines().skip_while(|path| !path.ends_with(commit)).map(PathBuf::from).collect();
    assert!(!releases.is_empty(), "WALPOST_TEST_RELEASES lacks {commit}");
    releases
}

fn release(commit: &str) -> PathBuf {
    releases_since(commit).remove(0)
}

fn uuid_outbox(postgres: &Postgres) -> ShortPayloadOutbox {
    let id = "id uuid primary key default gen_random_uuid()";
    ShortPayloadOutbox::with(
        postgres,
        &format!("create table outbox_messages ({id}, {EVENT_COLUMNS}, published_at timestamptz)"),
    )
}

#[test]
fn the_documented_settings_restore_the_cloudevents_type_of_the_first_release() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox =
        ShortPayloadOutbox::new(&postgres, "aggregate_type text default 'order', type text default 'Placed'");
    outbox.set("HEADERS_PROFILE", "cloudevents").run("setup");
    outbox.add("a");
    outbox.catch_up();
    for (name, value) in [("WALPOST_COLUMNS_EVENT_TYPE", "aggregate_type"), ("WALPOST_PRESET", "walpost")] {
        outbox.walpost("replay --all --yes").env(name, value).succeeds(seconds(60));
    }
    let types: Vec<String> = outbox.records().iter().filter_map(|record| record.header("ce_type")).collect();
    assert_eq!(types, ["Placed", "order", "order"]);
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn each_release_runs_beside_this_one_and_takes_over_again() {
    for release in releases_since("715cab0") {
        println!("{}", release.display());
        run_side_by_side(release);
    }
}

fn run_side_by_side(previous: PathBuf) {
    let previous = Some(previous);
    let postgres = Postgres::start_major(MAJOR);
    for (has_uuid, setup) in
        [(false, "setup"), (true, "setup"), (false, "setup --shards 2"), (true, "setup --shards 2")]
    {
        let mut outbox = if has_uuid {
            uuid_outbox(&postgres)
        } else {
            ShortPayloadOutbox::new(&postgres, "published_at timestamptz")
        };
        outbox.use_program(previous.clone());
        outbox.add("earlier");
        outbox.run(setup);
        let relay = outbox.walpost("run").env("WALPOST_AFTER_PUBLISH", "mark").spawn();
        outbox.add("marked");
        outbox.wait_in_table(UNMARKED, "earlier");
        relay.stop();
        outbox.add("unmarked");
        outbox.add_too_large();
        // The column list hides this column from the previous release, and the stored mapping must hide it from this
        // one.
        outbox.sql.execute("alter table outbox_messages add type text default 'Placed'");
        let old = outbox.walpost("run").spawn();
        outbox.wait_horizon();

        // The new release stands by, and takes over with a backlog and a parked message.
        outbox.use_program(None);
        let new = outbox.set("AFTER_PUBLISH", "mark").walpost("run").spawn();
        new.wait_state("standby", seconds(40));
        outbox.add("beside");
        outbox.wait_horizon();
        new.pause();
        old.stop();
        outbox.add("backlog");
        new.resume();
        outbox.wait_in_table(UNMARKED, "earlier large");
        outbox.run("setup");
        Kafka::shared().alter_topic(&outbox.name, &[]);
        wait_for(seconds(60), "the retry to be marked", || {
            outbox.run("parked retry --all");
            outbox.sql.grow_wal();
            outbox.in_table(UNMARKED) == "earlier"
        });
        outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) values (null, 'keyless')");
        outbox.wait_horizon();
        assert!(outbox.records().iter().all(|record| record.header("eventType").is_none()));

        // The previous release takes over again.
        outbox.sql.execute("alter table outbox_messages drop type");
        outbox.use_program(previous.clone());
        let old = outbox.set("ON_NULL_KEY", "allow").walpost("run").spawn();
        old.wait_state("standby", seconds(40));
        new.stop();
        outbox.add("back");
        outbox.wait_in_table(UNMARKED, "earlier keyless");
        outbox.run("parked retry --all");
        outbox.wait_in_table(UNMARKED, "earlier");
        outbox.wait_horizon();
        old.stop();

        outbox.use_program(None);
        outbox.run("prune --older-than 1d --yes");
        assert_eq!(outbox.in_table("true"), "earlier", "{setup}");
        assert_eq!(outbox.published(), "marked unmarked beside backlog large back keyless", "{setup}");
    }
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn either_release_completes_the_recovery_of_the_other() {
    for release in releases_since("9be9139") {
        println!("{}", release.display());
        complete_recoveries(release);
    }
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn an_earlier_release_publishes_the_events_that_wait_for_their_topic() {
    let postgres = Postgres::start_major(MAJOR);
    for release in releases_since("3dc2f11") {
        let (mut outbox, late) = deferral::with_missing_topic(&postgres);
        let relay = outbox.walpost("run").spawn();
        deferral::add_late(&outbox, 1..=800);
        relay.wait_published(800, seconds(60));
        relay.stop();
        deferral::add_late(&outbox, 801..=810);
        Kafka::shared().create_topic(&late, 1, &[]);
        outbox.use_program(Some(release));
        outbox.catch_up();
        let values: Vec<_> = Kafka::shared().read(&[&late]).into_iter().filter_map(|record| record.value).collect();
        assert_eq!(values, (1..=810).map(|number| number.to_string().into_bytes()).collect::<Vec<_>>());
    }
}

/// Neither release may delete a row before the recovery is complete.
fn complete_recoveries(earlier: PathBuf) {
    let postgres = Postgres::start_major(MAJOR);
    for (begins, completes) in [(Some(earlier.clone()), None), (None, Some(earlier))] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.set("AUTO_RECOVER", "always").set("ON_POISON", "stop").use_program(begins);
        outbox.run("setup");
        outbox.catch_up();
        outbox.lose_slots();
        // The row without a payload interrupts the recovery after it has created its slot.
        outbox.sql.execute("insert into outbox_messages default values");
        outbox.add("2");
        outbox.refuses("run --until-caught-up", 100);
        assert_eq!(outbox.sql.value("select state from walpost.checkpoint"), "recovering");
        outbox.sql.execute("update outbox_messages set payload = '1' where payload is null");
        outbox.add("3");

        outbox.use_program(completes);
        outbox.walpost("prune --older-than 1d --yes").output(seconds(60));
        assert_eq!(outbox.in_table("true"), "1 2 3");
        outbox.catch_up();
        outbox.wait_first_arrivals("1 2 3");
    }
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn a_rollback_keeps_the_rows_and_the_order_of_a_table_with_a_gap() {
    use crate::recovery::table_gaps::{add, rows_of_a, tenants_without_a_slot};
    let postgres = Postgres::start_major(MAJOR);
    let (mut outbox, role) = tenants_without_a_slot(&postgres);
    outbox.sql.execute(&format!("revoke select on tenant_a.outbox from {role}"));
    outbox.refuses("run --until-caught-up", 77);
    outbox.sql.execute(&format!("grant select on tenant_a.outbox to {role}"));

    outbox.use_program(Some(release("9be9139")));
    add(&outbox, "a3 z3");
    outbox.run("parked retry --all");
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    outbox.run("prune --older-than 1h --yes");
    assert_eq!((&*outbox.published(), &*rows_of_a(&outbox)), ("a1 z2 z3", "history a1 a2 a3"));

    outbox.use_program(None);
    outbox.catch_up();
    assert_eq!(outbox.published(), "a1 z2 z3 a2 a3");
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn after_a_rollback_scheduled_events_wait_for_the_documented_call() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = scheduled::installed(&postgres);
    scheduled::schedule(&outbox, "1 day", "before called after");
    scheduled::make_due(&outbox, "before");
    outbox.catch_up();

    outbox.use_program(Some(release("3dc2f11")));
    scheduled::make_due(&outbox, "called");
    outbox.add("ordinary");
    outbox.run("run --setup --until-caught-up");
    assert_eq!(outbox.published(), "before ordinary");
    outbox.sql.execute("SELECT walpost.release_scheduled('outbox_messages')");
    outbox.catch_up();
    assert_eq!(outbox.published(), "before ordinary called");

    outbox.use_program(None);
    scheduled::make_due(&outbox, "after");
    outbox.catch_up();
    assert_eq!(outbox.published(), "before ordinary called after");
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn after_a_rollback_a_ring_is_streamed_and_pruned_without_turning() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ring::installed(&postgres);
    ring::close_a_partition(&outbox);
    assert_eq!(ring::emptied(&outbox), "r0");
    ring::add(&outbox, 2, "7 days");

    outbox.use_program(Some(release("4ca5465")));
    ring::publish_without_pruning(&outbox);
    ring::add(&outbox, 3, "7 days");
    assert_eq!(outbox.run("prune --yes --json").json()["deleted"], 1);
    assert_eq!((&*ring::rows(&outbox), outbox.sql.number(ring::POSITION)), ("3", 1));
    assert_eq!(outbox.sql.number("select count(*) from walpost.receipts"), 0);
    ring::publish_without_pruning(&outbox);

    outbox.use_program(None);
    assert_eq!([ring::emptied(&outbox), ring::emptied(&outbox)], ["", "r1"]);
    ring::add(&outbox, 4, "0 s");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 3 4");
}

//! A database that an earlier release has set up works with this one after `walpost setup`, and the last release can run
//! beside this one during a rolling update.

mod state_of_0_4;
mod stored_state;

use std::path::{Path, PathBuf};

use kit::*;

use crate::parking::deferral;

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

fn last_release() -> PathBuf {
    releases_since("715cab0").pop().expect("a release")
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
fn this_release_takes_over_from_each_earlier_one() {
    for release in releases_since("715cab0") {
        println!("{}", release.display());
        take_over(&release);
    }
}

fn take_over(previous: &Path) {
    let is_since = |commit| releases_since(commit).iter().any(|release| release == previous);
    let waits_for_earlier_rows = is_since("1f42372");
    // `doctor` tells users to stop a relay from before 0.5.0, which pauses if its publication gets a second table.
    let runs_beside_setup = is_since("3dc2f11");
    let postgres = Postgres::start_major(MAJOR);
    for (has_uuid, setup) in
        [(false, "setup"), (true, "setup"), (false, "setup --shards 2"), (true, "setup --shards 2")]
    {
        let mut outbox = if has_uuid {
            uuid_outbox(&postgres)
        } else {
            ShortPayloadOutbox::new(&postgres, "published_at timestamptz")
        };
        outbox.use_program(Some(previous.to_owned()));
        outbox.add("earlier");
        outbox.run(setup);
        if waits_for_earlier_rows {
            outbox.run("setup --accept-gap");
        }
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
        new.wait_log("has an earlier format", seconds(40));
        assert!(!new.readyz().0, "a rolling update must halt");
        let report = outbox.walpost("doctor").output(seconds(60));
        assert_eq!(report.stdout.contains("from before 0.5.0"), !runs_beside_setup, "{}", report.stdout);
        let old = if runs_beside_setup {
            Some(old)
        } else {
            old.stop();
            None
        };
        outbox.run("setup");
        new.wait_state(if runs_beside_setup { "standby" } else { "streaming" }, seconds(40));
        outbox.add("beside");
        outbox.wait_horizon();
        new.pause();
        if let Some(old) = old {
            old.stop();
        }
        outbox.add("backlog");
        new.resume();
        outbox.wait_in_table(UNMARKED, "earlier large");
        outbox.run("setup");
        Kafka::shared().alter_topic(&outbox.name, &[]);
        wait_for(seconds(60), "the retry to be marked", || {
            outbox.run("parked retry --all");
            outbox.sql.advance_horizon();
            outbox.in_table(UNMARKED) == "earlier"
        });
        outbox.wait_horizon();
        new.stop();
        assert!(outbox.records().iter().all(|record| record.header("eventType").is_none()));
        outbox.run("prune --older-than 1d --yes");
        assert_eq!(outbox.in_table("true"), "earlier", "{setup}");
        assert_eq!(outbox.published(), "marked unmarked beside backlog large", "{setup}");
    }
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_leader_can_change_in_both_directions_during_a_rolling_update() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    let (role, url) = outbox.role(&postgres);
    outbox.use_program(Some(last_release()));
    outbox.set("AFTER_PUBLISH", "mark").run(&format!("setup --grants {role}"));
    let old = outbox.set("DATABASE_URL", &url).walpost("run");
    let mut leader = old.spawn();
    outbox.add("first");
    outbox.add_too_large();
    outbox.wait_in_table(UNMARKED, "large");

    outbox.use_program(None);
    outbox.walpost("setup").env("WALPOST_DATABASE_URL", postgres.url(&outbox.name)).succeeds(seconds(60));
    // Only the new relay has an age for pruning, which is too high to delete a row.
    let new = outbox.walpost("run").env("WALPOST_PRUNE_OLDER_THAN", "3650d");
    for (successor, payload) in [(&new, "new"), (&old, "old"), (&new, "last")] {
        let standby = successor.spawn();
        standby.wait_state("standby", seconds(40));
        leader.stop();
        leader = standby;
        outbox.add(payload);
        outbox.wait_in_table(UNMARKED, "large");
    }
    Kafka::shared().alter_topic(&outbox.name, &[]);
    wait_for(seconds(60), "the retry to be marked", || {
        outbox.run("parked retry --all");
        outbox.in_table(UNMARKED).is_empty()
    });
    assert_eq!(outbox.published(), "first new old last large");
    assert_eq!(outbox.sql.number("select count(*) from walpost.definitions where outbox like '.pruning %'"), 1);
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_events_that_an_earlier_release_has_deferred_arrive_in_order() {
    let postgres = Postgres::start_major(MAJOR);
    for release in releases_since("4ca5465") {
        let (mut outbox, late) = deferral::with_missing_topic(&postgres);
        outbox.use_program(Some(release));
        let relay = outbox.walpost("run").spawn();
        deferral::add_late(&outbox, 1..=800);
        relay.wait_published(800, seconds(60));
        relay.stop();
        deferral::add_late(&outbox, 801..=810);
        Kafka::shared().create_topic(&late, 1, &[]);
        outbox.use_program(None);
        outbox.catch_up();
        let values: Vec<_> = Kafka::shared().read(&[&late]).into_iter().filter_map(|record| record.value).collect();
        assert_eq!(values, (1..=810).map(|number| number.to_string().into_bytes()).collect::<Vec<_>>());
    }
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn a_daily_table_keeps_its_rows_and_accepts_every_insert_beside_the_last_release_that_maintained_it() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, DAILY_TABLE);
    let (role, url) = outbox.role(&postgres);
    let add = |outbox: &ShortPayloadOutbox, payload: u32, offset: &str| {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
             values ('order', 'k', 'Placed', '{payload}', now() + '{offset}')"
        ));
    };
    let functions = "select count(*) from pg_proc where prosecdef and proname ~ '_days?_'";
    outbox.use_program(Some(release("fc01f62")));
    outbox.set("PRUNE_OLDER_THAN", "7d").run(&format!("setup --grants {role}"));
    assert_eq!(outbox.sql.number(functions), 3);
    let old = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
    add(&outbox, 1, "0");
    outbox.wait_published("1");

    outbox.use_program(None);
    let end = outbox.sql.value("select ((now() at time zone 'UTC')::date + 8) || 'T00:00:00Z'");
    let new = outbox.walpost("run").spawn();
    new.wait_log(&format!("will fail from {end}"), seconds(40));
    assert!(!new.readyz().0, "a rolling update must halt");
    wait_for(seconds(40), "the metric of the alert", || {
        new.metric("walpost_partitions_end_timestamp_seconds", "").is_some_and(f64::is_finite)
    });
    outbox.walpost("setup").env("WALPOST_DATABASE_URL", postgres.url(&outbox.name)).succeeds(seconds(60));
    assert_eq!(outbox.sql.number(functions), 0);
    new.wait_state("standby", seconds(40));
    add(&outbox, 2, "30 days");
    add(&outbox, 3, "-30 days");
    outbox.wait_published("1 2 3");
    old.stop();
    add(&outbox, 4, "-30 days");
    outbox.wait_published("1 2 3 4");
    outbox.wait_horizon();
    new.stop();
    outbox.run("prune --yes");
    assert_eq!(outbox.sql.value("select string_agg(payload::text, ' ' order by id) from outbox_messages"), "1 2");
}

/// No row may be deleted before the recovery is complete.
#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn this_release_completes_the_recovery_of_an_earlier_one() {
    let postgres = Postgres::start_major(MAJOR);
    for release in releases_since("9be9139") {
        println!("{}", release.display());
        let mut outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.set("AUTO_RECOVER", "always").set("ON_POISON", "stop").use_program(Some(release));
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

        outbox.upgrade();
        outbox.walpost("prune --older-than 1d --yes").output(seconds(60));
        assert_eq!(outbox.in_table("true"), "1 2 3");
        outbox.catch_up();
        outbox.wait_first_arrivals("1 2 3");
    }
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn an_outbox_with_a_due_column_needs_setup_and_repeats_no_early_row() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "available_at timestamptz");
    let (role, url) = outbox.role(&postgres);
    outbox.use_program(Some(release("f0b99f2")));
    outbox.run(&format!("setup --grants {role}"));
    outbox.sql.execute("insert into outbox_messages (payload, available_at) values ('early', now() + '1 day')");
    outbox.catch_up();

    outbox.upgrade();
    let setup = outbox.walpost(&format!("setup --grants {role}"));
    let check = outbox.set("DATABASE_URL", &url).walpost("doctor --json").output(seconds(60)).check("table.schedule");
    assert!(check.outcome == "fail" && check.remedy.contains("walpost setup"), "{check:?}");
    assert!(outbox.refuses("run --until-caught-up", 78).contains("walpost.waiting_rows"));
    setup.succeeds(seconds(60));
    outbox.sql.execute("insert into outbox_messages (payload, available_at) values ('due', now() + '1 day')");
    outbox.catch_up();
    assert_eq!(outbox.published(), "early");
    outbox.sql.execute("update outbox_messages set available_at = now()");
    outbox.catch_up();
    assert_eq!(outbox.published(), "early due");
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_entries_of_a_release_that_guessed_the_zone_are_released_on_time() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(
        &postgres,
        "create table outbox_messages (id bigserial primary key, aggregate_id text default 'k', payload text,
         created_at timestamp not null default now(), available_at timestamp not null default now())",
    );
    let add = |outbox: &ShortPayloadOutbox, payload: &str, created: &str| {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (payload, created_at, available_at)
             values ('{payload}', now() + '{created}', now() + '1 day')"
        ));
    };
    let make_due = |outbox: &ShortPayloadOutbox, payloads: &str| {
        outbox.sql.execute(&format!("update outbox_messages set available_at = now() where payload ~ '{payloads}'"));
    };
    outbox.sql.execute("set timezone = 'America/New_York'");
    outbox.use_program(Some(release("fc01f62")));
    outbox.run("setup --install scheduled");
    for (payload, created) in [("old", "0"), ("late", "-3 hours"), ("early", "2 hours"), ("unknown", "0")] {
        add(&outbox, payload, created);
    }
    outbox.catch_up();
    // That release lists the rows of a joining table in this form.
    outbox.sql.execute("update walpost.waiting_rows set utc_offset = null, try_at = '-infinity' where key = '{4}'");

    outbox.use_program(None);
    let check = outbox.walpost("doctor --json").output(seconds(60)).check("table.schedule");
    assert!(check.outcome == "fail" && check.remedy.contains("columns.time_zone"), "{check:?}");
    assert!(outbox.refuses("setup", 78).contains("columns.time_zone"));
    assert_eq!(outbox.sql.number("select max(format)::int8 from walpost.schema_version"), 6);
    outbox.walpost("setup").env("WALPOST_COLUMNS_TIME_ZONE", "America/New_York").succeeds(seconds(60));
    assert!(
        outbox.sql.value("select prosrc from pg_proc where proname = 'release_scheduled'").contains("require_inserts")
    );

    outbox.use_program(Some(release("fc01f62")));
    make_due(&outbox, "old");
    outbox.sql.execute("insert into outbox_messages_scheduled (payload, available_at) values ('second', now())");
    outbox.catch_up();
    assert_eq!(outbox.published(), "second old");

    outbox.set("COLUMNS_TIME_ZONE", "America/New_York").use_program(None);
    // The wrong times of the entries must neither release a row nor hold one back.
    outbox.sql.execute("update walpost.waiting_rows set due_at = now(), try_at = now() where key = '{3}'");
    make_due(&outbox, "late");
    let _relay = outbox.walpost("run").spawn();
    outbox.wait_published("second old late");
    let is_exact = "select count(*) from walpost.waiting_rows join outbox_messages on key = array[id::text]
                    where due_at = available_at::timestamptz and try_at = due_at";
    assert_eq!(outbox.sql.number(is_exact), 2);
    make_due(&outbox, "early|unknown");
    outbox.wait_published("second old late early unknown");
}

//! `walpost find --summary` counts what `walpost find` would list, and says when it cannot.

use serde_json::{Value, json};

use kit::*;

/// Returns the counts that are not zero, without the delay.
fn counts(summary: &Value) -> Value {
    let counts = summary["total"].as_object().expect("the total").clone();
    counts.into_iter().filter(|(_, count)| count.as_u64() > Some(0)).collect()
}

fn summary(outbox: &ShortPayloadOutbox, options: &str) -> Value {
    counts(&outbox.run(&format!("find --summary --json {options}")).json())
}

#[test]
fn the_summary_counts_each_fate_and_the_duplicates() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("alter table outbox_messages alter created_at set default clock_timestamp()");
    outbox.add("before");
    outbox.set("ROUTE_ROW_FILTER", "aggregate_id <> 'hidden'").run("setup --accept-gap");
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_id, payload, created_at) \
         select n, n, now() + case when n <= 3 then interval '-10 min' else interval '50 s' end from generate_series(1, 1200) n; \
         insert into outbox_messages (aggregate_id, payload) values ('hidden', 'x')",
    );
    outbox.add_too_large();
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    outbox.run("replay --key 7 --key 8 --yes");
    outbox.sql.execute(
        "update outbox_messages set payload = 'changed' where aggregate_id = '9';
         update outbox_messages set aggregate_id = 'moved', created_at = now() + interval '50 s' where aggregate_id = '10'",
    );
    outbox.wait_horizon();
    relay.stop();
    outbox.add("unread");

    let found = outbox.run("find --summary --json --since 1h").json();
    let expected = json!({
        "events": 1204, "published": 1198, "pending": 1, "parked": 1, "before_slot": 1, "filtered": 1, "missing": 1,
        "unknown": 1, "duplicates": 2, "late": 3,
    });
    assert_eq!((counts(&found), &found["complete"]), (expected, &json!(true)), "{found}");
    assert!((600.0..660.0).contains(&found["topics"][&outbox.name]["worst_delay_seconds"].as_f64().unwrap()));
    assert_eq!(summary(&outbox, "--key 7"), json!({ "events": 1, "published": 1, "duplicates": 1 }));
    outbox.refuses("find --summary --key 7 --key absent", 1);

    let limited = outbox.walpost("find --summary --json --since 1h --max-records 100").output(seconds(60));
    assert!(limited.code == 75 && limited.stderr.contains("raise --max-records"), "{limited:?}");
    assert_eq!((&limited.json()["complete"], &limited.json()["total"]["missing"]), (&json!(false), &json!(0)));
}

#[test]
fn the_events_of_deleted_rows_are_counted_from_their_records() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    outbox.set("AFTER_PUBLISH", "delete").run("setup --create-table");
    // This id says that its event is from the year 2020.
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, message_id) values \
         ('a', 1, 'Placed', '1', default), ('a', 1, 'Paid', '2', default), \
         ('a', 2, 'Placed', '3', '01700000-0000-7000-8000-000000000000'), ('a', 3, 'Placed', null, default)",
    );
    outbox.catch_up();
    outbox.sql.execute("delete from outbox_messages");
    let events = |options: &str| summary(&outbox, options)["events"].clone();
    assert_eq!([events("--since 1h"), events("--key 1"), events("--since 1h --event-type Paid")], [3, 2, 1]);
    assert_eq!(summary(&outbox, "--since 1h")["parked"], 1);
    assert_eq!(summary(&outbox, "--until 1d"), json!({ "events": 1, "published": 1, "late": 1 }));
    assert!(outbox.refuses("find --summary --since 1h --type a", 75).contains("deleted rows are not counted"));
}

#[test]
fn a_time_without_a_zone_makes_no_event_late_and_causes_no_routine_warning() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "available_at timestamp");
    outbox.set("COLUMNS_TIME_ZONE", "America/St_Johns");
    outbox.sql.execute(&format!(
        "alter table outbox_messages alter created_at type timestamp;
         alter database {0} set timezone = 'America/Sao_Paulo'; alter database {0} set seq_page_cost = 10000",
        outbox.name
    ));
    outbox.run("setup");
    outbox.sql.execute(
        "insert into outbox_messages (payload, created_at) \
         select zone, (now() + interval '50 s') at time zone zone \
         from unnest(array['UTC', 'America/Sao_Paulo', 'America/St_Johns']) zone",
    );
    outbox.catch_up();
    assert_eq!(summary(&outbox, "--since 1h"), json!({ "events": 3, "published": 3 }));
    for command in ["find --key k --since 1h", "find --since 1h"] {
        let output = outbox.run(command);
        assert!(!output.stderr.contains("warning"), "{output:?}");
    }
    assert!(outbox.refuses("find --key other --since 1h", 1).contains("has no time zone"));
}

#[test]
fn a_period_omits_the_hours_between_two_zones_and_a_cancelled_row_is_named() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "available_at timestamp, published_at timestamp");
    outbox.set("COLUMNS_TIME_ZONE", "America/New_York").set("AFTER_PUBLISH", "mark");
    outbox.sql.execute("alter table outbox_messages alter created_at type timestamp");
    outbox.run("setup");
    outbox.sql.execute(
        "insert into outbox_messages (payload, created_at, available_at) values \
         ('inside', '2026-06-01 08:30', '2026-06-01 08:30'), ('between', '2026-06-01 10:30', '2026-06-01 10:30'), \
         ('cancelled', '2026-06-01 08:40', '2099-01-01')",
    );
    outbox.sql.execute(
        "update outbox_messages set published_at = now() at time zone 'America/New_York' where payload = 'cancelled'",
    );
    // A polling relay's marks would make the relay refuse to start.
    outbox.catch_up();
    assert_eq!(outbox.published(), "inside between");
    let period = "--since 2026-06-01T12:00:00Z --until 2026-06-01T13:00:00Z";
    assert_eq!(summary(&outbox, period)["events"], 2);
    let listed = outbox.run(&format!("find --json {period}")).stdout;
    let events = Vec::from_iter(listed.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")));
    let with_fate = |fate: &str| events.iter().find(|event| event["fate"] == fate).expect(&listed);
    assert!(with_fate("published")["time"].as_str().unwrap().starts_with("2026-06-01T12:30:00"), "{listed}");
    assert!(with_fate("skipped")["reason"].as_str().unwrap().contains("was cancelled"), "{listed}");
}

//! What the commands other than a continuous `run` do with scheduled events.

use kit::*;

use super::{MESSAGE_ID, TABLE, installed, make_due, schedule, waiting};

#[test]
fn find_shows_the_due_time_until_a_single_run_publishes_the_event() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    let id = outbox.sql.value(&format!(
        "insert into {TABLE} (payload, available_at) values ('sound', '2999-01-01 12:00+02') returning message_id"
    ));
    assert!(outbox.run("find --key k --since 90d").stdout.contains("scheduled for 2999-01-01T10:00:00.000Z"));
    let find = || outbox.run(&format!("find --json --message-id {id}")).json();
    outbox.sql.execute(&format!("update {TABLE} set available_at = 'infinity'"));
    let event = find();
    assert!(event["fate"] == "scheduled" && event["scheduled_for"] == "infinity", "{event}");

    // A whole batch of rejected rows must not end the run.
    outbox.sql.execute("alter table outbox_messages add check (payload <> 'odd')");
    schedule(&outbox, "-1 hour", &["odd"; 1000].join(" "));
    make_due(&outbox, "sound");
    assert!(outbox.catch_up().stderr.contains("overdue"));
    assert_eq!(find()["fate"], "published");
}

#[test]
fn the_status_shows_waiting_events_without_reading_a_large_table() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    let add = |rows: u32| {
        outbox.sql.execute(&format!(
            "insert into {TABLE} (payload, available_at) select n, '2999-01-01 12:00+02' from generate_series(1, {rows}) n"
        ))
    };
    add(2);
    let status = outbox.run("status --http off").stdout;
    assert!(status.contains("2 events waiting; the earliest due time is 2999-01-01T10:00:00Z"), "{status}");

    add(15_000);
    let scanned = format!("select seq_tup_read + idx_tup_fetch from pg_stat_user_tables where relname = '{TABLE}'");
    let relay = outbox.walpost("run").spawn();
    let shown =
        relay.wait_status(seconds(30), "the scheduled events", |status| status["scheduled"].as_object().cloned());
    assert!(shown["events"] == 1000 && shown["is_lower_bound"] == true, "{shown:?}");
    relay.stop();
    outbox.wait_for_statistics();
    assert!(outbox.sql.number(&scanned) < 15_000);
}

#[test]
fn a_single_run_publishes_what_was_due_and_ends_although_more_falls_due() {
    let postgres = Postgres::builder(MAJOR).conf("wal_writer_delay = 10s").start();
    let outbox = installed(&postgres);
    outbox.sql.execute(&format!(
        "create function repeat_event() returns trigger language plpgsql as $$
         begin insert into {TABLE} (payload, available_at) values ('later', now()); return null; end $$;
         create trigger repeats after insert on outbox_messages for each row execute function repeat_event();
         alter database {} set synchronous_commit = off",
        outbox.name
    ));
    let due = ["due"; 2000].join(" ");
    schedule(&outbox, "0", &due);
    outbox.catch_up();
    assert_eq!(outbox.published(), due);
    assert_eq!(waiting(&outbox), ["later"; 2000].join(" "));
}

#[test]
fn a_run_without_kafka_releases_events_only_in_development() {
    let postgres = Postgres::start_major(MAJOR);
    for (option, is_printed) in [("", false), ("--dev", true)] {
        let outbox = installed(&postgres);
        schedule(&outbox, "0", "due");
        let run = walpost(&format!("run --until-caught-up --to-stdout --topic events {option}"));
        let output = run.postgres(&postgres, &outbox.name).slot(&outbox.name).succeeds(seconds(60));
        let expected = if is_printed { (1, "") } else { (0, "due") };
        assert_eq!((output.stdout.lines().count(), &*waiting(&outbox)), expected);
        assert_eq!(output.stderr.contains("only with --dev"), !is_printed, "{output:?}");
    }
}

#[test]
fn a_development_relay_without_kafka_prints_each_event_when_it_is_committed_or_due() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "");
    outbox.sql.execute(&outbox.run("setup --print --without-slot --create-table --install record,scheduled").stdout);
    let command = |options| walpost(options).postgres(&postgres, &outbox.name).slot(&outbox.name);
    assert_eq!(command("run --to-stdout").output(seconds(60)).code, 2);
    let record = |kind: &str, payload: u32, due: &str| {
        outbox.sql.value(&format!("select walpost.record('{kind}', 'k', 'E', '{payload}', available_at => {due})"))
    };
    let cancel = |id: &str| outbox.sql.is_true(&format!("select walpost.cancel('{id}')"));
    record("order", 1, "null");
    let relay = command("run --dev --to-stdout").spawn();
    let printed = || {
        let value =
            |line: &str| Some(serde_json::from_str::<serde_json::Value>(line).ok()?["value"].as_str()?.to_owned());
        relay.stdout().lines().filter_map(value).collect::<Vec<_>>().join(" ")
    };
    wait_for(seconds(60), "the row from before the start", || printed() == "1");
    let cancelled = record("order", 2, "now() + '1 day'");
    let due = record("order", 4, "now() + '1 day'");
    record("invoice", 3, "null");
    wait_for(seconds(60), "the row for a new topic", || printed() == "1 3");
    assert!(cancel(&cancelled));
    outbox.sql.execute("update outbox_messages_scheduled set available_at = now()");
    wait_for(seconds(60), "the due row", || printed() == "1 3 4");
    assert!(!cancel(&due) && !cancel(&cancelled));
    relay.stop();
    assert_eq!(printed(), "1 3 4");
}

#[test]
fn the_switch_from_a_polling_relay_and_back_publishes_nothing_early_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = format!("{MESSAGE_ID}, available_at timestamptz, published_at timestamptz, written timestamptz");
    let mut outbox = ShortPayloadOutbox::new(&postgres, &columns);
    outbox.set("AFTER_PUBLISH", "mark").set("COLUMNS_CREATED_AT", "written");
    outbox.run("setup --install scheduled");
    schedule(&outbox, "0", "moved");
    outbox.run("backfill --where-unpublished --yes");

    let said = outbox.run("hand-back --yes").stdout;
    assert_eq!((&*outbox.published(), &*waiting(&outbox)), ("", "moved"));
    let call = said.lines().find_map(|line| line.split_once("every second: ")).expect(&said).1;
    outbox.sql.execute(call);
    assert_eq!(outbox.in_table("published_at is null and written is not null"), "moved");
}

//! The safeguards of a switch also hold for polling relays that delete rows, set a status or keep a cursor.

use kit::*;

use super::verdict::{poll, verdict};

const BACKFILL: &str = "backfill --where-unpublished --yes";

fn send_all(outbox: &ShortPayloadOutbox) {
    poll(outbox, "select current_database(), aggregate_id, payload, id from outbox_messages order by id", &["id"]);
}

fn send_and_delete(outbox: &ShortPayloadOutbox) {
    send_all(outbox);
    outbox.sql.execute("delete from outbox_messages");
    outbox.wait_for_statistics();
}

#[test]
fn neither_the_first_run_nor_a_hand_back_repeats_rows_that_the_polling_relay_has_deleted() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.add("1");
    send_and_delete(&outbox);
    assert!(outbox.refuses(BACKFILL, 2).contains("after_publish = \"delete\""));
    outbox.set("AFTER_PUBLISH", "delete");
    assert!(outbox.refuses("run --until-caught-up", 78).contains("walpost take-over"));
    outbox.add("2");
    let log = outbox.walpost(BACKFILL).with_default_log_level().succeeds(seconds(60)).stderr;
    assert!(!log.contains("publishing from the table") && !log.contains("was created"), "{log}");
    outbox.catch_up();
    outbox.add("3");
    send_and_delete(&outbox);
    assert!(outbox.refuses("hand-back --yes", 100).contains("`walpost teardown`"));
    assert_eq!(outbox.published(), "1 2 3");
}

#[test]
fn a_backfill_does_not_give_up_deleted_rows_that_nothing_has_sent() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("AFTER_PUBLISH", "delete").run("setup");
    outbox.add("1");
    outbox.sql.execute("delete from outbox_messages");
    outbox.wait_for_statistics();
    outbox.refuses(BACKFILL, 100);
    outbox.catch_up();
    assert_eq!(outbox.published(), "1");
}

#[test]
fn after_streaming_the_remaining_rows_are_not_backfilled_and_only_published_ones_are_deleted() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("AFTER_PUBLISH", "delete").set("ON_POISON", "skip").add("earlier");
    assert!(outbox.run("setup").stdout.contains("walpost backfill"));
    outbox.run("setup --accept-gap");
    outbox.add_too_large();
    outbox.catch_up();
    assert!(outbox.refuses(BACKFILL, 2).contains("walpost replay"));
    outbox.add("later");
    let report = outbox.run("hand-back --yes").stdout;
    assert!(report.contains("left to the polling relay: 2") && report.contains("1 row: skipped"), "{report}");
    assert_eq!(outbox.in_table("true"), "earlier large");
    assert_eq!(outbox.published(), "later");
}

#[test]
fn a_polling_relay_that_still_deletes_rows_stops_the_backfill_and_is_reported_later_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute("insert into outbox_messages (payload) select generate_series(1, 10000)");
    outbox.set("AFTER_PUBLISH", "delete").run("setup --accept-gap");
    let backfill = outbox.walpost(BACKFILL).spawn();
    wait_for(seconds(60), "the refusal", || {
        outbox.sql.execute("delete from outbox_messages where id = (select min(id) from outbox_messages)");
        backfill.log().contains("still being deleted")
    });
    assert_eq!(backfill.wait_exit(seconds(30)), 75);
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    wait_for(seconds(60), "the warning", || {
        outbox.sql.execute("insert into outbox_messages (payload) values ('twice'); delete from outbox_messages");
        relay.metric("walpost_warning", "polling_relay") == Some(1.0)
    });
}

#[test]
fn doctor_proposes_a_status_with_its_time_and_approves_no_guess() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "status text default 'PENDING', processed_at timestamptz");
    outbox.add("1 2");
    send_all(&outbox);
    outbox.run("setup");
    let doctor = outbox.walpost("doctor --json");
    let with_cursor = doctor.output(seconds(60));
    assert!(with_cursor.check("switch").saw.contains("cannot tell"));
    outbox.sql.execute("update outbox_messages set status = 'X', processed_at = now()");
    assert!(verdict(&doctor).1.contains("cannot tell"));

    outbox.sql.execute("update outbox_messages set status = 'PROCESSED'");
    let as_queue = outbox.walpost(BACKFILL).env("WALPOST_AFTER_PUBLISH", "delete").output(seconds(60));
    assert!(as_queue.code == 2 && as_queue.stderr.contains("status = 'PROCESSED'"), "{as_queue:?}");
    let (_, _, remedy) = verdict(&doctor.env("WALPOST_COLUMNS_PUBLISHED_AT", "processed_at"));
    let (_, settings) = remedy.split_once('\n').expect("settings");
    assert!(settings.contains(r#"published_at = ["status = 'PROCESSED'", "+processed_at"]"#), "{settings}");
    assert_eq!(verdict(&outbox.configure(settings).walpost("doctor --json")).0, "ok");
}

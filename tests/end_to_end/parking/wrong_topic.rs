//! Messages that were parked because of a mistyped `route.topic` follow the corrected setting, and keep their order.

use kit::*;

#[test]
fn a_retry_uses_the_corrected_topic_and_later_rows_wait_for_it() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let topic = outbox.name.clone();
    outbox.sql.execute(&format!("alter table outbox_messages add aggregate_type text default '{topic}'"));
    outbox.set("TOPIC", "{aggregate_type}.typo").set("TOPICS_CREATE", "never").set("ON_ROUTE_ERROR", "park");
    outbox.run("setup");
    outbox.add("first second third");
    outbox.catch_up();
    // One row has been deleted, and earlier releases parked a record without its row.
    outbox.sql.execute(
        "delete from outbox_messages where payload = 'first';
         update walpost.parked_messages set row = null where value = 'second'",
    );
    outbox.set("TOPIC", "{aggregate_type}").add("fourth");
    outbox.catch_up();
    assert_eq!(outbox.published(), "");
    outbox.run("parked retry --all");
    outbox.catch_up();
    assert_eq!(outbox.published(), "first second third fourth");
}

#[test]
fn a_start_that_moves_parked_rows_for_longer_than_its_time_limit_completes_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    outbox.sql.execute("insert into outbox_messages (aggregate_id) select generate_series(1, 1200)");
    outbox.catch_up();
    outbox.sql.execute(
        "update walpost.parked_messages set topic = 'former';
         insert into outbox_messages (aggregate_id, payload) values ('1200', 'behind'), ('other', 'free')",
    );
    // The relay moves all batches but the last to their current topic before it reaches the time limit.
    let delay = postgres.sql(&outbox.name);
    delay.execute("begin; select from walpost.parked_messages order by id desc limit 1 for update");
    let job = outbox.walpost("run --until-caught-up").spawn();
    wait_for(seconds(60), "the time limit", || job.log().contains("applying the current settings to the parked"));
    delay.execute("rollback");
    assert_eq!(job.wait_exit(seconds(60)), 0, "{}", job.log());
    assert_eq!(outbox.published(), "free");
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages where topic <> 'former'"), 1201);
}

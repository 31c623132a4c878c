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

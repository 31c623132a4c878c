//! The procedure in `docs/security.md` erases one key's events, and leaves the other keys as they were.

use kit::*;

#[test]
fn the_procedure_erases_the_published_and_the_parked_events_of_a_key() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "");
    postgres.waive_audit(",a,77,", "the procedure deletes the rows of discarded messages");
    outbox.run("setup --create-table");
    // The NULL is parked, and the next event waits behind it.
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
         values ('a', 77, 'e', '1'), ('a', 78, 'e', '2'), ('a', 77, 'e', null), ('a', 77, 'e', '3')",
    );
    let relay = outbox.walpost("run").spawn();
    let parked = || outbox.sql.number("select count(*) from walpost.parked_messages");
    wait_for(seconds(60), "two parked messages", || parked() == 2);
    outbox.wait_horizon();

    let page = std::fs::read_to_string(repository().join("docs/security.md")).expect("the page");
    let (_, procedure) = page.split_once("## Erasing a customer").expect("the section");
    for command in procedure.lines().filter_map(|line| line.trim().strip_prefix("walpost ")) {
        if command.ends_with("--yes") {
            outbox.run(command);
            wait_for(seconds(60), "the end of parking", || parked() == 0);
        }
    }
    assert_eq!(outbox.sql.value("select string_agg(aggregate_id, ' ') from outbox_messages"), "78");
    assert_eq!(outbox.published(), "1 2");
    outbox.run("replay --key 78 --dry-run");
    relay.stop();
}

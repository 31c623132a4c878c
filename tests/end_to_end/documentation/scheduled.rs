//! The commands and the SQL of the guide to scheduled events have the effects that it describes. `guides` runs its code
//! for Laravel and Django.

use std::fs;

use kit::*;

use super::sql_blocks::sql_blocks;

pub const GUIDE: &str = "docs/guides/scheduled-events.md";

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).expect("a readable file")
}

/// The SQL blocks of the guide.
struct Statements {
    delay: String,
    cancel_delayed: String,
    schedule: String,
    reschedule: String,
    cancel: String,
    list_rejected_delayed: String,
    list_rejected: String,
    retry: String,
    migrate: String,
    release: String,
}

fn statements() -> Statements {
    let blocks: Vec<String> = sql_blocks(&read(GUIDE)).into_iter().map(|(_, block)| block).collect();
    let [
        delay,
        cancel_delayed,
        schedule,
        reschedule,
        cancel,
        migrate,
        release,
        list_rejected_delayed,
        list_rejected,
        retry,
    ] = blocks.try_into().expect("a test for each block");
    Statements {
        delay,
        cancel_delayed,
        schedule,
        reschedule,
        cancel,
        migrate,
        release,
        list_rejected_delayed,
        list_rejected,
        retry,
    }
}

/// Sets up the outbox for the role `relay`, and runs the guide's commands.
fn install(postgres: &Postgres, outbox: &mut ShortPayloadOutbox) {
    outbox.sql.execute("create role relay login replication; create role app login");
    outbox.run("setup --grants relay");
    let url = postgres.url_as("relay", &outbox.name);
    outbox.set("DATABASE_URL", &url);
    let guide = read(GUIDE);
    let mut script = String::new();
    for line in guide.split("```").find(|block| block.starts_with("sh\n")).expect("a block").lines().skip(1) {
        let words = shlex::split(line).expect("balanced quotes");
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["walpost", arguments @ .., ">", "scheduled.sql"] => script = outbox.run(&arguments.join(" ")).stdout,
            ["echo", statement, ">>", "scheduled.sql"] => script += statement,
            ["psql", "$OWNER_URL", .., "-f", "scheduled.sql"] => outbox.sql.execute(&script),
            _ => panic!("the test cannot run {line}"),
        }
    }
}

#[test]
fn an_event_is_scheduled_changed_and_retried_as_documented() {
    let guide = statements();
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &read("sql/001_outbox_table.sql"));
    install(&postgres, &mut outbox);
    let application = Sql::connect(&postgres.url_as("app", &outbox.name));
    let row_count = |statement: &str| application.try_execute_with(statement, &[]).expect("the guide's statement");
    let pass_two_days = "update outbox_messages_scheduled set available_at = available_at - interval '2 days'";

    application.execute(&guide.schedule);
    assert_eq!(row_count(&guide.reschedule), 1);
    application.execute(pass_two_days);
    outbox.catch_up();
    assert_eq!(row_count(&guide.cancel), 1);

    application.execute(&guide.schedule);
    application.execute(pass_two_days);
    outbox.sql.execute("alter table outbox_messages add constraint newer check (aggregate_id <> '4711')");
    outbox.sql.execute(&guide.release);
    let message_id = application.value(&guide.list_rejected);
    outbox.sql.execute("alter table outbox_messages drop constraint newer");
    outbox.sql.execute(&guide.migrate);
    application.execute(&guide.retry);
    outbox.catch_up();

    let ids: Vec<_> = outbox.records().iter().map(|record| record.header("id")).collect();
    assert_eq!(ids, [Some(message_id)]);
    assert_eq!([row_count(&guide.reschedule), row_count(&guide.cancel)], [0, 0]);
}

#[test]
fn a_row_of_the_outbox_is_delayed_changed_and_cancelled_as_documented() {
    let guide = statements();
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &read("sql/001_outbox_table_laravel_topic.sql"));
    outbox.set("TOPIC", &outbox.name.clone()).set("COLUMNS_TIME_ZONE", "UTC").run("setup");
    let delay = guide.delay.replace("'orders'", &format!("'{}'", outbox.name));
    let row_count = |statement: &str| outbox.sql.try_execute_with(statement, &[]).expect("the guide's statement");
    outbox.sql.execute(&delay);
    outbox.catch_up();
    assert_eq!(row_count(&guide.cancel_delayed), 1);

    outbox.sql.execute(&delay);
    outbox.catch_up();
    assert!(outbox.records().is_empty() && outbox.sql.rows(&guide.list_rejected_delayed).is_empty());
    outbox.sql.execute("update outbox_messages set available_at = now() - interval '5 s'");
    outbox.catch_up();
    assert_eq!((outbox.records().len(), row_count(&guide.cancel_delayed)), (1, 0));
}

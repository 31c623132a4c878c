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
    schedule: String,
    reschedule: String,
    cancel: String,
    list_rejected: String,
    retry: String,
    migrate: String,
    release: String,
    move_future_rows: String,
}

fn statements() -> Statements {
    let blocks: Vec<String> = sql_blocks(&read(GUIDE)).into_iter().map(|(_, block)| block).collect();
    let [schedule, reschedule, cancel, list_rejected, retry, migrate, release, move_future_rows] =
        blocks.try_into().expect("a test for each block");
    Statements { schedule, reschedule, cancel, list_rejected, retry, migrate, release, move_future_rows }
}

/// Sets up the outbox for the role `relay`, and runs the guide's first block.
fn install(postgres: &Postgres, outbox: &mut ShortPayloadOutbox) {
    outbox.sql.execute("create role relay login replication; create role app login");
    outbox.run("setup --grants relay");
    let url = postgres.url_as("relay", &outbox.name);
    outbox.set("DATABASE_URL", &url);
    let guide = read(GUIDE);
    let mut script = String::new();
    for line in guide.split("```").nth(1).expect("a block").lines().skip(1) {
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
fn future_rows_survive_the_documented_switch_and_the_way_back() {
    let guide = statements();
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &read("sql/001_outbox_table_laravel_topic.sql"));
    outbox.set("AFTER_PUBLISH", "mark");
    install(&postgres, &mut outbox);
    let sql = &outbox.sql;
    let make_due = |payload: u32| {
        sql.execute(&format!(
            "update outbox_messages_scheduled set available_at = now() where payload::text = '{payload}'"
        ));
    };
    // Event 1 is due, and events 2 and 3 are not. In the session's zone, all three times have passed.
    sql.execute(&format!(
        "set timezone = 'Asia/Tokyo';
         insert into outbox_messages (message_id, topic, aggregate_type, aggregate_id, payload, created_at, available_at)
         select gen_random_uuid(), '{}', 'order', 'k', to_json(n), utc, utc + (n - 1) * interval '1 hour'
         from generate_series(1, 3) n, timezone('UTC', now() - interval '1 minute') utc",
        outbox.name
    ));

    outbox.refuses("backfill --where-unpublished --yes", 78);
    sql.execute(&guide.move_future_rows);
    outbox.run("backfill --where-unpublished --yes");
    make_due(2);
    outbox.catch_up();
    outbox.run("hand-back --yes");
    assert_eq!(outbox.published(), "1 2");

    make_due(3);
    sql.execute(&guide.release);
    assert_eq!(sql.value("select string_agg(payload::text, ' ') from outbox_messages where published_at is null"), "3");
}

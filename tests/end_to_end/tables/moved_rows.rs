//! An UPDATE that moves a row to another partition appears in the WAL as a DELETE and an INSERT, and is not a new
//! event.

use kit::*;

/// Creates an outbox with this partition key, whose first partition receives new rows.
fn partitioned(postgres: &Postgres, key: &str, [new, done]: [&str; 2]) -> OutboxFixture {
    let fixture = OutboxFixture::without_setup(postgres, Kafka::shared(), TablePreset::Walpost);
    fixture.sql().execute(&format!(
        "drop table outbox_messages;
         create table outbox_messages (id bigserial, message_id uuid not null default gen_random_uuid(), aggregate_type text not null, \
             aggregate_id text not null, event_type text not null, payload jsonb not null, created_at timestamptz not null default now(), \
             published_at timestamptz, status text not null default 'new') partition by list ({key});
         create table outbox_new partition of outbox_messages for values in ({new});
         create table outbox_done partition of outbox_messages for values in ({done})"
    ));
    fixture
}

fn insert(fixture: &OutboxFixture, numbers: std::ops::RangeInclusive<u32>) {
    let name = &fixture.name;
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
         select '{name}', 'a', 'n', to_jsonb(n) from generate_series({}, {}) n",
        numbers.start(),
        numbers.end()
    ));
}

fn published(fixture: &OutboxFixture) -> String {
    let records = Kafka::shared().read(&[&format!("outbox.event.{}", fixture.name)]);
    let values = records.iter().map(|record| String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()));
    values.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_row_that_its_mark_moves_to_another_partition_is_published_once_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let fixture = partitioned(&postgres, "(published_at is null)", ["true", "false"]);
    fixture.walpost("setup").succeeds(seconds(30));
    // This is the publication that walpost created before it handled moved rows.
    let sql = fixture.sql();
    sql.execute(
        "alter publication walpost set table outbox_messages (id, message_id, aggregate_type, aggregate_id, event_type, payload, created_at)",
    );
    sql.execute(
        "update walpost.checkpoint set fingerprint = regexp_replace(fingerprint, 'tables=[^ ]+', \
         (select 'tables=' || oid || '/' || xmin from pg_publication_rel))",
    );
    let relay = fixture.walpost("run").env("WALPOST_AFTER_PUBLISH", "mark").spawn();
    insert(&fixture, 1..=3);
    relay.wait_published(3, seconds(40));
    relay.wait_log("is partitioned by published_at, so a marked row would be published again", seconds(40));
    relay.wait_log("moves a row of public.outbox_messages", seconds(10));
    fixture.walpost("setup").succeeds(seconds(30));
    insert(&fixture, 4..=4);
    wait_for(seconds(60), "the marks", || {
        sql.advance_horizon();
        sql.number("select count(*) from outbox_done") == 4
    });
    insert(&fixture, 5..=5);
    relay.wait_published(5, seconds(40));
    assert_eq!(published(&fixture), "1 2 3 4 5");
}

#[test]
fn a_marked_row_that_moves_to_another_partition_is_not_published_again_slow() {
    // The oldest version publishes whole rows.
    for major in [14, 18] {
        let postgres = Postgres::start_major(major);
        let fixture = partitioned(&postgres, "status", ["'new'", "'sent'"]);
        // Doctrine declares an optional time like this, and Postgres stores that default.
        fixture
            .sql()
            .execute("alter table outbox_messages drop published_at, add published_at timestamp(0) default null");
        let setup = fixture.walpost("setup").succeeds(seconds(30)).stdout;
        assert!(setup.contains("partitioned by status"), "{setup}");
        let doctor = fixture.walpost("doctor").output(seconds(60)).stdout;
        assert!(doctor.contains("set published_at in each UPDATE that changes status"), "{doctor}");
        let relay = fixture.walpost("run").spawn();
        insert(&fixture, 1..=3);
        relay.wait_published(3, seconds(40));
        fixture.sql().execute("update outbox_messages set status = 'sent', published_at = now()");
        insert(&fixture, 4..=4);
        relay.wait_published(4, seconds(40));
        assert_eq!(published(&fixture), "1 2 3 4", "{major}");
        assert_eq!(relay.metric("walpost_changes_ignored_total", "update"), Some(3.0));
    }
}

#[test]
fn inserts_are_published_if_new_rows_have_a_published_at() {
    let postgres = Postgres::start_major(MAJOR);
    for (change, value) in [("set default now()", "default"), ("set not null", "now()")] {
        let fixture = partitioned(&postgres, "status", ["'new'", "'sent'"]);
        fixture.sql().execute(&format!("alter table outbox_messages alter published_at {change}"));
        fixture.walpost("setup").succeeds(seconds(30));
        fixture.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, published_at)
             values ('{0}', 'a', 'n', '1', {value}), ('{0}', 'a', 'n', '2', {value})",
            fixture.name
        ));
        fixture.catch_up(seconds(60));
        assert_eq!(published(&fixture), "1 2", "{change}");
    }
}

#[test]
fn rows_are_not_marked_if_the_mark_moves_them_and_cannot_identify_them() {
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::without_setup(&postgres, Kafka::shared(), TablePreset::Walpost);
    fixture.sql().execute(
        "drop table outbox_messages;
         create table outbox_messages (id bigserial, aggregate_type text, aggregate_id text, payload jsonb,
             published_at bigint default 0) partition by list (published_at);
         create table outbox_new partition of outbox_messages for values in (0, null);
         create table outbox_done partition of outbox_messages default",
    );
    fixture.walpost("setup").succeeds(seconds(30));
    let relay = fixture.walpost("run").env("WALPOST_AFTER_PUBLISH", "mark").spawn();
    relay.wait_log("is partitioned by published_at, so a marked row would be published again", seconds(10));
}

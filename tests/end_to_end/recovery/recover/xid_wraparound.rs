//! Rows that are older than 32-bit transaction ids can express, for which Postgres reports a negative age.

use std::fs;

use super::*;

/// The age of the old row, in transactions.
const AGO: u32 = 2_300_000_000;

/// Sets the `xmin` of the first row in the table's file to [`AGO`] transactions ago. The server must be stopped, and
/// the row must be frozen.
fn write_long_ago(postgres: &Postgres, file: &str) {
    let path = postgres.socket_dir().join("data").join(file);
    let mut page = fs::read(&path).expect("the table's file");
    let bytes = |at: usize| at..at + 4;
    let line_pointer = u32::from_le_bytes(page[bytes(24)].try_into().expect("four bytes"));
    let row = (line_pointer & 0x7fff) as usize;
    let xmin = u32::from_le_bytes(page[bytes(row)].try_into().expect("four bytes"));
    page[bytes(row)].copy_from_slice(&xmin.wrapping_sub(AGO).to_le_bytes());
    fs::write(&path, page).expect("the table's file");
}

#[test]
fn a_row_from_before_xid_wraparound_counts_as_old() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let plain = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let name = format!("days{}", unique());
    postgres.create_database(&name).execute(DAILY_TABLE);
    let by_day = OutboxFixture { url: postgres.url(&name), name, ..plain.clone() };
    by_day.walpost("setup").succeeds(seconds(30));
    by_day.sql().execute(
        "create table outbox_messages_p20260101 partition of outbox_messages for values from ('2026-01-01 00:00+00') to ('2026-01-02 00:00+00')",
    );
    let mut files = Vec::new();
    for (fixture, table) in [(&plain, "outbox_messages"), (&by_day, "outbox_messages_p20260101")] {
        let sql = fixture.sql();
        for number in 1..=3 {
            sql.execute(&format!(
                "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
                 values ('{}', 'a', 'n', '{number}', '2026-01-01 12:00+00')",
                fixture.name
            ));
        }
        let relay = fixture.walpost("run").spawn();
        wait_for(seconds(60), "the checkpoint to cover all rows", || {
            sql.advance_horizon();
            sql.is_true(
                "select horizon::text::int8 > (select max(xmin::text::int8) from outbox_messages) from walpost.checkpoint",
            )
        });
        relay.stop();
        sql.execute(&format!("vacuum (freeze) {table}"));
        files.push(sql.value(&format!("select pg_relation_filepath('{table}')")));
    }
    postgres.stop(ShutdownMode::Fast, seconds(40));
    files.iter().for_each(|file| write_long_ago(&postgres, file));
    postgres.start();
    let sql = plain.sql();
    assert_eq!(
        sql.value("select string_agg(payload::text, ' ' order by id) from outbox_messages where age(xmin) < 0"),
        "1"
    );
    // The trigger does not take the row for a new one.
    sql.execute("begin; update outbox_messages set event_type = 'corrected'; rollback");

    let would = |command: &str, what: &str| plain.walpost(command).succeeds(seconds(30)).json()[what].as_u64();
    assert_eq!(would("prune --older-than 1d --dry-run --json", "would_delete"), Some(3));
    assert_eq!(would("replay --all --dry-run --json", "would_publish"), Some(3));
    by_day.walpost("prune --older-than 1d --yes").succeeds(seconds(30));
    assert_eq!(by_day.sql().number("select count(*) from outbox_messages"), 0);

    // A new slot would inherit the horizon of this slot.
    drop_slot(&by_day);
    drop_slot(&plain);
    let accepted = plain.walpost("setup --accept-gap").succeeds(seconds(30)).stdout;
    let line = accepted.lines().find(|line| line.contains("at most 0 of the rows")).expect("a count");
    let (_, printed) = line.split_once("are affected: ").expect("a statement");
    assert_eq!(sql.rows(printed).len(), 0, "{printed}");
    // If rows are ordered by transaction, the oldest row comes first.
    sql.execute("alter table outbox_messages alter id drop identity");
    drop_slot(&plain);
    assert_eq!(recovered(&plain)["rows"], 0);
    drop_slot(&plain);
    plain.walpost("recover --all-rows --yes").succeeds(seconds(60));
    let records = kafka.read(&[&format!("outbox.event.{}", plain.name)]);
    let values = records.iter().filter_map(|record| record.value.as_deref()).collect::<Vec<_>>().concat();
    assert_eq!(String::from_utf8(values).expect("digits"), "123123");
}

//! What `find`, `replay` and `prune` read depends on the rows concerned, and not on the size of the table.

use kit::*;

const COMMANDS: [(&str, &str); 3] = [
    ("find --key recent --since 1h", "published"),
    ("replay --since 1h --dry-run --json", "\"would_publish\": 3"),
    ("prune --older-than 7d --include-earlier --dry-run --json", "\"would_delete\": 5"),
];

fn insert(outbox: &ShortPayloadOutbox, rows: u32, key: &str, age: &str) {
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
         select 'order', '{key}', 'Placed', to_jsonb(repeat('p', 100)), now() - interval '{age}' + n * interval '1 ms' \
         from generate_series(1, {rows}) n"
    ));
}

/// Checks the output of each command, and that it reads less than a third of the largest table or partition.
fn assert_reads_little(outbox: &ShortPayloadOutbox, commands: &[(&str, &str)]) {
    let size = outbox.sql.number("select max(relpages) from pg_class where relname like 'outbox_messages%'");
    for (command, result) in commands {
        let before = outbox.pages_read();
        let output = outbox.run(command);
        assert!(output.stdout.contains(result) && !output.stderr.contains("reading all"), "{output:?}");
        let pages = outbox.pages_read() - before;
        assert!(pages < size / 3, "{command} read {pages} of {size} pages");
    }
}

#[test]
fn daily_partitions_are_not_read_whole_slow() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").conf("timezone = 'UTC'").start();
    let outbox = ShortPayloadOutbox::with(&postgres, DAILY_TABLE);
    outbox.sql.execute(&outbox.sql.value(
        "select string_agg(format('create table outbox_messages_p%s partition of outbox_messages \
         for values from (%L) to (%L)', to_char(current_date - n, 'YYYYMMDD'), current_date - n, current_date - n + 1), ';') \
         from generate_series(0, 9) n",
    ));
    insert(&outbox, 5, "due", "9 days");
    insert(&outbox, 50_000, "kept", "167 hours");
    insert(&outbox, 150_000, "kept", "65 minutes");
    outbox.run("setup --accept-gap");
    insert(&outbox, 3, "recent", "1 second");
    outbox.sql.execute("vacuum analyze outbox_messages");
    outbox.catch_up();
    assert_reads_little(&outbox, &COMMANDS);
}

#[test]
fn a_table_with_a_uuid_key_is_not_read_whole_slow() {
    const ROWS: i64 = 40_000;
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let table = "create table outbox_messages (id uuid primary key default gen_random_uuid(), aggregate_id text, \
                 payload text default 'p', created_at timestamptz); create index on outbox_messages (created_at)";
    let outbox = ShortPayloadOutbox::with(&postgres, table);
    outbox.run("setup");
    let insert = |rows: i64, key: &str, age: &str| {
        let rows =
            format!("select '{key}', now() - {age}::interval + n * interval '1 ms' from generate_series(1, {rows}) n");
        outbox.sql.execute(&format!("insert into outbox_messages (aggregate_id, created_at) {rows}"));
    };
    insert(5, "due", "'9 days'");
    insert(ROWS, "kept", "'3 days'");
    insert(2, "backdated", "'6 days'");
    for age in ["'2 hours'", "'30 minutes'", "'1 second'", "null"] {
        insert(1, "recent", age);
    }
    insert(500, "latest", "'1 minute'");
    outbox.sql.execute("vacuum analyze outbox_messages");
    outbox.catch_up();
    let rows_read = || {
        outbox.wait_for_statistics();
        outbox.sql.number("select seq_tup_read + idx_tup_fetch from pg_stat_user_tables where schemaname = 'public'")
    };
    for (command, field, rows) in [
        // One row is selected, and two later ones follow it.
        ("replay --since 1h --older-than 20m --allow-stale-keys --dry-run --json", "would_publish", 3),
        ("replay --since 1h --allow-stale-keys --yes --json", "published", 503),
        ("prune --older-than 7d --yes --json", "deleted", 5),
        ("prune --older-than 7d --yes --json", "deleted", 0),
    ] {
        let before = rows_read();
        assert_eq!(outbox.run(command).json()[field], rows, "{command}");
        let read = rows_read() - before;
        assert!(read < ROWS / 2, "{command} read {read} rows");
    }
    assert_eq!(outbox.run("prune --older-than 5d --yes --json").json()["deleted"], 2);
}

#[test]
fn a_week_of_rows_is_not_read_even_if_it_has_reused_the_space_of_pruned_rows_slow() {
    let postgres = Postgres::builder(17).conf("autovacuum = off").start();
    let table = std::fs::read_to_string(repository().join("sql/001_outbox_table.sql")).unwrap();
    let outbox = ShortPayloadOutbox::with(&postgres, &table);
    // With 79% of the space reused, the times no longer correlate with the positions.
    insert(&outbox, 118_300, "pruned", "9 days");
    insert(&outbox, 5, "due", "8 days");
    insert(&outbox, 31_700, "kept", "6 days");
    outbox.sql.execute("vacuum outbox_messages");
    outbox.sql.execute("delete from outbox_messages where aggregate_id = 'pruned'");
    outbox.sql.execute("vacuum outbox_messages");
    insert(&outbox, 118_300, "kept", "3 days");
    outbox.run("setup --accept-gap");
    insert(&outbox, 3, "recent", "1 second");
    outbox.sql.execute("vacuum analyze outbox_messages");
    outbox.catch_up();
    assert_reads_little(&outbox, &COMMANDS);

    // Without its index, each command prints the statement that creates one.
    outbox
        .sql
        .execute("drop index outbox_recent_rows; alter table outbox_messages drop constraint outbox_messages_pkey");
    for (command, result) in COMMANDS {
        let mut walpost = outbox.walpost(command);
        // `find` announces only a scan that takes long.
        if command.starts_with("find") {
            walpost = walpost.arg("--where").arg("(select true from pg_sleep(2.1))");
        }
        let warning = walpost.succeeds(seconds(60)).stderr;
        let (_, remedy) = warning.split_once("reading all of public.outbox_messages (about ").expect(command);
        outbox.sql.execute(remedy.split('`').nth(1).unwrap());
        let output = walpost.succeeds(seconds(60));
        assert!(output.stdout.contains(result) && !output.stderr.contains("reading all"), "{output:?}");
        outbox.sql.execute("drop index outbox_messages_created_at_idx");
    }
}

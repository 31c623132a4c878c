//! `walpost tail` shows what would be published. It publishes nothing and leaves no slot behind.

use std::thread;

use serde_json::Value;

use kit::*;

/// Starts `walpost tail`, calls `work` once it has begun to read, and returns its output.
#[track_caller]
fn tail(fixture: &OutboxFixture, arguments: &str, work: impl FnOnce(&Sql)) -> CommandOutput {
    let sql = fixture.sql();
    let slots = "select count(*) filter (where active) from pg_replication_slots where slot_name like 'walpost_tail_%' and \
                 database = current_database()";
    // The first reply comes after the comparison has taken its baseline.
    let reads = "select count(*) from pg_replication_slots s join pg_stat_replication r on r.pid = s.active_pid \
                 where slot_name like 'walpost_tail_%' and database = current_database() and reply_time is not null";
    let output = thread::scope(|scope| {
        let output = scope.spawn(|| fixture.walpost(arguments).output(seconds(60)));
        wait_for(seconds(30), "the slot to be active", || output.is_finished() || sql.number(reads) == 1);
        work(&sql);
        output.join().expect("a run of walpost")
    });
    wait_for(seconds(10), "the slot to be gone", || sql.number(slots) == 0);
    output
}

#[test]
fn tail_shows_each_message_and_publishes_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let kind = format!("tail{}", unique());
    let insert = |sql: &Sql| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers) values \
             ('{kind}', 'a', 'First', '{{\"n\": 1}}', '{{\"tenant\": \"x\"}}'), ('{kind}', '', 'NoKey', '{{}}', '{{}}'), \
             ('{kind}', 'b', 'Last', '{{\"n\": 2}}', '{{}}')"
        ));
    };
    let output = tail(&fixture, "tail --messages 3 --json", insert);
    assert_eq!(output.code, 0, "{}", output.stderr);
    let lines: Vec<Value> = output.stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let [first, poison, last] = lines.as_slice() else { panic!("{}", output.stdout) };
    assert_eq!(first["topic"], format!("outbox.event.{kind}"));
    assert_eq!((&first["key"], &first["value"]), (&Value::from("a"), &Value::from("{\"n\": 1}")));
    assert_eq!(
        (&first["headers"]["eventType"], &first["headers"]["tenant"]),
        (&Value::from("First"), &Value::from("x"))
    );
    assert_eq!((&poison["fate"], &poison["row"]["event_type"]), (&Value::from("poison"), &Value::from("NoKey")));
    assert_eq!(last["headers"]["eventType"], "Last");

    let output = tail(&fixture, "tail -n 3", insert);
    assert_eq!(output.stdout.lines().count(), 3, "{}", output.stdout);
    assert!(output.stdout.starts_with(&format!("outbox.event.{kind}  key=a  {{\"n\": 1}}  id=")), "{}", output.stdout);
    assert!(output.stdout.contains("(cannot be sent: ") && !output.stdout.contains("token="), "{}", output.stdout);
    assert_eq!(kafka.count(&[&format!("outbox.event.{kind}")]), 0);
}

#[test]
fn tail_ends_when_it_retains_too_much_wal() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let open = fixture.sql();
    let output = tail(&fixture, "tail --max-wal 20 --seconds 50", |sql| {
        // The slot retains WAL from the start of the oldest open transaction.
        open.execute("begin; select pg_current_xact_id()");
        for _ in 0..30 {
            sql.execute("select pg_logical_emit_message(false, 'filler', repeat('x', 1000000))");
        }
    });
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert!(output.stderr.contains("--max-wal"), "{}", output.stderr);
}

#[test]
fn tail_names_a_missing_publication_or_column() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let output = fixture.walpost("tail").output(seconds(30));
    assert_eq!(output.code, 78, "{}", output.stderr);
    assert!(output.stderr.contains("there is no publication walpost"), "{}", output.stderr);
    fixture.walpost("setup").succeeds(seconds(30));
    let output = fixture.walpost("tail --compare").output(seconds(30));
    assert_eq!(output.code, 78, "{}", output.stderr);
    assert!(output.stderr.contains("published_at"), "{}", output.stderr);
}

#[test]
fn a_comparison_that_compared_nothing_fails() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Laravel);
    let output = tail(&fixture, "tail --compare --seconds 8 --json", |sql| {
        sql.execute(
            "insert into outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload) \
             values (gen_random_uuid(), 'order', 'a', 'Placed', '{}')",
        );
    });
    assert_eq!(output.code, 1, "{}", output.stderr);
    assert_eq!(output.json()["too_recent"], 1);
}

#[test]
fn a_comparison_finds_a_missed_row_by_its_time_where_the_id_is_a_uuid() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Debezium);
    let insert =
        |key: &str| format!("insert into outbox_messages values (gen_random_uuid(), 'order', '{key}', 'Placed', '1');");
    fixture.sql().execute(&format!(
        "alter table outbox_messages add created_at timestamptz default now(), add status text default 'SENT'; {}
         create publication walpost for table outbox_messages where (aggregateid <> 'missed') with (publish = 'insert')",
        insert("early")
    ));
    fixture.walpost("setup").succeeds(seconds(30));
    let file = new_dir(&fixture.name).join("walpost.toml");
    std::fs::write(&file, "columns.published_at = \"status = 'SENT'\"").expect("a file");
    let arguments = format!("tail --compare --seconds 8 --json -c {}", file.display());
    let output = tail(&fixture, &arguments, |sql| sql.execute(&(insert("a") + &insert("missed"))));
    let report = output.json();
    assert_eq!((&report["marked"], &report["marked_and_not_in_the_log"]), (&1.into(), &1.into()), "{report}");
}

#[test]
fn control_characters_of_a_row_reach_no_terminal() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    kafka.create_topic(&format!("outbox.event.{}", fixture.name), 1, &[("max.message.bytes", "2000")]);
    let text = "E'\\x1b[31mred\\u009b0m\\u202e\\nstate streaming'";
    let insert = format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers)
         values ('{}', {text}, {text}, to_jsonb({text} || repeat('x', 5000)), jsonb_build_object({text}, {text}))",
        fixture.name
    );
    let mut printed = vec![("tail", tail(&fixture, "tail -n 1", |sql| sql.execute(&insert)).stdout)];
    printed.push(("tail --json", tail(&fixture, "tail -n 1 --json", |sql| sql.execute(&insert)).stdout));
    let unsendable = format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ({text}, 'k', {text}, '{{}}')"
    );
    printed.push(("tail of an unsendable row", tail(&fixture, "tail -n 1", |sql| sql.execute(&unsendable)).stdout));
    printed.push(("doctor", fixture.walpost("doctor").output(seconds(60)).stdout));

    // Without its own headers, the relay describes a record by those of the row.
    let stopping = fixture.walpost("run").env("WALPOST_ON_POISON", "stop");
    let relay = stopping.env("WALPOST_HEADERS_EVENT_TYPE", "").spawn();
    relay.wait_state("stopped", seconds(40));
    let status = fixture.walpost("status").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port));
    printed.push(("status", status.output(seconds(30)).stdout));
    relay.stop();

    let parking = fixture.walpost("run --until-caught-up").env("WALPOST_HEADERS_EVENT_TYPE", "eventType");
    printed.push(("the log", parking.succeeds(seconds(60)).stderr));
    let id = fixture.sql().value("select min(id) from walpost.parked_messages where reason = 'too_large'");
    printed.push(("parked list", fixture.walpost("parked list").succeeds(seconds(30)).stdout));
    printed.push(("parked show", fixture.walpost("parked show").arg(id).succeeds(seconds(30)).stdout));
    for (command, output) in printed {
        assert!(output.contains("[31mred"), "{command} does not show the row: {output}");
        assert!(
            !output.contains(['\u{1b}', '\u{9b}', '\u{202e}']) && !output.contains("\nstate streaming"),
            "{command}: {output:?}"
        );
    }
}

#[test]
fn tail_omits_a_row_that_an_update_has_moved_to_another_partition() {
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::without_setup(&postgres, Kafka::shared(), TablePreset::Walpost);
    fixture.sql().execute(
        "drop table outbox_messages;
         create table outbox_messages (id bigserial, aggregate_type text default 'moved', aggregate_id text default 'k',
             payload text, published_at timestamptz) partition by list (published_at);
         create table outbox_new partition of outbox_messages for values in (null);
         create table outbox_done partition of outbox_messages default",
    );
    fixture.walpost("setup").succeeds(seconds(30));
    let output = tail(&fixture, "tail -n 2 --json", |sql| {
        sql.execute(
            "insert into outbox_messages (payload) values ('first'); update outbox_messages set published_at = now();
             insert into outbox_messages (payload) values ('last')",
        );
    });
    let value = |line| serde_json::from_str::<Value>(line).expect("JSON")["value"].clone();
    assert_eq!(output.stdout.lines().map(value).collect::<Vec<_>>(), ["first", "last"], "{output:?}");
}

//! `walpost tail` shows what would be published, publishes nothing, and leaves nothing behind.

use std::thread;

use serde_json::Value;

use crate::kit::*;

/// Runs it, does `work` when it has begun to read, and returns what it printed.
#[track_caller]
fn tail(scene: &Scene, arguments: &str, work: impl FnOnce(&Sql)) -> Output {
    let sql = scene.sql();
    let slots = "select count(*) filter (where active) from pg_replication_slots where slot_name like 'walpost_tail_%' and \
                 database = current_database()";
    // The first reply comes after the comparison has taken its baseline.
    let reads = "select count(*) from pg_replication_slots s join pg_stat_replication r on r.pid = s.active_pid \
                 where slot_name like 'walpost_tail_%' and database = current_database() and reply_time is not null";
    let output = thread::scope(|scope| {
        let output = scope.spawn(|| scene.walpost(arguments).output(seconds(60)));
        wait_for(seconds(30), "a slot that is read", || output.is_finished() || sql.number(reads) == 1);
        work(&sql);
        output.join().expect("a run of walpost")
    });
    wait_for(seconds(10), "the slot to be gone", || sql.number(slots) == 0);
    output
}

#[test]
fn shows_each_message_and_what_could_not_be_sent_and_publishes_nothing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let scene = Scene::new(&postgres, kafka, Table::Walpost);
    let kind = format!("tail{}", unique());
    let insert = |sql: &Sql| {
        sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers) values \
             ('{kind}', 'a', 'First', '{{\"n\": 1}}', '{{\"tenant\": \"x\"}}'), ('{kind}', '', 'NoKey', '{{}}', '{{}}'), \
             ('{kind}', 'b', 'Last', '{{\"n\": 2}}', '{{}}')"
        ));
    };
    let output = tail(&scene, "tail --messages 3 --json", insert);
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

    let output = tail(&scene, "tail -n 3", insert);
    assert_eq!(output.stdout.lines().count(), 3, "{}", output.stdout);
    assert!(output.stdout.starts_with(&format!("outbox.event.{kind}  a  id=")), "{}", output.stdout);
    assert!(output.stdout.contains("(cannot be sent: "), "{}", output.stdout);
    assert_eq!(kafka.count(&[&format!("outbox.event.{kind}")]), 0);
}

#[test]
fn ends_when_the_server_keeps_too_much_log_for_it() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let scene = Scene::new(&postgres, kafka, Table::Walpost);
    let open = scene.sql();
    let output = tail(&scene, "tail --max-wal 20 --seconds 50", |sql| {
        // The log is needed from the beginning of the oldest open transaction on.
        open.execute("begin; select pg_current_xact_id()");
        for _ in 0..30 {
            sql.execute("select pg_logical_emit_message(false, 'filler', repeat('x', 1000000))");
        }
    });
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert!(output.stderr.contains("--max-wal"), "{}", output.stderr);
}

#[test]
fn says_what_is_missing() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let scene = Scene::without_setup(&postgres, kafka, Table::Walpost);
    let output = scene.walpost("tail").output(seconds(30));
    assert_eq!(output.code, 78, "{}", output.stderr);
    assert!(output.stderr.contains("there is no publication walpost"), "{}", output.stderr);
    scene.walpost("setup").succeeds(seconds(30));
    let output = scene.walpost("tail --compare").output(seconds(30));
    assert_eq!(output.code, 78, "{}", output.stderr);
    assert!(output.stderr.contains("published_at"), "{}", output.stderr);
}

#[test]
fn a_comparison_that_came_too_early_to_compare_anything_is_no_success() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let scene = Scene::new(&postgres, kafka, Table::Laravel);
    let output = tail(&scene, "tail --compare --seconds 8 --json", |sql| {
        sql.execute(
            "insert into outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload) \
             values (gen_random_uuid(), 'order', 'a', 'Placed', '{}')",
        );
    });
    assert_eq!(output.code, 1, "{}", output.stderr);
    assert!(output.stdout.contains("\"too_recent\":1"), "{}", output.stdout);
}

#[test]
fn a_comparison_finds_a_missed_row_by_its_time_where_the_id_is_a_uuid() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let scene = Scene::without_setup(&postgres, kafka, Table::Debezium);
    let insert =
        |key: &str| format!("insert into outbox_messages values (gen_random_uuid(), 'order', '{key}', 'Placed', '1');");
    scene.sql().execute(&format!(
        "alter table outbox_messages add created_at timestamptz default now(), add status text default 'SENT'; {}
         create publication walpost for table outbox_messages where (aggregateid <> 'missed') with (publish = 'insert')",
        insert("early")
    ));
    scene.walpost("setup").succeeds(seconds(30));
    let file = new_dir(&scene.name).join("walpost.toml");
    std::fs::write(&file, "columns.published_at = \"status = 'SENT'\"").expect("a file");
    let arguments = format!("tail --compare --seconds 8 --json -c {}", file.display());
    let output = tail(&scene, &arguments, |sql| sql.execute(&(insert("a") + &insert("missed"))));
    for part in ["\"marked\":1,", "\"marked_and_not_in_the_log\":1,"] {
        assert!(output.stdout.contains(part), "{}{}", output.stdout, output.stderr);
    }
}

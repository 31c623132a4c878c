//! walpost takes over from a polling relay and hands back to it while the application writes. Every row arrives once
//! and in the order of its key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use serde_json::Value;

use kit::*;

/// The number of rows that the polling relay claims at once.
const BATCH: u64 = 500;
/// The interval between two polls of the table.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// One in this many rows fails at the first attempt.
const FAILS_EVERY: u64 = 499;

/// The SQL with which a polling relay tracks its progress.
#[derive(Clone, Copy)]
struct Progress {
    is_pending: &'static str,
    /// The statement for sent rows, without its WHERE clause.
    settle: &'static str,
}

const BY_TIME: Progress =
    Progress { is_pending: "published_at is null", settle: "update outbox_messages set published_at = now()" };

/// A typical Laravel polling relay. It claims a batch of unpublished rows in id order, publishes them, waits for the
/// acknowledgements, and marks them. At the first failure, it counts the attempt and postpones the row. Later rows then
/// wait, which preserves the order of each key.
struct PollingRelay {
    stop: Arc<AtomicBool>,
    published: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl PollingRelay {
    fn start(fixture: &OutboxFixture, kafka: &Kafka, progress: Progress) -> PollingRelay {
        let (stop, published) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, count) = (Arc::clone(&stop), Arc::clone(&published));
        let (sql, table) = (fixture.sql(), fixture.table);
        let mut config = kafka.client_config();
        config.set("enable.idempotence", "true").set("linger.ms", "1").set("partitioner", "murmur2_random");
        let producer: BaseProducer = config.create().expect("a producer");
        let thread = thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let rows = round(&sql, table, progress, &producer);
                count.fetch_add(rows, Ordering::Relaxed);
                if rows < BATCH {
                    pace(std::time::Instant::now() + POLL_EVERY);
                }
            }
        });
        PollingRelay { stop, published, thread }
    }

    fn published(&self) -> u64 {
        self.published.load(Ordering::Relaxed)
    }

    /// Stops the polling relay after its current batch.
    fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("a polling relay that did not fail");
    }
}

/// Processes one batch, and returns the number of rows that were published.
fn round(sql: &Sql, table: TablePreset, progress: Progress, producer: &BaseProducer) -> u64 {
    let Progress { is_pending, settle } = progress;
    let (topic, event_type, is_due) = match table {
        TablePreset::LaravelTopic => ("topic", "null", "available_at <= clock_timestamp()"),
        _ => ("'outbox.event.' || aggregate_type", "event_type", "true"),
    };
    sql.execute("begin");
    let rows = sql.rows(&format!(
        "select message_id, {topic}, aggregate_id, {event_type}, payload::text, \
                (id % {FAILS_EVERY} = 0 and attempts = 0)::text, ({is_due})::text \
         from outbox_messages where {is_pending} order by id limit {BATCH} for update skip locked"
    ));
    let is = |row: &[Option<String>], column: usize| row[column].as_deref() == Some("true");
    let sent = rows.iter().take_while(|row| !is(row, 5) && is(row, 6)).count();
    for row in &rows[..sent] {
        let [id, topic, key, event_type, payload, ..] = row.as_slice() else { panic!("seven columns") };
        let header = |key, value| Header { key, value };
        let mut headers =
            OwnedHeaders::new().insert(header("id", id.as_deref())).insert(header("origin", Some(POLLER)));
        if let Some(event_type) = event_type {
            headers = headers.insert(header("eventType", Some(event_type.as_str())));
        }
        let (topic, key) = (topic.as_deref().expect("a topic"), key.as_deref().expect("a key"));
        let record = BaseRecord::to(topic).key(key).payload(payload.as_deref().expect("a payload")).headers(headers);
        producer.send(record).map_err(|(error, _)| error).expect("room for a record");
    }
    producer.flush(seconds(60)).expect("acknowledgements");
    let ids = |rows: &[Vec<Option<String>>]| {
        let ids: Vec<String> = rows.iter().filter_map(|row| row[0].as_ref()).map(|id| format!("'{id}'")).collect();
        ids.join(",")
    };
    if sent > 0 {
        sql.execute(&format!("{settle} where message_id in ({})", ids(&rows[..sent])));
    }
    if let Some(failed) = rows.get(sent).filter(|row| is(row, 5)) {
        let put_off = match table {
            TablePreset::LaravelTopic => "available_at = clock_timestamp() + interval '50 ms'",
            _ => "last_error = 'timed out'",
        };
        let id = ids(std::slice::from_ref(failed));
        sql.execute(&format!("update outbox_messages set attempts = attempts + 1, {put_off} where message_id = {id}"));
    }
    sql.execute("commit");
    sent as u64
}

#[test]
fn switching_from_a_polling_relay_and_back_publishes_each_row_once_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for table in [TablePreset::Laravel, TablePreset::LaravelTopic] {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, table);
        let workload = fixture.workload().transactions_per_second(30);
        let load = workload.start();
        let poller = PollingRelay::start(&fixture, kafka, BY_TIME);
        wait_for(seconds(40), "the polling relay to publish", || poller.published() > 500);

        // Both relays are installed side by side, and no row is published twice.
        fixture.walpost("setup").succeeds(seconds(30));
        let topic = &workload.topics()[0];
        let doctor = |partitioner: &str| {
            let doctor =
                fixture.walpost("doctor --json --topic").arg(topic).env("WALPOST_ROUTE_PARTITIONER", partitioner);
            doctor.output(seconds(60)).check("kafka.partitioner")
        };
        assert_eq!(doctor("murmur2").outcome, "ok");
        let wrong = doctor("crc32");
        assert!(wrong.outcome == "fail" && wrong.remedy.contains("route.partitioner = \"murmur2\""), "{wrong:?}");
        let seen = fixture.walpost("tail --compare --json --seconds 14").succeeds(seconds(60)).json();
        println!("{}: {seen}", table.preset());
        assert!(seen["marked"].as_u64().is_some_and(|marked| marked > 0), "{seen}");
        assert_eq!(
            (&seen["unmarked"], &seen["marked_and_not_in_the_log"]),
            (&Value::from(0), &Value::from(0)),
            "{seen}"
        );

        // The polling relay stops while the application keeps writing.
        poller.stop();
        let before = load.committed();
        wait_for(seconds(40), "rows that no relay has published", || load.committed() > before + 300);
        let filled = fixture.walpost("backfill --where-unpublished --yes --json").succeeds(seconds(60)).json();
        assert!(filled["rows"].as_u64().is_some_and(|rows| rows >= 300), "{filled}");
        let again = fixture.walpost("backfill --where-unpublished --yes").succeeds(seconds(60));
        assert!(again.stdout.starts_with("nothing to publish"), "{}", again.stdout);
        // For one of the tables, walpost marks the rows that it publishes.
        let marks = table == TablePreset::Laravel;
        let after_publish = if marks { "mark" } else { "keep" };
        let relay = fixture.walpost("run").env("WALPOST_AFTER_PUBLISH", after_publish).spawn();
        relay.wait_published(300, seconds(40));
        if marks {
            wait_for(seconds(40), "marks", || {
                relay.metric("walpost_rows_marked_total", "").is_some_and(|rows| rows > 300.0)
            });
        }
        let refused = fixture.walpost("hand-back --yes").output(seconds(30));
        assert_eq!(refused.code, 75, "{}", refused.stderr);
        assert!(refused.stderr.contains("stop that relay first"), "{}", refused.stderr);
        relay.stop();

        // From now on an unmarked row may be one that walpost has published.
        let again = fixture.walpost("backfill --where-unpublished --yes").output(seconds(60));
        assert_eq!(again.code, 78, "{}", again.stderr);
        assert!(again.stderr.contains("no longer identifies the unpublished rows"), "{}", again.stderr);
        fixture.walpost("setup --adopt").succeeds(seconds(30));
        let adopted = fixture.walpost("backfill --where-unpublished --yes").output(seconds(60));
        assert_eq!(adopted.code, 78, "{}", adopted.stderr);

        // walpost hands the outbox back to the polling relay.
        let back = fixture.walpost("hand-back --yes").succeeds(seconds(90));
        assert!(back.stdout.contains("the polling relay can be started"), "{}", back.stdout);
        let poller = PollingRelay::start(&fixture, kafka, BY_TIME);
        wait_for(seconds(40), "the polling relay to publish", || poller.published() > 300);
        let expected = load.stop();
        let sql = fixture.sql();
        wait_for(seconds(60), "the polling relay to finish", || {
            sql.is_true("select not exists (select from outbox_messages where published_at is null)")
        });
        poller.stop();
        let report = kafka.verify(&workload, &expected);
        report.assert_exactly_once();
        println!("{}: {report}", table.preset());
    }
}

/// Switches and returns under load, as a role that has only the privileges from `setup --grants`.
fn assert_exact_round_trip(migration: &str, progress: Progress, settings: &str) {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    let sql = fixture.sql();
    sql.execute(&format!("alter table outbox_messages {migration}; create role relay login replication"));
    let file = new_dir("settings").join("walpost.toml");
    std::fs::write(&file, settings).expect("a file");
    let as_owner = |arguments: &str| fixture.walpost(arguments).env_path("WALPOST_CONFIG", &file);
    let as_relay =
        |arguments: &str| as_owner(arguments).env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name));
    let workload = fixture.workload().transactions_per_second(30);
    let load = workload.start();
    let wait_for_new_rows = || {
        let before = load.committed();
        wait_for(seconds(40), "new rows", || load.committed() > before + 100);
    };
    let poller = PollingRelay::start(&fixture, kafka, progress);
    as_owner("setup --grants relay").succeeds(seconds(30));
    let before_slot = load.committed();
    wait_for(seconds(40), "the polling relay to publish rows of the slot", || poller.published() > before_slot + 100);
    poller.stop();
    wait_for_new_rows();

    as_relay("backfill --where-unpublished --yes").succeeds(seconds(60));
    let relay = as_relay("run").spawn();
    relay.wait_published(100, seconds(40));
    wait_for_new_rows();
    assert_eq!(relay.metric("walpost_warning", "polling_relay"), Some(0.0));
    relay.stop();
    wait_for_new_rows();

    as_relay("hand-back --yes").succeeds(seconds(90));
    let poller = PollingRelay::start(&fixture, kafka, progress);
    wait_for_new_rows();
    let expected = load.stop();
    let is_drained = format!("select not exists (select from outbox_messages where {})", progress.is_pending);
    wait_for(seconds(60), "the polling relay to finish", || sql.is_true(&is_drained));
    poller.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn a_relay_that_deletes_rows_is_replaced_and_returns_without_a_duplicate_slow() {
    let progress = Progress { is_pending: "true", settle: "delete from outbox_messages" };
    assert_exact_round_trip("drop published_at", progress, "after_publish = 'delete'");
}

#[test]
fn a_relay_that_sets_a_status_and_a_time_is_replaced_and_returns_without_a_duplicate_slow() {
    assert_exact_round_trip(
        "add status text not null default 'PENDING', add check ((status = 'SENT') = (published_at is not null))",
        Progress {
            is_pending: "status = 'PENDING'",
            settle: "update outbox_messages set status = 'SENT', published_at = now()",
        },
        "after_publish = 'mark'\ncolumns.published_at = [\"status = 'SENT'\", '+published_at']",
    );
}

/// No relay streams until the backfill is complete. `recover` cannot complete it, because it uses the checkpoint and
/// would omit rows that are older than the slot.
#[test]
fn an_interrupted_backfill_is_completed_only_by_another_backfill_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    let workload = fixture.workload().rows(2_000);
    let expected = workload.run();
    fixture.walpost("setup").succeeds(seconds(30));
    // The creation of the new slot waits for this transaction.
    let open = fixture.sql();
    open.execute("begin; select pg_current_xact_id()");
    let backfill = fixture.walpost("backfill --where-unpublished --yes").spawn();
    backfill.wait_log("waiting for the transactions", seconds(40));
    backfill.kill9();
    open.execute("commit");

    let recover = fixture.walpost("recover --yes").output(seconds(60));
    assert_eq!(recover.code, 78, "{}", recover.stderr);
    assert!(recover.stderr.contains("walpost backfill --where-unpublished"), "{}", recover.stderr);
    let relay = fixture.walpost("run").spawn();
    relay.wait_state("recovering", seconds(40));
    fixture.walpost("backfill --where-unpublished --yes").succeeds(seconds(60));
    relay.wait_streaming();
    kafka.verify(&workload, &expected).assert_exactly_once();
}

/// The backfill recreates the shards' slots one at a time, and does not repeat a completed shard.
#[test]
fn a_sharded_backfill_resumes_with_the_remaining_shards() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    let workload = fixture.workload().rows(2_000);
    let expected = workload.run();
    fixture.walpost("setup --shards 2").succeeds(seconds(60));
    fixture.walpost("backfill --where-unpublished --yes --shard 0").succeeds(seconds(60));
    fixture.walpost("backfill --where-unpublished --yes").succeeds(seconds(60));
    fixture.catch_up(seconds(60));
    kafka.verify_shards(2, &workload, &expected).assert_exactly_once();
}

/// No relay may stream after the last mark, and running `hand-back` again completes the remaining steps.
#[test]
fn a_hand_back_interrupted_after_its_last_mark_can_be_completed() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Laravel);
    fixture.catch_up(seconds(60));
    // This slot does not exist, so the publication belongs to another relay and must stay.
    let mistaken = fixture.walpost("hand-back --yes").slot("nobodys").output(seconds(30));
    assert_eq!(mistaken.code, 78, "{}", mistaken.stderr);
    fixture.walpost("teardown --yes").slot("nobodys").succeeds(seconds(30));
    assert_eq!(fixture.sql().value("select count(*) from pg_publication"), "1");
    fixture
        .sql()
        .execute("update walpost.checkpoint set state = 'recovering', holder = 'walpost hand-back, process 1'");
    let relay = fixture.walpost("run").spawn();
    relay.wait_state("recovering", seconds(40));
    let back = fixture.walpost("hand-back --yes").succeeds(seconds(60));
    assert!(back.stdout.contains("the polling relay can be started"), "{}", back.stdout);
    assert_eq!(
        fixture.sql().value("select count(*) from pg_replication_slots where slot_name = current_database()"),
        "0"
    );
}

/// `hand-back` first requires `setup --shards 1`.
#[test]
fn a_formerly_sharded_outbox_is_handed_back_with_all_rows_marked() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Laravel);
    let sql = fixture.sql();
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    fixture.walpost("setup --shards 2").succeeds(seconds(60));
    let divided = fixture.walpost("hand-back --yes").output(seconds(30));
    assert!(divided.code == 78 && divided.stderr.contains("setup --shards 1"), "{}", divided.stderr);
    let workload = fixture.workload().rows(300);
    let mut expected = workload.run();
    fixture.walpost("setup --shards 1").succeeds(seconds(60));
    let slots = "select count(*) from pg_replication_slots where database = current_database()";
    wait_for(seconds(60), "a single slot", || sql.value(slots) == "1");
    relay.stop();
    expected.extend(workload.run());
    fixture.walpost("hand-back --yes").succeeds(seconds(60));
    assert_eq!(sql.value("select count(*) from outbox_messages where published_at is null"), "0");
    assert_eq!(sql.value(slots), "0");
    kafka.verify_shards(2, &workload, &expected).assert_at_least_once();
}

#[test]
fn setup_warns_about_older_rows_with_shards_and_if_it_cannot_count_them() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    let workload = fixture.workload().rows(20);
    let expected = workload.run();
    let said = fixture.walpost("setup --shards 2").succeeds(seconds(60)).stdout;
    assert_eq!(said.matches("does not send 20 unmarked rows").count(), 1, "{said}");
    assert!(said.contains("The first `walpost run` publishes them"), "{said}");
    fixture.walpost("backfill --where-unpublished --yes").succeeds(seconds(60));
    assert_eq!(kafka.count(&workload.topics().each_ref().map(String::as_str)), expected.len() as u64);
    fixture.walpost("teardown --yes").succeeds(seconds(30));

    // Dividing an existing slot makes its backfill impossible, so its rows need a decision first.
    fixture.sql().execute("update outbox_messages set published_at = null");
    fixture.walpost("setup").succeeds(seconds(30));
    let refused = fixture.walpost("setup --shards 2").output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("the rows that precede it"), "{refused:?}");
    fixture.walpost("setup --accept-gap").succeeds(seconds(30));
    fixture.walpost("setup --shards 2").succeeds(seconds(60));
    fixture.catch_up(seconds(60));
    assert_eq!(fixture.walpost("replay --all --yes --json").succeeds(seconds(60)).json()["published"], 20);
    fixture.walpost("teardown --yes").succeeds(seconds(30));

    // This role can create the slot, but cannot read the table.
    fixture.sql().execute("create role relay login replication");
    fixture.walpost("setup --grants relay").succeeds(seconds(30));
    let as_relay = |arguments: &str| {
        let command = fixture.walpost(arguments).env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name));
        command.succeeds(seconds(30)).stdout
    };
    as_relay("teardown --yes");
    fixture.sql().execute("revoke select on outbox_messages from relay");
    let said = as_relay("setup");
    assert!(said.contains("may have unpublished rows") && said.contains("walpost backfill"), "{said}");
}

#[test]
fn a_hand_back_after_the_polling_relay_has_started_publishes_nothing_again() {
    let postgres = Postgres::start_major(MAJOR);
    for (remedy, expected) in [(&["teardown --yes"][..], "1"), (&["run --until-caught-up", "hand-back --yes"], "1 2 3")]
    {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
        outbox.set("AFTER_PUBLISH", "mark").run("setup");
        outbox.add("1");
        outbox.catch_up();
        outbox.add("2 3");
        outbox.sql.execute("update outbox_messages set published_at = now() where payload = '2'");
        assert!(outbox.refuses("hand-back --yes", 100).contains("`walpost teardown`"));
        assert_eq!(outbox.published(), "1");
        remedy.iter().for_each(|command| _ = outbox.run(command));
        assert_eq!(outbox.published(), expected);
    }
}

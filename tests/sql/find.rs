//! Tests what Postgres tells `find` about rows, parked messages and unsent messages.

use std::time::Duration;

use walpost::database::rows::scans::ScanKind;
use walpost::database::state::receipts::UnsentReason;
use walpost::features::evidence::find::{self, TableRowFacts};
use walpost::features::evidence::mode::CleanupMode;
use walpost::pgoutput::Row;

use super::database::*;
use super::outbox::*;

async fn rows(outbox: &TestOutbox, condition: &str, limit: i64) -> Vec<(Row, TableRowFacts)> {
    let inspected = outbox.cleaner(CleanupMode::Delete { older_than: Duration::ZERO }).await.outbox;
    find::rows(&outbox.client, outbox.version, &inspected, condition, ScanKind::Cheap, limit).await.unwrap()
}

fn text(row: &Row, column: &str) -> Option<String> {
    let index = row.relation.columns.iter().position(|it| it.name == column).unwrap();
    row.text(index).map(|text| String::from_utf8(text.to_vec()).unwrap())
}

/// Returns the name of a row, followed by the facts that are true of it.
fn describe((row, facts): &(Row, TableRowFacts)) -> String {
    let facts = [
        (facts.is_marked, " marked"),
        (!facts.is_passed, " filtered"),
        (facts.is_before_slot, " before_slot"),
        (facts.is_before_interval, " before_interval"),
        (facts.is_before_settings, " before_settings"),
        (facts.is_confirmed, " confirmed"),
        (facts.is_discarded, " discarded"),
        (facts.is_withheld, " withheld"),
    ];
    let names = facts.into_iter().filter_map(|(is_true, name)| is_true.then_some(name));
    format!("{}:{}", text(row, "event_type").unwrap(), String::from_iter(names))
}

#[tokio::test]
async fn each_row_has_the_facts_about_its_fate() {
    let schema = [DEFAULT_TABLE, ADD_MARK, &insert_into("outbox_messages", "earlier")].concat();
    let outbox = TestOutbox::new("find_facts", &schema).await;
    outbox.add("published polled dropped skipped reused").await;
    outbox.update("polled", "published_at = now()").await;
    let dropped = outbox.park("dropped").await;
    outbox.resolve(&[], &[dropped]).await;
    outbox.withhold("skipped", UnsentReason::Skipped).await;
    outbox.withhold("reused", UnsentReason::DeadLetter).await;
    outbox.confirm().await;
    // A row that is younger than the note about its id is another row.
    outbox.update("reused", "message_id = gen_random_uuid()").await;
    let expected = [
        "earlier: before_slot before_interval before_settings confirmed",
        "published: confirmed",
        "polled: marked confirmed",
        "dropped: confirmed discarded",
        "skipped: confirmed withheld",
        "reused:",
    ];
    assert_eq!(Vec::from_iter(rows(&outbox, "true", 10).await.iter().map(describe)), expected);
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_newest_selected_rows_are_listed_oldest_first_as_the_stream_prints_them() {
    let schema = [DEFAULT_TABLE, "ALTER TABLE outbox_messages ADD flag bool DEFAULT true"].concat();
    let outbox = TestOutbox::new("find_rows", &schema).await;
    outbox.add("a1 a2 b1 a3é b2").await;
    outbox.update("a2", "created_at = '2020-01-01 00:00:00.123Z'").await;
    outbox.update("a3é", "created_at = 'infinity'").await;
    let found = rows(&outbox, "aggregate_id = 'a'", 2).await;
    let [(older, older_facts), (newer, newer_facts)] = &found[..] else { panic!("{found:?}") };
    assert_eq!((older_facts.id.as_deref(), older_facts.created_ms), (Some("2"), Some(1_577_836_800_123)));
    assert_eq!((newer_facts.id.as_deref(), newer_facts.created_ms), (Some("4"), None));
    assert_eq!((text(older, "flag").as_deref(), text(older, "payload")), (Some("t"), None));
    assert_eq!(text(newer, "event_type").as_deref(), Some("a3é"));
    outbox.clean_up().await;
}

#[tokio::test]
async fn messages_are_found_by_key_and_by_message_id() {
    let outbox = TestOutbox::new("find_messages", DEFAULT_TABLE).await;
    outbox.add("a1 b1 c1").await;
    let [a, _, c] = [outbox.park("a1").await, outbox.park("b1").await, outbox.park("c1").await];
    let (keys, message_ids) = (vec![&b"a"[..]], vec![outbox.value("c1", "message_id").await]);
    let parked = async |slot: &str, limit: i64| {
        outbox.list(&statement("find", "parked"), &[&vec![slot], &keys, &message_ids, &limit]).await
    };
    assert_eq!(parked(&outbox.slot, 10).await, format!("{a} {c}"));
    assert_eq!(parked(&outbox.slot, 1).await, a.to_string());
    assert_eq!(parked("another", 10).await, "");

    // The latest outcome counts, and the padding of a char(n) id does not.
    let notes = "INSERT INTO walpost.unsent_messages (outbox, message_id, outcome) \
                 VALUES ('orders', '7', 'skipped'), ('orders', '7  ', 'dead_letter'), ('invoices', '7', 'discarded')";
    outbox.sql(notes).await;
    assert_eq!(outbox.list(&statement("find", "unsent"), &[&"orders", &"7"]).await, "dead_letter");

    let is_now = format!("SELECT (({})::timestamptz = now())::text", statement("find", "time"));
    assert_eq!(outbox.one(&is_now).await, "true");
    outbox.clean_up().await;
}

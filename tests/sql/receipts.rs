//! Tests the cleanup of rows that only their receipts identify. No test here moves the horizon.

use std::time::Duration;

use walpost::database::state::receipts::ReceiptOutcome;
use walpost::features::cleanup::by_receipts::ReceiptScan;
use walpost::features::cleanup::cleaner::Cleaner;
use walpost::features::evidence::mode::CleanupMode;

use super::database::*;
use super::outbox::*;

/// Runs a whole pass, and returns the number of marked or deleted rows.
async fn apply(outbox: &TestOutbox, cleaner: &Cleaner, scan: &mut ReceiptScan) -> u64 {
    let mut changed = 0;
    while !scan.is_over() {
        changed += scan.step(&outbox.client, &cleaner.outbox, Some(cleaner)).await.unwrap();
    }
    changed
}

async fn stages(outbox: &TestOutbox) -> String {
    outbox.list("SELECT stage FROM walpost.receipts ORDER BY id", &[]).await
}

async fn marked(outbox: &TestOutbox) -> String {
    outbox.list("SELECT event_type FROM outbox_messages WHERE published_at IS NOT NULL ORDER BY id", &[]).await
}

#[tokio::test]
async fn a_receipt_deletes_its_own_row_but_not_a_later_one_with_the_same_id() {
    let outbox = TestOutbox::new("receipts_rows", DEFAULT_TABLE).await;
    outbox.add("published reused young unpublished").await;
    outbox.publish("published reused young").await;
    outbox.update("reused", "message_id = gen_random_uuid()").await;
    outbox.update("young", "created_at = now()").await;
    assert_eq!(outbox.prune("--dry-run").await.unwrap()["would_delete"], 1);
    outbox.prune("--yes").await.unwrap();
    assert_eq!(outbox.names().await, "reused young unpublished");
    let needed = "SELECT encode(keys[1], 'escape') FROM walpost.receipts WHERE stage = 'new'";
    assert_eq!(outbox.list(needed, &[]).await, "3\\000");
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_receipt_of_a_parked_message_counts_once_the_message_is_resolved() {
    let outbox = TestOutbox::new("receipts_parked", DEFAULT_TABLE).await;
    outbox.add("retried discarded parked").await;
    let [retried, discarded, parked] =
        [outbox.park("retried").await, outbox.park("discarded").await, outbox.park("parked").await];
    let (table, tables) = (outbox.table().await.oid, statement("receipts", "pending"));
    let pending = async || outbox.list(&tables, &[&outbox.slot, &vec![1, table]]).await;
    assert_eq!(pending().await, "");
    outbox.prune("--yes").await.unwrap();
    assert_eq!(outbox.names().await, "retried discarded parked");

    outbox.resolve(&[retried], &[discarded]).await;
    let outcomes = "SELECT outcome FROM walpost.receipts ORDER BY id";
    assert_eq!(outbox.list(outcomes, &[]).await, "published discarded null");
    assert_eq!(pending().await, table.to_string());
    outbox.sql("UPDATE walpost.parked_messages SET parked_at = now() - interval '1 hour'").await;
    let hours = format!("SELECT round(seconds / 3600) FROM ({}) wait (seconds)", statement("receipts", "oldest_wait"));
    assert_eq!(outbox.list(&hours, &[&outbox.slot, &table, &vec![&outbox.slot]]).await, "1");
    outbox.prune("--yes").await.unwrap();
    assert_eq!((&*outbox.names().await, &*stages(&outbox).await), ("parked", "parked"));

    let without_receipts =
        statement("cleanup", "parked_up_to").replace("is_counted", &statement("cleanup", "lacks_receipt"));
    assert_eq!(outbox.list(&without_receipts, &[&parked]).await, "0");
    outbox.sql("DELETE FROM walpost.receipts").await;
    assert_eq!(outbox.list(&without_receipts, &[&parked]).await, parked.to_string());
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_mark_keeps_the_receipt_for_pruning_and_an_existing_mark_is_counted() {
    let outbox = TestOutbox::new("receipts_marks", &[DEFAULT_TABLE, ADD_MARK].concat()).await;
    outbox.add("published polled unpublished").await;
    outbox.publish("published polled").await;
    outbox.update("polled", "published_at = '2020-01-01'").await;
    let mut scan = ReceiptScan::default();
    assert_eq!(apply(&outbox, &outbox.cleaner(CleanupMode::Mark).await, &mut scan).await, 1);
    assert_eq!(scan.marked_before, 1);
    assert_eq!(outbox.value("polled", "published_at::date").await, "2020-01-01");
    assert_eq!((&*marked(&outbox).await, &*stages(&outbox).await), ("published polled", "marked marked"));
    outbox.prune("--yes").await.unwrap();
    assert_eq!((&*outbox.names().await, &*stages(&outbox).await), ("unpublished", ""));
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_receipt_waits_for_a_row_that_is_not_visible_yet() {
    let outbox = TestOutbox::new("receipts_waiting", &[DEFAULT_TABLE, ADD_MARK].concat()).await;
    let cleaner = outbox.cleaner(CleanupMode::Mark).await;
    let writer = connect(&outbox.config).await;
    writer.batch_execute(&format!("BEGIN; {}", insert_into("outbox_messages", "late"))).await.unwrap();
    let row = writer.query_one("SELECT id::text, message_id::text FROM outbox_messages", &[]).await.unwrap();
    outbox.store_receipt(row.get(0), row.get(1), ReceiptOutcome::Published).await;
    assert_eq!(apply(&outbox, &cleaner, &mut ReceiptScan::default()).await, 0);
    assert_eq!(stages(&outbox).await, "waiting");

    writer.batch_execute("COMMIT").await.unwrap();
    outbox.wait_for_older_transactions().await;
    assert_eq!(apply(&outbox, &cleaner, &mut ReceiptScan::default()).await, 1);
    assert_eq!((&*marked(&outbox).await, &*stages(&outbox).await), ("late", "marked"));
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_sampling_pass_leaves_a_batch_whose_sample_is_young() {
    let outbox = TestOutbox::new("receipts_sample", DEFAULT_TABLE).await;
    // The sample of 21 rows has those with odd ids.
    let names = Vec::from_iter((1..=21).map(|id| id.to_string())).join(" ");
    outbox.add(&names).await;
    outbox.publish(&names).await;
    outbox.sql("UPDATE outbox_messages SET created_at = now() WHERE id <> 2").await;
    let cleaner = outbox.cleaner(CleanupMode::Delete { older_than: Duration::from_secs(3600) }).await;
    assert_eq!(apply(&outbox, &cleaner, &mut ReceiptScan::sampling()).await, 0);
    outbox.update("21", "created_at = now() - interval '2 hours'").await;
    assert_eq!(apply(&outbox, &cleaner, &mut ReceiptScan::sampling()).await, 2);
    assert_eq!(outbox.names().await, names.replace(" 2 ", " ").replace(" 21", ""));
    outbox.clean_up().await;
}

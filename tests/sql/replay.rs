//! Tests which rows `replay` selects, and in which order.

use std::time::Duration;

use walpost::store::receipts::UnsentReason;
use walpost::table::cleanup::CleanupMode;
use walpost::table::criteria::{RowCriteria, RowIds};
use walpost::table::replay;
use walpost::table::scans::ScanKind;

use super::outbox::*;

/// Returns the ids of the selected rows, and how many parked, discarded and filtered rows are left out.
async fn select(outbox: &TestOutbox, criteria: &RowCriteria, ordering_scope: Option<&str>) -> (String, [u64; 3]) {
    let inspected = outbox.cleaner(CleanupMode::Delete { older_than: Duration::ZERO }).await.outbox;
    let rows = replay::rows(&outbox.client, &inspected, criteria, ScanKind::Cheap, ordering_scope).await.unwrap();
    let left_out = rows.left_out();
    (rows.ids().join(" "), [left_out.parked, left_out.discarded, left_out.filtered])
}

#[tokio::test]
async fn the_later_rows_of_a_key_follow_the_chosen_ones_only_to_their_own_topic() {
    let outbox = TestOutbox::new("replay_keys", DEFAULT_TABLE).await;
    outbox.add("a1 b1 a2 c1 b2 a3 c2").await;
    let third_and_fourth = RowCriteria { ids: Some(RowIds::Range(3, 4)), ..RowCriteria::default() };
    assert_eq!(select(&outbox, &third_and_fourth, None).await, ("3 4".to_owned(), [0; 3]));
    assert_eq!(select(&outbox, &third_and_fourth, Some("aggregate_id")).await, ("3 4 6 7".to_owned(), [0; 3]));
    let of_key = RowCriteria { keys: vec!["a".to_owned()], ..third_and_fourth };
    assert_eq!(select(&outbox, &of_key, Some("aggregate_id")).await, ("3 6".to_owned(), [0; 3]));
    outbox.clean_up().await;
}

#[tokio::test]
async fn parked_and_discarded_rows_are_left_out_but_a_skipped_one_is_not() {
    let outbox = TestOutbox::new("replay_unsent", DEFAULT_TABLE).await;
    outbox.add("published parked discarded skipped reused").await;
    outbox.park("parked").await;
    let discarded = [outbox.park("discarded").await, outbox.park("reused").await];
    outbox.resolve(&[], &discarded).await;
    outbox.withhold("skipped", UnsentReason::Skipped).await;
    outbox.update("reused", "message_id = gen_random_uuid()").await;
    assert_eq!(select(&outbox, &RowCriteria::default(), None).await, ("1 4 5".to_owned(), [1, 1, 0]));
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_row_that_the_publication_excludes_is_replayed_only_if_it_has_a_receipt() {
    let outbox = TestOutbox::new("replay_filtered", DEFAULT_TABLE).await;
    outbox.add("passed archived unpublished").await;
    outbox.publish("archived").await;
    let archive = "CREATE TABLE archive () INHERITS (outbox_messages); \
                   INSERT INTO archive SELECT * FROM outbox_messages WHERE id > 1; \
                   DELETE FROM ONLY outbox_messages WHERE id > 1";
    outbox.sql(archive).await;
    assert_eq!(select(&outbox, &RowCriteria::default(), None).await, ("1 2".to_owned(), [0, 0, 1]));
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_successors_of_a_selection_are_the_newer_rows_of_its_keys() {
    let outbox = TestOutbox::new("replay_successors", DEFAULT_TABLE).await;
    outbox.add("a1 b1 a2 c1 d1").await;
    let inspected = outbox.cleaner(CleanupMode::Delete { older_than: Duration::ZERO }).await.outbox;
    let (client, criteria) = (&outbox.client, RowCriteria { ids: Some(RowIds::Range(1, 4)), ..RowCriteria::default() });
    let sent = replay::rows(client, &inspected, &criteria, ScanKind::Cheap, Some("aggregate_id")).await.unwrap();
    outbox.add("a3 d2 c2 a4").await;
    outbox.sql("DELETE FROM outbox_messages WHERE id = 4").await;
    let (newer, vanished) = sent.successors(client, &inspected).await.unwrap();
    assert_eq!((newer.ids(), vanished), (vec!["6", "9"], vec!["c".to_owned()]));

    outbox.park("a1").await;
    assert_eq!(sent.count_parked(client, &inspected, false).await.unwrap(), 1);
    assert_eq!(newer.count_parked(client, &inspected, false).await.unwrap(), 0);
    assert_eq!(newer.count_parked(client, &inspected, true).await.unwrap(), 1);
    outbox.clean_up().await;
}

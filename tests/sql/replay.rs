//! Tests which rows `replay` selects, and in which order.

use std::time::Duration;

use walpost::database::rows::criteria::{RowCriteria, RowIds};
use walpost::database::rows::scans::ScanKind;
use walpost::database::state::receipts::UnsentReason;
use walpost::features::evidence::mode::CleanupMode;
use walpost::features::replay::{self, Doubt, KeyChecks, KeyRules, RowsToReplay};

use super::outbox::*;

fn rules(key: &str) -> KeyRules {
    KeyRules { key: key.to_owned(), is_exact: true, checks: None }
}

async fn ids(outbox: &TestOutbox, rows: &RowsToReplay) -> String {
    let (mut pages, mut ids) = (rows.pages(&outbox.client), Vec::new());
    while let Some(page) = pages.next_page().await.unwrap() {
        ids.extend(page.into_iter().map(|row| row.id));
    }
    ids.join(" ")
}

/// Returns the ids of the selected rows, and how many parked, discarded and filtered rows are left out.
async fn select(outbox: &TestOutbox, criteria: &RowCriteria, key: Option<&str>) -> (String, [u64; 3]) {
    let inspected = outbox.cleaner(CleanupMode::Delete { older_than: Duration::ZERO }).await.outbox;
    let rows =
        replay::rows(&outbox.client, &inspected, criteria, "false", ScanKind::Cheap, key.map(rules)).await.unwrap();
    let left_out = rows.summary.left_out;
    (ids(outbox, &rows).await, [left_out.parked, left_out.discarded, left_out.filtered])
}

#[tokio::test]
async fn a_key_is_in_doubt_if_its_last_row_is_old_or_an_undelivered_row_precedes_the_selection() {
    let outbox = TestOutbox::new("replay_doubts", DEFAULT_TABLE).await;
    outbox.add("a1 b1 c1 a2 b2 c2 d1 d2").await;
    let inspected = outbox.cleaner(CleanupMode::Delete { older_than: Duration::ZERO }).await.outbox;
    let criteria = RowCriteria { ids: Some(RowIds::Range(4, 7)), ..RowCriteria::default() };
    let checks = KeyChecks { is_recent: "id NOT IN (1, 5, 7)".to_owned(), is_undelivered: "id IN (3, 4)".to_owned() };
    // If a key stands for several, any of its rows can be the last one.
    for (is_exact, pruned) in [(true, "b"), (false, "b d")] {
        let rules = KeyRules { is_exact, checks: Some(checks.clone()), ..rules("aggregate_id") };
        let rows =
            replay::rows(&outbox.client, &inspected, &criteria, "false", ScanKind::Cheap, Some(rules)).await.unwrap();
        let doubts = Vec::from_iter(rows.summary.doubts.iter().map(|(doubt, keys)| (*doubt, keys.first.join(" "))));
        assert_eq!(doubts, [(Doubt::Pruned, pruned.to_owned()), (Doubt::Overtaking, "c".to_owned())]);
    }
    outbox.clean_up().await;
}

#[tokio::test]
async fn a_large_selection_is_read_in_pages_and_its_keys_in_portions() {
    let outbox = TestOutbox::new("replay_pages", DEFAULT_TABLE).await;
    let insert = "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) SELECT 'order', n, 'Placed'";
    outbox.sql(&format!("{insert} FROM generate_series(1, 12000) n")).await;
    let inspected = outbox.cleaner(CleanupMode::Delete { older_than: Duration::ZERO }).await.outbox;
    let (client, criteria) = (&outbox.client, RowCriteria::default());
    let rows = replay::rows(client, &inspected, &criteria, "false", ScanKind::Cheap, Some(rules("aggregate_id")))
        .await
        .unwrap();
    assert_eq!(ids(&outbox, &rows).await, Vec::from_iter((1..=12_000).map(|id| id.to_string())).join(" "));
    outbox.sql(&format!("{insert} FROM unnest('{{12000, 1, 5001}}'::int[]) n")).await;
    let mut pages = rows.pages(client);
    for successor in ["12002", "12003", "12001"] {
        let ends = pages.next_key_ends(1).await.unwrap();
        assert_eq!(ids(&outbox, &ends.successors(client, &inspected).await.unwrap()).await, successor);
    }
    outbox.clean_up().await;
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
    let sent = replay::rows(client, &inspected, &criteria, "false", ScanKind::Cheap, Some(rules("aggregate_id")))
        .await
        .unwrap();
    outbox.add("a3 d2 c2 a4").await;
    outbox.sql("DELETE FROM outbox_messages WHERE id = 4").await;
    let ends = sent.pages(client).next_key_ends(usize::MAX).await.unwrap();
    let newer = ends.successors(client, &inspected).await.unwrap();
    assert_eq!(ids(&outbox, &newer).await, "6 9");
    assert_eq!(ends.vanished(client, &inspected).await.unwrap().first, ["c"]);

    outbox.park("a1").await;
    assert_eq!(sent.count_parked(client, &inspected, false).await.unwrap(), 1);
    assert_eq!(newer.count_parked(client, &inspected, false).await.unwrap(), 0);
    assert_eq!(newer.count_parked(client, &inspected, true).await.unwrap(), 1);
    outbox.clean_up().await;
}

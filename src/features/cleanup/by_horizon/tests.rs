//! Tests of which rows a scan marks or deletes.

use super::*;

fn version(id: i64) -> RowVersion {
    RowVersion { id, written_by: "700".to_owned() }
}

fn row(id: i64, confirmed: bool, age: f64) -> ScannedRow {
    ScannedRow { version: version(id), confirmed, parked: false, age_seconds: Some(age) }
}

#[test]
fn a_pass_cleans_published_rows_and_restarts_at_the_remaining_rows() {
    let mut pass = CleanupScan::after(0);
    let ids =
        pass.advance(&[row(1, true, 9.0), row(2, true, 8.0), row(4, false, 7.0), row(5, true, 6.0)], CleanupMode::Mark);
    assert_eq!(ids, [1, 2, 5].map(version));
    assert_eq!((pass.at, pass.done_to, pass.is_over), (5, 3, true));
}

#[test]
fn a_parked_row_is_kept_and_does_not_block_cleanup() {
    let mut pass = CleanupScan::after(0);
    let parked = ScannedRow { parked: true, ..row(1, true, 9.0) };
    assert_eq!(pass.advance(&[parked, row(2, true, 8.0)], CleanupMode::Mark), [version(2)]);
    assert_eq!(pass.done_to, 2);
}

#[test]
fn a_backlog_that_waits_for_kafka_is_not_scanned() {
    let waiting: Vec<ScannedRow> = (1..=BATCH_ROWS as i64).map(|id| row(id, false, 9.0)).collect();
    let mut pass = CleanupScan::after(0);
    assert!(pass.advance(&waiting, CleanupMode::Mark).is_empty());
    assert_eq!((pass.is_over, pass.done_to), (true, 0));
    let mut some = waiting;
    some[7].confirmed = true;
    let mut pass = CleanupScan::after(0);
    assert_eq!(pass.advance(&some, CleanupMode::Mark), [version(8)]);
    assert!(!pass.is_over);
}

#[test]
fn young_rows_are_not_deleted_and_end_the_pass() {
    let older_than = Duration::from_secs(60);
    let young: Vec<ScannedRow> = (1..=BATCH_ROWS as i64).map(|id| row(id, true, 59.0)).collect();
    let mut pass = CleanupScan::after(0);
    assert!(pass.advance(&young, CleanupMode::Delete { older_than }).is_empty());
    assert!(pass.is_over);
    let mut mixed = young;
    mixed[7].age_seconds = Some(61.0);
    let mut pass = CleanupScan::after(0);
    assert_eq!(pass.advance(&mixed, CleanupMode::Delete { older_than }), [version(8)]);
    assert!(!pass.is_over);
    let unknown = ScannedRow { age_seconds: None, ..row(1, true, 0.0) };
    assert!(
        CleanupScan::after(0).advance(std::slice::from_ref(&unknown), CleanupMode::Delete { older_than }).is_empty()
    );
    assert_eq!(
        CleanupScan::after(0).advance(&[unknown], CleanupMode::Delete { older_than: Duration::ZERO }),
        [version(1)]
    );
}

//! Tests of where a scan ends, and where the next one starts.

use super::*;

const FULL: i64 = BATCH_ROWS as i64;

fn ready(rows: i64, last_id: i64) -> Batch {
    Batch { rows, last_id, ready_rows: rows, first_waiting_id: None, has_old_and_confirmed: true }
}

#[test]
fn the_next_pass_starts_at_the_first_row_that_is_not_ready() {
    let mut pass = CleanupScan::after(0);
    pass.advance(&ready(FULL, 6_000));
    assert_eq!((pass.at, pass.done_to, pass.is_over), (6_000, 6_000, false));
    pass.advance(&Batch { ready_rows: 1, first_waiting_id: Some(6_004), ..ready(FULL, 12_000) });
    assert_eq!((pass.at, pass.done_to, pass.is_over), (12_000, 6_003, false));
    pass.advance(&ready(2, 12_002));
    assert_eq!((pass.at, pass.done_to, pass.is_over), (12_002, 6_003, true));
}

#[test]
fn a_whole_batch_of_young_or_of_unconfirmed_rows_ends_the_pass() {
    let mut pass = CleanupScan::after(0);
    pass.advance(&Batch {
        ready_rows: 0,
        first_waiting_id: Some(1),
        has_old_and_confirmed: false,
        ..ready(FULL, FULL)
    });
    assert_eq!((pass.is_over, pass.done_to), (true, 0));
}

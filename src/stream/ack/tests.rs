use super::*;
use proptest::prelude::*;
use std::time::{Duration, UNIX_EPOCH};

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

/// Adds a transaction with `rows` rows of 10 bytes each. Its commit LSN is one less than `end`.
fn transaction(tracker: &mut AckTracker, end: u64, rows: u32) -> Vec<Ticket> {
    tracker.begin(Lsn(end - 1), at(end));
    let tickets = (0..rows).map(|ordinal| tracker.row(ordinal, 10)).collect();
    tracker.commit(Lsn(end));
    tickets
}

#[test]
fn a_transaction_is_confirmed_at_its_end_once_all_its_rows_are_delivered() {
    let mut tracker = AckTracker::new(Lsn(5));
    let tickets = transaction(&mut tracker, 100, 3);
    for ticket in [tickets[2], tickets[0]] {
        assert_eq!(tracker.delivered(ticket), Some(at(100)));
        assert_eq!(tracker.watermark(), Lsn(5));
    }
    tracker.delivered(tickets[1]);
    assert_eq!(tracker.watermark(), Lsn(100));
    assert!(tracker.is_idle());
}

#[test]
fn the_watermark_never_passes_an_undelivered_row() {
    let mut tracker = AckTracker::new(Lsn(0));
    let first = transaction(&mut tracker, 100, 1);
    let second = transaction(&mut tracker, 200, 2);
    let third = transaction(&mut tracker, 300, 1);
    for ticket in second.iter().chain(&third) {
        tracker.delivered(*ticket);
    }
    assert_eq!(tracker.watermark(), Lsn(0));
    assert_eq!(tracker.window_messages(), 4);
    assert_eq!(tracker.in_flight(), (1, 10));
    tracker.delivered(first[0]);
    assert_eq!(tracker.watermark(), Lsn(300));
    assert_eq!((tracker.window_messages(), tracker.window_bytes()), (0, 0));
}

#[test]
fn nothing_of_an_open_transaction_is_confirmed() {
    let mut tracker = AckTracker::new(Lsn(1));
    tracker.begin(Lsn(99), at(1));
    let ticket = tracker.row(0, 10);
    tracker.delivered(ticket);
    tracker.keepalive(Lsn(500));
    assert_eq!(tracker.watermark(), Lsn(1));
    assert!(!tracker.is_idle());
    tracker.commit(Lsn(100));
    assert_eq!(tracker.watermark(), Lsn(100));
}

#[test]
fn a_keepalive_is_confirmed_only_after_earlier_rows() {
    let mut tracker = AckTracker::new(Lsn(1));
    tracker.keepalive(Lsn(50));
    assert_eq!(tracker.watermark(), Lsn(50));
    let tickets = transaction(&mut tracker, 100, 1);
    tracker.keepalive(Lsn(400));
    assert_eq!(tracker.watermark(), Lsn(50));
    tracker.delivered(tickets[0]);
    assert_eq!(tracker.watermark(), Lsn(400));
}

#[test]
fn empty_transactions_are_confirmed_in_order_and_need_no_memory() {
    let mut tracker = AckTracker::new(Lsn(1));
    let tickets = transaction(&mut tracker, 100, 1);
    for end in 101..10_000 {
        transaction(&mut tracker, end, 0);
    }
    assert_eq!(tracker.watermark(), Lsn(1));
    assert_eq!(tracker.transactions.len(), 1);
    tracker.delivered(tickets[0]);
    assert_eq!(tracker.watermark(), Lsn(9_999));
}

#[test]
fn a_record_without_a_row_blocks_later_positions_and_is_not_remembered() {
    let mut tracker = AckTracker::new(Lsn(1));
    let first = transaction(&mut tracker, 100, 2);
    let aside = tracker.standalone(10, at(1));
    let second = transaction(&mut tracker, 200, 1);
    assert_eq!(tracker.position(first[1]), Some(StreamPosition { commit_lsn: Lsn(99), ordinal: 1 }));
    assert_eq!(tracker.position(second[0]), Some(StreamPosition { commit_lsn: Lsn(199), ordinal: 0 }));
    for ticket in first.into_iter().chain(second) {
        tracker.delivered(ticket);
    }
    assert_eq!((tracker.watermark(), tracker.is_idle()), (Lsn(100), false));
    tracker.delivered(aside);
    assert_eq!((tracker.watermark(), tracker.is_idle()), (Lsn(200), true));
    tracker.standalone(10, at(1));
    tracker.keepalive(Lsn(500));
    assert_eq!(tracker.watermark(), Lsn(200));
    assert!(tracker.into_remembered().transactions.is_empty());
}

#[test]
fn an_old_position_never_moves_the_watermark_back() {
    let mut tracker = AckTracker::new(Lsn(1_000));
    tracker.keepalive(Lsn(10));
    transaction(&mut tracker, 20, 0);
    assert_eq!(tracker.watermark(), Lsn(1_000));
}

#[test]
fn a_second_report_for_a_row_counts_once() {
    let mut tracker = AckTracker::new(Lsn(0));
    let tickets = transaction(&mut tracker, 100, 2);
    assert!(tracker.delivered(tickets[1]).is_some());
    assert_eq!(tracker.delivered(tickets[1]), None);
    assert_eq!(tracker.delivered(Ticket(77)), None);
    assert_eq!(tracker.in_flight(), (1, 10));
}

#[test]
fn delivered_rows_are_remembered_until_they_are_checkpointed() {
    let mut tracker = AckTracker::new(Lsn(50));
    for ticket in transaction(&mut tracker, 100, 2) {
        tracker.delivered(ticket);
    }
    transaction(&mut tracker, 200, 1);
    let mut remembered = DeliveredRows::default();
    remembered.merge(tracker.into_remembered());
    remembered.forget_below(Lsn(50));
    assert!(remembered.contains(Lsn(99), 0) && remembered.contains(Lsn(99), 1));
    assert!(!remembered.contains(Lsn(199), 0), "in flight");
}

#[test]
fn the_remembered_rows_can_be_bounded() {
    let mut tracker = AckTracker::new(Lsn(0));
    let stuck = transaction(&mut tracker, 100, 10);
    let other = transaction(&mut tracker, 200, 5);
    for ticket in stuck[1..].iter().chain(&other) {
        tracker.delivered(*ticket);
    }
    let whole = tracker.into_remembered();
    let count = |remembered: &DeliveredRows| {
        [(99, 10), (199, 5)].map(|(lsn, rows)| (0..rows).filter(|o| remembered.contains(Lsn(lsn), *o)).count())
    };
    for (most, left) in
        [(100, [9, 5]), (16, [9, 5]), (15, [9, 4]), (12, [9, 1]), (11, [9, 0]), (5, [4, 0]), (0, [0, 0])]
    {
        let mut remembered = whole.clone();
        remembered.shorten(most);
        assert_eq!(count(&remembered), left, "of at most {most}");
    }
}

#[test]
fn a_row_delivered_above_the_watermark_is_remembered() {
    let mut tracker = AckTracker::new(Lsn(0));
    let first = transaction(&mut tracker, 100, 3);
    let second = transaction(&mut tracker, 200, 1);
    tracker.begin(Lsn(299), at(3));
    let open = tracker.row(7, 10);
    for ticket in [first[0], first[2], second[0], open] {
        tracker.delivered(ticket);
    }
    let mut remembered = tracker.into_remembered();
    let delivered = |r: &DeliveredRows| {
        [(99, 0), (99, 1), (99, 2), (199, 0), (299, 6), (299, 7), (299, 8)].map(|(lsn, o)| r.contains(Lsn(lsn), o))
    };
    assert_eq!(delivered(&remembered), [true, false, true, true, false, true, false]);
    remembered.forget_below(Lsn(200));
    assert_eq!(delivered(&remembered), [false, false, false, false, false, true, false]);
}

proptest! {
    /// Compares the tracker with a direct implementation of the rule: the watermark is the end of the longest
    /// prefix of committed transactions whose rows are all delivered.
    #[test]
    fn the_watermark_is_the_end_of_the_delivered_prefix(
        sizes in proptest::collection::vec(0u32..5, 1..30),
        order in proptest::collection::vec(any::<proptest::sample::Index>(), 0..120),
    ) {
        let mut tracker = AckTracker::new(Lsn(0));
        let mut tickets = Vec::new();
        let transactions: Vec<_> = sizes.iter().enumerate().map(|(index, rows)| {
            let end = (index as u64 + 1) * 100;
            let own = transaction(&mut tracker, end, *rows);
            tickets.extend(own.iter().copied());
            (end, own)
        }).collect();
        let mut delivered = BTreeSet::new();
        for pick in order {
            if tickets.is_empty() { break }
            let ticket = tickets[pick.index(tickets.len())];
            tracker.delivered(ticket);
            delivered.insert(ticket);
            let expected = transactions.iter()
                .take_while(|(_, own)| own.iter().all(|ticket| delivered.contains(ticket)))
                .last().map_or(0, |(end, _)| *end);
            prop_assert_eq!(tracker.watermark(), Lsn(expected));
            let oldest = tickets.iter().find(|ticket| !delivered.contains(ticket));
            let window = oldest.map_or(0, |oldest| tickets.len() - oldest.0);
            prop_assert_eq!(tracker.window_messages(), window);
            prop_assert_eq!(tracker.window_bytes(), window * 10);
        }
        for ticket in &tickets { tracker.delivered(*ticket); }
        prop_assert_eq!(tracker.watermark(), Lsn(sizes.len() as u64 * 100));
        prop_assert!(tracker.is_idle());
    }
}

//! Compares the rows that the demo wrote with the messages that arrived. It performs no I/O and reads no clock.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// An outbox row that the demo has written.
#[derive(Clone, Debug)]
pub(crate) struct WrittenRow {
    /// The row's `message_id`.
    pub id: String,
    /// The row's `aggregate_id`, which becomes the record's key.
    pub key: String,
    pub event: String,
    /// The time at which the COMMIT or ROLLBACK was sent.
    pub at: Instant,
}

/// The classification of an arriving message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArrivalKind {
    /// The message is the first copy of a row that was committed `wait` ago.
    New {
        wait: Duration,
    },
    /// The message has arrived before.
    Duplicate,
    /// A later message with the same key arrived first.
    OutOfOrder,
    RolledBack,
    /// The message has no `id`, or an id that was never written.
    Unknown,
    WrongKey,
}

/// Determines in which statistic a message's latency is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatencyClass {
    Normal,
    /// The restart of the relay delayed the message.
    Delayed,
    /// The first message is counted separately, because it waits for its topic to be created.
    First,
}

/// Matches arriving messages with the rows that were written.
#[derive(Default)]
pub(crate) struct DeliveryLedger {
    /// The committed rows, which are in commit order because there is only one writer.
    committed: Vec<WrittenRow>,
    /// The index of each row in `committed`, by id.
    indices: HashMap<String, usize>,
    rolled_back: HashSet<String>,
    arrived: HashSet<usize>,
    /// For each key, the index of the latest message that has arrived.
    newest: HashMap<String, usize>,
    arrivals: Vec<ArrivalKind>,
    first: Option<Duration>,
    normal: Vec<Duration>,
    delayed: Vec<Duration>,
}

/// The summary of what was written and what arrived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryReport {
    pub committed: usize,
    pub arrived: usize,
    pub lost: usize,
    pub out_of_order: usize,
    pub rolled_back: usize,
    pub rolled_back_arrived: usize,
    pub unknown: usize,
    pub wrong_key: usize,
    /// The number of duplicates. They violate no guarantee, and are not included in the counts above.
    pub repeated: usize,
    /// The latency of the first message.
    pub first: Option<Duration>,
    /// The latency of the other messages that the restart did not delay.
    pub latency: Option<Latency>,
    /// The number of messages that the restart delayed.
    pub delayed: usize,
    pub delay_max: Duration,
}

/// The distribution of the times from commit to arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Latency {
    pub messages: usize,
    pub median: Duration,
    pub p99: Duration,
}

impl DeliveryLedger {
    /// Records a row whose COMMIT is about to be sent. It must be called before the row can arrive.
    pub(crate) fn committed(&mut self, row: WrittenRow) {
        self.indices.insert(row.id.clone(), self.committed.len());
        self.committed.push(row);
    }

    /// Records a row whose ROLLBACK is about to be sent.
    pub(crate) fn rolled_back(&mut self, row: WrittenRow) {
        self.rolled_back.insert(row.id);
    }

    /// Records an arriving message. `pace` returns the latency class for a given commit time.
    pub(crate) fn arrived(
        &mut self,
        id: Option<&str>,
        key: Option<&[u8]>,
        at: Instant,
        pace: impl FnOnce(Instant) -> LatencyClass,
    ) -> ArrivalKind {
        let seen = self.classify(id, key, at);
        self.arrivals.push(seen);
        if let ArrivalKind::New { wait } = seen {
            match at.checked_sub(wait).map(pace) {
                Some(LatencyClass::Normal) => self.normal.push(wait),
                Some(LatencyClass::Delayed) => self.delayed.push(wait),
                Some(LatencyClass::First) => self.first = Some(wait),
                None => {}
            }
        }
        seen
    }

    fn classify(&mut self, id: Option<&str>, key: Option<&[u8]>, at: Instant) -> ArrivalKind {
        let id = id.unwrap_or_default();
        if self.rolled_back.contains(id) {
            return ArrivalKind::RolledBack;
        }
        let Some(&index) = self.indices.get(id) else { return ArrivalKind::Unknown };
        let row = &self.committed[index];
        if !self.arrived.insert(index) {
            return ArrivalKind::Duplicate;
        }
        if key != Some(row.key.as_bytes()) {
            return ArrivalKind::WrongKey;
        }
        let newest = self.newest.entry(row.key.clone()).or_default();
        *newest = index.max(*newest);
        if *newest > index {
            ArrivalKind::OutOfOrder
        } else {
            ArrivalKind::New { wait: at.saturating_duration_since(row.at) }
        }
    }

    /// Returns the number of committed rows.
    pub(crate) fn written(&self) -> usize {
        self.committed.len()
    }

    /// Returns the number of committed rows that have not arrived.
    pub(crate) fn missing(&self) -> usize {
        self.committed.len() - self.arrived.len()
    }

    pub(crate) fn verdict(&self) -> DeliveryReport {
        let count = |kind| self.arrivals.iter().filter(|seen| **seen == kind).count();
        let mut normal = self.normal.clone();
        normal.sort_unstable();
        let latency = Option::zip(percentile(&normal, 50), percentile(&normal, 99));
        DeliveryReport {
            committed: self.committed.len(),
            arrived: self.arrived.len(),
            lost: self.missing(),
            out_of_order: count(ArrivalKind::OutOfOrder),
            rolled_back: self.rolled_back.len(),
            rolled_back_arrived: count(ArrivalKind::RolledBack),
            unknown: count(ArrivalKind::Unknown),
            wrong_key: count(ArrivalKind::WrongKey),
            repeated: count(ArrivalKind::Duplicate),
            first: self.first,
            latency: latency.map(|(median, p99)| Latency { messages: normal.len(), median, p99 }),
            delayed: self.delayed.len(),
            delay_max: self.delayed.iter().max().copied().unwrap_or_default(),
        }
    }
}

impl DeliveryReport {
    /// Describes each violation of a guarantee.
    pub(crate) fn differences(&self) -> Vec<String> {
        let mut differences = Vec::new();
        if self.committed == 0 {
            differences.push("no transaction was committed".to_owned());
        }
        let counts = [
            (self.lost, "were committed but did not arrive"),
            (self.out_of_order, "arrived after a later message with the same key"),
            (self.rolled_back_arrived, "were rolled back but arrived"),
            (self.unknown, "arrived but were never written"),
            (self.wrong_key, "arrived with the wrong key"),
        ];
        differences.extend(
            counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("messages that {what}: {count}")),
        );
        differences
    }
}

/// Returns a percentile of sorted values, by the nearest-rank method.
fn percentile(sorted: &[Duration], percent: usize) -> Option<Duration> {
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct LedgerFixture {
        ledger: DeliveryLedger,
        start: Instant,
    }

    impl LedgerFixture {
        fn of(rows: &[(&str, &str)]) -> LedgerFixture {
            let mut books = LedgerFixture { ledger: DeliveryLedger::default(), start: Instant::now() };
            for (id, key) in rows {
                books.ledger.committed(row(id, key, books.start));
            }
            books
        }

        fn arrives(&mut self, id: &str, key: &str, after_ms: u64) -> ArrivalKind {
            let at = self.start + Duration::from_millis(after_ms);
            self.ledger.arrived(Some(id), Some(key.as_bytes()), at, |_| LatencyClass::Normal)
        }
    }

    fn row(id: &str, key: &str, at: Instant) -> WrittenRow {
        WrittenRow { id: id.into(), key: key.into(), event: "order_placed".into(), at }
    }

    #[test]
    fn a_complete_and_ordered_delivery_violates_no_guarantee() {
        let mut books = LedgerFixture::of(&[("1", "a"), ("2", "b"), ("3", "a")]);
        books.ledger.rolled_back(row("4", "a", books.start));
        // Messages with different keys may overtake each other.
        for (id, key) in [("2", "b"), ("1", "a"), ("3", "a")] {
            assert_eq!(books.arrives(id, key, 5), ArrivalKind::New { wait: Duration::from_millis(5) });
        }
        let verdict = books.ledger.verdict();
        assert_eq!((verdict.committed, verdict.arrived, verdict.rolled_back), (3, 3, 1));
        assert_eq!(verdict.differences(), Vec::<String>::new());
    }

    #[test]
    fn lost_reordered_unexpected_and_wrongly_keyed_messages_are_violations() {
        let mut books = LedgerFixture::of(&[("1", "a"), ("2", "a"), ("3", "a"), ("4", "b")]);
        books.ledger.rolled_back(row("5", "a", books.start));
        books.arrives("2", "a", 1);
        assert_eq!(books.arrives("1", "a", 2), ArrivalKind::OutOfOrder);
        assert_eq!(books.arrives("4", "c", 2), ArrivalKind::WrongKey);
        assert_eq!(books.arrives("5", "a", 3), ArrivalKind::RolledBack);
        assert_eq!(books.arrives("6", "a", 3), ArrivalKind::Unknown);
        assert_eq!(books.ledger.arrived(None, None, books.start, |_| LatencyClass::Normal), ArrivalKind::Unknown);
        let verdict = books.ledger.verdict();
        assert_eq!((verdict.lost, verdict.out_of_order, verdict.rolled_back_arrived), (1, 1, 1));
        assert_eq!((verdict.unknown, verdict.wrong_key), (2, 1));
        assert_eq!(verdict.differences().len(), 5);
    }

    #[test]
    fn a_duplicate_is_counted_but_violates_no_guarantee() {
        let mut books = LedgerFixture::of(&[("1", "a"), ("2", "a")]);
        books.arrives("1", "a", 1);
        books.arrives("2", "a", 1);
        assert_eq!(books.arrives("1", "a", 9), ArrivalKind::Duplicate);
        assert_eq!(books.arrives("2", "a", 9), ArrivalKind::Duplicate);
        let verdict = books.ledger.verdict();
        assert_eq!((verdict.arrived, verdict.repeated), (2, 2));
        assert!(verdict.differences().is_empty());
    }

    #[test]
    fn all_overtaken_messages_are_counted_as_out_of_order() {
        let mut books = LedgerFixture::of(&[("1", "a"), ("2", "a"), ("3", "a")]);
        books.arrives("3", "a", 1);
        assert_eq!(books.arrives("1", "a", 2), ArrivalKind::OutOfOrder);
        assert_eq!(books.arrives("2", "a", 2), ArrivalKind::OutOfOrder);
    }

    #[test]
    fn messages_delayed_by_a_kill_are_counted_separately() {
        let mut books = LedgerFixture::of(&[("1", "a"), ("2", "a")]);
        books.arrives("1", "a", 4);
        let late = books.start + Duration::from_secs(6);
        books.ledger.arrived(Some("2"), Some(b"a"), late, |_| LatencyClass::Delayed);
        let verdict = books.ledger.verdict();
        assert_eq!(verdict.latency.map(|latency| (latency.messages, latency.median.as_millis())), Some((1, 4)));
        assert_eq!((verdict.delayed, verdict.delay_max), (1, Duration::from_secs(6)));
    }

    #[test]
    fn the_first_message_is_counted_separately() {
        let mut books = LedgerFixture::of(&[("1", "a")]);
        books.ledger.arrived(Some("1"), Some(b"a"), books.start + Duration::from_secs(2), |_| LatencyClass::First);
        let verdict = books.ledger.verdict();
        assert_eq!((verdict.first, verdict.latency, verdict.delayed), (Some(Duration::from_secs(2)), None, 0));
    }

    #[test]
    fn a_run_without_commits_does_not_pass() {
        assert_eq!(DeliveryLedger::default().verdict().differences().len(), 1);
        assert_eq!(DeliveryLedger::default().verdict().latency, None);
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let values: Vec<Duration> = (1..=100).map(Duration::from_millis).collect();
        assert_eq!(percentile(&values, 50), Some(Duration::from_millis(50)));
        assert_eq!(percentile(&values, 99), Some(Duration::from_millis(99)));
        assert_eq!(percentile(values.get(..1).unwrap(), 99), Some(Duration::from_millis(1)));
        assert_eq!(percentile(&[], 99), None);
    }
}

//! Compares the committed rows with the records in Kafka, and finds lost, duplicated, reordered, unexpected and
//! incorrect records.

use std::collections::{HashMap, HashSet};
use std::fmt;

use super::murmur2;
use super::read::ConsumedRecord;

/// The `origin` header that the tests' polling relay gives its records.
pub const POLLER: &str = "poller";

/// The Kafka record that a committed outbox row must produce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedRecord {
    pub id: String,
    pub topic: String,
    pub key: String,
    pub value: String,
    /// The `eventType` header, or `None` if the record must not have one.
    pub event_type: Option<String>,
    /// The headers other than `id`, `eventType`, `token` and `origin`, in any order.
    pub headers: Vec<(String, Option<String>)>,
    /// A number that increases in commit order within a key.
    pub sequence: u64,
    /// The transaction that wrote the row. Rows of one transaction have the same commit LSN in their tokens.
    pub transaction: u64,
}

/// The result of comparing the committed rows with the records in Kafka. It lists lost, duplicated, reordered,
/// unexpected and incorrect records.
#[derive(Default)]
pub struct VerificationReport {
    pub expected: usize,
    pub seen: usize,
    pub lost: Vec<String>,
    /// One entry for each duplicate record.
    pub repeated: Vec<String>,
    /// The number of records whose `origin` header says that they were read from the table.
    pub from_table: usize,
    /// First copies that arrived after a later row of their key, except for those that `recover` read from the table.
    pub swapped: Vec<String>,
    /// Records that match no committed row.
    pub invented: Vec<String>,
    /// Records whose key, value, topic, partition or headers differ from those of their row.
    pub wrong: Vec<String>,
}

/// Compares `seen` with `expected`. `seen` must be in offset order within each partition, and `partitions` returns the
/// partition count of a topic.
pub fn verify(
    expected: &[ExpectedRecord],
    seen: &[ConsumedRecord],
    partitions: impl Fn(&str) -> i32,
) -> VerificationReport {
    let mut verifier = Verifier::new(expected, partitions);
    for record in seen {
        verifier.see(record);
    }
    verifier.finish()
}

/// How the verifier classifies a record from Kafka: as the first copy of a committed row, as a duplicate, or as
/// matching no row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordClassification {
    First,
    Repeated,
    Invented,
}

/// Checks the records in Kafka against the committed rows for loss, duplicates and reordering. Unlike [`verify`], it
/// receives the records one at a time, in offset order within each partition.
pub struct Verifier<'a, P> {
    expected: &'a [ExpectedRecord],
    by_id: HashMap<&'a str, &'a ExpectedRecord>,
    partitions: P,
    partition_counts: HashMap<&'a str, i32>,
    arrived: HashSet<&'a str>,
    latest: HashMap<(&'a str, &'a str), u64>,
    positions: HashMap<u64, Vec<(u64, u32)>>,
    /// Transactions with at least one row whose first copy did not come from the WAL.
    partly: HashSet<u64>,
    /// The number of shards. Each shard numbers its rows of a transaction from 0.
    shards: usize,
    ordered_recoveries: bool,
    report: VerificationReport,
}

impl<'a, P: Fn(&str) -> i32> Verifier<'a, P> {
    pub fn new(expected: &'a [ExpectedRecord], partitions: P) -> Self {
        let by_id: HashMap<&str, &ExpectedRecord> = expected.iter().map(|row| (row.id.as_str(), row)).collect();
        assert_eq!(by_id.len(), expected.len(), "the workload gave an id twice");
        Verifier {
            expected,
            by_id,
            partitions,
            partition_counts: HashMap::new(),
            arrived: HashSet::new(),
            latest: HashMap::new(),
            positions: HashMap::new(),
            partly: HashSet::new(),
            shards: 1,
            ordered_recoveries: false,
            report: VerificationReport { expected: expected.len(), ..VerificationReport::default() },
        }
    }

    /// Sets the number of shards among which the rows were divided.
    pub fn shards(self, shards: usize) -> Self {
        Verifier { shards, ..self }
    }

    /// Requires recovered rows to arrive in order too, as they must if no relay has streamed past them.
    pub fn ordered_recoveries(self) -> Self {
        Verifier { ordered_recoveries: true, ..self }
    }

    pub fn see(&mut self, record: &ConsumedRecord) -> RecordClassification {
        let report = &mut self.report;
        report.seen += 1;
        let id = record.header("id").unwrap_or_default();
        let Some(&row) = self.by_id.get(id.as_str()) else {
            report.invented.push(place(record));
            return RecordClassification::Invented;
        };
        let count = *self.partition_counts.entry(&row.topic).or_insert_with(|| (self.partitions)(&row.topic));
        let faults = faults(row, record, count);
        if !faults.is_empty() {
            report.wrong.push(format!("{}: {faults}", place(record)));
        }
        let origin = record.header("origin");
        report.from_table += usize::from(origin.is_some());
        if !self.arrived.insert(&row.id) {
            report.repeated.push(place(record));
            return RecordClassification::Repeated;
        }
        if origin.is_some() {
            self.partly.insert(row.transaction);
        }
        // Recovered rows may follow newer rows of their key. No other record may arrive late.
        if origin.as_deref() == Some("recover") && !self.ordered_recoveries {
            return RecordClassification::First;
        }
        let latest = self.latest.entry((&row.topic, &row.key)).or_default();
        if row.sequence < *latest {
            report.swapped.push(format!("{} is {} of its key and came after {latest}", place(record), row.sequence));
        }
        *latest = row.sequence.max(*latest);
        if let Some(token) = record.header("token").as_deref().and_then(PositionToken::parse) {
            self.positions.entry(row.transaction).or_default().push((token.commit_lsn, token.ordinal));
        }
        RecordClassification::First
    }

    pub fn finish(mut self) -> VerificationReport {
        let lost = self.expected.iter().filter(|row| !self.arrived.contains(row.id.as_str()));
        self.report.lost = lost.map(|row| row.id.clone()).collect();
        for (transaction, positions) in self.positions {
            if let Some(fault) = token_fault(positions, self.shards, self.partly.contains(&transaction)) {
                self.report.wrong.push(format!("tokens of transaction {transaction}: {fault}"));
            }
        }
        self.report
    }
}

/// The `token` header of a record, which gives the row's position in commit order. It is parsed independently of
/// walpost's own code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PositionToken {
    pub epoch: u64,
    pub commit_lsn: u64,
    pub ordinal: u32,
}

impl PositionToken {
    /// Parses a token: ten decimal digits, sixteen upper-case hexadecimal digits and another eight, separated by
    /// dashes.
    pub fn parse(text: &str) -> Option<PositionToken> {
        let bytes = text.as_bytes();
        let wellformed = bytes.len() == 36
            && bytes.iter().enumerate().all(|(at, &byte)| match at {
                10 | 27 => byte == b'-',
                0..10 => byte.is_ascii_digit(),
                _ => byte.is_ascii_digit() || (b'A'..=b'F').contains(&byte),
            });
        wellformed.then_some(())?;
        Some(PositionToken {
            epoch: text[..10].parse().ok()?,
            commit_lsn: u64::from_str_radix(&text[11..27], 16).ok()?,
            ordinal: u32::from_str_radix(&text[28..], 16).ok()?,
        })
    }
}

/// Checks that the rows of one transaction share a commit LSN and are numbered from 0 in each shard. If `partly` is
/// set, some rows may be missing from `positions`.
fn token_fault(mut positions: Vec<(u64, u32)>, shards: usize, partly: bool) -> Option<String> {
    positions.sort_unstable();
    let lsn = positions.first()?.0;
    if positions.iter().any(|position| position.0 != lsn) {
        return Some(format!("more than one commit LSN: {positions:X?}"));
    }
    // This counts the shards that have a row with each ordinal. The count must never increase from one ordinal to the
    // next.
    let mut of_number = vec![0; positions.len()];
    let within =
        positions.iter().all(|position| of_number.get_mut(position.1 as usize).map(|count| *count += 1).is_some());
    let dense =
        within && of_number.first().is_none_or(|&first| first <= shards) && of_number.is_sorted_by(|a, b| a >= b);
    (!dense && !partly)
        .then(|| format!("ordinals do not count from 0: {:?}", positions.iter().map(|p| p.1).collect::<Vec<_>>()))
}

fn faults(row: &ExpectedRecord, record: &ConsumedRecord, partitions: i32) -> String {
    let mut faults = Vec::new();
    let text = |bytes: &Option<Vec<u8>>| bytes.as_ref().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    // The console consumer does not report the topic.
    if !record.topic.is_empty() && record.topic != row.topic {
        faults.push(format!("topic {} instead of {}", record.topic, row.topic));
    }
    if record.key.as_deref() != Some(row.key.as_bytes()) {
        faults.push(format!("key {:?} instead of {:?}", text(&record.key), row.key));
    }
    if record.value.as_deref() != Some(row.value.as_bytes()) {
        faults.push(format!("value {:?} instead of {:?}", text(&record.value), row.value));
    }
    let partition = murmur2::partition(row.key.as_bytes(), partitions);
    if record.partition != partition {
        faults.push(format!("partition {} instead of {partition}", record.partition));
    }
    match (record.header("token"), record.header("origin").as_deref()) {
        (Some(token), None) if PositionToken::parse(&token).is_some() => {}
        (None, Some("recover" | "backfill" | POLLER)) => {}
        marks => faults.push(format!("token and origin {marks:?}")),
    }
    let mut wanted: Vec<(String, Option<String>)> = row.headers.clone();
    wanted.push(("id".into(), Some(row.id.clone())));
    if let Some(event_type) = &row.event_type {
        wanted.push(("eventType".into(), Some(event_type.clone())));
    }
    wanted.sort();
    let others = record.headers.iter().filter(|(name, _)| name != "token" && name != "origin");
    let mut got: Vec<(String, Option<String>)> = others.map(|(name, value)| (name.clone(), text(value))).collect();
    got.sort();
    if got != wanted {
        faults.push(format!("headers {got:?} instead of {wanted:?}"));
    }
    faults.join("; ")
}

fn place(record: &ConsumedRecord) -> String {
    let id = record.header("id").unwrap_or_else(|| "without id".into());
    format!("{id} at {}/{}@{}", record.topic, record.partition, record.offset)
}

impl VerificationReport {
    /// Asserts that every row arrived correctly and exactly once.
    #[track_caller]
    pub fn assert_exactly_once(&self) {
        self.assert_at_least_once();
        assert!(self.repeated.is_empty(), "rows were repeated: {self}");
    }

    /// Asserts that every row arrived correctly. Duplicates are allowed.
    #[track_caller]
    pub fn assert_at_least_once(&self) {
        let whole = [&self.lost, &self.swapped, &self.invented, &self.wrong].iter().all(|list| list.is_empty());
        assert!(whole, "not what was committed: {self}");
        assert!(self.expected > 0, "nothing was expected, so nothing was tested");
    }
}

impl fmt::Display for VerificationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rows committed, {} records seen", self.expected, self.seen)?;
        if self.from_table > 0 {
            write!(f, ", {} of them from the table", self.from_table)?;
        }
        let lists = [
            ("lost", &self.lost),
            ("repeated", &self.repeated),
            ("swapped", &self.swapped),
            ("invented", &self.invented),
            ("wrong", &self.wrong),
        ];
        for (name, list) in lists.iter().filter(|(_, list)| !list.is_empty()) {
            write!(f, "\n  {} {name}:", list.len())?;
            for entry in list.iter().take(5) {
                write!(f, "\n    {entry}")?;
            }
        }
        Ok(())
    }
}

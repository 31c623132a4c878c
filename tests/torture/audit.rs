//! Compares the committed rows with the records in Kafka, without using walpost's code. If they differ, the history of
//! the affected keys is written to a file for diagnosis.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use kit::{ConsumedRecord, ExpectedRecord, Kafka, RecordClassification, VerificationReport, Verifier};

/// Duplicates that arrive within this interval of each other form one burst, such as the rows that a restarted relay
/// resends.
const BURST_MILLIS: i64 = 1_000;

/// The maximum number of keys whose complete history is written.
const KEYS_MAX: usize = 12;

/// The result of comparing the committed rows with the records in Kafka: lost, reordered and duplicated rows.
pub struct DeliveryAuditReport {
    pub report: VerificationReport,
    /// The bursts of duplicates in chronological order, each with its start in Unix milliseconds and its number of
    /// rows.
    pub bursts: Vec<(i64, usize)>,
    /// The records of rows that a promotion has undone.
    pub phantoms: usize,
}

/// `undone` has the ids of the committed rows that the database has not kept.
pub fn audit(
    kafka: &Kafka,
    topics: &[&str],
    expected: &[ExpectedRecord],
    undone: &HashSet<String>,
) -> DeliveryAuditReport {
    let mut verifier = Verifier::new(expected, |topic: &str| kafka.partition_count(topic)).ordered_recoveries();
    let mut phantoms = 0;
    let mut duplicates = Vec::new();
    kafka.scan(topics, |seen| {
        if seen.header("id").is_some_and(|id| undone.contains(&id)) {
            phantoms += 1;
        } else if verifier.see(&seen) == RecordClassification::Repeated {
            duplicates.push(seen.timestamp);
        }
    });
    duplicates.sort_unstable();
    let bursts = duplicates.chunk_by(|before, after| after - before <= BURST_MILLIS);
    DeliveryAuditReport {
        report: verifier.finish(),
        bursts: bursts.map(|burst| (burst[0], burst.len())).collect(),
        phantoms,
    }
}

impl DeliveryAuditReport {
    /// Returns the rows that violate a guarantee, by kind of violation. No injected fault justifies any of them.
    pub fn violations(&self) -> [(&'static str, &[String]); 4] {
        let VerificationReport { lost, swapped, invented, wrong, .. } = &self.report;
        [("lost", lost), ("swapped", swapped), ("invented", invented), ("wrong", wrong)]
    }

    pub fn is_good(&self) -> bool {
        self.violations().iter().all(|(_, list)| list.is_empty())
    }
}

/// Writes every violation, and the committed rows and received records of some affected keys.
pub fn write_evidence(
    path: &Path,
    audit: &DeliveryAuditReport,
    kafka: &Kafka,
    topics: &[&str],
    expected: &[ExpectedRecord],
) {
    let by_id: HashMap<&str, &ExpectedRecord> = expected.iter().map(|row| (row.id.as_str(), row)).collect();
    let mut text = String::new();
    let mut keys = BTreeSet::new();
    for (name, list) in audit.violations() {
        let _ = writeln!(text, "{name}: {}", list.len());
        for entry in list {
            let _ = writeln!(text, "  {entry}");
            let id = entry.split(' ').next().unwrap_or_default();
            if let Some(row) = by_id.get(id) {
                keys.insert((row.topic.clone(), row.key.clone()));
            }
        }
    }
    let chosen: BTreeSet<_> = keys.into_iter().take(KEYS_MAX).collect();
    let mut arrived: BTreeMap<(String, String), Vec<ConsumedRecord>> = BTreeMap::new();
    kafka.scan(topics, |seen| {
        let key = String::from_utf8_lossy(seen.key.as_deref().unwrap_or_default()).into_owned();
        let of = (seen.topic.clone(), key);
        if chosen.contains(&of) {
            arrived.entry(of).or_default().push(seen);
        }
    });
    for of in chosen {
        let _ = writeln!(text, "\n{} of {}: committed, in commit order", of.1, of.0);
        let mut rows: Vec<_> = expected.iter().filter(|row| (&row.topic, &row.key) == (&of.0, &of.1)).collect();
        rows.sort_by_key(|row| row.sequence);
        let arrivals = arrived.remove(&of).unwrap_or_default();
        let there: BTreeSet<_> = arrivals.iter().filter_map(|seen| seen.header("id")).collect();
        for row in rows {
            let lost = if there.contains(&row.id) { "" } else { ", LOST" };
            let _ = writeln!(text, "  {} {} of transaction {}{lost}", row.sequence, row.id, row.transaction);
        }
        let _ = writeln!(text, "arrived, by offset");
        for seen in arrivals {
            let id = seen.header("id").unwrap_or_default();
            let sequence = by_id.get(id.as_str()).map_or(0, |row| row.sequence);
            let token = seen.header("token").unwrap_or_default();
            let partition = seen.partition;
            let offset = seen.offset;
            let at = seen.timestamp;
            let _ = writeln!(text, "  {sequence} {id} at {partition}@{offset}, {at} ms, token {token}");
        }
    }
    fs::write(path, text).expect("a file for the evidence");
}

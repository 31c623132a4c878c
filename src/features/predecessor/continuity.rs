//! Checks that walpost continues a topic as another producer has written it. If a key gets other bytes or another
//! partition, its new records may be consumed before its earlier ones.
//!
//! ```text
//!  compare   what a sample of the topic says about a record of walpost's
//!  gate      holds back the first records of a new relay until their topics are checked
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::config::{OnMovedKeys, Outbox, Settings, Table};
use crate::database::catalog;
use crate::database::rows::reader::TableReader;
use crate::database::rows::table_router::TableRouter;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::reading::sample::{SampleSize, TopicSampler};
use crate::kafka::reading::scanner::ScanFailure;
use crate::message::router::{Record, TableReadingCommand};
use crate::names::{TableName, quote_ident};
use crate::pgoutput::Relation;
use crate::postgres::{Client, Connector};

pub(crate) mod compare;
mod gate;

pub(crate) use gate::TopicGate;

/// The maximum number of topics that are checked. One producer usually writes all topics of an outbox, so a few of them
/// are representative.
const TOPICS_MAX: usize = 20;
/// The maximum number of rows that are read to determine the topics of a table.
const ROWS_MAX: usize = 1_000;
const ROWS_TIMEOUT: Duration = Duration::from_secs(5);
const APPLICATION_NAME: &str = "walpost topic check";

/// The result of one comparison with a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicFinding {
    /// The name of the check in `walpost doctor`.
    pub check: &'static str,
    pub topic: String,
    pub severity: MismatchSeverity,
    /// The description of the finding. Its remedy is empty if the records match.
    pub diagnosis: Diagnosis,
}

/// How much walpost's records differ from the existing records of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MismatchSeverity {
    Match,
    /// The topic could not be read.
    Unchecked,
    Differs,
    /// The records prove that keys would move to other partitions.
    KeysMove,
}

/// Compares `record` with the last records of its topic.
async fn check_topic(sampler: &Arc<TopicSampler>, settings: &Arc<Settings>, record: Record) -> Vec<TopicFinding> {
    let (sampler, settings) = (sampler.clone(), settings.clone());
    let check = move || match sampler.read(&settings, &record.topic, SampleSize::SMALL) {
        Ok(sample) => compare::findings(&settings, &sample, &record),
        Err(error) => {
            let reason = format!(
                "could not check that walpost's records match the existing records of the topic {}: {error}",
                record.topic
            );
            let remedy = match error {
                ScanFailure::Denied => {
                    "grant the privilege and run `walpost doctor`, or compare a key and its partition yourself"
                }
                ScanFailure::Failed(_) => "run `walpost doctor` when the brokers are available",
            };
            vec![TopicFinding {
                check: "kafka.existing",
                topic: record.topic.to_string(),
                severity: MismatchSeverity::Unchecked,
                diagnosis: Diagnosis::new(reason, remedy),
            }]
        }
    };
    tokio::task::spawn_blocking(check).await.unwrap_or_default()
}

/// Checks the topics that some rows of the tables go to. It finds nothing if the tables are empty or may not be read.
pub(crate) async fn check_tables(client: &Client, outbox: &Outbox) -> Vec<TopicFinding> {
    let records = records_by_topic(client, outbox).await;
    let (sampler, settings) = (Arc::default(), outbox.settings());
    let mut findings = Vec::new();
    for record in records.into_values() {
        findings.extend(check_topic(&sampler, &settings, record).await);
        if findings.last().is_some_and(|finding| finding.severity == MismatchSeverity::Unchecked) {
            break;
        }
    }
    findings
}

/// Returns whether one of those topics has another producer's records, or cannot be read.
pub(crate) async fn may_have_other_producer(client: &Client, outbox: &Outbox) -> bool {
    may_have_other_records(outbox, records_by_topic(client, outbox).await.into_keys().collect()).await
}

/// Does the same for these topics.
pub(super) async fn may_have_other_records(outbox: &Outbox, topics: Vec<Arc<str>>) -> bool {
    let (sampler, settings) = (TopicSampler::default(), outbox.settings());
    let has_only_own_records = move |topic: Arc<str>| {
        let sample = sampler.read(&settings, &topic, SampleSize::SMALL);
        sample.is_ok_and(|sample| sample.records.iter().all(|record| compare::is_own(&settings, record)))
    };
    tokio::task::spawn_blocking(move || !topics.into_iter().all(has_only_own_records)).await.unwrap_or(true)
}

/// What the topics of some tables contain.
pub(crate) enum TopicContents {
    Empty,
    /// This topic has records.
    HasRecords(Arc<str>),
    /// The reason why the topics could not be examined.
    Unknown(String),
}

/// Examines the topics that some rows of `tables` go to.
pub(crate) async fn topic_contents(client: &Client, outbox: &Outbox, tables: &[&Table]) -> TopicContents {
    if outbox.kafka.brokers.is_none() {
        return TopicContents::Unknown("kafka.brokers is not set".to_owned());
    }
    let mut records = BTreeMap::new();
    for table in tables.iter().take(TOPICS_MAX) {
        if !matches!(timeout(ROWS_TIMEOUT, first_record_of_each_topic(client, table, &mut records)).await, Ok(Some(())))
        {
            return TopicContents::Unknown(format!("the rows of {} could not be read and routed", table.own.name));
        }
    }
    let (sampler, settings) = (TopicSampler::default(), outbox.settings());
    let examine = move || {
        for topic in records.into_keys() {
            match sampler.read(&settings, &topic, SampleSize::SMALL) {
                Ok(sample) if sample.records.is_empty() => {}
                // The privilege to read is needed only if there are records.
                Ok(_) | Err(ScanFailure::Denied) => return TopicContents::HasRecords(topic),
                Err(error) => return TopicContents::Unknown(error.to_string()),
            }
        }
        TopicContents::Empty
    };
    tokio::task::spawn_blocking(examine).await.unwrap_or_else(|error| TopicContents::Unknown(error.to_string()))
}

async fn records_by_topic(client: &Client, outbox: &Outbox) -> BTreeMap<Arc<str>, Record> {
    let mut records = BTreeMap::new();
    for table in outbox.sample_tables().iter().filter(|_| outbox.kafka.brokers.is_some()) {
        let _ = timeout(ROWS_TIMEOUT, first_record_of_each_topic(client, table, &mut records)).await;
    }
    records
}

async fn first_record_of_each_topic(
    client: &Client,
    table: &Table,
    records: &mut BTreeMap<Arc<str>, Record>,
) -> Option<()> {
    let lookup = catalog::table(client, &TableName::parse(&table.own.name).ok()?).await.ok()?;
    let facts = lookup.found()?;
    let mapped = catalog::columns::mapped_columns(table, facts).ok()?;
    let mut relation = facts.relation();
    relation.columns.retain(|column| mapped.contains(&column.name));
    let relation: Arc<Relation> = Arc::new(relation);
    let mut router = TableRouter::of_stream(table, &relation).ok()?;
    let columns = Vec::from_iter(mapped.iter().map(|name| quote_ident(name))).join(", ");
    let filter = if table.own.row_filter.is_empty() { "true" } else { &table.own.row_filter };
    let mut reader = TableReader::connect(&Connector::new(&table.postgres).ok()?, APPLICATION_NAME).await.ok()?;
    reader.begin().await.ok()?;
    reader
        .open(&format!("SELECT {columns} FROM {} WHERE ({filter}) LIMIT {ROWS_MAX}", facts.sql()), relation)
        .await
        .ok()?;
    reader.fetch().await.ok()?;
    while let Some(read) = reader.row().await.ok()? {
        if let Ok(Some(record)) = router.record(&read.row, TableReadingCommand::Backfill)
            && records.len() < TOPICS_MAX
        {
            records.entry(record.topic.clone()).or_insert(record);
        }
    }
    Some(())
}

/// Returns the finding for which the user must decide, and reports the other differences through `warn`.
pub(crate) fn decide(
    settings: &Settings,
    findings: Vec<TopicFinding>,
    mut warn: impl FnMut(Diagnosis),
) -> Option<Diagnosis> {
    let mut decision = None;
    for TopicFinding { severity, diagnosis, .. } in findings {
        match severity {
            MismatchSeverity::Match => {}
            MismatchSeverity::KeysMove if settings.route.on_moved_keys == OnMovedKeys::Stop => {
                let remedy = format!(
                    "{}. To publish anyway, let the consumers catch up and set route.on_moved_keys = \"continue\"",
                    diagnosis.remedy
                );
                decision.get_or_insert(Diagnosis { remedy, ..diagnosis });
            }
            MismatchSeverity::Unchecked | MismatchSeverity::Differs | MismatchSeverity::KeysMove => warn(diagnosis),
        }
    }
    decision
}

/// Fails if the existing topics prove that walpost would move their keys to other partitions, and logs other
/// differences.
pub(crate) async fn require_same_partitions(client: &Client, outbox: &Outbox) -> Fallible {
    let findings = check_tables(client, outbox).await;
    let refusal = decide(outbox, findings, |difference| tracing::warn!("{difference}"));
    refusal.map_or(Ok(()), |why| Err(Failure::new(FailureKind::Decision, why.reason, why.remedy)))
}

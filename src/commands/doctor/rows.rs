//! Converts the newest rows of each table to records, and reports those that walpost would park or publish early.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::CheckResult;
use super::report::CheckedObject;
use super::switch::progress::PollerProgress;
use crate::config::{OnPoison, Settings, Table};
use crate::connect;
use crate::database::catalog::{TableFacts, columns};
use crate::database::rows::newest_rows::{self, Wanted};
use crate::database::rows::table_router::TableRouter;
use crate::database::state::topics::{self, UsedTopics};
use crate::database::state::{checkpoint, definition, shard_layout};
use crate::diagnosis::Diagnosis;
use crate::features::evidence::outbox;
use crate::features::predecessor::poller::IneligibleRows;
use crate::message::outbox::{EscapedText, Mapping, OutboxMessage, PoisonError};
use crate::message::router::{Record, TableReadingCommand};
use crate::pgoutput::Row;
use crate::postgres::{Connector, SqlSession};
use crate::units::counted;

mod schema_prefix;

const READ_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const ROWS: &str = "table.rows";

/// The newest rows of one table.
pub(crate) struct TableSample {
    pub table: Table,
    pub facts: TableFacts,
    pub mapping: Mapping,
    pub rows: Vec<SampledRow>,
    /// Whether walpost has yet to publish from this outbox.
    pub is_before_switch: bool,
    /// It is examined only before the switch.
    pub progress: PollerProgress,
    /// The unmarked rows of the whole table. They are counted only before the switch.
    pub ineligible: IneligibleRows,
}

/// A row, and what walpost would make of it.
pub(crate) struct SampledRow {
    pub row: Row,
    /// Whether the old relay has sent the row, which its mark usually shows.
    pub is_marked: bool,
    /// It is `None` if the row's fields cannot be read.
    pub message: Option<OutboxMessage>,
    /// It is `Ok(None)` if the settings skip the row.
    pub record: Result<Option<Record>, PoisonError>,
}

impl SampledRow {
    pub(super) fn record(&self) -> Option<&Record> {
        self.record.as_ref().ok()?.as_ref()
    }
}

/// Reads one table of each entry. Other checks report why a table cannot be read.
pub(super) async fn read(settings: &Settings) -> Vec<TableSample> {
    let Ok((connector, session)) = connect::postgres(settings, "walpost doctor").await else { return Vec::new() };
    let Ok(outbox) = definition::apply(&session, settings).await else { return Vec::new() };
    let is_before_switch = is_before_switch(&session, &outbox).await;
    let mut samples = Vec::new();
    for table in outbox.sample_tables() {
        samples.extend(read_table(&connector, &session, table, is_before_switch).await);
    }
    samples
}

/// Returns whether no relay has streamed from the outbox.
pub(crate) async fn is_before_switch(session: &SqlSession, settings: &Settings) -> bool {
    let outbox_name = settings.postgres.outbox_name();
    let layout = shard_layout::read(session, outbox_name).await.unwrap_or_default();
    let shard = layout.in_state(shard_layout::ShardState::Open).next();
    match checkpoint::read(session, shard.map_or(outbox_name, |shard| &shard.slot)).await {
        Ok(checkpoint) => checkpoint.is_none_or(|checkpoint| checkpoint.is_unused()),
        Err(error) => error.is_absent(),
    }
}

/// Returns `None` if the table cannot be read or mapped.
pub(crate) async fn read_table(
    connector: &Connector,
    session: &SqlSession,
    mut table: Table,
    is_before_switch: bool,
) -> Option<TableSample> {
    let facts = outbox::find_table(session, &table).await.ok()?;
    let progress =
        if is_before_switch { PollerProgress::read(session, &table, &facts).await? } else { PollerProgress::default() };
    if let Some(mark) = &progress.proposed_mark {
        table.own.columns.published_at.clone_from(mark);
    }
    let mapping = columns::mapping(&table, &facts).ok()?;
    let ineligible = if is_before_switch { IneligibleRows::count(session, &table, &facts).await } else { None };
    let ineligible = ineligible.unwrap_or_default();
    let mut sample = TableSample { table, facts, mapping, rows: Vec::new(), is_before_switch, progress, ineligible };
    sample.rows = sample.read_rows(connector, Wanted::All).await?;
    Some(sample)
}

/// Returns the topics to which the rows go.
pub(super) fn topics(samples: &[TableSample]) -> BTreeSet<Arc<str>> {
    samples.iter().flat_map(|sample| &sample.rows).filter_map(|row| Some(row.record()?.topic.clone())).collect()
}

/// Returns the topics to which the relays have published. Other checks report why they cannot be read.
pub(super) async fn noted_topics(settings: &Settings) -> UsedTopics {
    let Ok((_, session)) = connect::postgres(settings, "walpost doctor").await else { return UsedTopics::new() };
    topics::read(&session, settings.postgres.outbox_name()).await.unwrap_or_default()
}

impl TableSample {
    /// Reads the table's newest rows again.
    pub(super) async fn read_rows(&self, connector: &Connector, wanted: Wanted) -> Option<Vec<SampledRow>> {
        let TableSample { table, facts, mapping, .. } = self;
        let relation = Arc::new(facts.relation());
        let mut router = TableRouter::new(table, &relation, mapping.clone()).ok()?;
        let mark =
            mapping.mark().and_then(|mark| Some((mark, facts.columns.iter().position(|it| it.name == mark.column)?)));
        let rows = timeout(READ_TIMEOUT, newest_rows::read(connector, table, facts, mapping, relation, wanted)).await;
        let sampled = |row: Row| {
            let message = mapping.message(&row).ok();
            let record = router.record(&row, TableReadingCommand::Backfill);
            let is_marked = mark.is_some_and(|(mark, index)| row.text(index).is_some_and(|text| mark.is_set(&text)));
            SampledRow { row, is_marked, message, record }
        };
        Some(rows.ok()?.ok()?.into_iter().map(sampled).collect())
    }

    pub(super) fn checks(&self) -> Vec<CheckResult> {
        let unsendable = self.unsendable();
        let why = match self.table.on_poison {
            OnPoison::Park => "such a row is parked until you retry or discard it",
            OnPoison::DeadLetter => "such a row goes to the dead-letter topic",
            OnPoison::Stop => "such a row stops the relay",
            OnPoison::Skip => "such a row is skipped",
        };
        let mut checks =
            Vec::from_iter(unsendable.iter().map(|it| CheckResult::warn(ROWS, &it.reason, why, &it.remedy)));
        if self.rows.iter().all(|row| row.record.is_ok()) && !self.rows.is_empty() {
            let rows = counted(self.rows.len() as u64, "recent row");
            checks.push(CheckResult::ok(ROWS, format!("{rows} of {} can be sent", self.facts.sql())));
        }
        checks.extend(schema_prefix::check(self));
        checks.into_iter().map(|check| check.about(self.object())).collect()
    }

    pub(super) fn object(&self) -> CheckedObject {
        CheckedObject::Table { oid: self.facts.oid }
    }

    /// Describes the rows that cannot be sent, by their reason. After the switch, the relay has dealt with a few such
    /// rows, so only a reason that applies to most rows is reported.
    pub(crate) fn unsendable(&self) -> Vec<Diagnosis> {
        let mut by_reason = BTreeMap::new();
        for poison in self.rows.iter().filter_map(|row| row.record.as_ref().err()) {
            by_reason.entry(poison.reason).or_insert((poison, 0)).1 += 1;
        }
        by_reason.retain(|_, (_, rows)| self.is_before_switch || *rows * 2 > self.rows.len());
        let describe = |(poison, rows): (&PoisonError, usize)| {
            let sample = counted(self.rows.len() as u64, "recent row");
            let reason = format!("{rows} of {sample} of {} cannot be sent ({})", self.facts.sql(), poison.reason);
            Diagnosis::new(reason, EscapedText(&poison.sentence).to_string())
        };
        by_reason.into_values().map(describe).collect()
    }
}

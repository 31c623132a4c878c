//! Compares the records for `init` and `take-over`, which search harder than `doctor` for rows that the polling relay has
//! sent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::Findings;
use crate::commands::doctor::rows::{SampledRow, TableSample};
use crate::database::rows::newest_rows::Wanted;
use crate::postgres::Connector;

/// A relay that deletes rows is watched until it has deleted this many, but no longer than [`WATCH_FOR`].
const DELETIONS_WANTED: usize = 20;
const WATCH_FOR: Duration = Duration::from_secs(8);
const WATCH_EVERY: Duration = Duration::from_millis(200);

/// How the rows that a polling relay has sent are recognized.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SentRows {
    Marked,
    /// They disappear while the table is watched.
    Deleted,
    /// The relay keeps its position elsewhere, so any row may have a record.
    All,
}

/// Compares the sent rows with their records. Returns `None` with the sample if no row is known to be sent.
pub(crate) async fn compare(
    connector: &Connector,
    mut sample: TableSample,
    sent: SentRows,
) -> (TableSample, Option<Findings>) {
    if sent == SentRows::All {
        sample.rows.iter_mut().for_each(|row| row.is_marked = true);
    }
    if sample.mapping.mark().is_some() && !has_sent_rows(&sample) {
        let marked = sample.read_rows(connector, Wanted::Marked).await;
        sample.rows.extend(marked.unwrap_or_default());
    }
    if sent == SentRows::Deleted && !has_sent_rows(&sample) {
        let deleted = watch_deletions(connector, &sample).await;
        sample.rows.extend(deleted);
    }
    if !has_sent_rows(&sample) {
        return (sample, None);
    }
    let comparison = move || {
        let findings = super::compare(&sample);
        (sample, Some(findings))
    };
    tokio::task::spawn_blocking(comparison).await.expect("a panic ends the process")
}

fn has_sent_rows(sample: &TableSample) -> bool {
    sample.rows.iter().any(|row| row.is_marked)
}

/// Returns the rows that disappear from the table's newest rows.
async fn watch_deletions(connector: &Connector, sample: &TableSample) -> Vec<SampledRow> {
    let id = |row: &SampledRow| row.message.as_ref().map(|message| message.message_id.clone());
    let deadline = Instant::now() + WATCH_FOR;
    let mut waiting: BTreeMap<Option<Bytes>, SampledRow> = BTreeMap::new();
    let mut deleted = Vec::new();
    while deleted.len() < DELETIONS_WANTED && Instant::now() < deadline {
        let Some(rows) = sample.read_rows(connector, Wanted::All).await else { break };
        let present: BTreeSet<Option<Bytes>> = rows.iter().map(id).collect();
        let gone = waiting.into_iter().filter(|(id, _)| !present.contains(id));
        deleted.extend(gone.map(|(_, row)| SampledRow { is_marked: true, ..row }));
        waiting = rows.into_iter().map(|row| (id(&row), row)).collect();
        sleep(WATCH_EVERY).await;
    }
    deleted
}

//! Compares the settings with the way in which a polling relay seems to track its progress, and says if that is unknown.

use super::NAME;
use crate::commands::doctor::CheckResult;
use crate::commands::doctor::rows::{self, TableSample};
use crate::config::{AfterPublish, Preset, Table};
use crate::database::catalog::{TableFacts, columns};
use crate::database::state::checkpoint;
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::predecessor::continuity::compare::is_own;
use crate::features::predecessor::poller::infer_marks::PollerMarks;
use crate::kafka::reading::sample::{SampleSize, TopicSampler};
use crate::message::outbox::PublishedMark;
use crate::postgres::SqlSession;

/// This many topics are searched for the records of another producer.
const TOPICS_MAX: usize = 3;

/// The traces of a polling relay's progress in one table.
#[derive(Debug, Default)]
pub(crate) struct PollerProgress {
    /// The value that `columns.published_at` should have, if it has another.
    pub proposed_mark: Option<Vec<String>>,
    /// The columns that the polling relay sets, but that the configured mark omits.
    pub(super) omitted_columns: Vec<String>,
    /// See [`PollerMarks::Unclear`].
    pub doubt: Option<String>,
    pub has_deletions: bool,
    is_set_up: bool,
}

impl PollerProgress {
    pub(in crate::commands::doctor) async fn read(
        session: &SqlSession,
        table: &Table,
        facts: &TableFacts,
    ) -> Option<PollerProgress> {
        let mapping = columns::mapping(table, facts).ok()?;
        let mut progress = PollerProgress {
            has_deletions: LastRowWatch::new(table, facts).has_deletions(session).await.ok()?,
            is_set_up: !matches!(checkpoint::schema_version(session).await, Ok(None)),
            ..PollerProgress::default()
        };
        let is_configured = !table.own.columns.published_at.is_empty();
        match PollerMarks::of_newest_rows(session, facts, &mapping).await.ok()? {
            PollerMarks::Unclear(why) if !is_configured => progress.doubt = Some(why),
            PollerMarks::Absent | PollerMarks::Unclear(_) => {}
            PollerMarks::Found(entries) => {
                let found = PublishedMark::find(&facts.relation(), &entries).ok()??;
                let own: Vec<&String> = mapping.mark().into_iter().flat_map(PublishedMark::columns).collect();
                // The user knows better if the setting names a column that the inference does not know.
                let is_other_mark = is_configured && found.columns().all(|column| !own.contains(&column));
                let is_own_status = mapping.mark().is_some_and(PublishedMark::is_status);
                if own.contains(&&found.column) || is_other_mark || is_own_status {
                    progress.omitted_columns =
                        found.columns().filter(|column| !own.contains(column)).cloned().collect();
                } else {
                    progress.proposed_mark = Some(entries);
                }
            }
        }
        Some(progress)
    }
}

/// Returns the verdict on a table whose sent rows cannot be identified, or `None` if nothing suggests a polling relay.
pub(super) fn verdict_without_marks(sample: &TableSample) -> Option<CheckResult> {
    let replaces_connector = sample.table.own.preset == Some(Preset::EventRouter);
    if replaces_connector {
        return None;
    }
    let PollerProgress { doubt, has_deletions, is_set_up, .. } = &sample.progress;
    let deletes = sample.table.own.after_publish == AfterPublish::Delete;
    let why = if let Some(doubt) = doubt {
        doubt.as_str()
    } else if *has_deletions && deletes {
        return Some(verdict_on_queue(sample));
    } else if *has_deletions {
        "no recent row is marked as published, and either that relay or a cleanup job deletes rows"
    } else if !sample.rows.is_empty() && (!is_set_up || has_other_producer(sample)) {
        "no recent row is marked as published"
    } else {
        return None;
    };
    if deletes && doubt.is_none() {
        return Some(verdict_on_queue(sample));
    }
    let or_delete = if deletes { "" } else { " If it deletes each sent row, set after_publish = \"delete\"." };
    Some(CheckResult::warn(
        NAME,
        format!("walpost cannot tell how a polling relay of {} tracks its progress, because {why}", sample.facts.sql()),
        "a switch would duplicate or omit events; this does not matter if no polling relay reads the table",
        format!(
            "look at the relay's query. If it marks rows, set columns.published_at to that column or \
             condition.{or_delete} If it keeps a cursor, see docs/guides/from-polling.md"
        ),
    ))
}

fn verdict_on_queue(sample: &TableSample) -> CheckResult {
    let mut saw = format!(
        "walpost assumes that the polling relay of {} deletes each row that it has sent, because after_publish is \
         \"delete\". No sent row is left, so the records were not compared",
        sample.facts.sql()
    );
    for failure in sample.ineligible.failures() {
        saw += &format!("\n- {failure}");
    }
    CheckResult::warn(
        NAME,
        saw,
        "",
        "run `walpost take-over` before the first `walpost run`; it compares the rows that the relay deletes meanwhile",
    )
}

fn has_other_producer(sample: &TableSample) -> bool {
    let sampler = TopicSampler::default();
    let topics = rows::topics(std::slice::from_ref(sample));
    let read =
        topics.iter().take(TOPICS_MAX).map_while(|topic| sampler.read(&sample.table, topic, SampleSize::SMALL).ok());
    read.flat_map(|topic| topic.records).any(|record| !is_own(&sample.table, &record))
}

//! Counts phantoms, which are records in Kafka whose transactions Postgres lost in a failover.
//!
//! It runs beside a session, which `src/relay/start/begin.rs` connects to it.
//!
//! Each session notes its timeline and epoch in the checkpoint. If the notes show a failover, a task with its own
//! connections searches Kafka and stores the count. The metric grows by as much as the stored count does, so no phantom
//! is counted twice. No failure in this module may keep the relay from publishing.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use crate::config::Outbox;
use crate::database::catalog::DatabaseIdentity;
use crate::database::catalog::checkpoint::Checkpoint;
use crate::diagnosis::ErrorChainText as _;
use crate::features::phantoms::failovers::{Failover, FailoverHistory, PhantomCount, StreamedTimeline};
use crate::kafka::reading::phantoms::{PhantomSearch, SearchProblem};
use crate::postgres::query::within;
use crate::postgres::{Client, Connector};
use crate::status::{PhantomStatus, Telemetry};
use crate::units::{counted, utc};

mod query;
mod topics;
pub(crate) mod failovers;
pub(crate) mod rewinds;

pub(crate) use query::{FailoverError, pattern as topic_pattern, query};
pub(crate) use topics::TopicNoteWriter;

pub(crate) const APPLICATION_NAME: &str = "walpost phantoms";
pub(crate) const NO_NOTES: &str = "no relay has noted its timeline in walpost.checkpoint, which it does when it starts";
/// The pauses between searches, in seconds. The records of another relay or shard can still arrive after this one has
/// resumed.
const SEARCH_PAUSES: [u64; 5] = [0, 2, 4, 8, 16];
/// The pauses before each attempt, in seconds. After the last one, it is the next session that tries again.
const ATTEMPT_PAUSES: [u64; 7] = [0, 1, 5, 15, 60, 300, 900];
/// The maximum number of ranges that are stored for `walpost phantoms`, which otherwise searches by itself.
const RANGES_MAX: usize = 1_000;

/// Owns the task that counts. Dropping it ends the task.
pub(crate) struct PhantomWatch {
    connector: Connector,
    telemetry: Arc<Telemetry>,
    /// The previous session, whose note may be in the lost WAL.
    previous: Option<StreamedTimeline>,
    task: JoinSet<()>,
}

impl PhantomWatch {
    pub(crate) fn new(connector: Connector, telemetry: Arc<Telemetry>) -> PhantomWatch {
        PhantomWatch { connector, telemetry, previous: None, task: JoinSet::new() }
    }

    /// Notes a new session. `found` is the checkpoint from before the session.
    pub(crate) async fn signed_on(
        &mut self,
        client: &Client,
        outbox: &Arc<Outbox>,
        server: &DatabaseIdentity,
        found: Option<&Checkpoint>,
        epoch: i64,
    ) {
        let Some(timeline) = server.timeline else { return };
        let now_ms = jiff::Timestamp::now().as_millisecond();
        let entry = |system: &str, timeline, epoch: i64, checkpoint_ms: Option<i64>| StreamedTimeline {
            system_identifier: system.to_owned(),
            timeline,
            epochs: [epoch.unsigned_abs()].into(),
            began_ms: checkpoint_ms.unwrap_or(now_ms),
            checkpoint_ms,
        };
        let current = entry(&server.system_identifier, timeline, epoch, None);
        let previous = self.previous.replace(current.clone()).filter(|previous| previous.timeline != timeline);
        let found = found.filter(|found| found.timeline != timeline).map(|found| {
            let written_ms = now_ms - (found.age_seconds * 1000.0) as i64;
            entry(&found.system_identifier, found.timeline, found.epoch, Some(written_ms))
        });
        let has_changed = previous.is_some() || found.is_some();
        if has_changed || self.task.try_join_next().is_some() {
            self.task = JoinSet::new();
        }
        let counter =
            Counter { connector: self.connector.clone(), outbox: outbox.clone(), telemetry: self.telemetry.clone() };
        let known = previous.into_iter().chain(found).chain([current]).collect();
        match failovers::note(client, &outbox.postgres.slot, known).await {
            Ok(true) if self.task.is_empty() => _ = self.task.spawn(counter.run()),
            Ok(_) => {}
            Err(error) => tracing::warn!("the phantoms of a failover may go unreported: {}", error.text()),
        }
    }
}

/// Formats Unix milliseconds.
pub(crate) fn time_text(ms: i64) -> String {
    utc(UNIX_EPOCH + Duration::from_millis(ms.unsigned_abs()))
}

struct Counter {
    connector: Connector,
    outbox: Arc<Outbox>,
    telemetry: Arc<Telemetry>,
}

impl Counter {
    async fn run(self) {
        for pause in ATTEMPT_PAUSES {
            sleep(Duration::from_secs(pause)).await;
            match self.attempt().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::warn!("could not look for phantoms: {}; run `walpost phantoms`", error.text()),
            }
        }
    }

    /// Returns whether all counts are final.
    async fn attempt(&self) -> Result<bool, FailoverError> {
        let client = self.connector.sql(APPLICATION_NAME).await?;
        let history = within(failovers::read(&client, self.outbox.postgres.outbox_name())).await?;
        if history.counting_slot != self.outbox.postgres.slot {
            return Ok(true);
        }
        let counts = history.failovers.iter().flatten().map(|failover| self.count(&client, &history, failover));
        Ok(join_all(counts).await.into_iter().all(|is_final| is_final))
    }

    async fn count(&self, client: &Client, history: &FailoverHistory, failover: &Failover) -> bool {
        let mut count = failover.count.clone().unwrap_or_default();
        if count.is_final {
            let at = time_text(failover.new.began_ms);
            self.telemetry.phantoms(PhantomStatus { records: count.records, at, error: count.error }, 0);
        } else if let Err(error) = self.search(client, history, failover, &mut count).await {
            self.report(failover.new.began_ms, count.records, 0, Some(error.text()));
            return matches!(error, FailoverError::NoFork(_));
        }
        count.is_final
    }

    /// Keeps `stored` up to date. It is not final afterwards if the search must start over.
    async fn search(
        &self,
        client: &Client,
        history: &FailoverHistory,
        failover: &Failover,
        stored: &mut PhantomCount,
    ) -> Result<(), FailoverError> {
        let query = Arc::new(query(client, &self.connector, &self.outbox, history, failover).await?);
        let alive = Arc::new(());
        let mut search = PhantomSearch::default();
        for pause in SEARCH_PAUSES {
            sleep(Duration::from_secs(pause)).await;
            let age = (jiff::Timestamp::now().as_millisecond() - query.period_ms.end) / 1000;
            let is_last = SEARCH_PAUSES.ends_with(&[pause]) || age > SEARCH_PAUSES.iter().sum::<u64>().cast_signed();
            let (shared, caller) = (query.clone(), Arc::downgrade(&alive));
            let Ok((result, continued)) = spawn_blocking(move || (search.run(&shared, &caller), search)).await else {
                break;
            };
            search = continued;
            let has_failed = matches!(result, Err(SearchProblem::Failed(_) | SearchProblem::OtherCluster(..)));
            let ranges = search.ranges.iter().map(|((topic, number), it)| (topic.clone(), *number, it.start, it.end));
            let mut count = PhantomCount {
                timeline: failover.old.timeline,
                fork: query.fork,
                since_ms: query.period_ms.start,
                records: search.records,
                ranges: (ranges.len() <= RANGES_MAX).then(|| ranges.collect()),
                is_final: is_last && !has_failed
                    || matches!(result, Err(SearchProblem::NoToken | SearchProblem::Limit)),
                error: result.err().map(|problem| problem.to_string()),
            };
            // This has no timeout, because an abandoned statement could still take effect.
            let Some(new) = failovers::store_count(client, &history.counting_slot, &mut count).await? else { break };
            self.report(failover.new.began_ms, count.records, new, count.error.clone());
            *stored = count;
            if stored.is_final || has_failed {
                break;
            }
        }
        Ok(())
    }

    fn report(&self, at_ms: i64, records: u64, new_records: u64, error: Option<String>) {
        if new_records > 0 {
            tracing::warn!(
                phantoms = records,
                "Kafka has {} whose transactions Postgres lost in a failover; `walpost phantoms` lists them",
                counted(records, "record")
            );
        }
        let shown = self.telemetry.status().phantoms;
        let status = PhantomStatus { records, at: time_text(at_ms), error };
        if let Some(error) = status.error.as_ref().filter(|_| shown.as_ref() != Some(&status)) {
            tracing::warn!("a failover may have left phantoms that are not counted: {error}");
        }
        self.telemetry.phantoms(status, new_records);
    }
}

//! Sends the selected rows of each table, and then repeats the events that a relay may have published among them.
//!
//! A relay can publish a new event of a key before the replay has sent the key's old ones. Each further round therefore
//! sends the rows that follow those of the previous round, until every key is certain to end with its newest event.

use std::collections::BTreeSet;
use std::time::Duration;

use indicatif::ProgressBar;
use tokio::time::{Instant, sleep_until};

use super::publishing::{OpenTable, RowSender};
use super::relays::{PATIENCE, Relays};
use super::{ChosenRows, TableToReplay};
use crate::commands::progress::bar;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::postgres::SqlSession;
use crate::printable;
use crate::relay::shutdown::Shutdown;
use crate::relay::table_publisher::RowCounts;
use crate::table::joining;
use crate::table::replay::RowsToReplay;
use crate::units::counted;

/// The number of rows that are confirmed together. An interrupted replay duplicates at most this many.
const BATCH_ROWS: usize = 5_000;
const ROUNDS_MAX: usize = 10;
const NAMED_KEYS_MAX: usize = 10;

/// A replay that the user has confirmed.
pub(super) struct Replay<'a> {
    session: &'a SqlSession,
    chosen: &'a ChosenRows,
    sender: RowSender<'a>,
    /// This is set if the rows go to their own topics.
    relays: Option<&'a Relays<'a>>,
    rate: Option<u32>,
    next_batch_at: Instant,
    /// The table and the id that the first pass has reached. It is set before the first record is sent.
    position: Option<(&'a TableToReplay, Option<String>)>,
    /// The keys whose last replayed row was deleted, so that their later rows could not be found.
    doubtful_keys: BTreeSet<String>,
}

/// The result of a replay that has reached its end.
pub(super) struct Outcome {
    pub tally: RowCounts,
    /// The number of selected rows that were deleted before they were sent.
    pub deleted: u64,
    doubtful_keys: BTreeSet<String>,
}

impl Outcome {
    /// Returns a failure if rows were deleted while the replay still needed them.
    pub(super) fn failure(&self) -> Option<Failure> {
        let mut reasons = Vec::new();
        if self.deleted > 0 {
            reasons.push(format!("{} could not be sent", counted(self.deleted, "selected row")));
        }
        if !self.doubtful_keys.is_empty() {
            let keys = named(self.doubtful_keys.iter().map(String::as_str));
            reasons.push(format!("these keys may end with an old event: {keys}"));
        }
        if reasons.is_empty() {
            return None;
        }
        let reason = format!("rows were deleted during the replay, so {}", reasons.join(", and "));
        let remedy = "a deleted row cannot be replayed, so pause pruning during a replay of old rows";
        Some(Failure::new(FailureKind::Temporary, reason, remedy))
    }
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        session: &'a SqlSession,
        chosen: &'a ChosenRows,
        sender: RowSender<'a>,
        relays: Option<&'a Relays<'a>>,
        rate: Option<u32>,
    ) -> Replay<'a> {
        let (next_batch_at, doubtful_keys) = (Instant::now(), BTreeSet::new());
        Replay { session, chosen, sender, relays, rate, next_batch_at, position: None, doubtful_keys }
    }

    pub(super) async fn run(mut self, mut shutdown: Shutdown) -> Fallible<Outcome> {
        let result = tokio::select! {
            biased;
            () = shutdown.asked() => Err(Failure::new(FailureKind::Temporary, "interrupted", "")),
            result = self.publish_tables() => result,
        };
        result.map_err(|failure| self.explain(failure))?;
        Ok(Outcome { deleted: self.sender.deleted, tally: self.sender.into_tally(), doubtful_keys: self.doubtful_keys })
    }

    /// Adds to a failure what the replay has left behind, and how to resume it.
    fn explain(&self, failure: Failure) -> Failure {
        let Some((part, after)) = &self.position else { return failure.context("nothing was published") };
        let mut remedies = vec![failure.diagnosis.remedy.clone()];
        if self.sender.deleted > 0 {
            remedies.push(format!("{} had been deleted", counted(self.sender.deleted, "selected row")));
        }
        if self.relays.is_some() {
            remedies.push("until the replay is resumed, keys may end with an old event".to_owned());
        }
        remedies.push(self.chosen.how_to_resume(part, after.as_deref()));
        remedies.retain(|remedy| !remedy.is_empty());
        failure.context("the replay is incomplete").with_remedy(remedies.join("; "))
    }

    async fn publish_tables(&mut self) -> Fallible {
        let parts = Vec::from_iter(self.chosen.tables.iter().filter(|part| part.rows.count() > 0));
        if let Some(relays) = self.relays {
            let goal = relays.goal().await?;
            for part in &parts {
                relays.wait_until_passed(goal, part, &part.rows).await?;
            }
        }
        let progress = bar("replayed", self.chosen.count());
        for part in parts {
            let table = self.sender.table(part);
            let mut open = self.sender.open(part, &table).await?;
            self.send_selected_rows(part, &mut open, &progress).await?;
            if let Some(relays) = self.relays
                && relays.may_have_published().await?
            {
                self.send_newer_rows(relays, part, &mut open).await?;
            }
        }
        progress.finish_and_clear();
        Ok(())
    }

    async fn send_selected_rows(
        &mut self,
        part: &'a TableToReplay,
        open: &mut OpenTable<'_>,
        progress: &ProgressBar,
    ) -> Fallible {
        self.position = Some((part, part.after.clone().or_else(|| part.rows.before_first())));
        let batch_rows = self.rate.map_or(BATCH_ROWS, |rate| BATCH_ROWS.min(rate as usize));
        for ids in part.rows.ids().chunks(batch_rows) {
            sleep_until(self.next_batch_at).await;
            if let Some(rate) = self.rate {
                self.next_batch_at = Instant::now() + Duration::from_secs_f64(ids.len() as f64 / f64::from(rate));
            }
            self.sender.send(open, ids).await?;
            self.position = Some((part, ids.last().map(|id| (*id).to_owned())));
            progress.inc(ids.len() as u64);
        }
        Ok(())
    }

    /// These rows ignore `--rate`, because their keys show old events meanwhile.
    async fn send_newer_rows(
        &mut self,
        relays: &Relays<'_>,
        part: &TableToReplay,
        open: &mut OpenTable<'_>,
    ) -> Fallible {
        let mut newer = self.rows_to_repeat(relays, part, &part.rows).await?;
        for _ in 0..ROUNDS_MAX {
            if newer.is_empty() {
                return Ok(());
            }
            for ids in newer.ids().chunks(BATCH_ROWS) {
                self.sender.send(open, ids).await?;
            }
            newer = self.rows_to_repeat(relays, part, &newer).await?;
        }
        if newer.is_empty() {
            return Ok(());
        }
        let reason = format!("these keys still had newer events after {ROUNDS_MAX} rounds: {}", named(newer.keys()));
        Err(Failure::new(FailureKind::Temporary, reason, "try again at a quieter time, or while the relay is stopped"))
    }

    /// Returns the rows that a relay may have published before the last of the acknowledged rows `sent`.
    async fn rows_to_repeat(
        &mut self,
        relays: &Relays<'_>,
        part: &TableToReplay,
        sent: &RowsToReplay,
    ) -> Fallible<RowsToReplay> {
        // A relay can publish a row before a query sees it.
        let waited = joining::wait_for_writers_within(self.session, &part.outbox.table, PATIENCE).await;
        waited.map_err(|error| Failure::from(error).with_remedy(""))?;
        let (mut newer, vanished) = sent.successors(self.session, &part.outbox).await?;
        self.doubtful_keys.extend(vanished);
        if newer.is_empty() {
            return Ok(newer);
        }
        relays.wait_until_passed(relays.goal().await?, part, &newer).await?;
        if part.has_exact_keys {
            // A row that appears only now has committed after the acknowledgement, so the relay puts it last. A busy key
            // would otherwise never come to an end.
            let (newest, _) = newer.successors(self.session, &part.outbox).await?;
            newer.remove_keys(&newest.keys());
        }
        Ok(newer)
    }
}

/// Lists the first few keys, each of which is printed with its topic.
fn named<'k>(keys: impl IntoIterator<Item = &'k str>) -> String {
    let keys = Vec::from_iter(keys);
    let (shown, rest) = keys.split_at(keys.len().min(NAMED_KEYS_MAX));
    let shown = printable::line(&shown.join(", ")).into_owned();
    if rest.is_empty() { shown } else { format!("{shown} and {} more", rest.len()) }
}

//! Sends the selected rows of each table, and then repeats the events that a relay may have published among them.
//!
//! A relay can publish a new event of a key before the replay has sent the key's old ones. Each further round therefore
//! sends the rows that follow those of the previous round, until every key is certain to end with its newest event.

use std::time::Duration;

use indicatif::ProgressBar;
use tokio::time::{Instant, sleep_until};

use super::publishing::{OpenTable, RowSender};
use super::relays::{PATIENCE, Relays};
use super::{ChosenRows, TableToReplay};
use crate::commands::progress::bar;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::joining;
use crate::features::replay::{KeyEnds, KeyList, RowsToReplay};
use crate::features::republish::table_publisher::RowCounts;
use crate::postgres::SqlSession;
use crate::shutdown::Shutdown;
use crate::units::counted;

const ROUNDS_MAX: usize = 10;
/// The memory for the keys whose newer rows are sought together.
const KEY_BYTES_MAX: usize = 48 << 20;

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
    doubtful_keys: DoubtfulKeys,
}

/// The keys whose newest row could not be determined after their rows were sent.
#[derive(Default)]
struct DoubtfulKeys {
    /// The last replayed row was deleted.
    vanished: KeyList,
    /// A row was added, and the table does not record its order.
    unordered: KeyList,
}

/// The result of a replay that has reached its end.
pub(super) struct Outcome {
    pub tally: RowCounts,
    /// The number of selected rows that were deleted before they were sent.
    pub deleted: u64,
    unsendable: u64,
    doubtful_keys: DoubtfulKeys,
}

impl Outcome {
    /// Returns a failure unless every row was sent, and every key is known to end with its newest event.
    pub(super) fn failure(&self) -> Option<Failure> {
        let DoubtfulKeys { vanished, unordered } = &self.doubtful_keys;
        let (mut reasons, mut remedies, mut kind) = (Vec::new(), Vec::new(), FailureKind::Temporary);
        if self.deleted > 0 {
            let rows = counted(self.deleted, "selected row");
            reasons.push(format!("{rows} could not be sent, because of a deletion during the replay"));
        }
        if vanished.count > 0 {
            reasons.push(format!("a deletion may have left an old event at the end of {vanished}"));
        }
        if !reasons.is_empty() {
            remedies.push("a deleted row cannot be replayed, so pause pruning during a replay of old rows");
        }
        if self.unsendable > 0 {
            let rows = counted(self.unsendable, "selected row");
            reasons.push(format!("{rows} could not be published, so keys may end with an old event"));
            remedies.push("correct the cause that the log names for each row, and repeat the replay");
            kind = FailureKind::Decision;
        }
        if unordered.count > 0 {
            reasons.push(format!("rows without a recorded order were added during the replay to {unordered}"));
            remedies.push("if such a key ends with an old event, let the application write its current state again");
            kind = FailureKind::Decision;
        }
        (!reasons.is_empty()).then(|| Failure::new(kind, reasons.join(", and "), remedies.join("; ")))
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
        let (next_batch_at, doubtful_keys) = (Instant::now(), DoubtfulKeys::default());
        Replay { session, chosen, sender, relays, rate, next_batch_at, position: None, doubtful_keys }
    }

    pub(super) async fn run(mut self, mut shutdown: Shutdown) -> Fallible<Outcome> {
        let result = tokio::select! {
            biased;
            () = shutdown.asked() => Err(Failure::new(FailureKind::Temporary, "interrupted", "")),
            result = self.publish_tables() => result,
        };
        result.map_err(|failure| self.explain(failure))?;
        let (deleted, unsendable) = (self.sender.deleted, self.sender.unsendable);
        Ok(Outcome { deleted, unsendable, tally: self.sender.into_tally(), doubtful_keys: self.doubtful_keys })
    }

    /// Adds to a failure what the replay has left behind, and how to resume it.
    fn explain(&self, failure: Failure) -> Failure {
        let Some((part, after)) = &self.position else { return failure.context("nothing was published") };
        let mut remedies = vec![failure.diagnosis.remedy.clone()];
        if self.sender.deleted > 0 {
            remedies.push(format!("{} had been deleted", counted(self.sender.deleted, "selected row")));
        }
        if self.sender.unsendable > 0 {
            remedies.push(format!("{} could not be published", counted(self.sender.unsendable, "selected row")));
        }
        if self.relays.is_some() {
            remedies.push("until the replay is resumed, keys may end with an old event".to_owned());
        }
        remedies.push(self.chosen.how_to_resume(part, after.as_deref()));
        remedies.retain(|remedy| !remedy.is_empty());
        failure.context("the replay is incomplete").with_remedy(remedies.join("; "))
    }

    async fn publish_tables(&mut self) -> Fallible {
        let parts = Vec::from_iter(self.chosen.tables.iter().filter(|part| part.rows.summary.rows > 0));
        if let Some(relays) = self.relays {
            let goal = relays.goal(true).await?;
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
                let mut pages = part.rows.pages(self.session);
                loop {
                    let sent = pages.next_key_ends(KEY_BYTES_MAX).await?;
                    if sent.is_empty() {
                        break;
                    }
                    self.send_newer_rows(relays, part, &mut open, sent).await?;
                }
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
        let batch_rows = self.rate.map_or(usize::MAX, |rate| rate as usize);
        let mut pages = part.rows.pages(self.session);
        while let Some(page) = pages.next_page().await? {
            for rows in page.chunks(batch_rows) {
                sleep_until(self.next_batch_at).await;
                if let Some(rate) = self.rate {
                    self.next_batch_at = Instant::now() + Duration::from_secs_f64(rows.len() as f64 / f64::from(rate));
                }
                self.sender.send(open, rows).await?;
                self.position = Some((part, rows.last().map(|row| row.id.clone())));
                progress.inc(rows.len() as u64);
            }
        }
        Ok(())
    }

    /// Sends the rows that a relay may have published before the acknowledged rows `sent`. They ignore `--rate`, because
    /// their keys show old events meanwhile.
    async fn send_newer_rows(
        &mut self,
        relays: &Relays<'_>,
        part: &TableToReplay,
        open: &mut OpenTable<'_>,
        mut sent: KeyEnds,
    ) -> Fallible {
        for round in 0..=ROUNDS_MAX {
            let newer = self.newer_rows(part, sent).await?;
            sent = self.keys_to_repeat(relays, part, &newer).await?;
            if sent.is_empty() {
                return Ok(newer.close(self.session).await?);
            }
            if round < ROUNDS_MAX {
                let mut pages = newer.pages(self.session);
                while let Some(mut page) = pages.next_page().await? {
                    page.retain(|row| sent.has_key(&row.key));
                    self.sender.send(open, &page).await?;
                }
            }
            newer.close(self.session).await?;
        }
        let reason = format!("after {ROUNDS_MAX} rounds, there were still newer events for {}", sent.keys());
        Err(Failure::new(FailureKind::Temporary, reason, "try again at a quieter time, or while the relay is stopped"))
    }

    async fn newer_rows(&mut self, part: &TableToReplay, sent: KeyEnds) -> Fallible<RowsToReplay> {
        // A relay can publish a row before a query sees it.
        let waited = joining::wait_for_writers_within(self.session, &part.outbox.table, PATIENCE).await;
        waited.map_err(|error| Failure::from(error).with_remedy(""))?;
        let newer = sent.successors(self.session, &part.outbox).await?;
        self.doubtful_keys.vanished.append(&sent.vanished(self.session, &part.outbox).await?);
        newer.summary.doubts.values().for_each(|keys| self.doubtful_keys.unordered.append(keys));
        Ok(newer)
    }

    /// Waits until the relays have passed the `newer` rows, and returns the keys that still need them.
    async fn keys_to_repeat(
        &self,
        relays: &Relays<'_>,
        part: &TableToReplay,
        newer: &RowsToReplay,
    ) -> Fallible<KeyEnds> {
        if !newer.is_empty() {
            relays.wait_until_passed(relays.goal(false).await?, part, newer).await?;
        }
        // These keys are among those of the previous round, so their number is limited.
        let mut ends = newer.pages(self.session).next_key_ends(usize::MAX).await?;
        if part.has_exact_keys && !ends.is_empty() {
            // A row that appears only now has committed after the acknowledgement, so the relay puts it last. A busy key
            // would otherwise never come to an end.
            let newest = ends.successors(self.session, &part.outbox).await?;
            ends.remove_keys_of(&newest.pages(self.session).next_key_ends(usize::MAX).await?);
            newest.close(self.session).await?;
        }
        Ok(ends)
    }
}

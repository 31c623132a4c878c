//! What one process knows about the history of the WAL from its earlier sessions. This module performs no I/O.

use super::{HistoryCheck, ResumeFacts, ResumeVerdict, StreamProgress, judge};
use crate::database::catalog::DatabaseIdentity;
use crate::database::catalog::checkpoint::Checkpoint;
use crate::units::Lsn;

/// The epoch of the last session, with the progress that was made in it.
#[derive(Default)]
pub struct HistoryMemory {
    pub progress: Option<StreamProgress>,
    pub check: HistoryCheck,
    epoch: Option<i64>,
    /// The epoch in which the server's history was seen to change. No session may continue in it.
    changed_in: Option<i64>,
}

impl HistoryMemory {
    /// Decides how to resume, from `resume_facts` and from this memory, which replaces `seen.memory`.
    ///
    /// The memory applies only within its own epoch, because whoever began another epoch had newer facts. A loss of WAL
    /// is remembered, because the server looks intact again once its WAL has grown.
    pub fn judge(&mut self, resume_facts: ResumeFacts<'_>) -> ResumeVerdict {
        let epoch = resume_facts.checkpoint.map_or(self.epoch, |checkpoint| Some(checkpoint.epoch));
        if epoch != self.epoch {
            self.progress = None;
        }
        let verdict = judge(&ResumeFacts { memory: self.progress.as_ref(), ..resume_facts });
        let why = match verdict {
            ResumeVerdict::Resume { .. } if epoch < self.epoch => {
                "the checkpoint is from an earlier epoch: the server is running on an older copy of its disk"
            }
            ResumeVerdict::Resume { .. } if epoch.is_some() && self.changed_in == epoch => {
                "the server has lost WAL or was replaced since the epoch began"
            }
            ResumeVerdict::NewEpoch { .. } => {
                self.changed_in = epoch;
                return verdict;
            }
            _ => return verdict,
        };
        ResumeVerdict::NewEpoch { why: why.to_owned(), start_lsn: Lsn::INVALID }
    }

    /// Returns the epoch of the last session if the server has since lost WAL of that epoch without a new timeline. Call
    /// it before [`HistoryMemory::judge`].
    pub fn rewound_epoch(&self, now: &DatabaseIdentity, checkpoint: Option<&Checkpoint>) -> Option<i64> {
        let (progress, checkpoint) = (self.progress.as_ref()?, checkpoint?);
        let is_same_timeline = progress.identity.same_database(now) && progress.identity.timeline == now.timeline;
        let has_lost_wal = progress.forked(now, Some(checkpoint)) || self.changed_in == self.epoch;
        let has_moved_back =
            Some(checkpoint.epoch) < self.epoch || (Some(checkpoint.epoch) == self.epoch && has_lost_wal);
        if is_same_timeline && has_moved_back { self.epoch } else { None }
    }

    pub fn epoch(&self) -> Option<i64> {
        self.epoch
    }

    /// Notes that the stream has shown another history.
    pub fn on_changed(&mut self) {
        self.changed_in = self.epoch;
    }

    /// Notes that a session begins in this epoch.
    pub fn enter(&mut self, epoch: i64, progress: StreamProgress) {
        if self.epoch.replace(epoch) != Some(epoch) {
            self.check = HistoryCheck::default();
        }
        self.progress = Some(progress);
    }
}

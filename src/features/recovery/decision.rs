//! Decides whether a recovery has rows to publish, and what becomes of the slot. This module performs no I/O.

use super::RecoveryKind;
use crate::database::catalog::history::ResumeVerdict;
use crate::database::slot_admin::refuse;
use crate::failure::Fallible;
use crate::message::outbox::MARK;

/// Either the rows of a recovery, or the reason why it has none.
#[derive(Debug)]
pub(crate) enum Work<T> {
    Nothing { reason: String },
    Rows(T),
}

/// What a recovery does with the existing slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotHandling {
    /// A new slot continues from the point at which the tables are read.
    Replace,
    /// The slot is intact and unused. No relay may stream from it until the older rows are published.
    Keep,
    /// The slot is intact and in use. Its checkpoint does not change, and only older rows are published.
    Leave,
}

/// What the existing slot can still send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotContents {
    /// The slot is missing or invalidated.
    Unreadable,
    /// The slot can send some events, but may have omitted others.
    Incomplete,
    /// The slot has every event since the checkpoint.
    Complete,
}

/// The facts about a slot on which the decisions depend.
#[derive(Clone, Debug)]
pub(super) struct SlotSituation<'a> {
    pub slot: &'a str,
    pub verdict: ResumeVerdict,
    pub contents: SlotContents,
    /// The session that is reading the slot.
    pub reader: Option<String>,
    /// Whether the slot has a checkpoint, and no relay has streamed from it.
    pub is_unused: bool,
    /// Whether a backfill is running, was interrupted, or has finished with no relay started since.
    pub was_set_by_backfill: bool,
    /// Whether this is a backfill after a relay has streamed, and the rows from before the slot are still owed.
    pub is_late_backfill: bool,
}

impl SlotSituation<'_> {
    /// Returns why rows must be published or need not be. Fails if another command is needed.
    pub(crate) fn work(&self, kind: RecoveryKind<'_>) -> Fallible<Work<String>> {
        if kind.is_backfill() { self.backfill_work(kind) } else { self.recovery_work() }
    }

    pub(crate) fn handling(&self, kind: RecoveryKind<'_>) -> SlotHandling {
        match kind {
            _ if self.is_late_backfill && !self.was_interrupted() => SlotHandling::Leave,
            RecoveryKind::FirstRows(_) if self.contents == SlotContents::Complete => SlotHandling::Keep,
            _ => SlotHandling::Replace,
        }
    }

    /// Returns whether the recovery drops events that the slot could still send, unless it publishes those first that
    /// the tables lack. A backfill gives them up on purpose.
    pub(crate) fn drops_readable_events(&self, kind: RecoveryKind<'_>) -> bool {
        self.handling(kind) == SlotHandling::Replace
            && self.contents != SlotContents::Unreadable
            && !matches!(kind, RecoveryKind::Backfill)
    }

    pub(crate) fn was_interrupted(&self) -> bool {
        matches!(self.verdict, ResumeVerdict::Recovering(_))
    }

    fn recovery_work(&self) -> Fallible<Work<String>> {
        let slot = self.slot;
        match self.verdict.clone() {
            ResumeVerdict::Refused(diagnosis) | ResumeVerdict::NotSetUp(diagnosis) => {
                refuse(diagnosis.reason, diagnosis.remedy)
            }
            ResumeVerdict::FirstUse { streams_from } => refuse(
                format!(
                    "slot {slot}, at {streams_from}, has no checkpoint, so it is unknown which rows were published"
                ),
                "first run `walpost setup`, which adopts the slot or reports what is missing",
            ),
            // A recovery would miss the rows that the polling relay left unpublished before the slot was created.
            ResumeVerdict::Recovering(diagnosis) if self.was_set_by_backfill => {
                refuse(diagnosis.reason, "run `walpost backfill --where-unpublished` again")
            }
            ResumeVerdict::Resume { start_lsn } => {
                let reader =
                    self.reader.as_ref().map_or(String::new(), |holder| format!(", and {holder} is reading it"));
                Ok(Work::Nothing { reason: format!("slot {slot} continues from {start_lsn}{reader}") })
            }
            ResumeVerdict::NewEpoch { why, .. } => Ok(Work::Nothing {
                reason: format!("slot {slot} is healthy; the next run starts a new epoch, because {why}"),
            }),
            ResumeVerdict::Lost(diagnosis)
            | ResumeVerdict::Gap { diagnosis, .. }
            | ResumeVerdict::PublicationChanged(diagnosis)
            | ResumeVerdict::Recovering(diagnosis) => Ok(Work::Rows(diagnosis.reason)),
        }
    }

    fn backfill_work(&self, kind: RecoveryKind<'_>) -> Fallible<Work<String>> {
        let slot = self.slot;
        match self.verdict.clone() {
            ResumeVerdict::Refused(_) | ResumeVerdict::NotSetUp(_) | ResumeVerdict::FirstUse { .. } => {
                self.recovery_work()
            }
            ResumeVerdict::Recovering(diagnosis) if !self.is_unused => {
                refuse(diagnosis.reason, "run `walpost recover` again")
            }
            ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. } if self.was_set_by_backfill => {
                Ok(Work::Nothing {
                    reason: format!("the backfill of slot {slot} is complete; `walpost run` continues from there"),
                })
            }
            ResumeVerdict::Lost(diagnosis)
            | ResumeVerdict::Gap { diagnosis, .. }
            | ResumeVerdict::PublicationChanged(diagnosis)
                if self.was_set_by_backfill =>
            {
                refuse(diagnosis.reason, "the backfill is already complete, so run `walpost recover`")
            }
            ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. } if self.is_late_backfill => {
                Ok(Work::Rows(format!(
                    "rows from before slot {slot} are not marked as published; they will arrive after newer messages \
                     with the same keys"
                )))
            }
            // The slot's state does not matter, because an unusable slot is recreated, and the marks identify the missing rows.
            _ if self.is_unused && matches!(kind, RecoveryKind::FirstRows(_)) => {
                Ok(Work::Rows("the first rows were written before the slot existed".to_owned()))
            }
            _ if self.is_unused => Ok(Work::Rows("walpost continues where the polling relay has stopped".to_owned())),
            // The marks are no longer reliable, because walpost marks its own rows later or not at all
            // (`after_publish`).
            _ => refuse(
                format!(
                    "walpost has already streamed from slot {slot}, so {MARK} no longer identifies the unpublished rows"
                ),
                "to start over and duplicate everything that walpost has published, run `walpost teardown`, `walpost \
                 setup`, and this command",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::state::table_list::RowRange;
    use crate::diagnosis::Diagnosis;
    use crate::features::recovery::OperatorChoices;
    use crate::units::Lsn;

    const FIRST_ROWS: RecoveryKind<'_> = RecoveryKind::FirstRows(RowRange::Unmarked);

    fn operator() -> RecoveryKind<'static> {
        RecoveryKind::Operator(OperatorChoices::default())
    }

    fn healthy() -> SlotSituation<'static> {
        SlotSituation {
            slot: "orders",
            verdict: ResumeVerdict::Resume { start_lsn: Lsn(8) },
            contents: SlotContents::Complete,
            reader: None,
            is_unused: false,
            was_set_by_backfill: false,
            is_late_backfill: false,
        }
    }

    fn broken(verdict: fn(Diagnosis) -> ResumeVerdict, contents: SlotContents) -> SlotSituation<'static> {
        SlotSituation { verdict: verdict(Diagnosis::new("the reason", "")), contents, ..healthy() }
    }

    /// Returns the handling of the slot if there are rows, or else the first command of the refusal's remedy.
    fn outcome(situation: &SlotSituation<'_>, kind: RecoveryKind<'_>) -> Result<Option<SlotHandling>, String> {
        match situation.work(kind) {
            Ok(Work::Nothing { .. }) => Ok(None),
            Ok(Work::Rows(_)) => Ok(Some(situation.handling(kind))),
            Err(error) => Err(error.diagnosis.remedy.split('`').nth(1).unwrap().to_owned()),
        }
    }

    #[test]
    fn only_a_slot_that_may_have_missed_rows_is_recovered() {
        assert_eq!(outcome(&healthy(), operator()), Ok(None));
        for verdict in [ResumeVerdict::Lost, ResumeVerdict::PublicationChanged, ResumeVerdict::Recovering] {
            assert_eq!(
                outcome(&broken(verdict, SlotContents::Unreadable), operator()),
                Ok(Some(SlotHandling::Replace))
            );
        }
        let foreign = SlotSituation { verdict: ResumeVerdict::FirstUse { streams_from: Lsn(8) }, ..healthy() };
        for kind in [operator(), RecoveryKind::Backfill] {
            assert_eq!(outcome(&foreign, kind), Err("walpost setup".into()));
        }
    }

    #[test]
    fn an_interrupted_attempt_is_completed_by_its_own_kind() {
        let recovery = broken(ResumeVerdict::Recovering, SlotContents::Incomplete);
        assert_eq!(outcome(&recovery, RecoveryKind::Backfill), Err("walpost recover".into()));
        let backfill = SlotSituation { is_unused: true, was_set_by_backfill: true, ..recovery };
        assert_eq!(outcome(&backfill, operator()), Err("walpost backfill --where-unpublished".into()));
        assert_eq!(outcome(&backfill, RecoveryKind::Backfill), Ok(Some(SlotHandling::Replace)));
    }

    #[test]
    fn a_backfill_runs_once_and_leaves_a_slot_that_has_streamed() {
        let backfill = |situation| outcome(&situation, RecoveryKind::Backfill);
        assert_eq!(backfill(SlotSituation { is_unused: true, ..healthy() }), Ok(Some(SlotHandling::Replace)));
        assert_eq!(backfill(SlotSituation { was_set_by_backfill: true, ..healthy() }), Ok(None));
        assert_eq!(backfill(SlotSituation { is_late_backfill: true, ..healthy() }), Ok(Some(SlotHandling::Leave)));
        assert_eq!(backfill(healthy()), Err("walpost teardown".into()));
    }

    #[test]
    fn the_first_rows_keep_a_complete_slot_even_after_an_interruption() {
        let first_rows = |situation| outcome(&SlotSituation { is_unused: true, ..situation }, FIRST_ROWS);
        assert_eq!(first_rows(healthy()), Ok(Some(SlotHandling::Keep)));
        assert_eq!(first_rows(broken(ResumeVerdict::Recovering, SlotContents::Complete)), Ok(Some(SlotHandling::Keep)));
        assert_eq!(first_rows(broken(ResumeVerdict::Lost, SlotContents::Unreadable)), Ok(Some(SlotHandling::Replace)));
    }

    #[test]
    fn only_a_backfill_gives_up_the_events_of_a_readable_slot() {
        let changed = broken(ResumeVerdict::PublicationChanged, SlotContents::Incomplete);
        assert!(changed.drops_readable_events(operator()) && changed.drops_readable_events(FIRST_ROWS));
        assert!(!changed.drops_readable_events(RecoveryKind::Backfill));
        assert!(!healthy().drops_readable_events(FIRST_ROWS));
        assert!(!broken(ResumeVerdict::Lost, SlotContents::Unreadable).drops_readable_events(operator()));
    }
}

//! Decides which tables and rows a plan includes. This module does no I/O.

use crate::database::state::table_list::RowRange;
use crate::features::recovery::RecoveryKind;
use crate::features::recovery::decision::SlotSituation;
use crate::features::recovery::progress::Progress;

/// What an interrupted attempt has left for this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    /// There is nothing to continue.
    Fresh,
    WithKeptSlot,
    /// `is_visible` says whether every transaction that precedes the new slot is known to be visible.
    WithNewSlot {
        is_visible: bool,
    },
}

impl Attempt {
    pub(super) fn after(progress: Option<&Progress>) -> Attempt {
        match progress {
            None => Attempt::Fresh,
            Some(progress) if progress.kept_slot().is_some() => Attempt::WithKeptSlot,
            Some(progress) => Attempt::WithNewSlot { is_visible: progress.is_visible() },
        }
    }

    /// Returns whether to find out if the old slot has events that the tables lack. An earlier attempt has already done so.
    pub(super) fn searches_old_slot(self, situation: &SlotSituation<'_>, kind: RecoveryKind<'_>) -> bool {
        self == Attempt::Fresh && situation.drops_readable_events(kind)
    }

    /// Skipping a locked table saves no time while the recovery must still wait for the open transactions, one of which
    /// holds the lock. With a kept slot, it always waits, because the lock's holder may truncate the table.
    pub(super) fn can_skip_locked_tables(self) -> bool {
        self == Attempt::WithNewSlot { is_visible: true }
    }
}

pub(super) fn row_range(kind: RecoveryKind<'_>, horizon: Option<u64>) -> RowRange {
    match (kind, horizon) {
        (RecoveryKind::FirstRows(range), _) => range,
        (_, Some(horizon)) => RowRange::AtRisk(horizon),
        (_, None) => RowRange::All,
    }
}

/// The facts that determine whether the unpublished rows of a table can be identified.
#[derive(Clone, Copy, Debug)]
pub(super) struct TableTraits {
    pub has_mark: bool,
    /// Whether the table cannot hold rows that another relay has published.
    pub has_no_history: bool,
    /// Whether the table left rows unpublished when it joined. These can be identified without a mark.
    pub is_undecided: bool,
    /// Whether that is true for any table of the outbox.
    pub is_any_undecided: bool,
}

/// What a plan does with one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableHandling {
    Read,
    /// The backfill is meant for the undecided rows of another table.
    Skip,
    /// The plan fails, because nothing shows which rows another relay has published.
    NeedsMark,
}

impl TableTraits {
    pub(super) fn handling(self, situation: &SlotSituation<'_>, kind: RecoveryKind<'_>) -> TableHandling {
        let is_first_backfill = matches!(kind, RecoveryKind::Backfill) && situation.is_unused;
        let has_only_unpublished_rows = is_first_backfill && self.has_no_history;
        let knows_unpublished_rows = self.has_mark || self.is_undecided || has_only_unpublished_rows;
        if knows_unpublished_rows || !kind.skips_marked_rows() {
            TableHandling::Read
        } else if self.is_any_undecided {
            TableHandling::Skip
        } else {
            TableHandling::NeedsMark
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TableHandling::{NeedsMark, Read, Skip};
    use super::*;
    use crate::database::catalog::history::ResumeVerdict;
    use crate::features::recovery::OperatorChoices;
    use crate::features::recovery::RecoveryKind::{Backfill, FirstRows, Operator};
    use crate::features::recovery::decision::SlotContents;
    use crate::units::Lsn;

    const PLAIN: TableTraits =
        TableTraits { has_mark: false, has_no_history: false, is_undecided: false, is_any_undecided: false };

    fn recover() -> RecoveryKind<'static> {
        Operator(OperatorChoices::default())
    }

    fn recover_unmarked() -> RecoveryKind<'static> {
        Operator(OperatorChoices { unmarked_only: true, ..OperatorChoices::default() })
    }

    fn used() -> SlotSituation<'static> {
        SlotSituation {
            slot: "orders",
            verdict: ResumeVerdict::Resume { start_lsn: Lsn(8) },
            contents: SlotContents::Incomplete,
            reader: None,
            is_unused: false,
            was_set_by_backfill: false,
            is_late_backfill: false,
        }
    }

    #[test]
    fn a_mark_is_needed_only_to_skip_marked_rows() {
        for kind in [recover(), FirstRows(RowRange::All)] {
            assert_eq!(PLAIN.handling(&used(), kind), Read);
        }
        for kind in [recover_unmarked(), Backfill] {
            assert_eq!(PLAIN.handling(&used(), kind), NeedsMark);
            assert_eq!(TableTraits { has_mark: true, ..PLAIN }.handling(&used(), kind), Read);
        }
    }

    #[test]
    fn a_queue_is_backfilled_only_before_the_first_run() {
        let queue = TableTraits { has_no_history: true, ..PLAIN };
        let unused = SlotSituation { is_unused: true, ..used() };
        assert_eq!(queue.handling(&unused, Backfill), Read);
        assert_eq!(queue.handling(&used(), Backfill), NeedsMark);
        assert_eq!(queue.handling(&unused, recover_unmarked()), NeedsMark);
        assert_eq!(PLAIN.handling(&unused, Backfill), NeedsMark);
    }

    #[test]
    fn a_backfill_of_undecided_rows_skips_the_other_tables_without_a_mark() {
        let other = TableTraits { is_any_undecided: true, ..PLAIN };
        assert_eq!(other.handling(&used(), Backfill), Skip);
        assert_eq!(TableTraits { is_undecided: true, ..other }.handling(&used(), Backfill), Read);
        assert_eq!(TableTraits { has_mark: true, ..other }.handling(&used(), Backfill), Read);
    }

    #[test]
    fn the_horizon_limits_the_rows_unless_they_are_the_first_rows() {
        assert_eq!(row_range(recover(), Some(7)), RowRange::AtRisk(7));
        assert_eq!(row_range(Backfill, None), RowRange::All);
        assert_eq!(row_range(FirstRows(RowRange::Unmarked), None), RowRange::Unmarked);
    }

    #[test]
    fn only_a_fresh_attempt_searches_the_slot_and_only_one_that_has_waited_skips_locks() {
        for (attempt, searches, skips) in [
            (Attempt::Fresh, true, false),
            (Attempt::WithKeptSlot, false, false),
            (Attempt::WithNewSlot { is_visible: false }, false, false),
            (Attempt::WithNewSlot { is_visible: true }, false, true),
        ] {
            assert_eq!(attempt.searches_old_slot(&used(), recover()), searches, "{attempt:?}");
            assert_eq!(attempt.can_skip_locked_tables(), skips, "{attempt:?}");
            assert!(!attempt.searches_old_slot(&used(), Backfill), "{attempt:?}");
        }
    }
}

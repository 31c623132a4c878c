//! Defines who can ask for a recovery, and which rows each of them wants.

use crate::database::state::checkpoint::HoldingCommand;
use crate::database::state::table_list::RowRange;
use crate::status::Telemetry;

/// The occasion of a recovery.
#[derive(Clone, Copy)]
pub(crate) enum RecoveryKind<'a> {
    /// An operator repairs a slot that has missed rows.
    Operator(OperatorChoices),
    /// A relay repairs its own slot, and shows that in this status.
    Automatic(&'a Telemetry),
    /// An operator publishes the rows that a polling relay has left.
    Backfill,
    /// A relay publishes these rows of the tables that it has seen appear before the slot.
    FirstRows(RowRange),
}

/// The decisions that only an operator can make.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OperatorChoices {
    /// Every row is published, and not only those since the horizon.
    pub all_rows: bool,
    /// The transaction ids of this cluster continue those of the cluster in the checkpoint.
    pub after_pg_upgrade: bool,
    /// Rows with the published mark are skipped.
    pub unmarked_only: bool,
    /// Rows that precede the interval are skipped, although an UPDATE has put them at risk.
    pub skip_earlier: bool,
    pub filtered_rows: Option<FilteredRowsPolicy>,
}

/// The handling of rows that the row filter excludes now, but that may have matched it when they were inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FilteredRowsPolicy {
    Skip,
    Publish,
}

impl<'a> RecoveryKind<'a> {
    /// Returns whether the rows are older than the slot, as opposed to rows that the slot has missed.
    pub(crate) fn is_backfill(self) -> bool {
        matches!(self, RecoveryKind::Backfill | RecoveryKind::FirstRows(_))
    }

    pub(super) fn reads_all_rows(self) -> bool {
        self.is_backfill() || matches!(self, RecoveryKind::Operator(choices) if choices.all_rows)
    }

    /// Returns whether the records of a topic that rejects them are parked. An operator who publishes whole tables sees
    /// the wait instead, and those rows might not fit.
    pub(super) fn defers_topics(self) -> bool {
        match self {
            RecoveryKind::Operator(choices) => !choices.all_rows,
            RecoveryKind::Automatic(_) | RecoveryKind::FirstRows(_) => true,
            RecoveryKind::Backfill => false,
        }
    }

    pub(super) fn is_after_upgrade(self) -> bool {
        matches!(self, RecoveryKind::Operator(choices) if choices.after_pg_upgrade)
    }

    pub(super) fn skips_earlier_rows(self) -> bool {
        matches!(self, RecoveryKind::Operator(choices) if choices.skip_earlier)
    }

    pub(super) fn skips_marked_rows(self) -> bool {
        match self {
            RecoveryKind::Operator(choices) => choices.unmarked_only,
            RecoveryKind::Backfill => true,
            RecoveryKind::Automatic(_) | RecoveryKind::FirstRows(_) => false,
        }
    }

    /// Returns `None` if an operator has yet to decide.
    pub(crate) fn filtered_rows(self) -> Option<FilteredRowsPolicy> {
        match self {
            RecoveryKind::Operator(choices) => choices.filtered_rows,
            RecoveryKind::Automatic(_) => None,
            RecoveryKind::Backfill | RecoveryKind::FirstRows(_) => Some(FilteredRowsPolicy::Skip),
        }
    }

    /// Returns the status of the relay that is recovering by itself.
    pub(super) fn relay(self) -> Option<&'a Telemetry> {
        if let RecoveryKind::Automatic(telemetry) = self { Some(telemetry) } else { None }
    }

    /// Returns the command that the checkpoint names, and that can complete an interrupted attempt.
    pub(crate) fn holder(self) -> HoldingCommand {
        match self {
            RecoveryKind::Operator(_) => HoldingCommand::Recover,
            RecoveryKind::Automatic(_) => HoldingCommand::Run,
            RecoveryKind::Backfill | RecoveryKind::FirstRows(_) => HoldingCommand::Backfill,
        }
    }

    /// Returns the name of the session that holds the lock, by which an operator's command recognizes a relay.
    pub(super) fn application_name(self) -> &'static str {
        match self {
            RecoveryKind::Operator(_) | RecoveryKind::Backfill => HoldingCommand::Recover.as_str(),
            RecoveryKind::Automatic(_) | RecoveryKind::FirstRows(_) => HoldingCommand::Run.as_str(),
        }
    }
}

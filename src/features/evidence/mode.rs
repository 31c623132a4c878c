//! Defines what cleanup does with a published row, which also decides what evidence the relay must keep.

use std::time::Duration;

use crate::config::{AfterPublish, Table};
use crate::database::catalog::RowAccessKind;

/// What cleanup does with a published row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanupMode {
    /// Set the row's published mark.
    Mark,
    /// Delete the row once it has reached this age.
    Delete { older_than: Duration },
}

impl CleanupMode {
    /// Deletes rows regardless of their age.
    pub(crate) const DELETE_ALL: CleanupMode = CleanupMode::Delete { older_than: Duration::ZERO };

    /// Returns whether a row is handled as soon as it is published, rather than at a certain age.
    pub(crate) fn is_immediate(self) -> bool {
        matches!(self, CleanupMode::Mark | CleanupMode::DELETE_ALL)
    }

    pub(crate) fn access(self) -> RowAccessKind {
        if self == CleanupMode::Mark { RowAccessKind::Update } else { RowAccessKind::Delete }
    }

    /// Returns the name of the operation for use in messages.
    pub(crate) fn verb(self) -> &'static str {
        match self {
            CleanupMode::Mark => "set published_at in",
            CleanupMode::Delete { .. } => "delete from",
        }
    }

    /// Returns the modes that the settings enable.
    pub(crate) fn asked_for(table: &Table) -> Vec<CleanupMode> {
        let after = match table.own.after_publish {
            AfterPublish::Keep => None,
            AfterPublish::Mark => Some(CleanupMode::Mark),
            // Nothing is left to prune.
            AfterPublish::Delete => return vec![CleanupMode::DELETE_ALL],
        };
        after
            .into_iter()
            .chain(table.own.prune.older_than.map(|older_than| CleanupMode::Delete { older_than }))
            .collect()
    }
}

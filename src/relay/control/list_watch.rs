//! Notices the tables that appear, join and disappear during a session.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{ListedTable, Outbox, TableState};
use crate::database::catalog::{self, InspectedTable};
use crate::database::state::definition;
use crate::database::state::table_list::Watches;
use crate::features::joining::joiner::Joiner;
use crate::parking::gaps::{self, Gap};
use crate::parking::messages::within_scan;
use crate::postgres::{QueryError, SqlSession};
use crate::status::State;
use crate::stream::control::{ListChange, TableProblem};
use crate::stream::window::receipts::ReceiptPolicy;

/// The stored time of the last look must be accurate to well within a day.
const STORE_TIME_EVERY: Duration = Duration::from_secs(3600);

/// Keeps the list of one session up to date.
pub(crate) struct ListWatch {
    outbox: Arc<Outbox>,
    joiner: Joiner,
    /// The open gaps.
    gaps: Vec<Gap>,
    /// The number of checks that must look for new gaps. An added table can appear one check before its gap.
    gap_checks: u8,
    stored_at: Instant,
}

impl ListWatch {
    /// `gaps` must have been read before the session's queues.
    pub(crate) fn new(outbox: Arc<Outbox>, joiner: Joiner, gaps: Vec<Gap>) -> ListWatch {
        joiner.set_tables(outbox.clone());
        ListWatch { outbox, joiner, gaps, gap_checks: 2, stored_at: Instant::now() }
    }

    /// Returns whether a table has a gap for which the session would not hold back its rows.
    pub(super) async fn has_new_gap(&mut self, session: &SqlSession) -> Result<bool, QueryError> {
        if self.gap_checks == 0 && self.gaps.is_empty() {
            return Ok(false);
        }
        self.gap_checks = self.gap_checks.saturating_sub(1);
        let open = within_scan(session, gaps::list(session, &self.outbox.postgres.slot)).await?;
        let tables: HashSet<u32> = self.gaps.iter().map(|gap| gap.details.table_oid).collect();
        let has_new = open.iter().any(|gap| !tables.contains(&gap.details.table_oid));
        self.gaps = open;
        Ok(has_new)
    }

    pub(super) fn problem(&self) -> TableProblem {
        self.joiner.problem().or_else(|| Some((State::Stalled, gaps::problem(&self.gaps)?)))
    }

    /// Returns the settings with the current list.
    pub(super) fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// A table is inspected while it is still waiting, because its rows can arrive before its joining is visible.
    pub(super) async fn poll(
        &mut self,
        session: &SqlSession,
    ) -> Result<Option<(ListChange, Vec<InspectedTable>)>, QueryError> {
        let Some(outbox) = definition::refresh(session, &self.outbox).await?.map(Arc::new) else {
            if self.stored_at.elapsed() >= STORE_TIME_EVERY {
                self.stored_at = Instant::now();
                Watches::read(session, &self.outbox).await?.store(session, &self.outbox, true).await?;
            }
            return Ok(None);
        };
        let has_changed = |now: &ListedTable| {
            matches!(now.state, TableState::Served | TableState::Waiting(_))
                && self.outbox.list.with_oid(now.oid).is_none_or(|was| !std::ptr::eq(&**was, now))
        };
        let changed =
            catalog::inspect_tables(session, session.server_version(), outbox.tables_where(has_changed)).await?;
        let policies = ReceiptPolicy::read_all(session, &changed).await?;
        self.outbox = outbox.clone();
        self.gap_checks = 2;
        self.joiner.set_tables(outbox.clone());
        let tables = changed.iter().map(|table| table.facts.clone()).collect();
        Ok(Some((ListChange { outbox, tables, policies }, changed)))
    }
}

//! Tells which part of a table can lack rows because walpost has deleted them. Cleanup keeps each row without evidence,
//! so an old row in the table says nothing about the rows that followed it.

use std::fmt;
use std::time::Duration;

use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::rows::creation_time::{self, Readings, created_at};
use crate::database::rows::criteria::{RowCriteria, RowIds, TimeBound};
use crate::database::rows::selection::{next_transaction, written_since};
use crate::database::state::checkpoint::COMPARABLE;
use crate::database::state::interval::integer_id;
use crate::database::state::pruning::{self, Pruning};
use crate::message::outbox::Mapping;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

/// The rows of a table that walpost may have deleted.
#[derive(Clone, Debug)]
pub(crate) struct PrunedRows {
    table: String,
    pruning: Pruning,
    extent: Extent,
    /// An SQL condition that a row is too recent for a later row to have been deleted.
    pub is_recent: String,
}

/// How far the deletions reach.
#[derive(Clone, Debug)]
enum Extent {
    Published,
    /// The relay prunes the table, but has not stored its age.
    UnknownAge,
    Before(String),
    /// The table has no creation time, and its published rows were once deleted.
    Earlier,
}

impl PrunedRows {
    /// Returns `None` if walpost has deleted no rows, and its settings delete none.
    pub(crate) async fn read(
        client: &Client,
        table: &Table,
        facts: &TableFacts,
        mapping: &Mapping,
    ) -> Result<Option<PrunedRows>, QueryError> {
        let pruning = pruning::read(client, table, facts).await?;
        let rows = |extent, is_recent| Ok(Some(PrunedRows { table: facts.sql(), pruning, extent, is_recent }));
        if pruning.age == Some(0) {
            return rows(Extent::Published, "false".to_owned());
        }
        if created_at(facts, mapping).is_none() {
            let Some(emptied_by) = pruning.emptied_by else { return Ok(None) };
            let is_comparable = next_transaction(client).await?.saturating_sub(emptied_by) < COMPARABLE;
            return rows(Extent::Earlier, if is_comparable { written_since(emptied_by) } else { "false".to_owned() });
        }
        if pruning.age.is_none() && table.is_pruned_by_relay() {
            return rows(Extent::UnknownAge, "false".to_owned());
        }
        if pruning == Pruning::default() {
            return Ok(None);
        }
        let now = TimeBound::server_time(client).await?;
        let by_age = pruning.age.map(|age| now.as_millisecond().saturating_sub(age.saturating_mul(1_000)));
        let Some(until_ms) = by_age.max(pruning.until_ms) else { return Ok(None) };
        let until = TimeBound::at(jiff::Timestamp::from_millisecond(until_ms).unwrap_or(now), now);
        let is_recent = creation_time::is_since(facts, mapping, &until.sql(), Readings::Either);
        rows(Extent::Before(until.to_string()), is_recent.unwrap_or_else(|| "false".to_owned()))
    }

    /// Returns whether the age of pruning is missing, which a setting can supply.
    pub(crate) fn lacks_age(&self) -> bool {
        matches!(self.extent, Extent::UnknownAge)
    }

    /// Returns whether the period begins among the deleted rows.
    pub(crate) fn cuts_period(&self, criteria: &RowCriteria) -> bool {
        let Some(since) = &criteria.since else { return false };
        let exceeds_age = self.pruning.age.is_some_and(|age| since.age > Duration::from_secs(age.unsigned_abs()));
        exceeds_age || self.pruning.until_ms.is_some_and(|until_ms| since.ms < until_ms)
    }

    /// Returns whether a range of ids begins among the deleted rows, and is incomplete.
    pub(crate) async fn cuts_range(
        &self,
        client: &Client,
        facts: &TableFacts,
        mapping: &Mapping,
        criteria: &RowCriteria,
    ) -> Result<bool, QueryError> {
        let (Some(RowIds::Range(first, last)), Some(id)) = (&criteria.ids, integer_id(facts, mapping)) else {
            return Ok(false);
        };
        let words = [("outbox_messages", &*self.table), ("row_id", &id), ("is_recent", &self.is_recent)];
        query::read(client, &self.table).one(&fill(statement!(pruning, cuts_range), &words), &[first, last]).await
    }
}

impl fmt::Display for PrunedRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = &self.table;
        match &self.extent {
            Extent::Published => write!(f, "after_publish = \"delete\" removes the published rows of {table}"),
            Extent::UnknownAge => write!(f, "the relay prunes {table} at an age that it has not stored"),
            Extent::Before(time) => write!(f, "pruning may have deleted the rows of {table} from before {time}"),
            Extent::Earlier => write!(f, "pruning has deleted the earlier rows of {table}"),
        }
    }
}

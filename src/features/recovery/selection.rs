//! Decides which rows of one table a recovery publishes, without I/O. `rows` collects the facts, and runs the queries.

use super::{FilteredRowsPolicy, RecoveryKind};
use crate::config::{AfterPublish, Table};
use crate::database::catalog::row_filter::RowFilter;
use crate::database::catalog::{TableFacts, row_moves};
use crate::database::rows::order::OrderColumn;
use crate::database::rows::selection::at_risk_condition;
use crate::database::state::checkpoint::SettledSnapshot;
use crate::database::state::definition::JoinRecord;
use crate::database::state::table_list::RowRange;
use crate::features::evidence::inserted_by::TrustedColumn;
use crate::features::joining;
use crate::message::outbox::Mapping;

/// The ids in a [`JoinRecord`] are comparable while the horizon is, if they are at most this far from it.
const RECENT_JOIN: u64 = 100_000_000;

/// Everything that the selection depends on. Each string is an SQL condition on a row.
#[derive(Clone, Copy)]
pub(super) struct SelectionFacts<'a> {
    pub kind: RecoveryKind<'a>,
    pub range: RowRange,
    pub table: &'a Table,
    pub facts: &'a TableFacts,
    pub mapping: &'a Mapping,
    /// The row filter of the publication.
    pub row_filter: Option<&'a str>,
    /// The children that were added to the publication since the horizon.
    pub new_children: &'a [u32],
    pub joined: Option<&'a JoinRecord>,
    pub inserted_by: Option<&'a TrustedColumn>,
    /// The snapshot of the horizon. It is `None` for the gap of one table, whose rows the checkpoint has passed.
    pub snapshot: Option<&'a SettledSnapshot>,
    pub order: Option<&'a OrderColumn>,
    /// The slot stays, and sends the row or has sent it.
    pub is_left_to_slot: Option<&'a str>,
    pub is_late_backfill: bool,
    /// The horizon is evidence for the row, once it has passed it.
    pub is_covered: Option<&'a str>,
    /// The row is older than the table's interval, although it was written since that began.
    pub is_earlier: Option<&'a str>,
    /// The row's message was discarded or, for a late backfill, withheld. `None` if there is no such message.
    pub is_given_up: Option<&'a str>,
    pub has_no_receipt: &'a str,
    /// The row is listed as not due yet, so the relay releases it.
    pub is_waiting: Option<&'a str>,
}

/// The result of [`select`]. Each string is an SQL condition on a row.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// The rows that are published.
    pub rows: String,
    /// The rows that may be unpublished, including those that are marked or were given up.
    pub at_risk: String,
    /// The settled rows that are published again if they follow one of `rows` with the same key. Otherwise, a duplicate
    /// could be the last record of that key.
    pub successors: Option<String>,
    /// The rows that are omitted only because their messages were given up.
    pub given_up: Option<String>,
    /// Those of `rows` that seem to be history, which only an operator may publish.
    pub history: Option<String>,
    /// If there is such a row, an operator must say whether the row filter applies to it.
    pub undecided: Option<String>,
}

/// Joins conditions with AND. Each stays a top-level term, so that the planner can turn a subquery into a join.
fn all<'a>(conditions: impl IntoIterator<Item = &'a String>) -> String {
    let terms = Vec::from_iter(conditions.into_iter().map(|condition| format!("({condition})")));
    if terms.is_empty() { "true".to_owned() } else { terms.join(" AND ") }
}

fn not(condition: &str) -> String {
    format!("({condition}) IS NOT TRUE")
}

pub(super) fn select(given: &SelectionFacts<'_>) -> Selection {
    let SelectionFacts { kind, range, table, facts: table_facts, mapping, .. } = *given;
    let has_no_receipt = given.has_no_receipt.to_owned();
    let is_unmarked = mapping.mark().map(|mark| format!("{} IS NULL", mark.value));

    // `wanted` says which rows may be unpublished, and `allowed` which rows may be published at all.
    let mut wanted = Vec::new();
    let mut allowed = Vec::new();
    match range {
        RowRange::All => {}
        RowRange::AtRisk(horizon) => {
            wanted.extend(given.inserted_by.map(TrustedColumn::condition));
            wanted.push(at_risk_condition(horizon, given.new_children));
            wanted.extend(is_settled_beyond(horizon, given).as_deref().map(not));
            let joined = given.joined.filter(|joined| joined.oldest_open.abs_diff(horizon) < RECENT_JOIN);
            allowed.extend(joined.map(|joined| not(&joining::was_left(joined, table, table_facts, mapping))));
        }
        existing => {
            let conditions = existing.conditions(table, table_facts, mapping);
            wanted.extend([conditions.is_unpublished, conditions.is_wanted]);
        }
    }

    let (filter, is_in_doubt) = row_filter(given);
    let undecided = is_in_doubt
        .map(|in_doubt| all(wanted.iter().chain(&allowed).chain(&is_unmarked).chain([&in_doubt, &has_no_receipt])));
    allowed.extend(filter);
    let at_risk = all(wanted.iter().chain(&allowed));
    allowed.extend(given.is_left_to_slot.map(not));
    allowed.extend(given.is_waiting.map(|is_waiting| format!("NOT {is_waiting}")));
    if given.is_late_backfill {
        allowed.push(has_no_receipt.clone());
    }
    let skips_marked =
        kind.skips_marked_rows() || table.skip_marked_rows && !row_moves::new_rows_are_marked(table_facts);
    allowed.extend(is_unmarked.filter(|_| skips_marked));

    let mut is_settled = None;
    let mut is_earlier = None;
    if let RowRange::AtRisk(_) = range {
        let is_not_at_risk = not(&all(&wanted));
        if let (AfterPublish::Mark, Some(mark), Some(order)) = (table.own.after_publish, mapping.mark(), given.order) {
            // Marking renews the xmin of a row. A marked row that precedes a settled one needs no duplicate.
            let last_settled = format!("SELECT max({}) FROM {} WHERE {is_not_at_risk}", order.name, table_facts.sql());
            wanted.push(not(&format!("{} IS NOT NULL AND {} < ({last_settled})", mark.value, order.name)));
        }
        is_earlier = given.is_earlier.map(str::to_owned);
        if kind.skips_earlier_rows() {
            allowed.extend(is_earlier.take().as_deref().map(not));
        }
        if finds_successors(given) {
            let has_evidence = format!("{} OR NOT ({has_no_receipt})", given.is_covered.unwrap_or("false"));
            is_settled = Some([not(&all(&wanted)), has_evidence]);
        }
    }

    let is_given_up = given.is_given_up.map(str::to_owned);
    let given_up = is_given_up.as_ref().map(|is_given_up| all(wanted.iter().chain(&allowed).chain([is_given_up])));
    allowed.extend(is_given_up.map(|is_given_up| format!("NOT {is_given_up}")));
    Selection {
        rows: all(wanted.iter().chain(&allowed)),
        successors: is_settled.map(|is_settled| all(allowed.iter().chain(&is_settled))),
        at_risk,
        given_up,
        history: is_earlier.map(|is_earlier| all(wanted.iter().chain(&allowed).chain([&is_earlier, &has_no_receipt]))),
        undecided,
    }
}

fn finds_successors(given: &SelectionFacts<'_>) -> bool {
    // A timestamp has no index, so the search for successors would read the table that the shortcut has spared.
    let uses_index = given.inserted_by.is_some_and(|column| column.uses_index);
    given.order.is_some_and(|order| order.is_sequence || !uses_index)
}

/// Returns the condition for the rows that are newer than the horizon, but settled according to its snapshot.
fn is_settled_beyond(horizon: u64, given: &SelectionFacts<'_>) -> Option<String> {
    let joined_recently = given.joined.is_some_and(|joined| joined.oldest_open >= horizon);
    // Some older rows are still repeated, and only their successors then give each key its newest event again.
    let keeps_newest_last = finds_successors(given) && given.is_covered.is_some();
    if joined_recently || !keeps_newest_last {
        return None;
    }
    Some(given.inserted_by?.is_settled_in(given.snapshot?))
}

/// Returns the condition that corresponds to the row filter, and one for the excluded rows that need a decision.
///
/// The stream evaluates the filter on each row as it was inserted, but the table has only the current values. The columns
/// of an event never change, but a row may have matched a filter on any other column before an UPDATE.
fn row_filter(given: &SelectionFacts<'_>) -> (Option<String>, Option<String>) {
    let whole = given.row_filter.map(str::to_owned);
    let RowFilter { own, shard } = RowFilter::parse(given.row_filter);
    let own = own.filter(|own| !changing_columns(own, given.table, given.facts, given.mapping).is_empty());
    match (own, given.kind.filtered_rows()) {
        (None, _) | (_, Some(FilteredRowsPolicy::Skip)) => (whole, None),
        (Some(_), Some(FilteredRowsPolicy::Publish)) => (shard, None),
        (Some(own), None) => (whole, Some(all(shard.iter().chain([&not(&own)])))),
    }
}

/// Returns the columns of a row filter that are not part of the event, and may therefore be updated.
pub(super) fn changing_columns<'a>(
    filter: &str,
    table: &Table,
    facts: &'a TableFacts,
    mapping: &Mapping,
) -> Vec<&'a str> {
    let constant = row_moves::used_columns(table, mapping);
    RowFilter::columns_in(filter, facts).into_iter().filter(|column| !constant.contains(column)).collect()
}

#[cfg(test)]
mod tests;

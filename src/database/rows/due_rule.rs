//! Decides in SQL what a recovery, a backfill or a replay does with a row that has a due time. A snapshot cannot show
//! whether a cancellation is about to commit, so each doubtful row is left to the release, which locks it. The readers
//! also omit the rows that are already listed.

use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::catalog::due_column::{self, DueColumnFacts};
use crate::database::encoding;
use crate::message::outbox::{Due, Mapping};
use crate::names::quote_ident;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

/// What a reader of the table does with a row.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Standing {
    /// The row is published in its place.
    #[default]
    Ordinary,
    /// The row is listed, and the release decides about it.
    Waits(Due),
    /// The published mark has cancelled the row.
    Cancelled,
}

impl Standing {
    /// Parses a value of [`DueRule::standing`].
    pub(super) fn parse(text: &[u8]) -> Option<Standing> {
        if text == b"cancelled" {
            return Some(Standing::Cancelled);
        }
        Some(Standing::Waits(Due { at: str::from_utf8(text).ok()?.parse().ok()? }))
    }
}

/// The SQL expressions for the times of one table's rows.
pub(crate) struct DueRule {
    due: String,
    created: String,
    is_marked: String,
    marked_at: String,
}

impl DueRule {
    /// Returns `None` if the table has no due time.
    pub(crate) fn of(table: &Table, facts: &TableFacts, mapping: &Mapping) -> Option<DueRule> {
        DueRule::of_column(&DueColumnFacts::of(table, facts, mapping)?, facts, mapping)
    }

    pub(super) fn of_column(due: &DueColumnFacts, facts: &TableFacts, mapping: &Mapping) -> Option<DueRule> {
        const UNKNOWN: &str = "NULL::timestamptz";
        if !due_column::is_time(&due.column) {
            return None;
        }
        let mut rule = DueRule {
            due: due.sql(),
            created: due.created.as_ref().map_or(UNKNOWN.to_owned(), |column| due.time_in(column)),
            is_marked: "false".to_owned(),
            marked_at: UNKNOWN.to_owned(),
        };
        if let Some(mark) = mapping.mark() {
            rule.is_marked = format!("{} IS NOT NULL", mark.value);
            // The value of a flag or a status is an expression, and the time of such a mark is in another column.
            let is_flag = mark.value != quote_ident(&mark.column);
            let mut columns = mark.columns().skip(usize::from(is_flag)).filter_map(|name| facts.column(name));
            if let Some(column) = columns.find(|column| due_column::has_time_of_day(column)) {
                rule.marked_at = due.time_in(column);
            }
        }
        Some(rule)
    }

    fn sql(&self, statement: &str, more: &[(&str, &str)]) -> String {
        let own = [
            ("row_due", &*self.due),
            ("row_created", &self.created),
            ("is_marked", &self.is_marked),
            ("row_marked_at", &self.marked_at),
        ];
        fill(statement, &[&own, more].concat())
    }

    /// Returns the expression for a row's due time.
    pub(crate) fn due(&self) -> &str {
        &self.due
    }

    pub(crate) fn is_future(&self) -> String {
        self.sql(statement!(due_rule, is_future), &[])
    }

    /// Returns a condition that a row's published mark has cancelled it. Without a due time, it is `false`.
    pub(crate) fn is_cancelled(table: &Table, facts: &TableFacts, mapping: &Mapping) -> String {
        let Some(rule) = DueRule::of(table, facts, mapping) else { return "false".to_owned() };
        let times = [("is_future", &*rule.is_future()), ("was_missed", "false")];
        format!("({} AND {}) IS TRUE", rule.is_marked, rule.sql(statement!(due_rule, is_cancelled), &times))
    }

    /// Returns the expression for a row's [`Standing`]. A recovery passes the result of [`outage_start`].
    pub(crate) fn standing(&self, outage_start: Option<&str>) -> String {
        let was_missed = match outage_start {
            Some(start) => self.sql(statement!(due_rule, was_missed), &[("outage_start", start)]),
            None => "false".to_owned(),
        };
        let times = [("is_future", &*self.is_future()), ("was_missed", &was_missed)];
        let is_cancelled = self.sql(statement!(due_rule, is_cancelled), &times);
        let is_changing = self.sql(statement!(due_rule, is_changing), &[]);
        let changes = [("is_cancelled", &*is_cancelled), ("is_changing", &is_changing)];
        self.sql(statement!(due_rule, standing), &[times, changes].concat())
    }
}

/// Returns an SQL literal for the time after which the due rows of a table may lack their entries.
pub(crate) async fn outage_start(client: &Client, slot: &str, table_oid: u32) -> Result<Option<String>, QueryError> {
    if !encoding::has_table(client, "waiting_rows").await? {
        return Ok(None);
    }
    query::checkpoint(client, "read").first(statement!(due_rule, outage_start), &[&slot, &table_oid]).await
}

//! Infers from a table's columns and values how a polling relay marks the rows that it has sent. The result is only
//! proposed to the user. If the values allow several readings, this module never chooses one.

use std::collections::BTreeSet;

use crate::database::catalog::{ColumnFacts, TableFacts};
use crate::database::rows::newest_rows;
use crate::message::outbox::{Mapping, PublishedMark, QuotedBytes, plain_name};
use crate::names::quote_ident;
use crate::pgoutput::oid::{BOOL, INTEGERS, JSON, JSONB, TIMES};
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

/// The words with which a status or the name of a column says that a row was sent.
const SENT: [&str; 13] = [
    "published",
    "processed",
    "sent",
    "dispatched",
    "delivered",
    "relayed",
    "produced",
    "completed",
    "complete",
    "completion",
    "done",
    "succeeded",
    "success",
];
pub(super) const WAITING: [&str; 7] = ["pending", "new", "created", "ready", "unsent", "queued", "waiting"];
const CLAIMED: [&str; 5] = ["processing", "inprogress", "sending", "publishing", "retry"];
const FAILED: [&str; 4] = ["fail", "error", "dead", "abandoned"];
const VALUES_SHOWN: usize = 5;

/// What the rows of a table show about the marks of a polling relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PollerMarks {
    /// No row looks sent.
    Absent,
    /// This value of `columns.published_at` marks a row as the polling relay does.
    Found(Vec<String>),
    /// Rows may be marked, but it is unknown how. The text follows the word "because".
    Unclear(String),
}

impl PollerMarks {
    pub(crate) async fn of_newest_rows(
        client: &Client,
        facts: &TableFacts,
        mapping: &Mapping,
    ) -> Result<PollerMarks, QueryError> {
        let rows = format!("({}) newest", newest_rows::query(facts, mapping, "*"));
        read(client, facts, &rows, "SET LOCAL statement_timeout = '10s'; SET LOCAL lock_timeout = '1s'").await
    }

    /// Reads the whole table, if it has a column that is named like a mark.
    pub(crate) async fn of_all_rows(client: &Client, facts: &TableFacts) -> Result<PollerMarks, QueryError> {
        read(client, facts, &facts.sql(), "SET LOCAL statement_timeout = 0").await
    }
}

/// Returns the column that is named like the status of a row's delivery.
pub(crate) fn status_column(facts: &TableFacts) -> Option<&ColumnFacts> {
    const SUBJECTS: [&str; 13] = [
        "",
        "outbox",
        "event",
        "message",
        "publish",
        "publishing",
        "publication",
        "process",
        "processing",
        "delivery",
        "send",
        "dispatch",
        "relay",
    ];
    facts.columns.iter().filter(|column| ![JSON, JSONB].contains(&column.value_type_oid)).find(|column| {
        let name = plain_name(&column.name);
        let endings = ["status", "state", "statusname", "statusid", "statuscode"];
        endings.iter().filter_map(|ending| name.strip_suffix(ending)).any(|subject| SUBJECTS.contains(&subject))
    })
}

/// A flag or a time that is named like a mark.
struct Candidate {
    name: String,
    /// The value that sets a flag, or `None` for a time.
    flag_value: Option<&'static str>,
    /// An SQL condition on a row.
    is_set: String,
}

impl Candidate {
    fn of(facts: &TableFacts, column: &ColumnFacts) -> Option<Candidate> {
        const ENDINGS: [&str; 8] = ["", "at", "atutc", "on", "onutc", "date", "time", "timestamp"];
        let name = plain_name(&column.name);
        let mut endings = SENT.iter().filter_map(|word| name.trim_start_matches("is").strip_prefix(word));
        let ending = endings.find(|ending| ENDINGS.contains(ending))?;
        let is_integer = INTEGERS.contains(&column.type_oid);
        let is_time = TIMES.contains(&column.type_oid) || (is_integer && ending == "at");
        let flag_value = if column.type_oid == BOOL {
            Some("true")
        } else if is_integer && ending.is_empty() {
            Some("1")
        } else if is_time && !column.not_null && !column.has_default {
            None
        } else {
            return None;
        };
        let mark = PublishedMark::find(&facts.relation(), std::slice::from_ref(&column.name)).ok()??;
        Some(Candidate { name: column.name.clone(), flag_value, is_set: format!("{} IS NOT NULL", mark.value) })
    }
}

/// A combination of values that some row has.
struct RowState {
    status: Option<String>,
    /// How many of the candidates are set.
    marks: usize,
}

async fn read(client: &Client, facts: &TableFacts, rows: &str, limits: &str) -> Result<PollerMarks, QueryError> {
    let status = status_column(facts).map(|column| quote_ident(&column.name));
    let mut candidates: Vec<Candidate> =
        facts.columns.iter().filter_map(|column| Candidate::of(facts, column)).collect();
    if status.is_none() && candidates.is_empty() {
        return Ok(PollerMarks::Absent);
    }
    candidates.sort_by_key(|candidate| candidate.flag_value.is_none());
    let conditions: Vec<&str> = candidates.iter().map(|candidate| candidate.is_set.as_str()).collect();
    let words = [
        ("row_status", status.as_deref().unwrap_or("NULL")),
        ("row_marks", &conditions.join(", ")),
        ("examined_rows", rows),
    ];
    let statement = fill(statement!(polling_relay, row_states), &words);
    let found: Vec<(Option<String>, Vec<bool>)> =
        query::read(client, &facts.sql()).all_with(limits, &statement, &[]).await?;

    let is_used = |index: &usize| found.iter().any(|(_, marks)| marks[*index]);
    let used: Vec<&Candidate> = (0..candidates.len()).filter(is_used).map(|index| &candidates[index]).collect();
    let states: Vec<RowState> = found
        .into_iter()
        .map(|(status, marks)| RowState { status, marks: marks.into_iter().filter(|is_set| *is_set).count() })
        .collect();
    Ok(infer(status.as_deref(), &used, &states))
}

fn is_failure(status: &str) -> bool {
    FAILED.iter().any(|word| plain_name(status).contains(word))
}

fn is_unsent(status: &str) -> bool {
    let word = plain_name(status);
    WAITING.contains(&word.as_str()) || CLAIMED.contains(&word.as_str()) || is_failure(status)
}

/// `used` are the candidates that are set in some row, with the flags first.
fn infer(status_column: Option<&str>, used: &[&Candidate], states: &[RowState]) -> PollerMarks {
    let mut entries: Vec<String> = used.iter().map(|candidate| candidate.name.clone()).collect();
    let statuses: BTreeSet<&str> = states.iter().filter_map(|state| state.status.as_deref()).collect();
    if let Some(column) = status_column
        && !statuses.iter().all(|status| is_unsent(status))
    {
        let sent: Vec<&str> =
            statuses.iter().copied().filter(|status| means_sent(status, used.len(), states)).collect();
        let [sent] = sent[..] else {
            let values: Vec<String> =
                statuses.iter().take(VALUES_SHOWN).map(|status| QuotedBytes(status.as_bytes()).to_string()).collect();
            return PollerMarks::Unclear(format!(
                "it is unknown which value of {column}, if any, marks a sent row (found: {})",
                values.join(", ")
            ));
        };
        entries.insert(0, format!("{column} = '{}'", sent.replace('\'', "''")));
        return set_together(entries);
    }
    let Some(first) = used.first() else { return PollerMarks::Absent };
    if used.len() == 1 {
        return set_together(entries);
    }
    let are_set_together = states.iter().all(|state| state.marks == 0 || state.marks == used.len());
    if let Some(value) = first.flag_value
        && are_set_together
    {
        entries[0] = format!("{} = {value}", quote_ident(&first.name));
        return set_together(entries);
    }
    PollerMarks::Unclear(format!("each of the columns {} could mark a sent row", entries.join(" and ")))
}

/// Without a plus sign, the later entries of the setting would only be alternatives to the first.
fn set_together(mut entries: Vec<String>) -> PollerMarks {
    for entry in entries.iter_mut().skip(1) {
        entry.insert(0, '+');
    }
    PollerMarks::Found(entries)
}

/// Returns whether exactly the rows with this status look sent. `all_marks` is the number of candidates in use.
fn means_sent(status: &str, all_marks: usize, states: &[RowState]) -> bool {
    let (same, others): (Vec<&RowState>, Vec<&RowState>) =
        states.iter().partition(|state| state.status.as_deref() == Some(status));
    let has_all_marks = same.iter().all(|state| state.marks == all_marks);
    // Some relays also record the time at which they gave up.
    let others_are_unmarked =
        others.iter().all(|state| state.marks == 0 || state.status.as_deref().is_some_and(is_failure));
    let is_named_so = SENT.contains(&plain_name(status).as_str());
    let changes_with_marks = all_marks > 0 && others.iter().any(|state| state.marks == 0) && !is_unsent(status);
    has_all_marks && others_are_unmarked && (is_named_so || changes_with_marks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inferred(columns: &[&str], rows: &[(&str, usize)]) -> String {
        let candidate = |name: &&str| Candidate {
            name: (*name).to_owned(),
            flag_value: (!name.ends_with("_at")).then_some("true"),
            is_set: String::new(),
        };
        let candidates: Vec<Candidate> = columns.iter().map(candidate).collect();
        let states: Vec<RowState> =
            rows.iter().map(|&(status, marks)| RowState { status: Some(status.to_owned()), marks }).collect();
        match infer(Some("status"), &candidates.iter().collect::<Vec<_>>(), &states) {
            PollerMarks::Absent => "absent".to_owned(),
            PollerMarks::Found(entries) => entries.join(", "),
            PollerMarks::Unclear(_) => "unclear".to_owned(),
        }
    }

    #[test]
    fn the_mark_includes_every_column_that_the_polling_relay_sets() {
        assert_eq!(inferred(&[], &[("SENT", 0), ("NEW", 0)]), "status = 'SENT'");
        assert_eq!(inferred(&["sent_at"], &[("done", 1), ("failed", 1)]), "status = 'done', +sent_at");
        assert_eq!(inferred(&["sent_at"], &[("2", 1), ("0", 0)]), "status = '2', +sent_at");
        assert_eq!(inferred(&["sent_at"], &[("new", 1), ("new", 0)]), "sent_at");
        assert_eq!(inferred(&["sent", "sent_at"], &[("new", 2), ("new", 0)]), "sent = true, +sent_at");
        assert_eq!(inferred(&[], &[("PENDING", 0), ("FAILED", 0)]), "absent");
    }

    #[test]
    fn values_with_several_readings_yield_no_mark() {
        assert_eq!(inferred(&[], &[("0", 0), ("2", 0)]), "unclear");
        assert_eq!(inferred(&[], &[("SENT", 0), ("DELIVERED", 0)]), "unclear");
        assert_eq!(inferred(&["sent_at"], &[("active", 1)]), "unclear");
        assert_eq!(inferred(&["sent_at"], &[("completed", 1), ("created", 1)]), "unclear");
        assert_eq!(inferred(&["sent_at"], &[("completed", 1), ("completed", 0)]), "unclear");
        assert_eq!(inferred(&["sent_at", "processed_at"], &[("new", 2)]), "unclear");
    }
}

//! Finds the traces of a polling relay in a table: its marks, and the rows that it has left. These only lead to advice, so
//! a table that cannot be read quickly is assumed to have none.

use std::collections::BTreeMap;

use crate::config::{AfterPublish, Outbox, Table};
use crate::database::catalog::checkpoint::{Checkpoint, HoldingCommand};
use crate::database::catalog::{self, InspectedTable, TableFacts, columns, due_column, row_moves};
use crate::database::rows::due_rule::DueRule;
use crate::database::rows::{newest_rows, selection};
use crate::database::state::{interval, pre_slot_rows, shard_layout};
use crate::diagnosis::Diagnosis;
use crate::features::predecessor::poller::infer_marks::{WAITING, status_column};
use crate::message::outbox::{Field, Mapping, QuotedBytes, plain_name};
use crate::names::{TableName, quote_ident};
use crate::pgoutput::oid::INTEGERS;
use crate::postgres::{Client, QueryError, query};
use crate::printable;
use crate::sql::fill;
use crate::units::counted;

pub(crate) mod infer_marks;
pub mod marks;
pub(crate) mod matching;
pub(crate) mod polled_rows;

/// The remedy for a switch from a polling relay that has not been completed.
pub(crate) const TAKE_OVER: &str =
    "run `walpost take-over`, which replaces the polling relay and publishes the rows that it has left";

const PATIENTLY: &str = "SET LOCAL statement_timeout = '10s'";
const QUICKLY: &str = "SET LOCAL statement_timeout = '2s'; SET LOCAL lock_timeout = '200ms'";

/// Returns a diagnosis if the switch from a polling relay lacks its backfill.
pub(crate) async fn skipped_backfill(
    client: &Client,
    outbox: &Outbox,
    checkpoint: Option<&Checkpoint>,
    tables: &[InspectedTable],
) -> Option<Diagnosis> {
    let checkpoint = checkpoint.filter(|it| it.is_unused() && !it.was_set_by(HoldingCommand::Backfill))?;
    if !can_backfill(outbox, tables) || outbox.skip_marked_rows || outbox.is_development {
        return None;
    }
    let is_sharded = shard_layout::read(client, outbox.postgres.outbox_name()).await.ok()?.is_divided();
    // The relay of another shard may have marked some rows.
    let may_be_own = |inspected: &InspectedTable| is_sharded && inspected.table.own.after_publish == AfterPublish::Mark;
    let tables: Vec<&InspectedTable> = tables.iter().filter(|inspected| !may_be_own(inspected)).collect();
    let are_marked = query::pipelined(&tables, |inspected| has_marked_rows(client, inspected, checkpoint)).await;
    let marked = tables[are_marked.iter().position(|is_marked| *is_marked == Some(true))?];
    Some(Diagnosis::new(
        format!(
            "rows of {} have been marked as published since `walpost setup`, probably by a polling relay. walpost \
             would publish them again",
            marked.facts.sql()
        ),
        TAKE_OVER,
    ))
}

/// A backfill must be able to identify the unpublished rows of every table, and would give up the slot's logical messages.
pub(crate) fn can_backfill(outbox: &Outbox, tables: &[InspectedTable]) -> bool {
    let shows_progress = |InspectedTable { table, facts, .. }: &InspectedTable| {
        pre_slot_rows::mark(table, facts).is_some() || pre_slot_rows::is_queue(table, facts)
    };
    outbox.messages.prefix.is_none() && tables.iter().all(shows_progress)
}

/// Counts the rows of a queue that pass a row filter, up to a bound.
pub(crate) async fn queue_length(client: &Client, facts: &TableFacts, row_filter: Option<&str>) -> Option<i64> {
    let name = facts.sql();
    let words = [("outbox_messages", name.as_str()), ("row_filter", row_filter.unwrap_or("true"))];
    let statement = fill(statement!(polling_relay, queue_length), &words);
    query::read(client, &name).one_with(QUICKLY, &statement, &[]).await.ok()
}

/// Returns a condition that a relay has marked a row. The mark with which an application cancels a row does not count.
fn is_marked_as_published(table: &Table, facts: &TableFacts, mapping: &Mapping) -> Option<String> {
    let mark = mapping.mark()?;
    if row_moves::new_rows_are_marked(facts) {
        return None;
    }
    Some(format!("({} IS NOT NULL AND NOT ({}))", mark.value, DueRule::is_cancelled(table, facts, mapping)))
}

async fn has_marked_rows(client: &Client, inspected: &InspectedTable, checkpoint: &Checkpoint) -> Option<bool> {
    let InspectedTable { table, facts, .. } = inspected;
    let mapping = columns::mapping(table, facts).ok()?;
    let is_published = is_marked_as_published(table, facts, &mapping)?;
    let mut terms = vec![is_published, selection::written_since(checkpoint.horizon?)];
    let first_id = interval::read(client, table, facts, &mapping).await.ok()?.and_then(|interval| interval.first_id);
    let order = first_id.as_ref().map(|(id, _)| format!("ORDER BY {}", quote_ident(id))).unwrap_or_default();
    terms.extend(first_id.map(|(id, first)| format!("{} >= {first}", quote_ident(&id))));
    let before_slot = pre_slot_rows::read(client, &checkpoint.slot_name, facts.oid).await.ok()?;
    terms.extend(before_slot.map(|before_slot| format!("NOT ({})", before_slot.condition())));
    let name = facts.sql();
    // The order keeps the planner from scanning the table from its oldest row.
    let statement = format!(
        "SELECT count(*) > 0 FROM (SELECT FROM {name} WHERE ({}) {order} LIMIT 1) marked",
        terms.join(") AND (")
    );
    query::read(client, &name).one_with("SET LOCAL statement_timeout = '5s'", &statement, &[]).await.ok()
}

/// Looks for marks among the newest rows of a table.
#[derive(Clone, Debug)]
pub(crate) struct MarkProbe {
    table: String,
    columns: String,
    newest_rows: String,
    /// The next look ignores the marks of transactions before this one.
    since: Option<u64>,
}

impl MarkProbe {
    /// Returns `None` if the table has no mark, or if its rows are marked from the start.
    pub(crate) fn of(table: &Table, facts: &TableFacts) -> Option<MarkProbe> {
        let mapping = columns::mapping(table, facts).ok()?;
        let columns = format!("xmin, {} AS marked", is_marked_as_published(table, facts, &mapping)?);
        let newest_rows = newest_rows::query(facts, &mapping, &columns);
        Some(MarkProbe { table: facts.sql(), columns, newest_rows, since: None })
    }

    /// Returns whether a row was marked since the previous look, or at any time if this is the first.
    pub(crate) async fn look(&mut self, client: &Client) -> Option<bool> {
        let is_new = self.since.map_or("true".to_owned(), selection::written_since);
        let words = [("is_marked", &*format!("marked AND {is_new}")), ("newest_rows", &self.newest_rows)];
        let statement = fill(statement!(polling_relay, has_marks), &words);
        let (has_marks, next): (bool, String) =
            query::read(client, &self.table).one_with(QUICKLY, &statement, &[]).await.ok()?;
        self.since = next.parse().ok();
        Some(has_marks)
    }

    /// Extends the later looks to the whole table, in which a lagging relay marks older rows. A look at a very large table
    /// then has no result.
    pub(crate) fn widen(&mut self) {
        self.newest_rows = format!("SELECT {} FROM {}", self.columns, self.table);
    }

    /// Makes the next look ignore all marks that exist now. This does not read the table.
    pub(crate) async fn skip_existing(&mut self, client: &Client) -> Result<(), QueryError> {
        self.since = Some(selection::next_transaction(client).await?);
        Ok(())
    }
}

/// Describes the marks or deletions of another program while walpost is streaming.
pub(crate) fn still_running(table: &str) -> Diagnosis {
    Diagnosis::new(
        format!(
            "another program marks the new rows of {table} as published, or deletes them. If it is a polling relay, \
             events are published twice"
        ),
        "stop that relay, and disable whatever restarts it",
    )
}

/// Proposes `after_publish = "mark"` if a polling relay has marked recent rows, and that setting was not given.
pub(crate) async fn unmarked_rows(client: &Client, outbox: &Outbox) -> Option<Diagnosis> {
    if outbox.record_settings.own.is_given("after_publish") {
        return None;
    }
    for table in outbox.sample_tables().iter().filter(|table| table.own.after_publish == AfterPublish::Keep) {
        let lookup = catalog::table(client, &TableName::parse(&table.own.name).ok()?).await.ok()?;
        let Some(facts) = lookup.found() else { continue };
        let Some(mut probe) = MarkProbe::of(table, facts) else { continue };
        if probe.look(client).await == Some(true) {
            let column = quote_ident(&pre_slot_rows::mark(table, facts)?.column);
            return Some(Diagnosis::new(
                format!(
                    "earlier rows of {} are marked in {column}, but walpost will not mark new ones, so an alert or a \
                     cleanup job that reads this column stops working",
                    facts.sql()
                ),
                "set after_publish = \"mark\", or set it to \"keep\" if nothing reads the column",
            ));
        }
    }
    None
}

/// The columns by which a polling relay decides when to send a row, as indexes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetryColumns {
    /// The number of failed attempts.
    pub attempts: Option<usize>,
    /// The time at which the relay gave up.
    failed_at: Option<usize>,
    /// The text of the last error.
    error: Option<usize>,
}

impl RetryColumns {
    pub(crate) fn of(table: &TableFacts) -> RetryColumns {
        const ATTEMPTS: [&str; 10] = [
            "attempt",
            "retry",
            "failurecount",
            "errorcount",
            "attempts",
            "attemptcount",
            "retries",
            "retrycount",
            "tries",
            "failures",
        ];
        const FAILED_AT: [&str; 4] = ["failedat", "deadat", "deadletteredat", "abandonedat"];
        const ERROR: [&str; 4] = ["lasterror", "error", "errormessage", "failurereason"];
        let named = |names: &[&str]| table.columns.iter().position(|it| names.contains(&&*plain_name(&it.name)));
        RetryColumns {
            attempts: named(&ATTEMPTS).filter(|index| INTEGERS.contains(&table.columns[*index].value_type_oid)),
            failed_at: named(&FAILED_AT),
            error: named(&ERROR),
        }
    }
}

/// The numbers of unmarked rows that a polling relay may be holding back, and that a backfill publishes.
#[derive(Debug, Default)]
pub(crate) struct IneligibleRows {
    /// The rows that wait for another attempt, or that the relay has given up on.
    failed: u64,
    /// The ids of the first few failed rows that are due.
    failed_ids: Vec<String>,
    /// The first few of the failed rows that are not due yet, each with its time, and the number of all such rows.
    backed_off: Vec<(String, i64)>,
    /// The columns that show these failures.
    failure_columns: Vec<String>,
    /// The rows with each value of the status column, if there is one.
    statuses: BTreeMap<String, u64>,
}

impl IneligibleRows {
    pub(crate) async fn count(client: &Client, table: &Table, facts: &TableFacts) -> Option<IneligibleRows> {
        let mapping = columns::mapping(table, facts).ok()?;
        let mark = mapping.mark();
        if mark.is_none() && !pre_slot_rows::is_queue(table, facts) {
            return None;
        }
        let RetryColumns { attempts, failed_at, error } = RetryColumns::of(facts);
        let name = |index: usize| quote_ident(&facts.columns[index].name);
        let failures = [
            attempts.map(|index| name(index) + " > 0"),
            failed_at.map(|index| name(index) + " IS NOT NULL"),
            error.map(|index| name(index) + "::text NOT IN ('', 'false', '0')"),
        ];
        let failure_columns = [attempts, failed_at, error].into_iter().flatten().map(name).collect();
        let has_failed = Vec::from_iter(failures.into_iter().flatten().chain(["false".to_owned()])).join(" OR ");
        let status = match mark {
            Some(mark) if mark.is_status() => quote_ident(&mark.column),
            _ => status_column(facts).map_or("NULL".to_owned(), |column| quote_ident(&column.name)),
        };
        let filter = if table.own.row_filter.is_empty() { "true" } else { &table.own.row_filter };
        let is_unmarked = format!("{} IS NULL AND ({filter})", mark.map_or("NULL", |mark| &mark.value));
        let table_name = facts.sql();
        let words = [
            ("has_failed", &*has_failed),
            ("row_status", &status),
            ("outbox_messages", &table_name),
            ("is_unmarked", &is_unmarked),
        ];
        let statement = fill(statement!(polling_relay, unmarked), &words);
        let groups: Vec<(bool, Option<String>, i64)> =
            query::read(client, &table_name).all_with(PATIENTLY, &statement, &[]).await.ok()?;
        let mut ineligible = IneligibleRows { failure_columns, ..IneligibleRows::default() };
        let id = [Field::Id, Field::MessageId].into_iter().find_map(|field| mapping.column_name(field));
        let id = id.map_or("ctid".to_owned(), |column| quote_ident(column));
        let mut is_future = "false".to_owned();
        if let Some(rule) = DueRule::of(table, facts, &mapping)
            && due_column::unknown_zone(table, facts).is_none()
        {
            is_future = rule.is_future();
            let more = [("row_id", &*id), ("row_due", rule.due()), ("is_future", &is_future)];
            let statement = fill(statement!(polling_relay, backed_off), &[&words[..], &more].concat());
            ineligible.backed_off = query::read(client, &table_name).all_with(PATIENTLY, &statement, &[]).await.ok()?;
        }
        for (has_failed, status, rows) in groups {
            let rows = rows.unsigned_abs();
            if has_failed {
                ineligible.failed += rows;
            }
            if let Some(status) = status {
                *ineligible.statuses.entry(status).or_default() += rows;
            }
        }
        if ineligible.failed > 0 {
            let more = [("row_id", &*id), ("is_future", &is_future)];
            let statement = fill(statement!(polling_relay, failed), &[&words[..], &more].concat());
            ineligible.failed_ids = query::read(client, &table_name).all_with(PATIENTLY, &statement, &[]).await.ok()?;
        }
        Some(ineligible)
    }

    /// Describes the rows that the polling relay has failed to send or may have set aside.
    pub(crate) fn failures(&self) -> Vec<Diagnosis> {
        const STATUSES_SHOWN: usize = 5;
        let remedy =
            "mark or delete the rows that must not be sent, or that must not follow newer events of their keys";
        let mut reasons = Vec::new();
        let columns = self.failure_columns.join(" or ");
        let backed_off = self.backed_off.first().map_or(0, |(_, count)| count.unsigned_abs());
        if self.failed > backed_off {
            let due = self.failed - backed_off;
            let ids = self.failed_ids.iter().map(|id| format!("id {id}"));
            reasons.push(format!(
                "according to {columns}, the polling relay has given up on or failed to send {}, which walpost publishes \
                 at the switch: {}",
                counted(due, "row"),
                first_of(ids, due)
            ));
        }
        let unusual = self.statuses.iter().filter(|(status, _)| !WAITING.contains(&&*status.to_lowercase()));
        reasons.extend(unusual.take(STATUSES_SHOWN).map(|(status, rows)| {
            let (status, rows) = (QuotedBytes(status.as_bytes()), counted(*rows, "unmarked row"));
            format!("the status is {status} for {rows}, which walpost publishes at the switch")
        }));
        if backed_off > 0 {
            reasons.push(format!(
                "according to {columns}, the polling relay has failed to send and has postponed {}, which walpost \
                 publishes at the due time: {}",
                counted(backed_off, "row"),
                first_of(self.backed_off.iter().map(|(row, _)| row.clone()), backed_off)
            ));
        }
        reasons.into_iter().map(|reason| Diagnosis::new(reason, remedy)).collect()
    }
}

/// Lists the descriptions of some rows, and counts the rest of the `total`.
fn first_of(rows: impl Iterator<Item = String>, total: u64) -> String {
    let rows: Vec<String> = rows.map(|row| printable::line(&row).into_owned()).collect();
    match total.saturating_sub(rows.len() as u64) {
        0 => rows.join(", "),
        rest => format!("{} and {rest} more", rows.join(", ")),
    }
}

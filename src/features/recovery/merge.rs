//! Decides which deleted rows are published among the rows of their table, instead of before them. Otherwise, the slot's
//! rows up to the last deleted one would overtake the older rows that only the table has.
//!
//! Such rows are not settled until their table is, so every later search of the kept slot finds them again.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::rows::TableRowSelection;
use super::{Recovery, replication_failed};
use crate::database::catalog::columns;
use crate::database::rows::creation_time::created_at;
use crate::database::rows::due_rule::Standing;
use crate::database::rows::merged_rows::MergedRows;
use crate::database::rows::reader::TableReader;
use crate::failure::Fallible;
use crate::features::evidence::last_row::LastRowWatch;
use crate::message::outbox::{Field, MARK};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::Row;

/// The limit for the memory of all tables' deleted rows.
const BYTES_MAX: usize = 32 << 20;

/// The deleted rows of a table that a sequence orders.
struct Candidate<'a> {
    table: &'a TableRowSelection,
    /// The quoted column.
    sequence: &'a str,
    mapped: Vec<String>,
    rows: MergedRows,
    /// The highest position among the rows, the id of that row's transaction, and its creation time.
    last: Option<(i64, u32, Option<String>)>,
    bytes: usize,
}

/// The tables whose deleted rows can all be merged, by OID.
pub(super) struct MergeCandidates<'a> {
    tables: BTreeMap<u32, Candidate<'a>>,
    bytes: usize,
}

impl<'a> MergeCandidates<'a> {
    pub(super) fn new(tables: &[&'a TableRowSelection]) -> MergeCandidates<'a> {
        let candidates = tables.iter().filter_map(|&table| {
            let sequence = table.sequence.as_deref()?;
            let index = table.relation.columns.iter().position(|column| quote_ident(&column.name) == sequence)?;
            let mapped = columns::mapped_columns(&table.table, &table.facts).ok()?;
            let rows = MergedRows::new(table.relation.clone(), index);
            Some((table.facts.oid, Candidate { table, sequence, mapped, rows, last: None, bytes: 0 }))
        });
        MergeCandidates { tables: candidates.collect(), bytes: 0 }
    }

    pub(super) fn add(&mut self, row: &Row, standing: Standing, xid: u32) {
        let Some(candidate) = self.tables.get_mut(&row.relation.oid) else { return };
        let bytes = size_of_val(row) + size_of_val(&*row.values) + row.frame.len();
        if self.bytes + bytes <= BYTES_MAX
            && !may_be_skipped(candidate.table, row)
            && let Some(position) = candidate.rows.add(row, standing, &candidate.mapped)
        {
            let time = candidate.table.mapping.column_name(Field::CreatedAt).and_then(|name| value(row, name));
            let time = time.and_then(|text| String::from_utf8(text.to_vec()).ok());
            candidate.last = candidate.last.take().max(Some((position, xid, time)));
            candidate.bytes += bytes;
            self.bytes += bytes;
        } else {
            self.bytes -= candidate.bytes;
            self.tables.remove(&row.relation.oid);
        }
    }
}

fn value(row: &Row, name: &str) -> Option<Bytes> {
    row.text(row.relation.columns.iter().position(|column| column.name == name)?)
}

/// A row that was inserted with its mark may have been moved or restored, which only the stream's mapper can decide.
fn may_be_skipped(table: &TableRowSelection, row: &Row) -> bool {
    let is_marked =
        table.mapping.mark().is_some_and(|mark| value(row, &mark.column).is_some_and(|text| mark.is_set(&text)));
    let may_have_moved = value(row, MARK).is_some() && !table.facts.moving_columns.is_empty();
    (is_marked && table.table.skip_marked_rows) || may_have_moved
}

/// Selects the lowest row at risk if it is newer than the highest deleted one, as after a restart of the sequence. An
/// UPDATE also renews its transaction, so the creation times decide, or else `is_suspected`.
fn select_restart(
    table: &TableRowSelection,
    sequence: &str,
    xid: u32,
    time: Option<&str>,
    is_suspected: bool,
) -> String {
    let is_later =
        match created_at(&table.facts, &table.mapping).and(table.mapping.column_name(Field::CreatedAt)).zip(time) {
            Some((column, time)) => {
                format!("{} {} {}", quote_ident(column), if is_suspected { ">=" } else { ">" }, quote_literal(time))
            }
            None => is_suspected.to_string(),
        };
    let at_risk = &table.select_at_risk;
    // The addition keeps the planner from reading all older rows through the index of the sequence.
    let lowest = format!("SELECT min({sequence} + 0) FROM ({at_risk}) at_risk");
    format!("{at_risk} AND {sequence} = ({lowest}) AND age(xmin) < age('{xid}'::xid) AND ({is_later}) IS TRUE")
}

impl Recovery<'_> {
    /// Gives the reader the deleted rows of each table in which they follow a row at risk. If the sequence may have been
    /// restarted, that row's transaction must be older too.
    pub(super) async fn merge(&self, candidates: MergeCandidates<'_>, reader: &mut TableReader) -> Fallible {
        for Candidate { table, sequence, rows, last, .. } in candidates.tables.into_values() {
            let Some((position, xid, time)) = last else { continue };
            let watch = LastRowWatch::new(&table.table, &table.facts);
            let may_be_restarted = self.may_lack_rows(&watch).await?
                || watch.is_due(&self.control).await?
                || watch.may_hide_truncation(&self.control).await?;
            let by_age = if may_be_restarted { &format!("age(xmin) > age('{xid}'::xid)") } else { "true" };
            // A row that has taken the position of a deleted one is newer.
            let deleted = rows.positions().map(|position| position.to_string()).collect::<Vec<_>>().join(",");
            let is_original = format!("({sequence}::int8 = ANY ('{{{deleted}}}'::int8[])) IS FALSE");
            // IS TRUE keeps the planner from reading all older rows through the index of the sequence.
            let is_older = format!("({sequence} < {position} AND {by_age} AND {is_original}) IS TRUE");
            table.lock(reader, self.limits_lock_waits()).await?;
            reader.prefer_index(table.is_indexed()).await.map_err(replication_failed)?;
            let has_older = reader.has_rows(&format!("{} AND {is_older}", table.select_at_risk)).await;
            let restart = select_restart(table, sequence, xid, time.as_deref(), may_be_restarted);
            if has_older.map_err(|error| table.unreadable(error))?
                && !reader.has_rows(&restart).await.map_err(|error| table.unreadable(error))?
            {
                reader.merge(&table.facts, rows);
            }
            reader.unlock().await.map_err(replication_failed)?;
        }
        Ok(())
    }
}

//! Holds the rows of a committed transaction until its end, and applies its reports to them, so that each row leaves
//! in the form in which it was committed. A row keeps the position of its insert.
//!
//! A report names no key. It replaces the newest held row that equals its old row in every streamed column, and rows are
//! compared by a digest. A report that matches no row concerns an older row, or one that the publication omits.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;

use super::report::{self, Report, Unusable};
use super::streamed::held_bytes;
use super::{IgnoredChange, Relation, Row, SourceEvent, Value};
use crate::diagnosis::Diagnosis;
use crate::names::TableName;

#[cfg(test)]
mod tests;

/// The memory that one remembered digest takes, including the free part of its set.
const DIGEST_BYTES: usize = 32;

/// What an operator must know about an update in the transaction that inserted the row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdateProblem {
    pub xid: u32,
    pub relation: Arc<Relation>,
    pub kind: UpdateProblemKind,
}

/// The kinds of an [`UpdateProblem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateProblemKind {
    /// The row had left, or another report about it had been dropped, because the transaction exceeded the budget.
    OverBudget,
    /// The transaction was so large that it is unknown whether the report concerns one of its rows.
    Untraceable,
    TooLarge,
    ChangedColumns,
    /// The update was merged, but the new key belongs to another shard.
    OtherShard,
}

impl UpdateProblem {
    /// Describes the problem without any value of the row.
    pub fn diagnosis(&self) -> Diagnosis {
        let table = TableName::qualified(&self.relation.schema, &self.relation.name);
        let updated = format!("transaction {} has updated a row of {table}", self.xid);
        let correct = "compare the transaction's rows in the table with their records, and insert a correction for each \
                       that differs";
        let earlier = "update each row soon after its insert, or raise window.bytes";
        let (cause, prevention) = match self.kind {
            UpdateProblemKind::OverBudget => ("after more rows than walpost holds, so that row was", earlier),
            UpdateProblemKind::Untraceable => {
                ("after more rows than walpost traces, so that row may have been", earlier)
            }
            UpdateProblemKind::TooLarge => {
                ("that is larger than 32 MB, so that row may have been", "insert such a row in its final form")
            }
            UpdateProblemKind::ChangedColumns => (
                "after it had dropped or renamed a column, so that row may have been",
                "migrate the table in a transaction of its own",
            ),
            UpdateProblemKind::OtherShard => {
                return Diagnosis::new(
                    format!(
                        "{updated} to a key of another shard. The row is published by the shard of its first key, so it \
                         is not ordered with the other events of its new key"
                    ),
                    "let the application insert each row with its final key",
                );
            }
        };
        Diagnosis::new(
            format!("{updated} {cause} published without the update"),
            format!("{correct}. To prevent this, {prevention}"),
        )
    }
}

/// A row that waits for the end of its transaction.
struct HeldRow {
    row: Row,
    /// This is valid only if the row is in [`Search::held`].
    digest: u64,
    /// Whether the row filter rejects the row in its present form.
    is_omitted: bool,
    /// The number of reports between this row and the next one.
    reports_after: u32,
}

/// What a report makes of a row.
struct Update {
    row: Row,
    is_omitted: bool,
    changes_shard: bool,
}

/// The indexes of one transaction, which only a report or a large transaction needs.
#[derive(Default)]
struct Search {
    /// The definitions under which rows have arrived, by the OID of their table.
    relations: HashMap<u32, Vec<Arc<Relation>>>,
    /// The digest and the number of each held row whose number is below `indexed_to`.
    held: BTreeSet<(u64, usize)>,
    indexed_to: usize,
    /// The reports that have matched no row so far, by the digest of their old row. A trigger of the application that
    /// updates a row again makes the second report precede the first.
    unmatched: HashMap<u64, Vec<Update>>,
    unmatched_bytes: usize,
    /// The digests of the rows that have left early, and of the old rows of the dropped reports.
    dropped: HashSet<u64>,
    /// The tables of the rows that have left when `dropped` was full.
    untraced_tables: HashSet<u32>,
    reported: Vec<UpdateProblemKind>,
}

/// Merges the reports of one transaction after another.
pub(super) struct Merger {
    budget: usize,
    publications: Vec<String>,
    xid: u32,
    rows: VecDeque<HeldRow>,
    /// The number of the first of `rows` within its transaction.
    first_number: usize,
    bytes: usize,
    /// Whether other frames lie between the rows in the socket's buffer, all of which a held row would keep in memory.
    is_sparse: bool,
    search: Option<Box<Search>>,
    /// The events that precede `rows`.
    ready: VecDeque<SourceEvent>,
    /// The event that follows `rows`, once it has arrived.
    commit: Option<SourceEvent>,
}

impl Merger {
    /// Holds about `budget` bytes of the rows that these publications send.
    pub(super) fn new(budget: usize, publications: &[String]) -> Merger {
        Merger {
            budget,
            publications: publications.to_vec(),
            xid: 0,
            rows: VecDeque::new(),
            first_number: 0,
            bytes: 0,
            is_sparse: false,
            search: None,
            ready: VecDeque::new(),
            commit: None,
        }
    }

    /// Takes an event of a committed transaction. Returns it unless it has to wait for [`Merger::next`].
    #[inline]
    pub(super) fn push(&mut self, event: SourceEvent) -> Option<SourceEvent> {
        match event {
            SourceEvent::Begin { xid, .. } => {
                debug_assert!(self.rows.is_empty() && self.commit.is_none(), "the previous transaction has left");
                (self.xid, self.first_number, self.is_sparse) = (xid, 0, false);
                return Some(event);
            }
            SourceEvent::Row(row) if report::is_report(&row) => self.on_report(&row),
            SourceEvent::Row(row) => self.hold(row),
            SourceEvent::Commit { .. } => {
                self.commit = Some(event);
                self.search = None;
            }
            other => {
                self.is_sparse = true;
                return Some(other);
            }
        }
        None
    }

    /// Returns the next event that need not wait any longer. The newest row is held whatever its size.
    #[inline]
    pub(super) fn next(&mut self) -> Option<SourceEvent> {
        if let Some(event) = self.ready.pop_front() {
            return Some(event);
        }
        let is_complete = self.commit.is_some();
        let is_over_budget = self.bytes > self.budget && self.rows.len() > 1;
        if !is_complete && !is_over_budget {
            return None;
        }
        let Some(held) = self.rows.pop_front() else { return self.commit.take() };
        if !is_complete {
            self.note_early_row(&held);
        }
        self.first_number += 1;
        self.bytes -= held_bytes(&held.row);
        if held.is_omitted {
            return Some(SourceEvent::Skipped(1 + held.reports_after));
        }
        if held.reports_after > 0 {
            self.ready.push_back(SourceEvent::Skipped(held.reports_after));
        }
        Some(SourceEvent::Row(held.row))
    }

    #[inline]
    fn hold(&mut self, mut row: Row) {
        if self.is_sparse {
            row.frame = Bytes::copy_from_slice(&row.frame);
        }
        self.bytes += held_bytes(&row);
        self.rows.push_back(HeldRow { row, digest: 0, is_omitted: false, reports_after: 0 });
    }

    fn digests_max(&self) -> usize {
        self.budget / DIGEST_BYTES
    }

    fn note_early_row(&mut self, held: &HeldRow) {
        let digests_max = self.digests_max();
        let search = self.search.get_or_insert_default();
        search.note_relation(&held.row.relation);
        search.held.remove(&(held.digest, self.first_number));
        if search.dropped.len() < digests_max {
            search.dropped.insert(digest(&held.row));
        } else {
            search.untraced_tables.insert(held.row.relation.oid);
        }
    }

    fn on_report(&mut self, row: &Row) {
        self.is_sparse = true;
        match self.rows.back_mut() {
            Some(last) => last.reports_after += 1,
            None => self.ready.push_back(SourceEvent::Skipped(1)),
        }
        let Some(report) = Report::parse(row) else {
            return self.ready.push_back(SourceEvent::Ignored(IgnoredChange::MalformedReport));
        };
        let mut search = self.search.take().unwrap_or_default();
        self.index_new_rows(&mut search);
        if !injected_bug!(IgnoresReports) {
            self.merge(&mut search, &report);
        }
        self.search = Some(search);
    }

    fn index_new_rows(&mut self, search: &mut Search) {
        let indexed = search.indexed_to.saturating_sub(self.first_number);
        for (held, number) in self.rows.range_mut(indexed..).zip(self.first_number + indexed..) {
            held.digest = digest(&held.row);
            search.note_relation(&held.row.relation);
            search.held.insert((held.digest, number));
        }
        search.indexed_to = self.first_number + self.rows.len();
    }

    fn merge(&mut self, search: &mut Search, report: &Report) {
        let is_omitted = self.publications.iter().any(|publication| report.is_omitted_by(publication));
        let relations = report.tables.iter().filter_map(|oid| search.relations.get(oid)).flatten();
        let mut unmatched = Vec::new();
        let mut problem = None;
        for relation in Vec::from_iter(relations.rev().cloned()) {
            let (old, row) = match report.rows(&relation) {
                Ok(rows) => rows,
                Err(Unusable::TooLarge) => return self.raise(search, &relation, UpdateProblemKind::TooLarge),
                Err(Unusable::ChangedColumns) => {
                    problem = Some((relation, UpdateProblemKind::ChangedColumns));
                    continue;
                }
            };
            let (old, update) = (digest(&old), Update { row, is_omitted, changes_shard: report.changes_shard });
            if let Some(&(_, number)) = search.held.range((old, 0)..=(old, usize::MAX)).next_back() {
                return self.apply(search, number, update);
            }
            // An update of unpublished columns changes no record.
            let matters = is_omitted || digest(&update.row) != old;
            if matters && search.dropped.contains(&old) {
                return self.raise(search, &relation, UpdateProblemKind::OverBudget);
            }
            if matters && search.untraced_tables.contains(&relation.oid) {
                problem = Some((relation, UpdateProblemKind::Untraceable));
            }
            unmatched.push((old, update));
        }
        if let Some((relation, kind)) = problem {
            self.raise(search, &relation, kind);
        }
        self.keep_unmatched(search, unmatched);
    }

    /// Replaces a held row, and continues with the reports that have been waiting for its new form.
    fn apply(&mut self, search: &mut Search, number: usize, mut update: Update) {
        loop {
            let (relation, new) = (update.row.relation.clone(), digest(&update.row));
            if update.changes_shard {
                self.raise(search, &relation, UpdateProblemKind::OtherShard);
            }
            let held = &mut self.rows[number - self.first_number];
            let has_changed = held.digest != new;
            search.held.remove(&(held.digest, number));
            search.held.insert((new, number));
            self.bytes = self.bytes - held_bytes(&held.row) + held_bytes(&update.row);
            (held.row, held.digest, held.is_omitted) = (update.row, new, update.is_omitted);
            // The outermost update is reported last.
            let Some(next) = search.unmatched.get_mut(&new).and_then(Vec::pop) else {
                if has_changed && search.dropped.contains(&new) {
                    self.raise(search, &relation, UpdateProblemKind::OverBudget);
                }
                return;
            };
            update = next;
        }
    }

    /// Keeps one report, in its form for each relation. If there is no room, all earlier ones are dropped.
    fn keep_unmatched(&self, search: &mut Search, forms: Vec<(u64, Update)>) {
        if search.unmatched_bytes > self.budget / 2 {
            let room = self.digests_max().saturating_sub(search.dropped.len());
            search.dropped.extend(std::mem::take(&mut search.unmatched).into_keys().take(room));
            search.unmatched_bytes = 0;
        }
        for (old, update) in forms {
            search.unmatched_bytes += held_bytes(&update.row) + DIGEST_BYTES;
            search.unmatched.entry(old).or_insert_with(|| Vec::with_capacity(1)).push(update);
        }
    }

    /// Reports each kind of problem once in a transaction.
    fn raise(&mut self, search: &mut Search, relation: &Arc<Relation>, kind: UpdateProblemKind) {
        if !search.reported.contains(&kind) {
            search.reported.push(kind);
            let problem = UpdateProblem { xid: self.xid, relation: relation.clone(), kind };
            self.ready.push_back(SourceEvent::UpdateProblem(problem));
        }
    }
}

impl Search {
    fn note_relation(&mut self, relation: &Arc<Relation>) {
        let known = self.relations.entry(relation.oid).or_default();
        if !known.contains(relation) {
            known.push(relation.clone());
        }
    }
}

fn digest(row: &Row) -> u64 {
    let mut hasher = DefaultHasher::new();
    row.relation.oid.hash(&mut hasher);
    for value in &row.values {
        match value {
            Value::Null => None,
            Value::Text(range) => row.frame.get(range.clone()),
        }
        .hash(&mut hasher);
    }
    hasher.finish()
}

use std::time::UNIX_EPOCH;

use super::*;
use crate::pgoutput::report::tests::{relation, report_row};
use crate::units::Lsn;

const OUTBOX: u32 = 7;

fn insert(id: usize, payload: &str) -> Row {
    let outbox = relation(OUTBOX, ("public", "outbox"), &["id", "payload"]);
    Row::from_texts(outbox, vec![Some(id.to_string().into()), Some(payload.into())])
}

fn report_with(columns: &str, old: &str, new: &str, omitted_by: &str, changes_shard: &str) -> Row {
    report_row(["{8,7}", columns, old, new, omitted_by, changes_shard].map(|text| Some(text.into())).into())
}

/// The report is that of a partition with other column positions and an unpublished column.
fn update(id: usize, old: &str, new: &str) -> Row {
    report_with("{payload,note,id}", &format!("({old},,{id})"), &format!("({new},x,{id})"), "{}", "f")
}

/// Returns the events of one transaction as words, and checks the memory after each row.
fn merged(budget: usize, rows: impl IntoIterator<Item = Row>) -> String {
    let mut merger = Merger::new(budget, &["own".to_owned()]);
    assert!(merger.push(SourceEvent::Begin { final_lsn: Lsn(9), commit_time: UNIX_EPOCH, xid: 5 }).is_some());
    let commit = SourceEvent::Commit { commit_lsn: Lsn(9), end_lsn: Lsn(10) };
    let mut words = Vec::new();
    for event in rows.into_iter().map(SourceEvent::Row).chain([commit]) {
        assert!(merger.push(event).is_none());
        while let Some(event) = merger.next() {
            match event {
                SourceEvent::Row(row) => words.push(String::from_utf8(row.text(1).unwrap().into()).unwrap()),
                SourceEvent::Skipped(count) => words.push(format!("+{count}")),
                SourceEvent::UpdateProblem(problem) => words.push(format!("{:?}@{}", problem.kind, problem.xid)),
                SourceEvent::Ignored(kind) => words.push(kind.as_str().to_owned()),
                SourceEvent::Begin { .. } | SourceEvent::Commit { .. } => {}
            }
        }
        assert!(merger.bytes <= budget || merger.rows.len() == 1);
        if let Some(search) = &merger.search {
            assert!(search.held.len() <= merger.rows.len() && search.dropped.len() <= budget / DIGEST_BYTES);
            assert!(search.unmatched_bytes <= budget / 2 + 1_000);
        }
    }
    assert_eq!((merger.bytes, merger.search.is_none()), (0, true));
    words.join(" ")
}

/// Returns a budget that holds this many small rows.
fn room_for(rows: usize) -> usize {
    rows * held_bytes(&insert(1_000, "abc"))
}

#[test]
fn a_row_keeps_its_position_and_each_report_takes_one() {
    let rows = [update(9, "x", "y"), insert(1, "a"), insert(2, "b"), update(1, "a", "c"), update(1, "c", "d")];
    assert_eq!(merged(room_for(9), rows), "+1 d b +2");
}

#[test]
fn only_the_newest_of_equal_rows_is_replaced() {
    assert_eq!(merged(room_for(9), [insert(1, "a"), insert(1, "a"), update(1, "a", "b")]), "a b +1");
}

#[test]
fn the_reports_of_nested_updates_are_applied_from_the_outside_in() {
    let reports = [("b", "d"), ("c", "b"), ("b", "c"), ("a", "b")].map(|(old, new)| update(1, old, new));
    assert_eq!(merged(room_for(20), [insert(1, "a")].into_iter().chain(reports)), "d +4");
}

#[test]
fn the_row_filter_of_the_own_publication_decides_on_the_final_row() {
    let filtered =
        |id, omitted_by| report_with("{id,payload}", &format!("({id},a)"), &format!("({id},b)"), omitted_by, "f");
    let inserts = (1..=3).map(|id| insert(id, "a"));
    let reports = [filtered(1, "{other,own}"), filtered(2, "{other}"), filtered(3, "{own}"), update(3, "b", "c")];
    assert_eq!(merged(room_for(9), inserts.chain(reports)), "+1 b c +4");
}

#[test]
fn a_transaction_far_beyond_the_budget_is_merged_if_each_update_follows_its_insert() {
    let rows = (0..1_000).flat_map(|id| [insert(id, "a"), update(id, "a", "b")]);
    assert_eq!(merged(1, rows), ["b +1"; 1_000].join(" "));
}

#[test]
fn an_update_of_a_row_that_has_left_is_a_problem_unless_it_changes_no_record() {
    let with = |report| merged(room_for(2), [insert(1, "a"), insert(2, "b"), insert(3, "c"), report]);
    assert_eq!(with(update(1, "a", "z")), "a OverBudget@5 b c +1");
    assert_eq!(with(update(1, "a", "a")), "a b c +1");
    assert_eq!(with(update(9, "a", "z")), "a b c +1");
    let many = (0..1_000).map(|id| insert(id, "a")).chain([update(900, "a", "z")]);
    assert!(merged(room_for(2), many).contains("Untraceable@5"));
}

#[test]
fn a_dropped_report_is_a_problem_only_if_its_row_needs_it() {
    let others = || (100..110).map(|id| update(id, "x", "y"));
    let with = |early| [insert(1, "a"), early].into_iter().chain(others()).chain([update(1, "a", "b")]);
    assert_eq!(merged(room_for(4), with(update(1, "b", "c"))), "OverBudget@5 b +12");
    assert_eq!(merged(room_for(4), with(update(2, "b", "c"))), "b +12");
}

#[test]
fn a_report_that_cannot_be_used_is_never_silent() {
    let with = |report| merged(room_for(9), [insert(1, "a"), report]);
    assert_eq!(with(report_with("{id,body}", "(1,a)", "(1,b)", "{}", "f")), "ChangedColumns@5 a +1");
    assert_eq!(with(report_with("{id,payload}", "(1,a)", "(1,b", "{}", "f")), "malformed_report a +1");
    assert_eq!(with(report_with("{id,payload}", "(1,a)", "(1,b)", "{}", "t")), "OtherShard@5 b +1");
    let without_rows = [Some("{7}"), Some("{id,payload}"), None, None, Some("{}"), Some("f")];
    assert_eq!(with(report_row(without_rows.map(|text| text.map(Vec::from)).into())), "TooLarge@5 a +1");
}

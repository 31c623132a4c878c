use super::*;
use crate::config::{Outbox, Preset, Settings};
use crate::database::catalog::columns;
use crate::database::catalog::setup_plan::preset_table;
use crate::database::rows::selection::written_since;
use crate::features::recovery::OperatorChoices;
use crate::pgoutput::oid::TIMESTAMPTZ;
use crate::units::Lsn;

/// Calls `test` with the facts of an operator's recovery since transaction 700, in a table with the mark `published_at`.
fn with_facts(after_publish: AfterPublish, test: impl FnOnce(SelectionFacts<'_>)) {
    let mut table = Outbox::declared(&Settings::default()).reference_table();
    table.own.after_publish = after_publish;
    let mut facts = TableFacts { schema: "app".into(), ..preset_table(Preset::Laravel) };
    let mark = facts.columns.iter_mut().find(|column| column.name == "published_at").unwrap();
    (mark.type_oid, mark.value_type_oid) = (TIMESTAMPTZ, TIMESTAMPTZ);
    test(SelectionFacts {
        kind: operator(|_| ()),
        range: RowRange::AtRisk(700),
        table: &table,
        facts: &facts,
        mapping: &columns::mapping(&table, &facts).unwrap(),
        row_filter: None,
        new_children: &[],
        joined: None,
        inserted_by: None,
        snapshot: None,
        order: None,
        is_left_to_slot: None,
        is_late_backfill: false,
        is_covered: Some("covered"),
        is_earlier: None,
        is_given_up: None,
        has_no_receipt: "no_receipt",
        is_waiting: None,
    });
}

fn operator(choose: impl FnOnce(&mut OperatorChoices)) -> RecoveryKind<'static> {
    let mut choices = OperatorChoices::default();
    choose(&mut choices);
    RecoveryKind::Operator(choices)
}

/// Returns the selection with the word `recent` in place of the comparison with the horizon.
fn selected(facts: SelectionFacts<'_>) -> Selection {
    let short = |condition: String| condition.replace(&written_since(700), "recent");
    let Selection { rows, successors, given_up, history, undecided, .. } = select(&facts);
    let [successors, given_up, history, undecided] = [successors, given_up, history, undecided].map(|it| it.map(short));
    Selection { rows: short(rows), successors, given_up, history, undecided, ..Selection::default() }
}

fn only(rows: &str) -> Selection {
    Selection { rows: rows.to_owned(), ..Selection::default() }
}

#[test]
fn each_range_selects_its_rows() {
    with_facts(AfterPublish::Keep, |facts| {
        assert_eq!(selected(facts), only("(recent)"));
        assert_eq!(selected(SelectionFacts { new_children: &[8, 9], ..facts }), only("(recent OR tableoid IN (8, 9))"));
        let of = |range| selected(SelectionFacts { range, is_earlier: Some("earlier"), ..facts });
        assert_eq!(of(RowRange::All), only("true"));
        assert_eq!(of(RowRange::WrittenSince(700)), only("(published_at IS NULL AND (true)) AND ((recent))"));
        assert_eq!(of(RowRange::None), only("(published_at IS NULL AND (true)) AND (false)"));
    });
}

#[test]
fn a_mark_omits_a_row_only_on_request() {
    with_facts(AfterPublish::Keep, |facts| {
        let unmarked = SelectionFacts { kind: operator(|choices| choices.unmarked_only = true), ..facts };
        assert_eq!(selected(unmarked), only("(recent) AND (published_at IS NULL)"));
        let backfill = SelectionFacts { kind: RecoveryKind::Backfill, range: RowRange::All, ..facts };
        assert_eq!(selected(backfill), only("(published_at IS NULL)"));
        let late = SelectionFacts { is_late_backfill: true, is_left_to_slot: Some("in_scope"), ..backfill };
        assert_eq!(selected(late), only("((in_scope) IS NOT TRUE) AND (no_receipt) AND (published_at IS NULL)"));
    });
}

#[test]
fn successors_obey_the_same_exclusions_as_the_rows_at_risk() {
    with_facts(AfterPublish::Keep, |facts| {
        let order = OrderColumn { name: "id".into(), is_sequence: true };
        let facts = SelectionFacts {
            order: Some(&order),
            row_filter: Some("(aggregate_type = 'a')"),
            is_given_up: Some("discarded"),
            ..facts
        };
        let was_published = "(((recent)) IS NOT TRUE) AND (covered OR NOT (no_receipt))";
        let expected = Selection {
            successors: Some(format!("((aggregate_type = 'a')) AND (NOT discarded) AND {was_published}")),
            given_up: Some("(recent) AND ((aggregate_type = 'a')) AND (discarded)".into()),
            ..only("(recent) AND ((aggregate_type = 'a')) AND (NOT discarded)")
        };
        assert_eq!(selected(facts), expected);
        assert_eq!(select(&facts).at_risk, format!("({}) AND ((aggregate_type = 'a'))", written_since(700)));
        assert_eq!(selected(SelectionFacts { range: RowRange::All, ..facts }).successors, None);
    });
}

#[test]
fn a_row_that_was_marked_late_is_omitted_if_a_settled_row_follows_it() {
    with_facts(AfterPublish::Mark, |facts| {
        let order = OrderColumn { name: "id".into(), is_sequence: true };
        let last_settled = "SELECT max(id) FROM app.outbox_messages WHERE ((recent)) IS NOT TRUE";
        let rows = format!("(recent) AND ((published_at IS NOT NULL AND id < ({last_settled})) IS NOT TRUE)");
        assert_eq!(selected(SelectionFacts { order: Some(&order), ..facts }).rows, rows);
        assert_eq!(selected(facts), only("(recent)"));
    });
}

#[test]
fn history_needs_a_decision_unless_it_is_skipped() {
    with_facts(AfterPublish::Keep, |facts| {
        let facts = SelectionFacts { is_earlier: Some("earlier"), ..facts };
        let history = Some("(recent) AND (earlier) AND (no_receipt)".into());
        assert_eq!(selected(facts), Selection { history, ..only("(recent)") });
        let skipping = SelectionFacts { kind: operator(|choices| choices.skip_earlier = true), ..facts };
        assert_eq!(selected(skipping), only("(recent) AND ((earlier) IS NOT TRUE)"));
    });
}

#[test]
fn a_filter_on_a_column_that_can_change_needs_a_decision() {
    with_facts(AfterPublish::Keep, |facts| {
        let with = |policy| {
            let kind = operator(|choices| choices.filtered_rows = policy);
            selected(SelectionFacts { kind, row_filter: Some("(attempts = 0)"), ..facts })
        };
        let undecided = "(recent) AND (published_at IS NULL) AND ((((attempts = 0)) IS NOT TRUE)) AND (no_receipt)";
        assert_eq!(
            with(None),
            Selection { undecided: Some(undecided.into()), ..only("(recent) AND ((attempts = 0))") }
        );
        assert_eq!(with(Some(FilteredRowsPolicy::Skip)), only("(recent) AND ((attempts = 0))"));
        assert_eq!(with(Some(FilteredRowsPolicy::Publish)), only("(recent)"));
    });
}

#[test]
fn the_rows_that_a_table_has_left_are_omitted_while_their_ids_are_comparable() {
    with_facts(AfterPublish::Keep, |facts| {
        let with = |oldest_open| {
            let joined = JoinRecord { rows: RowRange::None, position: Lsn(1), oldest_open, recent: vec![701] };
            selected(SelectionFacts { joined: Some(&joined), ..facts }).rows
        };
        let was_left = "(NOT (recent) OR xmin = ANY ('{701}'::xid[])) AND (published_at IS NULL AND (true) AND false)";
        assert_eq!(with(700), format!("(recent) AND (({was_left} IS NOT TRUE) IS NOT TRUE)"));
        assert_eq!(with(700 + RECENT_JOIN), "(recent)");
    });
}

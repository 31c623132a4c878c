use super::super::CheckSeverity::{self, Fail, Ok, Skip, Warn};
use super::*;
use crate::config::{Preset, Settings};
use crate::database::catalog::setup_plan::{self, CurrentState, DesiredState};
use crate::database::catalog::{PublishedTable, RelationName};
use crate::names::TableName;

fn table() -> TableFacts {
    TableFacts { oid: 16400, schema: "public".into(), ..setup_plan::preset_table(Preset::Walpost) }
}

fn publication() -> PublicationFacts {
    let schema = "public".to_owned();
    let name = "outbox_messages".to_owned();
    PublicationFacts {
        oid: 1,
        name: "walpost".into(),
        owner: "app".into(),
        owned: true,
        inserts: true,
        via_root: true,
        in_itself: true,
        tables: vec![RelationName { oid: 16400, schema: schema.clone(), name: name.clone() }],
        published: vec![PublishedTable { schema, name, columns: None, row_filter: None }],
        ..PublicationFacts::default()
    }
}

/// Returns the checks that did not pass.
fn odd(
    publication: Option<&PublicationFacts>,
    table: Option<&TableFacts>,
) -> Vec<(&'static str, CheckSeverity, String)> {
    let name = TableName { schema: None, name: "outbox_messages".into() };
    let columns = vec!["aggregate_id".to_owned(), "payload".to_owned()];
    let settings = Settings::default();
    let wanted = DesiredState { columns: Some(columns.clone()), ..DesiredState::new(&settings, &name) };
    let present =
        CurrentState { version: 170_000, table, publication, current_schema: "public", ..CurrentState::default() };
    let plan = setup_plan::plan(&wanted, &present);
    let input = PublicationInput {
        name: "walpost",
        publication,
        table,
        columns: Some(&columns),
        script: plan.publication_script(),
        is_shard: false,
        wants_filter: false,
        is_changed: false,
    };
    let odd = checks(&input).into_iter().filter(|check| check.outcome != Ok);
    odd.map(|check| {
        assert!(check.outcome == Skip || (!check.why.is_empty() && !check.remedy.is_empty()), "{check:?}");
        (check.name, check.outcome, check.remedy)
    })
    .collect()
}

fn changed(change: impl FnOnce(&mut PublicationFacts, &mut TableFacts)) -> Vec<(&'static str, CheckSeverity, String)> {
    let mut publication = publication();
    let mut table = table();
    change(&mut publication, &mut table);
    odd(Some(&publication), Some(&table))
}

fn names(odd: &[(&'static str, CheckSeverity, String)]) -> Vec<(&'static str, CheckSeverity)> {
    odd.iter().map(|(name, outcome, _)| (*name, *outcome)).collect()
}

#[test]
fn the_publication_from_setup_passes() {
    assert_eq!(changed(|_, _| ()), []);
}

#[test]
fn a_missing_publication_fails_with_the_statement_that_creates_it() {
    let odd = odd(None, Some(&table()));
    assert_eq!(names(&odd), [("publication.exists", Fail)]);
    assert!(odd[0].2.contains("CREATE PUBLICATION walpost FOR TABLE public.outbox_messages WITH"));
}

#[test]
fn an_unpublished_table_fails_with_a_locking_transaction_as_the_remedy() {
    let odd = changed(|publication, _| {
        publication.in_itself = false;
        publication.tables[0].name = "old".into();
    });
    assert_eq!(names(&odd), [("publication.table", Fail)]);
    for part in ["BEGIN;", "lock_timeout", "LOCK TABLE public.outbox_messages IN SHARE MODE", "ADD TABLE", "COMMIT;"] {
        assert!(odd[0].2.contains(part), "{}", odd[0].2);
    }
}

#[test]
fn missing_columns_and_missing_inserts_fail() {
    let columns = changed(|p, _| (p.published[0].columns, p.has_column_list) = (Some(vec!["payload".into()]), true));
    assert_eq!(names(&columns), [("publication.columns", Fail), ("publication.migrations", CheckSeverity::Warn)]);
    assert!(columns[0].2.contains("aggregate_id"), "{}", columns[0].2);
    let inserts = changed(|p, _| p.inserts = false);
    assert_eq!(names(&inserts), [("publication.inserts", Fail)]);
    assert!(inserts[0].2.contains("publish = 'insert'"), "{}", inserts[0].2);
}

#[test]
fn an_unusual_but_working_publication_causes_a_warning() {
    assert_eq!(
        names(&changed(|p, _| p.published[0].row_filter = Some("(id > 5)".into()))),
        [("publication.row_filter", Fail)]
    );
    assert_eq!(names(&changed(|p, _| p.other_operations.updates = true)), [("publication.only_inserts", Warn)]);
    let all = changed(|p, _| {
        p.all_tables = true;
        p.in_itself = false;
        p.other_tables = vec![RelationName { oid: 0, schema: "public".into(), name: "orders".into() }];
    });
    assert_eq!(names(&all), [("publication.only_inserts", Fail)]);
    let leaves = changed(|p, t| {
        t.kind = RelationKind::Partitioned;
        p.via_root = false;
    });
    assert_eq!(names(&leaves), [("publication.via_root", Warn)]);
}

#[test]
fn publishing_updates_without_a_replica_identity_fails() {
    let odd = changed(|p, t| {
        p.other_operations.updates = true;
        t.has_primary_key = false;
    });
    assert_eq!(names(&odd), [("publication.only_inserts", Fail)]);
    let full = changed(|p, t| {
        p.other_operations.updates = true;
        t.has_primary_key = false;
        t.replica_identity = "f".into();
    });
    assert_eq!(names(&full), [("publication.only_inserts", Warn)]);
}

#[test]
fn an_unpublished_child_table_fails() {
    let odd = changed(|_, t| t.children = vec![RelationName { oid: 2, schema: "chunks".into(), name: "c1".into() }]);
    assert_eq!(names(&odd), [("publication.children", Fail)]);
    assert!(odd[0].2.contains("LOCK TABLE chunks.c1"), "{}", odd[0].2);
}

#[test]
fn without_a_table_only_the_publication_is_checked() {
    assert_eq!(names(&odd(Some(&publication()), None)), [("publication.table", Skip)]);
}

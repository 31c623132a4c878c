use super::*;
use crate::database::catalog::PublishedTable;
use crate::database::catalog::setup_plan::preset_table;

fn checkpoint(change: impl FnOnce(&mut Checkpoint)) -> Checkpoint {
    let mut checkpoint = Checkpoint {
        slot_name: "walpost".into(),
        relay_name: "walpost".into(),
        system_identifier: "7".into(),
        timeline: 1,
        database_oid: 5,
        table_oid: 16_385,
        epoch: 1,
        confirmed_lsn: Lsn(0x1000),
        horizon: Some(757),
        ..Checkpoint::default()
    };
    change(&mut checkpoint);
    checkpoint
}

fn judged(change: impl FnOnce(&mut Checkpoint), next: u64, upgraded: bool) -> Result<u64, HorizonError> {
    let identity = DatabaseIdentity {
        system_identifier: "7".into(),
        timeline: Some(1),
        flush_lsn: Lsn(0x2000),
        database: "app".into(),
        database_oid: 5,
    };
    usable_horizon(&checkpoint(change), &identity, 16_385, next, upgraded)
}

#[test]
fn the_rows_at_risk_are_those_at_or_after_the_horizon() {
    assert_eq!(judged(|_| (), 900, false), Ok(757));
    // Nothing has been written since.
    assert_eq!(judged(|_| (), 757, false), Ok(757));
    // A failover changes the timeline, but the checkpoint was replicated with the table.
    assert_eq!(judged(|r| r.timeline = 9, 900, false), Ok(757));
}

#[test]
fn an_incomparable_horizon_is_an_error() {
    assert_eq!(judged(|r| r.horizon = None, 900, false), Err(HorizonError::NoHorizon));
    assert_eq!(judged(|_| (), 756, false), Err(HorizonError::Ahead { horizon: 757, next: 756 }));
    let next = 757 + 2_000_000_000;
    assert_eq!(judged(|_| (), next, false), Err(HorizonError::TooOld { horizon: 757, next }));
    assert!(judged(|_| (), next - 1, false).is_ok());
}

#[test]
fn another_cluster_database_or_table_invalidates_the_horizon() {
    let cluster = |r: &mut Checkpoint| r.system_identifier = "8".into();
    assert!(matches!(judged(cluster, 900, false), Err(HorizonError::Cluster { .. })));
    assert!(matches!(judged(|r| r.table_oid = 1, 900, false), Err(HorizonError::Table { recorded: 1, now: 16_385 })));
    assert!(matches!(judged(|r| r.database_oid = 6, 900, false), Err(HorizonError::Database { recorded: 6, now: 5 })));
    // pg_upgrade creates a new cluster that continues the transaction ids. The flag waives only the check of the
    // cluster.
    assert_eq!(judged(cluster, 900, true), Ok(757));
    assert!(judged(|r| r.table_oid = 1, 900, true).is_err());
    assert!(judged(|r| r.database_oid = 6, 900, true).is_err());
}

#[test]
fn a_changed_or_missing_file_node_indicates_a_rewrite() {
    let storage = |parts: &[(u32, Option<u32>)]| parts.iter().copied().collect::<TableStorage>();
    let before = storage(&[(1, None), (2, Some(20)), (3, Some(30))]);
    assert!(!rewritten(&before, &before));
    assert!(!rewritten(&before, &storage(&[(1, None), (2, Some(20)), (3, Some(30)), (4, Some(40))])));
    assert!(rewritten(&before, &storage(&[(1, None), (2, Some(21)), (3, Some(30))])));
    assert!(rewritten(&before, &storage(&[(1, None), (2, Some(20))])));
}

fn column(name: &str) -> Column {
    Column { name: name.to_owned(), type_oid: 25, key: false }
}

#[test]
fn the_statement_reads_the_rows_at_risk_in_the_order_of_the_sequence() {
    let mut table = preset_table(crate::config::Preset::Laravel);
    (table.schema, table.name) = ("App".into(), "outbox".into());
    let columns = [column("id"), column("Odd Name")];
    let at_risk = written_since(757);
    let selection = RowSelection {
        table: &table,
        columns: &columns,
        condition: &at_risk,
        order_by: Some("id"),
        mark: None,
        standing: None,
        successors: None,
    };
    let statement = "SELECT id, \"Odd Name\" FROM \"App\".outbox \
                     WHERE age(xmin) BETWEEN (SELECT age(greatest(pg_snapshot_xmin(s), pg_snapshot_xmax(s))::xid) \
                     FROM pg_current_snapshot() s) \
                     AND age('757'::xid8::xid) ORDER BY id";
    assert_eq!(selection.sql(), statement);
    let all = RowSelection { condition: "true", order_by: None, ..selection.clone() };
    assert!(
        all.sql()
            .ends_with("FROM \"App\".outbox WHERE true ORDER BY age(xmin) < -100000000 DESC, age(xmin) DESC, ctid"),
        "{}",
        all.sql()
    );
    let narrowed = RowSelection { mark: Some("published_at"), ..selection };
    let sql = narrowed.sql();
    assert!(sql.starts_with("SELECT id, \"Odd Name\", published_at IS NOT NULL FROM"), "{sql}");
}

#[test]
fn rows_that_the_publication_omits_are_not_read() {
    let table = TableFacts { schema: "public".into(), ..preset_table(crate::config::Preset::Walpost) };
    let streamed = |name: &str, generated| StreamedColumn {
        name: name.to_owned(),
        type_oid: 25,
        announced_type_oid: 25,
        generated,
        sequence: false,
        pooled: false,
        clock: false,
    };
    let columns = [
        streamed("id", GeneratedKind::No),
        streamed("stored", GeneratedKind::Stored),
        streamed("computed", GeneratedKind::Virtual),
        streamed("topic", GeneratedKind::No),
    ];
    let mut publication = PublicationFacts {
        oid: 1,
        name: "walpost".into(),
        owned: true,
        inserts: true,
        via_root: true,
        in_itself: true,
        published: vec![PublishedTable {
            schema: "public".into(),
            name: "outbox_messages".into(),
            columns: None,
            row_filter: None,
        }],
        ..PublicationFacts::default()
    };
    let names = |publication: &PublicationFacts, version| {
        let relation = streamed_relation(&table, &columns, publication, version);
        relation.columns.into_iter().map(|column| column.name).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(names(&publication, 140_000), "id topic");
    assert_eq!(names(&publication, 180_000), "id stored topic");
    publication.published[0].columns = Some(vec!["id".into(), "stored".into(), "computed".into()]);
    assert_eq!(names(&publication, 170_000), "id");
    assert_eq!(names(&publication, 180_000), "id stored");
}

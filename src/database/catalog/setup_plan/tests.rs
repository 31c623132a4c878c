//! Tests of the plans for databases in various states.

use super::*;
use crate::database::catalog::{
    Persistence, PublishedTable, RelationKind, RelationName, SchemaHint, TableLookup, usable,
};

fn table() -> TableFacts {
    let columns = ["id", "message_id", "aggregate_type", "aggregate_id", "event_type", "payload", "attempts"];
    TableFacts {
        oid: 16400,
        schema: "public".into(),
        name: "outbox_messages".into(),
        owner: "app".into(),
        replica_identity: "d".into(),
        estimated_rows: -1,
        has_primary_key: true,
        columns: columns.map(|name| column(name, "text")).into(),
        ..TableFacts::default()
    }
}

fn column(name: &str, type_name: &str) -> ColumnFacts {
    let type_oid = if name == "attempts" { crate::pgoutput::oid::JSONB } else { 25 };
    ColumnFacts {
        number: 1,
        name: name.into(),
        type_oid,
        value_type_oid: type_oid,
        type_name: type_name.into(),
        key: name == "id",
        ..ColumnFacts::default()
    }
}

fn publication(columns: &[&str]) -> PublicationFacts {
    PublicationFacts {
        oid: 16500,
        name: "walpost".into(),
        owner: "app".into(),
        owned: true,
        inserts: true,
        via_root: true,
        in_itself: true,
        has_column_list: true,
        tables: vec![RelationName { oid: 16400, schema: "public".into(), name: "outbox_messages".into() }],
        published: vec![PublishedTable {
            schema: "public".into(),
            name: "outbox_messages".into(),
            columns: Some(columns.iter().map(|&name| name.to_owned()).collect()),
            row_filter: None,
        }],
        ..PublicationFacts::default()
    }
}

fn slot() -> SlotFacts {
    serde_json::from_str(
        r#"{"slot_name":"walpost","plugin":"pgoutput","database":"app","active":false,"active_pid":null,
            "wal_status":"reserved","safe_wal_size":null}"#,
    )
    .unwrap()
}

fn name() -> TableName {
    TableName { schema: None, name: "outbox_messages".into() }
}

fn strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}

fn planned(version: u32, publication: Option<&PublicationFacts>, slot: Option<&SlotFacts>) -> SetupPlan {
    let name = name();
    let table = table();
    let columns = Some(strings(&["aggregate_id", "payload"]));
    let settings = Settings::default();
    let wanted = DesiredState { columns, ..DesiredState::new(&settings, &name) };
    let current_schema = "public";
    plan(
        &wanted,
        &CurrentState {
            version,
            table: Some(&table),
            publication,
            slot,
            schema_version: Some(SCHEMA_VERSION),
            lacks_added_tables: false,
            current_schema,
        },
    )
}

fn sql_of(plan: &SetupPlan, kind: SetupObjectKind) -> String {
    plan.steps.iter().filter(|step| step.kind == kind).map(SetupStep::script).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_plan_for_an_empty_database_creates_all_objects_and_the_slot_last() {
    let name = name();
    let settings = Settings::default();
    let wanted = DesiredState {
        create_table: Some(Preset::Walpost),
        grants: Some("Relay Role"),
        ..DesiredState::new(&settings, &name)
    };
    let present = CurrentState { version: 170_000, current_schema: "App", ..CurrentState::default() };
    let plan = plan(&wanted, &present);
    let kinds: Vec<SetupObjectKind> = plan.steps.iter().map(|step| step.kind).collect();
    assert_eq!(
        kinds,
        [
            SetupObjectKind::Table,
            SetupObjectKind::Schema,
            SetupObjectKind::Publication,
            SetupObjectKind::Grants,
            SetupObjectKind::Slot
        ]
    );
    assert!(plan.steps.iter().all(|step| !step.done && !step.sql.is_empty()));
    assert!(sql_of(&plan, SetupObjectKind::Table).contains("CREATE TABLE \"App\".outbox_messages ("));
    assert_eq!(
        sql_of(&plan, SetupObjectKind::Publication),
        "CREATE PUBLICATION walpost FOR TABLE \"App\".outbox_messages WITH (publish = 'insert', \
        publish_via_partition_root = true);"
    );
    let grants = sql_of(&plan, SetupObjectKind::Grants);
    assert!(grants.contains("GRANT USAGE ON SCHEMA \"App\" TO \"Relay Role\";"), "{grants}");
    assert!(grants.contains("GRANT SELECT ON TABLE \"App\".outbox_messages TO \"Relay Role\";"), "{grants}");
    assert!(!grants.contains("relay;") && !grants.contains("public"), "{grants}");
}

#[test]
fn existing_objects_are_not_recreated() {
    let plan = planned(170_000, Some(&publication(&["aggregate_id", "payload"])), Some(&slot()));
    assert!(plan.steps.iter().all(|step| step.done && step.sql.is_empty()), "{plan:?}");
    assert_eq!(plan.notes, Vec::<String>::new());
}

#[test]
fn an_unused_large_column_gives_a_new_publication_no_column_list() {
    let created = sql_of(&planned(150_000, None, None), SetupObjectKind::Publication);
    assert!(created.contains("public.outbox_messages WITH"), "{created}");
}

#[test]
fn a_table_is_added_to_a_publication_under_a_lock_with_a_timeout() {
    let mut other = publication(&[]);
    other.in_itself = false;
    other.published.clear();
    let locked = "BEGIN;\nSET LOCAL lock_timeout = '5s';\nLOCK TABLE public.outbox_messages IN SHARE UPDATE EXCLUSIVE MODE;\n\
                  SET LOCAL lock_timeout = '500ms';\nLOCK TABLE public.outbox_messages IN SHARE MODE;\n";
    let added = sql_of(&planned(170_000, Some(&other), Some(&slot())), SetupObjectKind::Publication);
    assert_eq!(added, format!("{locked}ALTER PUBLICATION walpost ADD TABLE public.outbox_messages;\nCOMMIT;"));
    // A new publication also needs the lock if a slot already exists.
    assert!(sql_of(&planned(170_000, None, Some(&slot())), SetupObjectKind::Publication).starts_with(locked));
}

#[test]
fn a_mapped_column_that_is_not_published_is_added_and_other_tables_stay() {
    let changed =
        sql_of(&planned(170_000, Some(&publication(&["payload"])), Some(&slot())), SetupObjectKind::Publication);
    assert!(changed.contains(
        "ALTER PUBLICATION walpost DROP TABLE public.outbox_messages;\n\
         ALTER PUBLICATION walpost ADD TABLE public.outbox_messages (aggregate_id, payload);"
    ));
    assert!(changed.starts_with("BEGIN;") && changed.contains("LOCK TABLE") && !changed.contains("SET TABLE"));
}

#[test]
fn a_row_filter_is_preserved_when_the_columns_change() {
    let mut shard = publication(&["payload"]);
    shard.published[0].row_filter = Some("(((COALESCE(hashtext(aggregate_id), 0) & 2147483647) % 2) = 1)".into());
    let changed = sql_of(&planned(170_000, Some(&shard), Some(&slot())), SetupObjectKind::Publication);
    let added = "ADD TABLE public.outbox_messages (aggregate_id, payload) WHERE \
                 ((((COALESCE(hashtext(aggregate_id), 0) & 2147483647) % 2) = 1));";
    assert!(changed.contains(added), "{changed}");
}

#[test]
fn options_that_other_subscribers_may_need_are_reported_but_not_changed() {
    let mut odd = publication(&["aggregate_id", "payload"]);
    odd.other_operations.updates = true;
    odd.published[0].row_filter = Some("(aggregate_id <> 'x')".into());
    let plan = planned(170_000, Some(&odd), Some(&slot()));
    assert!(plan.steps.iter().all(|step| step.done), "{plan:?}");
    assert_eq!(plan.notes.len(), 2, "{:?}", plan.notes);
}

#[test]
fn a_publication_with_other_tables_is_refused_with_a_remedy() {
    let mut shared = publication(&["aggregate_id", "payload"]);
    assert_eq!(shared.unusable(), None);
    shared.other_tables = vec![RelationName { oid: 0, schema: "public".into(), name: "Billing".into() }];
    let crate::diagnosis::Diagnosis { reason, remedy } = shared.unusable().unwrap();
    assert!(reason.contains("public.\"Billing\"") && remedy.contains("postgres.publication"), "{reason} {remedy}");
}

#[test]
fn inserts_are_added_to_the_existing_operations_of_a_publication() {
    let mut updates = publication(&["aggregate_id", "payload"]);
    updates.inserts = false;
    updates.other_operations.updates = true;
    let sql = sql_of(&planned(170_000, Some(&updates), None), SetupObjectKind::Publication);
    assert!(sql.contains("SET (publish = 'insert, update');"), "{sql}");
}

#[test]
fn odd_names_are_quoted_everywhere() {
    let name = TableName { schema: Some("My \"App\"".into()), name: "Order Out; box".into() };
    let settings = Settings::default();
    let wanted = DesiredState {
        publication: "Odd, Pub",
        columns: Some(strings(&["Payload", "order"])),
        create_table: Some(Preset::Debezium),
        grants: Some("o'neil"),
        ..DesiredState::new(&settings, &name)
    };
    let present = CurrentState { version: 180_000, current_schema: "public", ..CurrentState::default() };
    let plan = plan(&wanted, &present);
    let table = "\"My \"\"App\"\"\".\"Order Out; box\"";
    assert!(sql_of(&plan, SetupObjectKind::Table).contains(&format!("CREATE TABLE {table} (")));
    let publication = sql_of(&plan, SetupObjectKind::Publication);
    assert!(
        publication.starts_with(&format!("CREATE PUBLICATION \"Odd, Pub\" FOR TABLE {table} WITH ")),
        "{publication}"
    );
    assert_eq!(table_entry("t", wanted.columns.as_deref(), 180_000), "t (\"Payload\", \"order\")");
    assert!(sql_of(&plan, SetupObjectKind::Grants).contains("TO \"o'neil\";"));
}

#[test]
fn a_table_whose_rows_never_reach_the_wal_is_refused_with_the_remedy() {
    let found = |change: fn(&mut TableFacts)| {
        let mut table = table();
        change(&mut table);
        usable(&name(), &TableLookup::Found(Box::new(table))).map(|_| ()).unwrap_err().to_string()
    };
    assert!(found(|t| t.persistence = Persistence::Unlogged).contains("SET LOGGED"));
    assert!(found(|t| t.persistence = Persistence::Temporary).contains("temporary"));
    assert!(found(|t| t.kind = RelationKind::View).contains("a view"));
    assert!(found(|t| t.kind = RelationKind::ForeignTable).contains("foreign"));
    assert!(found(|t| t.unlogged_partitions = vec!["p1".into()]).contains("p1"));
    assert!(usable(&name(), &TableLookup::Found(Box::new(table()))).is_ok());
}

#[test]
fn a_missing_table_is_searched_for_in_other_schemas() {
    let elsewhere = |schema: &str, usable_schema| {
        let schemas = vec![SchemaHint { schema: schema.into(), usable: usable_schema }];
        let lookup = TableLookup::Elsewhere { schemas, search_path: "\"$user\", public".into() };
        usable(&name(), &lookup).map(|_| ()).unwrap_err().to_string()
    };
    assert!(elsewhere("App", true).contains("but there is \"App\".outbox_messages"));
    assert!(elsewhere("app", true).contains("set postgres.table = \"app.outbox_messages\""));
    assert!(elsewhere("app", false).contains("GRANT USAGE ON SCHEMA app"));
    assert!(elsewhere("public", true).contains("GRANT USAGE ON SCHEMA public"));
    let missing = TableLookup::Missing { search_path: "public".into() };
    let said = usable(&name(), &missing).map(|_| ()).unwrap_err().to_string();
    assert!(said.contains("--create-table"), "{said}");
}

#[test]
fn a_preset_table_has_the_columns_of_its_file() {
    let names = |preset| preset_table(preset).columns.into_iter().map(|column| column.name).collect::<Vec<_>>();
    assert_eq!(names(Preset::Debezium), ["id", "aggregatetype", "aggregateid", "type", "payload", "walpost_order"]);
    assert_eq!(names(Preset::Walpost).len(), 10);
    assert_eq!(names(Preset::Laravel).len(), 10);
    assert_eq!(names(Preset::LaravelTopic).len(), 10);
}

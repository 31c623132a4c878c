//! Tests the catalog queries with different roles, and the setup plan that is derived from their results.

use walpost::config::Preset;
use walpost::database::catalog::setup_plan::{self, CurrentState, DesiredState, SetupObjectKind};
use walpost::database::catalog::{self, TableLookup, server, slot};
use walpost::database::encoding::Schema;
use walpost::database::state::checkpoint::{self, CheckpointOutcome, CheckpointWriter};
use walpost::names::TableName;
use walpost::units::Lsn;

use super::database::*;

#[tokio::test]
async fn the_setup_plan_is_complete_after_one_run_with_names_that_need_quoting() {
    let database = TestDatabase::new("plan").await;
    database
        .sql(
            "DROP ROLE IF EXISTS \"Relay o'neil\"; CREATE ROLE \"Relay o'neil\" LOGIN REPLICATION PASSWORD 'x'; \
        CREATE SCHEMA \"My \"\"App\"\"\"",
        )
        .await;
    let name = TableName { schema: Some("My \"App\"".into()), name: "Order Out; box".into() };
    let publication = "Odd, Pub \" '";
    for round in 0..2 {
        let found = catalog::table(&database.client, &name).await.unwrap();
        let table = match &found {
            TableLookup::Found(table) => Some(&**table),
            _ => None,
        };
        let published = catalog::publication(&database.client, database.version, publication, table).await.unwrap();
        let facts = slot::facts(&database.client, &database.slot).await.unwrap();
        let wanted = DesiredState {
            without_table: false,
            without_shared_grants: false,
            table: &name,
            publication,
            slot: &database.slot,
            columns: Some(vec!["aggregate_id".into(), "payload".into()]),
            create_table: Some(Preset::Walpost),
            grants: Some("Relay o'neil"),
            row_filter: None,
            add_row_filter: false,
            grant_update: None,
            grant_delete: false,
            grant_drop: false,
            creates_ring: false,
            key: Vec::new(),
            all_columns: false,
            removes_list: false,
        };
        let plan = setup_plan::plan(
            &wanted,
            &CurrentState {
                version: database.version,
                table,
                publication: published.as_ref(),
                slot: facts.as_ref(),
                schema_version: checkpoint::schema_version(&database.client).await.unwrap(),
                lacks_added_tables: false,
                current_schema: "public",
            },
        );
        for step in &plan.steps {
            assert_eq!(step.done, round == 1 && step.kind != SetupObjectKind::Grants, "round {round}: {step:?}");
            database.sql(&step.script()).await;
        }
        let [note] = plan.notes.as_slice() else { panic!("not one note: {:?}", plan.notes) };
        assert!(note.contains("ALTER ROLE \"Relay o'neil\" LOGIN REPLICATION"), "{note}");
    }
    let relay = database.as_role("Relay o'neil").await;
    assert_eq!(checkpoint::read(&relay, &database.slot).await.unwrap(), None);
    let found = catalog::table(&relay, &name).await.unwrap();
    let TableLookup::Found(table) = found else { panic!("{found:?}") };
    let role = server::role(&relay, Some(&table)).await.unwrap();
    assert!(role.replication && !role.superuser);
    assert_eq!((role.table_select, role.table_schema_usage), (Some(true), Some(true)));
    assert_eq!(Schema::read(&relay).await.unwrap(), Schema::Usable);
    // These privileges allow the relay's role to create and update its checkpoint.
    let identity = catalog::identity(&relay).await.unwrap();
    let fingerprint =
        catalog::fingerprint(&relay, database.version, publication, &table.schema, &table.name).await.unwrap();
    let begun = checkpoint::begin(&relay, database.beginning(&identity, &fingerprint)).await.unwrap();
    let writer = CheckpointWriter::new(
        database.version,
        publication,
        (&table.schema, &table.name),
        &database.slot,
        begun.epoch,
        "relay-1",
    );
    assert_eq!(writer.record(&relay, database.end_of_wal().await).await.unwrap(), CheckpointOutcome::Done);
    database.sql("DROP OWNED BY \"Relay o'neil\"").await;
    database.clean_up().await;
}

#[tokio::test]
async fn the_catalog_reports_the_definition_of_a_publication() {
    let database = TestDatabase::new("publication").await;
    let see = async |name: &str| {
        let table = database.table().await;
        catalog::publication(&database.client, database.version, name, Some(&table)).await.unwrap()
    };
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    database.sql("CREATE TABLE other (id int PRIMARY KEY)").await;
    assert_eq!(see("walpost").await, None);
    database.sql(include_str!("../../sql/010_publication.sql")).await;
    let facts = see("walpost").await.unwrap();
    assert!(facts.covers() && facts.inserts && facts.via_root && facts.owned && facts.in_itself);
    assert_eq!((facts.surplus_operations(), facts.row_filter()), (vec![], None));

    database.sql("CREATE PUBLICATION others FOR TABLE other").await;
    let facts = see("others").await.unwrap();
    assert!(!facts.covers());
    assert_eq!(facts.tables[0].sql(), "public.other");
    assert_eq!(facts.surplus_operations(), ["update", "delete", "truncate"]);

    database.sql("CREATE PUBLICATION everything FOR ALL TABLES").await;
    let facts = see("everything").await.unwrap();
    assert!(facts.all_tables && facts.covers());
    assert!(
        facts.unusable().is_some_and(|problem| problem.reason.contains("public.other")),
        "{:?}",
        facts.other_tables
    );

    if database.version >= catalog::COLUMN_LISTS {
        database.sql("CREATE PUBLICATION inschema FOR TABLES IN SCHEMA public").await;
        let facts = see("inschema").await.unwrap();
        assert!(facts.in_schema && facts.covers() && !facts.in_itself);
        database
            .sql(
                "CREATE PUBLICATION part FOR TABLE outbox_messages (id, payload) WHERE (id > 5) WITH (publish = \
            'insert')",
            )
            .await;
        let facts = see("part").await.unwrap();
        let columns = ["payload".to_owned(), "aggregate_id".to_owned()];
        assert_eq!(facts.without(&columns), ["aggregate_id"]);
        assert_eq!(facts.row_filter(), Some("(id > 5)"));
    }
    database
        .sql(
            "CREATE VIEW v AS SELECT 1 AS id; CREATE UNLOGGED TABLE u (id int); CREATE SCHEMA s; CREATE TABLE \
        s.hidden (id int)",
        )
        .await;
    for (text, problem) in [("v", "a view"), ("u", "unlogged"), ("hidden", "s.hidden"), ("nowhere", "no table nowhere")]
    {
        let name = TableName::parse(text).unwrap();
        let found = catalog::table(&database.client, &name).await.unwrap();
        let error = catalog::usable(&name, &found).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
}

#[tokio::test]
async fn a_partitioned_table_is_covered_by_its_root_and_unusual_partitions_are_reported() {
    let database = TestDatabase::new("partitions").await;
    database
        .sql(
            "CREATE TABLE outbox_messages (id int, aggregate_id text, payload text, PRIMARY KEY (id)) PARTITION BY \
        RANGE (id);
        CREATE TABLE leaf1 PARTITION OF outbox_messages FOR VALUES FROM (0) TO (10);
        CREATE UNLOGGED TABLE leaf2 PARTITION OF outbox_messages FOR VALUES FROM (10) TO (20);
        CREATE PUBLICATION viaroot FOR TABLE outbox_messages
            WITH (publish = 'insert', publish_via_partition_root = true);
        CREATE PUBLICATION leaves FOR TABLE outbox_messages WITH (publish = 'insert');
        CREATE PUBLICATION one FOR TABLE leaf1",
        )
        .await;
    let table = database.table().await;
    assert_eq!(
        (table.kind, table.unlogged_partitions.as_slice()),
        (catalog::RelationKind::Partitioned, &["leaf2".to_owned()][..])
    );
    for (name, covers, via_root) in [("viaroot", true, true), ("leaves", true, false), ("one", false, false)] {
        let facts =
            catalog::publication(&database.client, database.version, name, Some(&table)).await.unwrap().unwrap();
        assert_eq!((facts.covers(), facts.via_root), (covers, via_root), "{name}: {facts:?}");
    }
    let leaf = TableName::parse("leaf1").unwrap();
    let TableLookup::Found(leaf) = catalog::table(&database.client, &leaf).await.unwrap() else { panic!("no leaf") };
    assert_eq!(leaf.ancestors[0].name, "outbox_messages");
    let facts =
        catalog::publication(&database.client, database.version, "viaroot", Some(&leaf)).await.unwrap().unwrap();
    assert!(facts.in_ancestor && facts.covers());
}

#[tokio::test]
async fn columns_that_can_move_a_row_to_another_partition_are_detected() {
    let database = TestDatabase::new("moving").await;
    let columns = "id bigserial, created_at timestamptz DEFAULT now(), day date NOT NULL, published_at timestamptz, \
                   status text NOT NULL, stage int NOT NULL DEFAULT 0, processed boolean NOT NULL DEFAULT false";
    for (key, moving) in [
        ("RANGE (created_at)", vec![]),
        ("RANGE (date_trunc('day', day::timestamp))", vec![]),
        ("LIST (day)", vec![]),
        ("RANGE (id)", vec![]),
        ("HASH (status)", vec![]),
        ("LIST (status)", vec!["status"]),
        ("RANGE (status)", vec!["status"]),
        ("RANGE (stage)", vec!["stage"]),
        ("LIST ((published_at IS NULL))", vec!["published_at"]),
        ("RANGE (published_at)", vec!["published_at"]),
        ("LIST ((CASE WHEN processed THEN 'done' ELSE status END))", vec!["processed", "status"]),
    ] {
        database.sql(&format!("CREATE TABLE outbox_messages ({columns}) PARTITION BY {key}")).await;
        assert_eq!(database.table().await.moving_columns, moving, "{key}");
        database.sql("DROP TABLE outbox_messages").await;
    }
    // The columns are also found in the subpartitions of a daily partition.
    database
        .sql(&format!(
            "CREATE TABLE outbox_messages ({columns}) PARTITION BY RANGE (day);
             CREATE TABLE first PARTITION OF outbox_messages FOR VALUES FROM ('2026-01-01') TO ('2026-01-02')
               PARTITION BY LIST (status)"
        ))
        .await;
    assert_eq!(database.table().await.moving_columns, ["status"]);
}

#[tokio::test]
async fn an_unprivileged_role_can_read_the_server_settings_and_limits() {
    let database = TestDatabase::new("server").await;
    database.sql("DROP ROLE IF EXISTS walpost_sql_plain; CREATE ROLE walpost_sql_plain LOGIN PASSWORD 'x'").await;
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    database.sql(&setup_plan::schema_upgrade().sql).await;
    slot::create(&database.client, database.version, &database.slot, WITHIN).await.unwrap();
    for client in [&database.client, &database.as_role("walpost_sql_plain").await] {
        let facts = server::server(client).await.unwrap();
        assert_eq!(facts.version, database.version);
        assert!(facts.decodes_at(facts.setting("wal_level").unwrap()) && facts.encoding == "UTF8");
        assert!(facts.number("max_replication_slots").unwrap() > 0);
        assert!(facts.slots.iter().any(|slot| slot.name == database.slot && slot.retained_bytes.is_some()));
        assert_eq!(facts.settings.contains_key("idle_replication_slot_timeout"), database.version >= 180_000);
        let identity = catalog::identity(client).await.unwrap();
        assert!(identity.system_identifier.len() > 10 && identity.flush_lsn > Lsn::INVALID);
        assert_eq!((identity.timeline, identity.database_oid), (Some(1), facts.database_oid));
        assert!(slot::facts(client, &database.slot).await.unwrap().is_some());
        slot::open_transactions(client, 5).await.unwrap();
    }
    let plain = database.as_role("walpost_sql_plain").await;
    let role = server::role(&plain, Some(&database.table().await)).await.unwrap();
    assert!(!role.replication && !role.superuser && !role.replication_member);
    assert_eq!(role.table_select, Some(false));
    assert_eq!(Schema::read(&plain).await.unwrap(), Schema::Hidden);
    assert_eq!(server::pending_setting(&plain, "wal_level").await, None);
    let configured = if database.version >= 190_000 { "replica" } else { "logical" };
    assert_eq!(server::pending_setting(&database.client, "wal_level").await.as_deref(), Some(configured));
    database.clean_up().await;
}

/// A relay reads these facts while it holds locks of its own, so a wait for a migration could last forever.
#[tokio::test]
async fn a_table_is_described_while_a_migration_holds_its_locks() {
    let database = TestDatabase::new("locked").await;
    database
        .sql(
            "CREATE TABLE outbox_messages (id serial, at date DEFAULT now(), unset timestamp(0) DEFAULT NULL,
                 twice int GENERATED ALWAYS AS (id * 2) STORED) PARTITION BY RANGE (at);
             CREATE TABLE rest PARTITION OF outbox_messages DEFAULT;
             INSERT INTO outbox_messages DEFAULT VALUES; ANALYZE outbox_messages; SET lock_timeout = '5s'",
        )
        .await;
    let migration = connect(&database.config).await;
    migration.batch_execute("BEGIN; LOCK TABLE outbox_messages").await.unwrap();
    let table = database.table().await;
    assert_eq!(Vec::from_iter(table.columns.iter().map(|column| column.has_default)), [true, true, false, true]);
    assert_eq!(table.default_partitions, ["rest"]);
    assert!(table.moving_columns.is_empty());
    assert_eq!(catalog::estimated_rows(&database.client, table.oid).await.unwrap(), Some(1.0));
}

#[tokio::test]
async fn the_row_filter_of_a_locked_table_is_read_as_postgres_prints_it() {
    let database = TestDatabase::new("locked_filter").await;
    if database.version < catalog::COLUMN_LISTS {
        return;
    }
    database
        .sql(
            r#"CREATE TABLE outbox_messages (gone int, "O'dd ""one""" text, routine_name int, specific_name text, "order" jsonb);
               ALTER TABLE outbox_messages DROP gone;
               CREATE PUBLICATION walpost FOR TABLE outbox_messages WHERE (
                   "O'dd ""one""" COLLATE "C" > E'it''s\n"specific_name\\' AND routine_name IN (1, -2)
                   AND "order" ->> 'data_type' = lower(specific_name))"#,
        )
        .await;
    let printed = database.one("SELECT rowfilter FROM pg_publication_tables").await;
    let table = database.table().await;
    let migration = connect(&database.config).await;
    migration.batch_execute("BEGIN; LOCK outbox_messages").await.unwrap();
    database.sql("SET lock_timeout = '1s'").await;
    let mut settings = database.settings();
    settings.main.name = "outbox_*".into();
    let outbox = walpost::config::Outbox::declared(&settings);
    let found = catalog::publication_of(&database.client, database.version, &outbox, Some(&table)).await.unwrap();
    assert_eq!(found.unwrap().row_filter(), Some(&*printed));
}

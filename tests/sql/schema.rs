//! The check of the format of the schema `walpost` and of the privileges on it, and the upgrade of earlier formats.

use walpost::commands::setup::{Setup, SetupArgs};
use walpost::database::encoding::Schema;

use crate::database::{TestDatabase, create_table};

#[tokio::test]
async fn the_check_finds_each_kind_of_problem_and_setup_repairs_it() {
    let database = TestDatabase::new("schema_check").await;
    database.sql("DROP ROLE IF EXISTS walpost_sql_checked; CREATE ROLE walpost_sql_checked LOGIN PASSWORD 'x'").await;
    let relay = database.as_role("walpost_sql_checked").await;
    assert_eq!(Schema::read(&relay).await.unwrap(), Schema::Missing);
    database.setup(create_table()).await;
    assert_eq!(Schema::read(&relay).await.unwrap(), Schema::Hidden);

    let grants = SetupArgs { grants: Some("walpost_sql_checked".into()), ..SetupArgs::default() };
    let restricted = Schema::Restricted { table: "receipts".into(), privileges: vec!["DELETE".into()] };
    database.setup(grants.clone()).await;
    for (damage, expected) in [
        ("REVOKE DELETE ON walpost.receipts FROM walpost_sql_checked", restricted),
        ("DROP TABLE walpost.last_rows", Schema::Outdated),
        ("ALTER TABLE walpost.checkpoint DROP notes", Schema::Outdated),
    ] {
        database.sql(damage).await;
        assert_eq!(Schema::read(&relay).await.unwrap(), expected, "{damage}");
        database.setup(grants.clone()).await;
        assert_eq!(Schema::read(&relay).await.unwrap(), Schema::Usable, "{damage}");
    }
    database.sql("DROP OWNED BY walpost_sql_checked").await;
    database.clean_up().await;
}

/// Describes every relation of the schema with its columns in their order, its constraints and its privileges.
const DESCRIPTION: &str = "
    SELECT string_agg(concat_ws(' ', c.relname, c.relkind, c.reloptions, pg_get_indexdef(c.oid),
        ARRAY(SELECT concat_ws(' ', attname, format_type(atttypid, atttypmod), attnotnull, attidentity, attcollation,
                               attstorage, attstattarget, pg_get_expr(adbin, adrelid))
              FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
              WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum),
        ARRAY(SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = c.oid ORDER BY 1),
        ARRAY(SELECT grantee || privilege_type FROM aclexplode(c.relacl) WHERE grantee <> c.relowner ORDER BY 1)
    ), E'\\n' ORDER BY c.relname) || (SELECT string_agg(version || ' ' || format, ', ') FROM walpost.schema_version)
    FROM pg_class c WHERE relnamespace = 'walpost'::regnamespace";

#[tokio::test]
async fn each_earlier_format_is_upgraded_to_the_schema_that_a_migration_creates() {
    let database = TestDatabase::new("schema_formats").await;
    let print = SetupArgs { print: true, without_slot: true, ..create_table() };
    let mut migration = Vec::new();
    print.print_migration(&database.settings(), &mut migration).await.unwrap();
    let migration = String::from_utf8(migration).unwrap();
    assert!(!migration.contains("ADD COLUMN"), "{migration}");
    database.sql(&migration).await;
    let created = database.one(DESCRIPTION).await;
    assert!(created.ends_with("2 7"), "{created}");

    let formats = [
        include_str!("../fixtures/formats/2.sql"),
        include_str!("../fixtures/formats/4.sql"),
        include_str!("../fixtures/formats/6.sql"),
    ];
    for format in formats {
        // An application can have the migration of an earlier release, followed by a current one.
        for later_migration in ["", &migration] {
            database.sql(&format!("DROP SCHEMA walpost CASCADE; {format} {later_migration}")).await;
            assert_eq!(Schema::read(&database.client).await.unwrap(), Schema::Outdated);
            let mut setup = Setup { client: &database.client, args: &SetupArgs::default(), out: &mut Vec::new() };
            setup.upgrade_schema(&database.settings()).await.unwrap();
            assert_eq!(database.one(DESCRIPTION).await, created, "{}", format.lines().next().unwrap());
        }
    }
}

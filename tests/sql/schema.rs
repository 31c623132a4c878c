//! The check of the format of the schema `walpost`, and of the privileges on it.

use walpost::commands::setup::SetupArgs;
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

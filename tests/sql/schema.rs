//! When a connection reads the capabilities of the schema `walpost`.

use walpost::store::checkpoint;
use walpost::stored_state::Schema;

use crate::database::{TestDatabase, create_table};

#[tokio::test]
async fn a_connection_reads_a_complete_schema_once_until_a_statement_fails() {
    let db = TestDatabase::new("schema_read_once").await;
    assert_eq!(Schema::of(&db.client).await.unwrap(), Schema::default());

    db.setup(create_table()).await;
    let complete = Schema::of(&db.client).await.unwrap();
    assert!(complete.is_complete && complete.allows_gaps, "a setup is noticed: {complete:?}");

    db.sql("DROP SCHEMA walpost CASCADE").await;
    assert_eq!(Schema::of(&db.client).await.unwrap(), complete, "the catalogs are not read again");
    checkpoint::end(&db.client, &db.slot).await.unwrap_err();
    assert_eq!(Schema::of(&db.client).await.unwrap(), Schema::default());
    db.clean_up().await;
}

//! Tests that a transaction never outlives its scope.

use futures_util::FutureExt as _;
use walpost::postgres::Transaction;

use super::database::*;

#[tokio::test]
async fn only_a_committed_transaction_has_an_effect_and_the_session_stays_usable() {
    let database = TestDatabase::new("transaction").await;
    let client = &database.client;
    client.batch_execute("CREATE TABLE t (what text)").await.unwrap();

    drop(Transaction::begin(client, "INSERT INTO t VALUES ('dropped')").await.unwrap());
    Transaction::begin(client, "INSERT INTO t VALUES ('first')").await.unwrap().commit().await.unwrap();
    assert!(Transaction::begin(client, "INSERT INTO t VALUES ('cancelled')").now_or_never().is_none());
    Transaction::begin(client, "").await.unwrap().commit_with("INSERT INTO t VALUES ('second')").await.unwrap();
    assert!(Transaction::begin(client, "SELECT 1 / 0").await.is_err());
    assert!(Transaction::begin(client, "").await.unwrap().commit_with("SELECT 1 / 0").await.is_err());

    let rows = client.query_one("SELECT string_agg(what, ' ' ORDER BY what) FROM t", &[]).await.unwrap();
    assert_eq!(rows.get::<_, &str>(0), "first second");
}

//! Tests when `teardown` refuses or asks for confirmation, and which objects it drops.

use super::database::*;
use std::time::Instant;

use walpost::commands::setup::SetupArgs;
use walpost::database::catalog::slot;
use walpost::database::slot_admin::SlotInUseError;
use walpost::database::state::checkpoint;
use walpost::failure::FailureKind;
use walpost::postgres::Connector;
use walpost::postgres::replication::connection::Connection;
use walpost::units::Lsn;

#[tokio::test]
async fn teardown_refuses_a_slot_in_use_and_asks_before_it_drops() {
    let database = TestDatabase::new("teardown").await;
    database.setup(create_table()).await;
    let connector = Connector::new(&database.settings().postgres).unwrap();
    let connection = Connection::connect(&connector, "the-relay").await.unwrap();
    let stream = connection.start_replication(&database.slot, "walpost", Lsn::INVALID).await.unwrap();
    let (result, _) = database.teardown(true, None).await;
    let error = result.unwrap_err();
    assert!(matches!(error.cause(), Some(SlotInUseError { holder, .. }) if holder.contains("the-relay")), "{error:?}");
    stream.finish().await.unwrap();
    let began = Instant::now();
    while slot::facts(&database.client, &database.slot).await.unwrap().unwrap().active {
        assert!(began.elapsed() < WITHIN);
    }
    assert!(matches!(database.teardown(false, None).await.0, Err(error) if error.kind() == FailureKind::Usage));
    assert!(
        matches!(database.teardown(false, Some("yes\n")).await.0, Err(error) if error.kind() == FailureKind::CheckFailed)
    );
    assert!(database.slot_at().await.is_some());
    let (result, said) = database.teardown(false, Some(&format!("{}\n", database.slot))).await;
    result.unwrap();
    assert!(said.contains("publication walpost: dropped"), "{said}");
    assert_eq!(database.slot_at().await, None);
    assert_eq!(checkpoint::read(&database.client, &database.slot).await.unwrap(), None);
    assert!(database.teardown(true, None).await.1.contains("nothing to tear down"));
    // After a teardown, `setup` starts afresh and reports no gap.
    database.setup(SetupArgs::default()).await;
    database.clean_up().await;
}

#[tokio::test]
async fn teardown_keeps_a_shared_publication() {
    let database = TestDatabase::new("shared").await;
    database.setup(create_table()).await;
    database
        .sql(
            "CREATE TEMP TABLE shard AS SELECT * FROM walpost.checkpoint;
             UPDATE shard SET slot_name = 'shard_2';
             INSERT INTO walpost.checkpoint SELECT * FROM shard",
        )
        .await;
    let (result, said) = database.teardown(true, None).await;
    result.unwrap();
    assert!(said.contains("kept, because slot shard_2 also uses it"), "{said}");
    database
        .sql("DELETE FROM walpost.checkpoint; CREATE TABLE other (id int); ALTER PUBLICATION walpost ADD TABLE other")
        .await;
    let (result, said) = database.teardown(true, None).await;
    result.unwrap();
    assert!(said.contains("nothing to tear down"), "{said}");
    assert_eq!(database.one("SELECT count(*)::text FROM pg_publication").await, "1");
}

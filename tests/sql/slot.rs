//! Tests creating and dropping a replication slot.

use super::database::*;
use std::time::Duration;

use walpost::database::catalog::slot;

#[tokio::test]
async fn blocked_slot_creation_times_out_names_the_blocker_and_leaves_no_slot() {
    let database = TestDatabase::new("blocked").await;
    let mut config = database.config.clone();
    config.application_name("the-culprit");
    let other = connect(&config).await;
    other.batch_execute("CREATE TABLE t (n int); BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
    let error =
        slot::create(&database.client, database.version, &database.slot, Duration::from_millis(400)).await.unwrap_err();
    assert!(matches!(error, slot::SlotError::Blocked { .. }), "{error:?}");
    assert!(error.to_string().contains("the-culprit"), "{error}");
    assert_eq!(slot::facts(&database.client, &database.slot).await.unwrap(), None);
    // The session is still usable after the timeout.
    other.batch_execute("COMMIT").await.unwrap();
    let lsn = slot::create(&database.client, database.version, &database.slot, WITHIN).await.unwrap();
    let facts = slot::facts(&database.client, &database.slot).await.unwrap().unwrap();
    assert_eq!(facts.confirmed_flush_lsn, Some(lsn));
    assert_eq!((facts.plugin.as_deref(), facts.flags.two_phase, facts.lost()), (Some("pgoutput"), false, None));
    assert_eq!(facts.failover, database.version >= slot::FAILOVER_SLOTS);
    assert!(facts.retained_bytes().is_some() && facts.lag_bytes().is_some());
    assert_eq!(facts.describe_holder(), None);
    let again = slot::create(&database.client, database.version, &database.slot, WITHIN).await.unwrap_err();
    assert_eq!(again.sqlstate(), Some("42710"));

    slot::drop(&database.client, &database.slot).await.unwrap();
    assert_eq!(slot::drop(&database.client, &database.slot).await.unwrap_err().sqlstate(), Some("42704"));
    assert_eq!(slot::facts(&database.client, &database.slot).await.unwrap(), None);
}

//! Tests `setup --failover`, which lets standbys synchronize a slot that an earlier version or another tool created.

use walpost::commands::setup::SetupArgs;
use walpost::database::catalog::slot;
use walpost::failure::FailureKind;
use walpost::postgres::Connector;
use walpost::postgres::replication::connection::Connection;

use super::database::*;

#[tokio::test]
async fn setup_enables_failover_on_an_existing_slot_if_the_server_supports_it() {
    let database = TestDatabase::new("failover").await;
    database.setup(create_table()).await;
    let options = SetupArgs { failover: true, ..SetupArgs::default() };
    if database.version < slot::FAILOVER_SLOTS {
        let refused = database.setup_fails(options).await;
        assert!(refused.kind() == FailureKind::Configuration, "{refused:?}");
        assert!(refused.to_string().contains("walpost doctor"), "{refused}");
        return database.clean_up().await;
    }
    let connector = Connector::new(&database.settings().postgres).unwrap();
    let mut walsender = Connection::connect(&connector, "test").await.unwrap();
    walsender.simple_query(&format!("ALTER_REPLICATION_SLOT {} (FAILOVER false)", database.slot)).await.unwrap();
    drop(walsender);
    let said = database.setup(options).await;
    assert!(
        said.contains("standbys can synchronize the slot") && said.contains("sync_replication_slots = on"),
        "{said}"
    );
    assert!(slot::facts(&database.client, &database.slot).await.unwrap().unwrap().failover);
    database.clean_up().await;
}

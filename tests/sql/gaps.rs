//! Tests the gaps of tables that a user has added to the publication while they had rows.

use walpost::diagnosis::Diagnosis;
use walpost::parking::gaps;

use super::database::*;
use super::outbox::*;

/// Returns an outbox with one gap for `tenant_b.outbox`, and one for `tenant_c.outbox`.
async fn with_two_gaps(name: &str) -> TestOutbox {
    let outbox = TestOutbox::of_tenants(name).await;
    for schema in ["tenant_b", "tenant_c"] {
        outbox.sql(&(tenant(schema) + &insert_into(&format!("{schema}.outbox"), "unstreamed"))).await;
    }
    let empty = tenant("tenant_d");
    outbox
        .sql(&format!("{empty} ALTER PUBLICATION walpost ADD TABLE tenant_b.outbox, tenant_c.outbox, tenant_d.outbox"))
        .await;
    outbox.run_setup().await;
    outbox
}

#[tokio::test]
async fn each_table_with_rows_gets_its_own_gap_at_the_confirmed_position() {
    let outbox = with_two_gaps("gaps_open").await;
    let stored = "SELECT concat(ordinal, ':', row -> 'gap' ->> 'table_name') FROM walpost.parked_messages ORDER BY id";
    assert_eq!(outbox.list(stored, &[]).await, "0:tenant_b.outbox 1:tenant_c.outbox");

    // An application's message has the id of a gap, and is in the queue of the first table.
    let message = "INSERT INTO walpost.parked_messages (slot_name, system_identifier, epoch, commit_lsn, ordinal, \
                   message_id, topic, key, headers, row, value_bytes, state, reason, error) \
                   SELECT slot_name, system_identifier, epoch, commit_lsn, 9, 'gap', topic, key, headers, '[]', 0, \
                   'parked', 'too_large', '' FROM walpost.parked_messages WHERE id = 1";
    outbox.sql(message).await;
    let checkpoint = outbox.record().await;
    let listed = gaps::list(&outbox.client, &outbox.slot).await.unwrap();
    let expected = [1, 2].map(|id| (id, &checkpoint.system_identifier, checkpoint.confirmed_lsn));
    assert_eq!(Vec::from_iter(listed.iter().map(|gap| (gap.id, &gap.system_identifier, gap.ends_at))), expected);
    assert!(gaps::list(&outbox.client, "another").await.unwrap().is_empty());

    let scope = outbox.client.query_one("SELECT topic, key FROM walpost.parked_messages WHERE id = 1", &[]).await;
    let (topic, key): (String, Vec<u8>) = scope.map(|row| (row.get(0), row.get(1))).unwrap();
    let queue = statement("gaps", "queue") + " ORDER BY id";
    assert_eq!(outbox.list(&queue, &[&outbox.slot, &topic, &key]).await, "1 3");
    outbox.clean_up().await;
}

#[tokio::test]
async fn an_obstacle_is_written_once_and_a_gap_is_closed_once() {
    let outbox = with_two_gaps("gaps_close").await;
    let open = async || gaps::list(&outbox.client, &outbox.slot).await.unwrap();
    let column =
        async |name: &str| outbox.one(&format!("SELECT {name}::text FROM walpost.parked_messages WHERE id = 1")).await;
    let gap = open().await.remove(0);
    let locked = Diagnosis::new("the table is locked", "end the migration");
    gap.explain(&outbox.client, locked.clone()).await.unwrap();
    let error = format!("earlier rows of tenant_b.outbox must be read from the table first: {locked}");
    assert_eq!(column("error").await, error);
    let version = column("xmin").await;
    gap.explain(&outbox.client, locked).await.unwrap();
    assert_eq!(column("xmin").await, version);

    // A request for a retry leaves the gap open.
    outbox.sql("UPDATE walpost.parked_messages SET state = 'retry' WHERE id = 2").await;
    assert!(gap.close(&outbox.client).await.unwrap());
    assert!(!gap.close(&outbox.client).await.unwrap());
    gap.explain(&outbox.client, Diagnosis::new("too late", "")).await.unwrap();
    assert_eq!(
        [column("state").await, column("message_id").await, column("error").await],
        ["discard", "closed gap", &*error]
    );
    assert_eq!(Vec::from_iter(open().await.iter().map(|gap| gap.id)), [2]);
    outbox.clean_up().await;
}

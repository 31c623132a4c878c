//! Tests `walpost.parked_messages`. It has a queue for each topic and key, which is processed in order up to the first
//! message that waits for an operator.

use bytes::Bytes;
use walpost::message::router::Header;
use walpost::parking;
use walpost::parking::messages::{ParkedAction, ParkedStore, RetryBatchResults};
use walpost::parking::queues::reference::{self, ValueReference};
use walpost::parking::queues::{OrderingScope, ParkedMessage, ParkedRow, ParkingCause};
use walpost::units::{Lsn, StreamPosition};

use super::database::*;

fn parked_message(commit_lsn: u64, ordinal: u32, key: &'static str, parked: bool) -> ParkedMessage {
    ParkedMessage {
        position: StreamPosition { commit_lsn: Lsn(commit_lsn), ordinal },
        message_id: Some(format!("{key}-{commit_lsn}-{ordinal}")),
        identity: None,
        topic: Some("orders".into()),
        key: Some(Bytes::from_static(key.as_bytes())),
        value: Some(Bytes::from_static(b"\x00\xffvalue")),
        headers: vec![Header { name: "h".into(), value: Some("\"ü\"".into()) }],
        row: None,
        state: match parked {
            true => ParkingCause::Parked { reason: "too_large".into(), error: "a\0b".into() },
            false => ParkingCause::Waiting,
        },
    }
}

fn scope(key: &'static str) -> OrderingScope {
    OrderingScope { topic: "orders".into(), key: Bytes::from_static(key.as_bytes()) }
}

async fn store(database: &TestDatabase) -> ParkedStore {
    database.set_up().await;
    let system_identifier = database.identity().await.system_identifier;
    ParkedStore { slot: database.slot.clone(), system_identifier, epoch: 7, holder: None }
}

#[tokio::test]
async fn parking_is_idempotent_and_each_queue_blocks_from_its_first_message() {
    let database = TestDatabase::new("parked").await;
    let store = store(&database).await;
    let messages =
        [parked_message(100, 1, "a", true), parked_message(100, 2, "a", false), parked_message(90, 0, "b", true)];
    let (added, flushed) = store.park(&database.client, &messages).await.unwrap();
    assert_eq!((added.messages, added.bytes), (3, 21));
    assert!(flushed > Lsn::INVALID);
    let (again, _) = store.park(&database.client, &messages).await.unwrap();
    assert_eq!(again.messages, 0);
    // A different message at the same position belongs to another WAL history, and is a separate row.
    let mut other = parked_message(100, 1, "a", true);
    other.message_id = Some("another".into());
    assert_eq!(store.park(&database.client, &[other]).await.unwrap().0.messages, 1);

    let queues = store.load(&database.client).await.unwrap().queues;
    assert_eq!((queues.messages(), queues.bytes(), queues.scopes()), (4, 28, 2));
    let (topic, key) = ("orders".into(), Bytes::from_static(b"a"));
    let at = |commit_lsn, ordinal| StreamPosition { commit_lsn: Lsn(commit_lsn), ordinal };
    assert!(queues.holds(&topic, Some(&key), at(100, 2)) && !queues.holds(&topic, Some(&key), at(100, 0)));
    // After a restore the positions of the old server mean nothing.
    let elsewhere = ParkedStore { system_identifier: "1".into(), ..store.clone() };
    assert!(elsewhere.load(&database.client).await.unwrap().queues.holds(&topic, Some(&key), at(1, 0)));
    let others = ParkedStore { slot: "other".into(), ..store };
    assert!(others.load(&database.client).await.unwrap().queues.is_empty());
    database.clean_up().await;
}

#[tokio::test]
async fn a_queue_is_processed_up_to_the_first_undecided_message() {
    let database = TestDatabase::new("parked_work").await;
    let store = store(&database).await;
    let mut keyless = parked_message(50, 0, "", true);
    keyless.key = None;
    let messages = [
        parked_message(100, 0, "a", true),
        parked_message(110, 0, "a", false),
        parked_message(120, 0, "a", true),
        parked_message(130, 0, "a", false),
        parked_message(100, 1, "b", true),
        keyless,
    ];
    store.park(&database.client, &messages).await.unwrap();
    let lsns = |work: &[parking::messages::ActionableMessage]| {
        work.iter().map(|work| work.position.commit_lsn.0).collect::<Vec<_>>()
    };
    assert_eq!(
        lsns(&parking::messages::RequestWatch::default().resolved(&database.client, &store).await.unwrap()),
        [0; 0]
    );

    let slots = [store.slot.clone()];
    let listed = parking::messages::list(&database.client, &slots, false, 100).await.unwrap();
    assert_eq!(listed.iter().map(|message| message.behind).collect::<Vec<_>>(), [2, 2, 0, 0]);
    assert_eq!(listed[0].error, "a\u{fffd}b");
    let id = |key: &str| listed.iter().find(|message| message.message_id == key).unwrap().id;
    let first = id("a-100-0");
    assert_eq!(parking::messages::wish(&database.client, &slots, "retry", &[first], false).await.unwrap(), [first]);
    assert_eq!(parking::messages::wish(&database.client, &slots, "retry", &[first], false).await.unwrap(), [0; 0]);
    let work = parking::messages::RequestWatch::default().resolved(&database.client, &store).await.unwrap();
    assert_eq!(lsns(&work), [100, 110]);
    assert_eq!((work[0].resolution, work[0].epoch, work[0].scope()), (ParkedAction::Publish, 7, Some(scope("a"))));
    assert_eq!(work[0].value.as_deref(), Some(b"\x00\xffvalue".as_slice()));
    assert_eq!(work[0].headers, messages[0].headers);

    // The first message was published and the second was rejected. The second now waits for an operator, so the queue
    // is not empty.
    let outcome = RetryBatchResults {
        waiting: Vec::new(),
        done: vec![work[0].id],
        discarded: Vec::new(),
        failed: vec![(work[1].id, "invalid_record".into(), "no".into())],
        scopes: vec![scope("a")],
    };
    let (gone, empty) = store.settle(&database.client, &outcome, None).await.unwrap();
    assert_eq!((gone.messages, gone.bytes, empty), (1, 7, vec![]));
    let shown = parking::messages::show(&database.client, &slots, work[1].id).await.unwrap().unwrap();
    assert_eq!((shown.message.state.as_str(), shown.message.attempts), ("parked", 1));
    assert!(parking::messages::show(&database.client, &slots, first).await.unwrap().is_none());

    let all = parking::messages::wish(&database.client, &slots, "discard", &[], true).await.unwrap();
    assert_eq!(all.len(), 4, "messages that are only queued need no decision");
    let work = parking::messages::RequestWatch::default().resolved(&database.client, &store).await.unwrap();
    assert_eq!(lsns(&work), [50, 100, 110, 120, 130]);
    assert_eq!(work.iter().filter(|work| work.resolution == ParkedAction::Publish).count(), 1);
    let done = work.iter().map(|work| work.id).collect();
    let outcome = RetryBatchResults { done, scopes: vec![scope("a"), scope("b")], ..RetryBatchResults::default() };
    let (gone, mut empty) = store.settle(&database.client, &outcome, None).await.unwrap();
    empty.sort_by(|one, other| one.key.cmp(&other.key));
    assert_eq!((gone.messages, empty), (5, vec![scope("a"), scope("b")]));
    assert!(store.load(&database.client).await.unwrap().queues.is_empty());
    database.clean_up().await;
}

/// If a reference points to a missing or unreadable value, the message reports the cause and other messages are still
/// processed.
#[tokio::test]
async fn a_referenced_value_is_read_from_the_outbox_or_reported_missing() {
    let database = TestDatabase::new("parked_reference").await;
    let (store, table) = (store(&database).await, "outbox_messages");
    let insert = format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload) \
         VALUES ('a', 'k', 'e', '{{\"n\": \"ü\"}}') \
         RETURNING message_id::text"
    );
    let id: String = database.client.query_one(&insert, &[]).await.unwrap().get(0);
    let reference = |table: &str, column: &str, id: &str| ValueReference {
        schema: "public".into(),
        table: table.into(),
        column: column.into(),
        type_oid: 3802,
        id_column: "message_id".into(),
        id_type_oid: 2950,
        id: id.into(),
        key: Vec::new(),
        bytes: 10,
    };
    let other = "00000000-0000-4000-8000-000000000000";
    let references = [
        reference(table, "payload", &id),
        reference(table, "payload", other),
        reference(table, "no_such", &id),
        reference("no_such_table", "payload", &id),
        ValueReference { id_type_oid: 1, ..reference(table, "payload", &id) },
    ];
    let mut found = Vec::new();
    for (number, reference) in references.into_iter().enumerate() {
        let mut by_reference = parked_message(100 + number as u64, 0, "a", true);
        by_reference.value = None;
        by_reference.row = ParkedRow::parse(reference::to_json(&reference).to_string());
        store.park(&database.client, &[by_reference]).await.unwrap();
        parking::messages::wish(&database.client, std::slice::from_ref(&database.slot), "retry", &[], true)
            .await
            .unwrap();
        let work = parking::messages::RequestWatch::default().resolved(&database.client, &store).await.unwrap();
        assert_eq!(work.len(), 1, "referenced values are read one at a time");
        let done = RetryBatchResults { done: vec![work[0].id], ..RetryBatchResults::default() };
        store.settle(&database.client, &done, None).await.unwrap();
        found.push((work[0].value.clone(), work[0].missing.clone().unwrap_or_default()));
    }
    assert_eq!(found[0], (Some("{\"n\": \"ü\"}".into()), String::new()));
    assert!(found[1..].iter().all(|(value, _)| value.is_none()));
    for (index, word) in [(1, "no longer exists"), (2, "no_such"), (3, "no_such_table"), (4, "type")] {
        assert!(found[index].1.contains(word), "{}", found[index].1);
    }
    database.clean_up().await;
}

/// The server may execute the statement of an abandoned connection late. It must not park a row that has been confirmed
/// meanwhile. A relay also must not park rows after its successor has loaded the queues.
#[tokio::test]
async fn confirmed_rows_and_rows_of_a_superseded_relay_are_not_parked() {
    let database = TestDatabase::new("parked_late").await;
    let store = store(&database).await;
    database.begin().await;
    let record = database.record().await;
    let store = ParkedStore { epoch: record.epoch, holder: Some("host 1".into()), ..store };
    assert!(database.writer(record.epoch, "host 1").sign_on(&database.client, None).await.unwrap());
    let at = |lsn: u64| [parked_message(lsn, 0, "a", true)];
    let confirmed = record.confirmed_lsn.0;
    assert_eq!(store.park(&database.client, &at(confirmed)).await.unwrap().0.messages, 1);
    assert_eq!(store.park(&database.client, &at(confirmed - 1)).await.unwrap().0.messages, 0);
    let others = ParkedStore { epoch: record.epoch + 1, ..store.clone() };
    let late = others.park(&database.client, &at(confirmed + 8)).await;
    assert!(matches!(late, Err(walpost::postgres::QueryError::Superseded(1))), "{late:?}");
    assert!(database.writer(record.epoch, "host 2").sign_on(&database.client, None).await.unwrap());
    let late = store.park(&database.client, &at(confirmed + 16)).await;
    assert!(matches!(late, Err(walpost::postgres::QueryError::Superseded(1))), "{late:?}");
    assert_eq!(store.load(&database.client).await.unwrap().queues.messages(), 1);
    database.clean_up().await;
}

#[tokio::test]
async fn a_row_that_was_parked_unmapped_moves_to_its_assigned_queue() {
    let database = TestDatabase::new("placed").await;
    let store = store(&database).await;
    let row = |commit_lsn, topic: Option<&str>, row: &str| ParkedMessage {
        topic: topic.map(Into::into),
        value: None,
        headers: Vec::new(),
        row: ParkedRow::parse(row.to_owned()),
        ..parked_message(commit_lsn, 0, "a", true)
    };
    let large = r#"[["k",25,"a"],["v",25,{"in_table":{"schema":"s","table":"t","column":"v","type_oid":25,"id_column":"i","id_type_oid":20,"id":"1","bytes":9}}]]"#;
    let messages = [row(100, None, large), row(110, Some("table 1"), "[]"), parked_message(120, 0, "a", false)];
    store.park(&database.client, &messages).await.unwrap();
    let (topic, key) = ("orders".into(), Bytes::from_static(b"a"));
    let holds = async || {
        let queues = store.load(&database.client).await.unwrap().queues;
        queues.holds(&topic, Some(&key), StreamPosition { commit_lsn: Lsn(100), ordinal: 0 })
    };
    assert!(!holds().await);
    // A relay that has lost the slot cannot change the queues.
    let lost = ParkedStore { holder: Some("another".into()), ..store.clone() };
    lost.place(&database.client, &mut 0, |_| Some(scope("a"))).await.unwrap();
    assert!(!holds().await);
    let (mut seen, mut asked) = (0, Vec::new());
    let tell = |row: &str| {
        asked.push(row.to_owned());
        Some(scope("a"))
    };
    store.place(&database.client, &mut seen, tell).await.unwrap();
    assert_eq!(asked, [r#"[["k",25,"a"],["v",25,null]]"#]);
    assert!(holds().await);
    store.place(&database.client, &mut seen, |_| unreachable!("every row has already been placed")).await.unwrap();
}

#[tokio::test]
async fn parked_messages_are_searched_only_after_a_change() {
    let database = TestDatabase::new("watch").await;
    let (store, client) = (store(&database).await, &database.client);
    let mut watch = parking::messages::RequestWatch::default();
    store.park(client, &[parked_message(100, 1, "a", true)]).await.unwrap();
    assert!(watch.resolved(client, &store).await.unwrap().is_empty());

    // A search would wait for this lock.
    let operator = connect(&database.config).await;
    operator.batch_execute("BEGIN; LOCK walpost.parked_messages").await.unwrap();
    assert!(tokio::time::timeout(WITHIN, watch.resolved(client, &store)).await.unwrap().unwrap().is_empty());
    operator.batch_execute("UPDATE walpost.parked_messages SET state = 'retry'; COMMIT").await.unwrap();
    drop(operator);
    let found = async { while watch.resolved(client, &store).await.unwrap().is_empty() {} };
    tokio::time::timeout(WITHIN, found).await.expect("the request is noticed");
}

#[tokio::test]
async fn a_message_that_joins_an_emptied_queue_is_found() {
    let database = TestDatabase::new("emptied").await;
    let (store, client) = (store(&database).await, &database.client);
    let mut watch = parking::messages::RequestWatch::default();
    assert!(watch.resolved(client, &store).await.unwrap().is_empty());
    let messages = [parked_message(100, 1, "a", false)];
    watch.on_parking(&messages);
    store.park(client, &messages).await.unwrap();
    assert_eq!(watch.resolved(client, &store).await.unwrap().len(), 1);
}

#[tokio::test]
async fn later_batches_of_a_queue_wait_behind_a_message_that_is_parked_meanwhile() {
    let database = TestDatabase::new("batches").await;
    let (store, client) = (store(&database).await, &database.client);
    let queue = |key| Vec::from_iter((1..=600).map(|ordinal| parked_message(100, ordinal, key, false)));
    for (key, left) in [("open", 100), ("rejected", 0), ("preceded", 0), ("updated", 0)] {
        let mut watch = parking::messages::RequestWatch::default();
        store.park(client, &queue(key)).await.unwrap();
        let done = Vec::from_iter(watch.resolved(client, &store).await.unwrap().iter().map(|message| message.id));
        let next = done[499] + 1;
        let mut outcome = RetryBatchResults { done, scopes: vec![scope(key)], ..RetryBatchResults::default() };
        match key {
            "rejected" => outcome.failed.push((outcome.done.pop().unwrap(), "too_large".into(), String::new())),
            "preceded" => {
                let earlier = [parked_message(100, 0, key, true)];
                watch.on_parking(&earlier);
                store.park(client, &earlier).await.unwrap();
            }
            "updated" => {
                _ = parking::messages::wish(client, std::slice::from_ref(&store.slot), "parked", &[next], false)
                    .await
                    .unwrap()
            }
            _ => {}
        }
        watch.on_settled(&outcome, &store.settle(client, &outcome, None).await.unwrap().1);
        assert_eq!(watch.resolved(client, &store).await.unwrap().len(), left, "{key}");
        client.batch_execute("TRUNCATE walpost.parked_messages").await.unwrap();
    }
    database.clean_up().await;
}

/// A search examines only the oldest 20,000 messages at first.
#[tokio::test]
async fn requests_are_found_behind_more_messages_than_one_search_examines() {
    let database = TestDatabase::new("long_search").await;
    let (store, client) = (store(&database).await, &database.client);
    let insert = format!(
        "INSERT INTO walpost.parked_messages (
             slot_name, system_identifier, epoch, commit_lsn, ordinal, message_id, topic, key, headers, value_bytes, state,
             reason, error)
         SELECT '{}', '{}', 7, '0/64', n, n, CASE WHEN n <= 20100 THEN 'first' ELSE 'last' END, n::text::bytea, '[]', 0,
                'retry', 'route', ''
         FROM generate_series(1, 20103) n",
        store.slot, store.system_identifier
    );
    client.batch_execute(&insert).await.unwrap();
    let ordinals = |batch: &[parking::messages::ActionableMessage]| {
        Vec::from_iter(batch.iter().map(|found| found.position.ordinal))
    };

    // The messages of an awaited topic do not count, and only those that are to be discarded are found.
    client.batch_execute("UPDATE walpost.parked_messages SET state = 'discard' WHERE ordinal = 20050").await.unwrap();
    let mut watch = parking::messages::RequestWatch::default();
    watch.skip(&["first".to_owned()]);
    assert_eq!(ordinals(&watch.resolved(client, &store).await.unwrap()), [20050, 20101, 20102, 20103]);

    // Undecided messages do not hide the requests behind them.
    let set_state = |state| format!("UPDATE walpost.parked_messages SET state = '{state}' WHERE topic = 'first'");
    client.batch_execute(&set_state("parked")).await.unwrap();
    let mut watch = parking::messages::RequestWatch::default();
    assert_eq!(ordinals(&watch.resolved(client, &store).await.unwrap()), [20101, 20102, 20103]);

    client.batch_execute(&set_state("retry")).await.unwrap();
    let mut watch = parking::messages::RequestWatch::default();
    let mut found = Vec::new();
    while let batch = watch.resolved(client, &store).await.unwrap()
        && !batch.is_empty()
    {
        found.extend(ordinals(&batch));
        let done = batch.iter().map(|message| message.id).collect();
        let outcome = RetryBatchResults { done, ..RetryBatchResults::default() };
        watch.on_settled(&outcome, &store.settle(client, &outcome, None).await.unwrap().1);
    }
    assert_eq!(found, Vec::from_iter(1..=20103));
    database.clean_up().await;
}

//! Tests shards on a real server. Each row passes the filter of exactly one shard, in either the old or the new shard
//! layout.

use walpost::commands::setup::SetupArgs;
use walpost::database::catalog::{self, COLUMN_LISTS, ColumnFacts, slot};
use walpost::database::rows::selection;
use walpost::database::state::shard_layout::{self, ShardRelayNextStep, ShardSlot, ShardState};
use walpost::database::state::shards::{Shard, ShardingRequestError, reopened};
use walpost::failure::FailureKind;
use walpost::names::quote_ident;
use walpost::units::Lsn;

use super::database::*;

const SHARDS: u32 = 3;

/// Key types, each with an expression that derives a key from the number `n`.
const KEYS: &[(&str, &str)] = &[
    (
        "text",
        "CASE n % 4 WHEN 0 THEN n::text WHEN 1 THEN 'schlüssel-' || n WHEN 2 THEN repeat('長', n) ELSE '鍵🔑 ' || n END",
    ),
    ("varchar(255)", "'k' || n"),
    ("char(20)", "'k' || n"),
    ("name", "('k' || n)::name"),
    ("smallint", "n - 100"),
    ("integer", "n * 10000019 - 1000000000"),
    ("bigint", "(n - 100) * 10000000000000019"),
    ("oid", "n::oid"),
    ("numeric", "n / 7.0 - 10"),
    ("uuid", "md5(n::text)::uuid"),
    ("bytea", "decode(md5(n::text), 'hex')"),
];

impl TestDatabase {
    async fn key_column(&self) -> ColumnFacts {
        self.table().await.columns.into_iter().find(|column| column.name == "Key").expect("a column of this name")
    }

    /// Returns the IDs of the rows that a publication publishes. The ID is the only column of each insert message.
    async fn passed(&self, publication: &str) -> Vec<i64> {
        let sql = "SELECT convert_from(substr(data, 14), 'UTF8')::bigint \
                   FROM pg_logical_slot_peek_binary_changes($1, NULL, NULL, 'proto_version', '1', \
                   'publication_names', $2) \
                   WHERE get_byte(data, 0) = ascii('I')";
        let rows = self.client.query(sql, &[&self.slot, &quote_ident(publication)]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }

    /// Returns the number of rows that a slot would send for a publication.
    async fn sends(&self, slot: &str, publication: &str) -> i64 {
        let sql = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes($1, NULL, NULL, 'proto_version', '1', \
                   'publication_names', $2) WHERE get_byte(data, 0) = ascii('I')";
        self.client.query_one(sql, &[&slot, &quote_ident(publication)]).await.unwrap().get(0)
    }
}

#[tokio::test]
async fn every_row_passes_exactly_one_shard_whatever_its_key() {
    let database = TestDatabase::new("shards").await;
    if database.version < COLUMN_LISTS {
        database.sql("CREATE TABLE outbox_messages (id bigint PRIMARY KEY, \"Key\" text)").await;
        let filter = Shard::new(1, 0, SHARDS).unwrap().row_filter("Key", 25, "text").unwrap();
        let sql = format!("CREATE PUBLICATION p FOR TABLE outbox_messages WHERE ({filter})");
        let error = database.client.batch_execute(&sql).await.unwrap_err();
        assert_eq!(error.code().map(|code| code.code()), Some("42601"), "PostgreSQL 14 has no row filters");
        return;
    }
    for (key_type, key) in KEYS {
        database.sql(&format!("CREATE TABLE outbox_messages (id bigint PRIMARY KEY, \"Key\" {key_type})")).await;
        let column = database.key_column().await;
        let shards = Shard::all(1, SHARDS).unwrap();
        for shard in &shards {
            let name = quote_ident(&shard.publication("walpost").unwrap());
            let filter = shard.row_filter(&column.name, column.type_oid, &column.type_name).unwrap();
            let options = "publish = 'insert', publish_via_partition_root = true";
            database
                .sql(&format!(
                    "CREATE PUBLICATION {name} FOR TABLE outbox_messages (id) WHERE ({filter}) WITH ({options})"
                ))
                .await;
        }
        slot::create(&database.client, database.version, &database.slot, WITHIN).await.unwrap();
        database.sql(&format!("INSERT INTO outbox_messages SELECT n, {key} FROM generate_series(1, 200) n")).await;
        database.sql("INSERT INTO outbox_messages VALUES (201, NULL)").await;
        let rows = if column.type_oid == 25 {
            database.sql("INSERT INTO outbox_messages VALUES (202, '')").await;
            202
        } else {
            201
        };
        let mut all = Vec::new();
        for shard in &shards {
            let passed = database.passed(&shard.publication("walpost").unwrap()).await;
            assert!(passed.len() > 20, "{key_type}: shard {} passes {} rows of {rows}", shard.index(), passed.len());
            assert_eq!(passed.contains(&201), shard.index() == 0, "{key_type}: a row without a key belongs to shard 0");
            all.extend(passed);
        }
        all.sort_unstable();
        assert_eq!(all, (1..=rows).collect::<Vec<i64>>(), "{key_type}");
        slot::drop(&database.client, &database.slot).await.unwrap();
        for shard in &shards {
            database.sql(&format!("DROP PUBLICATION {}", shard.publication("walpost").unwrap())).await;
        }
        database.sql("DROP TABLE outbox_messages").await;
    }
}

#[tokio::test]
async fn negative_hashes_belong_to_a_shard_too() {
    let database = TestDatabase::new("shards_negative").await;
    let shards = Shard::all(1, SHARDS).unwrap();
    let filters: Vec<String> = shards.iter().map(|shard| shard.row_filter("n", 23, "integer").unwrap()).collect();
    let times: Vec<String> = filters.iter().map(|filter| format!("({filter})::int")).collect();
    let sql = format!(
        "SELECT count(*) FILTER (WHERE hashint4(n) < 0)::text || ' ' || count(*) FILTER (WHERE {} <> 1)::text \
         FROM generate_series(-2000, 2000) n",
        times.join(" + ")
    );
    let counted = database.one(&sql).await;
    let (negative, wrong) = counted.split_once(' ').unwrap();
    assert!(negative.parse::<u32>().unwrap() > 1000, "{counted}");
    assert_eq!(wrong, "0");
}

#[tokio::test]
async fn a_user_defined_key_type_is_refused_by_walpost_and_by_the_server() {
    let database = TestDatabase::new("shards_type").await;
    database
        .sql("CREATE DOMAIN key_name AS text; CREATE TABLE outbox_messages (id bigint PRIMARY KEY, \"Key\" key_name)")
        .await;
    let column = database.key_column().await;
    let shard = Shard::new(1, 0, 2).unwrap();
    let refused = shard.row_filter(&column.name, column.type_oid, &column.type_name).unwrap_err();
    assert!(
        matches!(&refused, ShardingRequestError::KeyType { type_name, .. } if type_name.contains("key_name")),
        "{refused:?}"
    );
    if database.version >= COLUMN_LISTS {
        let sql = "CREATE PUBLICATION p FOR TABLE outbox_messages WHERE (hashtext(\"Key\") % 2 = 0)";
        let error = database.client.batch_execute(sql).await.unwrap_err();
        assert_eq!(error.code().map(|code| code.code()), Some("0A000"), "{error:?}");
    }
}

/// No relay runs, so the pending rows of each slot can be counted.
#[tokio::test]
async fn each_row_passes_one_shard_layout_and_the_next_layout_waits_for_the_former() {
    let database = TestDatabase::new("divide").await;
    database.setup(create_table()).await;
    let divide = |count| SetupArgs { shards: Some(count), ..SetupArgs::default() };
    if database.version < COLUMN_LISTS {
        let error = database.setup_fails(divide(2)).await;
        assert!(
            error.kind() == FailureKind::Configuration && error.to_string().contains("does not support row filters"),
            "{error:?}"
        );
        return database.clean_up().await;
    }
    let insert = "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) \
                  SELECT 'a', 'key ' || n, 'c' FROM generate_series(1, 20) n";
    database.sql(insert).await;
    let said = database.setup(divide(2)).await;
    assert!(said.contains("divided into 2 shards") && said.contains("start the relays"), "{said}");
    database.sql("CREATE TABLE other (id int)").await;
    let open = connect(&database.config).await;
    open.batch_execute("BEGIN; INSERT INTO other VALUES (1)").await.unwrap();
    database.sql(insert).await;
    open.batch_execute(&format!("{insert}; COMMIT")).await.unwrap();

    let layout = shard_layout::read(&database.client, &database.slot).await.unwrap();
    let mut shards = 0;
    for open in layout.in_state(ShardState::Open) {
        assert_eq!(layout.next_step(&open.slot), ShardRelayNextStep::Wait { former: vec![database.slot.clone()] });
        let sends = database.sends(&open.slot, &open.publication).await;
        assert!(sends > 0 && sends < 40, "{sends}");
        shards += sends;
    }
    assert_eq!((database.sends(&database.slot, "walpost").await, shards), (20, 40));
    assert_eq!(layout.next_step(&database.slot), ShardRelayNextStep::Close);
    let end = shard_layout::closes_at(&database.client, &database.slot).await.unwrap();
    assert!(
        end.is_some() && end == shard_layout::closes_at(&database.client, &database.slot).await.unwrap(),
        "the closing position must not change"
    );
    // A recovery of the closing slot must be able to reconstruct its original row filter.
    let closing =
        catalog::publication(&database.client, database.version, "walpost", Some(&database.table().await)).await;
    assert_eq!(reopened(closing.unwrap().unwrap().row_filter().unwrap()), "true");

    let error = database.setup_fails(divide(3)).await;
    assert!(error.kind() == FailureKind::Temporary && error.to_string().contains("is not finished"), "{error:?}");
    // These are the steps that a relay takes after it has sent all rows of the closing slot.
    slot::drop(&database.client, &database.slot).await.unwrap();
    walpost::database::state::checkpoint::end(&database.client, &database.slot).await.unwrap();
    assert!(shard_layout::closed(&database.client, &database.slot).await.unwrap());
    let said = database.setup(divide(2)).await;
    assert!(said.contains("publication walpost: dropped") && said.contains("already has 2 shards"), "{said}");
    for shard in layout.in_state(ShardState::Open) {
        slot::drop(&database.client, &shard.slot).await.unwrap();
    }
}

#[tokio::test]
async fn a_table_that_cannot_be_sharded_is_refused_and_unchanged() {
    let database = TestDatabase::new("undividable").await;
    if database.version < COLUMN_LISTS {
        return;
    }
    database.setup(create_table()).await;
    database.sql("CREATE PUBLICATION walpost_1_1 FOR TABLE outbox_messages").await;
    let two = || SetupArgs { shards: Some(2), ..SetupArgs::default() };
    let error = database.setup_fails(two()).await;
    assert!(error.kind() == FailureKind::Configuration && error.diagnosis.reason.contains("walpost_1_1"), "{error:?}");
    database
        .sql("DROP PUBLICATION walpost_1_1; ALTER PUBLICATION walpost SET TABLE outbox_messages WHERE (id > 7)")
        .await;
    let error = database.setup_fails(two()).await;
    assert_eq!(error.kind(), FailureKind::Configuration, "{error:?}");
    assert!(error.diagnosis.reason.contains("route.row_filter is not set"), "{error:?}");
    let slots = "SELECT count(*)::text FROM pg_replication_slots WHERE database = current_database()";
    assert_eq!(database.one(slots).await, "1");
    assert_eq!(database.one("SELECT count(*)::text FROM pg_publication").await, "1");
    database.clean_up().await;
}

/// The first shard layout has no predecessor that could publish the rows that commit while it is created.
#[tokio::test]
async fn rows_committed_during_the_first_sharding_are_in_a_shard() {
    let database = TestDatabase::new("first_division").await;
    if database.version < COLUMN_LISTS {
        return;
    }
    database.sql(include_str!("../../sql/001_outbox_table.sql")).await;
    let writer = connect(&database.config).await;
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let writing = tokio::spawn(async move {
        let insert = "INSERT INTO outbox_messages (aggregate_type, aggregate_id, event_type) \
                      VALUES ('a', gen_random_uuid()::text, 'c') RETURNING pg_current_wal_insert_lsn()::text";
        let mut begun: Vec<Lsn> = Vec::new();
        while stopped.try_recv().is_err() {
            begun.push(writer.query_one(insert, &[]).await.unwrap().get::<_, String>(0).parse().unwrap());
        }
        begun
    });
    database.setup(SetupArgs { shards: Some(2), ..SetupArgs::default() }).await;
    stop.send(()).unwrap();
    let begun = writing.await.unwrap();
    let (mut sent, mut from) = (0, Lsn::INVALID);
    let layout = shard_layout::read(&database.client, &database.slot).await.unwrap();
    for shard in &layout.places {
        sent += database.sends(&shard.slot, &shard.publication).await;
        let slot = slot::facts(&database.client, &shard.slot).await.unwrap().unwrap();
        from = from.max(slot.confirmed_flush_lsn.unwrap());
        slot::drop(&database.client, &shard.slot).await.unwrap();
    }
    let due = begun.iter().filter(|at| **at >= from).count() as i64;
    assert!(due > 0 && sent >= due, "{sent} rows are in the shards, and {due} committed after their slots were made");
}

#[tokio::test]
async fn setup_removes_an_old_shard_layout_but_not_during_resharding() {
    let database = TestDatabase::new("left_over").await;
    if database.version < COLUMN_LISTS {
        return;
    }
    database.setup(create_table()).await;
    walpost::database::state::steps::make_shards_table(&database.client).await.unwrap();
    let left = format!("{}_1_0", database.slot);
    let shard = ShardSlot {
        slot: left.clone(),
        publication: "walpost_1_0".into(),
        generation: 1,
        index: 0,
        count: 2,
        state: ShardState::Prepared,
        closes_at: None,
    };
    shard_layout::prepare(&database.client, &database.slot, &shard).await.unwrap();
    slot::create(&database.client, database.version, &left, WITHIN).await.unwrap();
    let resharding = connect(&database.config).await;
    assert_eq!(selection::lock(&resharding, &database.slot).await.unwrap(), None);
    database.setup(SetupArgs::default()).await;
    assert!(slot::facts(&database.client, &left).await.unwrap().is_some(), "setup dropped a slot during resharding");
    selection::unlock(&resharding, &database.slot).await.unwrap();
    database.setup(SetupArgs::default()).await;
    assert!(slot::facts(&database.client, &left).await.unwrap().is_none(), "the leftover slot still retains WAL");
    assert_eq!(selection::lock(&resharding, &database.slot).await.unwrap(), None, "setup has kept the lock");
    database.clean_up().await;
}

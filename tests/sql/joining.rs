//! Tests which rows a table brings when it joins the publication, and the questions to the catalog that precede that.

use serde_json::{Value, json};
use walpost::commands::setup::SetupArgs;
use walpost::database::catalog::COLUMN_LISTS;

use super::database::*;
use super::outbox::*;

/// Keeps the copies, which are deleted as soon as they are in the WAL. It also writes a row while the first is copied.
const KEEP_COPIES: &str = "
    CREATE TABLE copies (id serial, content json);
    CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO public.copies (content) VALUES (NEW.content::json);
        INSERT INTO tenant_b.outbox (event_type) SELECT 'meanwhile' WHERE (SELECT count(*) FROM public.copies) = 1;
        RETURN NULL;
    END $$;
    CREATE TRIGGER keep AFTER INSERT ON walpost.joining_rows FOR EACH ROW EXECUTE FUNCTION keep()";

/// Returns the type and the value of a column in a copy.
fn column(copy: &Value, name: &str) -> Value {
    let column = copy["columns"].as_array().unwrap().iter().find(|column| column[0] == name).unwrap();
    json!([column[1], column[2]])
}

async fn oid(database: &TestDatabase, table: &str) -> u32 {
    database.one(&format!("SELECT '{table}'::regclass::oid::text")).await.parse().unwrap()
}

#[tokio::test]
async fn a_new_table_brings_each_unmarked_row_once_and_holds_the_horizon_back() {
    let outbox = TestOutbox::of_tenants("joining_rows").await;
    outbox.sql(&(tenant("tenant_b") + "ALTER TABLE tenant_b.outbox ADD flag bool DEFAULT true;" + KEEP_COPIES)).await;
    outbox.sql(&insert_into("tenant_b.outbox", "first marked loaded")).await;
    let oldest_writer = outbox.one("SELECT xmin::text FROM tenant_b.outbox WHERE event_type = 'first'").await;
    outbox.sql("UPDATE tenant_b.outbox SET published_at = now() WHERE event_type = 'marked'").await;
    outbox.sql("UPDATE tenant_b.outbox SET created_at = now() - interval '2 days' WHERE event_type = 'loaded'").await;
    // The second copying reads the rows that are younger than an open transaction again.
    let bystander = connect(&outbox.config).await;
    bystander.batch_execute("BEGIN; SELECT pg_current_xact_id()").await.unwrap();
    outbox.sql(&insert_into("tenant_b.outbox", "recent")).await;
    outbox.confirm().await;

    // The loaded row needs a decision.
    let accept_gap = SetupArgs { accept_gap: true, yes: true, ..Default::default() };
    let (result, said) = outbox.setup_with(&outbox.settings, &accept_gap).await;
    result.unwrap();
    assert!(said.contains("tenant_b.outbox: joined the publication with 3 existing rows"), "{said}");
    let copies = outbox.one("SELECT json_agg(content ORDER BY id)::text FROM copies").await;
    let copies: Vec<Value> = serde_json::from_str(&copies).unwrap();
    let names = Vec::from_iter(copies.iter().map(|copy| column(copy, "event_type")[1].take()));
    assert_eq!(names, ["first", "recent", "meanwhile"]);
    let table = oid(&outbox, "tenant_b.outbox").await;
    assert_eq!(
        json!([copies[0]["oid"], copies[0]["schema"], copies[0]["table"]]),
        json!([table, "tenant_b", "outbox"])
    );
    assert_eq!([column(&copies[0], "flag"), column(&copies[0], "payload")], [json!([16, "t"]), json!([25, null])]);

    assert_eq!(outbox.record().await.horizon, Some(oldest_writer.parse().unwrap()));
    assert_eq!(outbox.list("SELECT unnest(undecided) FROM walpost.table_lists", &[]).await, "");
    let published = "SELECT schemaname FROM pg_publication_tables WHERE tablename <> 'updated_rows' ORDER BY 1";
    assert_eq!(outbox.list(published, &[]).await, "tenant_a tenant_b");
    assert_eq!(outbox.list("SELECT count(*) FROM walpost.joining_rows", &[]).await, "0");
    bystander.batch_execute("ROLLBACK").await.unwrap();
    outbox.clean_up().await;
}

#[tokio::test]
async fn the_writers_of_a_table_include_those_of_its_partitions_but_no_reader_or_vacuum() {
    let database = TestDatabase::new("joining_writers").await;
    database
        .sql("CREATE TABLE whole (n int) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF whole DEFAULT")
        .await;
    let (table, other) = (oid(&database, "whole").await, connect(&database.config).await);
    let pid: i32 = other.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let writers = format!("SELECT pid FROM ({}) writers", statement("joining", "writers"));
    other.batch_execute("BEGIN; SELECT FROM whole; LOCK part IN SHARE UPDATE EXCLUSIVE MODE").await.unwrap();
    assert_eq!(database.list(&writers, &[&table]).await, "");
    other.batch_execute("INSERT INTO part VALUES (1)").await.unwrap();
    assert_eq!(database.list(&writers, &[&table]).await, pid.to_string());
}

#[tokio::test]
async fn a_table_is_unclaimed_if_it_is_younger_than_the_publication_and_no_other_contains_its_family() {
    let database = TestDatabase::new("joining_claims").await;
    let schema = "CREATE TABLE older (); CREATE PUBLICATION own; CREATE SCHEMA billing; \
                  CREATE TABLE billing.whole (n int) PARTITION BY LIST (n); \
                  CREATE TABLE middle PARTITION OF billing.whole DEFAULT PARTITION BY LIST (n); \
                  CREATE TABLE leaf PARTITION OF middle DEFAULT";
    database.sql(schema).await;
    let has_schemas = database.version >= COLUMN_LISTS;
    let in_schema = if has_schemas { statement("joining", "in_schema") } else { "false".to_owned() };
    let query = statement("joining", "is_unclaimed").replace("{in_schema}", &in_schema);
    let is_unclaimed = async |table: &str| database.list(&query, &[&"own", &oid(&database, table).await]).await;
    assert_eq!([is_unclaimed("older").await, is_unclaimed("middle").await], ["false", "true"]);
    let mut cases = vec![
        ("TABLE older", "true"),
        ("TABLE leaf", "false"),
        ("TABLE billing.whole", "false"),
        ("ALL TABLES", "false"),
    ];
    cases.extend(has_schemas.then_some(("TABLES IN SCHEMA billing", "false")));
    for (contents, expected) in cases {
        database.sql(&format!("DROP PUBLICATION IF EXISTS other; CREATE PUBLICATION other FOR {contents}")).await;
        assert_eq!(is_unclaimed("middle").await, expected, "{contents}");
    }
}

#[tokio::test]
async fn an_entry_shows_the_current_name_of_its_table_and_whether_both_were_created_together() {
    let database = TestDatabase::new("joining_entries").await;
    database.sql("CREATE TABLE earlier (); CREATE TABLE outside (); CREATE PUBLICATION own").await;
    database.sql("CREATE TABLE together (); ALTER PUBLICATION own ADD TABLE earlier, together").await;
    database.sql("ALTER TABLE together RENAME TO renamed").await;
    for (table, name, was_created_with_entry) in
        [("earlier", "earlier", "false"), ("renamed", "renamed", "true"), ("outside", "", "false")]
    {
        let table = oid(&database, table).await;
        let ask = async |question| database.list(&statement("joining", question), &[&"own", &table]).await;
        assert_eq!([ask("published_name").await, ask("was_created_with_entry").await], [name, was_created_with_entry]);
    }
}

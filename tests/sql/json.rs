//! The SQL form of a JSON path reads every valid document, and fails for none.

use walpost::config::{Outbox, Settings};
use walpost::message::outbox::{Field, Mapping};
use walpost::pgoutput::{Column, Relation};

use super::database::*;

#[tokio::test]
async fn a_path_is_null_in_exactly_the_documents_that_are_not_json() {
    let database = TestDatabase::new("json").await;
    let mut config = Settings::default();
    config.main.columns.aggregate_id = vec!["payload->>'k'".to_owned()];
    let columns = [("id", 20), ("aggregate_type", 25), ("payload", 17)].map(|(name, type_oid)| Column {
        name: name.to_owned(),
        type_oid,
        key: false,
    });
    let relation = Relation { oid: 1, schema: "public".to_owned(), name: "outbox".to_owned(), columns: columns.into() };
    let key = Mapping::of_stream(&relation, &Outbox::declared(&config).reference_table())
        .unwrap()
        .sql(Field::AggregateId)
        .unwrap();

    let valid = r#"{"k": "a", "v":[-1.5e+3,{"}":[[],{ }]},true,null,"\"\\\u00e9é€😀", 0]}"#.as_bytes();
    let mut documents = Vec::new();
    for at in 0..valid.len() {
        documents.push([&valid[..at], &valid[at + 1..]].concat());
        for byte in b"\"\\,:[]{}0.- \t\0\xed\xa0" {
            documents.extend([at, at + 1].map(|rest| [&valid[..at], &[*byte], &valid[rest..]].concat()));
        }
    }
    let statement = format!("SELECT payload, {key} FROM unnest($1::bytea[]) payload");
    for row in database.client.query(&statement, &[&documents]).await.unwrap() {
        let expected = serde_json::from_slice::<serde_json::Value>(row.get(0)).unwrap_or_default();
        assert_eq!(row.get::<_, Option<&str>>(1), expected["k"].as_str(), "{}", String::from_utf8_lossy(row.get(0)));
    }
}

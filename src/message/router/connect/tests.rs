use proptest::prelude::*;

use super::*;
use crate::config::{OnNullKey, OnNullPayload, Outbox, Settings, TableSettings};
use crate::message::outbox::tests::{DEBEZIUM, relation, row};
use crate::message::router::{PublishOrSkip, Router, TableReadingCommand};

fn record(format: ConnectFormat, payload_type: u32, payload: &[u8]) -> Result<Record, String> {
    let on_null_key = OnNullKey::Allow;
    let on_null_payload = OnNullPayload::Convert;
    let mut settings = Settings::default();
    settings.main = TableSettings { connect: format, on_null_key, on_null_payload, ..settings.main };
    let mut relation = relation(&DEBEZIUM);
    relation.columns[4].type_oid = payload_type;
    let mapping = Mapping::resolve(&relation, &settings.main.columns, None).unwrap();
    let mut router = Router::new(&Outbox::declared(&settings)).unwrap();
    router.bind(&relation, &mapping).map_err(|error| error.to_string())?;
    let row =
        row(&relation, &[("id", b"m\"1"), ("aggregatetype", b"order"), ("aggregateid", b"7"), ("payload", payload)]);
    let message = mapping.message(&row).map_err(|poison| poison.sentence)?;
    match router.route_from_table(&message, &row, TableReadingCommand::Replay).map_err(|poison| poison.sentence)? {
        PublishOrSkip::Publish(record) => {
            assert_eq!(router.message_id(&record).as_deref(), Some(&b"m\"1"[..]));
            assert_eq!(router.key(&message, &row), record.key);
            Ok(record)
        }
        PublishOrSkip::Skip(_) => unreachable!(),
    }
}

fn expanded(converter: Converter, payload: &str) -> Result<String, String> {
    let format = ConnectFormat { value: Some(converter), expand_json: true, ..ConnectFormat::default() };
    Ok(String::from_utf8(record(format, oid::TEXT, payload.as_bytes())?.value.unwrap().into()).unwrap())
}

#[test]
fn a_payload_that_fails_debeziums_task_is_passed_on_unless_it_needs_a_schema() {
    let deep = format!("{{\"a\":{}1{}}}", "[".repeat(100_000), "]".repeat(100_000));
    let sparse = format!("{{\"a\":[{}]}}", Vec::from_iter((0..2_000).map(|n| format!("{{\"m{n}\":1}}"))).join(","));
    for payload in
        [r#"[{"a": 1}]"#, r#"{"a": [{"p": 10}, {"p": 10.5}]}"#, r#"{"a": 123456789012345678901}"#, &deep, &sparse]
    {
        assert_eq!(expanded(Converter::Json, payload).unwrap(), payload);
        assert!(
            expanded(Converter::JsonWithSchema, payload)
                .unwrap_err()
                .contains("no schema describes column \"payload\"")
        );
    }
}

#[test]
fn no_field_of_a_nested_object_in_an_array_is_dropped() {
    let value = expanded(Converter::Json, r#"{"l": [{"o": {"a": 1}}, {"o": {"b": 2}}]}"#).unwrap();
    assert_eq!(value, r#"{"l":[{"o":{"b":null,"a":1}},{"o":{"b":2,"a":null}}]}"#);
}

#[test]
fn a_column_that_a_converter_cannot_write_is_refused_before_any_row() {
    let refusal = |value, keep_bytea, payload_type| {
        record(ConnectFormat { value: Some(value), keep_bytea, ..ConnectFormat::default() }, payload_type, b"\\x00ff")
    };
    let bytea = 17;
    let interval = 1186;
    assert!(
        refusal(Converter::Bytes, false, oid::TEXT)
            .unwrap_err()
            .contains("cannot be written by the converter \"bytes\"")
    );
    assert!(
        refusal(Converter::String, false, bytea).unwrap_err().contains("cannot be written by the converter \"string\"")
    );
    assert!(refusal(Converter::Json, false, interval).unwrap_err().contains("has no conversion"));
    assert_eq!(refusal(Converter::Json, false, bytea).unwrap().value.unwrap(), "\"AP8=\"");
    assert_eq!(refusal(Converter::Json, true, bytea).unwrap().value.unwrap(), &b"\x00\xff"[..]);
}

#[test]
fn the_message_id_is_recovered_from_each_form_of_its_header() {
    for headers in [Converter::Simple, Converter::String, Converter::Json, Converter::JsonWithSchema] {
        let record =
            record(ConnectFormat { headers: Some(headers), ..ConnectFormat::default() }, oid::TEXT, b"").unwrap();
        assert_eq!(record.header("id").unwrap() == "m\"1", matches!(headers, Converter::Simple | Converter::String));
    }
}

fn any_json() -> impl Strategy<Value = serde_json::Value> {
    let scalar =
        prop_oneof![Just(serde_json::Value::Null), any::<i64>().prop_map(Into::into), "\\PC{0,3}".prop_map(Into::into)];
    scalar.prop_recursive(4, 24, 3, |inner| {
        let members = proptest::collection::btree_map("[ab]", inner.clone(), 0..3);
        prop_oneof![
            proptest::collection::vec(inner, 0..3).prop_map(Into::into),
            members.prop_map(serde_json::Value::from_iter)
        ]
    })
}

/// Returns the path and the value of every number and string.
fn scalars(json: &serde_json::Value, path: &str) -> Vec<String> {
    let mut found: Vec<String> = match json {
        serde_json::Value::Null => Vec::new(),
        serde_json::Value::Array(all) => {
            all.iter().enumerate().flat_map(|(at, it)| scalars(it, &format!("{path}/{at}"))).collect()
        }
        serde_json::Value::Object(all) => {
            all.iter().flat_map(|(name, it)| scalars(it, &format!("{path}/{name}"))).collect()
        }
        scalar => vec![format!("{path}={scalar}")],
    };
    found.sort();
    found
}

proptest! {
    #[test]
    fn any_expansion_keeps_every_number_and_string(json in any_json()) {
        let payload = serde_json::json!({ "root": json });
        let text = expanded(Converter::Json, &payload.to_string()).unwrap();
        let mut value: serde_json::Value = serde_json::from_str(&text).unwrap();
        if let Some(unexpanded) = value.as_str() {
            value = serde_json::from_str(unexpanded).unwrap();
        }
        prop_assert_eq!(scalars(&value, ""), scalars(&payload, ""));
    }

    #[test]
    fn no_text_of_any_type_makes_a_converter_panic(
        text in "[-0-9.:eE+ {}\\[\\]\",a\\\\xé]{0,24}",
        payload_type in proptest::sample::select(vec![16, 17, 20, 25, 700, 701, 1082, 1114, 1184, 1700, 3802]),
        value in proptest::sample::select(vec![Converter::String, Converter::Json, Converter::JsonWithSchema]),
    ) {
        let format = ConnectFormat { value: Some(value), expand_json: true, ..ConnectFormat::default() };
        let _ = record(format, payload_type, text.as_bytes());
    }
}

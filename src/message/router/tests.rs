use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::config::{Headers, Outbox, Preset};
use crate::message::outbox::tests::{DEBEZIUM, LARAVEL_TOPIC, WALPOST, any_relation, any_row, relation, row};
use crate::units::Lsn;

pub(crate) const TOKEN: PositionToken =
    PositionToken { epoch: 1_750_000_000, commit_lsn: Lsn(0x16_B374_D848), ordinal: 2 };
const TOKEN_TEXT: &str = "1750000000-00000016B374D848-00000002";

pub(crate) fn test_settings() -> Settings {
    Settings::default()
}

/// Returns the typical values of a row in walpost's own table, with `others` replacing or adding to them.
fn usual<'a>(others: &[(&'a str, &'a [u8])]) -> Vec<(&'a str, &'a [u8])> {
    let usual: [(&str, &[u8]); 6] = [
        ("id", b"7"),
        ("message_id", b"u-1"),
        ("aggregate_type", b"order"),
        ("aggregate_id", b"key"),
        ("event_type", b"Placed"),
        ("payload", b"{}"),
    ];
    let kept = usual.into_iter().filter(|(name, _)| others.iter().all(|(other, _)| other != name));
    kept.chain(others.iter().copied()).collect()
}

fn without<'a>(name: &str) -> Vec<(&'a str, &'a [u8])> {
    usual(&[]).into_iter().filter(|(other, _)| *other != name).collect()
}

fn route_in(settings: &Settings, names: &[&str], values: &[(&str, &[u8])]) -> Result<PublishOrSkip, PoisonError> {
    let relation = relation(names);
    let mapping = Mapping::resolve(&relation, &settings.main.columns, settings.main.preset).unwrap();
    let mut router = Router::new(&Outbox::declared(settings)).unwrap();
    router.bind(&relation, &mapping).unwrap();
    let row = row(&relation, values);
    router.route(&mapping.message(&row)?, &row, TOKEN)
}

fn record_in(settings: &Settings, names: &[&str], values: &[(&str, &[u8])]) -> Record {
    match route_in(settings, names, values) {
        Ok(PublishOrSkip::Publish(record)) => record,
        other => panic!("expected a record: {other:?}"),
    }
}

fn record(values: &[(&str, &[u8])]) -> Record {
    record_in(&test_settings(), &WALPOST, values)
}

fn poison(values: &[(&str, &[u8])]) -> PoisonError {
    route_in(&test_settings(), &WALPOST, values).unwrap_err()
}

fn headers(record: &Record) -> Vec<(String, Option<String>)> {
    let text = |value: &Bytes| String::from_utf8(value.to_vec()).unwrap();
    record.headers.iter().map(|header| (header.name.to_string(), header.value.as_ref().map(text))).collect()
}

/// Returns only the headers that come from a row's `headers` column.
fn row_headers(json: &str) -> Vec<(String, Option<String>)> {
    headers(&record(&usual(&[("headers", json.as_bytes())]))).split_off(3)
}

fn some(name: &str, value: &str) -> (String, Option<String>) {
    (name.to_owned(), Some(value.to_owned()))
}

#[test]
fn a_row_becomes_a_record() {
    let record = record(&usual(&[("headers", br#"{"traceparent": "00-ab"}"#)]));
    assert_eq!(&*record.topic, "outbox.event.order");
    assert_eq!(record.key.as_deref(), Some(b"key".as_slice()));
    assert_eq!(record.value.as_deref(), Some(b"{}".as_slice()));
    assert_eq!(
        headers(&record),
        [some("id", "u-1"), some("eventType", "Placed"), some("token", TOKEN_TEXT), some("traceparent", "00-ab")]
    );
    assert_eq!(record.partition_hash, partition::murmur2(b"key"));
}

#[test]
fn the_configured_partitioner_is_used() {
    for partitioner in [Partitioner::Murmur2, Partitioner::Crc32, Partitioner::Fnv1a] {
        let mut settings = test_settings();
        settings.route.partitioner = partitioner;
        let record = record_in(&settings, &WALPOST, &usual(&[]));
        assert_eq!(record.partition_hash, partition::hash(partitioner, b"key"));
    }
}

#[test]
fn header_names_are_configurable_and_an_empty_name_disables_a_header() {
    let mut settings = test_settings();
    settings.headers.id = "message_id".to_owned();
    settings.headers.event_type = String::new();
    settings.headers.token = String::new();
    settings.headers.created_at = "at".to_owned();
    settings.main.header_columns =
        BTreeMap::from([("z".into(), "topic".into()), ("a".into(), "aggregate_type".into())]);
    let record = record_in(&settings, &WALPOST, &usual(&[("created_at", b"2026"), ("headers", br#"{"id": "free"}"#)]));
    assert_eq!(
        headers(&record),
        [some("message_id", "u-1"), some("at", "2026"), some("a", "order"), ("z".to_owned(), None), some("id", "free")]
    );
}

#[test]
fn a_table_row_gives_the_streamed_record_with_an_origin_instead_of_a_token() {
    let settings = test_settings();
    let values = usual(&[("headers", br#"{"traceparent": "00-ab"}"#)]);
    let streamed = record_in(&settings, &WALPOST, &values);
    let relation = relation(&WALPOST);
    let mapping = Mapping::resolve(&relation, &settings.main.columns, None).unwrap();
    let mut router = Router::new(&Outbox::declared(&settings)).unwrap();
    router.bind(&relation, &mapping).unwrap();
    let row = row(&relation, &values);
    let routed = router.route_from_table(&mapping.message(&row).unwrap(), &row, TableReadingCommand::Recover).unwrap();
    let PublishOrSkip::Publish(mut read) = routed else { panic!("expected a record: {routed:?}") };
    assert_eq!(headers(&read)[2], some("origin", "recover"));
    read.headers[2] = streamed.headers[2].clone();
    assert_eq!(read, streamed);
}

#[test]
fn a_row_cannot_set_the_origin_header() {
    assert_eq!(poison(&usual(&[("headers", br#"{"origin": "here"}"#)])).reason, PoisonReason::ReservedHeader);
    let mut settings = test_settings();
    settings.headers.origin = "walpost-origin".to_owned();
    let record = record_in(&settings, &WALPOST, &usual(&[("headers", br#"{"origin": "here"}"#)]));
    assert_eq!(headers(&record)[3], some("origin", "here"));
}

#[test]
fn a_header_without_a_value_is_omitted() {
    let mut settings = test_settings();
    settings.headers.created_at = "at".to_owned();
    let record = record_in(&settings, &WALPOST, &without("event_type"));
    assert_eq!(headers(&record), [some("id", "u-1"), some("token", TOKEN_TEXT)]);
}

#[test]
fn a_topic_column_wins_unless_it_is_null_or_empty() {
    assert_eq!(&*record(&usual(&[("topic", b"payments")])).topic, "payments");
    assert_eq!(&*record(&usual(&[("topic", b"")])).topic, "outbox.event.order");
    let mut values = without("aggregate_type");
    values.push(("topic", b"payments"));
    assert_eq!(&*record(&values).topic, "payments");
}

#[test]
fn envelope_fields_override_neither_columns_nor_the_template() {
    let mut settings = test_settings();
    settings.main.columns.payload = vec!["payload->'data'".into()];
    let values = usual(&[("topic", b"trips"), ("payload", br#"{"destination": "Berlin", "uuid": "x", "data": 1}"#)]);
    let record = record_in(&settings, &WALPOST, &values);
    assert_eq!((&*record.topic, headers(&record).remove(0)), ("trips", some("id", "u-1")));
    let bare = ["id", "aggregate_id", "payload"];
    assert_eq!(&*record_in(&settings, &bare, &values).topic, "Berlin");
    settings.main.topic = "orders".to_owned();
    assert_eq!(&*record_in(&settings, &bare, &values).topic, "orders");
}

#[test]
fn a_template_names_fields_and_columns() {
    let mut settings = test_settings();
    settings.main.topic = "{region}.{aggregate_type}-{type}".to_owned();
    let names = [DEBEZIUM.as_slice(), &["region"]].concat();
    let values: [(&str, &[u8]); 6] = [
        ("id", b"u"),
        ("aggregatetype", b"cart"),
        ("aggregateid", b"3"),
        ("type", b"Added"),
        ("payload", b"{}"),
        ("region", b"eu"),
    ];
    assert_eq!(&*record_in(&settings, &names, &values).topic, "eu.cart-Added");
}

#[test]
fn an_invalid_template_is_reported_with_the_position() {
    for (template, position, problem) in [
        ("", 1, "it is empty"),
        ("a.{b", 3, "this brace is never closed"),
        ("a.b}", 4, "this closing brace has no opening brace"),
        ("a.{}", 3, "no column is named between the braces"),
        ("a.{b{c}}", 5, "a column name cannot contain a brace"),
        ("a{{b}}", 2, "'{' is not allowed in a topic name"),
        ("a}}", 2, "'}' is not allowed in a topic name"),
        ("a b.{c}", 2, "' ' is not allowed in a topic name"),
        ("\u{e9}{c}", 1, "'é' is not allowed in a topic name"),
        ("..", 1, "the names . and .. are not allowed"),
        ("__x", 1, "names that begin with __ are reserved for Kafka"),
        ("__{x}", 1, "names that begin with __ are reserved for Kafka"),
    ] {
        let mut settings = test_settings();
        settings.main.topic = template.to_owned();
        let error = Router::new(&Outbox::declared(&settings)).unwrap_err();
        assert_eq!((error.position, error.problem.to_string().as_str()), (position, problem), "{template:?}");
        assert!(error.to_string().contains("WALPOST_TOPIC"), "{error}");
    }
    let mut settings = test_settings();
    settings.main.topic = "x".repeat(250);
    assert!(Router::new(&Outbox::declared(&settings)).is_err());
}

fn bind_error(settings: &Settings, names: &[&str]) -> MappingError {
    let relation = relation(names);
    let mapping = Mapping::resolve(&relation, &settings.main.columns, settings.main.preset).unwrap();
    Router::new(&Outbox::declared(settings)).unwrap().bind(&relation, &mapping).unwrap_err()
}

#[test]
fn a_template_over_a_column_that_does_not_exist_is_refused_when_it_is_bound() {
    let mut settings = test_settings();
    settings.main.topic = "x.{agregate_type}".to_owned();
    assert_eq!(
        bind_error(&settings, &["id", "aggregate_type", "aggregate_id", "payload", "topic"]).to_string(),
        "the topic template x.{agregate_type} names \"agregate_type\", but table public.outbox_messages has no such \
         column (did you mean \"aggregate_type\"?). The columns that its publication sends are id, aggregate_type, \
         aggregate_id, payload, topic. Set route.topic (--topic, WALPOST_TOPIC) to a topic name, or to a column in \
         braces"
    );
}

#[test]
fn the_aggregate_type_may_be_absent_only_if_it_is_unused() {
    assert!(matches!(bind_error(&test_settings(), &["id", "aggregate_id", "payload"]), MappingError::Template { .. }));
    let mut fixed = test_settings();
    fixed.main.topic = "events".to_owned();
    let values: [(&str, &[u8]); 3] = [("id", b"1"), ("aggregate_id", b"a"), ("payload", b"{}")];
    assert_eq!(&*record_in(&fixed, &["id", "aggregate_id", "payload"], &values).topic, "events");

    let names = ["id", "aggregate_id", "payload", "topic"];
    let routed = [values.as_slice(), &[("topic", b"t".as_slice())]].concat();
    assert_eq!(&*record_in(&test_settings(), &names, &routed).topic, "t");
    let poison = route_in(&test_settings(), &names, &values).unwrap_err();
    assert_eq!(poison.reason, PoisonReason::BadTopic);
    assert!(poison.sentence.contains("needs aggregate_type, for which it has no column"), "{poison}");
}

#[test]
fn a_header_of_a_column_that_does_not_exist_is_refused_when_it_is_bound() {
    let mut settings = test_settings();
    settings.main.header_columns = BTreeMap::from([("tenant".to_owned(), "tennant_id".to_owned())]);
    let error = bind_error(&settings, &[WALPOST.as_slice(), &["tenant_id"]].concat()).to_string();
    assert!(error.starts_with("header \"tenant\" uses column \"tennant_id\""), "{error}");
    assert!(error.contains("(did you mean \"tenant_id\"?)") && error.contains("headers.columns"), "{error}");
}

#[test]
fn null_in_a_column_of_the_template_is_poison() {
    let null = poison(&without("aggregate_type"));
    assert_eq!(null.reason, PoisonReason::BadTopic);
    assert_eq!(
        null.to_string(),
        "column \"aggregate_type\" is NULL, but the topic template outbox.event.{aggregate_type} needs it; insert a \
         corrected row (if it is parked, follow walpost parked list instead), or change route.topic"
    );
    assert!(poison(&usual(&[("aggregate_type", b"")])).sentence.contains("is empty"));
}

#[test]
fn a_name_that_kafka_does_not_allow_is_poison_and_quoted() {
    for topic in ["a b", "__consumer_offsets", ".", "..", "ä", "a/b", "a\0", "a\n"] {
        let poison = poison(&usual(&[("topic", topic.as_bytes())]));
        assert_eq!(poison.reason, PoisonReason::BadTopic, "{topic:?}");
        assert!(!poison.sentence.chars().any(char::is_control), "{poison}");
    }
    assert_eq!(
        poison(&usual(&[("aggregate_type", b"my order")])).to_string(),
        "\"outbox.event.my order\" is not a valid topic name: only letters, digits, '.', '_' and '-' are allowed, not \
         ' ' (byte 16); insert a corrected row (if it is parked, follow walpost parked list instead), or change route.topic"
    );
    let long = poison(&usual(&[("topic", &[b'x'; 300])])).to_string();
    assert!(long.len() < 300 && long.contains("…\" (300 bytes)"), "{long}");
    assert_eq!(poison(&usual(&[("topic", &[0xff])])).reason, PoisonReason::BadTopic);
}

#[test]
fn null_and_empty_keys_are_poison_unless_they_are_allowed() {
    for (values, what) in [(without("aggregate_id"), "NULL"), (usual(&[("aggregate_id", b"")]), "empty")] {
        let poison = poison(&values);
        assert_eq!(poison.reason, PoisonReason::NullKey);
        assert!(poison.sentence.starts_with(&format!("column \"aggregate_id\" is {what},")), "{poison}");

        let mut settings = test_settings();
        settings.main.on_null_key = OnNullKey::Allow;
        settings.route.partitioner = Partitioner::Crc32;
        let record = record_in(&settings, &WALPOST, &values);
        assert_eq!(record.key.as_deref(), (what == "empty").then_some(b"".as_slice()));
        assert_eq!(record.partition_hash, partition::murmur2(b"u-1"));
    }
}

#[test]
fn a_null_payload_follows_the_configured_policy() {
    let poison = poison(&without("payload"));
    assert_eq!(poison.reason, PoisonReason::NullPayload);
    assert!(poison.sentence.starts_with("column \"payload\" is NULL"), "{poison}");
    let mut settings = test_settings();
    settings.main.on_null_payload = OnNullPayload::Tombstone;
    assert_eq!(record_in(&settings, &WALPOST, &without("payload")).value, None);
    settings.main.on_null_payload = OnNullPayload::Skip;
    let routed = route_in(&settings, &WALPOST, &without("payload"));
    assert_eq!(routed, Ok(PublishOrSkip::Skip(SkipReason::NullPayload)));
    // An empty value is a value.
    assert_eq!(record(&usual(&[("payload", b"")])).value.unwrap(), "");
}

#[test]
fn each_json_field_becomes_a_header_in_order_without_reformatting() {
    assert_eq!(
        row_headers(
            r#" {"b": "plain", "a":"q\"\u20ac\n\ud83d\ude00", "n": 1234567890123456789012, "f":1.10,"e" : 1E400,
                "deep": {"x": [1,  2]}, "list":[ ], "yes":true, "": "", "b":"again", "a\u0062c":-0} "#
        ),
        [
            some("b", "plain"),
            some("a", "q\"€\n😀"),
            some("n", "1234567890123456789012"),
            some("f", "1.10"),
            some("e", "1E400"),
            some("deep", r#"{"x": [1,  2]}"#),
            some("list", "[ ]"),
            some("yes", "true"),
            some("", ""),
            some("b", "again"),
            some("abc", "-0"),
        ]
    );
    assert_eq!(row_headers(r#"{"none": null}"#), [("none".to_owned(), None)]);
    assert_eq!(row_headers(r#"{"zero":"\u0000"}"#), [some("zero", "\0")]);
    for none in ["{}", " { } ", "{\n}"] {
        assert_eq!(row_headers(none), []);
    }
}

#[test]
fn null_headers_are_no_headers() {
    assert_eq!(record(&usual(&[])).headers.len(), 3);
}

#[test]
fn headers_may_be_an_array_of_names_and_values() {
    for json in [
        r#"[{"key": "a", "value": "1"}, {"key": "b", "value": null}]"#,
        r#"[{"Name": "a", "Value": 1}, {"value": null, "name": "b"}]"#,
        r#"[["a", "1"], ["b", null]]"#,
        r#"[{"a": "1"}, {"b": null}]"#,
        r#"[{"a": 1, "b": null}]"#,
    ] {
        assert_eq!(row_headers(json), [some("a", "1"), ("b".to_owned(), None)], "{json}");
    }
    assert_eq!(row_headers("[]"), []);
}

#[test]
fn headers_may_be_in_base64() {
    let mut settings = test_settings();
    settings.main.columns.headers = vec!["headers|base64".to_owned()];
    let record = record_in(&settings, &WALPOST, &usual(&[("headers", br#"{"a": "//4="}"#)]));
    assert_eq!(record.header("a").unwrap(), &[0xff, 0xfe][..]);
    let refused = route_in(&settings, &WALPOST, &usual(&[("headers", br#"{"a": "{}"}"#)])).unwrap_err();
    assert!(refused.sentence.contains("is not base64"), "{refused}");
}

#[test]
fn headers_that_are_not_an_object_are_poison() {
    for (json, said) in [
        ("[1]", "an element is not a name with a value"),
        ("\"x\"", "a string"),
        ("1", "a number"),
        ("-1", "a number"),
        ("true", "a boolean"),
        ("", "empty"),
        ("  ", "empty"),
        ("#", "not JSON"),
    ] {
        let poison = poison(&usual(&[("headers", json.as_bytes())]));
        assert_eq!(poison.reason, PoisonReason::BadHeaders, "{json:?}");
        assert!(poison.sentence.contains("column \"headers\"") && poison.sentence.contains(said), "{poison}");
    }
    for json in [r#"{"a":1"#, r#"{"a":1} x"#, r#"{"a"}"#, "{a:1}", r#"{"a":01}"#, r#"{"id":1"#, "{\"a\":\"\n\"}"] {
        let poison = poison(&usual(&[("headers", json.as_bytes())]));
        assert_eq!(poison.reason, PoisonReason::BadHeaders, "{json:?}");
    }
    assert_eq!(poison(&usual(&[("headers", b"{\"a\":\"\xff\"}")])).reason, PoisonReason::BadHeaders);
    assert_eq!(poison(&usual(&[("headers", b"{\"\xff\":1}")])).reason, PoisonReason::BadHeaders);
}

#[test]
fn a_lone_surrogate_is_poison_in_a_string_but_passes_in_nested_json() {
    for json in [r#"{"a":"\ud800"}"#, r#"{"a":"\udc00x"}"#, r#"{"\ud800":1}"#, r#"{"a":"\ud800\u0041"}"#] {
        let poison = poison(&usual(&[("headers", json.as_bytes())]));
        assert_eq!(poison.reason, PoisonReason::BadHeaders, "{json}");
    }
    assert_eq!(row_headers(r#"{"a":{"b":"\ud800"}}"#), [some("a", r#"{"b":"\ud800"}"#)]);
}

#[test]
fn a_name_with_a_zero_character_is_poison() {
    assert_eq!(poison(&usual(&[("headers", br#"{"a\u0000":1}"#)])).reason, PoisonReason::BadHeaders);
}

#[test]
fn names_of_walposts_own_headers_are_reserved() {
    for json in [r#"{"id":1}"#, r#"{"eventType":"x"}"#, r#"{"a":1,"token":null}"#, r#"{"\u0069d":1}"#] {
        let poison = poison(&usual(&[("headers", json.as_bytes())]));
        assert_eq!(poison.reason, PoisonReason::ReservedHeader, "{json}");
    }
    // The name is reserved even if the row has no event type, so that its meaning is the same in every row.
    let mut values = without("event_type");
    values.push(("headers", br#"{"eventType":"x"}"#));
    assert_eq!(poison(&values).reason, PoisonReason::ReservedHeader);
    assert_eq!(row_headers(r#"{"ID":1,"created_at":2}"#).len(), 2);
    let mut settings = test_settings();
    settings.headers.created_at = "created_at".to_owned();
    settings.main.header_columns = BTreeMap::from([("tenant".to_owned(), "topic".to_owned())]);
    for json in [r#"{"created_at":2}"#, r#"{"tenant":2}"#] {
        let poison = route_in(&settings, &WALPOST, &usual(&[("headers", json.as_bytes())])).unwrap_err();
        assert_eq!(poison.reason, PoisonReason::ReservedHeader, "{json}");
    }
}

#[test]
fn deeply_nested_json_is_passed_on() {
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    assert_eq!(row_headers(&format!("{{\"a\":{deep}}}")), [some("a", &deep)]);
}

#[test]
fn rows_of_several_relations_are_each_routed_by_their_own_columns() {
    let settings = test_settings();
    let mut router = Router::new(&Outbox::declared(&settings)).unwrap();
    let one = relation(&["id", "aggregate_type", "aggregate_id", "payload"]);
    let mut other = relation(&["payload", "aggregate_id", "aggregate_type", "id"]);
    other.oid += 1;
    for _ in 0..2 {
        for relation in [&one, &other] {
            let mapping = Mapping::resolve(relation, &settings.main.columns, None).unwrap();
            router.bind(relation, &mapping).unwrap();
        }
    }
    for relation in [&one, &other, &one] {
        let row = row(relation, &without("event_type"));
        let mapping = Mapping::resolve(relation, &settings.main.columns, None).unwrap();
        let message = mapping.message(&row).unwrap();
        assert_eq!(&*router.topic(&message, &row).unwrap(), "outbox.event.order");
        let Ok(PublishOrSkip::Publish(record)) = router.route(&message, &row, TOKEN) else { panic!() };
        assert_eq!((&*record.topic, record.key.as_deref()), ("outbox.event.order", Some(b"key".as_slice())));
    }
}

#[test]
fn topics_and_header_names_are_shared_between_records() {
    let settings = test_settings();
    let relation = relation(&WALPOST);
    let mapping = Mapping::resolve(&relation, &settings.main.columns, None).unwrap();
    let mut router = Router::new(&Outbox::declared(&settings)).unwrap();
    router.bind(&relation, &mapping).unwrap();
    let mut record = || {
        let row = row(&relation, &usual(&[("headers", br#"{"traceparent": "x"}"#)]));
        match router.route(&mapping.message(&row).unwrap(), &row, TOKEN) {
            Ok(PublishOrSkip::Publish(record)) => record,
            other => panic!("{other:?}"),
        }
    };
    let one = record();
    let other = record();
    assert!(Arc::ptr_eq(&one.topic, &other.topic));
    assert!(one.headers.iter().zip(&other.headers).all(|(one, other)| Arc::ptr_eq(&one.name, &other.name)));
}

proptest! {
    #[test]
    fn any_row_of_any_table_is_routed_or_refused(
        row in any_relation().prop_flat_map(any_row),
        template in prop::sample::select(vec!["outbox.event.{aggregate_type}", "t", "{body}.{payload}"]),
        allow: bool,
    ) {
        let mut settings = test_settings();
        settings.main.topic = template.to_owned();
        if allow {
            settings.main.on_null_key = OnNullKey::Allow;
            settings.main.on_null_payload = OnNullPayload::Tombstone;
        }
        let mut router = Router::new(&Outbox::declared(&settings)).unwrap();
        for preset in [None, Some(Preset::Walpost), Some(Preset::Debezium)] {
            let Ok(mapping) = Mapping::resolve(&row.relation, &settings.main.columns, preset) else { continue };
            if router.bind(&row.relation, &mapping).is_err() {
                continue;
            }
            let Ok(message) = mapping.message(&row) else { continue };
            match router.route(&message, &row, TOKEN) {
                Ok(PublishOrSkip::Publish(record)) => {
                    prop_assert!(topic::check(record.topic.as_bytes()).is_ok());
                    prop_assert!(allow || record.key.is_some_and(|key| !key.is_empty()));
                }
                Ok(PublishOrSkip::Skip(_)) => prop_assert!(false, "nothing was to be skipped"),
                Err(poison) => prop_assert!(!poison.sentence.is_empty()),
            }
        }
    }

    #[test]
    fn any_headers_are_read_or_refused(json in vec(any::<u8>(), 0..60)) {
        let _ = route_in(&test_settings(), &WALPOST, &usual(&[("headers", &json)]));
        let object = [b"{\"a\":".as_slice(), &json, b"}"].concat();
        let _ = route_in(&test_settings(), &WALPOST, &usual(&[("headers", &object)]));
    }

    #[test]
    fn every_json_string_becomes_a_header_with_its_decoded_value(
        members in vec(("[^\\x00]{0,8}", prop::option::of(any::<String>())), 0..6),
    ) {
        let own = ["id", "eventType", "token"];
        let members: Vec<_> = members.into_iter().filter(|(name, _)| !own.contains(&name.as_str())).collect();
        let json: Vec<String> = members
            .iter()
            .map(|(name, value)| format!("{}:{}", serde_json::json!(name), serde_json::json!(value)))
            .collect();
        prop_assert_eq!(row_headers(&format!("{{{}}}", json.join(","))), members);
    }

    #[test]
    fn any_template_is_parsed_or_refused(template in "[a{}._ é]{0,12}") {
        let mut settings = test_settings();
        settings.main.topic = template;
        let _ = Router::new(&Outbox::declared(&settings));
    }
}

#[test]
fn a_laravel_row_with_a_topic_needs_no_aggregate_type() {
    let values: [(&str, &[u8]); 4] = [("id", b"1"), ("topic", b"mails"), ("aggregate_id", b"a"), ("payload", b"{}")];
    assert_eq!(&*record_in(&test_settings(), &LARAVEL_TOPIC, &values).topic, "mails");
}

#[test]
fn cloudevents_have_the_attributes_that_binary_mode_requires() {
    let mut settings = test_settings();
    settings.headers = Headers {
        id: "ce_id".to_owned(),
        event_type: "ce_type".to_owned(),
        token: "ce_token".to_owned(),
        created_at: "ce_time".to_owned(),
        cloudevents: true,
        ..Headers::default()
    };
    let headers = |settings: &Settings, values: &[(&str, &[u8])]| {
        let record = record_in(settings, &WALPOST, &usual(values));
        headers(&record).into_iter().map(|(name, value)| format!("{name}={}", value.unwrap())).collect::<Vec<_>>()
    };
    let time: (&str, &[u8]) = ("created_at", b"2026-12-17 13:18:20.5+00");
    assert_eq!(
        headers(&settings, &[time]),
        [
            "ce_id=u-1",
            "ce_type=Placed",
            &format!("ce_token={TOKEN_TEXT}"),
            "ce_time=2026-12-17T13:18:20.5Z",
            "ce_specversion=1.0",
            "ce_source=/walpost",
        ]
    );
    settings.main.fixed_headers =
        [("ce_source", "/shop"), ("region", "eu")].map(|(a, b)| (a.to_owned(), b.to_owned())).into();
    let own = headers(&settings, &[time]);
    assert!(own.contains(&"ce_source=/shop".to_owned()) && own.contains(&"region=eu".to_owned()), "{own:?}");
    assert!(!own.contains(&"ce_source=/walpost".to_owned()), "{own:?}");
}

#[test]
fn a_value_with_a_schema_id_has_the_schema_registry_prefix() {
    let mut settings = test_settings();
    settings.main.columns.schema_id = vec!["schema_id".to_owned()];
    let names: Vec<&str> = WALPOST.into_iter().chain(["schema_id"]).collect();
    let route =
        |schema_id: &[u8]| route_in(&settings, &names, &usual(&[("schema_id", schema_id), ("payload", b"avro")]));
    let Ok(PublishOrSkip::Publish(record)) = route(b"258") else { panic!("it is published") };
    assert_eq!(record.value.as_deref(), Some(&b"\0\0\0\x01\x02avro"[..]));
    for wrong in [&b"-1"[..], b"4294967295", b"x"] {
        assert_eq!(route(wrong).unwrap_err().reason, PoisonReason::BadPayload);
    }
}

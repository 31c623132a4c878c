use proptest::prelude::*;

use super::*;
use crate::config::{CommandLineSettings, Converter, Outbox, RequiredServers, Settings, load};

const OPTIONS: [(&str, &str); 9] = [
    ("connector.class", "io.debezium.connector.postgresql.PostgresConnector"),
    ("database.hostname", "db"),
    ("database.user", "shop"),
    ("database.password", "hunter2"),
    ("topic.prefix", "shop"),
    ("table.include.list", "public.outbox"),
    ("transforms", "o"),
    ("transforms.o.type", "io.debezium.transforms.outbox.EventRouter"),
    ("transforms.o.route.topic.replacement", "shop.${routedByValue}"),
];

fn lines(line: impl Fn(&str, &str) -> String) -> String {
    OPTIONS.iter().map(|(name, value)| line(name, value)).collect()
}

fn properties(more: &str) -> String {
    lines(|name, value| format!("{name}={value}\n")) + more
}

fn import_bytes(connector: &[u8], worker: Option<&str>) -> Result<String, String> {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str, bytes: &[u8]| {
        std::fs::write(directory.path().join(name), bytes).unwrap();
        directory.path().join(name)
    };
    let worker = worker.map(|text| file("worker", text.as_bytes()));
    let files = ConnectorAndWorkerOptions::read(&file("connector", connector), worker.as_deref())
        .map_err(|error| error.to_string())?;
    let environment = [("DB_PASSWORD", "hunter2"), ("TABLE", "app.events")].into_iter().collect();
    files.translate(TableNameSource::Unknown, &environment).map_err(|error| format!("{error:?}"))
}

fn import(connector: &str) -> Result<String, String> {
    import_bytes(connector.as_bytes(), None)
}

/// Loads the file that an import has generated.
fn settings(toml: &str) -> Settings {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), toml).unwrap();
    let given = CommandLineSettings { file: Some(file.path().to_owned()), ..CommandLineSettings::default() };
    let loaded = load(&given, &[("STAGE", "dev")].into_iter().collect(), RequiredServers::default());
    loaded.unwrap_or_else(|errors| panic!("{errors}\n{toml}")).settings
}

#[test]
fn every_form_of_one_connector_gives_the_same_file() {
    let expected = import(&properties("")).unwrap();
    let members = lines(|name, value| format!(",\n  \"{name}\": \"{value}\"")).split_off(1);
    let indented = lines(|name, value| format!("    {name}: '{value}' # a comment\n")).replacen(
        "    connector.class",
        "  class",
        1,
    );
    let strimzi =
        format!("kind: Secret\n---\nkind: KafkaConnector\nspec:\n{}", indented.replacen('\n', "\n  config:\n", 1));
    let continued = lines(|name, value| format!("! a comment\n{name} : \\\n    {value}\n"));
    for text in [
        format!("{{{members}}}"),
        format!("{{\"name\": \"c\", \"config\": {{{members}}}}}"),
        format!("{{\"c\": {{\"info\": {{\"config\": {{{members}}}}}}}}}"),
        strimzi,
        continued,
    ] {
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.clone().into(), format!("\u{feff}{}", text.replace('\n', "\r\n")).into(), utf16] {
            assert_eq!(import_bytes(&bytes, None).as_ref(), Ok(&expected), "{text}");
        }
    }
    assert_eq!(settings(&expected).main.topic, "shop.{aggregate_type}");
}

#[test]
fn every_option_is_named_and_no_secret_is_copied() {
    let more = "database.sslpassword=hunter2\n\
        producer.override.sasl.jaas.config=Module required password=\"hunter2\";\n\
        producer.override.ssl.keystore.password=hunter2\n\
        schema.history.internal.producer.sasl.jaas.config=hunter2\n\
        unknown.option=hunter2\n\
        transforms.unused.secret=hunter2\n\
        slot.name=mine\n\
        heartbeat.action.query=select 'hunter2'\n\
        key.converter.schemas.enable=false\n\
        errors.tolerance=all\n\
        topic.creation.default.partitions=3\n\
        topic.creation.default.replication.factor=2\n\
        topic.creation.default.cleanup.policy=compact,delete\n";
    for password in
        ["hunter2", "${env:DB_PASSWORD}", "${DB_PASSWORD:hunter2}", "${file:/hunter2:x}", "hun${ter2}", "$HUNTER2"]
    {
        let text = properties(&format!("{more}database.password={password}\nhunter2+abc/def==\n"));
        let toml = import(&text).unwrap();
        assert!(!toml.to_lowercase().contains("ter2") && !toml.contains("${"), "{toml}");
        for name in properties(more).lines().filter_map(|line| line.split('=').next()) {
            assert!(toml.contains(name), "{name} is not mentioned:\n{toml}");
        }
        assert_eq!(settings(&toml).topics.config["cleanup.policy"], "compact,delete");
    }
    assert!(
        import(&properties("database.password=${dir:/run/secrets:db}"))
            .unwrap()
            .contains("password_file = \"/run/secrets/db\"")
    );
}

#[test]
fn an_option_that_is_not_known_to_be_harmless_is_a_difference() {
    for (option, word) in [
        ("transforms.o.table.json.payload.empty.array.behavior=optional_string", "empty.array"),
        ("value.converter=JsonConverter\nvalue.converter.replace.null.with.default=false", "replace.null"),
        ("transforms.o.type=com.example.EventRouter", "com.example"),
        ("exactly.once.support=required", "exactly.once"),
        ("newer.option=1", "newer.option"),
    ] {
        let file = import(&properties(option)).unwrap();
        let (_, rest) = file.split_once("Differences from the connector").unwrap();
        assert!(rest.split("Options that walpost does not need").next().unwrap().contains(word), "{file}");
    }
}

#[test]
fn a_converter_takes_its_options_from_the_file_that_names_it() {
    let converters = |more: &str, worker| {
        let settings = settings(&import_bytes(properties(more).as_bytes(), worker).unwrap());
        (settings.main.connect.key.unwrap(), settings.main.connect.value.unwrap(), settings.kafka.brokers)
    };
    let json = "org.apache.kafka.connect.json.JsonConverter";
    let own = format!("key.converter={json}\nvalue.converter.schemas.enable=false");
    assert_eq!(converters(&own, None), (Converter::JsonWithSchema, Converter::JsonWithSchema, None));
    assert!(import(&properties("")).unwrap().contains("--worker"));
    for worker in [
        format!(
            "bootstrap.servers=k:1\nkey.converter.schemas.enable=false\nvalue.converter={json}\n\
             value.converter.schemas.enable=false"
        ),
        format!(
            "CONNECT_BOOTSTRAP_SERVERS=\"k:1\"\nCONNECT_VALUE_CONVERTER={json}\n\
             CONNECT_VALUE_CONVERTER_SCHEMAS_ENABLE=false"
        ),
        format!(
            "kind: KafkaConnect\n\
             spec:\n  bootstrapServers: k:1\n  config:\n    value.converter: {json}\n    \
             value.converter.schemas.enable: false"
        ),
    ] {
        let settings =
            settings(&import_bytes(properties(&format!("key.converter={json}")).as_bytes(), Some(&worker)).unwrap());
        let found = (settings.main.connect.key, settings.main.connect.value, settings.kafka.brokers.as_deref());
        assert_eq!(found, (Some(Converter::JsonWithSchema), Some(Converter::Json), Some("k:1")), "{worker}");
    }
}

#[test]
fn debezium_server_has_its_own_names_and_defaults() {
    let server = lines(|name, value| {
        let prefix = if name.starts_with("transforms") { "debezium" } else { "debezium.source" };
        format!("{prefix}.{name}={}\n", value.replace('$', "$$"))
    });
    let more = "debezium.sink.type=kafka\ndebezium.format.key=simplestring\ndebezium.format.schemas.enable=false\n\
                debezium.sink.kafka.producer.bootstrap.servers=k:1\n%prod.debezium.source.table.include.list=${TABLE}";
    let settings = settings(&import(&format!("{server}{more}")).unwrap());
    let formats =
        [settings.main.connect.key, settings.main.connect.value, settings.main.connect.headers].map(Option::unwrap);
    assert_eq!(formats, [Converter::String, Converter::Json, Converter::Json]);
    assert_eq!([&settings.main.topic, &settings.main.name], ["shop.{aggregate_type}", "app.events"]);
    assert!(import(&format!("{server}debezium.sink.type=pubsub")).unwrap_err().contains("only to Kafka"));
}

#[test]
fn additional_transformations_shape_the_topic_and_the_headers() {
    let settings = settings(
        &import(&properties(
            "table.include.list=a.outbox,b\\\\.Outbox,a.noise\n\
             transforms=drop,o,rename,add\n\
             transforms.drop.type=org.apache.kafka.connect.transforms.Filter\n\
             transforms.drop.predicate=noise\n\
             predicates.noise.type=org.apache.kafka.connect.transforms.predicates.TopicNameMatches\n\
             predicates.noise.pattern=shop.a.no.*\n\
             transforms.rename.type=org.apache.kafka.connect.transforms.RegexRouter\n\
             transforms.rename.regex=shop\\\\.(.*)\n\
             transforms.rename.replacement=${STAGE}-$1\n\
             transforms.add.type=org.apache.kafka.connect.transforms.InsertHeader\n\
             transforms.add.header=origin\n\
             transforms.add.value.literal=cdc\n\
             transforms.o.table.fields.additional.placement=type:header:kind, at:envelope",
        ))
        .unwrap(),
    );
    assert_eq!(
        Vec::from_iter(Outbox::declared(&settings).tables().into_iter().map(|it| it.own.name)),
        ["a.outbox", "b.\"Outbox\""]
    );
    assert_eq!(settings.main.topic, "dev-{aggregate_type}");
    assert_eq!(
        [&settings.main.fixed_headers["origin"], &settings.headers.origin, &settings.main.header_columns["kind"]],
        ["cdc", "walpost_origin", "type"]
    );
    assert_eq!(settings.main.connect.envelope, [("at".to_owned(), "at".to_owned())]);
}

#[test]
fn an_excluded_column_and_a_credential_in_a_header_are_not_carried_over() {
    let toml = import(&properties(
        "transforms.o.table.fields.additional.placement=kept:header,hidden:header\n\
         column.exclude.list=public.outbox.hidden\n\
         transforms.o.table.field.additional.missing=ignore\n\
         transforms=o,add\n\
         transforms.add.type=org.apache.kafka.connect.transforms.InsertHeader\n\
         transforms.add.header=Authorization\n\
         transforms.add.value.literal=Bearer hunter2",
    ))
    .unwrap();
    assert_eq!(Vec::from_iter(settings(&toml).main.header_columns.into_keys()), ["kept"]);
    assert!(!toml.contains("hunter2") && toml.contains("Authorization=VALUE"), "{toml}");
}

#[test]
fn an_option_that_changes_records_in_another_way_is_refused_by_name() {
    for (option, reason) in [
        ("value.converter=io.confluent.connect.avro.AvroConverter", "Avro through a schema registry"),
        ("key.converter=com.example.JsonConverter", "cannot reproduce the format"),
        ("connector.class=io.debezium.connector.mysql.MySqlConnector", "not Debezium's connector for Postgres"),
        ("connector.class=PostgresCdcSourceV2", "not Debezium's connector for Postgres"),
        ("output.data.format=AVRO", "replace it with value.converter"),
        ("transforms.f.type=io.debezium.transforms.Filter\ntransforms=f,o", "io.debezium.transforms.Filter"),
        ("transforms.h.type=com.example.InsertHeader\ntransforms=o,h", "com.example.InsertHeader"),
        ("transforms=unwrap", "no EventRouter"),
        ("transforms.m.type=x.MaskField$Value\ntransforms=o,m", "MaskField"),
        ("transforms.o.route.topic.regex=(?<routedByValue>[a-z]+)-.*", "whole columns"),
        ("transforms.o.route.topic.replacement=${routedBy}", "no group routedBy"),
        ("transforms.o.table.fields.additional.placement=a:header:x,b:header:x", "written twice"),
        ("transforms.o.table.fields.additional.placement=a", "an entry is not"),
        ("transforms.o.table.expand.json.payload=perhaps", "must be one of"),
        ("transforms.o.table.field.event.key=${env:UNSET}", "the variable UNSET"),
        ("column.mask.with.5.chars=public.outbox.payload", "does not mask"),
        ("producer.override.partitioner.class=com.example.Own", "Java partitioner"),
        ("skipped.operations=c,u", "skips inserts"),
        ("column.exclude.list=.*\\\\.payload", "a column that the event router needs"),
    ] {
        let error = import(&properties(option)).unwrap_err();
        assert!(error.contains(reason) && error.contains(option.split('=').next().unwrap()), "{option}: {error}");
    }
    assert_eq!(import(&properties("table.include.list=.*\\\\.outbox")).unwrap_err(), "NeedsCatalog");
}

#[test]
fn an_invalid_connector_file_is_rejected_without_quoting_it() {
    let bomb = (1..40).fold("spec:\n  a0: &a0 [hunter2]\n".to_owned(), |text, n| {
        format!("{text}  a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1)
    });
    for (text, reason) in [
        (String::new(), "it is empty"),
        ("password=hunter2".to_owned(), "no option connector.class"),
        ("{\"password\": hunter2}".to_owned(), "not valid JSON: expected value at line 1"),
        ("{\n  // hunter2\n}".to_owned(), "line 2 column 3; remove the comment"),
        ("{\"password\": \"hunter2\",}".to_owned(), "trailing comma"),
        ("{\"password\": “hunter2”}".to_owned(), "a typographic quote"),
        (lines(|name, value| format!("{name}=\"{value}\"\n")), "line 1 has quotes"),
        ("kind:\u{a0}hunter2\nspec:\n  a: b".to_owned(), "a non-breaking space"),
        (format!("```properties\n{}```", properties("")), "Markdown"),
        ("spec:\n  a: 'hunter2".to_owned(), "not valid YAML"),
        ("ab\0c".to_owned(), "not a text file"),
        ("[".repeat(500_000), "recursion limit"),
        (format!("spec:\n  {}x", "- ".repeat(200_000)), "levels deep"),
        (bomb, "aliases expand"),
        ("#".repeat(2 << 20), "larger than 1 MiB"),
    ] {
        let error = import(&text).unwrap_err();
        assert!(error.contains(reason) && !error.contains("hunter2"), "{reason}: {error}");
    }
}

proptest! {
    #[test]
    fn any_option_is_refused_or_gives_valid_toml(
        name in proptest::sample::select(vec![
            "database.user", "slot.name", "table.include.list", "transforms", "transforms.o.route.topic.regex",
            "transforms.o.route.topic.replacement", "transforms.o.table.fields.additional.placement",
            "key.converter", "",
        ]),
        text in "[a.:,$\\{\\}()*\"\\\\\n\u{1b}é ]{0,12}|a:header:\\PC{1,4}",
    ) {
        let mut options = serde_json::Map::from_iter(OPTIONS.map(|(name, value)| (name.to_owned(), value.into())));
        options.insert(if name.is_empty() { text.clone() } else { name.to_owned() }, text.into());
        if let Ok(toml) = import(&serde_json::Value::from(options).to_string()) {
            prop_assert!(toml.parse::<toml::Table>().is_ok() && !toml.contains('\u{1b}'), "{}", toml);
        }
    }
}

#[test]
fn a_nested_strimzi_worker_keeps_its_tls_and_its_login() {
    for (spec, expected) in [
        ("tls: {}, authentication: {type: scram-sha-512, username: hunter2}", ["\"SASL_SSL\"", "\"SCRAM-SHA-512\""]),
        ("authentication: {type: plain}", ["\"SASL_PLAINTEXT\"", "WALPOST_KAFKA_SASL_PASSWORD"]),
        ("tls: {trustedCertificates: [{secretName: hunter2}]}", ["\"SSL\"", "ssl.ca.location"]),
        ("tls: {}, authentication: {type: tls}", ["\"SSL\"", "ssl.key.location"]),
        ("authentication: {type: oauth}", ["spec.authentication", "security.md#logging-in-with-tokens"]),
        ("authentication: {type: custom}", ["spec.authentication", "security.md"]),
    ] {
        let worker = format!("- kind: KafkaConnect\n  spec: {{bootstrapServers: 'k:1', {spec}}}\n");
        for outer in ["kind: List\nitems:\n", "kind: Template\nobjects:\n"] {
            let import = |workers: &str| import_bytes(properties("").as_bytes(), Some(&format!("{outer}{workers}")));
            let toml = import(&worker).unwrap();
            assert!(expected.iter().all(|part| toml.contains(part)) && !toml.contains("hunter2"), "{toml}");
            assert!(import(&worker.repeat(2)).unwrap_err().contains("several workers"));
        }
    }
}

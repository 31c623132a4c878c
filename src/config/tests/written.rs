//! Tests that a value means what was written, or is refused with its name.

use super::*;

#[test]
fn a_value_that_can_be_read_in_two_ways_is_refused_with_its_name() {
    for (variable, value) in [
        ("WALPOST_PRUNE_OLDER_THAN", "P6m"),
        ("WALPOST_PARKED_MAX_ROWS", "1.000"),
        ("WALPOST_HEADERS_FIXED", "team=ops #1,env=prod"),
        ("WALPOST_ROUTE_ROW_FILTER", "flags # 1 = 0"),
        ("WALPOST_MESSAGES_PREFIX", "“outbox”"),
        ("WALPOST_HTTP_HOSTS", "a.example;b.example"),
        ("WALPOST_HTTP_TOKEN", "file:///run/secrets/token"),
        ("WALPOST_READ_BACK", "no"),
        ("WALPOST_KAFKA_REQUEST_TIMEOUT_MS", "30s"),
        ("WALPOST_CONFIG", "walpost.toml # of the shop"),
    ] {
        let problems = problems(from_environment([(variable, value)]));
        assert!(matches!(problems.as_slice(), [one] if one.starts_with(variable)), "{variable}: {problems:?}");
    }
}

#[test]
fn quotes_keep_a_number_sign_and_the_name_of_a_column() {
    let variables = [
        ("WALPOST_HEADERS_FIXED", "\"team=ops #1,env=prod\""),
        ("WALPOST_ROUTE_ROW_FILTER", "\"Public\""),
        ("WALPOST_COLUMNS_PAYLOAD", "\"a.b\", \"Body\""),
    ];
    let table = from_environment(variables).unwrap().settings.main;
    assert_eq!([&table.fixed_headers["team"], &table.fixed_headers["env"]], ["ops #1", "prod"]);
    assert_eq!(table.row_filter, "\"Public\"");
    assert_eq!(table.columns.payload, ["\"a.b\"", "Body"]);
}

#[test]
fn a_file_from_windows_loads_unchanged() {
    let text = "\u{feff}[route]\r\nrow_filter = \"note <> 'it’s'\"\r\n[parked]\r\nmax_rows = 1_000\r\n";
    for bytes in [text.into(), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
        let file = File::new("");
        std::fs::write(file.given().file.unwrap(), bytes).unwrap();
        let settings = load(&file.given(), &Environment::default(), RequiredServers::default()).unwrap().settings;
        assert_eq!((settings.main.row_filter.as_str(), settings.parked.max_rows), ("note <> 'it’s'", 1_000));
    }
}

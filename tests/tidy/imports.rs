//! Checks that a module imports only from lower layers, so that the layers form no cycle, and that the core knows
//! neither a feature nor SQL. The Postgres and Kafka modules must not import each other.

use crate::{RepositoryFile, assert_no_violations, code_lines, files, production_code, words};

/// The layers, lowest first. A module belongs to the last layer whose path it begins with.
const LAYERS: &str = "injected_bug test_channel diagnosis units printable files subprocess transfer sql names \
                      config token pgoutput message postgres kafka status failure background shutdown connect \
                      database database::encoding database::catalog database::state database::rows database::slot_admin \
                      parking stream \
                      features features::evidence features::republish features::shards features::scheduled \
                      features::phantoms features::used_topics features::joining features::replay features::predecessor \
                      features::cleanup features::recovery \
                      relay commands allocator main lib";

/// Crates that may be named only under these paths.
const DRIVERS: &[(&str, &[&str])] = &[
    ("tokio_postgres", &["src/postgres", "src/database", "src/parking", "src/features"]),
    ("postgres_protocol", &["src/postgres"]),
    ("tokio_openssl", &["src/postgres", "src/status", "src/kafka/direct"]),
    ("clap", &["src/commands"]),
    ("rdkafka", &["src/kafka"]),
    ("rdkafka_sys", &["src/kafka"]),
];

/// A module, and lower modules that it must not import.
const FORBIDDEN: &[(&str, &[&str])] = &[
    ("postgres", &["message"]),
    ("kafka", &["pgoutput", "message::outbox", "postgres"]),
    ("status", &["pgoutput", "postgres", "kafka"]),
    ("message::outbox", &["message::router"]),
    ("stream", &["database::rows", "database::slot_admin"]),
    ("stream::ack", &["pgoutput", "message", "postgres", "status"]),
];

#[test]
fn imports_point_down() {
    let mut violations = Vec::new();
    for file in files(&["src"], &[".rs"]) {
        let module = module(&file.path);
        let own = layer(&module).unwrap_or_else(|| panic!("`{module}` has no layer in this test"));
        for (number, target) in imports(&file) {
            let is_forbidden =
                |(from, to): &(&str, &[&str])| module.starts_with(from) && to.iter().any(|to| target.starts_with(to));
            if layer(&target).is_none_or(|other| other > own) || FORBIDDEN.iter().any(is_forbidden) {
                violations.push(format!("{}:{number}: must not use `{target}`", file.path));
            }
        }
    }
    assert_no_violations("imports point down (docs/architecture.md):", violations);
}

/// The loop must never wait for a statement, so it cannot even name a connection.
#[test]
fn the_stream_contains_no_sql() {
    const SIGNS_OF_SQL: [&str; 6] = ["Client", "SqlSession", "Transaction", "Connector", "query", "statement"];
    let mut violations = Vec::new();
    for file in files(&["src/stream"], &[".rs"]) {
        let code = production_code(&file);
        let found = SIGNS_OF_SQL.iter().filter(|sign| words(&code).any(|word| word == **sign));
        violations.extend(found.map(|sign| format!("{}: {sign}", file.path)));
    }
    assert_no_violations("the stream reaches a database only through its control connection:", violations);
}

#[test]
fn production_code_has_no_glob_import_of_super() {
    let sources = files(&["src"], &[".rs"]).into_iter();
    let globs = sources.filter(|file| production_code(file).contains("super::*"));
    assert_no_violations("`use super::*` is for tests:", globs.map(|file| file.path).collect());
}

#[test]
fn driver_crates_are_used_only_in_their_own_modules() {
    let mut violations = Vec::new();
    for file in files(&["src"], &[".rs"]) {
        for (number, code) in code_lines(&file.text) {
            for (driver, allowed) in DRIVERS {
                if words(&code).any(|word| word == *driver) && !allowed.iter().any(|place| file.path.starts_with(place))
                {
                    violations.push(format!("{}:{number}: {driver} belongs under {}", file.path, allowed.join(", ")));
                }
            }
        }
    }
    assert_no_violations("a driver crate is used only in its own modules:", violations);
}

/// A client that is created without `Credentials` gets neither tokens nor renewed passwords.
#[test]
fn kafka_clients_are_created_with_the_current_credentials() {
    // Their clients never log in, or are created on behalf of `Credentials`.
    const EXEMPT: [&str; 3] = ["src/kafka/context.rs", "src/kafka/properties.rs", "src/kafka/reading/consumer.rs"];
    let bypasses = |file: &RepositoryFile| {
        let code = production_code(file);
        code.matches("create_with_context").count() + code.matches("LastErrorContext::create").count()
            > code.matches(".open(").count() + code.matches(".open_with(").count()
    };
    let sources = files(&["src/kafka"], &[".rs"]).into_iter().filter(|file| !file.path.ends_with("tests.rs"));
    let violations = sources.filter(|file| !EXEMPT.contains(&file.path.as_str()) && bypasses(file));
    assert_no_violations(
        "a Kafka client is created by `Credentials::open`:",
        violations.map(|file| file.path).collect(),
    );
}

/// `src/pgoutput/decoder.rs` is `pgoutput::decoder`.
fn module(path: &str) -> String {
    let path = path.trim_start_matches("src/").trim_end_matches(".rs");
    path.replace('/', "::")
}

fn layer(module: &str) -> Option<usize> {
    let contains_module = |layer: &&str| module == *layer || module.starts_with(&format!("{layer}::"));
    Vec::from_iter(LAYERS.split_whitespace()).iter().rposition(contains_module)
}

/// Returns the paths into this crate that the file uses. Test code is excluded, because it may import anything.
fn imports(file: &RepositoryFile) -> Vec<(usize, String)> {
    let code = production_code(file);
    let mut found = Vec::new();
    for root in ["crate::", "walpost::"] {
        for (at, _) in code.match_indices(root) {
            // The match must not be the end of a longer name or a macro's `$crate`.
            let before = code[..at].chars().next_back();
            if !before.is_some_and(|character| character.is_alphanumeric() || "_$:".contains(character)) {
                let number = 1 + code[..at].matches('\n').count();
                found.extend(targets(&code[at + root.len()..]).into_iter().map(|target| (number, target)));
            }
        }
    }
    found
}

/// Returns the modules that an import names: one for `postgres::socket::Socket`, and two for `{units, config::{self,
/// Settings}}`. Module names are recognized by their lowercase initial. Modules that are listed in braces are returned
/// with their full paths.
fn targets(path: &str) -> Vec<String> {
    if let Some(list) = path.strip_prefix('{') {
        return items(list).into_iter().flat_map(|item| targets(item.trim())).collect();
    }
    let is_name = |character: &char| character.is_alphanumeric() || "_:".contains(*character);
    let name: String = path.chars().take_while(is_name).collect();
    let modules: Vec<&str> =
        name.split("::").take_while(|part| part.starts_with(|first: char| first.is_lowercase())).collect();
    let module = modules.join("::");
    if module.is_empty() {
        return Vec::new();
    }
    let mut all = vec![module.clone()];
    if let Some(list) = path[name.len()..].strip_prefix('{') {
        let below = items(list).into_iter().flat_map(|item| targets(item.trim()));
        all.extend(below.filter(|item| item != "self").map(|item| format!("{module}::{item}")));
    }
    all
}

/// Splits a list at its top-level commas, up to the closing brace.
fn items(list: &str) -> Vec<&str> {
    let (mut depth, mut start, mut items) = (0, 0, Vec::new());
    for (at, character) in list.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => {
                items.push(&list[start..at]);
                break;
            }
            '}' => depth -= 1,
            ',' if depth == 0 => {
                items.push(&list[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    items
}

#[test]
fn the_check_detects_known_violations() {
    let file = |text: &str| RepositoryFile { path: "src/units.rs".into(), text: text.into() };
    let seen = |text: &str| imports(&file(text)).into_iter().map(|(_, target)| target).collect::<Vec<_>>();
    assert_eq!(seen("use crate::postgres::socket::Socket;"), ["postgres::socket"]);
    assert_eq!(seen("use crate::{units::Lsn, kafka};"), ["units", "kafka"]);
    assert_eq!(seen("use crate::a::{\n    self, Row,\n    b::{Stream, x},\n};"), ["a", "a::b", "a::b::x"]);
    assert_eq!(seen("let x = crate::catalog::slot::read();"), ["catalog::slot::read"]);
    assert_eq!(seen("// crate::kafka\nlet x = \"crate::kafka\";"), Vec::<String>::new());
    assert_eq!(seen("#[cfg(test)]\nmod a;\nuse crate::b;\n#[cfg(test)]\nmod tests {\nuse crate::c;"), ["b"]);
    assert!(layer("pgoutput::decoder") < layer("postgres::replication"));
    assert!(layer("stream::session") < layer("features::evidence::unsent"));
    assert!(layer("features::evidence::unsent") < layer("features::cleanup"));
    assert_eq!(layer("relays"), None);
    assert!(words("use rdkafka::x; librdkafka").any(|word| word == "rdkafka"));
}

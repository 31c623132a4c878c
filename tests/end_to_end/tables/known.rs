//! Outbox tables of frameworks and public projects are relayed unchanged. `tests/tables/NAME.toml` has the table, its
//! rows and the expected records. The settings come from `docs/guides/existing-table.md`, or else from
//! `tests/tables/settings/NAME.toml`.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::sync::Mutex;

use serde::Deserialize;
use serde_json::Value;

use kit::*;

/// A test case from `tests/tables`: the outbox table of a known framework or project, its rows, and the expected
/// records or error.
#[derive(Deserialize)]
struct KnownTableCase {
    table: String,
    create: String,
    insert: String,
    expect: Vec<ExpectedTableRecord>,
    /// The error that `setup` prints if the table cannot be relayed.
    refused: Option<String>,
}

/// A Kafka record that a test case in `tests/tables` expects for one of its rows.
#[derive(Deserialize)]
struct ExpectedTableRecord {
    topic: String,
    key: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
    #[serde(default)]
    tombstone: bool,
    partition: Option<i32>,
    event_type: Option<String>,
    id: Option<String>,
    #[serde(default)]
    headers: HashMap<String, String>,
}

/// The number of relays that run concurrently.
const RELAYS: usize = 4;

#[test]
fn tables_of_known_projects_give_the_documented_records_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let (cases, documented) = (cases(), documented());
    for name in documented.keys() {
        assert!(
            cases.iter().any(|(case, _)| case == name),
            "docs/guides/existing-table.md has settings for {name}, which no test has"
        );
    }
    let (next, failures) = (Mutex::new(cases.iter()), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..RELAYS {
            scope.spawn(|| {
                while let Some((name, case)) = { next.lock().expect("a lock").next() } {
                    let settings = documented.get(name).cloned().or_else(|| kept(name)).unwrap_or_default();
                    if let Err(error) = relay(&postgres, name, case, &settings) {
                        failures.lock().expect("a lock").push(format!("{name}: {error}"));
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner().expect("a lock");
    let topics: BTreeSet<&str> = cases.iter().flat_map(|(_, case)| &case.expect).map(|wanted| &*wanted.topic).collect();
    let records = Kafka::shared().read(&Vec::from_iter(topics));
    for (name, case) in cases.iter().filter(|(_, case)| case.refused.is_none()) {
        let own: Vec<&ConsumedRecord> =
            records.iter().filter(|seen| seen.header("case").as_ref() == Some(name)).collect();
        failures.extend(difference(&case.expect, &own).map(|difference| format!("{name}: {difference}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn cases() -> Vec<(String, KnownTableCase)> {
    let files =
        fs::read_dir(repository().join("tests/tables")).expect("the tables").flatten().map(|entry| entry.path());
    let files = files.filter(|path| path.extension().is_some_and(|end| end == "toml"));
    let case = |path: std::path::PathBuf| {
        let text = fs::read_to_string(&path).expect("a readable file");
        let case = toml::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        (path.file_stem().expect("a name").to_string_lossy().into_owned(), case)
    };
    files.map(case).collect()
}

/// Returns the documented settings of each case. They come from the row of the document's table whose link text is the
/// case's name.
fn documented() -> HashMap<String, String> {
    let text = fs::read_to_string(repository().join("docs/guides/existing-table.md")).expect("the document");
    let rows = text.lines().filter_map(|line| {
        let (name, settings) = line.strip_prefix("| [")?.split_once("](")?;
        // An escaped vertical bar does not separate cells.
        let settings = settings.replace("\\|", "\u{1}");
        let settings =
            settings.split('|').nth(1)?.split("<br>").map(|cell| cell.trim().trim_matches('`').replace('\u{1}', "|"));
        Some((name.to_owned(), settings.filter(|line| line.contains('=')).collect::<Vec<_>>().join("\n")))
    });
    rows.collect()
}

fn kept(name: &str) -> Option<String> {
    fs::read_to_string(repository().join(format!("tests/tables/settings/{name}.toml"))).ok()
}

fn relay(postgres: &Postgres, name: &str, case: &KnownTableCase, settings: &str) -> Result<(), String> {
    let database = format!("table{}", unique());
    let sql = postgres.create_database(&database);
    sql.execute(&case.create);
    let file = new_dir(&database).join("walpost.toml");
    fs::write(&file, settings).expect("a file");
    let walpost = |arguments: &str| {
        let walpost = walpost(arguments).postgres(postgres, &database).kafka(Kafka::shared()).slot(&database);
        let walpost = walpost.arg("--config").arg(file.display().to_string()).arg("--table").arg(&*case.table);
        let done = walpost.env("WALPOST_HEADERS_FIXED", format!("case={name}")).output(seconds(120));
        if done.code == 0 { Ok(()) } else { Err(format!("walpost {arguments}: {}", done.stderr)) }
    };
    match (walpost("setup"), &case.refused) {
        (Err(said), Some(refused)) if said.contains(refused) => return Ok(()),
        (Ok(()), Some(_)) => return Err("it was not refused".to_owned()),
        (done, _) => done?,
    }
    sql.execute(&case.insert);
    let done = walpost("run --until-caught-up");
    // The server has fewer slots than there are tables; one is in use for a moment after its relay has ended.
    let drop_slot = format!("select pg_drop_replication_slot('{database}')");
    wait_for(seconds(20), "the slot to be free", || sql.try_execute(&drop_slot).is_ok());
    done
}

/// Describes the first difference, or returns `None` if the expected records arrived in the order of each key.
fn difference(expect: &[ExpectedTableRecord], records: &[&ConsumedRecord]) -> Option<String> {
    let mut left: Vec<&ConsumedRecord> = records.to_vec();
    for wanted in expect {
        let Some(place) = left.iter().position(|seen| is(wanted, seen)) else {
            let key = wanted.key.as_deref().unwrap_or("NULL");
            return Some(format!(
                "no record {:?} of key {key} in {} as it is wanted, among {left:#?}",
                wanted.id, wanted.topic
            ));
        };
        let found = left.remove(place);
        let is_of_key =
            |seen: &&&ConsumedRecord| seen.topic == found.topic && seen.key == found.key && found.key.is_some();
        if left.iter().filter(is_of_key).any(|seen| seen.offset < found.offset) {
            return Some(format!("a record of {} came before its time", found.topic));
        }
    }
    (!left.is_empty()).then(|| format!("{} records too many", left.len()))
}

fn is(wanted: &ExpectedTableRecord, seen: &ConsumedRecord) -> bool {
    let text = |part: &Option<Vec<u8>>| part.as_deref().map(|part| String::from_utf8_lossy(part).into_owned());
    let same = |wanted: &Option<String>, found: Option<String>| wanted.is_none() || *wanted == found;
    let json = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_else(|_| text.into());
    wanted.topic == seen.topic
        && same(&wanted.key, text(&seen.key))
        && wanted
            .value
            .as_ref()
            .is_none_or(|wanted| text(&seen.value).is_some_and(|value| json(&value) == json(wanted)))
        && same(&wanted.value_hex, seen.value.as_ref().map(hex::encode))
        && (!wanted.tombstone || seen.value.is_none())
        && wanted.partition.is_none_or(|partition| partition == seen.partition)
        && same(&wanted.event_type, seen.header("eventType"))
        && same(&wanted.id, seen.header("id"))
        && wanted.headers.iter().all(|(name, value)| seen.header(name).as_ref() == Some(value))
}

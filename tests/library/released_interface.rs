//! What was released keeps working: each line of `tests/fixtures/released_interface.txt` is something that the program
//! must still offer. After adding a command, flag, setting, metric, field or table, run this test with
//! `WALPOST_TEST_ADD=1`, which adds the new lines. Delete a line only together with an upgrade step in the changelog.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;

use serde_json::Value;
use walpost::commands::cli::ParsedArguments;
use walpost::config::settings::{Kind, SETTINGS};

use kit::*;

const FILE: &str = "tests/fixtures/released_interface.txt";

#[test]
fn the_released_interface_is_still_offered() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut offered = BTreeSet::new();
    commands(&ParsedArguments::command(), "walpost", &mut offered);
    settings(&mut offered);
    exit_codes(&mut offered);
    running_relay(kafka, &postgres, &mut offered);
    stored_data(&postgres, &mut offered);

    let path = repository().join(FILE);
    let released: BTreeSet<String> = fs::read_to_string(&path)
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .filter(|line| !line.is_empty())
        .collect();
    let gone: Vec<&String> = released.difference(&offered).collect();
    assert!(gone.is_empty(), "released, and not offered any more; restore it, or add an upgrade step:\n{gone:#?}");
    let new: Vec<&String> = offered.difference(&released).collect();
    if std::env::var_os("WALPOST_TEST_ADD").is_some() {
        let text = released.union(&offered).fold(String::new(), |text, line| text + line + "\n");
        fs::write(&path, text).expect("the file can be written");
    } else {
        assert!(
            new.is_empty(),
            "new, and not in {FILE}; add it by running this test with WALPOST_TEST_ADD=1:\n{new:#?}"
        );
    }
}

fn commands(command: &clap::Command, path: &str, offered: &mut BTreeSet<String>) {
    offered.insert(format!("command {path}"));
    for alias in command.get_all_aliases() {
        offered.insert(format!("command {path} = {alias}"));
    }
    for argument in command.get_arguments() {
        let short = argument.get_short_and_visible_aliases().unwrap_or_default();
        let long = argument.get_long_and_visible_aliases().unwrap_or_default();
        let hidden = argument.get_all_aliases().unwrap_or_default();
        let short = short.into_iter().map(|name| format!("-{name}"));
        let mut names: BTreeSet<String> =
            short.chain(long.into_iter().chain(hidden).map(|name| format!("--{name}"))).collect();
        if names.is_empty() {
            names.insert(format!("<{}>", argument.get_id()));
        }
        for name in names {
            offered.insert(format!("argument {path} {name}"));
            for value in argument.get_possible_values().iter().filter(|_| argument.get_action().takes_values()) {
                offered.insert(format!("argument {path} {name}={}", value.get_name()));
            }
        }
    }
    for below in command.get_subcommands() {
        commands(below, &format!("{path} {}", below.get_name()), offered);
    }
}

fn settings(offered: &mut BTreeSet<String>) {
    for setting in SETTINGS {
        offered.insert(format!("setting {} = {}", setting.key, setting.default.unwrap_or("(unset)")));
        offered.insert(format!("variable {} = {}", setting.variable(), setting.key));
        offered.extend(setting.foreign.iter().map(|name| format!("variable {name} = {}", setting.key)));
        if let Kind::Choice(choices) = &setting.kind {
            offered.extend(choices.iter().map(|(choice, _)| format!("choice {} = {choice}", setting.key)));
        }
        if setting.is_secret() {
            offered.insert(format!("variable {}_FILE = {}_file", setting.variable(), setting.key));
        }
    }
}

/// Collects the exit codes from `walpost help`, because users write their scripts from that list.
fn exit_codes(offered: &mut BTreeSet<String>) {
    let help = walpost("help").succeeds(seconds(10)).stdout;
    let (_, codes) = help.split_once("Exit codes:").expect("the exit codes in the help");
    let numbers = codes.lines().filter_map(|line| line.split_whitespace().next()?.parse::<u8>().ok());
    let before = offered.len();
    offered.extend(numbers.map(|code| format!("exit code {code}")));
    assert!(offered.len() >= before + 9, "the help lists no exit codes: {codes}");
}

/// Collects the routes, status fields, metrics with their labels, and record headers of a relay that has published.
fn running_relay(kafka: &Kafka, postgres: &Postgres, offered: &mut BTreeSet<String>) {
    let fixture = OutboxFixture::new(postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").env("WALPOST_TOPIC", format!("{}.plain", fixture.name)).spawn();
    relay.wait_streaming();
    fixture.sql().execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('order', '1', 'E', '{}')",
    );
    relay.wait_published(1, seconds(30));
    // The history has no fields before its second sample.
    relay.wait_status(seconds(30), "the history in the status", |status| {
        status["recent"]["history"]["lag_bytes"].get(0).map(drop)
    });
    relay.wait_streaming();
    for path in ["/", "/livez", "/readyz", "/metrics", "/status", "/runbook"] {
        let (code, _) = relay.get(path).expect("an answer");
        offered.insert(format!("route {path} {code}"));
    }
    fields("status", "", &relay.status(), offered);
    let (_, metrics) = relay.get("/metrics").expect("metrics");
    offered.extend(metrics.lines().filter(|line| !line.starts_with('#')).map(series));
    for command in ["status --json", "version --json", "doctor --json", "parked list --json"] {
        let output =
            fixture.walpost(command).env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).output(seconds(30));
        let value: Value = serde_json::from_str(&output.stdout)
            .unwrap_or_else(|error| panic!("{command}: {error}: {}{}", output.stdout, output.stderr));
        fields(command, "", &value, offered);
    }
    relay.stop();
    let topic = format!("{}.plain", fixture.name);
    let record = kafka.read(&[&topic]).pop().expect("the record");
    offered.extend(record.headers.iter().map(|(name, _)| format!("header {name}")));
}

/// Collects the field names of a JSON value, and whether each has nested fields. The elements of an array share one
/// name.
fn fields(what: &str, path: &str, value: &Value, offered: &mut BTreeSet<String>) {
    match value {
        Value::Object(members) => {
            for (name, value) in members {
                fields(what, &format!("{path}/{name}"), value, offered);
            }
        }
        Value::Array(items) => {
            for item in items {
                fields(what, &format!("{path}/*"), item, offered);
            }
        }
        _ => {
            offered.insert(format!("field {what} {path}"));
        }
    }
}

/// Returns a metric's name with its labels. Label values are included only if they are constants in the code.
fn series(line: &str) -> String {
    let series = line.rsplit_once(' ').map_or(line, |(series, _)| series);
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    let mut shown = format!("metric {name}");
    for label in labels.trim_end_matches('}').split("\",").filter(|label| !label.is_empty()) {
        let (label, value) = label.split_once("=\"").expect("label=\"value\"");
        let value = value.trim_end_matches('"');
        let is_word = ["state", "status", "target", "doing", "kind", "reason"].contains(&label);
        write!(shown, " {label}{}", if is_word { format!("={value}") } else { String::new() }).expect("a text");
    }
    shown
}

/// Collects the objects that `setup` creates in the schema `walpost`, including all optional ones.
fn stored_data(postgres: &Postgres, offered: &mut BTreeSet<String>) {
    let fixture = OutboxFixture::without_setup(postgres, Kafka::shared(), TablePreset::Walpost);
    fixture
        .walpost("setup --install record --install emit --install payload-limit --install scheduled")
        .env("WALPOST_MESSAGES_PREFIX", "outbox")
        .succeeds(seconds(30));
    let sql = fixture.sql();
    let columns = sql.rows(
        "select c.relname, a.attname, format_type(a.atttypid, a.atttypmod) from pg_attribute a join pg_class c on c.oid = a.attrelid \
         where c.relnamespace = 'walpost'::regnamespace and c.relkind = 'r' and a.attnum > 0 and not a.attisdropped",
    );
    let functions = sql.rows(
        "select p.proname, pg_get_function_identity_arguments(p.oid), pg_get_function_result(p.oid) from pg_proc p \
         where p.pronamespace = 'walpost'::regnamespace",
    );
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    offered.extend(
        columns.iter().map(|row| format!("column walpost.{}.{} {}", text(&row[0]), text(&row[1]), text(&row[2]))),
    );
    offered.extend(
        functions.iter().map(|row| format!("function walpost.{}({}) {}", text(&row[0]), text(&row[1]), text(&row[2]))),
    );
}

//! Checks that the alert rules, their tests, the dashboard and the runbook refer to existing metrics and agree with
//! each other. `promtool` tests the behavior of the rules, and the end-to-end tests check that a running relay exports
//! the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use serde_json::Value;
use walpost::status::{ProcessStatus, Target, Telemetry};

use crate::{RepositoryFile, assert_no_violations, files, root, words};

const RULES: &str = "deploy/prometheus/walpost.rules.yml";
const RULE_TESTS: &str = "deploy/prometheus/walpost.rules.test.yml";
const DASHBOARD: &str = "deploy/grafana/walpost.json";
const RUNBOOK: &str = "docs/alerts.md";

/// The labels that Prometheus or its users add to every series, and the labels of alerts.
const GIVEN: &[&str] =
    &["cluster", "namespace", "job", "instance", "pod", "node", "team", "alertname", "alertstate", "severity"];
/// The labels with a fixed set of values, all of which a relay exports from its start.
const CLOSED: &[&str] = &["state", "status", "target", "doing", "kind", "reason"];

/// The Prometheus metrics that a relay exports from its start: a map from metric name to label name to label values.
type ExportedMetrics = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

fn metrics() -> ExportedMetrics {
    let relay = Telemetry::of_shard("1.2.3", &[("librdkafka", "1")], Some(0));
    relay.metrics.expect_retries(Target::Postgres, ["session"]);
    relay.metrics.expect_retries(Target::Kafka, walpost::kafka::REBUILD_REASONS);
    let text = ProcessStatus::of(relay, "db:5432/shop").metrics_text().expect("metrics");
    let mut metrics = ExportedMetrics::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, labels) = mentions(line).next().expect("a metric at the start of its line");
        let known = metrics.entry(name.to_owned()).or_default();
        for (label, values) in labels {
            known.entry(label).or_default().extend(values);
        }
    }
    metrics
}

/// Returns each walpost or process metric that a text mentions, with the labels and values of its selector, as in
/// `name{a="b|c", d}`.
fn mentions(text: &str) -> impl Iterator<Item = (&str, Vec<(String, Vec<String>)>)> {
    let is_word = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let starts = text.char_indices().filter(move |&(at, _)| !text[..at].ends_with(is_word));
    let starts = starts.filter(|&(at, _)| text[at..].starts_with("walpost_") || text[at..].starts_with("process_"));
    starts.filter_map(move |(at, _)| {
        let length = text[at..].find(|character| !is_word(character)).unwrap_or(text.len() - at);
        let (name, rest) = text[at..].split_at(length);
        let inside = rest.strip_prefix('{').and_then(|rest| rest.split_once('}')).map_or("", |(inside, _)| inside);
        // A slot may be called walpost_1_0.
        (!name.contains(|character: char| character.is_ascii_digit())).then(|| (name, labels(inside)))
    })
}

fn labels(inside: &str) -> Vec<(String, Vec<String>)> {
    let (mut found, mut rest) = (Vec::new(), inside);
    while let Some(start) = rest.find(|character: char| character.is_ascii_alphabetic()) {
        let label: String = rest[start..].chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
        rest = rest[start + label.len()..].trim_start_matches(['=', '~', '!']);
        let mut values = Vec::new();
        if let Some((value, after)) = rest.strip_prefix('"').and_then(|quoted| quoted.split_once('"')) {
            values = value.split('|').map(str::to_owned).collect();
            rest = after;
        }
        found.push((label, values));
    }
    found
}

/// Returns a message for each metric, label or label value in the text that a relay does not export.
fn wrong_in(text: &str, metrics: &ExportedMetrics) -> Vec<String> {
    let mut wrong = Vec::new();
    for (name, labels) in mentions(text) {
        // Documents refer to a histogram by its name without a suffix.
        let bucket = format!("{name}_bucket");
        let Some(known) = metrics.get(name).or_else(|| metrics.get(&bucket)) else {
            wrong.push(format!("there is no metric {name}"));
            continue;
        };
        for (label, values) in labels.iter().filter(|(label, _)| !GIVEN.contains(&label.as_str())) {
            match known.get(label) {
                None => wrong.push(format!("{name} has no label {label}")),
                Some(shown) if CLOSED.contains(&label.as_str()) => {
                    let unknown = values.iter().filter(|value| !shown.contains(*value));
                    wrong.extend(unknown.map(|value| format!("{name} has no {label} {value:?}")));
                }
                Some(_) => {}
            }
        }
    }
    // This checks the labels in clauses such as `by (a, b)`.
    let any: BTreeSet<&str> = metrics.values().flat_map(|labels| labels.keys().map(String::as_str)).collect();
    for keyword in ["by (", "without (", "on (", "ignoring (", "group_left ("] {
        for list in text.split(keyword).skip(1).filter_map(|rest| rest.split(')').next()) {
            let unknown = words(list).filter(|label| !any.contains(label) && !GIVEN.contains(label));
            wrong.extend(unknown.map(|label| format!("no metric has the label {label}")));
        }
    }
    wrong
}

#[test]
fn rules_dashboard_and_documents_mention_only_existing_metrics() {
    let metrics = metrics();
    let mut violations = Vec::new();
    let mut tell = |place: String, text: &str| {
        violations.extend(wrong_in(text, &metrics).into_iter().map(|wrong| format!("{place}: {wrong}")));
    };
    for file in files(&["deploy/prometheus"], &[".yml"]) {
        // An expression may continue on the next line, but a list of labels never does.
        for (number, line) in file.text.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with('#')) {
            tell(format!("{}:{}", file.path, number + 1), line);
        }
    }
    for text in texts(&dashboard()) {
        tell(DASHBOARD.to_owned(), &text);
    }
    for file in files(&["README.md", "docs"], &[".md"]) {
        for (number, line) in file.text.lines().enumerate() {
            let quoted: Vec<&str> =
                line.split('`').skip(1).step_by(2).filter(|word| word.starts_with("walpost_")).collect();
            tell(format!("{}:{}", file.path, number + 1), &quoted.join("; "));
        }
    }
    assert_no_violations("rules, dashboard and documents name metrics and labels that a relay has:", violations);
}

#[test]
fn each_alert_has_annotations_a_runbook_section_and_a_test() {
    let (rules, tests, runbook) =
        (RepositoryFile::read(RULES).text, RepositoryFile::read(RULE_TESTS).text, RepositoryFile::read(RUNBOOK).text);
    let sections: BTreeSet<&str> = headings(&runbook).filter(|heading| heading.starts_with("Walpost")).collect();
    let mut violations = Vec::new();
    let mut alerts = BTreeSet::new();
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap_or_default();
        alerts.insert(name);
        for needed in ["severity: ", "summary: ", "description: ", "expr: "] {
            if !rule.contains(needed) {
                violations.push(format!("{name} has no {needed}"));
            }
        }
        if !rule.contains(&format!("runbook: {RUNBOOK}#{}\n", name.to_lowercase())) {
            violations.push(format!("{name} does not name its section of {RUNBOOK}"));
        }
        let url = rule.lines().find_map(|line| line.trim().strip_prefix("runbook_url: 'http://"));
        if !url.is_some_and(|url| url.ends_with(&format!("/runbook#{}'", name.to_lowercase()))) {
            violations.push(format!("{name} has no runbook_url that leads to its section"));
        }
        if !tests.contains(&format!("alertname=\"{name}\"")) {
            violations.push(format!("{name} is fired by no test"));
        }
    }
    violations.extend(alerts.difference(&sections).map(|name| format!("{name} has no section in {RUNBOOK}")));
    violations.extend(sections.difference(&alerts).map(|name| format!("{RUNBOOK} has {name}, which is not an alert")));
    assert!(alerts.len() > 10, "only {alerts:?} were read");
    assert_no_violations("each alert has its annotations, a runbook section and a test:", violations);
}

/// Another test holds that the Helm chart has the same file.
#[test]
fn no_group_has_more_rules_than_grafana_mimir_accepts() {
    let rules = RepositoryFile::read(RULES).text;
    let count = |text: &str| text.matches("- alert: ").count() + text.matches("- record: ").count();
    let sizes: Vec<usize> = rules.split("\n  - name: ").skip(1).map(count).collect();
    assert_eq!(sizes.iter().sum::<usize>(), count(&rules));
    assert!(sizes.iter().all(|size| (1..=20).contains(size)), "{sizes:?}");
}

#[test]
fn the_runbook_has_each_exit_code_of_the_help() {
    let codes_after = |text: &str, heading: &str| -> Vec<u8> {
        let (_, list) = text.split_once(heading).expect(heading);
        list.lines().filter_map(|line| words(line).next()?.parse().ok()).collect()
    };
    let help = walpost::commands::cli::ParsedArguments::command().render_long_help().to_string();
    let codes = codes_after(&RepositoryFile::read(RUNBOOK).text, "## Exit codes");
    assert_eq!(codes, codes_after(&help, "Exit codes:"));
    assert_eq!(codes.last(), Some(&walpost::commands::exit::code(walpost::failure::FailureKind::Decision)));
}

#[test]
fn each_state_that_is_not_ready_has_a_section() {
    let runbook = RepositoryFile::read(RUNBOOK).text;
    let states = walpost::status::State::ALL.into_iter().filter(|state| !state.is_ready());
    let sections = states.map(|state| format!("State `{state}`"));
    assert_no_violations(
        "the runbook has:",
        sections.filter(|title| !headings(&runbook).any(|heading| heading == title)).collect(),
    );
}

fn headings(text: &str) -> impl Iterator<Item = &str> {
    let mut in_block = false;
    text.lines().filter_map(move |line| {
        in_block ^= line.trim_start().starts_with("```");
        let title = line.trim_start_matches('#');
        (!in_block && title.len() < line.len()).then(|| title.trim())
    })
}

fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[test]
fn links_in_messages_resolve() {
    let is_in_link = |character: char| character.is_ascii_alphanumeric() || "/.#_-".contains(character);
    let mut violations = Vec::new();
    // The tests of the runbook's converter contain invented links.
    for file in files(&["src"], &[".rs"]).into_iter().filter(|file| file.path != "src/status/runbook.rs") {
        let candidates = file.text.split(|character| !is_in_link(character)).map(|word| word.trim_end_matches('.'));
        let links = candidates.filter(|word| word.starts_with("docs/") && word.contains(".md"));
        violations.extend(links.filter(|link| !resolves(link)).map(|link| format!("{}: {link}", file.path)));
    }
    assert_no_violations("a message links to an existing page and heading:", violations);
}

/// Returns whether the page exists, and has the heading if the link names one.
fn resolves(link: &str) -> bool {
    let (page, place) = link.split_once('#').unwrap_or((link, ""));
    let Ok(text) = fs::read_to_string(root().join(page)) else { return false };
    place.is_empty() || headings(&text).any(|heading| anchor(heading) == place)
}

#[test]
fn links_between_documents_resolve() {
    let mut violations = Vec::new();
    for file in files(&["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docs", "deploy", "examples"], &[".md"]) {
        let folder = root().join(&file.path).parent().expect("a folder").to_owned();
        for link in file.text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (path, place) = link.split_once('#').unwrap_or((link, ""));
            if path.contains(':') {
                continue;
            }
            let target = if path.is_empty() { root().join(&file.path) } else { folder.join(path) };
            let text = fs::read_to_string(&target).unwrap_or_default();
            if !target.exists() || !place.is_empty() && !headings(&text).any(|heading| anchor(heading) == place) {
                violations.push(format!("{}: {link}", file.path));
            }
        }
    }
    assert_no_violations("each link points to an existing file and heading:", violations);
}

fn dashboard() -> Value {
    serde_json::from_str(&RepositoryFile::read(DASHBOARD).text).unwrap_or_else(|error| panic!("{DASHBOARD}: {error}"))
}

/// Returns every string in a JSON value.
fn texts(value: &Value) -> Vec<String> {
    match value {
        Value::String(text) => vec![text.clone()],
        Value::Array(items) => items.iter().flat_map(texts).collect(),
        Value::Object(members) => members.values().flat_map(texts).collect(),
        _ => Vec::new(),
    }
}

fn panels(dashboard: &Value) -> Vec<&Value> {
    dashboard["panels"].as_array().expect("panels").iter().collect()
}

#[test]
fn the_dashboard_can_be_imported_anywhere() {
    let dashboard = dashboard();
    let variables = dashboard["templating"]["list"].as_array().expect("variables");
    let names: BTreeSet<&str> = variables.iter().filter_map(|variable| variable["name"].as_str()).collect();
    assert!(names.is_superset(&BTreeSet::from(["datasource", "instance"])), "{names:?}");
    let (mut ids, mut taken) = (BTreeSet::new(), BTreeSet::new());
    for panel in panels(&dashboard) {
        let title = panel["title"].as_str().expect("a title");
        assert!(ids.insert(panel["id"].as_u64()), "{title}: its id is not unique");
        let at = |side: &str| panel["gridPos"][side].as_u64().unwrap_or_else(|| panic!("{title} has no {side}"));
        assert!(at("x") + at("w") <= 24, "{title} is too wide");
        for place in (at("x")..at("x") + at("w")).flat_map(|x| (at("y")..at("y") + at("h")).map(move |y| (x, y))) {
            assert!(taken.insert(place), "{title} overlaps another panel");
        }
        if panel["type"] != "row" {
            assert_eq!(panel["datasource"]["uid"], "${datasource}", "{title}");
            assert!(panel["targets"].as_array().is_some_and(|targets| !targets.is_empty()), "{title} shows nothing");
        }
    }
    for text in texts(&dashboard) {
        for variable in text.split('$').skip(1).filter_map(|rest| words(rest.trim_start_matches('{')).next()) {
            let is_known = names.contains(variable) || variable.starts_with("__");
            assert!(is_known, "there is no variable {variable}: {text}");
        }
    }
}

/// Returns the path of `promtool`, which is downloaded if necessary, or `None` if it is unavailable on this machine.
fn promtool() -> Option<String> {
    let output = Command::new(root().join("scripts/deps")).arg("promtool").output().expect("scripts/deps");
    let said = String::from_utf8_lossy(&output.stderr);
    match output.status.code() {
        Some(0) => Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        Some(2) => {
            kit::skip(&format!("the alert rules need promtool: {}", said.trim()));
            None
        }
        _ => panic!("{said}"),
    }
}

#[test]
fn the_alert_rules_and_dashboard_queries_pass_promtool() {
    let Some(promtool) = promtool() else { return };
    let run = |arguments: &[&str]| {
        let output = Command::new(&promtool).args(arguments).current_dir(root()).output().expect("promtool");
        let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "promtool {}: {said}", arguments.join(" "));
    };
    // The panels' queries are wrapped in recording rules, so that `promtool` checks their syntax.
    let dashboard = dashboard();
    let targets = panels(&dashboard).into_iter().flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let queries =
        targets.map(|target| target["expr"].as_str().expect("an expression").replace("$__rate_interval", "1m"));
    let rules: Vec<Value> = (queries.enumerate())
        .map(|(number, query)| serde_json::json!({ "record": format!("panel:{number}"), "expr": query }))
        .collect();
    assert!(rules.len() > 20, "only {} queries were read", rules.len());
    let folder = tempfile::tempdir().expect("a folder");
    let asked = folder.path().join("dashboard.json");
    // JSON is YAML.
    let group = serde_json::json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    fs::write(&asked, group.to_string()).expect("a file");
    run(&["check", "rules", RULES, asked.to_str().expect("a plain name")]);
    run(&["test", "rules", RULE_TESTS]);
}

#[test]
fn the_check_detects_known_violations() {
    let metrics = metrics();
    let right = r#"sum by (state, job) (walpost_state{state=~"lost|gap", instance="a"}) > rate(walpost_publish_latency_seconds_bucket{le="1"}[5m])"#;
    assert_eq!(wrong_in(right, &metrics), Vec::<String>::new());
    for wrong in [
        "walpost_stat",
        "walpost_state{status=\"lost\"}",
        "walpost_state{state=~\"lost|gone\"}",
        "walpost_leader{state}",
        "sum by (stat) (up)",
        "process_memory",
    ] {
        assert_eq!(wrong_in(wrong, &metrics).len(), 1, "{wrong}");
    }
    assert_eq!(headings("# A\n```sh\n# b\n```\n## C d\ntext").collect::<Vec<_>>(), ["A", "C d"]);
}

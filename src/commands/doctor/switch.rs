//! The verdict on a table that a polling relay publishes: what walpost would do differently with its rows, and the
//! settings with which it writes the same records. The verdict never fails `doctor`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::CheckResult;
use super::rows::{self, TableSample};
use crate::commands::tail::records::difference;
use crate::config::{AfterPublish, Settings, is_per_table, settings};
use crate::diagnosis::Diagnosis;
use crate::features::predecessor::poller::matching::ExpectedRecord;
use crate::names::quote_ident;
use crate::units::counted;

mod cloudevents;
mod inference;
mod old_records;
pub(super) mod progress;
pub(crate) mod sent_rows;

pub(super) const NAME: &str = "switch";

/// What the comparison with the polling relay has found.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The number of rows whose record was found.
    pub compared: usize,
    /// The number of those records that walpost would write too, by the rules of `walpost tail --compare`.
    pub same: usize,
    pub first_difference: Option<String>,
    /// The differences that `settings` remove.
    pub corrected: Vec<String>,
    pub settings: BTreeMap<&'static str, Value>,
    /// The differences that need a decision.
    pub open: Vec<Diagnosis>,
    /// The drawbacks of `settings`.
    pub drawbacks: Vec<Diagnosis>,
    /// The other checks whose findings are among `open`.
    included_checks: Vec<&'static str>,
}

impl Findings {
    /// Adds differences that `check` also reports.
    fn include(&mut self, check: &'static str, differences: impl IntoIterator<Item = Diagnosis>) {
        self.open.extend(differences);
        self.included_checks.push(check);
    }

    fn count(&mut self, pair: &old_records::Pair<'_>) {
        self.compared += 1;
        // The inference reports another topic.
        if *pair.ours.topic != pair.theirs.topic {
            return;
        }
        let row =
            ExpectedRecord { message_id: pair.message.message_id.clone(), record: pair.ours.clone(), seen_at: None };
        match difference::first(&row, &pair.theirs, pair.partitions) {
            Some(difference) if !difference.is_spelling() => {
                self.first_difference.get_or_insert_with(|| difference.to_string());
            }
            _ => self.same += 1,
        }
    }

    fn propose(&mut self, key: &'static str, value: impl Into<Value>, difference: String) {
        self.settings.insert(key, value.into());
        self.corrected.push(difference);
    }
}

/// Returns the verdicts on the first table whose marks are known, and on every table whose marks are unknown or differ
/// from the settings. It blocks while it reads Kafka.
pub(super) fn verdicts(samples: &[TableSample]) -> Vec<CheckResult> {
    let mut verdicts = Vec::new();
    let mut has_compared = false;
    for sample in samples.iter().filter(|sample| sample.is_before_switch) {
        let has_known_marks = sample.progress.doubt.is_none() && sample.rows.iter().any(|row| row.is_marked);
        if !has_known_marks {
            verdicts.extend(progress::verdict_without_marks(sample));
        } else if !has_compared || sample.progress.proposed_mark.is_some() {
            verdicts.push(verdict(sample));
            has_compared = true;
        }
    }
    verdicts
}

/// Compares the marked rows with the polling relay's records. It blocks while it reads Kafka.
fn compare(sample: &TableSample) -> Findings {
    let mut findings = Findings::default();
    if let Some(mark) = sample.mapping.mark() {
        let columns: Vec<String> = mark.columns().map(|column| quote_ident(column)).collect();
        propose_marks(sample, &columns.join(" and "), &mut findings);
    }
    let pairs = old_records::find(sample).unwrap_or_else(|problem| {
        findings.open.push(problem);
        Vec::new()
    });
    pairs.iter().for_each(|pair| findings.count(pair));
    inference::compare(sample, &pairs, &mut findings);
    findings
}

fn propose_marks(sample: &TableSample, columns: &str, findings: &mut Findings) {
    if let Some(entries) = &sample.progress.proposed_mark {
        let value = if let [only] = entries.as_slice() { json!(only) } else { json!(entries) };
        findings.propose(
            "columns.published_at",
            value,
            format!("it would not know that sent rows are marked in {columns}"),
        );
    }
    let is_chosen = sample.table.record_settings.own.is_given("after_publish");
    if sample.table.own.after_publish == AfterPublish::Keep && !is_chosen {
        let difference = format!("it would not set {columns}, which your alert or your cleanup job may read");
        findings.propose("after_publish", "mark", difference);
    }
}

fn verdict(sample: &TableSample) -> CheckResult {
    let mut findings = compare(sample);
    // Another topic template may make a row sendable.
    if !findings.settings.contains_key("route.topic") {
        findings.include(rows::ROWS, sample.unsendable());
    }
    findings.open.extend(sample.ineligible.failures());
    let Findings { compared, corrected, settings, open, drawbacks, included_checks, .. } = findings;
    let table = sample.facts.sql();
    let records = counted(compared as u64, "record");
    if corrected.is_empty() && open.is_empty() {
        let mut saw =
            format!("walpost can replace the polling relay of {table} with these settings ({records} compared)");
        for column in &sample.progress.omitted_columns {
            saw += &format!("; it will not set {}, which columns.published_at omits", quote_ident(column));
        }
        return CheckResult::ok(NAME, saw);
    }
    let differences = corrected.iter().cloned().chain(drawbacks.iter().chain(&open).map(ToString::to_string));
    let differences = String::from_iter(differences.map(|difference| format!("\n- {difference}")));
    let saw = format!("walpost would differ from the polling relay of {table} ({records} compared):{differences}");
    let remedy = match settings.is_empty() {
        true => "decide about each difference before you stop the polling relay".to_owned(),
        false => format!(
            "use these settings in addition to those of the connections, and run this command again:\n{}",
            settings_file(&sample.table, &sample.table.own.name, &sample.table.own.row_filter, settings)
        ),
    };
    CheckResult::warn(NAME, saw, "", remedy).about(sample.object()).including(included_checks)
}

/// Writes the given settings for records and the `proposed` ones as TOML.
fn settings_file(settings: &Settings, table: &str, row_filter: &str, proposed: BTreeMap<&str, Value>) -> String {
    let mut values = settings.record_settings.own.values().clone();
    values.insert("postgres.table".to_owned(), json!(settings.main.name));
    if !row_filter.is_empty() && table == settings.main.name {
        values.insert("route.row_filter".to_owned(), json!(row_filter));
    }
    let mut file = toml::Table::new();
    for (key, value) in &values {
        insert(&mut file, key.split('.'), value);
    }
    for (key, value) in &proposed {
        let is_of_other_table = table != settings.main.name && settings::find(key).is_some_and(is_per_table);
        let section = ["tables", table].into_iter().filter(|_| is_of_other_table);
        insert(&mut file, section.chain(key.split('.')), value);
    }
    file.to_string().trim_end().to_owned()
}

/// Sets the value at the end of a path of keys.
pub(crate) fn insert<'a>(table: &mut toml::Table, mut path: impl Iterator<Item = &'a str>, value: &Value) {
    let mut table = table;
    let mut name = path.next().unwrap_or_default();
    for next in path {
        let section = table.entry(name).or_insert_with(|| toml::Table::new().into());
        let Some(section) = section.as_table_mut() else { return };
        (table, name) = (section, next);
    }
    if let Ok(value) = toml::Value::try_from(value) {
        table.insert(name.to_owned(), value);
    }
}

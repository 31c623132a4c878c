//! Completes the settings of `doctor` with those that the relay has stored, and reports how they differ.

use super::{CheckResult, CheckSeverity};
use crate::config::Settings;
use crate::connect;
use crate::database::state::{definition, table_list};
use crate::names::TableName;

const NAME: &str = "settings.stored";

/// Returns the settings unchanged if the database is unavailable, which the other checks report.
pub(super) async fn complete(settings: &Settings) -> Settings {
    let completed = async {
        let (_, session) = connect::postgres(settings, "walpost doctor").await.ok()?;
        definition::complete(&session, settings).await.ok()
    };
    completed.await.unwrap_or_else(|| settings.clone())
}

/// Checks whether a relay would refuse the settings as they were given. A shell that has only the addresses says nothing
/// about the relay's own configuration, so the result is then a warning.
pub(super) async fn vanished(given: &Settings) -> Option<CheckResult> {
    let (_, session) = connect::postgres(given, "walpost doctor").await.ok()?;
    let problem = definition::vanished_settings(&session, given).await.ok()??;
    let severity = if given.record_settings.is_configured { CheckSeverity::Fail } else { CheckSeverity::Warn };
    Some(CheckResult::of(severity, "settings.missing", "`walpost run` refuses to start without them", problem))
}

/// Reports the tables that only the stored settings name. The other checks see the `completed` settings, and would pass.
pub(super) fn missing_tables(given: &Settings, completed: &Settings) -> Option<CheckResult> {
    let names = completed.sections.iter().map(|table| &table.name);
    // The stored settings keep a pattern even after its tables have left the publication.
    let is_missing =
        |name: &&String| TableName::parse(name).is_ok() && given.record_settings.own.of_table(name).is_none();
    let missing = Vec::from_iter(names.filter(is_missing).cloned());
    if missing.is_empty() || !given.record_settings.is_configured {
        return None;
    }
    Some(CheckResult::fail(
        "settings.tables",
        format!("[tables] lacks {}, which the publication still contains", table_list::some_of(&missing)),
        "a relay with these settings does not publish those rows",
        "restore each section, or remove its table from the publication \
         (docs/guides/several-tables.md#removing-or-recreating-a-table)",
    ))
}

pub(super) fn checks(settings: &Settings) -> Vec<CheckResult> {
    let Some(comparison) = &settings.record_settings.comparison else { return Vec::new() };
    let taken = comparison.taken.join(", ");
    let taken = (!taken.is_empty()).then(|| CheckResult::ok(NAME, format!("using the relay's settings for {taken}")));
    let differences = comparison.differences.iter().map(|difference| {
        let why = "a relay with these settings publishes other records than the last one did";
        CheckResult::warn(NAME, difference.to_string(), why, "if the change is intended, restart the relay with it")
    });
    taken.into_iter().chain(differences).collect()
}

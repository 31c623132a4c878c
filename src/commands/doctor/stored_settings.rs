//! Completes the settings of `doctor` with those that the relay has stored, and reports how they differ.

use super::{CheckResult, CheckSeverity};
use crate::config::Settings;
use crate::connect;
use crate::database::state::definition;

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

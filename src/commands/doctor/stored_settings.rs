//! Completes the settings of `doctor` with those that the relay has stored, and reports how they differ.

use super::CheckResult;
use crate::config::Settings;
use crate::operations::connect;
use crate::store::definition;

const NAME: &str = "settings.stored";

/// Returns the settings unchanged if the database is unavailable, which the other checks report.
pub(super) async fn complete(settings: &Settings) -> Settings {
    let completed = async {
        let (_, session) = connect::postgres(settings, "walpost doctor").await.ok()?;
        definition::complete(&session, settings).await.ok()
    };
    completed.await.unwrap_or_else(|| settings.clone())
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

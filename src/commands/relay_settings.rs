//! Tells the operator how a command's settings relate to those that the relay has stored.

use std::io::Write as _;

use super::Console;
use crate::config::{Outbox, Settings};
use crate::database::state::definition;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::postgres::Client;

/// The consequence of different settings for a command that publishes rows.
pub(super) const NO_EVIDENCE: &str = "the records will differ from the relay's, so cleanup will keep their rows";

/// Returns the settings of a command that publishes or deletes rows, completed with the stored definition. Prints each
/// given value that differs from the relay's, and then the `consequence`.
pub(super) async fn follow(
    client: &Client,
    settings: &Settings,
    consequence: &str,
    is_json: bool,
    console: &mut Console<'_>,
) -> Fallible<Outbox> {
    let outbox = definition::apply(client, settings).await?;
    let comparison = outbox.record_settings.comparison.clone().unwrap_or_default();
    if !comparison.unknown.is_empty() {
        let keys = comparison.unknown.join(", ");
        return Err(Failure::new(
            FailureKind::Configuration,
            format!("the relay's settings include {keys}, which an earlier release of walpost did not store"),
            "run this command with the relay's configuration, or start a relay of this release first",
        ));
    }
    if !comparison.taken.is_empty() {
        tracing::info!("using the relay's stored settings for {}", comparison.taken.join(", "));
    }
    if !comparison.differences.is_empty() {
        console.dialog(is_json, |console| {
            comparison.differences.iter().try_for_each(|difference| writeln!(console, "warning: {difference}"))?;
            writeln!(console, "warning: {consequence}; omit these settings to use the relay's")
        })?;
    }
    Ok(outbox)
}

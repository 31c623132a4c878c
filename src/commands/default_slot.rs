//! Keeps a command without `--slot` from overlooking the outbox that the database has under another name.

use std::time::Duration;

use tokio::time::timeout;

use super::cli::Command;
use crate::config::Settings;
use crate::connect;
use crate::database::state::other_outboxes::{Intent, OtherOutboxes};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};

const LOOKUP_WITHIN: Duration = Duration::from_secs(10);

/// Fails if `command` is probably meant for another slot than the default.
pub(super) async fn require_intended(command: &Command, settings: &Settings) -> Fallible {
    use Command::*;
    let intent = match command {
        Setup(args) if args.print || args.print_schema => return Ok(()),
        Setup(args) if args.create_table => Intent::Create,
        Setup(_) | TakeOver(_) | Tail(_) | Teardown(_) => Intent::Examine,
        Recover(_) | Backfill(_) | Parked(_) | Find(_) | Phantoms(_) | Replay(_) | Prune(_) | HandBack(_) => {
            Intent::Use
        }
        // These must work without the database, and check for themselves.
        Run(_) | Doctor(_) | Status(_) => return Ok(()),
        // This command reports the outboxes that it finds.
        Init(_) => return Ok(()),
        Bench(_) | Top | Demo | Config(_) | Completions(_) | Man(_) | Version(_) => return Ok(()),
    };
    problem(settings, intent).await.map_or(Ok(()), |why| Err(Failure::diagnosed(FailureKind::Configuration, why)))
}

/// Returns `None` after an error too, which the command itself then reports.
pub(super) async fn problem(settings: &Settings, intent: Intent) -> Option<Diagnosis> {
    if settings.record_settings.names_slot {
        return None;
    }
    let lookup = async {
        let (_, session) = connect::postgres(settings, "walpost").await.ok()?;
        OtherOutboxes::read(&session, settings).await.ok()?.unnamed_slot(&session, intent).await.ok()?
    };
    timeout(LOOKUP_WITHIN, lookup).await.ok()?
}

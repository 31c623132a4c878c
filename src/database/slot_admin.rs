//! Provides the shared steps of the commands that create or drop a slot: precondition checks, locking, and waiting for
//! a new slot.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::config::{Outbox, Table};
use crate::database::catalog::Inspection;
use crate::database::catalog::slot::{self, SlotFacts};
use crate::database::rows::selection;
use crate::database::state::definition::{self, ProgressWhenCheckFailed};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::names::TablePattern;
use crate::postgres::Client;

/// The maximum time that the creation of a slot may wait for open transactions.
pub const CREATION_TIMEOUT: Duration = Duration::from_secs(600);
pub const FIRST_PROGRESS: Duration = Duration::from_secs(3);
pub const NEXT_PROGRESS: Duration = Duration::from_secs(15);

/// Another session is streaming from the slot.
#[derive(Debug, thiserror::Error)]
#[error("slot {slot} is held by {holder}")]
pub struct SlotInUseError {
    pub slot: String,
    pub holder: String,
}

impl From<SlotInUseError> for Failure {
    fn from(in_use: SlotInUseError) -> Failure {
        Failure::caused_by(FailureKind::Temporary, in_use)
            .with_remedy("stop that relay first, and then run this command again")
    }
}

/// Returns an error that the user must fix in the settings or in the database.
pub fn refuse<T>(reason: impl Into<String>, remedy: impl Into<String>) -> Fallible<T> {
    Err(Failure::new(FailureKind::Configuration, reason, remedy))
}

pub fn refuse_if(problem: Option<Diagnosis>) -> Fallible {
    problem.map_or(Ok(()), |problem| refuse(problem.reason, problem.remedy))
}

/// Inspects the slot, together with the first table.
pub async fn inspect(client: &Client, outbox: &Outbox) -> Fallible<Inspection> {
    inspect_table(client, &outbox.reference_table()).await
}

pub async fn inspect_table(client: &Client, table: &Table) -> Fallible<Inspection> {
    let mut database = Inspection::read(client, table, &TablePattern::parse(&table.own.name)?.literal()).await?;
    if let Some(checkpoint) = &mut database.checkpoint
        && database.schema.is_set_up()
    {
        let refusal = definition::topic_refusal(client, table, database.lookup.found()).await?;
        checkpoint.was_refused = refusal == Some(ProgressWhenCheckFailed::BeforeAnyRecord);
    }
    Ok(database)
}

pub fn require_primary(database: &Inspection) -> Fallible {
    let standby =
        || Failure::new(FailureKind::Temporary, "this server is a standby (in recovery)", "connect to the primary");
    database.identity.timeline.map(drop).ok_or_else(standby)
}

/// Fails if the slot is in use. A slot that does not exist is free.
pub fn require_free(slot: Option<&SlotFacts>) -> Result<(), SlotInUseError> {
    slot.and_then(|slot| Some(SlotInUseError { holder: slot.describe_holder()?, slot: slot.name.clone() }))
        .map_or(Ok(()), Err)
}

/// Takes the lock that excludes recoveries and resharding until the session ends. `activity` describes what another
/// holder of the lock would be doing.
pub async fn lock(client: &Client, slot: &str, activity: &str) -> Fallible {
    let Some(holder) = selection::lock(client, slot).await? else { return Ok(()) };
    let reason = format!("slot {slot} is being {activity} by {holder}");
    Err(Failure::new(
        FailureKind::Temporary,
        reason,
        "wait for that command to finish or stop it, and then run this command again",
    ))
}

/// Waits for `creation`, and reports the open transactions that delay it. `observer` is the session that lists them,
/// and the transaction of `own_pid` is omitted.
pub async fn wait_for_creation<T>(
    name: &str,
    creation: impl Future<Output = T>,
    observer: Option<&Client>,
    own_pid: Option<i32>,
    limit: Duration,
    mut report: impl FnMut(String),
) -> Fallible<T> {
    let deadline = Instant::now() + limit;
    let mut creation = std::pin::pin!(creation);
    let mut pause = FIRST_PROGRESS;
    loop {
        if let Ok(created) = timeout(pause.min(limit / 2), &mut creation).await {
            return Ok(created);
        }
        pause = NEXT_PROGRESS;
        let mut waiting = "waiting for the transactions that are open to end".to_owned();
        if let Some(observer) = observer {
            let open = match slot::open_transactions(observer, 5).await {
                // Only a recovery must fail with its observer, because that session holds its lock.
                Err(_) if own_pid.is_none() => Vec::new(),
                open => open?,
            };
            let others = open.iter().filter(|open| open.pid.is_none() || open.pid != own_pid);
            waiting.extend(others.map(|open| format!("; {open}")));
        }
        if Instant::now() >= deadline {
            let reason = format!("slot {name} could not be created within {} s: {waiting}", limit.as_secs());
            return Err(Failure::new(FailureKind::Temporary, reason, "end those transactions, or try again"));
        }
        report(format!("slot {name}: {waiting}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_creation_that_never_ends_is_reported_and_then_fails() {
        let mut reports = Vec::new();
        let waited =
            wait_for_creation("orders", std::future::pending::<()>(), None, None, Duration::from_secs(2), |line| {
                reports.push(line)
            });
        assert_eq!(waited.await.unwrap_err().kind(), FailureKind::Temporary);
        assert!(reports.len() == 1 && reports[0].starts_with("slot orders: waiting"), "{reports:?}");
    }
}

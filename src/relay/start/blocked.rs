//! The reasons why a session cannot begin now.

use std::time::Duration;

use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::synchronous;
use crate::database::state::shard_layout::ShardLayout;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::postgres::error::may_pass;
use crate::postgres::{ConnectError, Connector, ErrorKind, QueryError, grants_command};
use crate::relay::control;
use crate::status::State;
use crate::stream::session::condition::COMMITS_WAIT;
use crate::units::Lsn;

pub(super) const RETRIES: &str = "no action is needed, because walpost retries automatically";

/// The reasons why a session cannot begin now.
#[derive(Debug)]
pub enum StartBlocked {
    /// Another relay holds the slot, or there is no shard for this one.
    Standby { reason: String },
    /// Other slots have rows that come before those of this one.
    Waits(Diagnosis),
    /// The time limit has interrupted work that was advancing. The next attempt continues it.
    Unfinished(Diagnosis),
    /// Rows may be missing, so the operator must decide.
    DecisionRequired(State, Diagnosis),
    /// The database or the settings must be fixed.
    Misconfigured(Diagnosis),
    /// The role lacks a privilege on the schema `walpost`.
    NotPermitted(Diagnosis),
    /// The relay must not run against this database, and exits.
    Refused(Diagnosis),
    /// A retry may succeed.
    Transient(ErrorKind, Diagnosis),
    /// The outbox is sharded, and the slot belongs to none of its shards.
    Divided(ShardLayout),
    /// New shards have taken over. All rows of the slot are published or parked, and the slot was dropped.
    Closed,
}

impl StartBlocked {
    /// Converts a [`QueryError::UnusableSchema`].
    pub(crate) fn by_schema(diagnosis: Diagnosis, is_denied: bool) -> StartBlocked {
        if is_denied { StartBlocked::NotPermitted(diagnosis) } else { StartBlocked::Misconfigured(diagnosis) }
    }
}

/// Returns the position from which to stream, if the verdict allows streaming.
pub(super) fn start_position(verdict: &ResumeVerdict) -> Result<Lsn, StartBlocked> {
    let (state, diagnosis) = match verdict.clone() {
        ResumeVerdict::Resume { start_lsn } | ResumeVerdict::NewEpoch { start_lsn, .. } => return Ok(start_lsn),
        ResumeVerdict::FirstUse { .. } => return Ok(Lsn::INVALID),
        ResumeVerdict::NotSetUp(problem) | ResumeVerdict::Refused(problem) => {
            return Err(StartBlocked::Misconfigured(problem));
        }
        ResumeVerdict::Lost(diagnosis) => (State::Lost, diagnosis),
        ResumeVerdict::Recovering(diagnosis) => (State::Recovering, diagnosis),
        ResumeVerdict::Gap { diagnosis, .. } => (State::Gap, diagnosis),
        ResumeVerdict::PublicationChanged(diagnosis) => (State::PublicationChanged, diagnosis),
    };
    Err(StartBlocked::DecisionRequired(state, diagnosis))
}

pub(super) fn misconfigured(reason: impl Into<String>, remedy: &str) -> StartBlocked {
    StartBlocked::Misconfigured(Diagnosis::new(reason, remedy))
}

pub(super) fn transient(kind: ErrorKind, reason: impl Into<String>, remedy: &str) -> StartBlocked {
    StartBlocked::Transient(kind, Diagnosis::new(reason, remedy))
}

/// Reports that another session is reading the slot.
pub(crate) fn slot_in_use(slot: &str, holder: &str) -> StartBlocked {
    StartBlocked::Standby { reason: format!("the slot {slot:?} is held by {holder}") }
}

impl From<ConnectError> for StartBlocked {
    fn from(error: ConnectError) -> StartBlocked {
        failed(error.sqlstate(), error.kind(), error.text(), &error.remedy())
    }
}

impl From<QueryError> for StartBlocked {
    fn from(error: QueryError) -> StartBlocked {
        if matches!(error, QueryError::TooManyTables) {
            return StartBlocked::Refused(Diagnosis::new(error.text(), ""));
        }
        if let QueryError::UnusableSchema { diagnosis, is_denied } = error {
            return StartBlocked::by_schema(diagnosis, is_denied);
        }
        let kind = error.kind().unwrap_or(ErrorKind::Other);
        let grant = &format!("run `{}` as the owner of the table", grants_command());
        failed(error.sqlstate(), kind, error.text(), if kind == ErrorKind::NotPermitted { grant } else { RETRIES })
    }
}

fn failed(sqlstate: Option<&str>, kind: ErrorKind, reason: String, remedy: &str) -> StartBlocked {
    if kind == ErrorKind::Other && !may_pass(sqlstate) {
        return misconfigured(reason, "fix the error that the server reports; walpost retries automatically");
    }
    transient(kind, reason, remedy)
}

pub(super) fn still_rerouting() -> StartBlocked {
    let reason = "walpost is applying the current settings to the parked messages before it reads new rows";
    StartBlocked::Unfinished(Diagnosis::new(reason, ""))
}

/// Diagnoses a statement that does not finish while the relay acquires the checkpoint.
pub(super) async fn acquisition_hangs(connector: &Connector, limit: Duration) -> StartBlocked {
    let text = format!(
        "walpost.checkpoint could not be taken over within {} s, so walpost is not reading any rows",
        limit.as_secs()
    );
    if let Ok(session) = connector.sql(control::APPLICATION_NAME).await
        && synchronous::standbys(&session).await.is_ok_and(|standbys| standbys.commits_wait)
    {
        let (reason, remedy) = COMMITS_WAIT;
        return transient(ErrorKind::Other, format!("{text}: {reason}"), remedy);
    }
    let remedy = "end the session that pg_blocking_pids() names for \"walpost control\"; walpost retries automatically";
    transient(
        ErrorKind::Other,
        format!("{text}: another session holds a lock on it, or Postgres is not responding"),
        remedy,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried() {
        let needs_a_fix = |sqlstate: Option<&str>| {
            matches!(
                failed(sqlstate, sqlstate.map_or(ErrorKind::Other, ErrorKind::of_sqlstate), String::new(), ""),
                StartBlocked::Misconfigured(_)
            )
        };
        for (sqlstate, expected) in [
            (Some("42P10"), true),
            (Some("22023"), true),
            (Some("40001"), false),
            (Some("53100"), false),
            (None, false),
        ] {
            assert_eq!(needs_a_fix(sqlstate), expected, "{sqlstate:?}");
        }
    }
}

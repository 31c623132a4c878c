//! Why a session cannot begin now, in words for whoever reads the state.

use std::time::Duration;

use crate::catalog::CatalogError;
use crate::catalog::history::Verdict;
use crate::catalog::synchronous;
use crate::diagnosis::ErrorText as _;
use crate::postgres::Connector;
use crate::postgres::connect_error::ConnectError;
use crate::postgres::error::{ErrorKind, may_pass};
use crate::relay::condition::COMMITS_WAIT;
use crate::relay::control;
use crate::status::State;
use crate::store::checkpoint::CheckpointError;
use crate::store::division::Division;
use crate::units::Lsn;

/// Why a session cannot begin now.
#[derive(Debug)]
pub enum StartBlocked {
    /// Another relay does the work: it holds the slot, or all shards that there are.
    Standby { reason: String },
    /// Other slots have rows that come before those of this one.
    Waits { reason: String, remedy: String },
    /// A person must decide; the state says what on.
    Person { state: State, reason: String, remedy: String },
    /// Something is missing that somebody has to make.
    Blocked { reason: String, remedy: String },
    /// It may pass by itself.
    Trouble { kind: ErrorKind, text: String, remedy: String },
    /// The outbox is divided, and the slot is none of its shards'.
    Divided(Division),
    /// All that the slot had to send is in Kafka, and it is dropped: another division has taken over.
    Closed,
}

/// From where to ask the server to stream, if at all.
pub(super) fn accept(verdict: &Verdict) -> Result<Lsn, StartBlocked> {
    let person = |state, reason: &String, remedy: &String| {
        Err(StartBlocked::Person { state, reason: reason.clone(), remedy: remedy.clone() })
    };
    match verdict {
        Verdict::Resume { start_lsn } => Ok(*start_lsn),
        Verdict::NewEpoch { .. } | Verdict::FirstUse { .. } => Ok(Lsn::INVALID),
        Verdict::NotSetUp { reason, remedy } | Verdict::Refused { reason, remedy } => {
            Err(StartBlocked::Blocked { reason: reason.clone(), remedy: remedy.clone() })
        }
        Verdict::Lost { reason, remedy } => person(State::Lost, reason, remedy),
        Verdict::Recovering { reason, remedy } => person(State::Recovering, reason, remedy),
        Verdict::Gap { reason, remedy, .. } => person(State::Gap, reason, remedy),
        Verdict::PublicationChanged { reason, remedy } => person(State::PublicationChanged, reason, remedy),
    }
}

pub(super) fn blocked(reason: impl Into<String>, remedy: impl Into<String>) -> StartBlocked {
    StartBlocked::Blocked { reason: reason.into(), remedy: remedy.into() }
}

/// A sentence whose second half, after the semicolon, says what to do.
pub fn split_remedy(text: &str) -> StartBlocked {
    let (reason, remedy) = split(text);
    blocked(reason, remedy)
}

pub(super) fn split(text: &str) -> (String, String) {
    let (reason, remedy) = text.split_once("; ").unwrap_or((text, "`walpost doctor` shows every precondition"));
    (reason.to_owned(), format!("{remedy}; walpost looks again by itself"))
}

pub(super) fn connect(error: ConnectError) -> StartBlocked {
    failed(error.sqlstate(), error.kind(), error.text(), error.remedy())
}

/// What the server would refuse each time waits for somebody; the rest for another attempt.
fn failed(sqlstate: Option<&str>, kind: ErrorKind, text: String, remedy: String) -> StartBlocked {
    if kind == ErrorKind::Other && !may_pass(sqlstate) {
        return blocked(text, "mend what the server names; walpost tries again by itself");
    }
    StartBlocked::Trouble { kind, text, remedy }
}

pub(super) fn catalog_trouble(error: CatalogError) -> StartBlocked {
    let kind = error.sqlstate().map_or(ErrorKind::Unreachable, ErrorKind::of_sqlstate);
    let remedy = match kind {
        ErrorKind::NotPermitted => "run `walpost setup --grants ROLE` as the owner of the table",
        _ => "nothing: walpost tries again by itself",
    };
    failed(error.sqlstate(), kind, error.text(), remedy.to_owned())
}

pub(super) fn checkpoint_trouble(error: CheckpointError) -> StartBlocked {
    trouble(error.sqlstate(), error.text())
}

pub(super) fn parked_trouble(error: crate::postgres::QueryError) -> StartBlocked {
    trouble(error.sqlstate(), error.text())
}

/// A statement failed.
pub(super) fn trouble(sqlstate: Option<&str>, text: String) -> StartBlocked {
    let kind = sqlstate.map_or(ErrorKind::Other, ErrorKind::of_sqlstate);
    failed(sqlstate, kind, text, "nothing, if it passes: walpost tries again".to_owned())
}

/// The slot is ours, and a statement that takes over the record does not come to its end.
pub(super) async fn take_over_hangs(connector: &Connector, limit: Duration) -> StartBlocked {
    let text = format!(
        "the record in walpost.checkpoint could not be taken over within {} s, so nothing is read",
        limit.as_secs()
    );
    let commits_wait = match connector.sql(control::APPLICATION_NAME).await {
        Ok(session) => synchronous::standbys(&session).await.is_ok_and(|standbys| standbys.commits_wait),
        Err(_) => false,
    };
    let (reason, remedy) = match commits_wait {
        true => COMMITS_WAIT,
        false => (
            "another session holds a lock on it, or Postgres hangs",
            "end the session that pg_blocking_pids() names for \"walpost control\"; walpost tries again by itself",
        ),
    };
    StartBlocked::Trouble { kind: ErrorKind::Other, text: format!("{text}: {reason}"), remedy: remedy.to_owned() }
}

/// Who holds the slot.
pub fn held(slot: &str, holder: &str) -> StartBlocked {
    StartBlocked::Standby { reason: format!("the slot {slot:?} is held by {holder}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_pass_is_worth_another_attempt() {
        let waits_for_somebody = |sqlstate| matches!(trouble(sqlstate, String::new()), StartBlocked::Blocked { .. });
        for (sqlstate, expected) in [
            (Some("42P10"), true),
            (Some("22023"), true),
            (Some("40001"), false),
            (Some("53100"), false),
            (None, false),
        ] {
            assert_eq!(waits_for_somebody(sqlstate), expected, "{sqlstate:?}");
        }
    }
}

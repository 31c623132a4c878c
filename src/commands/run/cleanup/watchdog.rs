//! Notices that the connection of clean-up is dead although its socket is open, as happens behind a proxy or a firewall.
//!
//! A statement of clean-up can rightly take minutes, so a timeout cannot tell. The server can: a session that it considers idle
//! while clean-up waits for an answer has lost its connection.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::APPLICATION_NAME;
use crate::commands::{CommandError, CommandResult, exit};
use crate::postgres::query::{self, within};
use crate::postgres::{Connector, Session};

/// This is longer than any pause of a working session.
const SILENCE: Duration = Duration::from_secs(15);
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Returns when `session` is dead. `progress` is the time of its last completed pass.
pub(super) async fn dead_connection(
    connector: &Connector,
    session: &Session,
    progress: &Cell<Instant>,
) -> CommandError {
    let pid = match within(query::read(session, "the session's process id").one("SELECT pg_backend_pid()", &[])).await {
        Ok(pid) => pid,
        Err(error) => return error.into(),
    };
    loop {
        sleep(CHECK_EVERY).await;
        if progress.get().elapsed() > SILENCE && end_if_idle(connector, pid).await.unwrap_or(false) {
            return CommandError::new(exit::TEMPORARY, "the connection to Postgres no longer responds", "");
        }
    }
}

/// Returns whether the server process is gone, or was idle and is ended now, which releases its lock.
async fn end_if_idle(connector: &Connector, pid: i32) -> CommandResult<bool> {
    let observer = connector.sql(APPLICATION_NAME).await?;
    let query = query::to(&observer, "end", "a dead session");
    Ok(within(query.one(statement!(cleanup, end_if_idle), &[&pid, &APPLICATION_NAME, &SILENCE.as_secs_f64()])).await?)
}

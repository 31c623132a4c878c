//! Detects that the cleanup connection is dead although its socket is open, as happens behind a proxy or a firewall.
//!
//! A timeout cannot detect this, because a cleanup statement can legitimately take minutes. Instead, the watchdog asks
//! the server. If the server considers the session idle while cleanup is waiting for a response, the connection is
//! lost.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::APPLICATION_NAME;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::postgres::query::{self, within};
use crate::postgres::{Connector, SqlSession};

/// This is longer than any pause of a working session.
const SILENCE: Duration = Duration::from_secs(15);
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Returns when `session` is dead. `progress` is the time at which its last turn began.
pub(super) async fn dead_connection(connector: &Connector, session: &SqlSession, progress: &Cell<Instant>) -> Failure {
    let pid = match within(query::read(session, "the session's process id").one("SELECT pg_backend_pid()", &[])).await {
        Ok(pid) => pid,
        Err(error) => return error.into(),
    };
    loop {
        sleep(CHECK_EVERY).await;
        if progress.get().elapsed() > SILENCE && end_if_idle(connector, pid).await.unwrap_or(false) {
            return Failure::new(FailureKind::Temporary, "the connection to Postgres no longer responds", "");
        }
    }
}

/// Terminates the server process if it is idle, which releases its lock. Returns whether the process is gone.
async fn end_if_idle(connector: &Connector, pid: i32) -> Fallible<bool> {
    let observer = connector.sql(APPLICATION_NAME).await?;
    let query = query::to(&observer, "end", "a dead session");
    Ok(within(query.one(statement!(cleanup, end_if_idle), &[&pid, &APPLICATION_NAME, &SILENCE.as_secs_f64()])).await?)
}

//! Explains a start in which Postgres does not answer a statement. The start itself cannot, because it is waiting.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::control::APPLICATION_NAME;
use crate::database::catalog::synchronous;
use crate::diagnosis::Diagnosis;
use crate::postgres::{Connector, query};
use crate::status::{State, Telemetry};
use crate::stream::session::condition::COMMITS_WAIT;

/// A start normally takes much less time than this.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Runs beside one attempt to start, and gives the state `starting` a reason.
pub(super) async fn explain(connector: &Connector, telemetry: &Telemetry) -> Infallible {
    loop {
        sleep(LOOK_EVERY).await;
        if telemetry.status().state != State::Starting {
            continue;
        }
        if let Ok(Some(why)) = timeout(LOOK_EVERY, cause(connector)).await {
            telemetry.set_state(State::Starting, why.reason, why.remedy);
        } else if telemetry.status().reason.is_none() {
            let reason = format!("walpost is still inspecting the database at {}", connector.describe());
            let remedy = format!("if this lasts, see what the session {APPLICATION_NAME:?} does in pg_stat_activity");
            telemetry.set_state(State::Starting, reason, remedy);
        }
    }
}

/// Asks on a new connection what keeps the relay's statements from finishing.
async fn cause(connector: &Connector) -> Option<Diagnosis> {
    let session = connector.sql(APPLICATION_NAME).await.ok()?;
    if synchronous::standbys(&session).await.ok()?.commits_wait {
        let (reason, remedy) = COMMITS_WAIT;
        return Some(Diagnosis::new(reason, remedy));
    }
    let locks = query::read(&session, "pg_stat_activity");
    let pid: i32 = locks.first(statement!(server, blocking_process), &[&APPLICATION_NAME]).await.ok()??;
    Some(Diagnosis::new(
        format!("walpost is waiting for a lock that the Postgres process {pid} holds"),
        format!(
            "let that transaction finish, or end it with SELECT pg_terminate_backend({pid}); walpost then continues"
        ),
    ))
}

//! Notices a smart shutdown, in which Postgres refuses new connections and waits for the existing ones without telling
//! them. The relay keeps publishing while the application is connected, and leaves when it has gone.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::APPLICATION_NAME;
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::{Connector, ErrorKind, QueryError, SqlSession, query};

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// Checkpoints wait while the server is asked.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The schedule of the checks.
pub(super) struct ShutdownWatch {
    checked_at: Instant,
}

impl ShutdownWatch {
    pub(super) fn new() -> ShutdownWatch {
        ShutdownWatch { checked_at: Instant::now() }
    }

    /// Returns the refusal of the session's server, if that waits only for walpost.
    pub(super) async fn poll(
        &mut self,
        session: &SqlSession,
        connector: &Connector,
    ) -> Result<Option<String>, QueryError> {
        if self.checked_at.elapsed() < CHECK_EVERY {
            return Ok(None);
        }
        self.checked_at = Instant::now();
        let is_alone = match query::read(session, "pg_stat_activity").one(statement!(session, is_alone), &[]).await {
            Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => false,
            is_alone => is_alone?,
        };
        let Some(host) = is_alone.then(|| connector.host_of(session)).flatten() else { return Ok(None) };
        Ok(match timeout(ANSWER_WITHIN, host.sql(APPLICATION_NAME)).await {
            Ok(Err(error)) if error.kind() == ErrorKind::ShuttingDown => Some(error.text()),
            _ => None,
        })
    }
}

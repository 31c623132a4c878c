//! Reports the [strangers] whose rows a session parks, and notices when their gaps can end.

use std::collections::BTreeMap;

use crate::catalog;
use crate::config::Outbox;
use crate::postgres::{QueryError, SqlSession};
use crate::relay::joiner::TableProblem;
use crate::status::State;
use crate::store::strangers;
use crate::units::Lsn;

/// Watches the strangers with which a session began. A new one ends the session.
#[derive(Default)]
pub(super) struct StrangerWatch {
    /// By OID, a position after which the stream has no row of a table that has left the publication.
    left_at: BTreeMap<u32, Lsn>,
    pub problem: TableProblem,
}

impl StrangerWatch {
    /// Returns the reason why the session must begin again, if there is one. `recorded` is the checkpoint's position.
    pub(super) async fn poll(
        &mut self,
        session: &SqlSession,
        config: &Outbox,
        recorded: Lsn,
    ) -> Result<Option<String>, QueryError> {
        if config.list.held.is_empty() {
            return Ok(None);
        }
        let mut strangers = strangers::list(session, config).await?;
        strangers.retain(|stranger| !stranger.is_selected);
        if let Some((_, name)) = config.list.held.iter().find(|(oid, _)| strangers.iter().all(|it| it.oid() != **oid)) {
            return Ok(Some(format!("the rows of {name} are no longer held")));
        }
        self.problem = None;
        for stranger in &strangers {
            let has_no_rows =
                !stranger.is_published && stranger.queue(session, &config.postgres.slot, 2).await?.len() < 2;
            if has_no_rows {
                let now = catalog::identity(session).await?.flush_lsn;
                if recorded >= *self.left_at.entry(stranger.oid()).or_insert(now) {
                    stranger.gap.close(session).await?;
                }
            } else {
                self.left_at.remove(&stranger.oid());
                self.problem.get_or_insert_with(|| (State::Stalled, stranger.problem(&config.postgres.publication)));
            }
        }
        Ok(None)
    }
}

//! Loads the parked messages when a session begins.

use super::{SessionStarter, StartWarning};
use crate::message::router::Router;
use crate::postgres::{Client, ErrorKind, QueryError};
use crate::relay::session::KnownTables;
use crate::store::parked::{self, ParkedStore};
use crate::store::parked_queues::{ParkedQueues, reroute};

impl SessionStarter {
    /// Loads the parked queues. Returns None if `walpost.parked_messages` is missing or the role may not use it.
    pub(super) async fn parked_queues(
        &mut self,
        control: &Client,
        schema_version: Option<i32>,
        tables: &KnownTables,
        store: &ParkedStore,
    ) -> Result<Option<ParkedQueues>, QueryError> {
        let load = async {
            if let Ok(mut router) = Router::new(&self.config) {
                let ordering_scope =
                    |row: &str| reroute::ordering_scope(row, &self.config, &mut router, |was| tables.called(was));
                store.place(control, &mut self.placed, ordering_scope).await?;
                let called = |was: &_| tables.called(was);
                store.correct_topics(control, &mut self.corrected, &self.config, &mut router, called).await?;
            }
            store.advance_epoch(control).await?;
            store.load(control).await
        };
        let why = if schema_version < Some(parked::SINCE_VERSION) {
            "the table does not exist (run `walpost setup`)"
        } else {
            match load.await {
                Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => {
                    "the relay's role may not use it (run `walpost setup --grants ROLE`)"
                }
                queues => return queues.map(Some),
            }
        };
        if self.warned.insert(StartWarning::NoParking) {
            tracing::warn!(
                "nothing can be parked in walpost.parked_messages, because {why}: a message that cannot be sent stops \
                 the relay"
            );
        }
        Ok(None)
    }
}

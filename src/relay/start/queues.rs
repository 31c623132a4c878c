//! Loads the parked messages when a session begins.

use super::{SessionStarter, StartWarning};
use crate::postgres::{Client, ErrorKind, QueryError, grants_command};
use crate::relay::session::KnownTables;
use crate::store::parked::{self, ParkedStore};
use crate::store::parked_queues::ParkedQueues;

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
            let loaded =
                store.load_rerouted(control, &mut self.rerouting, &self.outbox, |was| tables.called(was)).await?;
            if loaded.has_earlier_epoch {
                store.advance_epoch(control).await?;
            }
            Ok::<_, QueryError>(loaded.queues)
        };
        let why = if schema_version < Some(parked::SINCE_VERSION) {
            "the table does not exist (run `walpost setup`)"
        } else {
            match load.await {
                Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => {
                    &format!("the relay's role may not use it (run `{}`)", grants_command())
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

//! Loads the parked messages when a session begins.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::SessionStarter;
use crate::parking::messages::ParkedStore;
use crate::parking::queues::ParkedQueues;
use crate::postgres::replication::protocol::StandbyStatusUpdate;
use crate::postgres::replication::stream::Stream;
use crate::postgres::{Client, QueryError};
use crate::status::{State, Telemetry};
use crate::stream::session::KnownTables;
use crate::units::Lsn;

const STATUS_EVERY: Duration = Duration::from_secs(1);

/// Keeps the slot, and reports the cause, while many parked messages delay the start.
pub(super) struct SlowStart {
    telemetry: Arc<Telemetry>,
    has_many_messages: bool,
}

impl SlowStart {
    pub(super) fn of(starter: &SessionStarter) -> SlowStart {
        SlowStart { telemetry: starter.telemetry.clone(), has_many_messages: !starter.parked_scan_time.is_zero() }
    }

    pub(super) async fn during<T>(self, work: impl Future<Output = T>, stream: &mut Stream) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(done) = timeout(STATUS_EVERY, &mut work).await {
                return done;
            }
            // This update confirms nothing. If it fails, the session finds the stream closed.
            let _ = stream.send_status(&StandbyStatusUpdate::new(stream.received(), Lsn::INVALID)).await;
            if self.has_many_messages {
                let reason = "walpost is reading the parked messages, because it must know which keys they block";
                let remedy = "no action is needed, because new rows are published as soon as that is done";
                self.telemetry.set_state(State::Starting, reason, remedy);
            }
        }
    }
}

impl SessionStarter {
    pub(super) async fn parked_queues(
        &mut self,
        control: &Client,
        tables: &KnownTables,
        store: &ParkedStore,
    ) -> Result<ParkedQueues, QueryError> {
        let loaded = store.load_rerouted(control, &mut self.rerouting, &self.outbox, |was| tables.called(was)).await?;
        if loaded.has_earlier_epoch {
            store.advance_epoch(control).await?;
        }
        Ok(loaded.queues)
    }
}

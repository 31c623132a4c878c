//! Holds the slots of an outbox, so that relays wait as standbys during a replay.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::APPLICATION_NAME;
use crate::catalog::{TableFacts, slot};
use crate::config::Outbox;
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::operations::shards;
use crate::postgres::replication::{connection::Connection, protocol::StandbyStatusUpdate, stream::Stream};
use crate::postgres::{Connector, ErrorKind, SqlSession};
use crate::relay::resume_state::TAKEOVER_DELAY;
use crate::store::checkpoint::{self, CheckpointWriter, HoldingCommand, LastHolderState};
use crate::units::Lsn;

/// This interval is short enough to detect a lost connection before the slot's next holder publishes.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(1);

/// Replication connections that hold the slots, without reading from them or confirming a position.
pub(crate) struct SlotLock {
    /// The keepalive task, which ends when a connection is lost.
    task: JoinHandle<()>,
    writers: Vec<CheckpointWriter>,
}

impl Drop for SlotLock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl SlotLock {
    /// Returns the failure that [`SlotLock::acquire`] would have because of a running relay.
    pub(crate) async fn obstacle(outbox: &Outbox, session: &SqlSession) -> Fallible<Option<Failure>> {
        for outbox in shards::of(session, &outbox.with_all_shards()).await? {
            if slot::facts(session, &outbox.postgres.slot).await?.is_some_and(|slot| slot.active) {
                return Ok(Some(in_use(&outbox.postgres.slot)));
            }
        }
        Ok(None)
    }

    pub(crate) async fn acquire(
        outbox: &Outbox,
        connector: &Connector,
        session: &SqlSession,
        table: &TableFacts,
    ) -> Fallible<SlotLock> {
        let mut held = Vec::new();
        // The rows of a key may have come through any shard, so all shards are locked regardless of `--shard`.
        let whole = &outbox.with_all_shards();
        for outbox in shards::of(session, whole).await? {
            let slot = &outbox.postgres.slot;
            let publication = &outbox.postgres.publication;
            let connection = Connection::connect(connector, APPLICATION_NAME).await?;
            let stream = match connection.start_replication(slot, publication, Lsn::INVALID).await {
                Err(error) if error.kind() == ErrorKind::SlotInUse => return Err(in_use(slot)),
                stream => stream?,
            };
            held.push((outbox, stream));
        }
        if let parked @ 1.. = shards::count_parked(session, whole).await? {
            let reason =
                format!("{parked} messages are parked, and the messages that are queued behind them are not in Kafka");
            let remedy =
                "first retry or discard them (see `walpost parked list`), or publish to another topic with --to";
            return Err(Failure::new(FailureKind::Decision, reason, remedy));
        }
        let mut streams = Vec::new();
        let mut writers = Vec::new();
        let mut signed_off = true;
        let holder = HoldingCommand::Replay.holder();
        for (outbox, stream) in held {
            let slot = &outbox.postgres.slot;
            let publication = &outbox.postgres.publication;
            streams.push(stream);
            let Some(checkpoint) = checkpoint::read(session, slot).await? else { continue };
            signed_off &= checkpoint.state == LastHolderState::SignedOff;
            let version = session.server_version();
            let table = (table.schema.as_str(), table.name.as_str());
            let writer = CheckpointWriter::new(version, publication, table, slot, checkpoint.epoch, holder.as_str());
            // If this process dies, the next relay then waits for the requests that it left in flight.
            if !writer.sign_on(session, None).await? {
                return Err(in_use(slot));
            }
            writers.push(writer);
        }
        if !signed_off {
            tracing::info!(
                "waiting {} s for requests that the last relay may have left in flight, because it did not stop \
                 gracefully",
                TAKEOVER_DELAY.as_secs()
            );
            sleep(TAKEOVER_DELAY).await;
        }
        Ok(SlotLock { task: tokio::spawn(async move { keep_alive(&mut streams).await }), writers })
    }

    /// Records that nothing is in flight, so that the next relay can start immediately.
    pub(crate) async fn sign_off(&self, session: &SqlSession) {
        for writer in &self.writers {
            if let Err(error) = writer.sign_off(session).await {
                tracing::warn!(
                    "the next relay will wait {} s before it publishes: {}",
                    TAKEOVER_DELAY.as_secs(),
                    error.text()
                );
            }
        }
    }

    /// Returns when the slots are no longer held, and never if there is no lock. It is cancel-safe.
    pub(crate) async fn lost(held: &mut Option<SlotLock>) {
        match held {
            Some(held) => _ = (&mut held.task).await,
            None => std::future::pending().await,
        }
    }
}

async fn keep_alive(streams: &mut [Stream]) {
    loop {
        for stream in &mut *streams {
            let silent = StandbyStatusUpdate::new(Lsn::INVALID, Lsn::INVALID);
            if let Err(error) = stream.send_status(&silent).await {
                tracing::warn!("the connection that held a slot was lost: {error}");
                return;
            }
        }
        sleep(KEEPALIVE_EVERY).await;
    }
}

fn in_use(slot: &str) -> Failure {
    let reason =
        format!("slot {slot} is in use, so old records would be mixed with new records that have the same key");
    let remedy = "stop the relay and its standbys, run this command, and start them again (Postgres retains new rows in the \
        meantime); or publish to another topic with --to";
    Failure::new(FailureKind::Temporary, reason, remedy)
}

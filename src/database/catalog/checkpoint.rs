//! Reads `walpost.checkpoint`. `state::checkpoint` writes it.

use futures_util::future::join;
use serde::Deserialize;

use super::fingerprint::StoredFingerprint;
pub use crate::database::encoding::holder::CheckpointHolder;
pub use crate::database::encoding::holder::HoldingCommand;
use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

/// The version of the schema `walpost` that this release reads and writes.
pub const SCHEMA_VERSION: i32 = 2;

/// A slot's row in `walpost.checkpoint`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct Checkpoint {
    pub slot_name: String,
    pub relay_name: String,
    pub system_identifier: String,
    pub timeline: u32,
    pub database_oid: u32,
    pub table_oid: u32,
    /// `None` until a relay has connected to Kafka.
    pub kafka_cluster_id: Option<String>,
    /// The [fingerprint](mod@super::fingerprint) of the publication and the table at the start of the epoch.
    pub fingerprint: StoredFingerprint,
    pub epoch: i64,
    pub confirmed_lsn: Lsn,
    /// Every row with an older `xmin` has been published. `None` if no such transaction id is known.
    pub horizon: Option<u64>,
    /// A transaction id that becomes the horizon once `confirmed_lsn` reaches the LSN.
    pub pending: Option<(u64, Lsn)>,
    pub state: LastHolderState,
    /// The time since the row was written, according to the server's clock.
    pub age_seconds: f64,
    /// The process that set the state.
    pub holder: Option<CheckpointHolder>,
    /// Whether a topic check stopped the only run before its first record. This is stored with the table's definition.
    #[serde(skip)]
    pub was_refused: bool,
}

impl Checkpoint {
    /// Returns whether no relay has streamed from the slot yet. The cluster id is not sufficient to decide that,
    /// because `setup --adopt` clears it.
    pub fn is_unused(&self) -> bool {
        self.was_refused
            || self.kafka_cluster_id.is_none() && self.pending.is_none() && self.state != LastHolderState::Streaming
    }

    /// Returns whether `command` set the state.
    pub fn was_set_by(&self, command: HoldingCommand) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.command == Some(command))
    }
}

/// The state that the slot's last holder wrote to the checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LastHolderState {
    /// A relay is streaming, or it crashed while streaming.
    #[default]
    Streaming,
    /// The last holder stopped gracefully, so the next holder need not wait for its requests to Kafka.
    SignedOff,
    /// A recovery is running or was interrupted, so no relay may stream.
    Recovering,
}

impl LastHolderState {
    pub fn as_str(self) -> &'static str {
        match self {
            LastHolderState::Streaming => "streaming",
            LastHolderState::SignedOff => "signed_off",
            LastHolderState::Recovering => "recovering",
        }
    }
}

/// Returns the version of the schema `walpost`, or `None` if it has not been set up.
pub async fn schema_version(client: &Client) -> Result<Option<i32>, QueryError> {
    match known_version(client).await {
        Ok(version) => Ok(Some(version)),
        Err(QueryError::NotSetUp { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn known_version(client: &Client) -> Result<i32, QueryError> {
    match query::checkpoint(client, "read").first(statement!(checkpoint, version), &[]).await?.flatten() {
        None => Err(QueryError::Unversioned),
        Some(found) if found > SCHEMA_VERSION => Err(QueryError::TooNew { found }),
        Some(found) => Ok(found),
    }
}

/// Returns the slots from which a relay from before 0.5.0 is streaming. This works with every format.
pub(crate) async fn early_relays(client: &Client) -> Result<Vec<String>, QueryError> {
    query::checkpoint(client, "read").all(statement!(checkpoint, early_relays), &[]).await
}

/// Returns the checkpoint of a slot, or `None` if it has none yet.
pub async fn read(client: &Client, slot: &str) -> Result<Option<Checkpoint>, QueryError> {
    Ok(read_with_version(client, slot).await?.1)
}

pub(super) async fn read_with_version(client: &Client, slot: &str) -> Result<(i32, Option<Checkpoint>), QueryError> {
    let params: query::Params<'_> = &[&slot];
    let reading = query::checkpoint(client, "read").json(statement!(checkpoint, read), params);
    let (version, checkpoint) = join(known_version(client), reading).await;
    Ok((version?, checkpoint?))
}

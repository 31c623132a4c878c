//! Reads `walpost.checkpoint`. `store::checkpoint` writes it.

use serde::Deserialize;

use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

/// The version of schema `walpost` that this program reads and writes.
pub const SCHEMA_VERSION: i32 = 2;

/// The checkpoint of a slot.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct Checkpoint {
    pub slot_name: String,
    pub relay_name: String,
    pub system_identifier: String,
    pub timeline: u32,
    pub database_oid: u32,
    pub table_oid: u32,
    /// None until the first run has met the cluster.
    pub kafka_cluster_id: Option<String>,
    /// Of the publication and the table, when the epoch began; see [`mod@super::fingerprint`].
    pub fingerprint: String,
    pub epoch: i64,
    pub confirmed_lsn: Lsn,
    /// Every row whose `xmin` is older has been published. None: unknown.
    pub horizon: Option<u64>,
    /// Becomes the horizon once `confirmed_lsn` has reached the LSN.
    pub pending: Option<(u64, Lsn)>,
    pub state: CheckpointState,
    /// How long ago the row was written, by the server's clock.
    pub age_seconds: f64,
    /// The process that set the state.
    pub holder: Option<String>,
    /// The only run was stopped by the check of a topic before its first record. This is stored with the table's definition.
    #[serde(skip)]
    pub was_refused: bool,
}

impl Checkpoint {
    /// No relay has streamed from the slot yet. `setup --adopt` forgets the cluster, but not what a relay has recorded.
    pub fn is_unused(&self) -> bool {
        self.was_refused
            || self.kafka_cluster_id.is_none() && self.pending.is_none() && self.state != CheckpointState::Streaming
    }
}

/// What the last holder of the slot left in the checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckpointState {
    /// A relay streams, or died while it did.
    #[default]
    Streaming,
    /// The last holder stopped gracefully: the next holder need not wait for its requests.
    SignedOff,
    /// A recovery is running, or was interrupted: nothing may stream.
    Recovering,
}

impl CheckpointState {
    pub fn as_str(self) -> &'static str {
        match self {
            CheckpointState::Streaming => "streaming",
            CheckpointState::SignedOff => "signed_off",
            CheckpointState::Recovering => "recovering",
        }
    }
}

/// The version of schema `walpost`; None: it was never set up.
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

/// The checkpoint of a slot; None: there is none yet.
pub async fn read(client: &Client, slot: &str) -> Result<Option<Checkpoint>, QueryError> {
    Ok(read_with_version(client, slot).await?.1)
}

pub(super) async fn read_with_version(client: &Client, slot: &str) -> Result<(i32, Option<Checkpoint>), QueryError> {
    let version = known_version(client).await?;
    Ok((version, query::checkpoint(client, "read").json(statement!(checkpoint, read), &[&slot]).await?))
}

//! The status of the relay that holds the slot, in `walpost.checkpoint.leader_status`. Relays do not connect to each
//! other, so this is how a standby and `doctor` learn that the leader is blocked. No decision about the slot or the
//! checkpoint may depend on it.

use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::postgres::{Client, ErrorKind, QueryError, query};

/// The status that a leader writes about itself.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub(crate) struct LeaderReport {
    /// The address of its admin server.
    pub http: Option<String>,
    pub state: &'static str,
    pub reason: String,
    pub remedy: Option<String>,
    pub parked: serde_json::Value,
    pub cleanup_error: Option<String>,
    pub warnings: serde_json::Value,
}

/// Reads the leader as a JSON object with its `name` and, if it has written one, the fields of its [`LeaderReport`].
/// Returns `None` if the slot is idle or another program reads it.
pub(crate) async fn read<T: DeserializeOwned>(client: &Client, slot: &str) -> Result<Option<T>, QueryError> {
    query::checkpoint(client, "read").recurring().json(statement!(leader, read), &[&slot]).await
}

/// Writes the leader's status, provided that the checkpoint belongs to `holder`.
pub(crate) async fn write(client: &Client, slot: &str, holder: &str, report: &LeaderReport) -> Result<(), QueryError> {
    let params: query::Params<'_> = &[&slot, &holder, &serde_json::json!(report).to_string()];
    query::checkpoint(client, "write").execute(statement!(leader, write), params).await.map(drop)
}

/// Asks standbys to leave the slot alone while the leader reconnects. The reservation ends with the session, which the
/// server itself closes after it has been idle for ten seconds.
pub(crate) async fn reserve_slot(client: &Client, slot: &str) -> Result<(), QueryError> {
    query::to(client, "reserve", "the slot").execute(statement!(leader, reserve_slot), &[&slot]).await.map(drop)
}

/// Returns whether another session has called [`reserve_slot`].
pub(crate) async fn is_slot_reserved(client: &Client, slot: &str) -> Result<bool, QueryError> {
    query::read(client, "pg_locks").one(statement!(leader, is_slot_reserved), &[&slot]).await
}

/// Asks the leader to record its position even while it is idle, until this session ends. The request fails silently if
/// the leader is checking for it at that moment, so the caller repeats it.
pub(crate) async fn await_checkpoints(client: &Client, slot: &str) -> Result<(), QueryError> {
    let asked =
        query::to(client, "ask for", "checkpoints").execute(statement!(leader, await_checkpoints), &[&slot]).await;
    match asked {
        Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => Ok(()),
        asked => asked.map(drop),
    }
}

/// Returns whether another session has called [`await_checkpoints`].
pub(crate) async fn are_checkpoints_awaited(client: &Client, slot: &str) -> Result<bool, QueryError> {
    match query::read(client, "an advisory lock").one(statement!(leader, are_checkpoints_awaited), &[&slot]).await {
        Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => Ok(false),
        is_awaited => is_awaited,
    }
}

/// Requests of a previous leader that crashed may still reach the brokers for this long.
pub(crate) const ACQUISITION_DELAY: Duration = Duration::from_secs(5);

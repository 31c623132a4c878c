//! Reads and writes `walpost.checkpoint.notes`, a JSON object with the facts that a relay needs after a failover. They
//! travel in the WAL like the checkpoint, and outlast its epochs.
//!
//! A write waits neither for the disk nor for a standby, and so must not be part of a larger transaction. It becomes
//! durable with the next checkpoint.

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use crate::database::encoding::notes::Note;
use crate::postgres::{Client, QueryError, query};

/// Returns one note of a slot.
pub(crate) async fn read<T: DeserializeOwned>(
    client: &Client,
    slot: &str,
    note: Note,
) -> Result<Option<T>, QueryError> {
    query::checkpoint(client, "read").json(statement!(notes, read), &[&slot, &note.key()]).await
}

/// Replaces one note of a slot. Returns false if the checkpoint does not exist.
pub(crate) async fn write(
    client: &Client,
    slot: &str,
    note: Note,
    value: &(impl Serialize + Sync),
) -> Result<bool, QueryError> {
    let value = serde_json::json!(value).to_string();
    super::checkpoint::execute(client, statement!(notes, write), &[&slot, &note.key(), &value]).await
}

//! Tells a database from its copies. A disk snapshot has the original's slot, checkpoint and identity, so it differs only
//! in the hosts through which it is reached.

use super::notes;
use crate::database::encoding;
use crate::database::state::recovery_note::RecoveryNote;
use crate::diagnosis::Diagnosis;
use crate::postgres::{Client, HostList, QueryError};

/// Returns a diagnosis if the last relay of the slot was configured with none of `hosts`.
pub(crate) async fn possible_copy(
    client: &Client,
    slot: &str,
    hosts: &HostList,
) -> Result<Option<Diagnosis>, QueryError> {
    let Some(note) = read(client, slot).await? else { return Ok(None) };
    if note.accepts(hosts) {
        return Ok(None);
    }
    let known = note.hosts.map_or("another address".to_owned(), |known| known.join(", "));
    Ok(Some(Diagnosis::new(
        format!(
            "the database at {} may be a copy, because the last relay of slot {slot} reached it at {known}",
            hosts.names.join(", ")
        ),
        "if it is a copy beside the original, give it its own topics or Kafka cluster first. Then, or if the database \
         has moved, stop any relay that streams from it, and run `walpost setup --adopt` with the relay's settings. If \
         only the address differs, keep that relay's hosts in the connection string instead",
    )))
}

/// Lets the next relay of the slot use any hosts.
pub(super) async fn forget(client: &Client, slot: &str) -> Result<(), QueryError> {
    if let Some(note) = read(client, slot).await? {
        let note = RecoveryNote { hosts: Some(Vec::new()), ..note };
        notes::write(client, slot, RecoveryNote::KEY, &note).await?;
    }
    Ok(())
}

/// Returns `None` if the checkpoint cannot be read. Nothing is published then, and the caller's next step says why.
async fn read(client: &Client, slot: &str) -> Result<Option<RecoveryNote>, QueryError> {
    if !encoding::is_set_up(client).await? {
        return Ok(None);
    }
    match notes::read(client, slot, RecoveryNote::KEY).await {
        Err(error) if error.is_absent() => Ok(None),
        note => note,
    }
}

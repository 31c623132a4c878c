//! Tells a database from its copies. A disk snapshot has the original's slot, checkpoint and identity. However, no relay
//! streams from it, its server has another start time, and it is reached through other hosts. The hosts matter only
//! after a restart or a failover, when they are all that remains the same.

use super::{leader, notes};
use crate::database::encoding;
use crate::database::state::recovery_note::RecoveryNote;
use crate::diagnosis::Diagnosis;
use crate::postgres::{Client, ErrorKind, HostList, QueryError, query};

/// Returns a diagnosis if nothing shows that `hosts` lead to the database that the relays of the slot have served.
pub(crate) async fn possible_copy(
    client: &Client,
    slot: &str,
    hosts: &HostList,
) -> Result<Option<Diagnosis>, QueryError> {
    let Some(note) = read(client, slot).await? else { return Ok(None) };
    if note.accepts(hosts) || is_original(client, slot).await? {
        return Ok(None);
    }
    let known = note.hosts.map_or("another address".to_owned(), |known| known.join(", "));
    Ok(Some(Diagnosis::new(
        format!(
            "the database at {} may be a copy, because the relays of slot {slot} reached it at {known}, and none has \
             used it since its server was started",
            hosts.names.join(", ")
        ),
        "if it is a copy beside the original, give it its own topics or Kafka cluster first. Then, or if the database \
         has moved, run `walpost setup --adopt` with the relay's settings. If only the address differs, you can instead \
         start a relay once with the former one",
    )))
}

async fn is_original(client: &Client, slot: &str) -> Result<bool, QueryError> {
    if leader::read::<serde::de::IgnoredAny>(client, slot).await?.is_some() {
        return Ok(true);
    }
    query::checkpoint(client, "read").one(statement!(hosts, is_original), &[&slot]).await
}

/// Stores the hosts of a relay that was accepted, so that it is also accepted after a restart of Postgres. The leader
/// keeps them for as long as this session lasts.
pub(crate) async fn add(client: &Client, slot: &str, hosts: &[String]) -> Result<(), QueryError> {
    let checkpoint = query::checkpoint(client, "write");
    unless_unavailable(checkpoint.execute(statement!(hosts, hold), &[&slot, &hosts]).await)?;
    unless_unavailable(checkpoint.execute(statement!(hosts, add), &[&slot, &hosts]).await)
}

/// Removes the hosts that neither the leader nor a standby uses, because a copy could later appear there.
pub(crate) async fn forget_unused(client: &Client, slot: &str, own: &[String]) -> Result<(), QueryError> {
    let checkpoint = query::checkpoint(client, "write");
    unless_unavailable(checkpoint.execute(statement!(hosts, forget_unused), &[&slot, &own]).await)
}

/// A server can deny advisory locks, and a missing schema or privilege is reported by the next step of the start.
fn unless_unavailable(outcome: Result<u64, QueryError>) -> Result<(), QueryError> {
    match outcome {
        Err(error) if error.is_absent() || error.kind() == Some(ErrorKind::NotPermitted) => Ok(()),
        outcome => outcome.map(drop),
    }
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

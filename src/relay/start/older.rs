//! Rows that the slot will never send: from before it, or from before what is published.

use super::*;
use crate::catalog::fingerprint;
use crate::catalog::publication_age::{Unrecorded, Younger};
use crate::store::backlog;

impl Starter {
    /// The stream ended at a change that is older than the publication.
    pub fn publication_was_unknown(&mut self) {
        self.is_older = true;
    }

    /// The slot's record, or the one that it would have if it may leave out rows.
    pub(super) async fn recorded_or_lacking(
        &mut self,
        client: &Session,
        slot: Unrecorded<'_>,
        record: Option<Checkpoint>,
    ) -> Result<Option<Checkpoint>, StartBlocked> {
        let Some(mut record) = record else {
            // The stream itself will tell what the catalogs do not.
            return slot.lacking(client, None).await.map_err(catalog_trouble);
        };
        if std::mem::take(&mut self.is_older) && record.fingerprint == slot.fingerprint {
            let name = &self.config.postgres.slot;
            checkpoint::mark_older(client, name, slot.fingerprint).await.map_err(checkpoint_trouble)?;
            record.fingerprint = fingerprint::lacking(slot.fingerprint, Younger::Publication);
        }
        Ok(Some(record))
    }
}

/// Where nothing is recorded, nobody could say either that a person has decided: so the relay goes on.
pub(super) async fn warn(client: &Session, slot: Unrecorded<'_>) -> Result<(), StartBlocked> {
    if slot.lacking(client, None).await.map_err(catalog_trouble)?.is_some() {
        tracing::warn!(
            "the slot {:?} may be older than its publication, or than the outbox's entry in it: rows that committed before that are not sent; \
             `walpost setup` says how many",
            slot.config.postgres.slot
        );
    }
    Ok(())
}

/// At the first start of a relay: rows that a polling relay has left are in no stream.
pub(super) async fn warn_of_backlog(client: &Session, slot: &str, table: &TableFacts) -> Result<(), StartBlocked> {
    if let Some(rows) = backlog::of_slot(client, slot, table).await.map_err(catalog_trouble)? {
        tracing::warn!("{rows}; {}", backlog::REMEDY);
    }
    Ok(())
}

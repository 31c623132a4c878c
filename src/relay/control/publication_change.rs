//! Handles a fingerprint that has changed during a session.

use crate::config::Outbox;
use crate::database::catalog::fingerprint::{PublicationChange, StoredFingerprint, difference, only_name_differs};
use crate::database::catalog::{self, TableFacts, history, renaming};
use crate::database::state::table_list::{self, some_of};
use crate::database::state::{checkpoint, owner};
use crate::diagnosis::Diagnosis;
use crate::features::joining::added_entries;
use crate::names::TableName;
use crate::postgres::query::within;
use crate::postgres::{QueryError, SqlSession};

/// Updates the checkpoint for the tables that have come or gone. Returns false if rows may be missing.
pub(super) async fn follow(session: &SqlSession, outbox: &Outbox, recorded: &TableFacts) -> Result<bool, QueryError> {
    let version = session.server_version();
    Ok(added_entries::accept(session, version, outbox).await?
        || table_list::follow(session, version, outbox, recorded, &[]).await?
        // A table may have been added between these two steps.
        || added_entries::accept(session, version, outbox).await?)
}

/// Records that events were streamed as rows of an ancestor. The catalogs may no longer show that.
pub(super) async fn record_ancestor(
    session: &SqlSession,
    slot: &str,
    ancestor: &TableName,
) -> Result<Diagnosis, QueryError> {
    if let Some(stored) = checkpoint::read(session, slot).await? {
        checkpoint::mark_changed(session, slot, &stored.fingerprint, None).await?;
    }
    let change = PublicationChange::Ancestor;
    Ok(Diagnosis {
        reason: format!("events were streamed as rows of {}: {change}", some_of(&[ancestor.to_string()])),
        remedy: history::remedy_for(&[change]),
    })
}

/// Describes a change that may have cost no rows. The next session decides that, so it is not recorded yet.
pub(super) async fn harmless_reason(
    session: &SqlSession,
    outbox: &Outbox,
    table_oid: u32,
    recorded: &StoredFingerprint,
    now: &str,
) -> Option<String> {
    if within(owner::has_changed(session, outbox)).await.unwrap_or(false) {
        return Some("the publication has a new owner".to_owned());
    }
    if !only_name_differs(recorded, now) {
        return None;
    }
    let new_name = async {
        let named = catalog::recorded_table(session, outbox).await?;
        renaming::new_name(session, outbox, &named, table_oid).await
    };
    Some(format!("the table was renamed to {}", within(new_name).await.ok()??))
}

pub(super) fn publication_changed(recorded: &StoredFingerprint, now: &str) -> Diagnosis {
    let changes = difference(recorded, now);
    Diagnosis {
        reason: format!("the publication was changed while rows were being read: {changes}"),
        remedy: history::remedy_for(&changes.0),
    }
}

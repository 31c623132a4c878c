//! Explains why the fingerprint has changed during a session.

use super::ControlConnectionEvent;
use crate::catalog::fingerprint::{StoredFingerprint, difference, only_entries_differ, only_name_differs};
use crate::catalog::{self, history, renaming};
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::postgres::SqlSession;
use crate::postgres::query::within;
use crate::store::owner;

/// Describes a change that may have cost no rows. The next session decides that, so it is not recorded yet.
pub(super) async fn harmless_reason(
    session: &SqlSession,
    config: &Outbox,
    table_oid: u32,
    recorded: &StoredFingerprint,
    now: &str,
) -> Option<String> {
    if within(owner::has_changed(session, config)).await.unwrap_or(false) {
        // The next session also decides again which rows need receipts.
        return Some("the publication has a new owner".to_owned());
    }
    // A relay of several tables follows its publication within the session.
    if !config.kind().tables_can_change()
        && (recorded.entry_before_others(now).is_some() || config.list.is_shared && only_entries_differ(recorded, now))
    {
        return Some("the publication's tables have changed".to_owned());
    }
    if !only_name_differs(recorded, now) {
        return None;
    }
    let new_name = async {
        let named = catalog::recorded_table(session, config).await?;
        renaming::new_name(session, config, &named, table_oid).await
    };
    Some(format!("the table was renamed to {}", within(new_name).await.ok()??))
}

pub(super) fn publication_changed(recorded: &StoredFingerprint, now: &str) -> ControlConnectionEvent {
    let changes = difference(recorded, now);
    ControlConnectionEvent::PublicationChanged(Diagnosis {
        reason: format!("the publication was changed while rows were being read: {changes}"),
        remedy: history::remedy_for(&changes.0),
    })
}

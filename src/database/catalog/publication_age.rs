//! Determines whether a slot without a checkpoint can send every row that was committed after its position.
//!
//! A slot sees the catalogs as they were at each change. It therefore does not find a publication that was created
//! later, which is an error up to PostgreSQL 17 and a warning from 18 on. It also silently omits the rows of a table
//! that was added to the publication later.

use std::time::Duration;

use tokio::time::timeout;

use super::checkpoint::{Checkpoint, LastHolderState};
pub(crate) use super::fingerprint::ObjectNewerThanSlot;
use super::fingerprint::StoredFingerprint;
use super::{COLUMN_LISTS, Inspection};
use crate::config::{Outbox, Settings};
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::Frame;
use crate::postgres::{Client, Connector, QueryError, StreamError, query};
use crate::units::Lsn;

/// How long to wait for the first change to a published table, which other changes may precede.
const FIRST_CHANGE_WITHIN: Duration = Duration::from_secs(10);

/// Whether the slot sends every row, according to the catalogs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotCoverage {
    /// Every row is sent.
    Complete,
    /// Some rows may be omitted.
    Lacks(ObjectNewerThanSlot),
    /// The publication was created together with the table's entry, possibly before the slot, whose `catalog_xmin` may
    /// be inherited from an older slot. If so, every row is sent. Otherwise, the stream fails at its first change.
    Undecided,
}

/// Returns an implied checkpoint for a slot that has none and may omit rows, or `None` if the slot sends every row. The
/// checkpoint identifies those rows, and is evaluated like a stored one.
///
/// If the catalogs are inconclusive and `ask_stream` is set, this reads from an idle slot without confirming anything.
pub(crate) async fn implied_checkpoint(
    client: &Client,
    outbox: &Outbox,
    inspection: &Inspection,
    ask_stream: bool,
) -> Result<Option<Checkpoint>, QueryError> {
    let Inspection { slot: Some(slot), identity, version, .. } = inspection else { return Ok(None) };
    let is_ours = slot.plugin.as_deref() == Some("pgoutput") && slot.database.as_ref() == Some(&identity.database);
    let (Some(confirmed_lsn), None, true) = (slot.confirmed_flush_lsn, slot.lost(), is_ours) else { return Ok(None) };
    let table_oid = inspection.table().map_or(0, |table| table.oid);
    if table_oid == 0 && !outbox.kind().requires_its_table() && inspection.publication.is_some() {
        return Ok(None);
    }
    let in_schema = if *version >= COLUMN_LISTS { statement!(publication_age, schemas) } else { "" };
    let statement = statement!(publication_age, publication_age).replace("{in_schema}", in_schema);
    let read = query::read(client, "the age of the publication");
    let ages: Option<(_, _, _, Option<i64>)> =
        read.first(&statement, &[&slot.name, &outbox.postgres.publication, &table_oid]).await?;
    // There is no row if the slot has just been dropped.
    let Some((publication_is_older, table_is_older, at_once, catalog_xmin)) = ages else { return Ok(None) };
    let younger = match judge(publication_is_older, table_is_older, at_once) {
        SlotCoverage::Lacks(younger) => younger,
        SlotCoverage::Undecided if ask_stream && !slot.active && stream_fails(outbox, identity.flush_lsn).await => {
            ObjectNewerThanSlot::Publication
        }
        SlotCoverage::Complete | SlotCoverage::Undecided => return Ok(None),
    };
    Ok(Some(Checkpoint {
        slot_name: slot.name.clone(),
        relay_name: outbox.name.clone(),
        system_identifier: identity.system_identifier.clone(),
        timeline: identity.timeline.unwrap_or_default(),
        database_oid: identity.database_oid,
        table_oid: inspection.recorded.oid,
        fingerprint: StoredFingerprint::from(inspection.fingerprint.as_str()).changed(Some(younger)),
        confirmed_lsn,
        // No row that the slot can still send was written by an older transaction.
        horizon: catalog_xmin.and_then(|id| u64::try_from(id).ok()),
        state: LastHolderState::SignedOff,
        ..Default::default()
    }))
}

/// Returns whether the stream reports that the publication did not exist at the first change before `end`.
async fn stream_fails(settings: &Settings, end: Lsn) -> bool {
    let slot = &settings.postgres.slot;
    let publication = &settings.postgres.publication;
    let Ok(connector) = Connector::new(&settings.postgres) else { return false };
    let Ok(connection) = Connection::connect(&connector, "walpost look").await else { return false };
    let Ok(mut stream) = connection.start_replication(slot, publication, Lsn::INVALID).await else { return false };
    let first_change = async {
        loop {
            match stream.next()? {
                None => _ = stream.readable().await?,
                // The messages before the first relation or row do not depend on the publication.
                Some(Frame::XLogData { data, .. }) if matches!(data.first(), Some(b'R' | b'I')) => return Ok(()),
                Some(frame) if frame.received() >= end => return Ok(()),
                Some(_) => {}
            }
        }
    };
    let outcome = timeout(FIRST_CHANGE_WITHIN, first_change).await;
    // Finishing the stream releases the slot for the next reader.
    let _ = stream.finish().await;
    matches!(outcome, Ok(Err(StreamError::Server(error))) if error.is_unknown_publication())
}

fn judge(publication_is_older: bool, table_is_older: bool, at_once: bool) -> SlotCoverage {
    match (publication_is_older, table_is_older) {
        (true, true) => SlotCoverage::Complete,
        (false, false) if at_once => SlotCoverage::Undecided,
        (false, false) => SlotCoverage::Lacks(ObjectNewerThanSlot::Publication),
        (true, false) | (false, true) => SlotCoverage::Lacks(ObjectNewerThanSlot::Table),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_may_lack_rows_unless_the_publication_is_provably_older() {
        for at_once in [true, false] {
            assert_eq!(judge(true, true, at_once), SlotCoverage::Complete);
            assert_eq!(judge(true, false, at_once), SlotCoverage::Lacks(ObjectNewerThanSlot::Table));
            assert_eq!(judge(false, true, at_once), SlotCoverage::Lacks(ObjectNewerThanSlot::Table));
        }
        assert_eq!(judge(false, false, true), SlotCoverage::Undecided);
        assert_eq!(judge(false, false, false), SlotCoverage::Lacks(ObjectNewerThanSlot::Publication));
    }
}

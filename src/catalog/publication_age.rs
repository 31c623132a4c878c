//! Whether a slot that nobody recorded can send every row that committed behind its position. It reads the catalogs as of each change: a
//! publication that was made later is not found (an error up to PostgreSQL 17, a warning from 18 on), and rows of a table that
//! came into it later are left out in silence.

use std::time::Duration;

use tokio::time::timeout;

use super::checkpoint::{Checkpoint, CheckpointState};
pub use super::fingerprint::NewerThanSlot;
use super::{COLUMN_LISTS, Inspection, fingerprint};
use crate::config::Config;
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::Frame;
use crate::postgres::{Client, Connector, QueryError, StreamError, query};
use crate::units::Lsn;

/// The first change of a published table comes at once; other changes may lie before it.
const FIRST_CHANGE_WITHIN: Duration = Duration::from_secs(10);

/// Whether the slot sends every row, according to the catalogs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotCoverage {
    /// Every row is sent.
    Complete,
    /// Some may be left out.
    Lacks(NewerThanSlot),
    /// Table and publication were written at once, and perhaps before the slot was made: its catalog_xmin may be that of an older slot.
    /// Then every row is sent; else the stream ends at its first change.
    Undecided,
}

/// The checkpoint that a slot without one would have if it may leave out rows. It is judged like any other, and identifies those rows.
/// None: the slot sends all. With `ask_stream`, an idle slot is read if the catalogs cannot decide; that confirms nothing.
pub async fn implied_checkpoint(
    client: &Client,
    config: &Config,
    inspection: &Inspection,
    ask_stream: bool,
) -> Result<Option<Checkpoint>, QueryError> {
    let Inspection { slot: Some(slot), identity, version, .. } = inspection else { return Ok(None) };
    let is_ours = slot.plugin.as_deref() == Some("pgoutput") && slot.database.as_ref() == Some(&identity.database);
    let (Some(confirmed_lsn), None, true) = (slot.confirmed_flush_lsn, slot.lost(), is_ours) else { return Ok(None) };
    let table_oid = inspection.table().map_or(0, |table| table.oid);
    let in_schema = if *version >= COLUMN_LISTS { statement!(publication_age, schemas) } else { "" };
    let statement = statement!(publication_age, publication_age).replace("{in_schema}", in_schema);
    let read = query::read(client, "the age of the publication");
    let ages: Option<(_, _, _, Option<i64>)> =
        read.first(&statement, &[&slot.name, &config.postgres.publication, &table_oid]).await?;
    // No row: the slot was dropped just now.
    let Some((publication_is_older, table_is_older, at_once, catalog_xmin)) = ages else { return Ok(None) };
    let younger = match judge(publication_is_older, table_is_older, at_once) {
        SlotCoverage::Lacks(younger) => younger,
        SlotCoverage::Undecided if ask_stream && !slot.active && stream_fails(config, identity.flush_lsn).await => {
            NewerThanSlot::Publication
        }
        SlotCoverage::Complete | SlotCoverage::Undecided => return Ok(None),
    };
    Ok(Some(Checkpoint {
        slot_name: slot.name.clone(),
        relay_name: config.name.clone(),
        system_identifier: identity.system_identifier.clone(),
        timeline: identity.timeline.unwrap_or_default(),
        database_oid: identity.database_oid,
        table_oid,
        fingerprint: fingerprint::lacking(&inspection.fingerprint, younger),
        confirmed_lsn,
        // No row that the slot can still send was written by an older transaction.
        horizon: catalog_xmin.and_then(|id| u64::try_from(id).ok()),
        state: CheckpointState::SignedOff,
        ..Default::default()
    }))
}

/// Whether the stream reports that the publication did not exist at the first change before `end`.
async fn stream_fails(config: &Config, end: Lsn) -> bool {
    let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
    let Ok(connector) = Connector::new(&config.postgres) else { return false };
    let Ok(connection) = Connection::connect(&connector, "walpost look").await else { return false };
    let Ok(mut stream) = connection.start_replication(slot, publication, Lsn::INVALID).await else { return false };
    let first_change = async {
        loop {
            match stream.next()? {
                None => _ = stream.readable().await?,
                // A relation or a row: what comes before them does not depend on publications.
                Some(Frame::XLogData { data, .. }) if matches!(data.first(), Some(b'R' | b'I')) => return Ok(()),
                Some(frame) if frame.received() >= end => return Ok(()),
                Some(_) => {}
            }
        }
    };
    let outcome = timeout(FIRST_CHANGE_WITHIN, first_change).await;
    // So that the next reader finds the slot free.
    let _ = stream.finish().await;
    matches!(outcome, Ok(Err(StreamError::Server(error))) if error.is_unknown_publication())
}

fn judge(publication_is_older: bool, table_is_older: bool, at_once: bool) -> SlotCoverage {
    match (publication_is_older, table_is_older) {
        (true, true) => SlotCoverage::Complete,
        (false, false) if at_once => SlotCoverage::Undecided,
        (false, false) => SlotCoverage::Lacks(NewerThanSlot::Publication),
        (true, false) | (false, true) => SlotCoverage::Lacks(NewerThanSlot::Table),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_shown_to_be_older_may_lack_rows() {
        for at_once in [true, false] {
            assert_eq!(judge(true, true, at_once), SlotCoverage::Complete);
            assert_eq!(judge(true, false, at_once), SlotCoverage::Lacks(NewerThanSlot::Table));
            assert_eq!(judge(false, true, at_once), SlotCoverage::Lacks(NewerThanSlot::Table));
        }
        assert_eq!(judge(false, false, true), SlotCoverage::Undecided);
        assert_eq!(judge(false, false, false), SlotCoverage::Lacks(NewerThanSlot::Publication));
    }
}

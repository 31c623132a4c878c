//! Whether a slot that nobody recorded can send every row that committed behind its position. It reads the catalogs as of each change: a
//! publication that was made later is not found (an error up to PostgreSQL 17, a warning from 18 on), and rows of a table that
//! came into it later are left out in silence.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::fingerprint;
use super::slot::SlotFacts;
use super::{COLUMN_LISTS, CatalogError, Identity};
use crate::config::Config;
use crate::names::statement_of;
use crate::postgres::Connector;
use crate::postgres::error::{ServerError, StreamError};
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::Frame;
use crate::store::checkpoint::{Checkpoint, State};
use crate::units::Lsn;

/// The first change of a published table comes at once; other changes may lie before it.
const FIRST_CHANGE_WITHIN: Duration = Duration::from_secs(10);

/// Whether a stream says that the publication did not exist yet where the slot stands: an error up to PostgreSQL 17, and a warning from 18 on.
/// A standby that is waited for is a warning with the same code.
pub fn is_unknown_publication(said: &ServerError) -> bool {
    if is_warning(said) { said.routine.as_deref() == Some("LoadPublications") } else { said.sqlstate == "42704" }
}

pub fn is_warning(said: &ServerError) -> bool {
    said.severity == "WARNING"
}

/// What the slot is older than.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Younger {
    Publication,
    /// Its place in the publication, or what of it is published.
    Table,
}

/// What the catalogs tell of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Coverage {
    /// Every row is sent.
    Complete,
    /// Some may be left out.
    Lacks(Younger),
    /// Table and publication were written at once, and perhaps before the slot was made: its catalog_xmin may be that of an older slot.
    /// Then every row is sent; else the stream ends at its first change.
    ToldByStream,
}

/// A slot without a record, and what it is to be read with.
#[derive(Clone, Copy, Debug)]
pub struct Unrecorded<'a> {
    pub config: &'a Config,
    /// The server's.
    pub version: u32,
    pub slot: Option<&'a SlotFacts>,
    pub identity: &'a Identity,
    pub table_oid: u32,
    pub fingerprint: &'a str,
}

impl Unrecorded<'_> {
    /// The record that the slot would have, if it may leave out rows: judged like any other, it says so, and which rows they are. None: it
    /// sends all. `stream`: where only the stream tells, it is asked, if nobody reads the slot. Nothing is confirmed by that.
    pub async fn lacking(
        &self,
        client: &Client,
        stream: Option<&Connector>,
    ) -> Result<Option<Checkpoint>, CatalogError> {
        let Some(slot) = self.slot.filter(|slot| slot.lost().is_none() && slot.plugin.as_deref() == Some("pgoutput"))
        else {
            return Ok(None);
        };
        let Some(confirmed_lsn) = slot.confirmed_flush_lsn else { return Ok(None) };
        if slot.database.as_deref() != Some(&self.identity.database) {
            return Ok(None);
        }
        let (coverage, horizon) = self.look(client).await?;
        let younger = match (coverage, stream) {
            (Coverage::Lacks(younger), _) => younger,
            (Coverage::ToldByStream, Some(connector))
                if !slot.active && self.finds_publication(connector).await == Some(false) =>
            {
                Younger::Publication
            }
            (Coverage::Complete | Coverage::ToldByStream, _) => return Ok(None),
        };
        Ok(Some(Checkpoint {
            slot_name: slot.name.clone(),
            relay_name: self.config.name.clone(),
            system_identifier: self.identity.system_identifier.clone(),
            timeline: self.identity.timeline.unwrap_or_default(),
            database_oid: self.identity.database_oid,
            table_oid: self.table_oid,
            kafka_cluster_id: None,
            fingerprint: fingerprint::lacking(self.fingerprint, younger),
            epoch: 0,
            confirmed_lsn,
            horizon,
            pending: None,
            state: State::SignedOff,
            age_seconds: 0.0,
            holder: None,
        }))
    }

    /// And the slot's catalog_xmin: no row that it can still send was written by an older transaction.
    async fn look(&self, client: &Client) -> Result<(Coverage, Option<u64>), CatalogError> {
        let what = "the age of the publication";
        let read = |source| CatalogError::Read { what, source };
        let in_schema = if self.version >= COLUMN_LISTS {
            statement_of(statement!(publication_age, schemas))
        } else {
            String::new()
        };
        let statement = statement!(publication_age, publication_age).replace("{in_schema}", &in_schema);
        let postgres = &self.config.postgres;
        let params: [(&(dyn ToSql + Sync), Type); 3] =
            [(&postgres.slot, Type::TEXT), (&postgres.publication, Type::TEXT), (&self.table_oid, Type::OID)];
        let rows = client.query_typed(&statement_of(&statement), &params).await.map_err(read)?;
        // Dropped in this moment.
        let Some(row) = rows.first() else { return Ok((Coverage::Complete, None)) };
        let is = |column: usize| row.try_get::<_, bool>(column).map_err(read);
        let horizon: Option<i64> = row.try_get(3).map_err(read)?;
        Ok((judge(is(0)?, is(1)?, is(2)?), horizon.and_then(|id| u64::try_from(id).ok())))
    }

    /// Whether the publication was there at the first change that the slot sends. None: that could not be found out.
    async fn finds_publication(&self, connector: &Connector) -> Option<bool> {
        let postgres = &self.config.postgres;
        let connection = Connection::connect(connector, "walpost look").await.ok()?;
        let mut stream =
            connection.start_replication(&postgres.slot, &postgres.publication, Lsn::INVALID).await.ok()?;
        let first_change = async {
            loop {
                match stream.next() {
                    Ok(None) => match stream.readable().await {
                        Ok(_) => {}
                        Err(_) => return None,
                    },
                    // A description of a table, or a row: what comes before them says nothing of publications.
                    Ok(Some(Frame::XLogData { data, .. })) if matches!(data.first(), Some(b'R' | b'I')) => {
                        return Some(true);
                    }
                    Ok(Some(frame)) if frame.received() >= self.identity.flush_lsn => return Some(true),
                    Ok(Some(_)) => {}
                    Err(StreamError::Server(error)) if is_unknown_publication(&error) => return Some(false),
                    Err(_) => return None,
                }
            }
        };
        let found = timeout(FIRST_CHANGE_WITHIN, first_change).await.ok().flatten();
        // Whoever comes next finds the slot free.
        let _ = stream.finish().await;
        found
    }
}

fn judge(publication_is_older: bool, table_is_older: bool, at_once: bool) -> Coverage {
    match (publication_is_older, table_is_older) {
        (true, true) => Coverage::Complete,
        (false, false) if at_once => Coverage::ToldByStream,
        (false, false) => Coverage::Lacks(Younger::Publication),
        (true, false) | (false, true) => Coverage::Lacks(Younger::Table),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_shown_to_be_older_may_lack_rows() {
        for at_once in [true, false] {
            assert_eq!(judge(true, true, at_once), Coverage::Complete);
            assert_eq!(judge(true, false, at_once), Coverage::Lacks(Younger::Table));
            assert_eq!(judge(false, true, at_once), Coverage::Lacks(Younger::Table));
        }
        assert_eq!(judge(false, false, true), Coverage::ToldByStream);
        assert_eq!(judge(false, false, false), Coverage::Lacks(Younger::Publication));
    }
}

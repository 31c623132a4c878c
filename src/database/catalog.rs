//! Inspects a database, and decides whether a relay can stream from it. [`Inspection`] is the entry point for `setup`,
//! `doctor`, `run`, `recover` and `teardown`. Only [`slot::create`], [`slot::advance`] and [`slot::drop`] change
//! anything.

use crate::postgres::DEFAULT_ZONE;
use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

pub mod checkpoint;
pub(crate) mod columns;
pub(crate) mod daily_tables;
pub(crate) mod exposure;
pub(crate) mod due_column;
pub mod fingerprint;
pub mod history;
mod inspection;
pub mod lineage;
pub(crate) mod members;
pub(crate) mod message_ids;
pub(crate) mod neighbors;
mod served;
pub(crate) mod provider;
mod publication;
pub(crate) mod publication_age;
pub(crate) mod renaming;
pub(crate) mod row_filter;
pub(crate) mod row_moves;
pub mod scheduled;
pub mod server;
pub mod setup_plan;
pub mod slot;
pub mod subtransactions;
pub(crate) mod synchronous;
mod table;
pub(crate) mod update_trigger;

pub use fingerprint::read as fingerprint;
pub use inspection::Inspection;
pub use publication::*;
pub use served::{InspectedTable, inspect_tables, publication_of, renamed_tables};
pub use table::*;

/// The first Postgres version whose publications support column lists, row filters and schemas.
pub const COLUMN_LISTS: u32 = 150_000;
/// The first Postgres version that can publish stored generated columns.
pub const GENERATED_COLUMNS: u32 = 180_000;

/// Returns whether a walsender can go on using the old publication after it has decoded a transaction that was open
/// during `ALTER PUBLICATION`. It then omits rows for as long as it runs.
pub(crate) fn keeps_outdated_publications(version: u32) -> bool {
    const FIXED_IN: [u32; 4] = [140_018, 150_013, 160_009, 170_005];
    FIXED_IN.into_iter().any(|fixed| version / 10_000 == fixed / 10_000 && version < fixed)
}

/// Returns the server's version as a number, such as 170011 for 17.11.
pub async fn server_version(client: &Client) -> Result<u32, QueryError> {
    let statement = "SELECT current_setting('server_version_num')::int4";
    query::read(client, "the server's version").one(statement, &[]).await.map(i32::unsigned_abs)
}

/// Returns the [`server_version`], and the time zone that sessions of the database have by default.
pub(crate) async fn version_and_zone(client: &Client) -> Result<(u32, String), QueryError> {
    let statement = format!("SELECT current_setting('server_version_num')::int4, {DEFAULT_ZONE}");
    let (version, zone): (i32, String) = query::read(client, "the server's version").one(&statement, &[]).await?;
    Ok((version.unsigned_abs(), zone))
}

/// Identifies the WAL history that a connection sees. Two LSNs are comparable only if their identities are equal in
/// every field except `flush_lsn`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseIdentity {
    pub system_identifier: String,
    /// `None` on a standby, where SQL does not expose the timeline.
    pub timeline: Option<u32>,
    /// The position up to which the WAL is on disk. It is [`Lsn::INVALID`] on a standby.
    pub flush_lsn: Lsn,
    pub database: String,
    pub database_oid: u32,
}

impl DatabaseIdentity {
    /// Returns a text that is the same at every address of the database.
    pub fn id(&self) -> String {
        format!("{}/{}", self.system_identifier, self.database_oid)
    }

    /// Returns whether both identities have the same cluster and database, regardless of the timeline.
    pub fn same_database(&self, other: &DatabaseIdentity) -> bool {
        self.system_identifier == other.system_identifier && self.database_oid == other.database_oid
    }
}

/// Reads the equivalent of `IDENTIFY_SYSTEM` over an SQL connection.
pub async fn identity(client: &Client) -> Result<DatabaseIdentity, QueryError> {
    let (system_identifier, timeline, flush_lsn, database, database_oid): (_, Option<String>, Option<Lsn>, _, _) =
        query::read(client, "the system identifier").recurring().one(statement!(catalog, identity), &[]).await?;
    let timeline = timeline.and_then(|hex| u32::from_str_radix(&hex, 16).ok());
    Ok(DatabaseIdentity {
        system_identifier,
        timeline,
        flush_lsn: flush_lsn.unwrap_or(Lsn::INVALID),
        database,
        database_oid,
    })
}

/// Returns how far the server's clock is ahead of the local one. A delayed response makes the result lower.
pub async fn clock_ahead_ms(client: &Client) -> Result<i64, QueryError> {
    let server: i64 = query::read(client, "the server's clock").one(statement!(catalog, clock), &[]).await?;
    Ok(server - jiff::Timestamp::now().as_millisecond())
}

//! Reads what the catalogs reveal about another relay's slot. A slot does not record which publications its reader
//! uses, and a publication does not show which of its tables that reader ignores.

use serde::Deserialize;

use crate::database::catalog::COLUMN_LISTS;
use crate::database::encoding::Schema;
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};
use crate::units::Lsn;

/// What one publication sends of one table.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct PublicationOfTable {
    pub name: String,
    /// Whether it sends inserts into the table or into one of its partitions.
    pub has_some: bool,
    /// Whether it sends inserts into every partition and child table.
    pub has_all: bool,
    pub row_filters: Vec<String>,
    /// Whether it may have sent fewer rows at some time since walpost's own publication was created.
    pub is_newer_than_own: bool,
    /// Whether it has certainly been unchanged since the position of the connector's slot.
    pub predates_slot: bool,
}

/// Describes every publication of the database as it relates to a table. `own` is walpost's publication.
pub(crate) async fn publications(
    client: &Client,
    table_oid: u32,
    own: &str,
    slot: &str,
) -> Result<Vec<PublicationOfTable>, QueryError> {
    let has_schemas = crate::database::catalog::server_version(client).await? >= COLUMN_LISTS;
    let in_schema = if has_schemas { statement!(connector, schemas) } else { "" };
    let statement = statement!(connector, publications).replace("{in_schema}", in_schema);
    let rows = query::read(client, "the publications").all(&statement, &[&table_oid, &own, &slot]).await?;
    Ok(rows.into_iter().map(|Json(publication)| publication).collect())
}

/// Returns the publications that the slot's reader uses. The list is empty if that is not visible.
pub(crate) async fn publications_in_use(client: &Client, slot: &str) -> Result<Vec<String>, QueryError> {
    query::read(client, "the slot's reader").all(statement!(connector, publications_in_use), &[&slot]).await
}

/// Returns the names of the logical slots in this database that may belong to a connector, even before walpost is set up.
pub(crate) async fn possible_slots(client: &Client, own: &str) -> Result<Vec<String>, QueryError> {
    let mut names: Vec<String> = match Schema::read(client).await? {
        Schema::Usable => other_slots(client).await?.into_iter().map(|(name, _)| name).collect(),
        _ => query::read(client, "the replication slots").all(statement!(connector, logical_slots), &[]).await?,
    };
    names.retain(|name| name != own);
    Ok(names)
}

/// Returns the logical slots of other programs in this database and their positions, in ascending order of position.
pub(crate) async fn other_slots(client: &Client) -> Result<Vec<(String, Lsn)>, QueryError> {
    query::read(client, "the replication slots").all(statement!(connector, other_slots), &[]).await
}

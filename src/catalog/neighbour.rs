//! Two outboxes of one database need two slots. Who names the slot of the first one for the second must not be helped to take it over.

use tokio_postgres::types::{ToSql, Type};

use super::fingerprint;
use super::{CatalogError, TableFacts};
use crate::names::statement_of;
use crate::postgres::Client;
use crate::store::checkpoint::Checkpoint;

/// Why the slot is another outbox's, and what to do: its record speaks of a table that is there still, and published by a publication of its
/// own. One that was replaced under its name is not meant.
pub async fn owner(
    client: &Client,
    record: Option<&Checkpoint>,
    table: Option<&TableFacts>,
    publication: &str,
) -> Result<Option<(String, String)>, CatalogError> {
    let (Some(record), Some(table)) = (record, table) else { return Ok(None) };
    let Some(published_by) = fingerprint::publication(&record.fingerprint) else { return Ok(None) };
    if record.table_oid == table.oid {
        return Ok(None);
    }
    let read = |source| CatalogError::Read { what: "the outbox that is on record", source };
    let params: [(&(dyn ToSql + Sync), Type); 3] =
        [(&record.table_oid, Type::OID), (&published_by, Type::TEXT), (&publication, Type::TEXT)];
    let statement = statement_of(statement!(catalog, outbox_elsewhere));
    let rows = client.query_typed(&statement, &params).await.map_err(read)?;
    let Some(row) = rows.first() else { return Ok(None) };
    let (other, by): (String, String) = (row.try_get(0).map_err(read)?, row.try_get(1).map_err(read)?);
    Ok(Some((
        format!("slot {} is that of another outbox, {other}, which comes through publication {by}", record.slot_name),
        format!(
            "Give {} a slot of its own: set postgres.slot to a new name, then run `walpost setup`. If {other} has come to its end, \
             `walpost teardown` with its settings frees the slot",
            table.sql()
        ),
    )))
}

//! Decides whether a relay can use a column `available_at` that is newer than the mapping. If it cannot, only the future
//! rows are parked, so nothing here may keep a relay from starting.

use super::due_table;
use crate::config::Table;
use crate::database::catalog::due_column::{self, Installation};
use crate::database::catalog::{self, InspectedTable};
use crate::message::outbox::Field;
use crate::postgres::{Client, QueryError};

/// Returns the table with that column in its mapping, if this role can let the rows wait and can release them. It runs no
/// statement unless the table has such a column.
pub(crate) async fn usable(client: &Client, inspected: &InspectedTable) -> Result<Option<Table>, QueryError> {
    let InspectedTable { table, facts, .. } = inspected;
    let Some(table) = due_column::with_later_column(table, facts) else { return Ok(None) };
    if Installation::read(client).await? != Installation::Usable {
        return Ok(None);
    }
    // `walpost setup` extends a column list beside a running relay, so an earlier inspection may be outdated.
    let version = catalog::server_version(client).await?;
    let publication = catalog::publication_of(client, version, &table.outbox, Some(facts)).await?;
    if publication.is_none_or(|publication| publication.omits(Field::AvailableAt.name())) {
        return Ok(None);
    }
    let access = due_table::access(client, facts.oid, None).await?;
    if !access.has_privileges || access.has_row_security {
        return Ok(None);
    }
    Ok(due_column::deletion_effect(client, facts).await?.is_none().then_some(table))
}

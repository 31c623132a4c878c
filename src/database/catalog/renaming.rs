//! Recognizes a single outbox table that was renamed or moved to another schema. The publication follows it, so no row
//! is missing. The relay waits for the new name, because another table may be about to take the old one.

use super::{RelationKind, TableFacts};
use crate::config::Outbox;
use crate::names::TableName;
use crate::postgres::{Client, QueryError};

/// Returns the current name of the table with this OID, unless another table has taken its place. `named` is the
/// [`super::recorded_table`].
pub(crate) async fn new_name(
    client: &Client,
    outbox: &Outbox,
    named: &TableFacts,
    oid: u32,
) -> Result<Option<TableName>, QueryError> {
    let is_taken = named.oid != 0 && named.oid != oid && named.kind != RelationKind::View;
    if is_taken || outbox.kind().tables_can_change() {
        return Ok(None);
    }
    Ok(super::tables_with_oids(client, &[oid]).await?.first().map(TableFacts::table_name))
}

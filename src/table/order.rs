//! Chooses the order in which rows are published from the table. The table does not record the order of commits, so
//! this picks the best substitute: the id, the transaction id or the creation time.

use tokio_postgres::Client;

use super::evidence::created_at;
use super::recovery::{BY_AGE, StreamedColumn};
use crate::catalog::TableFacts;
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::pgoutput::oid::INTEGERS;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

/// Returns the ORDER BY list for rows that were written recently, as in a recovery. `None` stands for [`BY_AGE`].
pub(crate) fn of_new_rows(mapping: &Mapping, columns: &[StreamedColumn]) -> Option<String> {
    id_column(mapping, columns).filter(|id| id.sequence && !id.pooled).map(|id| quote_ident(&id.name))
}

/// Returns the ORDER BY list for rows that may have been updated, as in a backfill or a replay. An UPDATE changes the
/// transaction id, so that is the last resort here. `condition` selects the rows.
pub(crate) async fn of_old_rows(
    client: &Client,
    table: &TableFacts,
    mapping: &Mapping,
    columns: &[StreamedColumn],
    condition: &str,
) -> Result<Option<String>, QueryError> {
    let by_time = mapping.column_name(Field::CreatedAt).map(|time| format!("{}, {BY_AGE}", quote_ident(time)));
    let Some(id) = id_column(mapping, columns).filter(|id| INTEGERS.contains(&id.type_oid) && !id.pooled) else {
        return Ok(by_time);
    };
    let name = table.sql();
    let by_id = quote_ident(&id.name);
    // The application assigns the ids, perhaps from a block for each of its instances.
    if let Some(time) = created_at(table, mapping).filter(|_| !id.sequence) {
        let words = [
            ("outbox_messages", &*name),
            ("row_id", &by_id),
            ("row_key", &aggregate(mapping)),
            ("row_created_at", &time),
            ("conditions", condition),
        ];
        if query::read(client, &name).one(&fill(statement!(recovery, ids_are_out_of_order), &words), &[]).await? {
            return Ok(by_time);
        }
    }
    Ok(Some(by_id))
}

/// Returns an SQL expression that is equal for the rows of one aggregate.
fn aggregate(mapping: &Mapping) -> String {
    let fields = [Field::Topic, Field::AggregateType, Field::AggregateId];
    let key = fields.into_iter().filter_map(|field| mapping.found(field)?.first_value_sql("text"));
    format!("ROW({})::text", key.collect::<Vec<_>>().join(", "))
}

fn id_column<'a>(mapping: &Mapping, columns: &'a [StreamedColumn]) -> Option<&'a StreamedColumn> {
    let name = mapping.column_name(Field::Id)?;
    columns.iter().find(|column| *column.name == **name)
}

//! `walpost.first_rows`: from which row on an outbox is walpost's. What was there before its slot, or lies in a gap that somebody has
//! accepted, nobody here has published.

use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use crate::catalog::{self, CatalogError, TableFacts};
use crate::message::outbox::Mapping;
use crate::names::{fill, quote_ident, statement_of};
use crate::table::cleanup::{CleanupError, failure, number};

/// The table's name. It is made when it is needed.
pub(crate) const FIRST_ROWS: &str = "first_rows";

/// From which rows on the outbox is walpost's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstRow {
    /// All are: those that are there were published by others, or are now.
    All,
    /// Those that are there are not, whatever was said before.
    Next,
    /// The same, unless something was said before.
    NextUnlessKnown,
}

/// Notes it. Rows that cannot be told by a number are all walpost's, or none of those that are there now.
pub async fn note_first_row(
    client: &Client,
    outbox: &str,
    table: &TableFacts,
    mapping: &Mapping,
    first: FirstRow,
) -> Result<(), CleanupError> {
    let name = table.sql();
    let failed = |operation| failure(operation, "walpost.first_rows");
    if !is_known(client).await? {
        let make = statement_of(include_str!("../../sql/005_first_rows.sql"));
        client.batch_execute(&make).await.map_err(failed("make"))?;
        grant(client).await?;
    }
    let row_id = match (first, number(table, mapping)) {
        (FirstRow::All, _) => 0,
        (_, Some(id)) => {
            let words = [("outbox_messages", name.as_str()), ("row_id", &quote_ident(&id.name))];
            let last = fill(statement!(marks, last_id), &words);
            let rows = client.query_typed(&last, &[]).await.map_err(failure("read", &name))?;
            let last: Option<String> = rows.first().and_then(|row| row.try_get(0).ok());
            last.and_then(|last| last.parse::<i64>().ok()).map_or(0, |last| if last == 0 { 0 } else { last + 1 })
        }
        (_, None) => i64::MAX,
    };
    let again = first != FirstRow::NextUnlessKnown;
    let params: [(&(dyn ToSql + Sync), Type); 4] =
        [(&outbox, Type::TEXT), (&table.oid, Type::OID), (&row_id, Type::INT8), (&again, Type::BOOL)];
    let statement = statement_of(statement!(first_rows, set));
    client.execute_typed(&statement, &params).await.map(|_| ()).map_err(failed("write"))
}

/// Whether it was ever noted for an outbox of this database.
pub async fn is_known(client: &Client) -> Result<bool, CatalogError> {
    catalog::has_own_table(client, FIRST_ROWS).await
}

/// Gives whoever keeps the records the rights on the table, which must be there.
pub async fn grant(client: &Client) -> Result<(), CleanupError> {
    let grant = fill(statement!(setup, record_keepers), &[("kept_table", FIRST_ROWS)]);
    client.batch_execute(&grant).await.map_err(failure("grant rights on", "walpost.first_rows"))
}

/// Forgets from which row on the outbox was walpost's.
pub async fn forget(client: &Client, outbox: &str) -> Result<(), CleanupError> {
    forget_table(client, outbox, None).await
}

/// The same of one table.
pub async fn forget_table(client: &Client, outbox: &str, table_oid: Option<u32>) -> Result<(), CleanupError> {
    if !is_known(client).await? {
        return Ok(());
    }
    let statement = statement_of(statement!(first_rows, forget));
    let forgotten = client.execute_typed(&statement, &[(&outbox, Type::TEXT), (&table_oid, Type::OID)]).await;
    forgotten.map(|_| ()).map_err(failure("delete from", "walpost.first_rows"))
}

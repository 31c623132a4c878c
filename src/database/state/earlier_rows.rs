//! Reads `walpost.earlier_rows`, which only earlier releases write. For a table without an integer id, it lists a hash
//! of the key of each row that predates walpost.
//!
//! The list lets the horizon cover the rows that such a release published without receipts. It is left unchanged, so
//! that it also covers the rows that this release publishes during a rolling update.

use crate::database::catalog::TableFacts;
use crate::database::encoding;
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

const WHAT: &str = "walpost.earlier_rows";

/// The hash by which the list identifies a row.
pub(super) struct RowHashExpression {
    /// The SQL expression of the hash.
    expression: String,
    /// The names and types of the hashed columns. A list that was built from other columns is invalid.
    definition: String,
    list_id: String,
}

impl RowHashExpression {
    /// Hashes the primary key, or else the message id. Columns that are expected to change are left out.
    pub(super) fn new(outbox_name: &str, table: &TableFacts, mapping: &Mapping) -> RowHashExpression {
        let changes =
            |name| table.moving_columns.contains(name) || mapping.mark().is_some_and(|mark| mark.column == *name);
        let key = table.columns.iter().filter(|column| column.key && !changes(&column.name));
        let mut key: Vec<_> = key.map(|column| (quote_ident(&column.name), column)).collect();
        if key.is_empty() {
            let ids = [Field::MessageId, Field::Id].into_iter().filter_map(|field| mapping.found(field));
            key.extend(ids.filter_map(|id| Some((id.sql()?, table.columns.get(id.index()?)?))));
        }
        let (values, types): (Vec<&str>, Vec<&str>) =
            key.iter().map(|(sql, column)| (&**sql, &*column.type_name)).unzip();
        RowHashExpression {
            expression: format!("hashtextextended(ROW({})::text, 0)", values.join(", ")),
            definition: quote_literal(&[values, types].concat().join(", ")),
            list_id: format!("{}, {}::oid", quote_literal(outbox_name), table.oid),
        }
    }

    /// Returns an SQL condition that is true if the row is listed or the list has since been removed. Returns `None` if
    /// there is no valid list.
    pub(super) async fn is_earlier(&self, client: &Client) -> Result<Option<String>, QueryError> {
        let words = [("key_hash", &*self.expression), ("key_definition", &self.definition), ("list_id", &self.list_id)];
        let [has_list, is_listed] =
            [statement!(interval, has_list), statement!(interval, is_listed)].map(|sql| fill(sql, &words));
        let is_valid: bool = query::read(client, WHAT).one(&has_list, &[]).await?;
        Ok(is_valid.then(|| format!("NOT ({has_list}) OR {is_listed}")))
    }
}

pub(super) async fn forget(client: &Client, outbox_name: &str, table_oid: Option<u32>) -> Result<(), QueryError> {
    if encoding::has_table(client, "earlier_rows").await? {
        query::write(client, WHAT).execute(statement!(interval, forget_list), &[&outbox_name, &table_oid]).await?;
    }
    Ok(())
}

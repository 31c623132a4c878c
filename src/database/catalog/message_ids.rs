//! Finds out whether an index of the outbox receives random UUIDs.

use serde::Deserialize;

use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};

/// An expression for a UUID of version 7, which Postgres itself offers only from version 18 on. The tables in `sql/` have
/// the same default.
pub(crate) const TIME_ORDERED_UUID: &str = "(lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, \
                                            '0') || '7' || substr(gen_random_uuid()::text, 16))::uuid";

const RANDOM_DEFAULTS: [&str; 3] = ["gen_random_uuid()", "uuid_generate_v4()", "uuidv4()"];

/// A `uuid` column with which a B-tree index begins.
#[derive(Debug, Deserialize)]
pub(crate) struct IndexedUuid {
    pub index: String,
    /// The estimated number of rows in the table.
    pub rows: u64,
    default: Option<String>,
    /// Whether the planner's statistics show values from the whole range of UUIDs.
    values_are_spread: bool,
}

impl IndexedUuid {
    /// Returns `None` if the column has another type or no such index.
    pub(crate) async fn read(client: &Client, table_oid: u32, column: &str) -> Result<Option<IndexedUuid>, QueryError> {
        let found = query::read(client, "the table's indexes");
        let found = found.first(statement!(message_ids, indexed), &[&table_oid, &column]).await?;
        Ok(found.map(|Json(indexed)| indexed))
    }

    pub(crate) fn has_random_default(&self) -> bool {
        // The function of an extension may be printed with its schema.
        let function = self.default.as_deref().and_then(|default| default.rsplit('.').next());
        function.is_some_and(|function| RANDOM_DEFAULTS.contains(&function))
    }

    /// Old values say nothing about a column whose default was changed, so this considers only a column without one.
    pub(crate) fn gets_random_values(&self) -> bool {
        self.default.is_none() && self.values_are_spread
    }
}

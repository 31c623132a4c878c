//! Finds outbox rows by their keys, in a way that lets Postgres use an index, and notices if there is no such index.

use std::collections::HashSet;

use crate::database::catalog::{RelationKind, TableFacts};
use crate::database::state::interval::integer_id;
use crate::features::evidence::InspectedOutbox;
use crate::message::outbox::Field;
use crate::names::quote_ident;
use crate::pgoutput::oid::{DATE, TIMESTAMP, TIMESTAMPTZ};
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};

/// Before version 17, Postgres searches an index once for each combination of the values in several lists.
const COMBINATIONS_MAX: usize = 100_000;
/// A table of this size is cheap to read without an index.
const SMALL_TABLE_BYTES: i64 = 1 << 20;

/// Returns an SQL condition for the rows with some keys, or `None` if a column no longer exists. `values` has the texts
/// of each column, which the statement receives as the parameters from `$2` on.
pub(crate) fn has_key(table: &TableFacts, columns: &[String], values: &[Vec<&[u8]>]) -> Option<String> {
    let (mut names, mut lists, mut terms) = (Vec::new(), Vec::new(), Vec::new());
    let mut combinations = 1_usize;
    for (index, (name, values)) in columns.iter().zip(values).enumerate() {
        let column = table.column(name)?;
        let name = quote_ident(name);
        let encoding = statement!(receipts, encoding);
        let list = format!("convert_from(unnest(${}::bytea[]), {encoding})::{}", index + 2, column.type_name);
        // The times of a batch are close to each other, and their range excludes most partitions.
        if columns.len() > 1 && matches!(column.value_type_oid, DATE | TIMESTAMP | TIMESTAMPTZ) {
            let [min, max] = ["min", "max"].map(|bound| format!("(SELECT {bound}(t) FROM (SELECT {list}) times (t))"));
            terms.push(format!("{name} BETWEEN {min} AND {max}"));
        } else {
            combinations = combinations.saturating_mul(values.iter().collect::<HashSet<_>>().len());
            terms.push(format!("{name} = ANY (ARRAY(SELECT {list}))"));
        }
        names.push(name);
        lists.push(list);
    }
    let is_listed = format!("({}) IN (SELECT {})", names.join(", "), lists.join(", "));
    Some(match columns.len() {
        0 => "true".to_owned(),
        1 => terms.concat(),
        _ if combinations > COMBINATIONS_MAX => is_listed,
        // IS TRUE makes the planner hash the list. As a join, it would read the whole index of each partition.
        _ => format!("{} AND ({is_listed}) IS TRUE", terms.join(" AND ")),
    })
}

/// An index without which cleanup reads the whole table.
#[derive(Clone, Debug)]
pub(crate) struct MissingIndex {
    /// The statement that creates the index.
    pub creation: String,
    pub is_table_large: bool,
}

impl InspectedOutbox {
    /// Returns the quoted integer id, if an index begins with it.
    pub(crate) async fn indexed_integer_id(&self, client: &Client) -> Result<Option<String>, QueryError> {
        let columns = Vec::from_iter(self.mapping.column_name(Field::Id).map(|name| name.to_string()));
        let is_indexed = self.unindexed_bytes(client, columns).await?.is_none();
        Ok(integer_id(&self.table, &self.mapping).filter(|_| is_indexed))
    }

    async fn unindexed_bytes(&self, client: &Client, columns: Vec<String>) -> Result<Option<i64>, QueryError> {
        let indexes = query::read(client, "the table's indexes");
        indexes.one(statement!(cleanup, unindexed_bytes), &[&self.table.oid, &columns]).await
    }

    /// Returns the index that the receipts lack or, if the table is `pruned`, the one that the sweep by id lacks.
    pub(crate) async fn missing_index(
        &self,
        client: &Client,
        pruned: bool,
    ) -> Result<Option<MissingIndex>, QueryError> {
        let key = Vec::from_iter(self.identity.columns.iter().map(|column| column.name.clone()));
        let id = self.scope.first_id.as_ref().filter(|_| pruned).map(|(id, _)| vec![id.clone()]);
        let table = self.table.sql();
        for columns in [key].into_iter().chain(id) {
            let Some(first) = columns.first() else { continue };
            if let Some(bytes) = self.unindexed_bytes(client, columns.clone()).await? {
                let how = if self.table.kind == RelationKind::Partitioned { "" } else { " CONCURRENTLY" };
                let creation = format!("CREATE INDEX{how} ON {table} ({})", quote_ident(first));
                return Ok(Some(MissingIndex { creation, is_table_large: bytes > SMALL_TABLE_BYTES }));
            }
        }
        Ok(None)
    }
}

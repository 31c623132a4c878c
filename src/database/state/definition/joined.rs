//! What is stored about a table that joins the publication, beyond its own columns.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::WHAT;
use crate::config::{InferredMapping, Settings, Table, TableState};
use crate::database::catalog;
use crate::database::state::table_list::RowRange;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, QueryError};
use crate::units::Lsn;

/// Says which rows a table brought when it joined, so that a recovery omits the others too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JoinRecord {
    pub rows: RowRange,
    /// A WAL position shortly before the commit.
    pub position: Lsn,
    /// A row preceded the joining if its transaction is older than `oldest_open`, or is one of `recent`.
    pub oldest_open: u64,
    pub recent: Vec<u32>,
}

impl JoinRecord {
    /// Returns the records by the OIDs of their tables.
    pub(crate) async fn read_all(client: &Client, settings: &Settings) -> Result<HashMap<u32, JoinRecord>, QueryError> {
        let rows =
            query::read(client, WHAT).all(statement!(definition, joined), &[&settings.postgres.outbox_name()]).await?;
        Ok(rows.into_iter().map(|(oid, Json(record))| (oid, record)).collect())
    }

    pub(crate) async fn store(&self, client: &Client, table: &Table) -> Result<(), QueryError> {
        let joined = serde_json::json!({ "joined": self }).to_string();
        let params: Params<'_> = &[&table.postgres.outbox_name(), &table.listed.oid, &joined];
        query::write(client, WHAT).execute(statement!(definition, merge), params).await.map(drop)
    }
}

/// Returns whether the outbox has ever had a table with this OID or this name.
pub(crate) async fn was_served(client: &Client, table: &Table) -> Result<bool, QueryError> {
    let params: Params<'_> = &[&table.postgres.outbox_name(), &table.own.name, &table.listed.oid];
    query::read(client, WHAT).one(statement!(definition, was_served), params).await
}

/// Keeps the definition of the table whose name `table` has taken, because the stream may still have its rows.
pub(crate) async fn retire(client: &Client, table: &Table, earlier_oid: u32) -> Result<(), QueryError> {
    let params: Params<'_> = &[&table.postgres.outbox_name(), &table.own.name, &earlier_oid];
    query::write(client, WHAT).execute(statement!(definition, retire), params).await.map(drop)
}

/// Leaves those fields of a new match of a pattern unmapped that the oldest match does not use, so that a column that is
/// added to all tables has the same effect on each. A column that only the new table has is still used.
pub(super) async fn follow_sibling(
    client: &Client,
    table: &Table,
    mapping: &mut InferredMapping,
) -> Result<(), QueryError> {
    if !table.is_pattern_match() || table.own.columns.inferred.is_some() {
        return Ok(());
    }
    let tables = table.outbox.list.tables().iter();
    let mut siblings = tables.filter(|it| it.entry == table.listed.entry && it.state == TableState::Served);
    let Some((oid, stored)) = siblings.find_map(|it| Some((it.oid, it.columns.inferred.as_ref()?))) else {
        return Ok(());
    };
    let Some(sibling) = catalog::tables_with_oids(client, &[oid]).await?.pop() else { return Ok(()) };
    for (field, _) in stored.fields.iter().filter(|(_, column)| column.is_none()) {
        mapping.fields.entry(field.clone()).or_default().take_if(|chosen| sibling.has_column(&chosen.column));
    }
    Ok(())
}

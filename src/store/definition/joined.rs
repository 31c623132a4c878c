//! Stores which rows a table brought when it joined the publication, so that a recovery omits the others too.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::WHAT;
use crate::config::{Settings, Table};
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, QueryError};
use crate::store::receipts::{self, ReceiptAccess};
use crate::store::table_list::ExistingRows;
use crate::units::Lsn;

/// The joining of a table that had rows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JoinRecord {
    pub rows: ExistingRows,
    /// A WAL position shortly before the commit.
    pub position: Lsn,
    /// A row preceded the joining if its transaction is older than `oldest_open`, or is one of `recent`.
    pub oldest_open: u64,
    pub recent: Vec<u32>,
}

impl JoinRecord {
    /// Returns the records by the OIDs of their tables.
    pub(crate) async fn read_all(client: &Client, config: &Settings) -> Result<HashMap<u32, JoinRecord>, QueryError> {
        if receipts::access(client).await? != ReceiptAccess::Writable {
            return Ok(HashMap::new());
        }
        let rows = query::read(client, WHAT).all(statement!(definition, joined), &[&config.postgres.outbox()]).await?;
        Ok(rows.into_iter().map(|(oid, Json(record))| (oid, record)).collect())
    }

    pub(crate) async fn store(&self, client: &Client, config: &Table) -> Result<(), QueryError> {
        let joined = serde_json::json!({ "joined": self }).to_string();
        let params: Params<'_> = &[&config.postgres.outbox(), &config.listed.oid, &joined];
        query::write(client, WHAT).execute(statement!(definition, merge), params).await.map(drop)
    }
}

/// Returns whether the outbox has ever had a table with this OID or this name.
pub(crate) async fn was_served(client: &Client, config: &Table) -> Result<bool, QueryError> {
    let params: Params<'_> = &[&config.postgres.outbox(), &config.own.name, &config.listed.oid];
    query::read(client, WHAT).one(statement!(definition, was_served), params).await
}

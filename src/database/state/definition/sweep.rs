//! Stores how far `after_publish` has swept the rows that were published without receipts, so that a restart does not
//! read them again. The position only saves work, and is no evidence.

use serde::{Deserialize, Serialize};

use super::WHAT;
use crate::config::{AfterPublish, Table};
use crate::database::catalog::TableFacts;
use crate::postgres::Client;
use crate::postgres::query::{self, Params, QueryError};

/// A sweep that has handled every covered row up to an id, with the settings that it used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FinishedSweep {
    last_id: i64,
    deletes: bool,
    id: Vec<String>,
    published_at: Vec<String>,
}

impl FinishedSweep {
    fn new(table: &Table, last_id: i64) -> FinishedSweep {
        let (id, published_at) = (table.own.columns.id.clone(), table.own.columns.published_at.clone());
        FinishedSweep { last_id, deletes: table.own.after_publish == AfterPublish::Delete, id, published_at }
    }

    pub(super) fn is_for(&self, table: &Table) -> bool {
        table.own.after_publish != AfterPublish::Keep && *self == FinishedSweep::new(table, self.last_id)
    }
}

/// Returns the id up to which the table has been swept with these settings.
pub(crate) async fn swept_to(client: &Client, table: &Table, facts: &TableFacts) -> Result<Option<i64>, QueryError> {
    let stored = super::read(client, table, Some(facts)).await?.filter(|(oid, _)| *oid == facts.oid);
    Ok(stored.and_then(|(_, stored)| stored.sweep).filter(|sweep| sweep.is_for(table)).map(|sweep| sweep.last_id))
}

pub(crate) async fn set_swept_to(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    id: i64,
) -> Result<(), QueryError> {
    let sweep = serde_json::json!({ "sweep": FinishedSweep::new(table, id) }).to_string();
    let params: Params<'_> = &[&table.postgres.outbox_name(), &facts.oid, &sweep];
    query::write(client, WHAT).execute(statement!(definition, merge), params).await.map(drop)
}

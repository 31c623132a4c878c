//! Lists the rows that are not due yet in `walpost.waiting_rows`. A row counts as settled once it is listed, so an entry
//! takes the same way as a parked message. Unlike such a message, it has no content and belongs to no queue.

use std::collections::HashSet;

use super::messages::ParkedStore;
use crate::database::catalog::due_column::Installation;
use crate::diagnosis::Diagnosis;
use crate::message::identity::{IdentityColumns, RowKey};
use crate::message::outbox::Due;
use crate::names::quote_ident;
use crate::postgres::query::{self, Params};
use crate::postgres::{Client, QueryError};
use crate::units::Lsn;

pub(crate) const TABLE: &str = "walpost.waiting_rows";

/// A row that waits in its table.
#[derive(Clone, Debug)]
pub struct WaitingRow {
    pub key: RowKey,
    pub due: Due,
    /// The commit of the row, if the relay's slot could send it again.
    pub commit_lsn: Option<Lsn>,
}

impl ParkedStore {
    /// Lists rows in the given order. Returns a WAL flush position that includes this commit, or else why the table cannot
    /// be used.
    pub(crate) async fn list(
        &self,
        client: &Client,
        rows: &[WaitingRow],
    ) -> Result<Result<Lsn, Diagnosis>, QueryError> {
        if let Err(error) = self.insert_waiting(client, rows).await {
            let installation = Installation::read(client).await.ok();
            let Some(problem) = installation.and_then(|it| it.problem("a table of the outbox")) else {
                return Err(error);
            };
            return Ok(Err(Diagnosis { remedy: format!("{}; then restart walpost", problem.remedy), ..problem }));
        }
        query::write(client, TABLE).one(statement!(parked, flushed), &[]).await.map(Ok)
    }

    /// Lists the rows of parked messages that are about to be deleted, in the same transaction. They must not get receipts.
    pub(super) async fn list_parked(&self, client: &Client, parked: &[(i64, WaitingRow)]) -> Result<(), QueryError> {
        if parked.is_empty() {
            return Ok(());
        }
        let (ids, rows): (Vec<i64>, Vec<WaitingRow>) = parked.iter().cloned().unzip();
        query::write(client, "walpost.receipts").execute(statement!(waiting_rows, forget_receipts), &[&ids]).await?;
        self.insert_waiting(client, &rows).await
    }

    async fn insert_waiting(&self, client: &Client, rows: &[WaitingRow]) -> Result<(), QueryError> {
        // A statement cannot write an entry twice, and the last row with a key is the one that exists.
        let mut keys = HashSet::new();
        let newest_first = rows.iter().rev().filter(|row| keys.insert((row.key.columns().table_oid, row.key.values())));
        let mut rows = Vec::from_iter(newest_first);
        rows.reverse();
        let Some(first) = rows.first() else { return Ok(()) };
        let params: Params<'_> = &[
            &self.slot,
            &self.epoch,
            &first.key.columns().outbox_name,
            &Vec::from_iter(rows.iter().map(|row| row.key.columns().table_oid)),
            &Vec::from_iter(rows.iter().map(|row| row.key.to_array())),
            &Vec::from_iter(rows.iter().map(|row| row.due.at)),
            &Vec::from_iter(rows.iter().map(|row| row.commit_lsn)),
        ];
        query::write(client, TABLE).execute(statement!(waiting_rows, insert), params).await.map(drop)
    }
}

/// Returns the SQL expression for the key of a row's entry. The session must print times in UTC.
pub(crate) fn key_sql(identity: &IdentityColumns) -> String {
    let texts = identity.columns.iter().map(|column| format!("format('%s', {})", quote_ident(&column.name)));
    format!("ARRAY[{}]::text[]", Vec::from_iter(texts).join(", "))
}

/// Returns whether the table exists. Only an outbox with a due column needs it.
pub(crate) async fn exists(client: &Client) -> Result<bool, QueryError> {
    query::read(client, "the tables of schema walpost").one(statement!(waiting_rows, exists), &[]).await
}

/// Deletes the entries that only this outbox needs, while its definitions still exist. The rows stay in their tables.
pub(crate) async fn forget(client: &Client, outbox_name: &str) -> Result<(), QueryError> {
    if exists(client).await? {
        query::write(client, TABLE).execute(statement!(waiting_rows, forget), &[&outbox_name]).await?;
    }
    Ok(())
}

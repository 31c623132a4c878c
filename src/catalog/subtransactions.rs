//! Asks Postgres which savepoints of a streamed transaction were rolled back. This reads no table.
//!
//! A session records a rollback to a savepoint before it can commit. Once the commit is in the stream, a subtransaction
//! that is still in progress is therefore part of that commit, which may be waiting for a standby.

use std::collections::BTreeSet;

use crate::pgoutput::decoder::Subtransactions;
use crate::postgres::{Client, QueryError, query};

/// Returns the subtransactions that were rolled back. `client` must be connected to the server that sent the commit.
pub async fn rolled_back(client: &Client, of: &Subtransactions) -> Result<BTreeSet<u32>, QueryError> {
    let what = "the status of subtransactions";
    let xids = [&of.xids[..], &[of.parent]].concat();
    let found: Option<Vec<u32>> =
        query::read(client, what).one(statement!(subtransactions, rolled_back), &[&xids]).await?;
    // A server on which the parent has aborted does not have this commit.
    let found = found.filter(|found| !found.contains(&of.parent));
    found.map(BTreeSet::from_iter).ok_or_else(|| QueryError::NoRow { what: what.to_owned() })
}

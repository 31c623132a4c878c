//! Asks Postgres how rollbacks to savepoints affect a streamed transaction. This reads no outbox.
//!
//! A session records a rollback to a savepoint before it can commit. Once the commit is in the stream, a subtransaction
//! that is still in progress is therefore part of that commit, which may be waiting for a standby.

use std::collections::BTreeSet;

use crate::config::Settings;
use crate::names::quote_literal;
use crate::pgoutput::decoder::Subtransactions;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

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

/// Returns a query that is true if an outdated catalog would not change what the server sends of transaction `xid`. It
/// has no parameters, so that a replication connection can run it.
pub(crate) fn has_stable_tables(
    settings: &Settings,
    tables: impl Iterator<Item = u32>,
    tables_can_join: bool,
    xid: u32,
) -> String {
    let words = [
        ("table_oids", &*format!("'{{{}}}'", tables.map(|oid| oid.to_string()).collect::<Vec<_>>().join(","))),
        ("own_publication", &quote_literal(&settings.postgres.publication)),
        ("further_changes", if tables_can_join { statement!(subtransactions, dropped_tables) } else { "" }),
        ("own_slot", &quote_literal(&settings.postgres.slot)),
        ("streamed_xid", &format!("'{xid}'")),
    ];
    fill(statement!(subtransactions, has_stable_tables), &words)
}

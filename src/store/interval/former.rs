//! Keeps the evidence of an interval that has ended although no row is known to be missing.
//!
//! A *former interval* is the first id of such an interval with the horizon that it had reached. It covers the rows from
//! that id on that were written before that horizon, and never a later row. It is stored in the table's definition, and
//! is tied to the interval that follows it. Any release that ends that interval therefore ends this evidence too.

use tokio_postgres::Client;

use super::{earlier_rows, of_table};
use crate::postgres::query::{self, Params, QueryError};
use crate::sql::fill;
use crate::store::checkpoint::COMPARABLE;
use crate::store::receipts::{self, ReceiptAccess};
use crate::store::shard_layout::{self, ShardState};

const WHAT: &str = "the former intervals in walpost.definitions";
/// The number of former intervals that a table keeps.
const KEPT_MAX: i64 = 100;

fn list() -> String {
    fill(statement!(former_intervals, list), &[("comparable", &COMPARABLE.to_string())])
}

/// Extends `current`, the condition of a table's interval, to its former intervals. `id` is the quoted id column.
pub(super) async fn extend(
    client: &Client,
    outbox: &str,
    table_oid: u32,
    id: &str,
    current: String,
) -> Result<String, QueryError> {
    let [list, read] = [&*list(), statement!(interval, read)].map(|it| of_table(it, outbox, table_oid, &[]));
    if receipts::access(client).await? != ReceiptAccess::Writable
        || !query::read(client, WHAT).one::<bool>(&format!("SELECT EXISTS ({list})"), &[]).await?
    {
        return Ok(current);
    }
    let words = [("row_id", id), ("is_in_current", &current), ("list", &list), ("read", &read)];
    Ok(fill(statement!(former_intervals, contains), &words))
}

/// Runs `restart`, which may end the intervals of an outbox and begin new ones, and keeps the evidence of those that it
/// has ended. The relays of an outbox take turns. After an error, the session must be closed, which releases the lock.
pub(crate) async fn keep_during(
    client: &Client,
    outbox: &str,
    restart: impl Future<Output = Result<bool, QueryError>>,
) -> Result<bool, QueryError> {
    if receipts::access(client).await? != ReceiptAccess::Writable {
        return restart.await;
    }
    let definitions = query::write(client, WHAT);
    definitions.execute(statement!(former_intervals, lock), &[&outbox]).await?;
    let former = read(client, outbox).await?;
    let has_restarted = restart.await?;
    if has_restarted {
        definitions.execute(statement!(former_intervals, store), &[&outbox, &former]).await?;
    }
    definitions.execute(statement!(former_intervals, unlock), &[&outbox]).await?;
    Ok(has_restarted)
}

/// Returns, as JSON, the former intervals that the tables would have if their current intervals ended now.
async fn read(client: &Client, outbox: &str) -> Result<String, QueryError> {
    let layout = shard_layout::read(client, outbox).await?;
    let shards = layout.in_state(ShardState::Open).chain(layout.in_state(ShardState::Closing));
    let slots = if layout.is_divided() { Vec::from_iter(shards.map(|shard| &*shard.slot)) } else { vec![outbox] };
    let of_each = [("outbox_name", "ending.outbox"), ("outbox_oid", "ending.table_oid")];
    let [list, attached] = [&*list(), statement!(interval, attached)].map(|it| fill(it, &of_each));
    let statement = fill(statement!(former_intervals, read), &[("list", &list), ("attached", &attached)]);
    let params: Params<'_> = &[&outbox, &slots, &earlier_rows::LISTED, &KEPT_MAX];
    query::read(client, WHAT).one(&statement, params).await
}

//! Reads the evidence that release 0.4.0 has kept when a new owner of the publication ended an interval.
//!
//! A *former interval* is the first id of such an interval with the horizon that it had reached. It covers the rows from
//! that id on that were written before that horizon, and never a later row. It is stored in the table's definition, and
//! is tied to the interval that follows it. Any release that ends that interval therefore ends this evidence too.

use super::of_table;
use crate::database::state::checkpoint::COMPARABLE;
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

const WHAT: &str = "the former intervals in walpost.definitions";

fn list() -> String {
    fill(statement!(former_intervals, list), &[("comparable", &COMPARABLE.to_string())])
}

/// Extends `current`, the condition of a table's interval, to its former intervals. `id` is the quoted id column.
pub(super) async fn extend(
    client: &Client,
    outbox_name: &str,
    table_oid: u32,
    id: &str,
    current: String,
) -> Result<String, QueryError> {
    let [list, read] =
        [&*list(), statement!(interval, read)].map(|statement| of_table(statement, outbox_name, table_oid, &[]));
    if !query::read(client, WHAT).one::<bool>(&format!("SELECT EXISTS ({list})"), &[]).await? {
        return Ok(current);
    }
    let words = [("row_id", id), ("is_in_current", &current), ("list", &list), ("read", &read)];
    Ok(fill(statement!(former_intervals, contains), &words))
}

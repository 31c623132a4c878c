//! Recognizes in SQL the rows that a replay must not publish yet. The list of waiting rows does not suffice, because it
//! lacks the rows that no relay has read, and those that a mark has cancelled.

use crate::config::Table;
use crate::database::catalog::due_column::DueColumnFacts;
use crate::database::rows::due_times::OffsetQuery;
use crate::database::rows::selection;
use crate::database::state::checkpoint;
use crate::features::evidence::InspectedOutbox;
use crate::postgres::{Client, QueryError};

/// The offset in seconds of the zone in which a time without a zone is reached first.
const EARLIEST_ZONE: i32 = 14 * 3600;

/// Returns the condition for the rows that are listed as waiting, or that are due in the future.
pub(crate) async fn condition(client: &Client, table: &Table, outbox: &InspectedOutbox) -> Result<String, QueryError> {
    let Some(due) = DueColumnFacts::of(table, &outbox.table, &outbox.mapping) else { return Ok(outbox.is_waiting()) };
    let is_future = due.is_future(&offset(client, table, outbox).await?);
    Ok(format!("({} OR {is_future})", outbox.is_waiting()))
}

/// Returns an SQL expression for the offset of a row's times. The inferred offset can be too low, and a key would end with
/// an old event if its newest one were omitted. It therefore applies only to the rows that a slot may not have delivered.
async fn offset(client: &Client, table: &Table, outbox: &InspectedOutbox) -> Result<String, QueryError> {
    let Some(query) = OffsetQuery::of(table, &outbox.table, &outbox.mapping) else { return Ok("0".to_owned()) };
    let mut horizons = Vec::new();
    for publication in &outbox.publications {
        horizons.push(checkpoint::read(client, &publication.slot).await?.and_then(|it| it.horizon));
    }
    let is_recent = horizons.into_iter().min().flatten().map_or("true".to_owned(), selection::written_since);
    Ok(format!("CASE WHEN {is_recent} THEN {} ELSE {EARLIEST_ZONE} END", query.run(client).await?))
}

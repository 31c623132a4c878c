//! Checks for an index on random UUIDs, which multiplies the WAL of an event.

use super::CheckResult;
use crate::config::Table;
use crate::database::catalog::message_ids::{IndexedUuid, TIME_ORDERED_UUID};
use crate::database::catalog::setup_plan::lock_briefly;
use crate::database::catalog::{TableFacts, columns};
use crate::message::outbox::Field;
use crate::names::quote_ident;
use crate::postgres::{Client, QueryError};

const NAME: &str = "table.random_ids";
/// The index of a smaller table has so few pages that writing all of them after each checkpoint costs little.
const COSTLY_FROM_ROWS: u64 = 10_000;
const COST: &str = "random ids spread the inserts over the whole index, and Postgres writes a page to the WAL in full \
                    when it first changes after a checkpoint; with a week of rows, an event then writes about ten times \
                    as much WAL";

/// Checks the columns of the message id and of the row's id.
pub(super) async fn checks(client: &Client, table: &Table, facts: &TableFacts) -> Result<Vec<CheckResult>, QueryError> {
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(Vec::new()) };
    let mut names = Vec::from_iter([Field::MessageId, Field::Id].into_iter().filter_map(|it| mapping.column_name(it)));
    names.dedup();
    let mut checks = Vec::new();
    for name in names {
        let indexed = IndexedUuid::read(client, facts.oid, name).await?;
        checks.extend(indexed.and_then(|indexed| check(&facts.sql(), &quote_ident(name), &indexed)));
    }
    Ok(checks)
}

fn check(table: &str, column: &str, indexed: &IndexedUuid) -> Option<CheckResult> {
    if !indexed.has_random_default() && !indexed.gets_random_values() {
        return None;
    }
    let mut steps = vec!["wherever the application generates the ids, let it generate UUIDs of version 7".to_owned()];
    if indexed.has_random_default() {
        steps.push(format!(
            "give new rows time-ordered ids, which changes no existing row:\nBEGIN;\n{}ALTER TABLE {table} ALTER COLUMN \
             {column} SET DEFAULT {TIME_ORDERED_UUID};\nCOMMIT;",
            lock_briefly(table, "ACCESS EXCLUSIVE")
        ));
    }
    let saw = format!("the index {} receives random UUIDs from the column {column}", indexed.index);
    Some(if indexed.rows < COSTLY_FROM_ROWS {
        CheckResult::ok(NAME, format!("{saw}, which costs little WAL only while the table is small"))
    } else {
        CheckResult::warn(NAME, saw, COST, steps.join("; "))
    })
}

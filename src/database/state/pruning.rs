//! Stores up to which time walpost may have deleted the rows of each table, so that a command knows which part of a
//! table can be incomplete. The entries are rows of `walpost.definitions`, and are written before the deletions.

use std::time::Duration;

use serde::Deserialize;

use crate::config::{AfterPublish, Outbox, Table, TableSettings};
use crate::database::catalog::TableFacts;
use crate::database::encoding::tables::PRUNING;
use crate::names::TablePattern;
use crate::postgres::Client;
use crate::postgres::query::{self, Json, Params, QueryError};

const WHAT: &str = "the ages of pruning in walpost.definitions";

/// What walpost deletes from a table, and what it has deleted under other settings or by `walpost prune`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Pruning {
    /// The age in seconds at which published rows are deleted. It is zero with `after_publish = "delete"`.
    pub age: Option<i64>,
    /// The creation time before which rows may have been deleted, in milliseconds since 1970.
    pub until_ms: Option<i64>,
    /// The transaction before which rows may have been deleted regardless of their age.
    pub emptied_by: Option<u64>,
}

fn label(outbox: &Outbox) -> String {
    format!("{PRUNING}{}", outbox.postgres.outbox_name())
}

fn age_of(settings: &TableSettings) -> Option<i64> {
    if settings.after_publish == AfterPublish::Delete {
        return Some(0);
    }
    settings.prune.older_than.map(|age| age.as_secs().cast_signed())
}

/// Stores the ages at which a relay with these settings deletes rows.
pub(super) async fn store_ages(client: &Client, outbox: &Outbox) -> Result<(), QueryError> {
    let entries = outbox.list.entries().iter();
    let (names, ages): (Vec<_>, Vec<_>) = entries.map(|it| (&*it.settings.name, age_of(&it.settings))).unzip();
    query::write(client, WHAT).execute(statement!(pruning, store_ages), &[&label(outbox), &names, &ages]).await?;
    Ok(())
}

/// Stores that a command is about to delete the rows that have reached an age.
pub(crate) async fn note_command(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    age: Duration,
) -> Result<(), QueryError> {
    let params: Params<'_> = &[&label(&table.outbox), &facts.sql(), &age.as_secs().cast_signed()];
    query::write(client, WHAT).execute(statement!(pruning, note_command), params).await.map(drop)
}

/// Combines the entries that apply to a table with the command's own settings.
pub(crate) async fn read(client: &Client, table: &Table, facts: &TableFacts) -> Result<Pruning, QueryError> {
    let entries: Vec<(String, Json<Pruning>)> =
        query::read(client, WHAT).all(statement!(pruning, read), &[&label(&table.outbox)]).await?;
    let mut all = Pruning { age: age_of(&table.own), ..Pruning::default() };
    for (name, Json(entry)) in entries {
        let names_table = TablePattern::parse(&name).is_ok_and(|it| it.literal().is(&facts.schema, &facts.name));
        if names_table || name == table.entry_name() {
            all.age = [all.age, entry.age].into_iter().flatten().min();
            all.until_ms = all.until_ms.max(entry.until_ms);
            all.emptied_by = all.emptied_by.max(entry.emptied_by);
        }
    }
    Ok(all)
}

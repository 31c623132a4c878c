//! Infers from the newest rows of a table in which zone its due times are written. Each function reads at most a thousand
//! rows.

use super::newest_rows;
use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::catalog::due_column::{self, DueColumnFacts};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Mapping, utc_offset};
use crate::names::quote_ident;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

/// The caller may hold a lock for which a migration is waiting.
const IMPATIENT: &str = "SET LOCAL lock_timeout = '500ms'";

/// The query for the offset of the rows whose commit time is unknown.
#[derive(Clone, Debug)]
pub(crate) struct OffsetQuery {
    table_name: String,
    statement: String,
}

impl OffsetQuery {
    /// Returns `None` if the table's due times need no offset.
    pub(crate) fn of(table: &Table, facts: &TableFacts, mapping: &Mapping) -> Option<OffsetQuery> {
        let due = DueColumnFacts::of(table, facts, mapping).filter(DueColumnFacts::needs_offset)?;
        let newest = newest_rows::query(facts, mapping, &due.local_creation?);
        let statement = fill(statement!(waiting_rows, newest_creation), &[("newest_rows", &newest)]);
        Some(OffsetQuery { table_name: facts.sql(), statement })
    }

    /// Takes the newest creation time for the present. In an idle table, that makes rows late, but not early.
    pub(crate) async fn run(&self, client: &Client) -> Result<i32, QueryError> {
        let seconds_ahead: Option<f64> =
            query::read(client, &self.table_name).one_with(IMPATIENT, &self.statement, &[]).await?;
        Ok(seconds_ahead.map_or(0, utc_offset))
    }
}

/// Asks for the zone if the due time and the creation time seem to be written in different ones.
pub(crate) async fn two_zones(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<Diagnosis>, QueryError> {
    let Some(due) = DueColumnFacts::of(table, facts, mapping).filter(DueColumnFacts::needs_offset) else {
        return Ok(None);
    };
    let Some(created) = &due.local_creation else { return Ok(None) };
    let newest =
        newest_rows::query(facts, mapping, &format!("{}::timestamp, {created}", quote_ident(&due.column.name)));
    let statement = fill(statement!(waiting_rows, has_two_zones), &[("newest_rows", &newest)]);
    let has_two_zones: bool = query::read(client, &facts.sql()).one(&statement, &[]).await?;
    let why = format!("the newest rows suggest that {created} is written in another one");
    Ok(has_two_zones.then(|| due_column::unknown_zone(facts, &due, &why)))
}

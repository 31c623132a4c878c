//! What setup sees to in the table, last of all: the partitions of the next days, and from which row on the outbox is walpost's: rows that are there when a slot is made, or when a gap is accepted, are not published
//! by it, so nothing may mark or delete them as if they were.

use std::io::Write;

use super::{SetupError, SetupOptions};
use crate::catalog::{self, TableLookup};
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::message::outbox::Mapping;
use crate::names::TableName;
use crate::postgres::Client;
use crate::store::backlog::{self, Backlog};
use crate::store::first_rows::{self, FirstRow};
use crate::store::{checkpoint, division};
use crate::table::days;

/// What to note after setup, as it looks before it: the rows that come until then are too many, never too few.
pub(super) async fn before(client: &Client, config: &Config, options: &SetupOptions) -> Result<FirstRow, SetupError> {
    let outbox = &config.postgres.slot;
    let is_used = division::read(client, outbox).await?.is_divided()
        // Without a schema there is no record either.
        || checkpoint::read(client, outbox).await.is_ok_and(|record| record.is_some());
    if is_used && !options.accept_gap {
        return Ok(FirstRow::NextUnlessKnown);
    }
    // Until it is noted anew, no relay takes the rows of a gap for published ones, however this ends.
    if !options.print
        && let Err(error) = first_rows::forget(client, outbox).await
        && options.accept_gap
    {
        return Err(error.into());
    }
    Ok(FirstRow::Next)
}

/// Notes it. Only marks and pruning need it, so setup does not fail by it.
pub(super) async fn note(
    client: &Client,
    config: &Config,
    first: FirstRow,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    for config in config.tables() {
        // A further table may have come later than the others: then nothing was said of it.
        note_one(client, config, first, out).await?;
    }
    Ok(())
}

/// Says which rows the new slot will never send, and notes it, so that they can be published later, too.
pub(super) async fn note_backlog(
    client: &Client,
    config: &Config,
    backlog: &Backlog,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    for config in config.tables() {
        let name = TableName::parse(&config.postgres.table)?;
        let TableLookup::Found(table) = catalog::table(client, &name).await? else { continue };
        if let Err(error) = backlog::note(client, &config.postgres.slot, table.oid, backlog).await {
            writeln!(out, "note: `walpost backfill` will work before the first run alone: {}", error.text())?;
        }
        match (backlog.count(client, config, &table).await, backlog::mark(config, &table)) {
            (None | Some(0), _) => {}
            (Some(rows), Some(mark)) => {
                writeln!(out, "warning: {}; {}", backlog::description(&table, &mark, rows), backlog::REMEDY)?;
            }
            (Some(rows), None) => {
                writeln!(out, "note: rows of {} that are older than the slot, and not published: {rows}", table.sql())?;
            }
        }
    }
    Ok(())
}

pub(super) async fn note_one(
    client: &Client,
    config: &Config,
    first: FirstRow,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let name = TableName::parse(&config.postgres.table)?;
    let TableLookup::Found(table) = catalog::table(client, &name).await? else { return Ok(()) };
    let Ok(mapping) = Mapping::resolve(&table.relation(), &config.columns, config.preset) else { return Ok(()) };
    if days::is_by_day(client, &table).await? {
        match days::make_ahead(client, &table).await {
            Ok(made) if made.is_empty() => {}
            Ok(made) => {
                writeln!(out, "partitions: {} made, up to {}", made.len(), made.last().map_or("", String::as_str))?
            }
            Err(error) => writeln!(out, "warning: the partitions of the next days are missing: {}", error.text())?,
        }
    }
    if checkpoint::schema_version(client).await.is_ok_and(|version| version.is_some())
        && let Err(error) = first_rows::note_first_row(client, &config.postgres.slot, &table, &mapping, first).await
    {
        writeln!(out, "note: after_publish and `walpost prune` will not work: {}", error.text())?;
    }
    Ok(())
}

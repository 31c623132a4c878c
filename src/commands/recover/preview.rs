//! What a recovery would publish, without publishing it; and the question that follows.

use std::io::{BufRead, Write};

use super::further::Further;
use super::plan::{Found, Plan, Rows};
use super::print::Report;
use super::{APPLICATION_NAME, RecoverError, RecoverOptions, replication};
use crate::commands::confirm::names_slot;
use crate::config::Config;
use crate::postgres::Connector;
use crate::relay::table_publisher::{TablePublisher, TableSource};
use crate::table::reader::TableReader;

/// Reads the rows as they are now, and counts what they would become.
pub(super) async fn preview(
    connector: &Connector,
    config: &Config,
    options: &RecoverOptions,
    found: &Found,
    plan: &Plan,
    others: &[Further],
    mut publisher: TablePublisher<'_>,
) -> Result<(Report, Option<String>), RecoverError> {
    let mut reader = TableReader::connect(connector, APPLICATION_NAME).await.map_err(replication)?;
    reader.begin().await.map_err(replication)?;
    let tables: Vec<(&Config, &Found, &Rows)> = std::iter::once((config, found, &plan.rows))
        .chain(others.iter().map(|further| (&further.config, &further.found, &further.rows)))
        .collect();
    for (config, found, rows) in tables {
        rows.open(found, &mut reader).await?;
        publisher.count(&mut TableSource::new(config, &rows.relation)?, &mut reader).await.map_err(replication)?;
    }
    let report = Report::of(config, options, found, plan, &publisher.tally);
    Ok((Report { unsendable: Some(publisher.tally.unsendable), ..report }, publisher.tally.first_unsendable))
}

/// Asks for the slot's name.
pub(super) fn confirm(
    config: &Config,
    keeps_slot: bool,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), RecoverError> {
    let ask = ask.ok_or(RecoverError::NotConfirmed)?;
    let slot = &config.postgres.slot;
    if keeps_slot {
        writeln!(out, "These rows are published, and slot {slot} stays as it is.")?;
    } else {
        writeln!(
            out,
            "These rows are published (again: consumers drop repeats by their id), what is left of slot {slot} is dropped, and \
             the slot is made anew."
        )?;
    }
    if names_slot(slot, ask, out)? { Ok(()) } else { Err(RecoverError::Declined) }
}

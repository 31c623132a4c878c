//! What a recovery would publish, without publishing it; and the question that follows.

use std::io::{BufRead, Write};

use super::further::Further;
use super::plan::{Found, Plan, Rows};
use super::print::Report;
use super::{APPLICATION_NAME, RecoverError, RecoverOptions, replication};
use crate::commands::confirm::names_slot;
use crate::config::Config;
use crate::postgres::Connector;
use crate::relay::republish::{Parked, Preparer};
use crate::table::reader::TableReader;

/// Reads the rows as they are now, and counts what they would become.
pub(super) async fn preview(
    connector: &Connector,
    config: &Config,
    options: &RecoverOptions,
    found: &Found,
    plan: &Plan,
    others: &[Further],
    mut parked: Option<Parked>,
) -> Result<(Report, Option<String>), RecoverError> {
    let mut reader = TableReader::connect(connector, APPLICATION_NAME).await.map_err(replication)?;
    reader.begin().await.map_err(replication)?;
    let (mut unsendable, mut first, mut tally) = (0, None, None);
    let tables: Vec<(&Config, &Found, &Rows)> = std::iter::once((config, found, &plan.rows))
        .chain(others.iter().map(|further| (&further.config, &further.found, &further.rows)))
        .collect();
    for (config, found, rows) in tables {
        rows.open(found, &mut reader).await?;
        let mut preparer = Preparer::new(config, &rows.relation, options.origin(), parked)?;
        while !reader.is_at_end() {
            reader.fetch().await.map_err(replication)?;
            while let Some(row) = reader.row().await.map_err(replication)? {
                if let Err(error) = preparer.prepare(&row) {
                    unsendable += 1;
                    first.get_or_insert_with(|| error.to_string());
                }
            }
        }
        parked = preparer.take_parked();
        if let Some(before) = &tally {
            preparer.tally.add(before);
        }
        tally = Some(preparer.tally);
    }
    let report = Report::of(config, options, found, plan, &tally.unwrap_or_default());
    Ok((Report { unsendable: Some(unsendable), ..report }, first))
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

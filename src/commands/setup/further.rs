//! Further tables of one relay: they come through the same publication and the same slot.

use std::io::Write;

use super::{Found, SetupError, SetupOptions, check_columns, first_row, run_step, said};
use crate::catalog::setup_plan::{Step, StepKind};
use crate::catalog::slot::SlotFacts;
use crate::catalog::{self, PublicationFacts, TableFacts, TableLookup};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::names::TableName;
use crate::postgres::Client;
use crate::store::checkpoint;
use crate::store::first_rows::{self, FirstRow};
use crate::store::steps::Follow;

/// What concerns a table; all else is made with the first one.
const OF_A_TABLE: [StepKind; 3] = [StepKind::Table, StepKind::Publication, StepKind::Grants];

/// Whether all tables can be published, and share a slot: before anything is made.
pub(super) async fn check(client: &Client, config: &Config, found: &Found) -> Result<(), SetupError> {
    let first = found.table();
    if let Some(table) = first {
        check_columns(config, table, &found.server)?;
    }
    if config.further.is_empty() {
        return Ok(());
    }
    let mut problem = first.and_then(|first| catalog::columns::without_own_ids(config, first));
    for further in &config.further {
        if let TableLookup::Found(table) = catalog::table(client, &TableName::parse(&further.postgres.table)?).await? {
            check_columns(further, &table, &found.server)?;
            problem = problem.or_else(|| catalog::columns::without_own_ids(further, &table));
        }
    }
    problem.map_or(Ok(()), |Diagnosis { reason, remedy }| Err(SetupError::Refused { reason, remedy }))
}

/// Makes what they lack. The record goes along with the publication: no row is lost by it.
pub(super) async fn add(
    client: &Client,
    config: &Config,
    options: &SetupOptions,
    first: &TableFacts,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    for further in &config.further {
        let postgres = &further.postgres;
        let name = TableName::parse(&postgres.table)?;
        let mut found = Found::look(client, further, &name).await?;
        found.make_table(client, further, options, &name, out).await?;
        let table = catalog::usable(&name, &found.lookup)?.clone();
        for step in found.plan(further, options, &name)?.steps.iter().filter(|step| OF_A_TABLE.contains(&step.kind)) {
            if step.kind != StepKind::Publication || step.done {
                if step.kind != StepKind::Table {
                    run_step(client, step, None, out).await?;
                }
                continue;
            }
            if let Some(holder) = found.slot.as_ref().and_then(SlotFacts::held_by) {
                // One that does not know the table yet would take its rows for those of the first.
                return Err(SetupError::TableBesideRelay { table: postgres.table.clone(), holder });
            }
            // As it is after the step before.
            let record = checkpoint::read(client, &postgres.slot).await.ok().flatten();
            let follow = record.as_ref().map(|record| Follow {
                slot: &postgres.slot,
                fingerprint: &record.fingerprint,
                publication: &postgres.publication,
                table: first,
                version: found.server.version,
                alone: true,
            });
            let is_new = found.publication.as_ref().is_none_or(|publication| !publication.covers());
            if is_new {
                // What was said of it when it was here before says nothing of the rows since.
                first_rows::forget_table(client, &postgres.slot, Some(table.oid)).await?;
            }
            run_step(client, step, follow, out).await?;
            if is_new {
                first_row::note_one(client, further, FirstRow::Next, out).await?;
            }
        }
    }
    if !config.further.is_empty() {
        said(out, &format!("{} further tables", config.further.len()), "come through the same slot")?;
    }
    Ok(())
}

/// What they lack, for `--print`: the publication is there by then.
pub(super) async fn steps(client: &Client, config: &Config, options: &SetupOptions) -> Result<Vec<Step>, SetupError> {
    let mut steps = Vec::new();
    for further in &config.further {
        let name = TableName::parse(&further.postgres.table)?;
        let mut found = Found::look(client, further, &name).await?;
        if !options.create_table {
            catalog::usable(&name, &found.lookup)?;
        }
        found.publication.get_or_insert_with(|| PublicationFacts::empty(&further.postgres.publication));
        let plan = found.plan(further, options, &name)?;
        steps.extend(plan.steps.into_iter().filter(|step| OF_A_TABLE.contains(&step.kind)));
    }
    Ok(steps)
}

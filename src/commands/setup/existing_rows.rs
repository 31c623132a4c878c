//! Records which rows exist when a slot is created or a gap is accepted. These rows are not published, so cleanup must
//! not mark or delete them, and `walpost backfill` must be able to find them.

use super::Setup;
use crate::config::{Settings, Table};
use crate::database::catalog::{self, columns};
use crate::database::slot_admin::refuse_if;
use crate::database::state::definition::{self, DefinitionWriter};
use crate::database::state::pre_slot_rows::{self, SlotCreationSnapshot};
use crate::database::state::{checkpoint, interval};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::Fallible;
use crate::features::predecessor::continuity;
use crate::features::predecessor::poller::unmarked_rows;
use crate::names::TablePattern;
use crate::postgres::{Client, query};

/// Returns a note if the interval could not be begun.
async fn store_table(client: &Client, table: &Table) -> Fallible<Option<String>> {
    let lookup = catalog::table(client, &TablePattern::parse(&table.own.name)?.literal()).await?;
    let Some(facts) = lookup.found() else { return Ok(None) };
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(None) };
    refuse_if(definition::store(client, table, facts, DefinitionWriter::Setup).await?)?;
    let Err(error) = interval::begin(client, table, facts, &mapping).await else { return Ok(None) };
    Ok(Some(format!("walpost will record each published row of {} for cleanup: {}", facts.sql(), error.text())))
}

impl Setup<'_> {
    /// Stores the tables' definitions, and begins their intervals. Streaming does not need an interval, so a failure to
    /// begin it is only printed.
    pub(super) async fn store_tables(&mut self, tables: &[Table]) -> Fallible {
        let client = self.client;
        for note in query::pipelined(tables, |table| store_table(client, table)).await {
            if let Some(note) = note? {
                writeln!(self.out, "note: {note}")?;
            }
        }
        Ok(())
    }

    /// Before the first run, compares the existing topics with the records that walpost would write for the existing
    /// rows.
    pub(super) async fn warn_about_topics(&mut self, settings: &Settings) -> Fallible {
        let checkpoint = checkpoint::read(self.client, &settings.postgres.slot).await;
        if self.args.print || !matches!(checkpoint, Ok(Some(checkpoint)) if checkpoint.is_unused()) {
            return Ok(());
        }
        let outbox = &definition::apply(self.client, settings).await?;
        let mut warnings = Vec::from_iter(unmarked_rows(self.client, outbox).await.map(|it| it.to_string()));
        let findings = continuity::check_tables(self.client, outbox).await;
        let refusal = continuity::decide(outbox, findings, |difference| warnings.push(difference.to_string()));
        warnings
            .extend(refusal.map(|why| format!("`walpost run` and `walpost backfill` will wait for a decision: {why}")));
        warnings.iter().try_for_each(|warning| Ok(writeln!(self.out, "warning: {warning}")?))
    }

    /// Saves which rows of an added table the slot will never send, and prints them if a relay has already streamed.
    pub(super) async fn save_pre_slot_rows(&mut self, table: &Table, before_slot: &SlotCreationSnapshot) -> Fallible {
        let Some(facts) = &self.find_table(table).await? else { return Ok(()) };
        let slot = &table.postgres.slot;
        pre_slot_rows::note(self.client, slot, facts.oid, before_slot).await?;
        if checkpoint::read(self.client, slot).await?.is_none_or(|checkpoint| checkpoint.is_unused()) {
            return Ok(());
        }
        let (name, remedy) = (facts.sql(), pre_slot_rows::REMEDY);
        let line = match (before_slot.count(self.client, table, facts).await, pre_slot_rows::mark(table, facts)) {
            (Some(..=0), _) => return Ok(()),
            (Some(rows), Some(mark)) => {
                format!("warning: {}; {remedy}", pre_slot_rows::description(facts, &mark, rows))
            }
            (Some(rows), None) if pre_slot_rows::is_queue(table, facts) => {
                format!("warning: {}", pre_slot_rows::left_in_queue(facts, rows))
            }
            (Some(rows), None) => {
                format!(
                    "note: rows of {name} that are older than the slot and will not be published: {rows} (a parked \
                     message can still be retried)"
                )
            }
            (None, Some(_)) => format!(
                "warning: {name} may have unpublished rows that are older than the slot, but they could not be \
                 counted. `walpost run` does not publish them; {remedy}"
            ),
            (None, None) => format!("note: any rows of {name} that are older than the slot will not be published"),
        };
        Ok(writeln!(self.out, "{line}")?)
    }
}

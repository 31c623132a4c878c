//! Detects that rows may be missing, in which case setup stops. With `--accept-gap`, setup prints what is known about
//! these rows and continues.

use std::io::Write as _;

use super::{Console, Setup};
use crate::config::{Outbox, Settings};
use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::{self, InspectedTable, Inspection};
use crate::database::rows::selection;
use crate::database::slot_admin::{lock, refuse, refuse_if, require_free};
use crate::database::state::table_list;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::debezium::take_over;
use crate::features::recovery::{OperatorChoices, Recovery};
use crate::parking::gaps;

/// Whether rows may be missing, and what setup does with the slot as a result.
#[derive(PartialEq)]
pub(super) enum GapDecision {
    None,
    /// The gap is not accepted. The slot and the checkpoint stay unchanged, but other missing objects may be created.
    Undecided(Diagnosis),
    /// The gap is accepted, and the slot keeps its position.
    KeepSlot,
    /// The gap is accepted, and the slot is missing, unreadable or older than its publication. It is recreated, because
    /// advancing it would wait for standbys.
    RecreateSlot,
}

pub(super) fn decision_required(gap: Diagnosis) -> Failure {
    Failure::diagnosed(FailureKind::Decision, gap)
}

/// Asks before a gap is accepted. A script is not asked, because the option has always been enough for it.
pub(super) fn confirm(console: &mut Console<'_>) -> Fallible {
    if console.answers.is_none() {
        return Ok(());
    }
    writeln!(
        console,
        "Any rows that the slot has missed will not be published. `walpost doctor` shows how to keep them."
    )?;
    console.confirm("yes", "continue without them")
}

impl Setup<'_> {
    /// Lets the tables that wait for a decision about their older rows continue without them.
    pub(super) async fn leave_older_rows(&mut self, outbox: &Outbox) -> Fallible {
        let choices = OperatorChoices { skip_earlier: true, ..OperatorChoices::default() };
        let Some(recovery) = Recovery::for_older_rows(self.client, outbox, choices).await? else { return Ok(()) };
        let closed = Box::pin(recovery.close_gaps()).await?;
        for table in &closed.tables {
            writeln!(self.out, "accepted: {table} continues without its older rows")?;
        }
        closed.failure.map_or(Ok(()), Err)
    }

    pub(super) async fn find_gap(&mut self, outbox: &Outbox, database: &mut Inspection) -> Fallible<GapDecision> {
        let client = self.client;
        let slot = &outbox.postgres.slot;
        database.infer_checkpoint(client, outbox, true).await?;
        refuse_if(database.other_outbox(client, &outbox.postgres.publication).await?)?;
        // While a relay streams with the slot's own publication, another name is most likely a typing error.
        if database.slot.as_ref().is_some_and(|slot| slot.active)
            && let Some(Diagnosis { reason, remedy }) = database.misnamed_publication(client, outbox).await?
        {
            let switch = "To switch to a new publication instead, stop the relay and repeat this command";
            return refuse(reason, format!("{remedy}. {switch}"));
        }
        let (diagnosis, keeps_slot) = match database.verdict(outbox, None) {
            ResumeVerdict::Refused(diagnosis) => return refuse(diagnosis.reason, diagnosis.remedy),
            ResumeVerdict::NotSetUp(_)
            | ResumeVerdict::FirstUse { .. }
            | ResumeVerdict::Resume { .. }
            | ResumeVerdict::NewEpoch { .. } => {
                if self.args.accept_gap
                    && outbox.existing_tables().len() == outbox.tables().len()
                    && table_list::undecided(client, outbox).await?.is_empty()
                    && (!database.schema.is_set_up() || gaps::list(client, slot).await?.is_empty())
                    && self.has_only_streamed_rows(outbox, database).await?
                {
                    writeln!(self.out, "slot {slot}: there is no gap to accept")?;
                }
                return Ok(GapDecision::None);
            }
            ResumeVerdict::Recovering(diagnosis) if !self.args.accept_gap => return Err(decision_required(diagnosis)),
            ResumeVerdict::Recovering(diagnosis) => {
                lock(client, slot, "recovered").await?;
                (diagnosis, false)
            }
            ResumeVerdict::Lost(diagnosis) => (diagnosis, false),
            // A new slot begins after the transactions that were open during the change.
            ResumeVerdict::PublicationChanged(diagnosis) if catalog::keeps_outdated_publications(database.version) => {
                (diagnosis, false)
            }
            ResumeVerdict::Gap { diagnosis, .. } | ResumeVerdict::PublicationChanged(diagnosis) => {
                (diagnosis, database.has_readable_slot())
            }
        };
        if !self.args.accept_gap {
            return Ok(GapDecision::Undecided(diagnosis));
        }
        if !keeps_slot {
            require_free(database.slot.as_ref())?;
        }
        writeln!(self.out, "accepted: {}", diagnosis.reason)?;
        self.print_rows_at_risk(outbox, database).await?;
        writeln!(
            self.out,
            "  after_publish and `walpost prune` skip the rows that are in the table now, unless they are known to be in Kafka"
        )?;
        if selection::is_under_way(database.checkpoint.as_ref()) {
            selection::give_up(client, slot).await?;
        }
        Ok(if keeps_slot { GapDecision::KeepSlot } else { GapDecision::RecreateSlot })
    }

    async fn has_only_streamed_rows(&self, outbox: &Outbox, database: &Inspection) -> Fallible<bool> {
        let Some(checkpoint) = &database.checkpoint else { return Ok(false) };
        Ok(!checkpoint.is_unused() || self.unsettled_rows(outbox).await?.is_empty())
    }

    /// With `--accept-gap`, gives up the events that an unfinished takeover has left in a connector's slot.
    pub(super) async fn abandon_take_over(&mut self, settings: &Settings) -> Fallible {
        if self.args.accept_gap && !self.args.print {
            for slot in take_over::abandon(self.client, &settings.postgres.slot).await? {
                let rest = "walpost does not publish its events that are older than walpost's slot";
                writeln!(self.out, "accepted: the takeover of slot {slot} is abandoned, and {rest}")?;
            }
        }
        Ok(())
    }

    async fn print_rows_at_risk(&mut self, outbox: &Outbox, database: &Inspection) -> Fallible {
        let out = &mut self.out;
        let Some(checkpoint) = &database.checkpoint else {
            return Ok(writeln!(out, "  there is no checkpoint, so it is unknown which rows may be missing")?);
        };
        writeln!(out, "  rows that committed after {} may be missing in Kafka", checkpoint.confirmed_lsn)?;
        let Some(table) = database.table() else { return Ok(()) };
        let name = table.sql();
        let is_comparable = checkpoint.system_identifier == database.identity.system_identifier
            && checkpoint.database_oid == database.identity.database_oid
            && checkpoint.table_oid == database.recorded.oid;
        let Some(horizon) = checkpoint.horizon.filter(|_| is_comparable) else {
            let cause = if is_comparable { "has no horizon" } else { "belongs to another table or database" };
            return Ok(writeln!(out, "  these rows cannot be identified in {name}, because the checkpoint {cause}")?);
        };
        for InspectedTable { facts: table, .. } in
            &catalog::inspect_tables(self.client, database.version, outbox.tables()).await?
        {
            let name = table.sql();
            let new_children =
                selection::new_children(self.client, table, &outbox.postgres.publication, horizon).await?;
            let condition = selection::at_risk_condition(horizon, &new_children);
            let select = format!("SELECT * FROM {name} WHERE {condition}");
            let line = match catalog::count_rows(self.client, table, &condition).await {
                Ok(count) => format!("at most {count} of the rows that are in {name} now are affected: {select}"),
                Err(error) => format!("these rows could not be counted in {name} ({}): {select}", error.text()),
            };
            writeln!(self.out, "  {line}")?;
        }
        Ok(())
    }
}

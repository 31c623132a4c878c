//! Replaces a polling relay. Everything that can be checked is checked while that relay still runs, and nothing is changed
//! until it has stopped. The rest is a `setup` and a `backfill`, each of which can be repeated.

use std::io::Write as _;
use std::time::Duration;

use tokio::time::sleep;

use crate::commands::Console;
use crate::commands::doctor;
use crate::commands::doctor::rows::{self, TableSample};
use crate::commands::doctor::switch::Findings;
use crate::commands::doctor::switch::sent_rows::{self, SentRows};
use crate::commands::recover::{BackfillArgs, require_no_deletions};
use crate::commands::setup::{Setup, SetupArgs};
use crate::config::{AfterPublish, Outbox, Settings};
use crate::database::catalog::checkpoint::{HoldingCommand, LastHolderState};
use crate::database::encoding::Schema;
use crate::database::slot_admin::{refuse, refuse_if};
use crate::database::state::{checkpoint, definition, pre_slot_rows};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::outbox::find_table;
use crate::features::predecessor::continuity;
use crate::features::predecessor::poller::MarkProbe;
use crate::postgres::{Connector, SqlSession};
use crate::units::{counted, human_count};

/// No row may be marked for this long. A polling relay with a longer interval is noticed only by `walpost run`.
const WATCH_FOR: Duration = Duration::from_secs(3);
/// The checks of `doctor` that must pass before the polling relay is stopped. The others expect a slot.
const REQUIRED_CHECKS: [&str; 10] = [
    "postgres",
    "connection.",
    "server.",
    "rights.",
    "publication.",
    "table.exists",
    "table.generated",
    "table.row_security",
    "table.schedule",
    "after_publish",
];

/// The arguments of `walpost take-over` that concern a polling relay.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct PollingRelayArgs {
    /// Replace a polling relay, although the database has the replication slot of another program
    #[arg(long)]
    pub polling: bool,
    /// Only compare the polling relay's records and list its failed rows
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Confirm that the polling relay has stopped permanently
    #[arg(long)]
    yes: bool,
    /// Continue although walpost's records differ from the polling relay's, or cannot be compared with them
    #[arg(long)]
    accept_differences: bool,
}

impl PollingRelayArgs {
    pub(super) fn has_options(&self) -> bool {
        self.dry_run || self.yes || self.accept_differences
    }

    pub(super) async fn run(
        &self,
        connector: &Connector,
        session: &SqlSession,
        settings: &Settings,
        grants: Option<&str>,
        out: &mut Console<'_>,
    ) -> Fallible {
        if Schema::read(session).await? == Schema::Missing {
            return refuse(
                "the schema walpost does not exist",
                "apply the migration that the command init has written to walpost.sql, or run `walpost setup` as the owner",
            );
        }
        let outbox = &definition::apply(session, settings).await?;
        let slot = &outbox.postgres.slot;
        let checkpoint = checkpoint::read(session, slot).await?;
        let of_backfill = checkpoint.as_ref().filter(|checkpoint| checkpoint.was_set_by(HoldingCommand::Backfill));
        let was_interrupted = of_backfill.is_some_and(|checkpoint| checkpoint.state == LastHolderState::Recovering);
        if was_interrupted {
            writeln!(out, "continuing an interrupted takeover; the rows that it has published may arrive twice")?;
        } else if of_backfill.is_some() || !rows::is_before_switch(session, outbox).await {
            return report_earlier_switch(session, slot, out).await;
        } else {
            self.check(connector, session, outbox, out).await?;
        }
        if self.dry_run {
            return Ok(writeln!(
                out,
                "nothing was changed; stop the polling relay, and run `walpost take-over --yes`"
            )?);
        }
        if !self.yes {
            let prompt = "Stop the polling relay now, and disable whatever restarts it. Type yes when it has stopped: ";
            out.ask(prompt, &["yes", "y"], "confirm that the polling relay has stopped")?;
        }
        require_stopped(session, outbox).await?;
        if checkpoint.is_none() || grants.is_some() && !was_interrupted {
            let args = SetupArgs { grants: grants.map(str::to_owned), ..SetupArgs::default() };
            Setup { client: session, args: &args, out }.run(settings).await?;
        }
        let backfill = BackfillArgs { where_unpublished: true, yes: true, ..BackfillArgs::default() };
        backfill.run(settings, out).await.map_err(|failure| {
            let lacks_remedy = failure.kind().is_retryable() && failure.diagnosis.remedy.is_empty();
            if lacks_remedy { failure.with_remedy("run `walpost take-over` again") } else { failure }
        })
    }

    /// Fails unless walpost can continue the polling relay's work. This changes nothing.
    async fn check(
        &self,
        connector: &Connector,
        session: &SqlSession,
        outbox: &Outbox,
        out: &mut Console<'_>,
    ) -> Fallible {
        if outbox.kafka.brokers.is_none() {
            return refuse(
                "no Kafka broker is configured",
                "set --brokers, or kafka.brokers in the configuration file",
            );
        }
        refuse_if(doctor::problems(outbox, &REQUIRED_CHECKS, &[]).await.into_iter().next())?;
        let mut are_same = true;
        for table in outbox.sample_tables() {
            let name = table.own.name.clone();
            let Some(sample) = rows::read_table(connector, session, table, true).await else {
                return refuse(format!("the newest rows of {name} cannot be read"), "run `walpost doctor`");
            };
            require_progress(&sample)?;
            // A relay that has stopped deletes nothing.
            let watches = sample.table.own.after_publish == AfterPublish::Delete && !self.yes;
            let sent = if watches { SentRows::Deleted } else { SentRows::Marked };
            let (sample, findings) = sent_rows::compare(connector, sample, sent).await;
            are_same &= match findings {
                Some(findings) => print_comparison(&sample, &findings, out)?,
                None => print_lack_of_sent_rows(&sample, out)?,
            };
            for warning in sample.unsendable().into_iter().chain(sample.ineligible.failures()) {
                writeln!(out, "warning: {warning}")?;
            }
        }
        if !are_same && !self.accept_differences {
            return Err(Failure::new(
                FailureKind::CheckFailed,
                "walpost's records are not known to be the same as the polling relay's, so nothing was changed",
                "correct the settings, or pass --accept-differences if your consumers tolerate the records",
            ));
        }
        continuity::require_same_partitions(session, outbox).await
    }
}

/// A deployment script may repeat the command long after the switch.
async fn report_earlier_switch(session: &SqlSession, slot: &str, out: &mut Console<'_>) -> Fallible {
    if pre_slot_rows::is_pending(session, slot).await? {
        return refuse(
            format!("walpost has already streamed from slot {slot}, without a takeover"),
            "if unmarked rows from before the slot must still be published, run `walpost backfill --where-unpublished`",
        );
    }
    Ok(writeln!(out, "walpost has already taken over; `walpost run` continues from slot {slot}")?)
}

/// Fails unless the settings say which rows the polling relay has sent.
fn require_progress(sample: &TableSample) -> Fallible {
    let name = sample.facts.sql();
    if let Some(mark) = &sample.progress.proposed_mark {
        return refuse(
            format!("the polling relay marks the rows of {name} in another way than the settings say"),
            format!("set columns.published_at = {}", toml::Value::from(mark.clone())),
        );
    }
    if sample.mapping.mark().is_none() && !pre_slot_rows::is_queue(&sample.table, &sample.facts) {
        return refuse(
            format!("{name} does not show which rows a polling relay has sent, and no connector has a slot here"),
            "set columns.published_at to that relay's mark, or set after_publish = \"delete\" if it deletes each sent \
             row. If it keeps a cursor, see docs/guides/from-polling.md",
        );
    }
    Ok(())
}

/// Returns whether the records are the same.
fn print_comparison(sample: &TableSample, findings: &Findings, out: &mut Console<'_>) -> Fallible<bool> {
    let Findings { compared, same, .. } = *findings;
    let name = sample.facts.sql();
    if compared > 0 {
        let (same, compared) = (human_count(same as u64), counted(compared as u64, "record"));
        writeln!(out, "{name}: walpost would write the same as the polling relay for {same} of {compared}")?;
    }
    for difference in &findings.open {
        writeln!(out, "warning: {difference}")?;
    }
    if same == compared {
        return Ok(compared > 0);
    }
    if let Some(difference) = &findings.first_difference {
        writeln!(out, "{difference}")?;
    }
    if !findings.settings.is_empty() {
        writeln!(out, "These settings remove differences ({}):", findings.corrected.join("; "))?;
    }
    for (key, value) in &findings.settings {
        let Ok(value) = toml::Value::try_from(value) else { continue };
        writeln!(out, "  {key} = {value}")?;
    }
    Ok(false)
}

/// Returns whether it is plausible that no row is known to be sent.
fn print_lack_of_sent_rows(sample: &TableSample, out: &mut Console<'_>) -> Fallible<bool> {
    let name = sample.facts.sql();
    if sample.rows.is_empty() || sample.table.own.after_publish == AfterPublish::Delete {
        writeln!(out, "warning: the records were not compared, because {name} has no row that was sent")?;
        return Ok(true);
    }
    writeln!(out, "warning: no recent row of {name} is marked as published, so walpost would publish all of them")?;
    Ok(false)
}

/// Fails if a row is marked from now on, or if a relay that deletes rows is still shortening a table.
async fn require_stopped(session: &SqlSession, outbox: &Outbox) -> Fallible {
    let mut probes = Vec::new();
    for table in &outbox.sample_tables() {
        let facts = find_table(session, table).await?;
        if let Some(mut probe) = MarkProbe::of(table, &facts) {
            probe.skip_existing(session).await?;
            probes.push((facts.sql(), probe));
        }
        if table.own.after_publish == AfterPublish::Delete {
            let row_filter = Some(table.own.row_filter.as_str()).filter(|filter| !filter.is_empty());
            require_no_deletions(session, &[(&facts, row_filter)]).await?;
        }
    }
    if !probes.is_empty() {
        sleep(WATCH_FOR).await;
    }
    for (name, mut newest) in probes {
        let mut all = newest.clone();
        all.widen();
        if newest.look(session).await == Some(true) || all.look(session).await == Some(true) {
            return Err(Failure::new(
                FailureKind::Temporary,
                format!(
                    "rows of {name} are still being marked as published, so both relays would publish the same rows"
                ),
                "stop every instance of the polling relay, and run this command again",
            ));
        }
    }
    Ok(())
}

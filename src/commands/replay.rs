//! `walpost replay` publishes selected rows again, in approximate commit order and with the header `origin: replay`.
//!
//! Rows go to their own topics together with all later rows that have the same keys. The command holds no slot, so a
//! relay may publish newer events meanwhile, which `rounds` then sends once more. The command succeeds only if each key
//! ends with its newest event. A replay to another topic sends only the selected rows, and ignores the relay.

use std::io::Write;

use serde_json::json;

use crate::commands::Console;
use crate::commands::console::warn;
use crate::commands::relay_settings::{self, NO_EVIDENCE};
use crate::commands::selection::{OPTIONS, SelectionArgs};
use crate::config::{AfterPublish, Settings};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::router::check_topic_name;
use crate::operations::{connect, copies, outbox};
use crate::printable;
use crate::relay::shutdown::Shutdown;
use crate::relay::table_publisher::RowCounts;
use crate::stored_state::Schema;
use crate::table::replay::SkippedRowCounts;
use crate::units::counted;

mod publishing;
mod relays;
mod rounds;
mod tables;

use publishing::RowSender;
use relays::Relays;
use rounds::{Outcome, Replay};
use tables::{ChosenRows, TableToReplay};

/// The name of this command in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost replay";

/// The arguments of `walpost replay`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ReplayArgs {
    #[command(flatten)]
    pub selection: SelectionArgs,
    /// Select every row
    #[arg(long, conflicts_with_all = ["since", "until", "older_than", "ids", "aggregate_type", "keys", "message_ids"])]
    pub all: bool,
    /// Publish only the selected rows, and send them all to this topic
    #[arg(long, value_name = "TOPIC")]
    pub to: Option<String>,
    /// Maximum number of rows to publish per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Resume an interrupted replay at the position that it has printed
    #[arg(long, value_name = "ID")]
    pub after: Option<String>,
    /// Count the rows without publishing them
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

impl ReplayArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        if self.selection.is_empty() && !self.all {
            let remedy = format!("use {OPTIONS}, or --all");
            return Err(Failure::new(FailureKind::Usage, "no rows are selected", remedy));
        }
        if let Some(topic) = &self.to {
            check_topic_name(topic.as_bytes()).map_err(|why| {
                Failure::new(FailureKind::Usage, format!("--to {topic:?} is not a valid topic name: {why}"), "")
            })?;
        }
        run(settings, self, console).await
    }
}

async fn run(settings: &Settings, args: &ReplayArgs, out: &mut Console<'_>) -> Fallible {
    let shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
    let (connector, session) = connect::postgres(settings, APPLICATION_NAME).await?;
    Schema::read(&session).await?.require_usable()?;
    let outbox = &relay_settings::follow(&session, settings, NO_EVIDENCE, args.json, out).await?;
    outbox::require_id_header(outbox)?;
    if args.to.is_none() && !args.dry_run {
        copies::require_original(&session, outbox).await?;
    }
    let criteria = args.selection.criteria(&session).await?;
    // This precedes the selection, so that it notices every relay that may publish a newer row.
    let relays = if args.to.is_none() { Some(Relays::watch(&session, outbox).await?) } else { None };
    let chosen = ChosenRows::read(&session, outbox, args, criteria).await?;
    if chosen.tables.is_empty() {
        return chosen.failures.finish();
    }
    let would_refuse = match &relays {
        Some(relays) => check_own_topics(args, relays, &chosen).await?,
        None => false,
    };
    let needs_preview = args.dry_run || !args.yes;
    if needs_preview && !preview(args, &chosen, would_refuse, out)? {
        return chosen.failures.finish();
    }
    if chosen.count() == 0 {
        warn("the table has no row to replay for this selection; `walpost find` shows what is in Kafka");
    }
    let sender = RowSender::connect(&connector, &session, outbox, args.to.as_deref()).await?;
    let outcome = Replay::new(&session, &chosen, sender, relays.as_ref(), args.rate).run(shutdown).await?;
    print_result(args, chosen.left_out(), &outcome, out)?;
    let Some(failure) = outcome.failure() else { return chosen.failures.finish() };
    if let Err(of_table) = chosen.failures.finish() {
        warn(&of_table.to_string());
    }
    Err(failure)
}

/// Reports the obstacles to a replay to the rows' own topics, before the user is asked. A dry run only warns, and
/// the result is then true.
async fn check_own_topics(args: &ReplayArgs, relays: &Relays<'_>, chosen: &ChosenRows) -> Fallible<bool> {
    if chosen.tables.iter().any(|part| part.table.own.after_publish == AfterPublish::Delete) {
        warn(
            "with after_publish = \"delete\", the table lacks the later events of a key, so the key may end with an old \
             event",
        );
    }
    let mut obstacle = relays.unusable_slot();
    for part in &chosen.tables {
        if obstacle.is_none() {
            obstacle = relays.parked(part, &part.rows).await?;
        }
    }
    let Some(obstacle) = obstacle else { return Ok(false) };
    if !args.dry_run {
        return Err(obstacle);
    }
    warn(&format!("without --dry-run, this command would refuse to run, because {obstacle}"));
    Ok(true)
}

/// Prints the numbers of rows, and returns whether the user has agreed to publish them.
fn preview(args: &ReplayArgs, chosen: &ChosenRows, would_refuse: bool, out: &mut Console<'_>) -> Fallible<bool> {
    let is_done = args.dry_run || chosen.count() == 0;
    if is_done && args.json {
        let report = json!({ "published": 0, "would_publish": chosen.count(), "left_out": chosen.left_out() });
        writeln!(out, "{report:#}")?;
        return Ok(false);
    }
    let with = if args.to.is_none() { ", including all later rows with the same keys" } else { "" };
    out.dialog(args.json, |out| {
        for (index, TableToReplay { table, outbox, rows, .. }) in chosen.tables.iter().enumerate() {
            if index == 0 || rows.count() > 0 || !table.is_pattern_match() {
                writeln!(out, "{} of {}{with}", counted(rows.count(), "row"), printable::line(&outbox.table.sql()))?;
            }
        }
        // A replay that is refused skips no rows.
        if would_refuse {
            writeln!(out, "  a real run would refuse, and publish no row at all; the warning says why")?;
        } else {
            print_left_out(chosen.left_out(), &RowCounts::default(), 0, out)?;
        }
        if is_done { Ok(()) } else { out.confirm("yes", "publish them again") }
    })?;
    if is_done {
        writeln!(out, "this command has published nothing; `walpost find` shows what is in Kafka")?;
    }
    Ok(!is_done)
}

fn print_result(
    args: &ReplayArgs,
    mut skipped: SkippedRowCounts,
    Outcome { tally, deleted, .. }: &Outcome,
    out: &mut Console<'_>,
) -> Fallible {
    skipped.parked += tally.parked;
    if tally.in_own_topic > 0 {
        tracing::warn!(
            "{} skipped, because --to names their own topic, where they would be mixed with newer records; omit --to",
            counted(tally.in_own_topic, "row")
        );
    }
    if args.json {
        let mut report = json!({ "published": tally.rows, "skipped": tally.skipped, "last_id": tally.last_id });
        report["left_out"] = json!(skipped);
        report["left_out"]["in_own_topic"] = tally.in_own_topic.into();
        report["left_out"]["dead_letter"] = tally.set_aside.into();
        report["left_out"]["deleted"] = (*deleted).into();
        return Ok(writeln!(out, "{report:#}")?);
    }
    let SkippedRowCounts { parked, discarded, filtered } = skipped;
    let left_out = parked + discarded + filtered + tally.skipped + tally.in_own_topic + tally.set_aside + deleted;
    writeln!(out, "{} published, {left_out} skipped", counted(tally.rows, "row"))?;
    print_left_out(skipped, tally, *deleted, out)?;
    if tally.early > 0 {
        writeln!(out, "warning: {} published although available_at lies in the future", counted(tally.early, "row"))?;
    }
    Ok(())
}

fn print_left_out(rows: SkippedRowCounts, tally: &RowCounts, deleted: u64, out: &mut Console<'_>) -> Fallible {
    let reasons = [
        (rows.parked, "parked (`walpost parked list`)"),
        (rows.discarded, "discarded after they were parked"),
        (rows.filtered, "excluded by the publication"),
        (tally.skipped, "unsendable, or excluded by the settings (see walpost's log)"),
        (tally.set_aside, "sent to the dead-letter topic"),
        (tally.in_own_topic, "--to names their own topic"),
        (deleted, "deleted during the replay"),
    ];
    for (count, reason) in reasons.into_iter().filter(|(count, _)| *count > 0) {
        writeln!(out, "  {} skipped: {reason}", counted(count, "row"))?;
    }
    Ok(())
}

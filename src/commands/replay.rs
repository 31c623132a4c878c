//! `walpost replay` publishes selected rows again, in the order of their inserts and with the header `origin: replay`.
//!
//! Rows go to their own topics together with all later rows that have the same keys. `verdict` decides before the first
//! record whether each key will then end with its newest event. The command holds no slot, so a relay may publish newer
//! events meanwhile, which `rounds` then sends once more. A replay to another topic sends only the selected rows, and
//! ignores the relay.

use std::io::Write;

use serde_json::json;

use crate::commands::Console;
use crate::commands::console::warn;
use crate::commands::relay_settings::{self, NO_EVIDENCE};
use crate::commands::selection::{FilterArgs, OPTIONS, SelectionArgs, show_period};
use crate::config::Settings;
use crate::database::encoding::Schema;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::outbox;
use crate::features::replay::{Preview, SkippedRowCounts};
use crate::features::republish::table_publisher::RowCounts;
use crate::features::shards::copies;
use crate::message::router::check_topic_name;
use crate::postgres::SqlSession;
use crate::shutdown::Shutdown;
use crate::units::counted;
use crate::{connect, printable};

mod preview;
mod publishing;
mod records;
mod relays;
mod rounds;
mod tables;
mod verdict;

use publishing::RowSender;
use records::RecordCheck;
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
    #[command(flatten)]
    pub filter: FilterArgs,
    /// Select every row
    #[arg(long, conflicts_with_all = ["since", "until", "older_than", "ids", "aggregate_type", "keys", "message_ids"])]
    #[arg(conflicts_with_all = ["event_type", "topic", "condition"])]
    pub all: bool,
    /// Publish only the selected rows, and send them all to this topic
    #[arg(long, value_name = "TOPIC")]
    pub to: Option<String>,
    /// Publish the rows even if their keys may then end with an old event
    #[arg(long, conflicts_with = "to")]
    pub allow_stale_keys: bool,
    /// Maximum number of rows to publish per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Resume an interrupted replay at the position that it has printed
    #[arg(long, value_name = "ID")]
    pub after: Option<String>,
    /// Count and check the rows without publishing them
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
        if self.selection.is_empty() && self.filter.is_empty() && !self.all {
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
    let mut shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
    let (connector, session) = connect::postgres(settings, APPLICATION_NAME).await?;
    Schema::read(&session).await?.require_usable()?;
    let outbox = &relay_settings::follow(&session, settings, NO_EVIDENCE, args.json, out).await?;
    outbox::require_id_header(outbox)?;
    if let Some(topic) = args.to.as_ref().filter(|topic| !topic.starts_with(&outbox.topics.prefix)) {
        let reason = format!("--to {topic} does not begin with topics.prefix, which is {:?}", outbox.topics.prefix);
        return Err(Failure::new(FailureKind::Usage, reason, format!("use --to {}", outbox.topics.prefixed(topic))));
    }
    if args.to.is_none() && !args.dry_run {
        copies::require_original(&session, outbox).await?;
    }
    let criteria = args.selection.criteria(&session).await?;
    show_period(&criteria, args.json, out)?;
    // This precedes the selection, so that it notices every relay that may publish a newer row.
    let relays = if args.to.is_none() { Some(Relays::watch(&session, outbox).await?) } else { None };
    let judging = async {
        let chosen = ChosenRows::read(&session, outbox, args, criteria, relays.as_ref()).await?;
        let records = RecordCheck::new(&connector, &session, outbox, args.to.as_deref());
        let refusal = verdict::refusal(args, &chosen, relays.as_ref(), records).await?;
        Fallible::Ok((chosen, refusal))
    };
    let (chosen, refusal) = tokio::select! {
        () = shutdown.asked() => Err(Failure::new(FailureKind::Temporary, "interrupted; nothing was published", "")),
        judged = judging => judged,
    }?;
    if chosen.tables.is_empty() {
        return chosen.finish(None);
    }
    if let Some(refusal) = refusal {
        if args.dry_run {
            ask(&session, args, &chosen, true, out).await?;
        }
        return chosen.finish(Some(refusal.context("the replay is refused, and nothing was published")));
    }
    let needs_preview = args.dry_run || !args.yes;
    if needs_preview && !ask(&session, args, &chosen, false, out).await? {
        return chosen.finish(None);
    }
    if !needs_preview && chosen.count() > 0 {
        preview::note_known_ids(out)?;
    }
    if chosen.count() == 0 {
        warn("the table has no row to replay for this selection; `walpost find` shows what is in Kafka");
    }
    let sender = RowSender::connect(&connector, &session, outbox, args).await?;
    let outcome = Replay::new(&session, &chosen, sender, relays.as_ref(), args.rate).run(shutdown).await?;
    print_result(args, chosen.left_out(), &outcome, out)?;
    chosen.finish(outcome.failure())
}

/// Prints the preview, and returns whether the user has agreed to publish them.
async fn ask(
    session: &SqlSession,
    args: &ReplayArgs,
    chosen: &ChosenRows,
    is_refused: bool,
    out: &mut Console<'_>,
) -> Fallible<bool> {
    let is_done = args.dry_run || chosen.count() == 0;
    // A replay that is refused sends no rows, and skips none.
    let shown =
        if is_refused { Preview::default() } else { preview::read(session, chosen, args.to.as_deref()).await? };
    if is_done && args.json {
        let rows = if is_refused { 0 } else { chosen.count() };
        let mut report = json!({ "published": 0, "would_publish": rows, "left_out": chosen.left_out() });
        (report["topics"], report["first_rows"]) = (json!(shown.topics), json!(shown.first_rows));
        writeln!(out, "{report:#}")?;
        return Ok(false);
    }
    let with = if args.to.is_none() { ", including all later rows with the same keys" } else { "" };
    out.dialog(args.json, |out| {
        for (index, TableToReplay { table, outbox, rows, .. }) in chosen.tables.iter().enumerate() {
            let count = rows.summary.rows;
            if index == 0 || count > 0 || !table.is_pattern_match() {
                writeln!(out, "{} of {}{with}", counted(count, "row"), printable::line(&outbox.table.sql()))?;
            }
        }
        if !is_refused {
            print_left_out(chosen.left_out(), &RowCounts::default(), 0, out)?;
        }
        preview::print(&shown, out)?;
        if !shown.first_rows.is_empty() {
            preview::note_known_ids(out)?;
        }
        if is_done { Ok(()) } else { out.confirm("yes", "publish them again") }
    })?;
    if is_done && !is_refused {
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
    let SkippedRowCounts { parked, discarded, filtered, not_due } = skipped;
    let left_out =
        parked + discarded + filtered + not_due + tally.skipped + tally.in_own_topic + tally.set_aside + deleted;
    writeln!(out, "{} published, {left_out} skipped", counted(tally.rows, "row"))?;
    print_left_out(skipped, tally, *deleted, out)?;
    Ok(())
}

fn print_left_out(rows: SkippedRowCounts, tally: &RowCounts, deleted: u64, out: &mut Console<'_>) -> Fallible {
    let reasons = [
        (rows.parked, "parked (`walpost parked list`)"),
        (rows.discarded, "discarded after they were parked"),
        (rows.filtered, "excluded by the publication"),
        (rows.not_due, "waiting for the due time, or cancelled before it"),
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

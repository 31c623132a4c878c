//! `walpost find` says whether events were published, and if not, why. `database` collects the events that Postgres
//! knows, `topics` looks for their records and for those of deleted rows, `records` assigns them, and `event`
//! decides each fate. `groups` follows the records to consumers, and `summary` counts events instead of listing them.

use std::io::Write as _;
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::console::warn;
use super::selection::{FilterArgs, OPTIONS, SelectionArgs, show_period};
use super::{Console, relay_settings};
use crate::config::{Outbox, Settings};
use crate::database::encoding::Schema;
use crate::database::rows::criteria::RowIds;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::reading::scanner::TIMEOUT;
use crate::names::shell_word;
use crate::postgres::query;
use crate::{connect, printable};

mod database;
mod event;
mod groups;
mod reader;
mod records;
mod report;
mod scheduled;
mod summary;
mod tables;
mod topics;

use database::Findings;
use event::Fate;
use report::EventReport;
use summary::Ledger;

/// The maximum number of events that are shown.
const EVENTS_MAX: usize = 1_000;
const LIMITS: &str = "SET statement_timeout = '60s'; SET lock_timeout = '5s'; SET row_security = off";
/// The wait for a broker if a row may be pending, which Postgres alone can tell during an outage.
const BRIEFLY: Duration = Duration::from_secs(2);

/// The arguments of `walpost find`.
#[derive(Clone, Debug, clap::Args)]
pub struct FindArgs {
    #[command(flatten)]
    pub selection: SelectionArgs,
    #[command(flatten)]
    pub filter: FilterArgs,
    /// Count the events of each topic by fate, with the duplicates, the late ones and the worst delay
    #[arg(long)]
    pub summary: bool,
    /// Show whether this consumer group has read each event; can be repeated
    #[arg(long = "group", value_name = "GROUP", conflicts_with = "summary")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub groups: Vec<String>,
    /// Show the value of each record
    #[arg(long, conflicts_with = "summary")]
    pub payload: bool,
    /// Stop after reading this many records from Kafka; with --summary, the default is ten times as high
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(default_value_t = 2_000_000, default_value_if("summary", "true", "20000000"))]
    pub max_records: u64,
    /// Print one JSON object for each event, or one for the summary
    #[arg(long)]
    pub json: bool,
}

impl FindArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        if self.selection.is_empty() && self.filter.is_empty() {
            let remedy = format!("use {OPTIONS}");
            return Err(Failure::new(FailureKind::Usage, "no events are selected", remedy));
        }
        let (_, session) = connect::postgres(settings, "walpost find").await?;
        Schema::read(&session).await?.require_set_up()?;
        query::to(&session, "set", "the timeouts").batch(LIMITS).await?;
        let consequence = "the command may look in the wrong place";
        let outbox = relay_settings::follow(&session, settings, consequence, self.json, console).await?;
        let criteria = self.selection.criteria(&session).await?;
        show_period(&criteria, true, console)?;
        let mut ledger = self.summary.then(Ledger::new);
        let found = database::read(&session, &outbox, self, criteria, ledger.as_mut()).await?;
        drop(session);
        match ledger {
            Some(ledger) => self.summarize(outbox, found, ledger, console).await,
            None => self.list(outbox, found, console).await,
        }
    }

    async fn summarize(
        &self,
        outbox: Outbox,
        mut found: Findings,
        ledger: Ledger,
        console: &mut Console<'_>,
    ) -> Fallible {
        let args = self.clone();
        let counting = spawn_blocking(move || (summary::count(&outbox, &args, &mut found, ledger), found));
        let (summary, found) = counting.await.expect("a panic ends the process");
        let lines = if self.json { vec![summary.json(&found.doubts).to_string()] } else { summary.lines() };
        lines.iter().try_for_each(|line| writeln!(console, "{}", printable::line(line)))?;
        found.doubts.iter().for_each(|doubt| warn(doubt));
        if summary.events() == 0 {
            self.print_hints(&found);
        }
        if !found.doubts.is_empty() {
            return Err(Failure::new(FailureKind::Temporary, "the summary is incomplete, as the warnings say", ""));
        }
        found.missing.finish("event", "check the values")
    }

    /// Adds what Kafka knows about the events. It fails only if a group cannot be read. This blocks.
    fn search(&self, outbox: &Outbox, found: &mut Findings) -> Fallible {
        let has_pending = found.events.iter().any(|event| event.fate(&found.relay).0 == Fate::Pending);
        let kafka = match reader::connect(outbox, &found.relay, if has_pending { BRIEFLY } else { TIMEOUT }) {
            Ok(kafka) => kafka,
            Err(why) => {
                found.do_without_kafka(&why);
                return Ok(());
            }
        };
        topics::search(outbox, self, found, &kafka);
        self.groups.iter().try_for_each(|group| groups::follow(&kafka, outbox, group, &mut found.events))
    }

    async fn list(&self, outbox: Outbox, mut found: Findings, console: &mut Console<'_>) -> Fallible {
        let (args, has_ids) = (self.clone(), !outbox.headers.id.is_empty());
        let search = spawn_blocking(move || (args.search(&outbox, &mut found), found));
        let (groups, mut found) = search.await.expect("a panic ends the process");
        found.note_events();
        let mut events = std::mem::take(&mut found.events);
        event::sort(&mut events);
        if events.len() > EVENTS_MAX {
            found.doubts.insert(format!(
                "only the newest {EVENTS_MAX} events are shown; narrow the search with --since and --until, or count \
                 them with --summary"
            ));
            events.drain(..events.len() - EVENTS_MAX);
        }
        if let Some(wanted) = &self.filter.event_type {
            events.retain(|event| event.may_have_type(wanted));
        }
        for event in &events {
            let report = EventReport::of(event, &found.relay);
            let lines = if self.json { vec![serde_json::json!(report).to_string()] } else { report.lines() };
            lines.iter().try_for_each(|line| writeln!(console, "{}", printable::line(line)))?;
        }
        let lacks_events = events.is_empty() || found.missing.has_values();
        if lacks_events && !found.finds_deleted_rows(has_ids) {
            let doubt =
                "deleted rows cannot be found by these criteria; use --key or --message-id alone to include them";
            found.doubts.insert(doubt.to_owned());
        }
        found.doubts.iter().for_each(|doubt| warn(doubt));
        if events.is_empty() {
            self.print_hints(&found);
        }
        groups?;
        let Findings { doubts, relay, missing, .. } = found;
        match (events.is_empty(), doubts.is_empty()) {
            (false, true) => missing.finish("event", "check the values"),
            (false, false) => missing
                .finish("event", "the search was incomplete, as the warnings say")
                .map_err(|failure| failure.with_kind(FailureKind::Temporary)),
            (true, true) => Err(Failure::new(
                FailureKind::CheckFailed,
                "there is no such event in the table, among the parked messages or in the outbox's topics",
                format!(
                    "check the value, and whether the application's transaction has committed. A scheduled event \
                     that was cancelled leaves no trace. A row that was deleted before the relay read it is only in \
                     the WAL; in that case, {}",
                    relay.waiting.remedy
                ),
            )),
            (true, false) => {
                Err(Failure::new(FailureKind::Temporary, "no event was found, but the search was incomplete", ""))
            }
        }
    }

    /// Prints what may explain an empty result.
    fn print_hints(&self, found: &Findings) {
        self.other_readings().iter().chain(&found.zone_hint).for_each(|hint| warn(hint));
    }

    /// Names the option that may have been meant, for each given option that is easily confused with another.
    fn other_readings(&self) -> Vec<String> {
        let SelectionArgs { ids, message_ids, aggregate_type, .. } = &self.selection;
        let mut hints = Vec::new();
        let mut add = |given: &str, selects: &str, other: &str, meant: &str, value: &str| {
            hints.push(format!("{given} selects by {selects}; for {other}, use `{meant} {}`", shell_word(value)));
        };
        if let Some(RowIds::One(id)) = ids {
            add("--id", "the id of the row", "the id in a record's header", "--message-id", id);
        }
        if let Some(number) = message_ids.iter().find(|id| id.parse::<i64>().is_ok()) {
            add("--message-id", "the id in a record's header", "the id of a row", "--id", number);
        }
        if let Some(name) = aggregate_type {
            add("--type", "the aggregate type", "the event type", "--event-type", name);
        }
        if let Some(name) = &self.filter.event_type {
            add("--event-type", "the event type", "the aggregate type", "--type", name);
        }
        hints
    }
}

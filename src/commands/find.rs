//! `walpost find` says whether events were published, and if not, why. `database` collects the events that Postgres
//! knows, `topics` looks for their records and for those of deleted rows, `records` assigns them, and `event`
//! decides each fate.

use std::io::Write as _;

use super::console::warn;
use super::selection::{OPTIONS, SelectionArgs, show_period};
use super::{Console, relay_settings};
use crate::config::Settings;
use crate::database::encoding::Schema;
use crate::database::rows::criteria::RowIds;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::names::shell_word;
use crate::postgres::query;
use crate::{connect, printable};

mod database;
mod event;
mod records;
mod scheduled;
mod topics;

/// The maximum number of events that are shown.
const EVENTS_MAX: usize = 1_000;
const LIMITS: &str = "SET statement_timeout = '60s'; SET lock_timeout = '5s'; SET row_security = off";

/// The arguments of `walpost find`.
#[derive(Clone, Debug, clap::Args)]
pub struct FindArgs {
    #[command(flatten)]
    pub selection: SelectionArgs,
    /// Select the events with this event_type
    #[arg(long, value_name = "TYPE")]
    pub event_type: Option<String>,
    /// Look for the records of deleted rows only in this topic [default: the topics of the outbox]
    #[arg(long, value_name = "TOPIC")]
    pub in_topic: Option<String>,
    /// Stop after reading this many records from Kafka
    #[arg(long, value_name = "N", default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub max_records: u64,
    /// Print one JSON object for each event
    #[arg(long)]
    pub json: bool,
}

impl FindArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        if self.selection.is_empty() && self.event_type.is_none() {
            let remedy = format!("use --event-type, {OPTIONS}");
            return Err(Failure::new(FailureKind::Usage, "no events are selected", remedy));
        }
        let (_, session) = connect::postgres(settings, "walpost find").await?;
        Schema::read(&session).await?.require_set_up()?;
        query::to(&session, "set", "the timeouts").batch(LIMITS).await?;
        let consequence = "the command may look in the wrong place";
        let outbox = relay_settings::follow(&session, settings, consequence, self.json, console).await?;
        let mut criteria = self.selection.criteria(&session).await?;
        show_period(&criteria, true, console)?;
        // A key or a message id also finds deleted rows. The event type is then compared afterwards.
        if criteria.keys.is_empty() && criteria.message_ids.is_empty() {
            criteria.event_type.clone_from(&self.event_type);
        }
        let mut found = database::read(&session, &outbox, &self.selection, criteria).await?;
        drop(session);
        let args = self.clone();
        let search = tokio::task::spawn_blocking(move || {
            topics::search(&outbox, &args, &mut found);
            found
        });
        let mut found = search.await.expect("a panic ends the process");
        found.note_events();
        let database::Findings { mut events, mut doubts, relay, missing, .. } = found;
        event::sort(&mut events);
        if events.len() > EVENTS_MAX {
            doubts.insert(format!(
                "only the newest {EVENTS_MAX} events are shown; narrow the search with --since and --until"
            ));
            events.drain(..events.len() - EVENTS_MAX);
        }
        if let Some(wanted) = &self.event_type {
            events.retain(|event| event.may_have_type(wanted));
        }
        for event in &events {
            let report = event.report(&relay);
            let lines = if self.json { vec![serde_json::json!(report).to_string()] } else { report.lines() };
            lines.iter().try_for_each(|line| writeln!(console, "{}", printable::line(line)))?;
        }
        doubts.iter().for_each(|doubt| warn(doubt));
        if events.is_empty() {
            self.other_readings().iter().for_each(|hint| warn(hint));
        }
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
        if let Some(name) = &self.event_type {
            add("--event-type", "the event type", "the aggregate type", "--type", name);
        }
        hints
    }
}

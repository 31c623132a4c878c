//! `walpost find` says whether events were published, and if not, why. `database` collects the events that Postgres
//! knows, `topics` looks for their records and for those of deleted rows, and `event` decides each fate.

use std::io::Write as _;
use std::ops::Range;

use super::{Console, relay_settings};
use crate::config::{self, Settings};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::outbox::Field;
use crate::operations::connect;
use crate::postgres::{Client, query};

mod database;
mod event;
mod topics;

/// The maximum number of events that are shown.
const EVENTS_MAX: usize = 1_000;
const LIMITS: &str = "SET statement_timeout = '60s'; SET lock_timeout = '5s'; SET row_security = off";

/// The arguments of `walpost find`.
#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("wanted").required(true))]
pub struct FindArgs {
    /// Find the events with this key (aggregate_id)
    #[arg(long, group = "wanted", allow_hyphen_values = true)]
    pub key: Option<String>,
    /// Find the event with this message id
    #[arg(long, group = "wanted", value_name = "ID")]
    pub message_id: Option<String>,
    /// Find the event whose row has this id
    #[arg(long, group = "wanted")]
    pub id: Option<String>,
    /// Only events from this time on, such as 2026-12-01T08:00Z, or 2h for the last two hours; the default zone is UTC
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Only events before this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Look for rows only in this table [default: all of the relay's tables]
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
    /// Look for the records of deleted rows only in this topic [default: all topics that the settings can produce]
    #[arg(long, value_name = "TOPIC")]
    pub in_topic: Option<String>,
    /// Stop after reading this many records from Kafka
    #[arg(long, value_name = "N", default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub max_records: u64,
    /// Print one JSON object for each event
    #[arg(long)]
    pub json: bool,
}

/// The events that the user asks for.
#[derive(Clone, Debug)]
struct Wanted {
    field: Field,
    value: String,
    /// The period in milliseconds. Without limits, it is `0..i64::MAX`.
    period: Range<i64>,
}

impl FindArgs {
    pub async fn run(&self, config: &Settings, console: &mut Console<'_>) -> Fallible {
        let (_, session) = connect::postgres(config, "walpost find").await?;
        query::to(&session, "set", "the timeouts").batch(LIMITS).await?;
        let consequence = "the command may look in the wrong place";
        let config = relay_settings::follow(&session, config, consequence, self.json, console).await?;
        let given = [(Field::AggregateId, &self.key), (Field::MessageId, &self.message_id), (Field::Id, &self.id)];
        let (field, value) =
            given.into_iter().find_map(|(field, value)| Some((field, value.clone()?))).expect("clap requires one");
        let period = time(&session, "--since", self.since.as_deref(), 0).await?
            ..time(&session, "--until", self.until.as_deref(), i64::MAX).await?;
        if period.is_empty() {
            return Err(Failure::new(FailureKind::Usage, "--since is not before --until", ""));
        }
        let wanted = Wanted { field, value, period };
        let mut found = database::read(&session, &config, self.in_table.as_deref(), &wanted).await?;
        drop(session);
        let args = self.clone();
        let search = tokio::task::spawn_blocking(move || {
            topics::search(&config, &args, &wanted, &mut found);
            found
        });
        let database::Findings { mut events, mut doubts, relay, .. } = search.await.expect("a panic ends the process");
        event::sort(&mut events);
        if events.len() > EVENTS_MAX {
            doubts.insert(format!(
                "only the newest {EVENTS_MAX} events are shown; narrow the search with --since and --until"
            ));
            events.drain(..events.len() - EVENTS_MAX);
        }
        for event in &events {
            let report = event.report(&relay);
            let lines = if self.json { vec![serde_json::json!(report).to_string()] } else { report.lines() };
            lines.iter().try_for_each(|line| writeln!(console, "{}", printable(line)))?;
        }
        doubts.iter().for_each(|doubt| warn(doubt));
        match (events.is_empty(), doubts.is_empty()) {
            (false, _) => Ok(()),
            (true, true) => Err(Failure::new(
                FailureKind::CheckFailed,
                "there is no such event in the table, among the parked messages or in Kafka",
                format!(
                    "check the value, and whether the application's transaction has committed. A row that was \
                     deleted before the relay read it is only in the WAL; in that case, {}",
                    relay.waiting.remedy
                ),
            )),
            (true, false) => {
                Err(Failure::new(FailureKind::Temporary, "no event was found, but the search was incomplete", ""))
            }
        }
    }
}

/// Converts a time or an age to milliseconds since 1970.
async fn time(client: &Client, flag: &str, text: Option<&str>, default: i64) -> Fallible<i64> {
    let Some(text) = text else { return Ok(default) };
    if let Ok(age) = config::duration(text) {
        return Ok(jiff::Timestamp::now().as_millisecond() - age.as_millis() as i64);
    }
    let parsed = query::read(client, "the time")
        .one("SELECT (extract(epoch FROM $1::text::timestamptz) * 1000)::int8", &[&text])
        .await;
    parsed.map_err(|error| match error.sqlstate() {
        Some(_) => Failure::new(
            FailureKind::Usage,
            format!("{flag} {text:?} is not a time"),
            "write it like 2026-12-01T08:00Z, or like 2h for two hours ago",
        ),
        None => error.into(),
    })
}

fn warn(text: &str) {
    let _ = writeln!(std::io::stderr(), "warning: {}", printable(text));
}

/// Escapes the characters that control a terminal or the direction of text, in a form that is also valid in JSON.
fn printable(line: &str) -> String {
    let is_control = |it: char| {
        it.is_control() || matches!(it, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    line.chars().map(|it| if is_control(it) { format!("\\u{:04x}", u32::from(it)) } else { it.to_string() }).collect()
}

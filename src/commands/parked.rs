//! `walpost parked` lists parked messages, and retries or discards them. Only the relay publishes or deletes a message.
//! This command stores a request in the table, which a running relay applies within a second or two.

use std::collections::HashSet;
use std::io::Write;
use std::time::Duration;

use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep};

use crate::commands::Console;
use crate::config::{Outbox, Settings};
use crate::connect;
use crate::database::encoding::Schema;
use crate::database::state::definition;
use crate::database::state::shards::is_slot_of;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::shards;
use crate::message::outbox::EscapedText;
use crate::parking::messages::left_behind::{self, FormerSlot};
use crate::parking::messages::outcomes::OutcomeWatch;
use crate::parking::messages::{ParkedDetails, ParkedMessageSummary, RemainingMessage};
use crate::parking::{self, stranger_tables};
use crate::postgres::SqlSession;
use crate::units::{counted, human_bytes};

mod correction;
mod list;

/// `show` prints this much of each field.
const SHOWN_CHARACTERS: usize = 2_000;
/// How long `retry` and `discard` wait for a running relay.
const OUTCOME_WITHIN: Duration = Duration::from_secs(5);

/// The subcommands of `walpost parked`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum ParkedCommand {
    /// List the parked messages that need a decision, oldest first
    List {
        /// Also list each message that waits behind another message, or for its topic
        #[arg(long)]
        all: bool,
        /// Maximum number of messages to list
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(i64).range(1..))]
        limit: i64,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Show all details of one message
    Show {
        #[arg(value_name = "ID")]
        id: i64,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Publish parked messages, followed by the messages that are queued behind them
    Retry {
        #[command(flatten)]
        which: ParkedSelection,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete parked messages, and publish the messages that are queued behind them
    Discard {
        #[command(flatten)]
        which: ParkedSelection,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
}

/// The messages to which `retry` or `discard` applies.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct ParkedSelection {
    /// The ids of the messages, as shown by `walpost parked list`
    #[arg(value_name = "ID")]
    pub ids: Vec<i64>,
    /// Select all messages that need a decision
    #[arg(long)]
    pub all: bool,
}

impl ParkedCommand {
    pub async fn run(&self, settings: &Settings, out: &mut Console<'_>) -> Fallible {
        let (_, session) = connect::postgres(settings, "walpost parked").await?;
        let schema = Schema::read(&session).await?;
        let only_reads = matches!(self, ParkedCommand::List { .. } | ParkedCommand::Show { .. });
        if only_reads {
            schema.require_set_up()?
        } else {
            schema.require_usable()?
        }
        let slots = &shards::with_parked_messages(&session, &Outbox::declared(settings)).await?;
        for FormerSlot { slot, messages } in left_behind::all(&session).await? {
            if is_slot_of(&settings.postgres.slot, &slot) {
                tracing::warn!(
                    "slot {slot} no longer exists, so its parked messages can be retried or discarded only after \
                     `walpost setup`, by a running relay"
                );
            } else {
                tracing::warn!("{}", describe_former(&slot, messages));
            }
        }
        match self {
            ParkedCommand::List { all, limit, json } => {
                if *json {
                    list::print_json(&session, slots, *all, *limit, out).await
                } else {
                    list::print_text(&session, settings, slots, *all, *limit, out).await
                }
            }
            ParkedCommand::Show { id, json } => show(find(&session, slots, *id).await?, *json, out),
            ParkedCommand::Retry { which, json } => {
                require_all(&session, slots, which).await?;
                resolve(&session, settings, slots, "retry", which, *json, out).await
            }
            ParkedCommand::Discard { which, yes, json } => {
                require_all(&session, slots, which).await?;
                let which = &with_queues_of_stranger_tables(&session, settings, which).await?;
                if !yes {
                    let what = match which.all {
                        true => "all parked messages that need a decision".to_owned(),
                        false => counted(which.ids.len() as u64, "parked message"),
                    };
                    let prompt = format!(
                        "Discard {what} of slot {}? They will never be published, and cleanup may mark or delete their \
                         rows. [y/N] ",
                        named(slots)
                    );
                    out.dialog(*json, |out| out.ask(&prompt, &["y", "Y", "yes"], "discard the messages permanently"))?;
                }
                resolve(&session, settings, slots, "discard", which, *json, out).await
            }
        }
    }
}

/// Describes the messages that a slot of another name has left behind.
pub(super) fn describe_former(slot: &str, messages: u64) -> String {
    format!(
        "the former slot {slot} has left {} behind, which no relay publishes. See `walpost parked list --slot {slot}`; \
         if this outbox replaces that slot, run `walpost setup --adopt-parked {slot}` before you start the relay",
        counted(messages, "parked message")
    )
}

async fn find(session: &SqlSession, slots: &[String], id: i64) -> Fallible<ParkedDetails> {
    let reason = format!("no message with the id {id} is parked for slot {}", named(slots));
    let details = parking::messages::show(session, slots, id).await?;
    details.ok_or(Failure::new(FailureKind::CheckFailed, reason, "see `walpost parked list`"))
}

async fn require_all(session: &SqlSession, slots: &[String], which: &ParkedSelection) -> Fallible {
    for id in &which.ids {
        find(session, slots, *id).await?;
    }
    Ok(())
}

/// Adds the rows behind the gap of a table that the relay does not serve, because it could publish none of them.
async fn with_queues_of_stranger_tables(
    session: &SqlSession,
    settings: &Settings,
    which: &ParkedSelection,
) -> Fallible<ParkedSelection> {
    let mut which = which.clone();
    if which.all {
        return Ok(which);
    }
    let declared = stranger_tables::list(session, &Outbox::declared(settings)).await?;
    for gap in Vec::from_iter(declared.into_iter().filter(|gap| which.ids.contains(&gap.id))) {
        let outbox = definition::apply(session, settings).await?;
        if stranger_tables::is_stranger(&gap, &outbox) {
            let queue = stranger_tables::discardable(session, &outbox, &gap).await?;
            which.ids.extend(queue.map_err(|why| Failure::diagnosed(FailureKind::Configuration, why))?);
        }
        which.ids.sort_unstable();
        which.ids.dedup();
    }
    Ok(which)
}

/// Joins the names of the slots. A sharded outbox has more than one.
fn named(slots: &[String]) -> String {
    slots.join(", ")
}

fn show(details: ParkedDetails, as_json: bool, out: &mut dyn Write) -> Fallible {
    let ParkedDetails { message, value, headers, row, position, epoch } = details;
    let mut document = json_of(&message);
    let parsed = |text: &str| serde_json::from_str::<Json>(text).unwrap_or(Json::Null);
    document["value"] = value.as_deref().map_or(Json::Null, text_of);
    document["headers"] = parsed(&headers);
    document["row"] = row.as_deref().map_or(Json::Null, parsed);
    document["epoch"] = epoch.into();
    document["commit_lsn"] = position.commit_lsn.to_string().into();
    document["ordinal"] = position.ordinal.into();
    if as_json {
        return Ok(writeln!(out, "{document:#}")?);
    }
    for (name, value) in document.as_object().into_iter().flatten() {
        match value {
            Json::Null => {}
            Json::String(text) => writeln!(out, "{name:<11}  {}", abridged(text))?,
            Json::Array(members) => {
                for member in members {
                    writeln!(out, "{name:<11}  {}", abridged(&member.to_string()))?;
                }
            }
            other => writeln!(out, "{name:<11}  {}", abridged(&other.to_string()))?,
        }
    }
    Ok(())
}

fn abridged(text: &str) -> String {
    match text.char_indices().nth(SHOWN_CHARACTERS) {
        Some((end, _)) => format!(
            "{}... ({} in all; --json prints everything)",
            EscapedText(&text[..end]),
            human_bytes(text.len() as u64)
        ),
        None => EscapedText(text).to_string(),
    }
}

async fn resolve(
    session: &SqlSession,
    settings: &Settings,
    slots: &[String],
    resolution: &str,
    which: &ParkedSelection,
    as_json: bool,
    out: &mut dyn Write,
) -> Fallible {
    let watch = OutcomeWatch::begin(session, slots, &which.ids, which.all).await?;
    let changed = parking::messages::wish(session, slots, resolution, &which.ids, which.all).await?;
    if as_json {
        writeln!(out, "{:#}", json!({ "slot": named(slots), "wish": resolution, "ids": changed }))?;
    } else if changed.is_empty() {
        writeln!(out, "nothing to do: no parked message needs a decision, or the request was already stored")?;
    } else {
        let left = wait_for_relay(session, &changed).await?;
        let remaining: HashSet<i64> = left.iter().map(|message| message.id).collect();
        let gone = Vec::from_iter(changed.into_iter().filter(|id| !remaining.contains(id)));
        let discarded = watch.discarded(session, settings.postgres.outbox_name(), &gone).await?;
        print_gone(resolution, gone.len() as u64 - discarded, discarded, out)?;
        print_remaining(&left, out)?;
    }
    Ok(())
}

/// Waits briefly for the relay, and returns the messages that are still in the table.
async fn wait_for_relay(session: &SqlSession, ids: &[i64]) -> Fallible<Vec<RemainingMessage>> {
    let deadline = Instant::now() + OUTCOME_WITHIN;
    loop {
        let is_late = Instant::now() >= deadline;
        let left = parking::messages::remaining(session, ids).await?;
        if is_late || !left.iter().any(|it| it.state != "parked" && it.has_relay) {
            return Ok(left);
        }
        sleep(Duration::from_millis(200)).await;
    }
}

fn print_gone(resolution: &str, published: u64, discarded: u64, out: &mut dyn Write) -> Fallible {
    let (if_published, if_discarded) = match resolution {
        "retry" => {
            ("retried successfully", "not published, but discarded by another request or skipped by the settings")
        }
        _ => ("not discarded, but published by a retry", "discarded"),
    };
    for (count, outcome) in [(published, if_published), (discarded, if_discarded)] {
        if count > 0 {
            writeln!(
                out,
                "{} {outcome}; any other messages that were queued behind follow",
                counted(count, "message")
            )?;
        }
    }
    Ok(())
}

fn print_remaining(left: &[RemainingMessage], out: &mut dyn Write) -> Fallible {
    let (failed, open): (Vec<_>, Vec<_>) = left.iter().partition(|message| message.state == "parked");
    if let Some(first) = failed.first() {
        writeln!(out, "{} parked again; see `walpost parked list`", counted(failed.len() as u64, "message"))?;
        writeln!(out, "  message {}: {}", first.id, EscapedText(&first.error))?;
    }
    if let Some(first) = open.first() {
        let next = match first.has_relay {
            true => "the relay has not finished yet, and `walpost parked list` will show the result",
            false => "the request is stored until a relay runs",
        };
        writeln!(out, "{} to {}: {next}", counted(open.len() as u64, "message"), first.state)?;
    }
    Ok(())
}

fn json_of(message: &ParkedMessageSummary) -> Json {
    json!({
        "id": message.id,
        "state": message.state,
        "topic": message.topic,
        "key": message.key.as_deref().map(text_of),
        "message_id": message.message_id,
        "reason": message.reason,
        "error": message.error,
        "attempts": message.attempts,
        "value_bytes": message.value_bytes,
        "parked_at": message.parked_at,
        "behind": message.behind,
    })
}

/// Converts bytes to a JSON string. Bytes that are not valid UTF-8 become `\x` followed by hexadecimal digits.
fn text_of(bytes: &[u8]) -> Json {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => format!("\\x{}", hex::encode(bytes)).into(),
    }
}

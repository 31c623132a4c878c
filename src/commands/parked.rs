//! `walpost parked`: shows what is set aside, and says what is to become of it. Only the relay itself publishes or deletes:
//! these commands leave a wish in the table, which a running relay follows within a second or two.

use std::io::{BufRead, Write};

use serde_json::{Value as Json, json};

use crate::catalog::CatalogError;
use crate::commands::setup::{by_kind, by_sqlstate};
use crate::commands::shards;
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::Config;
use crate::kafka::admin_commands::AdminCommands;
use crate::message::outbox::{PoisonReason, Shown};
use crate::postgres::{AddressError, ConnectError, Connector, Session};
use crate::status::{human_bytes, human_seconds};
use crate::store::parked::{self, ParkedDetails, ParkedEntry};
use crate::units::counted;

/// What the command line asks for.
#[derive(Clone, Debug)]
pub enum ParkedOptions {
    /// `all`: also what waits behind others. At most `limit`.
    List {
        all: bool,
        limit: i64,
        json: bool,
    },
    Show {
        id: i64,
        json: bool,
    },
    Retry {
        which: Which,
        json: bool,
    },
    /// `yes`: do not ask.
    Discard {
        which: Which,
        yes: bool,
        json: bool,
    },
}

/// Parked messages: these, or all that wait for a person.
#[derive(Clone, Debug)]
pub enum Which {
    These(Vec<i64>),
    All,
}

#[derive(Debug, thiserror::Error)]
pub enum ParkedCommandError {
    #[error("{}; {}", .0, .0.remedy())]
    Address(AddressError),
    #[error("{}; {}", .0, .0.remedy())]
    Connect(Box<ConnectError>),
    #[error("nothing is parked here: there is no table walpost.parked_messages; `walpost setup` makes it")]
    NoTable,
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error("no message with the id {id} is parked for slot {slot}; see `walpost parked list`")]
    Unknown { id: i64, slot: String },
    #[error("to discard messages is to lose them; say --yes, because there is no terminal to ask on")]
    NotConfirmed,
    #[error("nothing was discarded")]
    Declined,
    #[error("could not write the output")]
    Output(#[from] std::io::Error),
}

impl ParkedCommandError {
    /// The exit code of a one-shot command.
    pub fn exit_code(&self) -> u8 {
        match self {
            ParkedCommandError::Address(_) | ParkedCommandError::NoTable => 78,
            ParkedCommandError::Connect(error) => by_kind(error.kind()),
            ParkedCommandError::Catalog(error) => by_sqlstate(error.sqlstate()),
            ParkedCommandError::Unknown { .. } | ParkedCommandError::Declined => 1,
            ParkedCommandError::NotConfirmed => 2,
            ParkedCommandError::Output(_) => 75,
        }
    }
}

/// Connects and does what is asked. `ask` is where an answer is read from; None: there is no terminal.
pub async fn run(
    config: &Config,
    options: ParkedOptions,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), ParkedCommandError> {
    let connector = Connector::new(&config.postgres).map_err(ParkedCommandError::Address)?;
    let session = connector.sql("walpost parked").await;
    let session = session.map_err(|error| ParkedCommandError::Connect(Box::new(error)))?;
    let shards = shards::of(&session, config).await?;
    let slots: Vec<String> = shards.into_iter().map(|shard| shard.postgres.slot).collect();
    let slots = slots.as_slice();
    match options {
        ParkedOptions::List { all, limit, json } => {
            let found = parked::list(&session, slots, all, limit).await.map_err(missing)?;
            list(&found, slots, &AdminCommands::new(config), json, out)
        }
        ParkedOptions::Show { id, json } => show(&session, slots, id, json, out).await,
        ParkedOptions::Retry { which, json } => wish(&session, slots, "retry", &which, json, out).await,
        ParkedOptions::Discard { which, yes, json } => {
            if !yes {
                let Some(answers) = ask else { return Err(ParkedCommandError::NotConfirmed) };
                let what = match &which {
                    Which::These(ids) => counted(ids.len() as u64, "parked message"),
                    Which::All => "all parked messages that wait for a decision".to_owned(),
                };
                let slot = named(slots);
                write!(out, "Discard {what} of slot {slot}? What is discarded is never published. [y/N] ")?;
                out.flush()?;
                let mut answer = String::new();
                answers.read_line(&mut answer)?;
                if !matches!(answer.trim(), "y" | "Y" | "yes") {
                    return Err(ParkedCommandError::Declined);
                }
            }
            wish(&session, slots, "discard", &which, json, out).await
        }
    }
}

/// More than one where the outbox is divided.
fn named(slots: &[String]) -> String {
    slots.join(", ")
}

fn missing(error: crate::postgres::QueryError) -> ParkedCommandError {
    match error.sqlstate() {
        Some("42P01" | "3F000") => ParkedCommandError::NoTable,
        _ => error.into(),
    }
}

fn list(
    found: &[ParkedEntry],
    slots: &[String],
    commands: &AdminCommands,
    as_json: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), ParkedCommandError> {
    if as_json {
        let messages: Vec<Json> = found.iter().map(json_of).collect();
        writeln!(out, "{:#}", json!({ "slot": named(slots), "messages": messages }))?;
        return Ok(());
    }
    if found.is_empty() {
        writeln!(out, "nothing is parked for slot {}", named(slots))?;
        return Ok(());
    }
    for message in found {
        let age = human_seconds(message.age_seconds);
        let topic = message.topic.as_deref().unwrap_or("no topic");
        write!(out, "{:>6}  {:<8} {age:>8} ago  {topic}", message.id, message.state)?;
        if let Some(key) = &message.key {
            write!(out, "  key {}", Shown(key))?;
        }
        write!(out, "  {}, {}", message.reason, human_bytes(message.value_bytes))?;
        if message.attempts > 0 {
            write!(out, ", {}", counted(message.attempts.unsigned_abs().into(), "further attempt"))?;
        }
        if message.behind > 0 {
            write!(out, ", {} behind it", counted(message.behind, "message"))?;
        }
        writeln!(out)?;
        if !message.error.is_empty() {
            writeln!(out, "        {}", message.error)?;
        }
        if let Some(topic) = message.topic.as_deref().filter(|_| message.reason == PoisonReason::TooLarge.as_str()) {
            let command = commands.raise_limit(topic, message.value_bytes);
            writeln!(out, "        raise the topic's limit: {command}")?;
            writeln!(out, "        then: walpost parked retry {}", message.id)?;
        }
    }
    writeln!(
        out,
        "`walpost parked show ID` shows one whole; `walpost parked retry ID` publishes it and what waits behind it; `walpost \
         parked discard ID` gives it up"
    )?;
    Ok(())
}

async fn show(
    session: &Session,
    slots: &[String],
    id: i64,
    as_json: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), ParkedCommandError> {
    let found = parked::show(session, slots, id).await.map_err(missing)?;
    let Some(ParkedDetails { message, value, headers, row, position, epoch }) = found else {
        return Err(ParkedCommandError::Unknown { id, slot: named(slots) });
    };
    let mut whole = json_of(&message);
    let parsed = |text: &str| serde_json::from_str::<Json>(text).unwrap_or(Json::Null);
    whole["value"] = value.as_deref().map_or(Json::Null, text_of);
    whole["headers"] = parsed(&headers);
    whole["row"] = row.as_deref().map_or(Json::Null, parsed);
    whole["epoch"] = epoch.into();
    whole["commit_lsn"] = position.commit_lsn.to_string().into();
    whole["ordinal"] = position.ordinal.into();
    if as_json {
        writeln!(out, "{whole:#}")?;
        return Ok(());
    }
    for (name, value) in whole.as_object().into_iter().flatten() {
        match value {
            Json::Null => {}
            Json::String(text) => writeln!(out, "{name:<11}  {text}")?,
            Json::Array(members) => {
                for member in members {
                    writeln!(out, "{name:<11}  {member}")?;
                }
            }
            other => writeln!(out, "{name:<11}  {other}")?,
        }
    }
    Ok(())
}

async fn wish(
    session: &Session,
    slots: &[String],
    wish: &str,
    which: &Which,
    as_json: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), ParkedCommandError> {
    let ids = match which {
        Which::These(ids) => ids.as_slice(),
        Which::All => &[],
    };
    for id in ids {
        if parked::show(session, slots, *id).await.map_err(missing)?.is_none() {
            return Err(ParkedCommandError::Unknown { id: *id, slot: named(slots) });
        }
    }
    let changed = parked::wish(session, slots, wish, ids, matches!(which, Which::All)).await.map_err(missing)?;
    if as_json {
        writeln!(out, "{:#}", json!({ "slot": named(slots), "wish": wish, "ids": changed }))?;
    } else if changed.is_empty() {
        writeln!(out, "nothing to do: no parked message waits for a decision, or that was asked for already")?;
    } else {
        let does = if wish == "retry" {
            "publishes, with what waits behind,"
        } else {
            "deletes, and publishes what waits behind,"
        };
        writeln!(
            out,
            "{} that the running relay {does} within a second or two; `walpost parked list` shows what is left",
            counted(changed.len() as u64, "message")
        )?;
    }
    Ok(())
}

fn json_of(message: &ParkedEntry) -> Json {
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

/// Bytes that are no text are shown as `\x` and hexadecimal digits.
fn text_of(bytes: &[u8]) -> Json {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => format!("\\x{}", hex::encode(bytes)).into(),
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct ParkedArgs {
    #[command(subcommand)]
    pub command: ParkedCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ParkedCommand {
    /// What waits for a decision, oldest first
    List {
        /// Also what waits behind another message
        #[arg(long)]
        all: bool,
        /// At most so many
        #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(i64).range(1..))]
        limit: i64,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// One message, whole
    Show {
        #[arg(value_name = "ID")]
        id: i64,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Publish messages after all, each with what waits behind it
    Retry {
        #[command(flatten)]
        which: WhichParked,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Give messages up; what waits behind them is published
    Discard {
        #[command(flatten)]
        which: WhichParked,
        /// Do not ask
        #[arg(long)]
        yes: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct WhichParked {
    /// The messages' ids, as `walpost parked list` shows them
    #[arg(value_name = "ID")]
    pub ids: Vec<i64>,
    /// All that wait for a decision
    #[arg(long)]
    pub all: bool,
}

impl ParkedArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> CommandResult {
        let which = |which: &WhichParked| if which.all { Which::All } else { Which::These(which.ids.clone()) };
        let options = match &self.command {
            ParkedCommand::List { all, limit, json } => ParkedOptions::List { all: *all, limit: *limit, json: *json },
            ParkedCommand::Show { id, json } => ParkedOptions::Show { id: *id, json: *json },
            ParkedCommand::Retry { which: these, json } => ParkedOptions::Retry { which: which(these), json: *json },
            ParkedCommand::Discard { which: these, yes, json } => {
                ParkedOptions::Discard { which: which(these), yes: *yes, json: *json }
            }
        };
        run(
            config,
            options,
            console.answers.as_mut().map(|answers| answers as _),
            &mut Console { out: console.out, answers: None },
        )
        .await
        .map_err(|error| CommandError::caused_by(error.exit_code(), error))
    }
}

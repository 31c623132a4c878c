//! `walpost hand-back`: a polling relay takes over again, while the application writes on. One point of the log parts their work:
//! what committed before it is published here and marked, what commits after it is the polling relay's.
//!
//! ```text
//!  mark what is published already ▸ make a slot for a moment: its consistent point, and a snapshot of exactly that
//!       ▸ relay up to that point ▸ mark every row that the snapshot sees ▸ tear down
//! ```
//!
//! Cut off anywhere, it can be run again as long as the polling relay has not been started.

use std::io::{BufRead, Write};
use std::sync::Arc;

use crate::catalog;
use crate::catalog::slot::{self, SlotFacts};
use crate::commands::cli::exit;
use crate::commands::confirm::names_slot;
use crate::commands::prune;
use crate::commands::run::by_end;
use crate::commands::setup::{by_kind, by_sqlstate};
use crate::commands::teardown::{self, TeardownError, TeardownOptions};
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::{Config, OnPoison};
use crate::kafka::{KafkaSink, SettingsRefused};
use crate::message::router::{Router, TemplateError};
use crate::names::TableName;
use crate::pgoutput::{Column, Relation};
use crate::postgres::{Connector, Session};
use crate::relay::shutdown::Shutdown;
use crate::relay::{GaveUp, Relay, RunOptions};
use crate::status::Telemetry;
use crate::store::checkpoint::{self, Checkpoint, CheckpointError, State};
use crate::store::division;
use crate::store::division::ShardState;
use crate::store::parked;
use crate::table::cleanup::{Cleaner, CleanupMode, Pass, ROWS_A_LOOK, RowVersion};
use crate::table::reader::TableReader;
use crate::table::recovery;
use crate::units::Lsn;
use crate::units::counted;

/// Shows up in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost hand-back";

/// Why the outbox is still walpost's.
#[derive(Debug, thiserror::Error)]
pub enum HandBackError {
    #[error(transparent)]
    Prune(#[from] CommandError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    Kafka(#[from] SettingsRefused),
    #[error("route.topic cannot be used")]
    Template(#[from] TemplateError),
    #[error("signals cannot be listened for")]
    Signals(#[source] std::io::Error),
    #[error("the rows that are to be marked could not be read")]
    Read(#[source] Box<crate::postgres::ConnectError>),
    #[error("{reason}. {remedy}")]
    Refused { reason: String, remedy: &'static str },
    #[error("slot {slot} is held by {holder}; stop that relay first, then run `walpost hand-back` again")]
    Active { slot: String, holder: String },
    #[error(transparent)]
    Relay(#[from] GaveUp),
    #[error(
        "not everything up to {at} could be published (confirmed up to {confirmed}); nothing was handed back, and `walpost run` or \
         this command may go on"
    )]
    Behind { at: Lsn, confirmed: Lsn },
    #[error(transparent)]
    Teardown(#[from] TeardownError),
    #[error("this ends walpost for the outbox; say --yes, because there is no terminal to ask on")]
    NotConfirmed,
    #[error("that is not the slot's name, so nothing was changed")]
    Declined,
    #[error("could not write the output")]
    Output(#[from] std::io::Error),
}

impl HandBackError {
    pub fn exit_code(&self) -> u8 {
        match self {
            HandBackError::Prune(error) => error.exit_code(),
            HandBackError::Teardown(error) => error.exit_code(),
            HandBackError::Refused { .. } | HandBackError::Kafka(_) | HandBackError::Template(_) => exit::CONFIGURATION,
            HandBackError::Checkpoint(error) => by_sqlstate(error.sqlstate()),
            HandBackError::Read(error) => by_kind(error.kind()),
            HandBackError::Relay(why) => by_end(why),
            HandBackError::NotConfirmed => exit::USAGE,
            HandBackError::Declined => exit::FOUND,
            HandBackError::Signals(_) => exit::BUG,
            HandBackError::Active { .. } | HandBackError::Behind { .. } | HandBackError::Output(_) => exit::TEMPORARY,
        }
    }
}

/// Hands the outbox back. `ask` is where an answer is read from; None: there is no terminal.
pub async fn run(
    config: &Config,
    yes: bool,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), HandBackError> {
    let shutdown = Shutdown::on_signals().map_err(HandBackError::Signals)?;
    let connector = Connector::new(&config.postgres).map_err(CommandError::from)?;
    let session = connector.sql(APPLICATION_NAME).await.map_err(CommandError::from)?;
    let relayed = whole(&session, config).await?;
    let record = match checkpoint::read(&session, &relayed.postgres.slot).await {
        Err(CheckpointError::NotSetUp { .. }) => None,
        read => read?,
    };
    let is_handed_back = |record: &Checkpoint| {
        record.state == State::Recovering
            && record.holder.as_deref().is_some_and(|who| who.starts_with(APPLICATION_NAME))
    };
    let slot = slot::facts(&session, &relayed.postgres.slot).await.map_err(CommandError::from)?;
    if record.is_none() && slot.is_none() && !has_publication(&session, &relayed).await? {
        return Err(HandBackError::Refused {
            reason: format!(
                "there is neither slot {0} nor a record of it, nor a publication {1} of its own",
                relayed.postgres.slot, relayed.postgres.publication
            ),
            remedy: "If this outbox was handed back, the polling relay can be started; else name its slot (--slot)",
        });
    }
    if record.as_ref().is_some_and(is_handed_back) || record.is_none() && slot.is_none() {
        // Cut off behind the last mark.
        return end(config, out).await;
    }
    if !config.further.is_empty() {
        return Err(HandBackError::Refused {
            reason: "the slot carries further tables ([tables] in the settings), which would end with it".to_owned(),
            remedy: "Give this outbox a relay and a slot of its own first",
        });
    }
    if config.messages.prefix.is_some() {
        return Err(HandBackError::Refused {
            reason:
                "events without a table (messages.prefix) stand in the log alone, where no polling relay finds them"
                    .to_owned(),
            remedy: "Have the application write them to the table first, then run this without messages.prefix",
        });
    }
    let outbox = prune::find(&session, config).await?;
    let (broom, table) = (Cleaner::new(&outbox, CleanupMode::Mark).map_err(CommandError::from)?, &outbox.table);
    is_free(&session, config).await?;
    let published = prune::published(&session, config, &outbox).await?;
    let earlier = broom.unmarked_before(&session, published).await?;
    if earlier > 0 {
        writeln!(
            out,
            "{earlier} unmarked rows are from before walpost, or came while it was set up: they stay unmarked, and the polling relay will \
             publish them. Mark those first that must not be sent: {}",
            outbox.is_earlier(published)
        )?;
    }
    if !yes {
        confirm(config, ask, out)?;
    }

    // Long before the point that parts the work, because nobody holds anything back for it.
    let mut pass = Pass::after(i64::MIN);
    while !pass.is_over {
        broom.step(&session, published, &mut pass).await?;
    }
    let mut marked = pass.swept;
    let failed = |error| HandBackError::Read(Box::new(error));
    let mut reader = TableReader::connect(&connector, APPLICATION_NAME).await.map_err(failed)?;
    reader.begin().await.map_err(failed)?;
    tracing::info!("waiting for the transactions that are open on the server now");
    let at = reader.create_temporary_slot().await.map_err(failed)?;
    let relation = Relation {
        oid: table.oid,
        schema: table.schema.clone(),
        name: table.name.clone(),
        columns: ["id", "xmin"].map(|name| Column { name: name.to_owned(), type_oid: 0, key: false }).into(),
    };
    reader.open(&broom.unmarked(published), Arc::new(relation)).await.map_err(failed)?;

    tracing::info!("publishing what committed before {at}; what commits after it is left to the polling relay");
    relay(&relayed, &config.postgres.slot, &connector, at, shutdown).await?;
    let confirmed = checkpoint::read(&session, &relayed.postgres.slot).await?.map(|record| record.confirmed_lsn);
    let confirmed = confirmed.unwrap_or(Lsn::INVALID);
    if confirmed < at {
        return Err(HandBackError::Behind { at, confirmed });
    }
    is_free(&session, config).await?;

    let mut rows = Vec::new();
    while !reader.is_at_end() {
        reader.fetch().await.map_err(failed)?;
        while let Some(read) = reader.row().await.map_err(failed)? {
            let text = |column| read.row.text(column).map(|text| String::from_utf8_lossy(&text).into_owned());
            let id = text(0).and_then(|id| id.parse().ok());
            rows.extend(id.zip(text(1)).map(|(id, written_by)| RowVersion { id, written_by }));
        }
        if rows.len() >= ROWS_A_LOOK || reader.is_at_end() {
            marked += broom.sweep_rows(&session, &rows).await?;
            rows.clear();
        }
    }
    reader.end().await.map_err(failed)?;
    drop(reader);
    writeln!(out, "everything that committed before {at} is in Kafka; {} marked", counted(marked, "row"))?;
    // From here on no relay streams, and whoever cuts this off finds what is left to do.
    let record = checkpoint::read(&session, &relayed.postgres.slot).await?;
    let holder = format!("{APPLICATION_NAME}, process {}", std::process::id());
    match record {
        Some(record) if recovery::begin(&session, &record, &holder).await? => end(config, out).await,
        _ => Err(HandBackError::Active { slot: relayed.postgres.slot, holder: "another relay".to_owned() }),
    }
}

/// Drops what is walpost's.
async fn end(config: &Config, out: &mut (dyn Write + Send)) -> Result<(), HandBackError> {
    teardown::run(config, TeardownOptions { yes: true, handed_back: true }, None, out).await?;
    writeln!(out, "the polling relay can be started")?;
    Ok(())
}

/// Whether walpost's own publication is there: the last thing that the end of a hand-back drops.
async fn has_publication(session: &Session, config: &Config) -> Result<bool, HandBackError> {
    let (version, postgres) = (session.server_version(), &config.postgres);
    let name = TableName::parse(&postgres.table).map_err(CommandError::from)?;
    let publication = catalog::publication(session, version, &postgres.publication, None).await;
    let own = publication.map_err(CommandError::from)?.filter(|publication| publication.is_only_for(&name));
    let Some(publication) = own else { return Ok(false) };
    match checkpoint::sharing(session, &postgres.slot, publication.oid).await {
        Err(CheckpointError::NotSetUp { .. }) => Ok(true),
        sharing => Ok(sharing?.is_empty()),
    }
}

/// The settings of the one relay that there is: a divided outbox has several points up to which it is published.
async fn whole(session: &Session, config: &Config) -> Result<Config, HandBackError> {
    let division = division::read(session, &config.postgres.slot).await.map_err(CommandError::from)?;
    let is_closing = division.in_state(ShardState::Closing).next().is_some();
    division.whole(config).filter(|_| !is_closing).ok_or_else(|| HandBackError::Refused {
        reason: "the outbox is divided among several slots".to_owned(),
        remedy: "Bring it together first: `walpost setup --shards 1`, while a relay runs",
    })
}

/// Whether nobody relays, and nothing is set aside that the polling relay would have to know of.
async fn is_free(session: &Session, config: &Config) -> Result<(), HandBackError> {
    let slot = &whole(session, config).await?.postgres.slot;
    let facts = slot::facts(session, slot).await.map_err(CommandError::from)?;
    if facts.is_none() {
        return Err(HandBackError::Refused {
            reason: format!("there is no slot {slot}"),
            remedy: "See `walpost status`",
        });
    }
    if let Some(holder) = facts.as_ref().and_then(SlotFacts::held_by) {
        return Err(HandBackError::Active { slot: slot.clone(), holder });
    }
    let parked = parked::size(session, slot).await?.messages;
    if parked > 0 {
        return Err(HandBackError::Refused {
            reason: format!("{} parked, and not in Kafka", counted(parked, "message")),
            remedy: "Publish or discard them first, while a relay runs: `walpost parked list`",
        });
    }
    Ok(())
}

/// Relays everything that committed before `at`, and nothing else.
async fn relay(
    config: &Config,
    outbox: &str,
    connector: &Connector,
    at: Lsn,
    shutdown: Shutdown,
) -> Result<(), HandBackError> {
    let telemetry = Telemetry::new(env!("CARGO_PKG_VERSION"), &[]);
    // What were parked on the way could not be confirmed here, and would be nobody's.
    let (config, router) = (Arc::new(Config { on_poison: OnPoison::Stop, ..config.clone() }), Router::new(config)?);
    let sink = KafkaSink::start(config.clone())?;
    let outbox = Some(outbox.to_owned());
    let options = RunOptions { until_caught_up: true, ends_before: Some(at), outbox, ..RunOptions::default() };
    Relay::new(config, options, connector.clone(), sink, router, telemetry, shutdown).run().await?;
    Ok(())
}

fn confirm(
    config: &Config,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), HandBackError> {
    let ask = ask.ok_or(HandBackError::NotConfirmed)?;
    let slot = &config.postgres.slot;
    writeln!(
        out,
        "What has committed by now is published and marked, and slot {slot} is dropped. A polling relay can then go on."
    )?;
    if names_slot(slot, ask, out)? { Ok(()) } else { Err(HandBackError::Declined) }
}

#[derive(Clone, Debug, Default, clap::Args)]
pub struct HandBackArgs {
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
}

impl HandBackArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> CommandResult {
        run(
            config,
            self.yes,
            console.answers.as_mut().map(|answers| answers as _),
            &mut Console { out: console.out, answers: None },
        )
        .await
        .map_err(|error| CommandError::caused_by(error.exit_code(), error))
    }
}

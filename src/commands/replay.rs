//! `walpost replay`: publishes rows once more that are in Kafka already, from the table, in the order of their ids, with the header
//! `origin: replay`.
//!
//! To their own topics it goes only while no relay streams, and with everything that came later for the same keys: so a key's records
//! are never mixed with new ones, and end with its latest state. To another topic there is nothing to mix.

use std::io::{BufRead, Write};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use crate::catalog::setup_plan::ColumnsError;
use crate::catalog::{self, CatalogError, TableFacts};
use crate::commands::cli::exit;
use crate::commands::progress::bar;
use crate::commands::prune::{self, PruneError};
use crate::commands::recover::{by_publishing, meet_kafka};
use crate::commands::setup::{by_kind, by_sqlstate};
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::{Config, OnPoison};
use crate::diagnosis::ErrorText as _;
use crate::kafka::{KafkaSink, SettingsRefused};
use crate::message::outbox::Field;
use crate::message::router::{Origin, check_topic_name};
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::StandbyStatusUpdate;
use crate::postgres::replication::stream::Stream;
use crate::postgres::{ConnectError, Connector, ErrorKind, Session};
use crate::relay::shutdown::Shutdown;
use crate::relay::table_publisher::{PublishError, TablePublisher, TableSource};
use crate::store::checkpoint::{self, CheckpointError, Recorder, State};
use crate::store::parked;
use crate::table::cleanup::Outbox;
use crate::table::reader::TableReader;
use crate::table::recovery;
use crate::table::replay::{self, Choice, ChoiceError};
use crate::units::Lsn;
use crate::units::counted;

/// Shows up in `pg_stat_activity`, and as the holder of the slot.
const APPLICATION_NAME: &str = "walpost replay";
const KAFKA_WITHIN: Duration = Duration::from_secs(30);
/// Confirmed together; a replay that is cut off repeats no more.
const ROWS_A_STEP: usize = 5_000;
/// Requests of a relay that died may still reach the brokers for so long.
const QUIET: Duration = Duration::from_secs(5);
/// A slot that was lost is noticed by it, before its next holder publishes.
const SIGN_OF_LIFE_EVERY: Duration = Duration::from_secs(1);

/// What the command line asks for.
#[derive(Clone, Debug, Default)]
pub struct ReplayOptions {
    pub choice: Choice,
    /// None: to the topics that the rows belong to.
    pub to: Option<String>,
    /// Rows a second.
    pub rate: Option<u32>,
    pub after: Option<i64>,
    pub dry_run: bool,
    /// Do not ask.
    pub yes: bool,
    pub json: bool,
}

/// Why not all was published.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("which rows? Choose them with --since, --until, --ids, --type, --key or --message, or say --all")]
    NoChoice,
    #[error("--in-table {0:?} is none of the relay's tables: write it as the settings do")]
    NoSuchTable(String),
    #[error("--to {topic:?} cannot be a topic: {why}")]
    Topic { topic: String, why: String },
    #[error(transparent)]
    Prune(#[from] PruneError),
    #[error(transparent)]
    Choice(#[from] ChoiceError),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Checkpoint(CheckpointError),
    #[error("the settings do not fit the table")]
    Columns(#[from] ColumnsError),
    #[error(transparent)]
    Kafka(#[from] SettingsRefused),
    #[error("no broker answers: {0}; start the brokers, or mend kafka.brokers (--brokers) or what the error names")]
    NoKafka(String),
    #[error("there is no publication {0}; `walpost setup` makes it")]
    NoPublication(String),
    #[error(
        "slot {slot} is in use: a key's old records would be mixed with new ones. Stop the relay, run this, and start it again (rows \
         wait in the log meanwhile), or publish to another topic with --to"
    )]
    InUse { slot: String },
    #[error(
        "{0} messages are parked, and what waits behind them is not in Kafka: publish or discard them first (`walpost parked list`), or \
         publish to another topic with --to"
    )]
    SomeParked(u64),
    #[error("a connection for the replay failed")]
    Connect(#[source] Box<ConnectError>),
    #[error("the rows behind id {after} were not all published; `--after {after}` with the same choice goes on there")]
    Publish { after: i64, source: PublishError },
    #[error("ended as asked; `--after {after}` with the same choice goes on there")]
    Interrupted { after: i64 },
    #[error(
        "the slot could not be held any longer, so a relay may stream: stop it, and `--after {after}` with the same choice goes on there"
    )]
    Lost { after: i64 },
    #[error("signals cannot be listened for")]
    Signals(#[source] std::io::Error),
    #[error("this publishes rows once more; say --yes, because there is no terminal to ask on, or --dry-run")]
    NotConfirmed,
    #[error("nothing was published")]
    Declined,
    #[error("could not write the output")]
    Output(#[from] std::io::Error),
}

impl ReplayError {
    pub fn exit_code(&self) -> u8 {
        match self {
            ReplayError::NoChoice
            | ReplayError::NoSuchTable(_)
            | ReplayError::Topic { .. }
            | ReplayError::NotConfirmed => exit::USAGE,
            ReplayError::Prune(error) => error.exit_code(),
            ReplayError::Catalog(error) => by_sqlstate(error.sqlstate()),
            // A time that Postgres cannot read.
            ReplayError::Choice(ChoiceError::Read(error))
                if error.sqlstate().is_some_and(|code| code.starts_with("22")) =>
            {
                exit::USAGE
            }
            ReplayError::Choice(ChoiceError::Read(error)) => by_sqlstate(error.sqlstate()),
            ReplayError::Connect(error) => by_kind(error.kind()),
            ReplayError::NoKafka(_) => exit::UNREACHABLE,
            ReplayError::Choice(_)
            | ReplayError::Columns(_)
            | ReplayError::Kafka(_)
            | ReplayError::NoPublication(_) => exit::CONFIGURATION,
            ReplayError::Checkpoint(error) => by_sqlstate(error.sqlstate()),
            ReplayError::Publish { source, .. } => by_publishing(source),
            ReplayError::SomeParked(_) => exit::DECISION,
            ReplayError::Declined => exit::FOUND,
            ReplayError::Signals(_) => exit::BUG,
            ReplayError::InUse { .. }
            | ReplayError::Interrupted { .. }
            | ReplayError::Lost { .. }
            | ReplayError::Output(_) => exit::TEMPORARY,
        }
    }
}

fn connection(error: ConnectError) -> ReplayError {
    ReplayError::Connect(Box::new(error))
}

/// Publishes, or counts. `ask` is where an answer is read from; None: there is no terminal.
pub async fn run(
    config: &Config,
    options: ReplayOptions,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), ReplayError> {
    if let Some(topic) = &options.to {
        check_topic_name(topic.as_bytes())
            .map_err(|why| ReplayError::Topic { topic: topic.clone(), why: why.to_string() })?;
    }
    let mut shutdown = Shutdown::on_signals().map_err(ReplayError::Signals)?;
    let connector = Connector::new(&config.postgres).map_err(PruneError::Address)?;
    let session = connector.sql(APPLICATION_NAME).await.map_err(|error| PruneError::Connect(Box::new(error)))?;
    let outbox = prune::find(&session, config).await?;
    let table = &outbox.table;
    let to_its_own = options.to.is_none();
    let mut ids = choose(config, &options, &session, &outbox).await?;
    if options.dry_run || !options.yes {
        if options.dry_run && options.json {
            return Ok(writeln!(out, "{:#}", json!({ "published": 0, "would_publish": ids.len() }))?);
        }
        let with = if to_its_own { ", with all that came later for their keys" } else { "" };
        writeln!(out, "{} of {}{with}", counted(ids.len() as u64, "row"), table.sql())?;
        if options.dry_run || ids.is_empty() {
            let why = "a row counts as published a moment later, and not while a transaction is open that is older";
            writeln!(out, "nothing was published{}", if ids.is_empty() { format!(" ({why})") } else { String::new() })?;
            return Ok(());
        }
        confirm(ask, out)?;
    }
    // From here on nobody else publishes; and more may have come since.
    let mut held = match to_its_own {
        true => {
            let recorded = catalog::recorded_table(&session, &config.postgres, table).await?;
            Some(Held::take(config, &connector, &session, &recorded).await?)
        }
        false => None,
    };
    if to_its_own {
        ids = choose(config, &options, &session, &outbox).await?;
    }

    let version = session.server_version();
    // The publications of shards carry the same columns.
    let shards = crate::commands::shards::of(&session, config).await?;
    let name = &shards.first().unwrap_or(config).postgres.publication;
    let publication = catalog::publication(&session, version, name, Some(table)).await?;
    let publication = publication.ok_or_else(|| ReplayError::NoPublication(name.clone()))?;
    let columns = recovery::columns(&session, table.oid).await?;
    let relation = Arc::new(recovery::streamed_relation(table, &columns, &publication, version));
    // What could not be sent then is not in Kafka, and need not stop this now.
    let on_poison = match config.on_poison {
        OnPoison::Park | OnPoison::Stop => OnPoison::Skip,
        policy => policy,
    };
    let config = Arc::new(Config { read_back: false, on_poison, ..config.clone() });
    let mut sink = KafkaSink::start(config.clone())?;
    meet_kafka(&mut sink, KAFKA_WITHIN).await.map_err(ReplayError::NoKafka)?;
    let mut source = TableSource::new(&config, &relation)?;
    let mut publisher = TablePublisher::new(Origin::Replay);
    publisher.to = options.to.as_deref().map(Arc::from);
    let mut reader = TableReader::connect(&connector, APPLICATION_NAME).await.map_err(connection)?;
    let row_id = outbox.mapping.column_name(Field::Id).map(|name| name.to_string()).unwrap_or_default();

    let progress = bar("replayed", ids.len() as u64);
    let step = options.rate.map_or(ROWS_A_STEP, |rate| ROWS_A_STEP.min(rate as usize));
    let mut after = options.after.unwrap_or(ids.first().map_or(0, |first| first - 1));
    for ids in ids.chunks(step) {
        let due = options
            .rate
            .map(|rate| Instant::now() + Duration::from_secs(1).mul_f64(ids.len() as f64 / f64::from(rate)));
        reader.begin().await.map_err(connection)?;
        let select = replay::select(table, &relation, &row_id, ids);
        reader.open(&select, relation.clone()).await.map_err(connection)?;
        let publishing = publisher.publish(&mut source, &mut reader, &mut sink);
        tokio::select! {
            biased;
            () = shutdown.asked() => return Err(ReplayError::Interrupted { after }),
            () = Held::lost(&mut held) => return Err(ReplayError::Lost { after }),
            published = publishing => published.map_err(|source| ReplayError::Publish { after, source })?,
        }
        reader.end().await.map_err(connection)?;
        after = ids.last().copied().unwrap_or(after);
        progress.inc(ids.len() as u64);
        if let Some(due) = due {
            tokio::select! {
                () = shutdown.asked() => return Err(ReplayError::Interrupted { after }),
                () = Held::lost(&mut held) => return Err(ReplayError::Lost { after }),
                () = sleep_until(due) => {}
            }
        }
    }
    progress.finish_and_clear();
    if let Some(held) = &held {
        held.sign_off(&session).await;
    }
    let tally = &publisher.tally;
    if tally.at_home > 0 {
        tracing::warn!(
            "{} left out, because --to names their own topic, where they would stand among newer ones: leave out --to, and stop the relay",
            counted(tally.at_home, "row")
        );
    }
    if options.json {
        writeln!(out, "{:#}", json!({ "published": tally.rows, "skipped": tally.skipped, "last_id": tally.last_id }))?;
    } else {
        writeln!(out, "{} published, {} left out", counted(tally.rows, "row"), tally.skipped)?;
    }
    Ok(())
}

/// The ids of the rows that are wanted.
async fn choose(
    config: &Config,
    options: &ReplayOptions,
    session: &Session,
    outbox: &Outbox,
) -> Result<Vec<i64>, ReplayError> {
    let published = prune::published(session, config, outbox).await?;
    let mut ids = replay::rows(session, outbox, published, &options.choice, options.to.is_none()).await?;
    ids.retain(|id| options.after.is_none_or(|after| *id > after));
    Ok(ids)
}

fn confirm(ask: Option<&mut (dyn BufRead + Send)>, out: &mut (dyn Write + Send)) -> Result<(), ReplayError> {
    let ask = ask.ok_or(ReplayError::NotConfirmed)?;
    write!(out, "Type yes to publish them once more: ")?;
    out.flush()?;
    let mut answer = String::new();
    ask.read_line(&mut answer)?;
    if answer.trim() == "yes" { Ok(()) } else { Err(ReplayError::Declined) }
}

/// The slots of the outbox, so that relays stand by. Nothing is read from them, and nothing confirmed.
struct Held {
    /// Ends when they are held no longer, because their connection has.
    task: JoinHandle<()>,
    records: Vec<Recorder>,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Held {
    async fn take(
        config: &Config,
        connector: &Connector,
        session: &Session,
        table: &TableFacts,
    ) -> Result<Held, ReplayError> {
        let mut held = Vec::new();
        // A key's rows may have come through any of them, whichever the settings name.
        for config in crate::commands::shards::of(session, &Config { shard: None, ..config.clone() }).await? {
            let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
            let connection = Connection::connect(connector, APPLICATION_NAME).await.map_err(self::connection)?;
            let stream = match connection.start_replication(slot, publication, Lsn::INVALID).await {
                Ok(stream) => stream,
                Err(error) if error.kind() == ErrorKind::SlotInUse => {
                    return Err(ReplayError::InUse { slot: slot.clone() });
                }
                Err(error) => return Err(self::connection(error)),
            };
            let parked = parked::size(session, slot).await?.messages;
            if parked > 0 {
                return Err(ReplayError::SomeParked(parked));
            }
            held.push((config, stream));
        }
        let (mut streams, mut records, mut is_quiet) = (Vec::new(), Vec::new(), true);
        let holder = format!("{APPLICATION_NAME}, process {}", std::process::id());
        for (config, stream) in held {
            let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
            streams.push(stream);
            let Some(record) = checkpoint::read(session, slot).await? else { continue };
            is_quiet &= record.state == State::SignedOff;
            let (version, table) = (session.server_version(), (table.schema.as_str(), table.name.as_str()));
            let recorder = Recorder::new(version, publication, table, slot, record.epoch, &holder);
            // Should this die, the next relay waits for what it may have sent.
            if !recorder.sign_on(session, None).await? {
                return Err(ReplayError::InUse { slot: slot.clone() });
            }
            records.push(recorder);
        }
        if !is_quiet {
            tracing::info!(
                "waiting {} s for what the last relay, which did not sign off, may still send",
                QUIET.as_secs()
            );
            sleep(QUIET).await;
        }
        Ok(Held { task: tokio::spawn(async move { hold(&mut streams).await }), records })
    }

    /// Says that nothing is under way any more, so that a relay begins at once.
    async fn sign_off(&self, session: &Session) {
        for record in &self.records {
            if let Err(error) = record.sign_off(session).await {
                tracing::warn!("the next relay will wait {} s before it publishes: {}", QUIET.as_secs(), error.text());
            }
        }
    }

    /// Ends when the slots are held no longer; never where none is. Cancel-safe.
    async fn lost(held: &mut Option<Held>) {
        match held {
            Some(held) => _ = (&mut held.task).await,
            None => std::future::pending().await,
        }
    }
}

async fn hold(streams: &mut [Stream]) {
    let mut signs = interval(SIGN_OF_LIFE_EVERY);
    signs.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        signs.tick().await;
        for stream in &mut *streams {
            let silent = StandbyStatusUpdate::new(Lsn::INVALID, Lsn::INVALID);
            if let Err(error) = stream.send_status(&silent).await {
                tracing::warn!("a slot is no longer held: {error}");
                return;
            }
        }
    }
}

#[derive(Clone, Debug, Default, clap::Args)]
pub struct ReplayArgs {
    /// Rows created at this time or later, as Postgres reads a time: 2026-12-01T08:00Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Rows created before this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Rows with these ids, such as 100..200
    #[arg(long, value_name = "FIRST..LAST", value_parser = ids)]
    pub ids: Option<(i64, i64)>,
    /// Rows of this aggregate_type
    #[arg(long = "type", value_name = "TYPE")]
    pub aggregate_type: Option<String>,
    /// Rows of this aggregate_id; may be given again
    #[arg(long = "key", value_name = "ID")]
    pub aggregate_ids: Vec<String>,
    /// The row of this message_id; may be given again
    #[arg(long = "message", value_name = "ID")]
    pub message_ids: Vec<String>,
    /// Every row that is in Kafka
    #[arg(long, conflicts_with_all = ["since", "until", "ids", "aggregate_type", "aggregate_ids", "message_ids"])]
    pub all: bool,
    /// Of several tables (`[tables]` in the settings), the one whose rows are meant; else postgres.table
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
    /// To this topic, whatever the rows say, and only the rows that were asked for; relays may run
    #[arg(long, value_name = "TOPIC")]
    pub to: Option<String>,
    /// At most so many rows a second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Go on after this row's id, where an earlier replay ended
    #[arg(long, value_name = "ID")]
    pub after: Option<i64>,
    /// Count, and publish nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

fn ids(text: &str) -> Result<(i64, i64), &'static str> {
    const FORM: &str = "write two whole numbers, such as 100..200";
    let (first, last) = text.split_once("..").ok_or(FORM)?;
    let number = |text: &str| text.trim().parse::<i64>().map_err(|_| FORM);
    let (first, last) = (number(first)?, number(last)?);
    if first <= last { Ok((first, last)) } else { Err("the first id must not be above the last") }
}

impl ReplayArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> CommandResult {
        let ReplayArgs {
            all,
            in_table,
            to,
            rate,
            after,
            dry_run,
            yes,
            json,
            since,
            until,
            ids,
            aggregate_type,
            aggregate_ids,
            message_ids,
        } = self.clone();
        let choice = Choice { since, until, ids, aggregate_type, aggregate_ids, message_ids };
        if choice == Choice::default() && !all {
            return Err(CommandError::caused_by(exit::USAGE, ReplayError::NoChoice));
        }
        let config = match in_table {
            None => config,
            Some(table) => config.named(&table).ok_or_else(|| CommandError::unknown_table(&table))?,
        };
        run(
            config,
            ReplayOptions { choice, to, rate, after, dry_run, yes, json },
            console.answers.as_mut().map(|answers| answers as _),
            &mut Console { out: console.out, answers: None },
        )
        .await
        .map_err(|error| CommandError::caused_by(error.exit_code(), error))
    }
}

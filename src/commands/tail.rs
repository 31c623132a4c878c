//! `walpost tail`: what a relay with these settings would publish, live. Nothing is published, and nothing is left behind: it
//! reads through a slot of its own, which the server drops with the connection.
//!
//! ```text
//!  view      a row → what would become of it      print     a thread that writes, so that a slow reader holds up no more
//!  compare   the log against a polling relay's marks                                                  than this look
//! ```

use std::io::Write;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use crate::catalog::setup_plan::{self, TableProblem};
use crate::catalog::slot;
use crate::catalog::synchronous;
use crate::catalog::{self, CatalogError};
use crate::commands::setup::{by_kind, by_sqlstate};
use crate::commands::{CommandError, CommandResult};
use crate::config::Config;
use crate::message::outbox::MappingError;
use crate::message::router::TemplateError;
use crate::names::{TableName, TableNameError};
use crate::pgoutput::SourceEvent;
use crate::pgoutput::decoder::{DecodeError, Decoder};
use crate::postgres::error::StreamError;
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::{self, Frame, StandbyStatusUpdate};
use crate::postgres::replication::stream::Stream;
use crate::postgres::{AddressError, ConnectError, Connector, Session};
use crate::relay::shutdown::Shutdown;
use crate::status::human_bytes;
use crate::store::division::{self, ShardState};
use crate::units::Lsn;
use crate::units::counted;

mod compare;
mod print;
mod view;

use compare::Comparison;
use print::Printer;
use view::{Place, Viewer};

/// Shows up in `pg_stat_replication`.
const APPLICATION_NAME: &str = "walpost tail";
const FEEDBACK_EVERY: Duration = Duration::from_secs(1);
/// For the rest of the log, once the marks are read.
const SETTLE_WITHIN: Duration = Duration::from_secs(60);
/// A new slot waits for every transaction that is open.
const FIRST_PROGRESS: Duration = Duration::from_secs(3);
const NEXT_PROGRESS: Duration = Duration::from_secs(15);

/// What the command line asks for.
#[derive(Clone, Copy, Debug)]
pub struct TailOptions {
    pub messages: Option<u64>,
    pub time: Duration,
    /// Of log that the server keeps for this.
    pub wal_bytes_max: u64,
    pub compare: bool,
    pub json: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum TailError {
    #[error("signals cannot be listened for")]
    Signals(#[source] std::io::Error),
    #[error("{}; {}", .0, .0.remedy())]
    Address(AddressError),
    #[error("{}; {}", .0, .0.remedy())]
    Connect(Box<ConnectError>),
    #[error("postgres.table cannot be used")]
    TableName(#[from] TableNameError),
    #[error(transparent)]
    Table(#[from] TableProblem),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(
        "there is no publication {0}, through which the rows would be read; `walpost setup --print` shows the statement that \
         makes it, and a publication alone keeps no log"
    )]
    NoPublication(String),
    #[error("{}; {}", .0, .0.remedy())]
    Stream(#[from] StreamError),
    #[error("the log cannot be understood at {at}")]
    Decode { at: Lsn, source: DecodeError },
    #[error(transparent)]
    Mapping(Box<MappingError>),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error(
        "there is nothing to compare with: table {table} lacks {lacking}. A polling relay has to mark what it has published"
    )]
    NoMark { table: String, lacking: &'static str },
    #[error("--compare looks at the marks of the whole table; leave --shard out")]
    OneShard,
    #[error(
        "reading could not begin within {0} s, because a slot waits for every transaction that is open on the server; end them, or \
        give it longer (--seconds)"
    )]
    Blocked(u64),
    #[error("the log could not be read within {0} s up to where the marks were looked at, so nothing can be said")]
    Behind(u64),
    #[error("could not write the output")]
    Output(#[from] std::io::Error),
}

impl TailError {
    /// The exit code of a one-shot command.
    pub fn exit_code(&self) -> u8 {
        match self {
            TailError::Address(_)
            | TailError::TableName(_)
            | TailError::Table(_)
            | TailError::NoPublication(_)
            | TailError::Mapping(_)
            | TailError::Template(_)
            | TailError::NoMark { .. } => 78,
            TailError::Connect(error) => by_kind(error.kind()),
            TailError::Catalog(error) => by_sqlstate(error.sqlstate()),
            TailError::Stream(error) => by_kind(error.kind()),
            TailError::Decode { .. } => 70,
            TailError::OneShard => 2,
            TailError::Signals(_) | TailError::Blocked(_) | TailError::Behind(_) | TailError::Output(_) => 75,
        }
    }
}

impl From<MappingError> for TailError {
    fn from(error: MappingError) -> TailError {
        TailError::Mapping(Box::new(error))
    }
}

impl From<ConnectError> for TailError {
    fn from(error: ConnectError) -> TailError {
        TailError::Connect(Box::new(error))
    }
}

/// Why it is over.
enum End {
    Asked,
    Time,
    Messages,
    /// The server keeps so many bytes of log for this.
    Log(u64),
    /// Whoever read the output has heard enough.
    Reader,
}

/// Shows messages until one of its limits is reached or a signal comes. False: a comparison found differences.
pub async fn run(config: &Config, options: TailOptions, out: Box<dyn Write + Send>) -> Result<bool, TailError> {
    if options.compare && config.shard.is_some() {
        return Err(TailError::OneShard);
    }
    let mut shutdown = Shutdown::on_signals().map_err(TailError::Signals)?;
    let connector = Connector::new(&config.postgres).map_err(TailError::Address)?;
    let control = connector.sql(APPLICATION_NAME).await?;
    let publications = publications(&control, config).await?;
    let opened = tokio::select! {
        biased;
        // What was to be compared is not.
        () = shutdown.asked() => return Ok(!options.compare),
        opened = timeout(options.time, open(&connector, &publications, config.messages.prefix.is_some())) => {
            opened.map_err(|_| TailError::Blocked(options.time.as_secs()))??
        }
    };
    let (slot, stream) = opened;
    let comparison = match options.compare {
        true => Some(Comparison::begin(&control, config).await?),
        false => None,
    };
    let mut tail = Tail {
        stream,
        decoder: Decoder::with_messages(config.messages.prefix.as_deref()),
        viewer: Viewer::new(config)?,
        place: None,
        confirmed: Lsn::INVALID,
        shown: 0,
        waiting: None,
        comparison,
    };
    let mut printer = Printer::start(out);
    let end = tail.follow(&control, &slot, &options, &mut shutdown, &mut printer).await?;
    let mut equal = true;
    if tail.comparison.is_some() && !matches!(end, End::Reader) {
        equal = tail.compare(&control, &options, &printer).await?;
    }
    // A comparison has read on meanwhile.
    tracing::info!("{}; {}", counted(tail.shown, "message"), describe(&end, &options));
    printer.finish().await?;
    Ok(equal)
}

fn describe(end: &End, options: &TailOptions) -> String {
    match end {
        End::Asked => "ended as asked".to_owned(),
        End::Time => format!("ended after {} s (--seconds)", options.time.as_secs()),
        End::Messages => "ended after as many as were asked for".to_owned(),
        End::Log(bytes) => format!(
            "ended because the server kept {} of log for this (--max-wal): the output was not read, or a transaction was open \
             all the while",
            human_bytes(*bytes)
        ),
        End::Reader => "ended because nobody reads the output".to_owned(),
    }
}

/// The publications that a relay of these settings reads: one, or one for each shard.
async fn publications(control: &Session, config: &Config) -> Result<Vec<String>, TailError> {
    let name = TableName::parse(&config.postgres.table)?;
    let lookup = catalog::table(control, &name).await?;
    let table = setup_plan::usable(&name, &lookup)?;
    let division = division::read(control, &config.postgres.slot).await?;
    let open =
        division.in_state(ShardState::Open).filter(|place| config.shard.is_none_or(|shard| place.index == shard));
    let mut names: Vec<String> = open.map(|place| place.publication.clone()).collect();
    if names.is_empty() {
        names.push(config.postgres.publication.clone());
    }
    for name in &names {
        if catalog::publication(control, control.server_version(), name, Some(table)).await?.is_none() {
            return Err(TailError::NoPublication(name.clone()));
        }
    }
    Ok(names)
}

/// Makes the slot and begins to read it.
async fn open(
    connector: &Connector,
    publications: &[String],
    messages: bool,
) -> Result<(String, Stream), ConnectError> {
    let mut connection = Connection::connect(connector, APPLICATION_NAME).await?;
    connection.ask_for_messages(messages);
    // A server process that waits for a transaction would else not see that we are gone, and keep the slot.
    let _ = connection.simple_query("SET client_connection_check_interval = '2s'").await;
    let pid = connection.simple_query("SELECT pg_backend_pid()").await?;
    let slot = format!("walpost_tail_{}", pid.into_iter().flatten().flatten().next().unwrap_or_default());
    {
        let command = protocol::create_temporary_slot(&slot);
        let mut making = std::pin::pin!(connection.simple_query(&command));
        let mut pause = FIRST_PROGRESS;
        loop {
            match timeout(pause, &mut making).await {
                Ok(made) => {
                    made?;
                    break;
                }
                Err(_) => tracing::info!("waiting for the transactions that are open on the server"),
            };
            pause = NEXT_PROGRESS;
        }
    }
    let names: Vec<&str> = publications.iter().map(String::as_str).collect();
    let stream = connection.start_replication_of(&slot, &names, Lsn::INVALID).await?;
    Ok((slot, stream))
}

struct Tail {
    stream: Stream,
    decoder: Decoder,
    viewer: Viewer,
    /// In the transaction that is being read.
    place: Option<Place>,
    /// Everything before it was shown, or is no row.
    confirmed: Lsn,
    shown: u64,
    /// Did not fit into the printer.
    waiting: Option<String>,
    comparison: Option<Comparison>,
}

impl Tail {
    async fn follow(
        &mut self,
        control: &Session,
        slot: &str,
        options: &TailOptions,
        shutdown: &mut Shutdown,
        printer: &mut Printer,
    ) -> Result<End, TailError> {
        let until = Instant::now() + options.time;
        let mut feedback = interval(FEEDBACK_EVERY);
        feedback.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let dry = self.take(options, printer)?;
            if self.waiting.is_none() && options.messages.is_some_and(|messages| self.shown >= messages) {
                return Ok(End::Messages);
            }
            tokio::select! {
                biased;
                () = shutdown.asked() => return Ok(End::Asked),
                () = sleep_until(until) => return Ok(End::Time),
                _ = feedback.tick() => {
                    self.give_feedback(control).await?;
                    let kept = slot::facts(control, slot).await?.and_then(|facts| facts.retained_bytes());
                    if let Some(bytes) = kept.filter(|bytes| *bytes > options.wal_bytes_max) {
                        return Ok(End::Log(bytes));
                    }
                }
                has_room = printer.room(), if self.waiting.is_some() => if !has_room { return Ok(End::Reader) },
                read = self.stream.readable(), if dry => { read?; }
            }
        }
    }

    /// Takes what was read, as long as it can be printed. True: there is no more of it.
    fn take(&mut self, options: &TailOptions, printer: &mut Printer) -> Result<bool, TailError> {
        loop {
            if let Some(line) = self.waiting.take() {
                self.waiting = printer.print(line);
            }
            if self.waiting.is_some() || options.messages.is_some_and(|messages| self.shown >= messages) {
                return Ok(false);
            }
            let Some(frame) = self.stream.next()? else { return Ok(true) };
            let (start, data) = match frame {
                Frame::XLogData { start, data, .. } => (start, data),
                Frame::PrimaryKeepalive { wal_end, .. } => {
                    if self.place.is_none() {
                        self.confirmed = self.confirmed.max(wal_end);
                    }
                    continue;
                }
            };
            let event = self.decoder.decode(data).map_err(|source| TailError::Decode { at: start, source })?;
            match event {
                Some(SourceEvent::Begin { final_lsn, commit_time, .. }) => {
                    self.place = Some(Place { commit_lsn: final_lsn, committed_at: commit_time, ordinal: 0 });
                }
                Some(SourceEvent::Commit { end_lsn, .. }) => {
                    self.place = None;
                    self.confirmed = self.confirmed.max(end_lsn);
                }
                Some(SourceEvent::Row(row)) => {
                    let Some(place) = &mut self.place else { continue };
                    let view = self.viewer.view(&row, place)?;
                    place.ordinal += 1;
                    self.shown += 1;
                    match &mut self.comparison {
                        Some(comparison) => comparison.seen(&view),
                        None => self.waiting = Some(if options.json { view.json() } else { view.line() }),
                    }
                }
                Some(SourceEvent::Keepalive { .. } | SourceEvent::Ignored(_)) | None => {}
            }
        }
    }

    async fn give_feedback(&mut self, control: &Session) -> Result<(), TailError> {
        let update = StandbyStatusUpdate::new(self.stream.received(), self.confirmed);
        self.stream.send_status(&update).await?;
        if synchronous::standbys(control).await?.count(APPLICATION_NAME) {
            self.stream.send_status(&update.without_flush()).await?;
        }
        Ok(())
    }

    /// Reads on up to where the marks were looked at, and sets both side by side.
    async fn compare(
        &mut self,
        control: &Session,
        options: &TailOptions,
        printer: &Printer,
    ) -> Result<bool, TailError> {
        let Some(mut comparison) = self.comparison.take() else { return Ok(true) };
        let ended = Instant::now();
        let reached = comparison.look(control).await?;
        self.comparison = Some(comparison);
        let unlimited = TailOptions { messages: None, ..*options };
        let mut silent = Printer::none();
        let mut feedback = interval(FEEDBACK_EVERY);
        while self.confirmed < reached {
            if ended.elapsed() > SETTLE_WITHIN {
                return Err(TailError::Behind(SETTLE_WITHIN.as_secs()));
            }
            if self.take(&unlimited, &mut silent)? {
                tokio::select! {
                    _ = feedback.tick() => self.give_feedback(control).await?,
                    read = self.stream.readable() => { read?; }
                }
            }
        }
        let Some(comparison) = self.comparison.take() else { return Ok(true) };
        let report = comparison.report(control, ended).await?;
        printer.print_all(if options.json { report.json() } else { report.text() }).await;
        Ok(report.is_equal())
    }
}

#[derive(Clone, Debug, Default, clap::Args)]
pub struct TailArgs {
    /// End after so many messages
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub messages: Option<u64>,
    /// End after so many seconds
    #[arg(long, value_name = "N", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// End when the server keeps more than so many MiB of log for this
    #[arg(long, value_name = "MIB", default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    pub max_wal: u64,
    /// Do not print the messages, but at the end which of them the polling relay has not marked as published, and the reverse
    #[arg(long, conflicts_with = "messages")]
    pub compare: bool,
    /// Print JSON, an object a line
    #[arg(long)]
    pub json: bool,
}

impl TailArgs {
    pub async fn run(&self, config: &Config) -> CommandResult {
        let TailArgs { messages, seconds, max_wal, compare, json } = self.clone();
        let (time, wal_bytes_max) = (Duration::from_secs(seconds), max_wal << 20);
        let options = TailOptions { messages, time, wal_bytes_max, compare, json };
        let equal = run(config, options, Box::new(std::io::stdout()))
            .await
            .map_err(|error| CommandError::caused_by(error.exit_code(), error))?;
        if equal { Ok(()) } else { Err(CommandError::reported(super::exit::FOUND)) }
    }
}

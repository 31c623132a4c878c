//! The command line: which command, with which flags, and [`load`], which joins the flags with the other layers of the
//! configuration.

use std::ffi::OsString;

use clap::builder::PossibleValuesParser;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

use crate::commands::setup::Piece;
use crate::config::settings::{self, Kind};
use crate::config::{self, ConfigErrors, Environment, Given, Loaded, Needs, Secret};

mod backfill;
mod bench;
mod flags;
mod packaged;
mod parked;
mod prune;
mod recover;
mod replay;
mod spelling;
mod tail;

pub use backfill::BackfillArgs;
pub use bench::BenchArgs;
pub use flags::{PropertyFlag, SettingFlags};
pub use packaged::{CompletionsArgs, ManArgs};
pub use parked::{ParkedArgs, ParkedCommand, WhichParked};
pub use prune::{HandBackArgs, PruneArgs};
pub use recover::RecoverArgs;
pub use replay::ReplayArgs;
pub use tail::TailArgs;

/// What the process ends with.
pub mod exit {
    /// Done, or drained.
    pub const DONE: u8 = 0;
    /// A check found problems.
    pub const FOUND: u8 = 1;
    /// The command line is wrong.
    pub const USAGE: u8 = 2;
    /// A dependency cannot be reached (one-shot commands).
    pub const UNREACHABLE: u8 = 69;
    /// Our bug.
    pub const BUG: u8 = 70;
    /// A temporary failure: try again.
    pub const TEMPORARY: u8 = 75;
    /// Not permitted.
    pub const NOT_PERMITTED: u8 = 77;
    /// The configuration is wrong.
    pub const CONFIGURATION: u8 = 78;
    /// A person must decide: the slot is lost, there is a gap, poison under `stop`.
    pub const DECISION: u8 = 100;
}

/// A parsed command line.
#[derive(Clone, Debug)]
pub struct Cli {
    pub settings: SettingFlags,
    pub command: Command,
}

const AFTER_HELP: &str = "\
Examples:
  walpost demo
  walpost run --setup --database-url postgres://walpost@localhost/app --brokers localhost:9092
  walpost setup --print > migration.sql
  walpost doctor --config /etc/walpost.toml
  WALPOST_DATABASE_URL_FILE=/run/secrets/url walpost run -X security.protocol=ssl -X linger.ms=5

Settings come from flags, then the environment, then the file, then variables of other programs (DATABASE_URL, PG*, \
KAFKA_BOOTSTRAP_SERVERS, KAFKA_BROKERS, RUST_LOG), then the defaults. Every setting has a variable, WALPOST_ and its key \
with underscores for dots (window.bytes is WALPOST_WINDOW_BYTES), and every secret can be given as a file \
(WALPOST_DATABASE_URL_FILE). `walpost config template` lists them all. NO_COLOR switches colours off.

Exit codes:
    0  done, or drained
    1  a check found problems
    2  wrong usage
   69  a dependency is unreachable
   70  a bug of walpost
   75  a temporary failure
   77  not permitted
   78  wrong configuration
  100  a person must decide: the slot is lost, there is a gap, a message cannot be sent";

const SETTINGS_ELSEWHERE: &str =
    "The flags of settings, the files and variables that give them, and the exit codes are on the page walpost(1).";

const AFTER_SHORT_HELP: &str = "`--help` adds examples and the exit codes.";

/// The command line without the flags of settings, which [`Cli::command`] adds at every level.
#[derive(Parser)]
#[command(
    name = "walpost",
    version,
    about = "Relays a transactional outbox from Postgres to Kafka by reading the write-ahead log",
    after_help = AFTER_SHORT_HELP,
    after_long_help = AFTER_HELP,
    subcommand_required = true,
    arg_required_else_help = true
)]
struct Shape {
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Relay until told to stop
    Run(RunArgs),
    /// Create what is missing in the database: publication, slot, walpost's own schema
    Setup(SetupArgs),
    /// Check every precondition: what was seen, why it matters, the remedy
    Doctor(DoctorArgs),
    /// Show where the relay stands, with or without a running one
    Status(StatusArgs),
    /// Watch where the running relay stands, in this terminal; q ends it
    ///
    /// The page at the admin server for those who have no browser at hand: state and remedy, lag, rates, topics and what happened
    /// lately, anew each second.
    Top(TopArgs),
    /// Heal a lost slot: publish again from the table what may be missing, and stream on without a gap
    ///
    /// For when the slot was dropped, lost, moved or made again, or the publication was changed. The rows that may not have
    /// been published are those that were written by the oldest transaction in doubt (the record's horizon) or later: too
    /// many of them rather than too few. They are published from the table in the order of their id, with their message
    /// ids, marked by the header `origin`, and without a token. A new slot takes over at exactly the point up to which the
    /// table was read. Cut off at any moment, it starts over when it is run again. Rows that were deleted from the table
    /// before cannot be healed.
    Recover(RecoverArgs),
    /// Messages that could not be sent: list them, show one, publish or discard them
    ///
    /// What cannot be sent as it is (too large, refused by the topic, a row that makes no record) is set aside in
    /// walpost.parked_messages, and later messages of the same topic and key wait behind it. `retry` and `discard` leave a
    /// wish there, which the running relay follows within a second or two: it alone publishes, in order.
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Parked(ParkedArgs),
    /// Show what would be published, live, and publish nothing
    ///
    /// Reads through a slot of its own, which the server drops when this ends, whatever happens. Needs the publication that
    /// `walpost setup` makes, and no broker. `--compare` sets what it sees beside the marks (`published_at`) of the polling relay
    /// that is still at work: exit code 1 where the two differ.
    Tail(TailArgs),
    /// Publish what a polling relay has left unpublished, then let walpost take over without a gap
    ///
    /// For the day on which the polling relay is stopped for good. The rows that it has not marked (`published_at` is null) are
    /// published from the table in the order of their id, with the header `origin`, and the slot is made anew at exactly the point up to
    /// which the table was read: what commits later streams. Best before the first `walpost run`. After it, only rows from before the slot
    /// are published, behind newer messages of their keys, and the slot stays as it is. Cut off at any moment, it starts over when it
    /// is run again.
    Backfill(BackfillArgs),
    /// Drop slot and publication; refuses while a relay uses the slot
    Teardown(TeardownArgs),
    /// Publish rows once more that are in Kafka already
    ///
    /// From the table, in the order of their ids, with their message ids and the header `origin: replay`. To their own topics only while
    /// no relay runs, and with all that came later for the same keys: so old records are never mixed with new ones, and the last
    /// one of a key is its latest. With `--to` a relay may run, and only what was asked for is published. Consumers that
    /// remember message ids drop these records, unless they look at `origin`.
    Replay(ReplayArgs),
    /// Delete rows of the outbox that are old and in Kafka
    ///
    /// A few thousand at a time, with a pause. Which rows are in Kafka follows from the relay's record: those of transactions that
    /// are still open, parked ones, and rows that were there before walpost stay. `prune.older_than` has a running relay do the same
    /// once a minute.
    Prune(PruneArgs),
    /// Give the outbox back to a polling relay, at one point of the log
    ///
    /// For a table with published_at. Stop `walpost run` first; the application writes on. What committed before that point is published
    /// and marked, so that the polling relay goes on exactly behind it. Then the slot, its record and the publication are dropped,
    /// as by `teardown`. Start the polling relay when this has ended.
    HandBack(HandBackArgs),
    /// Check, show or print the settings, without connecting to anything
    #[command(subcommand_required = true, arg_required_else_help = true)]
    Config(ConfigArgs),
    /// Watch rows arrive in Kafka, on servers of its own that it stops again
    ///
    /// Starts a Postgres and a Kafka on free ports of 127.0.0.1 with their data in a temporary folder, runs the relay on
    /// them, writes orders with their events in one transaction each, and shows the messages as they arrive; kills the
    /// relay in the middle. All of it is stopped and deleted at the end. Takes about 25 seconds, uses none of the
    /// settings below, and touches no other server.
    ///
    /// `make demo` in walpost's repository finds or fetches the programs. Without it: PG_BINDIR is the folder with
    /// `postgres` and `initdb` (else the PATH and a distribution's folders are searched), KAFKA_CLASSPATH the jars of a
    /// Kafka (such as /opt/kafka/libs/*), which needs Java 17. Without a Kafka the records go to a stand-in that is not
    /// a Kafka, and the demo says so.
    ///
    /// Exit code 0: everything that was committed arrived, in order, and nothing else did.
    Demo(DemoArgs),
    /// Measure how fast these servers and walpost are together, with a load of its own
    ///
    /// Makes a scratch table with a slot, a publication and a topic of its own, writes a backlog and drains it, then writes
    /// at a steady rate; prints rates and percentiles, says which of Postgres, walpost and Kafka was the limit, and deletes
    /// all that it made. It uses the settings that `walpost run` would use, and needs the rights of `walpost setup`. It puts
    /// load on both servers: about 600 bytes of write-ahead log a row.
    Bench(BenchArgs),
    /// Print the script with which a shell completes walpost's commands and flags
    Completions(CompletionsArgs),
    /// Print a manual page, or write all of them to a folder
    Man(ManArgs),
    /// Show the version
    Version(VersionArgs),
}

#[derive(Clone, Debug, Default, Args)]
pub struct RunArgs {
    /// Create what is missing first, as `walpost setup` does
    #[arg(long)]
    pub setup: bool,
    /// End with 0 once everything that was committed before the start is confirmed
    #[arg(long)]
    pub until_caught_up: bool,
    /// For tests without a Kafka: print the records as JSON, a line each, when all are there; the slot moves on
    #[arg(long, requires = "until_caught_up")]
    pub to_stdout: bool,
}

/// How long a partition is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PartitionBy {
    Day,
}

#[derive(Clone, Debug, Default, Args)]
pub struct SetupArgs {
    /// Write SQL for a migration to standard output and touch nothing
    #[arg(long)]
    pub print: bool,
    /// Create the outbox table as well
    #[arg(long)]
    pub create_table: bool,
    /// With a partition for each day, which is dropped whole when it is old (prune.older_than)
    #[arg(long, value_name = "UNIT", requires = "create_table", conflicts_with = "preset")]
    pub partition_by: Option<PartitionBy>,
    /// Table layout to create or to expect; also in the configuration as `preset`
    #[arg(long, value_name = "PRESET", value_parser = PossibleValuesParser::new(choices("preset")))]
    pub preset: Option<String>,
    /// Grant what the relay needs, and no more, to this role
    #[arg(long, value_name = "ROLE")]
    pub grants: Option<String>,
    /// Take over a record that another Kafka cluster or relay left
    #[arg(long)]
    pub adopt: bool,
    /// Go on after a lost slot or a gap without healing it; says what may be missing
    #[arg(long)]
    pub accept_gap: bool,
    /// Have the slot copied to standbys, so that a failover keeps it (PostgreSQL 17+), and say what else that needs
    ///
    /// The relay has to be stopped where the slot is not marked yet; one that `setup` makes is marked from the beginning.
    #[arg(long, conflicts_with = "print")]
    pub failover: bool,
    /// Also make these for the application
    #[arg(long, value_name = "PIECE", value_delimiter = ',')]
    pub install: Vec<Piece>,
    /// Divide the outbox among N slots by its keys (PostgreSQL 15+), or anew; relays go on meanwhile
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64),
          conflicts_with_all = ["print", "adopt", "accept_gap"])]
    pub shards: Option<u32>,
}

#[derive(Clone, Debug, Default, Args)]
pub struct DoctorArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct TopArgs {}

#[derive(Clone, Debug, Default, Args)]
pub struct TeardownArgs {
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
}

#[derive(Clone, Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ConfigCommand {
    /// Say OK, or everything that is wrong (exit code 78)
    Check(ConfigCheckArgs),
    /// Print the settings that count and where each comes from; secrets are not shown
    Show(ConfigShowArgs),
    /// Print a file with every setting, its default and its help
    Template(ConfigTemplateArgs),
    /// Print the JSON Schema of the file, for editors and checks
    Schema,
}

#[derive(Clone, Debug, Default, Args)]
pub struct ConfigCheckArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct ConfigShowArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct ConfigTemplateArgs {
    /// Print a page for people instead
    #[arg(long)]
    pub markdown: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct DemoArgs {}

#[derive(Clone, Debug, Default, Args)]
pub struct VersionArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl Cli {
    /// Parses the arguments of this process. Prints help or what is wrong and exits with 0 or 2 otherwise.
    pub fn parse() -> Cli {
        Cli::try_parse_from(std::env::args_os()).unwrap_or_else(|error| error.exit())
    }

    /// Parses the given arguments, the name of the program first.
    pub fn try_parse_from<I, T>(arguments: I) -> Result<Cli, clap::Error>
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString> + Clone,
    {
        let mut command = Cli::command();
        let arguments = spelling::plain(arguments.into_iter().map(Into::into).collect(), &command);
        let matches = command.try_get_matches_from_mut(arguments);
        let matches = matches.map_err(|error| spelling::without_secrets(error, &command))?;
        Cli::from_matches(&matches).map_err(|error| error.format(&mut command))
    }

    /// clap's description of the command line.
    ///
    /// The flags of settings are added at every level by hand, not as clap's global arguments: of those, the ones after
    /// the command would replace the ones before it, and `-X a=1 run -X b=2` would silently lose `a`.
    pub fn command() -> clap::Command {
        fn at_every_level(command: clap::Command) -> clap::Command {
            with_settings(command).mut_subcommands(at_every_level)
        }
        at_every_level(Shape::command())
    }

    /// The same for the manual: the flags of settings stand on walpost's own page alone, and the others refer to it.
    pub fn manual() -> clap::Command {
        fn refers(command: clap::Command) -> clap::Command {
            command.after_long_help(SETTINGS_ELSEWHERE).mut_subcommands(refers)
        }
        with_settings(Shape::command()).mut_subcommands(refers)
    }

    fn from_matches(matches: &ArgMatches) -> Result<Cli, clap::Error> {
        let Shape { command } = Shape::from_arg_matches(matches)?;
        let mut settings = SettingFlags::default();
        let mut level = Some(matches);
        while let Some(matches) = level {
            settings.merge(SettingFlags::from_arg_matches(matches)?);
            level = matches.subcommand().map(|(_, matches)| matches);
        }
        Ok(Cli { settings, command })
    }

    /// Which ends the command cannot do without.
    fn needs(&self) -> Needs {
        match &self.command {
            Command::Run(args) if args.to_stdout => Needs { postgres: true, kafka: false },
            Command::Run(_)
            | Command::Doctor(_)
            | Command::Recover(_)
            | Command::Backfill(_)
            | Command::HandBack(_)
            | Command::Replay(_)
            | Command::Bench(_) => Needs { postgres: true, kafka: true },
            Command::Setup(args) => Needs { postgres: !args.print, kafka: false },
            Command::Status(_) | Command::Parked(_) | Command::Tail(_) | Command::Prune(_) | Command::Teardown(_) => {
                Needs { postgres: true, kafka: false }
            }
            Command::Config(args) => match args.command {
                // As `run` would need them.
                ConfigCommand::Check(_) => Needs { postgres: true, kafka: true },
                ConfigCommand::Show(_) | ConfigCommand::Template(_) | ConfigCommand::Schema => Needs::default(),
            },
            Command::Demo(_) | Command::Completions(_) | Command::Man(_) | Command::Version(_) | Command::Top(_) => {
                Needs::default()
            }
        }
    }
}

/// Adds the flags of settings to one level.
fn with_settings(command: clap::Command) -> clap::Command {
    // A group of arguments would put its own description in the place of the command's.
    let about = command.get_about().cloned().unwrap_or_default();
    let long_about = command.get_long_about().cloned();
    let command = SettingFlags::augment_args(command).about(about);
    match long_about {
        Some(long_about) => command.long_about(long_about),
        None => command.long_about(None),
    }
}

/// Joins the flags with the other layers of the configuration.
pub fn load(cli: &Cli, environment: &Environment) -> Result<Loaded, ConfigErrors> {
    let mut given = Given { file: cli.settings.config.clone(), ..Given::default() };
    for (key, value) in cli.settings.values() {
        if let Some(flag) = settings::find(key).and_then(|setting| setting.flag) {
            given.settings.push((key, format!("--{flag}"), value));
        }
    }
    if let Command::Setup(SetupArgs { preset: Some(preset), .. }) = &cli.command {
        given.settings.push(("preset", "--preset".to_owned(), Secret::new(preset)));
    }
    given.properties = cli.settings.kafka.iter().flat_map(PropertyFlag::each).collect();
    config::load(&given, environment, cli.needs())
}

/// The names of a setting that is a choice.
fn choices(key: &str) -> Vec<&'static str> {
    match settings::find(key).map(|setting| &setting.kind) {
        Some(Kind::Choice(choices)) => choices.iter().map(|(name, _)| *name).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests;

//! The command line: which command, with which flags, and [`load`], which joins the flags with the other layers of the
//! configuration.

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use super::config::ConfigCommand;
use super::{
    bench, completions, doctor, hand_back, man, parked, prune, recover, replay, run, setup, status, tail, take_over,
    teardown, version,
};
use crate::config::settings::{self, Kind};
use crate::config::{self, CommandLineSettings, ConfigErrors, Environment, LoadedConfig, RequiredServers, Secret};

mod flags;
mod spelling;

pub use super::exit;
pub use flags::{PropertyFlag, SettingFlags};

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
  100  manual decision required: the slot is lost, there is a gap, a message cannot be sent";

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
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Relay until told to stop
    Run(run::RunArgs),
    /// Create what is missing in the database: publication, slot, walpost's own schema
    Setup(setup::SetupArgs),
    /// Check every precondition: what was seen, why it matters, the remedy
    Doctor(doctor::DoctorArgs),
    /// Show the relay's state, with or without a running one
    Status(status::StatusArgs),
    /// Watch the running relay in this terminal; q ends it
    ///
    /// The page at the admin server without a browser: state and remedy, lag, rates, topics and what happened
    /// recently, refreshed each second.
    Top,
    /// Recover from a lost slot: publish again from the table what may be missing, and resume without a gap
    ///
    /// For when the slot was dropped, lost, moved or recreated, or the publication was changed. The rows that may not have
    /// been published are those that were written by the oldest transaction in doubt (the checkpoint's horizon) or later: too
    /// many of them rather than too few. They are published from the table in the order of their id, with their message
    /// ids, marked by the header `origin`, and without a token. A new slot takes over at exactly the point up to which the
    /// table was read. If interrupted, it starts over when it is run again. Rows that were deleted from the table
    /// before cannot be recovered.
    Recover(recover::RecoverArgs),
    /// Messages that could not be sent: list them, show one, publish or discard them
    ///
    /// What cannot be sent as it is (too large, refused by the topic, a row that makes no record) is stored in
    /// walpost.parked_messages, and later messages of the same topic and key wait behind it. `retry` and `discard` leave a
    /// request there, which the running relay applies within a second or two: it alone publishes, in order.
    #[command(subcommand)]
    Parked(parked::ParkedCommand),
    /// Show what would be published, live, and publish nothing
    ///
    /// Reads through a slot of its own, which the server drops when this ends, whatever happens. Needs the publication that
    /// `walpost setup` makes, and no broker. `--compare` compares the rows with the marks (`published_at`) of the polling relay
    /// that is still running, and `--compare --records` with the records that the old relay writes. The exit code is 1 if they differ.
    Tail(tail::TailArgs),
    /// Publish what a polling relay has left unpublished, then let walpost take over without a gap
    ///
    /// For the day on which the polling relay is stopped for good. The rows that it has not marked (`published_at` is null) are
    /// published from the table in the order of their id, with the header `origin`, and the slot is recreated at exactly the point up to
    /// which the table was read: what commits later streams. Best before the first `walpost run`. After it, only rows from before the slot
    /// are published, behind newer messages of their keys, and the slot stays as it is. If interrupted, it starts over when it
    /// is run again.
    Backfill(recover::BackfillArgs),
    /// Take over from a Debezium connector at the position of its replication slot
    ///
    /// Creates the publication and walpost's slot, waits until the running connector has passed them, tells you when to stop the
    /// connector, and copies its position. No event is lost or reordered. The connector's slot is not changed. If this is
    /// interrupted, run it again.
    TakeOver(take_over::TakeOverArgs),
    /// Drop slot and publication; refuses while a relay uses the slot
    Teardown(teardown::TeardownArgs),
    /// Publish rows again that are already in Kafka
    ///
    /// From the table, in the order of their ids, with their message ids and the header `origin: replay`. To their own topics only while
    /// no relay runs, and with all that came later for the same keys: so old records are never mixed with new ones, and the last
    /// one of a key is its latest. With `--to` a relay may run, and only what was asked for is published. Consumers that
    /// remember message ids drop these records, unless they look at `origin`.
    Replay(replay::ReplayArgs),
    /// Delete rows of the outbox that are old and in Kafka
    ///
    /// A few thousand at a time, with a pause. Which rows are in Kafka follows from the relay's checkpoint: those of transactions that
    /// are still open, parked ones, and rows that existed before walpost stay. `prune.older_than` has a running relay do the same
    /// once a minute.
    Prune(prune::PruneArgs),
    /// Give the outbox back to a polling relay, at one point of the log
    ///
    /// For a table with published_at. Stop `walpost run` first; the application keeps writing. What committed before that point is published
    /// and marked, so that the polling relay continues exactly after it. Then the slot, its checkpoint and the publication are dropped,
    /// as by `teardown`. Start the polling relay when this has ended.
    HandBack(hand_back::HandBackArgs),
    /// Check, show, print or import the settings
    #[command(subcommand)]
    Config(ConfigCommand),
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
    Demo,
    /// Measure how fast these servers and walpost are together, with a load of its own
    ///
    /// Makes a scratch table with a slot, a publication and a topic of its own, writes a backlog and drains it, then writes
    /// at a steady rate; prints rates and percentiles, says which of Postgres, walpost and Kafka was the limit, and deletes
    /// all that it made. It uses the settings that `walpost run` would use, and needs the rights of `walpost setup`. It puts
    /// load on both servers: about 600 bytes of write-ahead log a row.
    Bench(bench::BenchArgs),
    /// Print the script with which a shell completes walpost's commands and flags
    Completions(completions::CompletionsArgs),
    /// Print a manual page, or write all of them to a folder
    Man(man::ManArgs),
    /// Show the version
    Version(version::VersionArgs),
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
        let CommandLine { command } =
            CommandLine::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
        Ok(Cli { settings: SettingFlags::read(&matches), command })
    }

    /// clap's description of the command line.
    ///
    /// The flags of settings are added at every level by hand, not as clap's global arguments: of those, the ones after
    /// the command would replace the ones before it, and `-X a=1 run -X b=2` would silently lose `a`.
    pub fn command() -> clap::Command {
        fn at_every_level(command: clap::Command) -> clap::Command {
            SettingFlags::add_to(command).mut_subcommands(at_every_level)
        }
        at_every_level(CommandLine::command())
    }

    /// The same for the manual: the flags of settings stand on walpost's own page alone, and the others refer to it.
    pub fn manual() -> clap::Command {
        fn refers(command: clap::Command) -> clap::Command {
            command.after_long_help(SETTINGS_ELSEWHERE).mut_subcommands(refers)
        }
        SettingFlags::add_to(CommandLine::command()).mut_subcommands(refers)
    }

    /// Which servers the command requires.
    fn needs(&self) -> RequiredServers {
        match &self.command {
            Command::Run(args) if args.to_stdout => RequiredServers { postgres: true, kafka: false },
            Command::Tail(args) if args.records => RequiredServers { postgres: true, kafka: true },
            Command::Run(_)
            | Command::Doctor(_)
            | Command::Recover(_)
            | Command::Backfill(_)
            | Command::HandBack(_)
            | Command::Replay(_)
            | Command::Bench(_) => RequiredServers { postgres: true, kafka: true },
            Command::Setup(args) => RequiredServers { postgres: !args.print, kafka: false },
            Command::Status(_)
            | Command::Parked(_)
            | Command::Tail(_)
            | Command::Prune(_)
            | Command::Teardown(_)
            | Command::TakeOver(_) => RequiredServers { postgres: true, kafka: false },
            // As `run` would need them.
            Command::Config(ConfigCommand::Check { .. }) => RequiredServers { postgres: true, kafka: true },
            Command::Config(_)
            | Command::Demo
            | Command::Completions(_)
            | Command::Man(_)
            | Command::Version(_)
            | Command::Top => RequiredServers::default(),
        }
    }
}

/// Joins the flags with the other layers of the configuration.
pub fn load(cli: &Cli, environment: &Environment) -> Result<LoadedConfig, ConfigErrors> {
    let mut given = CommandLineSettings { file: cli.settings.config.clone(), ..CommandLineSettings::default() };
    for (key, value) in cli.settings.values.clone() {
        if let Some(flag) = settings::find(key).and_then(|setting| setting.flag) {
            given.settings.push((key, format!("--{flag}"), value));
        }
    }
    if let Command::Setup(setup::SetupArgs { preset: Some(preset), .. }) = &cli.command {
        given.settings.push(("preset", "--preset".to_owned(), Secret::new(preset)));
    }
    given.properties = cli.settings.kafka.iter().flat_map(PropertyFlag::each).collect();
    config::load(&given, environment, cli.needs())
}

/// The names of a setting that is a choice.
pub(super) fn choices(key: &str) -> Vec<&'static str> {
    match settings::find(key).map(|setting| &setting.kind) {
        Some(Kind::Choice(choices)) => choices.iter().map(|(name, _)| *name).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests;

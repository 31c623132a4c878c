//! Defines the command line, and combines its flags with the other sources of the configuration ([`load`]).

use std::ffi::OsString;

use clap::{ArgAction, CommandFactory, FromArgMatches, Parser, Subcommand};

use super::config::ConfigCommand;
use super::{
    bench, completions, doctor, find, hand_back, init, man, parked, phantoms, prune, recover, replay, run, setup,
    status, tail, take_over, teardown, version,
};
use crate::config::settings::{self, Kind};
use crate::config::{self, CommandLineSettings, ConfigErrors, Environment, LoadedConfig, RequiredServers, Secret};

mod flags;
mod help;
mod spelling;

pub use flags::{PropertyFlag, SettingFlags};

/// A parsed command line.
#[derive(Clone, Debug)]
pub struct ParsedArguments {
    pub settings: SettingFlags,
    pub command: Command,
    /// Whether the command has `--json`.
    is_json: bool,
}

/// The command line without the global settings, which [`ParsedArguments::command`] adds at every level.
// The root of the command line for clap, which would use a doc comment as help text.
#[derive(Parser)]
#[command(
    name = "walpost",
    version,
    about = "Relays a transactional outbox from Postgres to Kafka by reading the write-ahead log",
    after_help = help::AFTER_SHORT_HELP,
    after_long_help = help::AFTER_LONG_HELP,
    subcommand_required = true,
    arg_required_else_help = true
)]
struct TopLevelCommand {
    #[command(subcommand)]
    command: Command,
}

/// A command with its arguments.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Find the outbox, and write the settings and the migration
    ///
    /// The command examines Postgres and Kafka, and changes neither. It finds an outbox table with its polling relay or
    /// its Debezium connector, or else plans a new table. It then writes walpost.toml and walpost.sql to the working
    /// directory, and names the next command. It overwrites no file, and writes no password.
    ///
    /// On a terminal, it asks about what it cannot find out. Otherwise, it lists the open questions with the options that
    /// answer them, and exits with code 2.
    Init(init::InitArgs),
    /// Create the publication, the slot and the schema walpost
    ///
    /// The command creates or updates only what is necessary, so it is safe to run repeatedly.
    Setup(setup::SetupArgs),
    /// Check Postgres and Kafka, and print a remedy for each problem
    ///
    /// The command changes nothing. It exits with code 1 if a check fails.
    Doctor(doctor::DoctorArgs),
    /// Check, show, generate or import the configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Drop the slot, the checkpoint and the publication
    ///
    /// The command fails if a relay is reading the slot. It keeps the outbox table and the schema walpost.
    Teardown(teardown::TeardownArgs),
    /// Publish outbox rows to Kafka until stopped by a signal
    ///
    /// The relay streams inserted rows from the replication slot, publishes them, and confirms its position to Postgres
    /// after Kafka has acknowledged them. If Postgres or Kafka is unavailable, it waits and retries. If another relay
    /// is reading the slot, it waits as a standby.
    Run(run::RunArgs),
    /// Show the state of the relay
    ///
    /// The command queries the relay's admin server. If no relay responds, it shows the state of the slot in Postgres.
    Status(status::StatusArgs),
    /// Show the state of the relay continuously
    ///
    /// The command shows the state, the lag, the rates, the topics and recent events, and refreshes them every second.
    /// Press q to quit.
    Top,
    /// Find out whether an event was published, and if not, why
    ///
    /// The command looks for the events in the table, among the parked messages and in Kafka. It reports an event as
    /// published only if it has read its record, so it also works after the row has been deleted. It changes nothing.
    ///
    /// It exits with code 1 if there is no event for a given value, or with code 75 if its search was also incomplete.
    /// With --summary, every incomplete search ends with code 75.
    Find(find::FindArgs),
    /// Print the records of new rows without publishing them
    ///
    /// The command reads from a temporary slot, which Postgres drops when the command ends. It needs the publication
    /// that `walpost setup` creates, but no Kafka broker.
    ///
    /// With --compare, it compares new rows with those that a running polling relay marks as published. With --compare
    /// --records, it compares them with the old relay's records in Kafka. It exits with code 1 if they differ.
    Tail(tail::TailArgs),
    /// List the records whose transactions were lost in a failover
    ///
    /// With asynchronous replication, an event can reach Kafka although its transaction never reaches the standby that
    /// is promoted. The command lists these records for the last five failovers. It changes nothing, and fails if the
    /// list may be incomplete.
    Phantoms(phantoms::PhantomsArgs),
    /// Measure throughput and latency on your servers
    ///
    /// The command creates a temporary table, publication, slot and topic. It writes a backlog and drains it, and then
    /// writes rows at a steady rate. It prints the rates and latencies, reports whether Postgres, walpost or Kafka was
    /// the bottleneck, and deletes the objects that it created.
    ///
    /// It uses the same settings as `walpost run`, and needs the same privileges as `walpost setup`. It puts load on
    /// both servers, and writes about 600 bytes of WAL per row.
    Bench(bench::BenchArgs),
    /// Publish the rows that may be missing after a lost slot
    ///
    /// Use this command if the slot was dropped, invalidated, advanced or recreated, or if the publication was changed.
    /// It reads every row that may not have been published from the table, and publishes these rows in approximate
    /// commit order. Some of them may be duplicates. The records have their original message ids and the header
    /// `origin`, but no token. The slot is kept if it is readable, and replaced otherwise.
    ///
    /// If the command is interrupted, run it again. It cannot recover rows that are neither in the table nor in the
    /// slot.
    Recover(recover::RecoverArgs),
    /// List, retry or discard messages that could not be sent
    ///
    /// A message that can never be sent, for example because it is too large, is stored in walpost.parked_messages.
    /// If it has a valid topic and key, later messages with both are queued behind it. `retry` and `discard` store a
    /// request in that table, and the running relay carries it out within a second or two, which preserves the order.
    #[command(subcommand)]
    Parked(parked::ParkedCommand),
    /// Publish selected rows again
    ///
    /// The command reads the rows from the table, and publishes them in the order of their inserts, with their message
    /// ids and the header `origin: replay`. The relay can keep running. Consumers that deduplicate by message id process
    /// only the events that they have missed.
    ///
    /// The command also publishes all later rows with the same keys, so that each key ends with its newest event. If it
    /// cannot ensure that, it exits with code 100 before it sends anything. With --to, it publishes only the selected
    /// rows. It exits with code 1 if a part of the selection is not in the table.
    Replay(replay::ReplayArgs),
    /// Delete old rows that have been published
    ///
    /// The command deletes a few thousand rows at a time, and only rows that are known to be in Kafka. For example, it
    /// keeps the rows of parked messages and the rows from before the slot. If prune.older_than is set, a running relay
    /// does the same, normally once a minute.
    ///
    /// The age is prune.older_than, unless --older-than or --until is given. These two options apply only to
    /// postgres.table, or to the table that --in-table names.
    Prune(prune::PruneArgs),
    /// Replace a polling relay or a Debezium connector
    ///
    /// For a polling relay, the command compares that relay's records with walpost's, lists the rows that it has failed to
    /// send, and asks you to stop it. It then creates the slot, and publishes the remaining rows. It exits with code 1 if
    /// the records differ, and with code 75 if the polling relay is still running. In a script, run the command with
    /// --dry-run, stop the polling relay, and run it with --yes.
    ///
    /// For a connector, the command creates the publication and walpost's slot, and waits until the running connector has
    /// passed that point. It then tells you to stop the connector, and copies the connector's position. The connector's slot
    /// is not changed. If the connector has already stopped or crashed, the command publishes the events that are waiting
    /// in its slot.
    ///
    /// No event is lost or reordered. If the command is interrupted, run it again.
    TakeOver(take_over::TakeOverArgs),
    /// Publish the rows that a polling relay left unpublished
    ///
    /// This is the last step of `walpost take-over`. Run it after you have stopped the polling relay permanently, and before
    /// the first `walpost run`. It reads the rows that are not marked as published from the table, and publishes them in approximate commit order,
    /// with the header `origin`. It then lets a new slot continue from exactly the point at which the table was read.
    ///
    /// If walpost has already run, the command works only if no backfill of the table has completed. It keeps the slot,
    /// and publishes only the unmarked rows that are not known to be in Kafka, such as those from before the slot or
    /// from an accepted gap. They then arrive after newer messages with the same keys. If the command is interrupted,
    /// run it again.
    Backfill(recover::BackfillArgs),
    /// Return the outbox to a polling relay
    ///
    /// The table needs a published mark, such as the column published_at. Stop `walpost run` first; the application can
    /// keep writing. The command publishes the remaining rows that were committed before one WAL position, and marks
    /// the rows that are known to be in Kafka. It then drops the slot, the checkpoint and the publication, as
    /// `walpost teardown` does. Start the polling relay after the command has finished.
    HandBack(hand_back::HandBackArgs),
    /// Run a demonstration on temporary Postgres and Kafka servers
    ///
    /// The demo starts Postgres and Kafka on free ports of 127.0.0.1, runs a relay, writes orders with their events,
    /// and shows the messages as they arrive. Along the way, it kills and restarts the relay. At the end, it stops the
    /// servers and deletes their data. It takes about 25 seconds, and does not use the servers in your settings.
    ///
    /// In walpost's repository, `make demo` finds or downloads the server programs. Otherwise, set PG_BINDIR to the
    /// directory that contains `postgres` and `initdb`, unless they are on the PATH or in your distribution's usual
    /// directory. Set KAFKA_CLASSPATH to Kafka's jars, such as /opt/kafka/libs/*, which require Java 17. Without Kafka,
    /// the demo uses a mock broker and prints a warning.
    ///
    /// The exit code is 0 if exactly the committed messages arrived, in order.
    Demo,
    /// Print a shell completion script
    Completions(completions::CompletionsArgs),
    /// Print a manual page, or write all pages to a directory
    Man(man::ManArgs),
    /// Print the version and the commit
    Version(version::VersionArgs),
}

impl ParsedArguments {
    /// Parses the arguments of this process. It exits with code 0 after printing help, and with code 2 after a usage
    /// error.
    pub fn parse() -> ParsedArguments {
        ParsedArguments::try_parse_from(std::env::args_os()).unwrap_or_else(|error| error.exit())
    }

    /// Parses the given arguments, which begin with the name of the program.
    pub fn try_parse_from<I, T>(arguments: I) -> Result<ParsedArguments, clap::Error>
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString> + Clone,
    {
        let mut command = ParsedArguments::parser();
        let matches = command.try_get_matches_from_mut(arguments);
        let matches = matches.map_err(|error| spelling::without_secrets(error, &command))?;
        let TopLevelCommand { command } =
            TopLevelCommand::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
        let mut levels = std::iter::successors(Some(&matches), |level| Some(level.subcommand()?.1));
        let is_json = levels.any(|level| matches!(level.try_get_one("json"), Ok(Some(true))));
        let settings = SettingFlags::read(&matches);
        let selects_rows = matches!(command, Command::Find(_) | Command::Replay(_) | Command::Prune(_));
        if selects_rows && settings.values.contains_key("route.topic") {
            let text = "--topic would set route.topic here, and select nothing. It selects events only if it follows \
                        `find` or `replay`; to set route.topic, use WALPOST_TOPIC\n";
            return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, text));
        }
        Ok(ParsedArguments { settings, command, is_json })
    }

    /// Returns whether the command's output is written for a person, and is neither a file nor the content of a row.
    pub(super) fn prints_prose(&self) -> bool {
        match &self.command {
            Command::Config(_) | Command::Completions(_) | Command::Man(_) => false,
            // Its commands name the file that it has written.
            Command::Init(_) => false,
            Command::Parked(parked::ParkedCommand::Show { .. }) => false,
            Command::Setup(args) => !args.print && !args.print_schema,
            Command::Run(args) => !args.to_stdout,
            _ => !self.is_json,
        }
    }

    /// Returns clap's description of the command line, with the global settings visible at every level.
    ///
    /// The settings are not declared as clap's global arguments, because clap would let the occurrences after the
    /// command replace those before it. `-X a=1 run -X b=2` would then silently lose `a`.
    pub fn command() -> clap::Command {
        fn at_every_level(command: clap::Command) -> clap::Command {
            SettingFlags::add_to(command).mut_subcommands(at_every_level)
        }
        at_every_level(TopLevelCommand::command())
    }

    /// Returns the description for parsing and for `--help`. It accepts the same arguments as
    /// [`ParsedArguments::command`], but lists the global settings only on the main page.
    fn parser() -> clap::Command {
        fn with_hidden_settings(command: clap::Command) -> clap::Command {
            let settings = SettingFlags::arguments_for(&command);
            let command = command.args(settings.into_iter().map(|argument| argument.hide(true)));
            let ending = help::after_options(&command, help::SEE_MAIN_HELP);
            command.arg(help::flag(ArgAction::Help)).after_help(ending).mut_subcommands(with_hidden_settings)
        }
        // The main page must fit on a screen, so only `walpost help` prints its long form.
        let root = SettingFlags::add_to(TopLevelCommand::command()).disable_help_flag(true);
        help::with_grouped_commands(root.arg(help::flag(ArgAction::HelpShort))).mut_subcommands(with_hidden_settings)
    }

    /// Returns the description for the manual pages, in which only the main page lists the global settings.
    pub fn manual() -> clap::Command {
        fn refer_to_main_page(command: clap::Command) -> clap::Command {
            let ending = help::after_options(&command, help::SEE_MAIN_PAGE);
            command.after_long_help(ending).mut_subcommands(refer_to_main_page)
        }
        SettingFlags::add_to(TopLevelCommand::command()).mut_subcommands(refer_to_main_page)
    }

    /// Returns the servers that the command requires.
    fn required_servers(&self) -> RequiredServers {
        match &self.command {
            Command::Run(args) if args.to_stdout => RequiredServers { postgres: true, kafka: false },
            Command::Tail(args) if args.records => RequiredServers { postgres: true, kafka: true },
            Command::Run(_)
            | Command::Doctor(_)
            | Command::Recover(_)
            | Command::Backfill(_)
            | Command::HandBack(_)
            | Command::Replay(_)
            | Command::Find(_)
            | Command::Phantoms(_)
            | Command::Bench(_) => RequiredServers { postgres: true, kafka: true },
            Command::Setup(args) => RequiredServers { postgres: !args.print, kafka: false },
            Command::Init(_)
            | Command::Status(_)
            | Command::Parked(_)
            | Command::Tail(_)
            | Command::Prune(_)
            | Command::Teardown(_)
            | Command::TakeOver(_) => RequiredServers { postgres: true, kafka: false },
            // The check applies the requirements of `run`.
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

/// Loads the configuration from the flags, the environment and the configuration file.
pub fn load(cli: &ParsedArguments, environment: &Environment) -> Result<LoadedConfig, ConfigErrors> {
    config::load(&given_settings(cli), environment, cli.required_servers())
}

/// Returns the settings that the flags give.
pub(super) fn given_settings(cli: &ParsedArguments) -> CommandLineSettings {
    let mut given = CommandLineSettings { file: cli.settings.config.clone(), ..CommandLineSettings::default() };
    for (key, value) in cli.settings.values.clone() {
        if let Some(flag) = settings::find(key).and_then(|setting| setting.flag) {
            given.settings.push((key, format!("--{flag}"), value));
        }
    }
    if let Command::Setup(setup::SetupArgs { preset: Some(preset), .. }) = &cli.command {
        given.settings.push(("preset", "--preset".to_owned(), Secret::new(preset)));
    }
    given.properties = cli.settings.kafka.iter().map(|flag| (flag.name.clone(), flag.value.clone())).collect();
    given
}

/// Returns the allowed values of a setting, or nothing if the setting is not a choice.
pub(super) fn choices(key: &str) -> Vec<&'static str> {
    match settings::find(key).map(|setting| &setting.kind) {
        Some(Kind::Choice(choices)) => choices.iter().map(|(name, _)| *name).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests;

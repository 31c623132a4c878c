//! Lays out `--help`. The main page groups the commands by task and lists the global settings, and the page of each
//! command shows only that command's own options.

use std::fmt::Write as _;

use clap::{Arg, ArgAction, Command};

/// The groups of commands on the main page, in the order of `docs/commands.md`.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Getting started", &["init", "take-over", "run"]),
    ("Setting up by hand", &["setup", "doctor", "config", "teardown"]),
    ("Inspecting", &["status", "top", "find", "tail", "phantoms", "bench"]),
    ("Repairing and cleaning up", &["recover", "parked", "replay", "prune"]),
    ("Migrating", &["backfill", "hand-back"]),
    ("Other commands", &["demo", "completions", "man", "version"]),
];

/// The examples in the help of the commands, without the name of the program.
pub(super) const EXAMPLES: [&str; 31] = [
    "init",
    "init --table outbox --set columns.time_zone=UTC",
    "take-over -c walpost.toml",
    "take-over -c walpost.toml --yes",
    "setup --create-table --grants relay",
    "setup --print --without-slot",
    "doctor --config /etc/walpost/walpost.toml",
    "config check",
    "config import connector.json",
    "teardown --keep-publication",
    "run --setup",
    "run --until-caught-up --http off",
    "status --check",
    "top --http 127.0.0.1:9465",
    "find --key 4711 --since 2h",
    "find --id 1042 --json",
    "find --key 4711 --group warehouse --payload",
    "find --since 2h --summary",
    "tail --compare --records --seconds 60",
    "phantoms --json",
    "bench",
    "recover --dry-run",
    "parked list",
    "parked retry 17",
    "replay --since 1h --dry-run",
    "replay --key 4711 --to orders.again",
    "prune --older-than 7d --dry-run",
    "take-over debezium",
    "backfill --where-unpublished --dry-run",
    "hand-back",
    "completions bash",
];

/// Returns the flag `--help`. With [`ArgAction::Help`], `-h` prints a shorter page.
pub(super) fn flag(action: ArgAction) -> Arg {
    Arg::new("help").short('h').long("help").action(action).help("Print help")
}

/// Returns the text that follows the options of a command.
pub(super) fn after_options(command: &Command, ending: &str) -> String {
    let own = EXAMPLES.iter().filter(|example| example.split(' ').next() == Some(command.get_name()));
    let lines = Vec::from_iter(own.map(|example| format!("  walpost {example}\n")));
    if lines.is_empty() { ending.to_owned() } else { format!("Examples:\n{}\n{ending}", lines.concat()) }
}

pub(super) const AFTER_SHORT_HELP: &str = "\
Run `walpost COMMAND --help` for the options of a command, and `walpost help` for all global settings, examples \
and exit codes.";

pub(super) const AFTER_LONG_HELP: &str = "\
Run `walpost COMMAND --help` for the options of a command.

Examples:
  walpost demo
  walpost init --database-url postgres://walpost@localhost/app --brokers localhost:9092
  walpost run --setup --database-url postgres://walpost@localhost/app --brokers localhost:9092
  walpost setup --print --without-slot > migration.sql
  walpost doctor --config /etc/walpost.toml
  WALPOST_DATABASE_URL_FILE=/run/secrets/url walpost run -X security.protocol=ssl -X linger.ms=5

Configuration:
  `walpost config template` lists all settings, including those without a flag.
  Every setting has a variable, such as WALPOST_WINDOW_BYTES for window.bytes.
  Every secret can be read from a file, as in WALPOST_DATABASE_URL_FILE.
  NO_COLOR disables colors.

  walpost takes each setting from the first of these sources that has it:
    1. a flag
    2. a WALPOST_ variable
    3. the configuration file
    4. a variable of another program, such as DATABASE_URL or RUST_LOG
    5. the default

Exit codes:
    0  The command succeeded, or the relay was stopped by a signal.
    1  A check failed, or the confirmation was declined.
    2  The command was used incorrectly, for example without --yes in a script.
   69  Postgres or Kafka is unreachable, or Kafka rejected the login.
   70  walpost encountered an internal error.
   75  A temporary failure occurred, and you can try again.
   77  Postgres rejected the login, or a privilege or an ACL is missing.
   78  A setting is invalid, or a precondition of the command is not met.
  100  An operator must make a decision, for example about a lost slot.";

/// Ends the help of each command.
pub(super) const SEE_MAIN_HELP: &str =
    "Run `walpost help` for the global settings, such as --database-url, --brokers and --config.";

/// Ends the manual page of each command.
pub(super) const SEE_MAIN_PAGE: &str =
    "See walpost(1) for the global settings, their environment variables, and the exit codes.";

/// Replaces clap's flat list of commands with [`GROUPS`].
pub(super) fn with_grouped_commands(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{title}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{:width$}{literal:#}  {about}", command.get_name());
        }
    }
    let _ = write!(template, "\n{header}Global settings (before or after the command):{header:#}\n");
    root.help_template(template + "{options}{after-help}")
}

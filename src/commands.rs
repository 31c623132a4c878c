//! Implements the commands. Each command has a module that defines its arguments and runs it. To add a command, list it
//! in [`cli::Command`], in the groups of `cli/help.rs`, and in `dispatch` below.

mod bench;
mod certificates;
pub mod cli;
mod completions;
mod config;
mod console;
pub mod exit;
mod default_slot;
mod demo;
pub mod doctor;
mod find;
mod hand_back;
mod import;
mod init;
mod man;
mod parked;
mod phantoms;
mod progress;
mod prune;
mod recover;
mod relay_settings;
mod selection;
mod replay;
mod run;
pub mod setup;
mod status;
mod tail;
mod take_over;
pub mod teardown;
mod top;
mod version;

use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cli::{Command, ParsedArguments};
pub use console::Console;
use console::{LineEditor, with_config_flag};

use crate::config::{Environment, LogFormat, SettingSource, Settings, StoredSettingsUse};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::printable::Printable;
use crate::status::{Events, logging};

/// The default log filter of the commands that use the relay's code, but print their own result. Apart from warnings, it
/// passes only long waits, progress, and the use of stored settings.
const QUIET_LOG: &str = "warn,walpost::commands::hand_back=info,walpost::commands::replay=info,\
    walpost::commands::relay_settings=info,walpost::features::recovery=info,\
    walpost::features::recovery::execute=warn,walpost::features::recovery::progress=warn,\
    walpost::features::republish::table_publisher=info";

/// A thread for blocking work ends when it has been idle for this long, because it holds about 300 kB of memory.
const IDLE_THREAD_LIFE: Duration = Duration::from_millis(100);

/// Runs the command, prints its error if it fails, and returns the exit code.
pub fn execute(cli: &ParsedArguments) -> u8 {
    let repeated_file = cli.settings.config.as_deref().filter(|_| cli.prints_prose());
    let with_flag = |text: &str| repeated_file.map_or_else(|| text.to_owned(), |file| with_config_flag(text, file));
    let mut out: Box<dyn io::Write + Send> = match &cli.command {
        // SQL has no escape that is valid everywhere.
        Command::Setup(args) if args.print && !io::stdout().is_terminal() => Box::new(io::stdout()),
        _ => Box::new(LineEditor::new(Printable(io::stdout()), &with_flag)),
    };
    let mut answers = io::BufReader::new(io::stdin());
    let mut console = Console { out: &mut out, answers: io::stdin().is_terminal().then_some(&mut answers) };
    // The runtime has one thread, because waking another thread costs more than processing a row.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let result = match builder.enable_all().thread_keep_alive(IDLE_THREAD_LIFE).build() {
        // The runtime is never dropped, because that would wait for blocking tasks such as a DNS lookup that hangs.
        Ok(runtime) => std::mem::ManuallyDrop::new(runtime).block_on(dispatch(cli, &mut console)),
        Err(error) => Err(Failure::thread(error).with_kind(FailureKind::Temporary)),
    };
    let Err(error) = result.and(console.flush().map_err(Failure::from)) else { return exit::DONE };
    if !error.diagnosis.reason.is_empty() {
        let _ = writeln!(Printable(io::stderr()), "walpost: {}", with_flag(&error.to_string()));
    }
    exit::code(error.kind())
}

async fn dispatch(cli: &ParsedArguments, console: &mut Console<'_>) -> Fallible {
    let environment = Environment::from_process();
    let events = Events::default();
    let settings = async || {
        let settings = configure(cli, &environment, events.clone())?;
        default_slot::require_intended(&cli.command, &settings).await?;
        Fallible::Ok(settings)
    };
    match &cli.command {
        Command::Init(args) => args.run(cli, &settings().await?, &environment, console).await,
        Command::Run(args) => args.run(&settings().await?, events.clone(), console).await,
        Command::Setup(args) => args.run(&settings().await?, console).await,
        Command::Doctor(args) => args.run(&settings().await?, console).await,
        Command::Status(args) => args.run(&settings().await?, console).await,
        Command::Recover(args) => args.run(&settings().await?, console).await,
        Command::Backfill(args) => args.run(&settings().await?, console).await,
        Command::Parked(args) => args.run(&settings().await?, console).await,
        Command::Find(args) => args.run(&settings().await?, console).await,
        Command::Phantoms(args) => args.run(&settings().await?, console).await,
        Command::TakeOver(args) => args.run(&settings().await?, console).await,
        Command::Teardown(args) => args.run(&settings().await?, console).await,
        Command::Replay(args) => args.run(&settings().await?, console).await,
        Command::Prune(args) => args.run(&settings().await?, console).await,
        Command::HandBack(args) => args.run(&settings().await?, console).await,
        Command::Bench(args) => args.run(&settings().await?, console).await,
        Command::Tail(args) => args.run(&settings().await?).await,
        Command::Top => top::run(&settings().await?).await,
        Command::Demo => settings().await.map(|_| demo::run())?.await,
        Command::Config(config::ConfigCommand::Import(args)) => args.run(cli, &environment, console).await,
        Command::Config(command) => config::run(cli, command, &environment, console, &mut Printable(io::stderr())),
        Command::Completions(args) => Ok(completions::run(args, console)?),
        Command::Man(args) => man::run(args, console),
        Command::Version(args) => Ok(version::run(args, console)?),
    }
}

/// Loads the configuration and starts logging.
fn configure(cli: &ParsedArguments, environment: &Environment, events: Events) -> Fallible<Settings> {
    let unread_file = unread_file(cli);
    let loaded = config::load(cli, environment).map_err(|errors| {
        unread_file.iter().for_each(|warning| console::warn(warning));
        config::report(&errors, &mut Printable(io::stderr()))
    })?;
    let mut log = loaded.settings.log.clone();
    // On a terminal, the log of a one-shot command is read by a person and not by a log collector.
    if !matches!(cli.command, Command::Run(_)) && io::stdout().is_terminal() {
        log.format.get_or_insert(LogFormat::Pretty);
    }
    let has_default_level = loaded
        .sources
        .iter()
        .any(|setting| setting.key == "log.level" && matches!(setting.source, SettingSource::Default));
    match cli.command {
        Command::Backfill(_) | Command::TakeOver(_) | Command::HandBack(_) | Command::Replay(_)
            if has_default_level =>
        {
            log.level = QUIET_LOG.to_owned()
        }
        // The relay's log would hide the progress bars.
        Command::Bench(_) if log.level == Settings::default().log.level => log.level = "error".to_owned(),
        // A log line would garble the screen.
        Command::Top => log.level = "off".to_owned(),
        _ => {}
    }
    logging::init(&log, events).map_err(|error| Failure::caused_by(FailureKind::Configuration, error))?;
    for warning in loaded.warnings.into_iter().chain(unread_file) {
        tracing::warn!("{warning}");
    }
    let mut settings = loaded.settings;
    let record_settings = Arc::make_mut(&mut settings.record_settings);
    record_settings.is_configured |= has_file(cli);
    record_settings.stored_use = match cli.command {
        Command::Run(_) | Command::Bench(_) | Command::Demo => StoredSettingsUse::Replace,
        Command::Setup(_) | Command::Doctor(_) | Command::Tail(_) => StoredSettingsUse::Prepare,
        _ => StoredSettingsUse::Follow,
    };
    Ok(settings)
}

fn has_file(cli: &ParsedArguments) -> bool {
    cli.settings.config.is_some() || std::env::var_os("WALPOST_CONFIG").is_some_and(|it| !it.is_empty())
}

/// Returns a warning if the working directory has a file that the user probably meant to pass. The other commands take
/// the settings that the relay has stored.
fn unread_file(cli: &ParsedArguments) -> Option<String> {
    const FILE: &str = "walpost.toml";
    use Command::{Backfill, Config, Doctor, Run, Setup, Tail, TakeOver};
    let needs_settings =
        matches!(cli.command, Run(_) | Setup(_) | Doctor(_) | Tail(_) | Backfill(_) | TakeOver(_) | Config(_));
    (needs_settings && !has_file(cli) && Path::new(FILE).is_file())
        .then(|| format!("./{FILE} exists, but is not read; to use it, pass -c {FILE} or set WALPOST_CONFIG"))
}

//! Parses the command line, reads the configuration, runs the command, and turns its outcome into an exit code.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use walpost::commands;
use walpost::commands::bench::{BenchError, BenchOptions};
use walpost::commands::cli::{
    BackfillArgs, BenchArgs, Cli, Command, ParkedCommand, PruneArgs, RecoverArgs, ReplayArgs, SetupArgs, TailArgs,
    WhichParked, exit,
};
use walpost::commands::demo::DemoError;
use walpost::commands::doctor::DoctorOptions;
use walpost::commands::hand_back::HandBackError;
use walpost::commands::parked::{ParkedCommandError, ParkedOptions, Which};
use walpost::commands::prune::{PruneError, PruneOptions};
use walpost::commands::recover::{RecoverError, RecoverOptions};
use walpost::commands::replay::{ReplayError, ReplayOptions};
use walpost::commands::run::RunError;
use walpost::commands::setup::{SetupError, SetupOptions};
use walpost::commands::tail::{TailError, TailOptions};
use walpost::commands::teardown::{TeardownError, TeardownOptions};
use walpost::commands::top::TopError;
use walpost::config::{Config, Environment, Loaded, LogFormat};
use walpost::diagnosis::ErrorText as _;
use walpost::relay::RunOptions;
use walpost::relay::shutdown::leave;
use walpost::status::logging;
use walpost::table::replay::Choice;

/// Of Rust and C alike: librdkafka allocates for each record on the loop's thread and frees on its own, which makes the
/// system's allocator a fifth of the relay's CPU.
#[cfg(not(feature = "vendored"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Has mimalloc give freed memory back at once. By default it does so only while the process goes on to allocate, and a relay that has
/// sent a large row may be idle afterwards.
#[cfg(not(feature = "vendored"))]
fn give_memory_back() {
    unsafe extern "C" {
        fn mi_option_set(option: std::ffi::c_int, value: std::ffi::c_long);
    }
    // `mi_option_purge_delay` in mimalloc.h.
    const PURGE_DELAY: std::ffi::c_int = 15;
    // SAFETY: no other thread runs yet, and mimalloc is linked in.
    unsafe { mi_option_set(PURGE_DELAY, 0) }
}

#[cfg(feature = "vendored")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// One arena: threads that allocate for each other leave holes in each other's. Read by jemalloc before `main`.
#[cfg(feature = "vendored")]
#[allow(non_upper_case_globals, reason = "the name that jemalloc looks for")]
#[unsafe(no_mangle)]
// SAFETY: nothing else exports the name; jemalloc only reads the zero-terminated text.
pub static malloc_conf: Option<&'static std::ffi::c_char> = Some(unsafe { &*c"narenas:1,muzzy_decay_ms:0".as_ptr() });

fn main() {
    #[cfg(not(feature = "vendored"))]
    give_memory_back();
    let cli = Cli::parse();
    exit_on_panic();
    let environment = Environment::from_process();
    // One thread for the loop and what wakes it: each hop to another one costs more than the work on a row.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("walpost: no thread could be started: {error}");
            leave(exit::TEMPORARY);
        }
    };
    let ended = runtime.block_on(run(&cli, &environment));
    leave(match ended.and_then(|code| io::stdout().flush().map(|()| code)) {
        Ok(code) => code,
        // Whoever read our output has heard enough.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => exit::DONE,
        Err(error) => {
            eprintln!("walpost: the result could not be written: {error}");
            exit::TEMPORARY
        }
    })
}

/// A panic is a defect of walpost, wherever it happens: half a relay must not go on.
fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        leave(exit::BUG);
    }));
}

/// Standard output for a command that changes something: whoever stopped reading must not stop it half way.
struct IgnoreBrokenPipe(io::Stdout);

impl io::Write for IgnoreBrokenPipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(bytes.len()),
            written => written,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush().or(Ok(()))
    }
}

async fn run(cli: &Cli, environment: &Environment) -> io::Result<u8> {
    let mut out = io::stdout();
    match &cli.command {
        Command::Version(args) => return commands::version::run(args, &mut out).map(|()| exit::DONE),
        Command::Completions(args) => return commands::completions::run(args, &mut out).map(|()| exit::DONE),
        Command::Man(args) => return commands::man::run(args, &mut out, &mut io::stderr()),
        Command::Config(args) => {
            return commands::config::run(cli, &args.command, environment, &mut out, &mut io::stderr());
        }
        _ => {}
    }
    let Loaded { config, warnings, .. } = match commands::config::load(cli, environment) {
        Ok(loaded) => loaded,
        Err(errors) => {
            writeln!(io::stderr(), "{errors}")?;
            return Ok(exit::CONFIGURATION);
        }
    };
    // A one-shot command is read by a person, or by a script that reads its standard output.
    let mut log = config.log.clone();
    if !matches!(cli.command, Command::Run(_)) && log.format.is_none() && io::stdout().is_terminal() {
        log.format = Some(LogFormat::Pretty);
    }
    if matches!(cli.command, Command::Bench(_)) && log.level == Config::default().log.level {
        // What the relay has to say while it is measured would bury the progress.
        log.level = "error".to_owned();
    }
    if matches!(cli.command, Command::Top(_)) {
        // A line would stand amid the screen.
        log.level = "off".to_owned();
    }
    let logging = match logging::init(&log) {
        Ok(guard) => guard,
        Err(error) => {
            writeln!(io::stderr(), "walpost: {}", error.text())?;
            return Ok(exit::CONFIGURATION);
        }
    };
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    match &cli.command {
        Command::Run(args) => {
            let prepare = args.setup.then(|| commands::run::setup(&config));
            let options = RunOptions { prepare, until_caught_up: args.until_caught_up, ..RunOptions::default() };
            let ended = match args.to_stdout {
                true => commands::run::to_stdout::run(config, options, &mut out).await,
                false => commands::run::run(config, options, logging.events()).await,
            };
            end(ended, RunError::exit_code)
        }
        Command::Status(args) => {
            commands::status::run(&config, args.json, commands::run::look_at_slot(&config), &mut out).await?;
            Ok(exit::DONE)
        }
        Command::Top(_) => end(commands::top::run(&config).await, TopError::exit_code),
        Command::Setup(args) => {
            let args = args.clone();
            let SetupArgs { print, create_table, partition_by, grants, adopt, accept_gap, failover, install, .. } =
                args;
            let options = SetupOptions {
                print,
                create_table,
                by_day: partition_by.is_some(),
                grants,
                adopt,
                accept_gap,
                failover,
                shards: args.shards,
                install,
                row_filter: None,
            };
            end(commands::setup::run(&config, &options, &mut IgnoreBrokenPipe(out)).await, SetupError::exit_code)
        }
        Command::Doctor(args) => {
            let options = DoctorOptions { json: args.json };
            let kafka = commands::doctor::kafka::look(&config);
            let well = commands::doctor::run(&config, options, kafka, &mut out).await?;
            Ok(if well { exit::DONE } else { exit::FOUND })
        }
        Command::Recover(args) => {
            let RecoverArgs { dry_run, yes, json, all_rows, after_pg_upgrade, unmarked_only } = args.clone();
            let backfill = false;
            recover(&config, RecoverOptions { dry_run, yes, json, all_rows, after_pg_upgrade, unmarked_only, backfill })
                .await
        }
        Command::Backfill(args) => {
            let BackfillArgs { where_unpublished: _, dry_run, yes, json } = args.clone();
            let options = RecoverOptions { dry_run, yes, json, ..RecoverOptions::default() };
            recover(&config, RecoverOptions { all_rows: true, unmarked_only: true, backfill: true, ..options }).await
        }
        Command::Tail(args) => {
            let TailArgs { messages, seconds, max_wal, compare, json } = args.clone();
            let (time, wal_bytes_max) = (Duration::from_secs(seconds), max_wal << 20);
            let options = TailOptions { messages, time, wal_bytes_max, compare, json };
            match commands::tail::run(&config, options, Box::new(out)).await {
                Ok(equal) => Ok(if equal { exit::DONE } else { exit::FOUND }),
                Err(error) => end(Err(error), TailError::exit_code),
            }
        }
        Command::Parked(args) => {
            let which = |which: &WhichParked| if which.all { Which::All } else { Which::These(which.ids.clone()) };
            let options = match &args.command {
                ParkedCommand::List { all, limit, json } => {
                    ParkedOptions::List { all: *all, limit: *limit, json: *json }
                }
                ParkedCommand::Show { id, json } => ParkedOptions::Show { id: *id, json: *json },
                ParkedCommand::Retry { which: these, json } => {
                    ParkedOptions::Retry { which: which(these), json: *json }
                }
                ParkedCommand::Discard { which: these, yes, json } => {
                    ParkedOptions::Discard { which: which(these), yes: *yes, json: *json }
                }
            };
            let mut answers = io::BufReader::new(io::stdin());
            let ask = io::stdin().is_terminal().then_some(&mut answers as &mut (dyn io::BufRead + Send));
            end(commands::parked::run(&config, options, ask, &mut out).await, ParkedCommandError::exit_code)
        }
        Command::Teardown(args) => {
            let mut answers = io::BufReader::new(io::stdin());
            let ask = io::stdin().is_terminal().then_some(&mut answers as &mut (dyn io::BufRead + Send));
            let options = TeardownOptions { yes: args.yes, handed_back: false };
            end(
                commands::teardown::run(&config, options, ask, &mut IgnoreBrokenPipe(out)).await,
                TeardownError::exit_code,
            )
        }
        Command::Replay(args) => {
            let ReplayArgs { all, in_table, to, rate, after, dry_run, yes, json, .. } = args.clone();
            let ReplayArgs { since, until, ids, aggregate_type, aggregate_ids, message_ids, .. } = args.clone();
            let choice = Choice { since, until, ids, aggregate_type, aggregate_ids, message_ids };
            if choice == Choice::default() && !all {
                return end(Err(ReplayError::NoChoice), ReplayError::exit_code);
            }
            let options = ReplayOptions { choice, to, rate, after, dry_run, yes, json };
            let config = match in_table {
                None => &config,
                Some(table) => match config.named(&table) {
                    Some(config) => config,
                    None => return end(Err(ReplayError::NoSuchTable(table)), ReplayError::exit_code),
                },
            };
            let mut answers = io::BufReader::new(io::stdin());
            let ask = io::stdin().is_terminal().then_some(&mut answers as &mut (dyn io::BufRead + Send));
            end(commands::replay::run(config, options, ask, &mut IgnoreBrokenPipe(out)).await, ReplayError::exit_code)
        }
        Command::Prune(args) => {
            let PruneArgs { older_than, in_table, include_earlier, pause, dry_run, yes, json } = args.clone();
            let options = PruneOptions { older_than, include_earlier, pause, dry_run, yes, json };
            let mut answers = io::BufReader::new(io::stdin());
            let ask = io::stdin().is_terminal().then_some(&mut answers as &mut (dyn io::BufRead + Send));
            prune(&config, in_table, options, ask).await
        }
        Command::HandBack(args) => {
            let mut answers = io::BufReader::new(io::stdin());
            let ask = io::stdin().is_terminal().then_some(&mut answers as &mut (dyn io::BufRead + Send));
            let handed = commands::hand_back::run(&config, args.yes, ask, &mut IgnoreBrokenPipe(out)).await;
            end(handed, HandBackError::exit_code)
        }
        Command::Bench(args) => {
            let BenchArgs { rows, rows_per_commit, payload_bytes, keys, rate, seconds, writers, partitions, json } =
                args.clone();
            let options =
                BenchOptions { rows, rows_per_commit, payload_bytes, keys, rate, seconds, writers, partitions, json };
            end(commands::bench::run(&config, options, &mut IgnoreBrokenPipe(out)).await, BenchError::exit_code)
        }
        Command::Demo(_) => end(commands::demo::run().await, DemoError::exit_code),
        Command::Version(_) | Command::Completions(_) | Command::Man(_) | Command::Config(_) => Ok(exit::DONE),
    }
}

/// One table, or each in turn that has an age of its own, until one cannot be done.
async fn prune(
    config: &Config,
    in_table: Option<String>,
    options: PruneOptions,
    mut ask: Option<&mut (dyn io::BufRead + Send)>,
) -> io::Result<u8> {
    let tables: Vec<&Config> = match &in_table {
        Some(table) => match config.named(table) {
            Some(config) => vec![config],
            None => return end(Err(PruneError::NoSuchTable(table.clone())), PruneError::exit_code),
        },
        // An age that is given by hand is meant for the table that was always meant.
        None if options.older_than.is_some() || config.further.is_empty() => vec![config],
        None => config.tables().filter(|config| config.prune.older_than.is_some()).collect(),
    };
    if tables.is_empty() {
        return end(Err(PruneError::NoAge), PruneError::exit_code);
    }
    for config in tables {
        let ask = ask.as_mut().map(|ask| &mut **ask as &mut (dyn io::BufRead + Send));
        let pruned = commands::prune::run(config, options, ask, &mut IgnoreBrokenPipe(io::stdout())).await;
        let code = end(pruned, PruneError::exit_code)?;
        if code != exit::DONE {
            return Ok(code);
        }
    }
    Ok(exit::DONE)
}

/// Each shard in turn, until one cannot be done.
async fn recover(config: &Config, options: RecoverOptions) -> io::Result<u8> {
    let mut answers = io::BufReader::new(io::stdin());
    for config in commands::shards::each(config).await {
        let ask = io::stdin().is_terminal().then_some(&mut answers as &mut (dyn io::BufRead + Send));
        let healed = commands::recover::run(config, options, ask, &mut IgnoreBrokenPipe(io::stdout())).await;
        let code = end(healed, RecoverError::exit_code)?;
        if code != exit::DONE {
            return Ok(code);
        }
    }
    Ok(exit::DONE)
}

/// Prints a failure with its causes, once, and turns it into an exit code.
fn end<E: std::error::Error>(outcome: Result<(), E>, code: impl Fn(&E) -> u8) -> io::Result<u8> {
    let Err(error) = outcome else { return Ok(exit::DONE) };
    writeln!(io::stderr(), "walpost: {}", error.text())?;
    Ok(code(&error))
}

//! `walpost run` starts the admin server, the cleanup thread and the relay, and runs until it receives a signal.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use crate::commands::certificates;
use crate::commands::setup::{self, RelayLacksTableError, SetupArgs};
use crate::commands::slot_admin::SlotInUseError;
use crate::commands::{CommandError, CommandResult, Console, background, exit};
use crate::config::{Config, Http};
use crate::diagnosis::Diagnosis;
use crate::kafka::credentials::Credentials;
use crate::kafka::{InvalidKafkaSettings, KafkaSink};
use crate::message::router::Router;
use crate::postgres::{Connector, ErrorKind, SqlSession};
use crate::relay::shutdown::Shutdown;
use crate::relay::start::{SetupHook, StartBlocked, held};
use crate::relay::{Relay, RunOptions};
use crate::status::server::{self, Server};
use crate::status::{Events, ProcessStatus, Target, Telemetry, TraceExporter};

mod fleet;
mod cleanup;
mod systemd;
pub mod to_stdout;

use cleanup::CleanupThread;

/// The arguments of `walpost run`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct RunArgs {
    /// First create any missing objects, as `walpost setup` does
    #[arg(long)]
    pub setup: bool,
    /// Exit once every row that was committed before the start has been published, parked or skipped
    #[arg(long)]
    pub until_caught_up: bool,
    /// Print the records as JSON lines at the end instead of sending them, for tests without Kafka; the slot still
    /// advances
    #[arg(long, requires = "until_caught_up")]
    pub to_stdout: bool,
}

impl RunArgs {
    /// Runs the relay. `events` collects the logged warnings and errors for the status.
    pub async fn run(&self, config: &Config, events: Events, console: &mut Console<'_>) -> CommandResult {
        let prepare = self.setup.then(|| setup(config));
        let options = RunOptions { prepare, until_caught_up: self.until_caught_up, ..RunOptions::default() };
        match self.to_stdout {
            // The slot has advanced, so a closed pipe is a failure here.
            true => to_stdout::run(config.clone(), options, console.out).await,
            false => run(config.clone(), options, events).await,
        }
    }
}

/// The time that is reserved for writing the final checkpoint and closing the connections.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);

/// Runs the relay, or one relay for each shard. `events` collects the logged warnings and errors for the status.
pub async fn run(mut config: Config, options: RunOptions, events: Events) -> CommandResult {
    let limit = config.shutdown.timeout;
    let until_caught_up = options.until_caught_up;
    let forced_exit = if until_caught_up { exit::TEMPORARY } else { exit::DONE };
    let shutdown = Shutdown::on_signals_within(limit.max(Duration::from_secs(1)), forced_exit);
    let shutdown = shutdown.map_err(CommandError::signals)?;
    // The relay gets less than the full timeout, so that it has time left to close.
    config.shutdown.timeout = limit - CLOSE_WITHIN.min(limit / 3);
    let telemetry = telemetry_of(&config, None);
    let traces = match &config.traces.endpoint {
        Some(endpoint) => Some(Arc::new(TraceExporter::to(endpoint, &config.name).map_err(|error| {
            CommandError::caused_by(exit::CONFIGURATION, error).context("traces.endpoint is invalid")
        })?)),
        None => None,
    };
    traces.iter().for_each(|traces| telemetry.export_traces(traces.clone()));
    let connector = Connector::new(&config.postgres)?;
    // This reports an invalid topic template before anything is started.
    Router::new(&config)?;
    let status = ProcessStatus::with_events(telemetry.clone(), connector.place(), events);
    let credentials = Credentials::of(&config).map_err(InvalidKafkaSettings::from)?;
    status.certificates.watch(certificates::in_use(&config, &connector, &credentials));
    let admin = start_admin_server(config.http.clone(), status.clone()).await?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        postgres = connector.describe(),
        brokers = config.kafka.brokers.as_deref().unwrap_or_default(),
        table = config.postgres.table,
        slot = config.postgres.slot,
        publication = config.postgres.publication,
        topic = config.route.topic,
        partitioner = ?config.route.partitioner,
        "walpost is starting: acks=all, idempotent, gapless, at most 5 requests in flight"
    );
    let cleanup = CleanupThread::start(&config, &status, &shutdown, until_caught_up)?;
    systemd::start(status.clone(), shutdown.clone())?;
    let outcome = fleet::run(&config, options, telemetry, &status, shutdown.clone()).await;
    if until_caught_up && outcome.is_ok() {
        cleanup.finish().await;
    }
    systemd::stopping();
    if let Some(traces) = traces {
        let _ = tokio::task::spawn_blocking(move || traces.end()).await;
    }
    if let Some(admin) = admin {
        admin.stop().await;
    }
    if !outcome? && until_caught_up {
        let reason = "a signal stopped walpost before it had caught up, so rows may be unpublished";
        return Err(CommandError::new(exit::TEMPORARY, reason, "run this command again"));
    }
    Ok(())
}

fn telemetry_of(config: &Config, shard: Option<u32>) -> Arc<Telemetry> {
    let details = [("librdkafka", &*crate::kafka::librdkafka_version())];
    let telemetry = Telemetry::of_shard(env!("CARGO_PKG_VERSION"), &details, shard);
    telemetry.metrics.expect_retries(Target::Postgres, ["session"]);
    telemetry.metrics.expect_retries(Target::Kafka, crate::kafka::REBUILD_REASONS);
    let tables: Vec<String> = config.tables().into_iter().map(|config| config.postgres.table).collect();
    telemetry.update(|status| {
        status.slot.name = Some(config.postgres.slot.clone());
        status.table = Some(tables.join(", "));
    });
    telemetry
}

/// Creates a relay with its own connections to Postgres and Kafka.
pub(super) fn new_relay(
    config: Config,
    options: RunOptions,
    telemetry: Arc<Telemetry>,
    shutdown: Shutdown,
) -> CommandResult<Relay> {
    let connector = Connector::new(&config.postgres)?;
    let router = Router::new(&config)?;
    let config = Arc::new(config);
    let sink = KafkaSink::start(config.clone())?;
    Ok(Relay::new(config, options, connector, sink, router, telemetry, shutdown))
}

/// Starts the admin server on its own thread, so that it responds while the main loop is busy, and never delays a row.
async fn start_admin_server(http: Http, status: Arc<ProcessStatus>) -> CommandResult<Option<Server>> {
    if http.listen.is_none() {
        return Ok(None);
    }
    let (sender, started) = oneshot::channel();
    background::spawn("admin", || async move {
        let _ = sender.send(server::serve(&http, status).await);
        // The server's tasks run on this runtime.
        std::future::pending::<()>().await;
    })?;
    started
        .await
        .expect("a panic ends the process")
        .map_err(|error| CommandError::caused_by(exit::CONFIGURATION, error))
}

/// Returns the hook with which `run --setup` performs `walpost setup` before it inspects the database.
pub fn setup(config: &Config) -> Box<dyn SetupHook> {
    Box::new(StartupSetup { config: config.clone() })
}

/// Runs `walpost setup` when the relay starts.
struct StartupSetup {
    config: Config,
}

impl SetupHook for StartupSetup {
    fn prepare<'a>(&'a self, session: &'a SqlSession) -> BoxFuture<'a, Result<(), StartBlocked>> {
        Box::pin(async move {
            let mut setup = setup::Setup {
                client: session,
                args: &SetupArgs { at_start: true, ..SetupArgs::default() },
                out: &mut WriteToLogAdapter::default(),
            };
            let Err(error) = setup.run(&self.config).await else { return Ok(()) };
            if let Some(RelayLacksTableError { holder, .. }) = error.cause() {
                return Err(held(&self.config.postgres.slot, holder));
            }
            match error.exit_code() {
                // The relay's own startup checks report these problems in more detail.
                code if code == exit::DECISION || error.cause::<SlotInUseError>().is_some() => Ok(()),
                exit::TEMPORARY => {
                    let diagnosis = Diagnosis::new(
                        error.to_string(),
                        "walpost retries automatically, so no action is needed unless the error persists",
                    );
                    Err(StartBlocked::Transient(ErrorKind::Other, diagnosis))
                }
                _ if error.diagnosis.remedy.is_empty() => {
                    Err(StartBlocked::Misconfigured(error.with_remedy("see `walpost doctor`").diagnosis))
                }
                _ => Err(StartBlocked::Misconfigured(error.diagnosis)),
            }
        })
    }
}

/// A writer that logs each line as soon as it is complete, so that a step is visible while it waits.
#[derive(Default)]
struct WriteToLogAdapter {
    partial_line: Vec<u8>,
}

impl Write for WriteToLogAdapter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.partial_line.extend_from_slice(bytes);
        while let Some(end) = self.partial_line.iter().position(|&byte| byte == b'\n') {
            let line: Vec<u8> = self.partial_line.drain(..=end).collect();
            let line = String::from_utf8_lossy(&line);
            if !line.trim().is_empty() {
                tracing::info!("setup: {}", line.trim_end());
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

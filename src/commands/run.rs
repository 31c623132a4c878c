//! `walpost run`: streams until told to stop. Wires the pieces together and starts them in the order in which they are
//! needed.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::{Builder, Runtime};

use crate::catalog::slot;
use crate::commands::certificates;
use crate::commands::setup::{self, SetupError, SetupOptions};
use crate::commands::shards;
use crate::commands::{CommandError, CommandResult, Console, exit};
use crate::config::{Config, Http};
use crate::diagnosis::ErrorText as _;
use crate::kafka::KafkaSink;
use crate::message::router::Router;
use crate::postgres::{Connector, ErrorKind, Session};
use crate::relay::session::slot_status;
use crate::relay::shutdown::Shutdown;
use crate::relay::start::{Prepare, StartBlocked, held, split_remedy};
use crate::relay::{Relay, RunOptions};
use crate::status::server::{self, Server};
use crate::status::{Events, ProcessStatus, SlotStatus, Target, Telemetry, Traces};

mod fleet;
mod sweeper;
mod systemd;
pub mod to_stdout;

#[derive(Clone, Debug, Default, clap::Args)]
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

impl RunArgs {
    /// `events`: logged warnings and errors, for the status.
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

pub(super) use super::error::by_end;

/// The last words to Postgres and Kafka take no longer, where both answer.
const LAST_WORDS_WITHIN: Duration = Duration::from_secs(3);

/// Runs the relay, or one for each shard. `events`: what is logged, for the status.
pub async fn run(mut config: Config, options: RunOptions, events: Events) -> CommandResult {
    let limit = config.shutdown.timeout;
    let shutdown = Shutdown::on_signals_within(limit.max(Duration::from_secs(1))).map_err(CommandError::signals)?;
    // What is left of it belongs to the last words.
    config.shutdown.timeout = limit - LAST_WORDS_WITHIN.min(limit / 3);
    let telemetry = telemetry_of(&config, None);
    let traces = match &config.traces.endpoint {
        Some(endpoint) => Some(Arc::new(Traces::to(endpoint, &config.name).map_err(|error| {
            CommandError::caused_by(exit::CONFIGURATION, error).context("traces.endpoint cannot be used")
        })?)),
        None => None,
    };
    traces.iter().for_each(|traces| telemetry.export_traces(traces.clone()));
    let whole = Prepared::new(config.clone(), options, telemetry.clone(), shutdown.clone())?;
    let board = ProcessStatus::with_events(telemetry, whole.connector.place(), events);
    board.certificates.watch(certificates::shown(&config, &whole.connector));
    let admin = Admin::start(&config.http, board.clone()).await?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        postgres = whole.connector.describe(),
        brokers = config.kafka.brokers.as_deref().unwrap_or_default(),
        table = config.postgres.table,
        slot = config.postgres.slot,
        publication = config.postgres.publication,
        topic = config.route.topic,
        partitioner = ?config.route.partitioner,
        "walpost starts: acks=all, idempotent, gapless, at most 5 requests in flight"
    );
    sweeper::start(&config, &board, &shutdown)?;
    systemd::start(board.clone(), shutdown.clone())?;
    let until_caught_up = whole.options.until_caught_up;
    let outcome = fleet::run(&config, whole, until_caught_up, &board, shutdown).await;
    systemd::stopping();
    if let Some(traces) = traces {
        let _ = tokio::task::spawn_blocking(move || traces.end()).await;
    }
    admin.stop().await;
    outcome
}

fn telemetry_of(config: &Config, shard: Option<u32>) -> Arc<Telemetry> {
    let details = [("librdkafka", &*crate::kafka::librdkafka_version())];
    let telemetry = Telemetry::of_shard(env!("CARGO_PKG_VERSION"), &details, shard);
    telemetry.metrics.expect_retries(Target::Postgres, ["session"]);
    telemetry.metrics.expect_retries(Target::Kafka, crate::kafka::REBUILD_REASONS);
    telemetry.update(|status| status.slot.name = Some(config.postgres.slot.clone()));
    telemetry
}

/// All that a relay is made of, looked through, so that a mistake in the settings is found before anything runs.
struct Prepared {
    config: Config,
    options: RunOptions,
    connector: Connector,
    router: Router,
    telemetry: Arc<Telemetry>,
    shutdown: Shutdown,
}

impl Prepared {
    fn new(
        config: Config,
        options: RunOptions,
        telemetry: Arc<Telemetry>,
        shutdown: Shutdown,
    ) -> CommandResult<Prepared> {
        let (connector, router) = (Connector::new(&config.postgres)?, Router::new(&config)?);
        Ok(Prepared { config, options, connector, router, telemetry, shutdown })
    }

    fn relay(self) -> CommandResult<Relay> {
        let Prepared { config, options, connector, router, telemetry, shutdown } = self;
        let config = Arc::new(config);
        let sink = KafkaSink::start(config.clone())?;
        Ok(Relay::new(config, options, connector, sink, router, telemetry, shutdown))
    }
}

/// The admin server, on a thread of its own: it answers while the loop is busy, and whoever asks it holds up no row.
#[derive(Default)]
struct Admin {
    /// None where there is no server, or once it is stopped.
    runtime: Option<Runtime>,
    server: Option<Server>,
}

impl Admin {
    async fn start(http: &Http, board: Arc<ProcessStatus>) -> CommandResult<Admin> {
        if http.listen.is_none() {
            return Ok(Admin::default());
        }
        let http = http.clone();
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("admin").enable_all().build();
        let mut admin = Admin { runtime: Some(runtime.map_err(CommandError::thread)?), server: None };
        if let Some(runtime) = &admin.runtime {
            // A panic ends the process, so the task ends by itself.
            if let Ok(served) = runtime.spawn(async move { server::serve(&http, board).await }).await {
                admin.server = served.map_err(|error| CommandError::caused_by(exit::CONFIGURATION, error))?;
            }
        }
        Ok(admin)
    }

    async fn stop(mut self) {
        if let Some(server) = self.server.take() {
            server.stop().await;
        }
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        // A runtime may not be waited for inside another one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// What `run --setup` does before the first look: the same as `walpost setup`.
pub fn setup(config: &Config) -> Box<dyn Prepare> {
    Box::new(Setup { config: config.clone() })
}

struct Setup {
    config: Config,
}

impl Prepare for Setup {
    fn prepare<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, Result<(), StartBlocked>> {
        Box::pin(async move {
            // Making a slot may wait for minutes. It says for whom, if another session can look.
            let watcher = match Connector::new(&self.config.postgres) {
                Ok(connector) => connector.sql("walpost setup").await.ok(),
                Err(_) => None,
            };
            let watcher = watcher.as_deref();
            let mut said = LogLines::default();
            let made =
                setup::apply_to_shards(&session.client, watcher, &self.config, &SetupOptions::default(), &mut said)
                    .await;
            match made {
                Ok(()) => Ok(()),
                // What a person must decide on, the look that follows says in full.
                Err(SetupError::Decide { .. } | SetupError::SlotHeld { .. }) => Ok(()),
                // Once that has ended, this goes on.
                Err(SetupError::TableBesideRelay { holder, .. }) => Err(held(&self.config.postgres.slot, &holder)),
                Err(error) if error.exit_code() == exit::TEMPORARY => {
                    let remedy = "nothing, if it passes: walpost tries again".to_owned();
                    Err(StartBlocked::Trouble { kind: ErrorKind::Other, text: error.text(), remedy })
                }
                Err(error) => Err(split_remedy(&error.text())),
            }
        })
    }
}

/// Logs each line as soon as it is whole: what waits says so while it waits.
#[derive(Default)]
struct LogLines {
    begun: Vec<u8>,
}

impl Write for LogLines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.begun.extend_from_slice(bytes);
        while let Some(end) = self.begun.iter().position(|&byte| byte == b'\n') {
            let line: Vec<u8> = self.begun.drain(..=end).collect();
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

/// What Postgres says of the slot, for a status without a relay; of a divided outbox, of the slot that is worst off. None: it
/// cannot be asked, or there is none.
pub async fn look_at_slot(config: &Config) -> Option<(SlotStatus, Option<u64>)> {
    let session = Connector::new(&config.postgres).ok()?.sql("walpost status").await.ok()?;
    let mut found = Vec::new();
    for shard in shards::of(&session, config).await.ok()? {
        found.push(slot::facts(&session, &shard.postgres.slot).await.ok()??);
    }
    let worst = found.iter().max_by_key(|facts| (facts.lost().is_some(), facts.lag_bytes()))?;
    Some((slot_status(worst), worst.lag_bytes()))
}

//! `walpost run` starts the admin server, the cleanup thread and the relay, and runs until it receives a signal.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::background;
use crate::commands::{Console, certificates, exit};
use crate::config::{Http, Outbox, Settings};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::cleanup::CleanupThread;
use crate::kafka::credentials::Credentials;
use crate::kafka::{InvalidKafkaSettings, KafkaSink};
use crate::message::router::Router;
use crate::postgres::Connector;
use crate::relay::{Relay, RunOptions};
use crate::shutdown::Shutdown;
use crate::status::server::{self, Server};
use crate::status::{Events, ProcessStatus, Target, Telemetry, TraceExporter};
use crate::test_channel;

mod fleet;
mod preparation;
mod scheduled;
mod systemd;
mod to_stdout;

use preparation::Preparation;

/// The arguments of `walpost run`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(group = clap::ArgGroup::new("may_print").args(["dev", "until_caught_up"]).multiple(true))]
pub struct RunArgs {
    /// First create any missing objects, as `walpost setup` does
    #[arg(long)]
    pub setup: bool,
    /// Follow every reset of a development or CI database; implies --setup
    ///
    /// Whenever the table, the schema walpost, the slot or the database has been replaced, the relay discards its state,
    /// including parked messages, and publishes every unmarked row. It refuses a database that an ordinary relay has served.
    #[arg(long)]
    pub dev: bool,
    /// Exit once every row that was committed before the start has been published, parked or skipped
    #[arg(long)]
    pub until_caught_up: bool,
    /// Print the records as JSON lines instead of sending them to Kafka; needs --dev or --until-caught-up, and the slot
    /// still advances
    #[arg(long, requires = "may_print")]
    pub to_stdout: bool,
}

impl RunArgs {
    /// Runs the relay. `events` collects the logged warnings and errors for the status.
    pub async fn run(&self, settings: &Settings, events: Events, console: &mut Console<'_>) -> Fallible {
        let mut settings = Settings { is_development: self.dev, ..settings.clone() };
        settings.topics.allow_single_replica |= self.dev;
        match self.to_stdout {
            // The slot has advanced, so a closed pipe is a failure here.
            true => to_stdout::run(settings, self, events, console.out).await,
            false => run(settings, self, events).await,
        }
    }

    fn options(&self, settings: Settings) -> RunOptions {
        let prepare = Box::new(Preparation::new(settings, self));
        RunOptions { prepare: Some(prepare), until_caught_up: self.until_caught_up, ..RunOptions::default() }
    }
}

/// The time that is reserved for writing the final checkpoint and closing the connections.
const CLOSE_WITHIN: Duration = Duration::from_secs(3);

/// Runs the relay, or one relay for each shard. `events` collects the logged warnings and errors for the status.
async fn run(mut settings: Settings, args: &RunArgs, events: Events) -> Fallible {
    let options = args.options(settings.clone());
    let limit = settings.shutdown.timeout;
    let until_caught_up = options.until_caught_up;
    let forced_exit = if until_caught_up { exit::code(FailureKind::Temporary) } else { exit::DONE };
    let shutdown = Shutdown::on_signals_within(limit.max(Duration::from_secs(1)), forced_exit);
    let shutdown = shutdown.map_err(Failure::signals)?;
    // The relay gets less than the full timeout, so that it has time left to close.
    settings.shutdown.timeout = limit - CLOSE_WITHIN.min(limit / 3);
    let outbox = Outbox::declared(&settings);
    let telemetry = telemetry_of(&outbox, None);
    let connector = Connector::new(&outbox.postgres)?;
    let traces = match &outbox.traces.endpoint {
        Some(endpoint) => {
            Some(Arc::new(TraceExporter::to(endpoint, &outbox.name, connector.place()).map_err(|error| {
                Failure::caused_by(FailureKind::Configuration, error).context("traces.endpoint is invalid")
            })?))
        }
        None => None,
    };
    traces.iter().for_each(|traces| telemetry.export_traces(traces.clone()));
    // This reports an invalid topic template before anything is started.
    Router::new(&outbox)?;
    let status = ProcessStatus::with_events(telemetry.clone(), &outbox.name, connector.place(), events);
    let credentials = Credentials::of(&outbox).map_err(InvalidKafkaSettings::from)?;
    status.certificates.watch(certificates::in_use(&outbox, &connector, &credentials));
    test_channel::listen();
    let admin = start_admin_server(outbox.http.clone(), status.clone()).await?;
    // A column of the table takes precedence over the default template.
    let template = Some(&*outbox.main.topic).filter(|topic| *topic != Settings::default().main.topic);
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        postgres = connector.describe(),
        brokers = outbox.kafka.brokers.as_deref().unwrap_or_default(),
        table = outbox.main.name,
        slot = outbox.postgres.slot,
        publication = outbox.postgres.publication,
        topic = template,
        topic_prefix = Some(&*outbox.topics.prefix).filter(|prefix| !prefix.is_empty()),
        partitioner = ?outbox.route.partitioner,
        producer = ?outbox.kafka.producer,
        "walpost is starting"
    );
    let cleanup = CleanupThread::start(&outbox, &status, &shutdown, until_caught_up)?;
    systemd::start(status.clone(), shutdown.clone())?;
    let incidents = tokio::spawn(status.clone().watch_incidents());
    // A scheduled event must not be used up by a run that only prints it, except in a development database.
    let releases_scheduled = !args.to_stdout || outbox.is_development;
    let outcome = fleet::run(&outbox, options, releases_scheduled, telemetry, &status, shutdown.clone()).await;
    incidents.abort();
    status.finish_incident();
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
        return Err(Failure::new(FailureKind::Temporary, reason, "run this command again"));
    }
    Ok(())
}

fn telemetry_of(outbox: &Outbox, shard: Option<u32>) -> Arc<Telemetry> {
    let details = [("librdkafka", &*crate::kafka::librdkafka_version())];
    let telemetry = Telemetry::of_shard(env!("CARGO_PKG_VERSION"), &details, shard);
    telemetry.metrics.expect_retries(Target::Postgres, ["session"]);
    telemetry.metrics.expect_retries(Target::Kafka, crate::kafka::REBUILD_REASONS);
    let tables: Vec<String> = outbox.tables().into_iter().map(|table| table.own.name).collect();
    telemetry.update(|status| {
        status.slot.name = Some(outbox.postgres.slot.clone());
        status.table = Some(tables.join(", "));
    });
    telemetry
}

/// Creates a relay with its own connections to Postgres and Kafka.
pub(super) fn new_relay(
    outbox: Outbox,
    options: RunOptions,
    telemetry: Arc<Telemetry>,
    shutdown: Shutdown,
) -> Fallible<Relay> {
    let connector = Connector::new(&outbox.postgres)?;
    let router = Router::new(&outbox)?;
    let outbox = Arc::new(outbox);
    let sink = KafkaSink::start(outbox.settings())?;
    Ok(Relay::new(outbox, options, connector, sink, router, telemetry, shutdown))
}

/// Starts the admin server on its own thread, so that it responds while the main loop is busy, and never delays a row.
async fn start_admin_server(http: Http, status: Arc<ProcessStatus>) -> Fallible<Option<Server>> {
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
        .map_err(|error| Failure::caused_by(FailureKind::Configuration, error))
}

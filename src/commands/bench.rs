//! `walpost bench` measures the throughput and latency of the configured servers. It writes rows to a temporary table,
//! relays them through a temporary slot and topic, and reports the bottleneck. It removes these objects at the end,
//! even after a failure or a signal.
//!
//! `scratch` manages the temporary objects, `load` writes the rows, and `report` and `comparison` format the results.

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::value_parser;
use tokio::sync::{oneshot, watch};

use crate::background::{self, SIGINT, SIGTERM};
use crate::commands::Console;
use crate::commands::progress::bar;
use crate::commands::run::new_relay;
use crate::config::kafka::direct;
use crate::config::{Outbox, ProducerKind, Settings};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::postgres::Connector;
use crate::relay::{RunOptions, RunOutcome};
use crate::shutdown::Shutdown;
use crate::status::{State, Telemetry};

mod comparison;
mod load;
mod report;
mod scratch;

use comparison::Comparison;
use load::LoadGenerator;
use report::{BacklogResult, BenchReport, LoopTime, SteadyLoadResult};
use scratch::ScratchOutbox;

/// The interval at which the relay's counters are read.
const POLL_EVERY: Duration = Duration::from_millis(5);
/// The measurement fails if no row is published for this long.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// The steady load runs for this long before it is measured, so that topics are open and caches are warm.
const WARM_UP: Duration = Duration::from_secs(3);

/// The arguments of `walpost bench`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct BenchArgs {
    /// Number of rows in the backlog; 0 skips the backlog measurement
    #[arg(long, value_name = "N", default_value_t = 200_000, value_parser = value_parser!(u32).range(..=1_000_000_000))]
    pub rows: u32,
    /// Number of backlog rows in each transaction
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub rows_per_commit: u32,
    /// Approximate size of each payload
    #[arg(long, value_name = "BYTES", default_value_t = 250, value_parser = value_parser!(u32).range(1..=10_000_000))]
    pub payload_bytes: u32,
    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u32).range(1..))]
    pub keys: u32,
    /// Single-row commits per second in the steady load; 0 skips the steady load
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(..=1_000_000))]
    pub rate: u32,
    /// Duration of the steady load in seconds, after a warm-up of three seconds
    #[arg(long, value_name = "S", default_value_t = 30, value_parser = value_parser!(u32).range(1..=86_400))]
    pub seconds: u32,
    /// Number of connections that write the steady load
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u32).range(1..=1_000))]
    pub writers: u32,
    /// Number of partitions of the temporary topic, unless topics.create specifies a number
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u16).range(1..))]
    pub partitions: u16,
    /// Measure with librdkafka and with the direct producer, one after the other
    #[arg(long)]
    pub compare_producers: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

impl BenchArgs {
    /// Runs the measurements, removes the temporary objects, and prints the report.
    pub async fn run(&self, settings: &Settings, out: &mut Console<'_>) -> Fallible {
        let mut signal = std::pin::pin!(background::first_signal(&[SIGINT, SIGTERM])?);
        let connector = Connector::new(&settings.postgres)?;
        let variants = if self.compare_producers { with_each_producer(settings)? } else { vec![settings.clone()] };
        let mut reports = Vec::new();
        for settings in &variants {
            let scratch = ScratchOutbox::prepare(settings, &connector, self.partitions).await?;
            if !self.json {
                writeln!(out, "temporary table, slot and topic: {} (deleted at the end)", scratch.name())?;
            }
            let measured = tokio::select! {
                measured = measure(&scratch, &connector, *self) => measured,
                signal = &mut signal => Err(Failure::new(FailureKind::Temporary, format!("stopped by {signal}"), "")),
            };
            let cleaned = scratch.clean(&connector).await;
            if let (Err(_), Err(error)) = (&measured, &cleaned) {
                tracing::error!("{error}");
            }
            reports.push(measured?);
            if reports.len() == variants.len() {
                self.print(&reports, out)?;
            }
            cleaned?;
        }
        Ok(())
    }

    fn print(&self, reports: &[BenchReport], out: &mut Console<'_>) -> std::io::Result<()> {
        let (text, json) = match reports {
            [librdkafka, direct] => {
                let comparison = Comparison { librdkafka, direct };
                (comparison.to_string(), comparison.to_json())
            }
            _ => (reports[0].to_string(), reports[0].to_json()),
        };
        if self.json { writeln!(out, "{json}") } else { write!(out, "{text}") }
    }
}

/// Returns the settings with librdkafka, and with the direct producer.
fn with_each_producer(settings: &Settings) -> Fallible<Vec<Settings>> {
    if let Some((name, reason)) = direct::refusals(&settings.kafka.properties).next() {
        return Err(Failure::new(
            FailureKind::Configuration,
            format!("the producers cannot be compared, because the Kafka property {name} {reason}"),
            "",
        ));
    }
    let with_producer = |producer| {
        let mut settings = settings.clone();
        settings.kafka.producer = producer;
        settings
    };
    Ok([ProducerKind::Librdkafka, ProducerKind::Direct].map(with_producer).into())
}

async fn measure(scratch: &ScratchOutbox, connector: &Connector, args: BenchArgs) -> Fallible<BenchReport> {
    scratch.make(connector).await?;
    let load = LoadGenerator { connector, table: scratch.name(), args };
    let mut report = BenchReport { payload_bytes: args.payload_bytes, ..BenchReport::default() };
    if args.rows > 0 {
        report.backlog = Some(backlog(scratch, &load, args).await?);
    }
    if args.rate > 0 {
        report.steady = Some(steady(scratch, &load, args).await?);
    }
    Ok(report)
}

/// Measures how fast the relay drains a backlog.
async fn backlog(scratch: &ScratchOutbox, load: &LoadGenerator<'_>, args: BenchArgs) -> Fallible<BacklogResult> {
    let wanted = u64::from(args.rows);
    let bar = bar("backlog", wanted);
    let wal_bytes = load.backlog(|rows| bar.set_position(rows)).await?;
    bar.finish_and_clear();

    let bar = self::bar("drain", wanted);
    let started = Instant::now();
    let mut relay = MeasuredRelay::start(scratch)?;
    let mut first = None;
    relay
        .until(|telemetry| {
            let published = telemetry.metrics.messages_published.get();
            bar.set_position(published);
            if published > 0 && first.is_none() {
                first = Some((Instant::now(), published, LoopTime::of(&telemetry.metrics)));
            }
            published >= wanted
        })
        .await?;
    let ended = Instant::now();
    bar.finish_and_clear();
    let (first_at, before, shares_before) = first.unwrap_or((started, 0, LoopTime::default()));
    let shares = LoopTime::of(&relay.telemetry.metrics).since(shares_before);
    let bytes = relay.telemetry.metrics.bytes_published.get();
    relay.stop().await;
    Ok(BacklogResult {
        rows: wanted,
        rows_per_commit: args.rows_per_commit,
        wal_bytes,
        first_after: first_at.saturating_duration_since(started),
        rows_measured: wanted.saturating_sub(before),
        took: ended.saturating_duration_since(first_at),
        bytes,
        shares,
    })
}

/// Measures the latency from commit to acknowledgement under a steady load.
async fn steady(scratch: &ScratchOutbox, load: &LoadGenerator<'_>, args: BenchArgs) -> Fallible<SteadyLoadResult> {
    let mut relay = MeasuredRelay::start(scratch)?;
    relay.until(|telemetry| telemetry.status().state == State::Streaming).await?;
    let metrics = &relay.telemetry.metrics;
    let seconds = Duration::from_secs(args.seconds.into());
    let bar = bar("steady", u64::from(args.seconds));
    let writing = load.steady(WARM_UP + seconds);
    let watching = async {
        // If the relay is blocked, the writers must stop, or they would keep generating WAL.
        let mut progress = StallDetector::of(&relay.telemetry);
        tokio::time::sleep(WARM_UP).await;
        drop(metrics.take_fine_latencies());
        let shares = LoopTime::of(metrics);
        let published = metrics.messages_published.get();
        for second in 0..args.seconds {
            bar.set_position(second.into());
            tokio::time::sleep(Duration::from_secs(1)).await;
            progress.check(&relay.telemetry)?;
        }
        Ok((LoopTime::of(metrics).since(shares), metrics.messages_published.get() - published))
    };
    // A failure of either task cancels the other.
    let (written, (shares, published)) = tokio::try_join!(writing, watching)?;
    bar.finish_and_clear();
    let telemetry = relay.telemetry.clone();
    // Waiting for every written row ensures that late rows are included in the percentiles.
    let wanted = written.rows;
    relay.until(move |telemetry| telemetry.metrics.messages_published.get() >= wanted).await?;
    let latencies = telemetry.metrics.take_fine_latencies();
    let skew = telemetry.metrics.clock_skew.get();
    relay.stop().await;
    Ok(SteadyLoadResult {
        asked: args.rate,
        reached: written.rows as f64 / written.took.as_secs_f64(),
        published: published as f64 / f64::from(args.seconds.max(1)),
        seconds: args.seconds,
        latencies,
        clock_skew: skew.is_finite().then_some(skew),
        shares,
    })
}

/// A relay that runs in this process and publishes the temporary table.
struct MeasuredRelay {
    telemetry: Arc<Telemetry>,
    stop: watch::Sender<bool>,
    /// The result of the relay. As in `walpost run`, the relay has a thread to itself.
    relay: oneshot::Receiver<Fallible<RunOutcome>>,
}

impl MeasuredRelay {
    fn start(scratch: &ScratchOutbox) -> Fallible<MeasuredRelay> {
        let telemetry = Telemetry::new(env!("CARGO_PKG_VERSION"), &[]);
        telemetry.metrics.take_fine_latencies();
        let (stop, asked) = watch::channel(false);
        let relay = new_relay(
            Outbox::declared(&scratch.settings),
            RunOptions::default(),
            telemetry.clone(),
            Shutdown::when(asked),
        )?;
        Ok(MeasuredRelay { telemetry, stop, relay: background::spawn("relay", || relay.run())? })
    }

    /// Waits until `done` returns true. It fails if the relay exits or stops making progress.
    async fn until(&mut self, mut done: impl FnMut(&Telemetry) -> bool) -> Fallible {
        let mut progress = StallDetector::of(&self.telemetry);
        loop {
            if done(&self.telemetry) {
                return Ok(());
            }
            progress.check(&self.telemetry)?;
            if let Ok(Err(gave_up)) = self.relay.try_recv() {
                return Err(
                    Failure::caused_by(FailureKind::Temporary, gave_up).context("the relay exited unexpectedly")
                );
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Stops the relay gracefully.
    async fn stop(mut self) {
        let _ = self.stop.send(true);
        // This wait is bounded by `shutdown.timeout`.
        let _ = (&mut self.relay).await;
    }
}

/// Detects that the relay has stopped publishing rows.
struct StallDetector {
    published: u64,
    moved_at: Instant,
}

impl StallDetector {
    fn of(telemetry: &Telemetry) -> StallDetector {
        StallDetector { published: telemetry.metrics.messages_published.get(), moved_at: Instant::now() }
    }

    /// Fails if no row has been published for [`STUCK_AFTER`].
    fn check(&mut self, telemetry: &Telemetry) -> Fallible {
        let published = telemetry.metrics.messages_published.get();
        if published != self.published {
            *self = StallDetector { published, moved_at: Instant::now() };
        }
        if self.moved_at.elapsed() <= STUCK_AFTER {
            return Ok(());
        }
        let status = telemetry.status();
        let reason = format!("no row was published for {} s: {}", STUCK_AFTER.as_secs(), status.reason());
        Err(Failure::new(FailureKind::Temporary, reason, status.remedy.unwrap_or_default()))
    }
}

impl Drop for MeasuredRelay {
    fn drop(&mut self) {
        // The relay must release the slot before the slot can be dropped.
        let _ = self.stop.send(true);
    }
}

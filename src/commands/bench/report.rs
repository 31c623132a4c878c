//! Holds the results of `walpost bench`, determines the bottleneck, and formats the report. It performs no I/O.

use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};

use crate::status::{Activity, LatencyHistogram, Metrics, human_bytes, human_count};

/// If the main loop works for more than this fraction of the time, walpost is the bottleneck.
const BUSY: f64 = 0.7;
/// If the main loop waits for Kafka for more than this fraction of the time, Kafka is the bottleneck.
const WAITS: f64 = 0.35;
/// The writers have kept up if they reach this fraction of the requested rate.
const REACHED: f64 = 0.95;
/// In a shorter drain, the timing of a few requests decides the rate.
const SHORTEST_DRAIN: Duration = Duration::from_secs(1);

pub(super) const SHORT_DRAIN_ADVICE: &str = "The backlog drained too quickly for a reliable rate. Raise --rows.";

/// The results of all measurements.
#[derive(Debug, Default)]
pub(crate) struct BenchReport {
    pub payload_bytes: u32,
    pub backlog: Option<BacklogResult>,
    pub steady: Option<SteadyLoadResult>,
}

/// The result of draining a backlog.
#[derive(Debug)]
pub(crate) struct BacklogResult {
    pub rows: u64,
    pub rows_per_commit: u32,
    pub wal_bytes: u64,
    /// The time from the start of the relay to the first acknowledgement.
    pub first_after: Duration,
    /// The number of rows that were acknowledged after that point, during `took`.
    pub rows_measured: u64,
    pub took: Duration,
    /// The total size of the keys, values and headers of all records.
    pub bytes: u64,
    pub shares: LoopTime,
}

/// The result of relaying a steady load.
#[derive(Debug)]
pub(crate) struct SteadyLoadResult {
    pub asked: u32,
    /// The commits per second that the writers achieved.
    pub reached: f64,
    /// The rows per second that Kafka acknowledged.
    pub published: f64,
    pub seconds: u32,
    pub latencies: LatencyHistogram,
    /// The server's clock minus this machine's, in seconds. The difference distorts every latency.
    pub clock_skew: Option<f64>,
    pub shares: LoopTime,
}

/// How the relay's main loop spent its time, either in seconds or as fractions of the total.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct LoopTime {
    pub work: f64,
    pub postgres: f64,
    pub kafka: f64,
}

impl LoopTime {
    /// Returns the seconds since the relay started.
    pub(crate) fn of(metrics: &Metrics) -> LoopTime {
        LoopTime {
            work: metrics.seconds(Activity::Work),
            postgres: metrics.seconds(Activity::WaitingForPostgres),
            kafka: metrics.seconds(Activity::WaitingForKafka),
        }
    }

    /// Returns the fractions of the time since `before`, or zeros if no time has passed.
    pub(crate) fn since(self, before: LoopTime) -> LoopTime {
        let [work, postgres, kafka] =
            [self.work - before.work, self.postgres - before.postgres, self.kafka - before.kafka];
        let all = work + postgres + kafka;
        if all <= 0.0 {
            return LoopTime::default();
        }
        LoopTime { work: work / all, postgres: postgres / all, kafka: kafka / all }
    }
}

/// The component that limited the throughput.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bottleneck {
    Postgres,
    Walpost,
    Kafka,
}

impl Bottleneck {
    /// Determines the bottleneck from how the main loop spent its time while it drained the backlog.
    pub(crate) fn of(shares: LoopTime) -> Bottleneck {
        if shares.kafka > WAITS && shares.kafka >= shares.work {
            Bottleneck::Kafka
        } else if shares.work > BUSY {
            Bottleneck::Walpost
        } else {
            Bottleneck::Postgres
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Bottleneck::Postgres => "postgres",
            Bottleneck::Walpost => "walpost",
            Bottleneck::Kafka => "kafka",
        }
    }

    fn meaning(self) -> &'static str {
        match self {
            Bottleneck::Postgres => {
                "Postgres: walpost waited for the WAL sender, which decodes on one core; fewer and larger transactions \
                 are cheaper per row"
            }
            Bottleneck::Walpost => "walpost: the relay's main loop, which runs on one core, was busy",
            Bottleneck::Kafka => {
                "Kafka: the window was full of unacknowledged records; try closer brokers, compression.type or the \
                 other kafka.producer"
            }
        }
    }
}

impl BacklogResult {
    pub(super) fn rows_a_second(&self) -> f64 {
        self.rows_measured as f64 / self.took.as_secs_f64().max(1e-9)
    }

    pub(super) fn is_too_short(&self) -> bool {
        self.took < SHORTEST_DRAIN
    }

    fn bytes_a_second(&self) -> f64 {
        self.rows_a_second() * self.bytes as f64 / self.rows.max(1) as f64
    }
}

impl SteadyLoadResult {
    pub(super) fn kept_up(&self) -> bool {
        self.reached >= f64::from(self.asked) * REACHED
    }
}

impl BenchReport {
    pub(crate) fn to_json(&self) -> Value {
        let shares = |shares: &LoopTime| {
            json!({
                "work": rounded(shares.work), "waiting_for_postgres": rounded(shares.postgres),
                "waiting_for_kafka": rounded(shares.kafka),
            })
        };
        let backlog = self.backlog.as_ref().map(|backlog| {
            json!({
                "rows": backlog.rows,
                "rows_per_commit": backlog.rows_per_commit,
                "wal_bytes": backlog.wal_bytes,
                "first_after_seconds": rounded(backlog.first_after.as_secs_f64()),
                "seconds": rounded(backlog.took.as_secs_f64()),
                "rows_per_second": backlog.rows_a_second().round(),
                "bytes_per_second": backlog.bytes_a_second().round(),
                "loop": shares(&backlog.shares),
                "limit": Bottleneck::of(backlog.shares).as_str(),
            })
        });
        let steady = self.steady.as_ref().map(|steady| {
            let millis = |share| rounded(steady.latencies.quantile(share).as_secs_f64() * 1e3);
            json!({
                "asked_per_second": steady.asked,
                "reached_per_second": rounded(steady.reached),
                "published_per_second": rounded(steady.published),
                "seconds": steady.seconds,
                "acknowledged": steady.latencies.count(),
                "latency_ms": {
                    "p50": millis(0.5), "p90": millis(0.9), "p99": millis(0.99), "p999": millis(0.999),
                    "max": rounded(steady.latencies.max().as_secs_f64() * 1e3),
                },
                "clock_skew_seconds": steady.clock_skew,
                "loop": shares(&steady.shares),
            })
        });
        json!({ "payload_bytes": self.payload_bytes, "backlog": backlog, "steady": steady })
    }
}

/// Rounds to three decimal places, which exceeds the precision of the measurement.
fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

impl fmt::Display for BenchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(backlog) = &self.backlog {
            let count = |value: f64| human_count(value.round() as u64);
            writeln!(
                f,
                "\nbacklog of {} rows of about {} bytes, {} per commit ({} of WAL)",
                human_count(backlog.rows),
                self.payload_bytes,
                human_count(backlog.rows_per_commit.into()),
                human_bytes(backlog.wal_bytes)
            )?;
            writeln!(f, "  first row   {:.2} s after the relay started", backlog.first_after.as_secs_f64())?;
            writeln!(
                f,
                "  drained     {} rows/s, {}/s of keys, values and headers",
                count(backlog.rows_a_second()),
                human_bytes(backlog.bytes_a_second().round() as u64)
            )?;
            writeln!(f, "  main loop   {}", backlog.shares)?;
            writeln!(f, "  bottleneck  {}", Bottleneck::of(backlog.shares).meaning())?;
            if backlog.is_too_short() {
                writeln!(f, "  {SHORT_DRAIN_ADVICE}")?;
            }
        }
        if let Some(steady) = &self.steady {
            let millis = |share| format!("{:.1}", steady.latencies.quantile(share).as_secs_f64() * 1e3);
            writeln!(f, "\n{} single-row commits/s for {} s", human_count(steady.asked.into()), steady.seconds)?;
            writeln!(f, "  written     {:.0} commits/s; acknowledged {:.0} rows/s", steady.reached, steady.published)?;
            writeln!(
                f,
                "  latency     p50 {} ms, p90 {} ms, p99 {} ms, p99.9 {} ms, max {:.1} ms, from commit to \
                 acknowledgement",
                millis(0.5),
                millis(0.9),
                millis(0.99),
                millis(0.999),
                steady.latencies.max().as_secs_f64() * 1e3
            )?;
            if let Some(skew) = steady.clock_skew.filter(|skew| skew.abs() >= 0.001) {
                writeln!(
                    f,
                    "  clock skew  the Postgres clock is {:.1} ms ahead of this machine, so the latencies are too low \
                     by that amount",
                    skew * 1e3
                )?;
            }
            writeln!(f, "  main loop   {}", steady.shares)?;
            if !steady.kept_up() {
                writeln!(f, "  bottleneck  Postgres: the writers did not reach the rate")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for LoopTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| (share * 100.0).round();
        write!(
            f,
            "{} % work, {} % waiting for Postgres, {} % waiting for Kafka",
            percent(self.work),
            percent(self.postgres),
            percent(self.kafka)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(work: f64, postgres: f64, kafka: f64) -> LoopTime {
        LoopTime { work, postgres, kafka }
    }

    #[test]
    fn the_bottleneck_follows_from_the_loop_time() {
        assert_eq!(Bottleneck::of(shares(0.3, 0.65, 0.05)), Bottleneck::Postgres);
        assert_eq!(Bottleneck::of(shares(0.9, 0.05, 0.05)), Bottleneck::Walpost);
        assert_eq!(Bottleneck::of(shares(0.4, 0.1, 0.5)), Bottleneck::Kafka);
        assert_eq!(Bottleneck::of(shares(0.62, 0.0, 0.38)), Bottleneck::Postgres, "neither was busy nor waited for");
        assert_eq!(Bottleneck::of(LoopTime::default()), Bottleneck::Postgres);
        assert_eq!(shares(3.0, 1.0, 0.0).since(shares(1.0, 0.0, -1.0)), shares(0.5, 0.25, 0.25));
        assert_eq!(shares(1.0, 1.0, 1.0).since(shares(1.0, 1.0, 1.0)), LoopTime::default());
    }

    #[test]
    fn a_report_shows_the_rate_the_percentiles_and_the_bottleneck() {
        let mut latencies = LatencyHistogram::default();
        latencies.add(Duration::from_millis(2), 990);
        latencies.add(Duration::from_millis(20), 10);
        let report = BenchReport {
            payload_bytes: 250,
            backlog: Some(BacklogResult {
                rows: 100_000,
                rows_per_commit: 100,
                wal_bytes: 50 << 20,
                first_after: Duration::from_millis(300),
                rows_measured: 50_000,
                took: Duration::from_millis(500),
                bytes: 40_000_000,
                shares: shares(0.3, 0.6, 0.1),
            }),
            steady: Some(SteadyLoadResult {
                asked: 1_000,
                reached: 800.0,
                published: 800.0,
                seconds: 10,
                latencies,
                clock_skew: Some(0.002),
                shares: shares(0.1, 0.9, 0.0),
            }),
        };
        let json = report.to_json();
        assert_eq!(json["backlog"]["rows_per_second"], 100_000.0);
        assert_eq!(json["backlog"]["bytes_per_second"], 40_000_000.0);
        assert_eq!(json["backlog"]["limit"], "postgres");
        assert_eq!(json["steady"]["acknowledged"], 1_000);
        let p50 = json["steady"]["latency_ms"]["p50"].as_f64().unwrap();
        assert!((p50 - 2.0).abs() < 0.01, "{p50}");
        let text = report.to_string();
        for part in ["100,000 rows/s", "p50 2.0 ms", "p99.9 20.0 ms", "ahead", "the writers did not reach the rate"] {
            assert!(text.contains(part), "{part}:\n{text}");
        }
    }
}

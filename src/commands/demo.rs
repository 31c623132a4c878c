//! `walpost demo` starts Postgres, Kafka and a relay on the loopback interface, writes orders with their events, and
//! shows the messages as they arrive. It kills the relay once along the way. It stops the servers and deletes their
//! data at the end, even after a failure or a signal.
//!
//! - `programs` finds the server programs, and `servers` starts them.
//! - `relay` starts `walpost run`, and `child` ensures that no process outlives the demo.
//! - `orders` plays the application, and `ledger` compares the written rows with the received messages.
//! - `screen` prints the output.

use std::error::Error;
use std::fmt::Display;
use std::pin::pin;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use crate::background::{self, SIGHUP, SIGINT, SIGTERM};
use crate::config::{self, SecretSource};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::reading::consumer::{ConsumedRecord, ReadError, TopicReader};
use crate::postgres::{Connector, SqlSession};
use crate::units::counted;

mod child;
mod ledger;
mod orders;
mod programs;
mod relay;
mod screen;
mod servers;

use ledger::{ArrivalKind, DeliveryLedger, DeliveryReport, LatencyClass};
use orders::{OrderWriter, TOPIC, TransactionEnd};
use programs::PostgresPrograms;
use relay::RelayLauncher;
use screen::{Screen, milliseconds};
use servers::{Broker, Postgres, TempDir};

const OUTBOX_TABLE: &str = include_str!("../../sql/001_outbox_table.sql");
/// The columns of [`OUTBOX_TABLE`] that the demo writes.
const OUTBOX_EXCERPT: &str = "\
CREATE TABLE outbox_messages (
    aggregate_type text NOT NULL,  -- determines the topic
    aggregate_id   text NOT NULL,  -- the record's key
    event_type     text NOT NULL,  -- the header \"eventType\"
    payload        jsonb,          -- the record's value
    ...                            -- the other columns need no value
);";

/// The number of transactions, which run at ten per second.
const TRANSACTIONS: usize = 100;
/// The relay is killed after this many commits.
const KILL_AFTER: usize = 32;
/// The timeout for the first message, which has to wait for its topic to be created.
const FIRST_WITHIN: Duration = Duration::from_secs(30);
/// Every committed message must arrive within this time after the last commit.
const ARRIVED_WITHIN: Duration = Duration::from_secs(40);
/// After all expected messages have arrived, the demo waits this long for unexpected ones.
const SETTLE: Duration = Duration::from_millis(500);
/// The number of delayed messages, and of duplicates, that are shown individually after the restart.
const BURST_SHOWN: usize = 4;
const MEANWHILE_EVERY: Duration = Duration::from_secs(2);
const ITERATION_EVERY: Duration = Duration::from_millis(50);

/// Runs the demo. It exits with code 69 if the servers cannot be started, and with code 1 after any other failure.
pub(crate) async fn run() -> Fallible {
    let signal = background::first_signal(&[SIGINT, SIGTERM, SIGHUP])?;
    let screen = Screen::new();
    // A signal drops the demo's future, which stops every process that the demo started.
    let signal = tokio::select! {
        result = start_and_run(&screen) => return result,
        signal = signal => signal,
    };
    Err(Failure::new(
        FailureKind::CheckFailed,
        format!("stopped by {signal}; the servers were stopped and their data was deleted"),
        "",
    ))
}

/// Returns a function for `map_err` that adds `what` as the context of an error.
fn failed<E: Error + Send + Sync + 'static>(what: impl Into<String>) -> impl FnOnce(E) -> Failure {
    |error| Failure::caused_by(FailureKind::Unreachable, error).context(what.into())
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        Failure::caused_by(FailureKind::CheckFailed, error)
    }
}

async fn start_and_run(screen: &Screen) -> Fallible {
    let version = env!("CARGO_PKG_VERSION");
    screen.print(&format!(
        "walpost {version} demo: an application writes each order and its event to Postgres in one transaction. walpost \
         reads the events from the write-ahead log and publishes them to Kafka. This takes about 25 s."
    ))?;
    let programs = PostgresPrograms::find()?;

    screen.title("Starting servers on 127.0.0.1, with their data in a temporary directory")?;
    let folder = TempDir::create()?;
    // Values are dropped in reverse order, so the relay and the servers stop before the directory is deleted.
    let servers = tokio::try_join!(Postgres::start(&programs, &folder, screen), Broker::start(&folder, screen));
    let (postgres, broker) = servers.map_err(|error| error.with_kind(FailureKind::Unreachable))?;
    let http = ([127, 0, 0, 1], servers::free_port()?).into();
    let launch =
        RelayLauncher { postgres: &postgres, brokers: broker.brokers(), http, log: folder.path().join("relay.log") };
    relay_orders(screen, &launch, &broker).await.map_err(|error| error.with_kind(FailureKind::CheckFailed))
}

async fn relay_orders(screen: &Screen, launch: &RelayLauncher<'_>, broker: &Broker) -> Fallible {
    screen.title("Creating the application's table and the outbox")?;
    let session = connect(launch.postgres).await?;
    for (sql, shown) in [(orders::ORDERS_TABLE, orders::ORDERS_TABLE), (OUTBOX_TABLE, OUTBOX_EXCERPT)] {
        screen.code(shown)?;
        session.batch_execute(sql).await.map_err(failed("cannot create a table for the demo"))?;
    }

    screen.title("Starting the relay")?;
    screen.code(&launch.command_line())?;
    let mut relay = launch.start()?;
    relay.wait_ready(screen, async || launch.not_ready().await).await?;
    screen.step(&format!(
        "the relay is ready, and has created a publication, a replication slot and its schema (pid {})",
        relay.id()
    ))?;

    let reader = TopicReader::start(&broker.brokers(), &[TOPIC])?;
    let mut scenario = DemoRunner { screen, reader, launch, relay, ledger: DeliveryLedger::default(), outage: None };
    let mut orders = OrderWriter::new();
    scenario.first(&mut orders, &session).await?;
    scenario.write_orders(&mut orders, &session).await?;
    scenario.relay.check()?;
    scenario.relay.signal(libc::SIGTERM);
    scenario.relay.wait_success().await?;
    screen.note("after SIGTERM, the relay delivered its last rows and exited with code 0")?;
    conclude(screen, &scenario.ledger.verdict(), broker.is_kafka())
}

async fn connect(postgres: &Postgres) -> Fallible<SqlSession> {
    let connector = Connector::new(&config::Postgres {
        url: Some(SecretSource::Value(config::Secret::new(format!("{}?sslmode=disable", postgres.url)))),
        password: Some(SecretSource::Value(postgres.password.clone())),
        ..config::Settings::default().postgres
    })
    .map_err(failed("the connection string of the demo's Postgres is invalid (is a PG* variable set?)"))?;
    Ok(connector.sql("walpost demo").await?)
}

/// Writes orders, shows their messages, and kills the relay once.
struct DemoRunner<'a> {
    screen: &'a Screen,
    reader: TopicReader,
    launch: &'a RelayLauncher<'a>,
    relay: child::Child,
    ledger: DeliveryLedger,
    outage: Option<RelayOutageProgress>,
}

/// The state of the demo after the relay was killed.
struct RelayOutageProgress {
    killed: Instant,
    /// The time at which the first message arrived after the kill.
    resumed: Option<Instant>,
    /// The messages that the outage delayed.
    waited: BurstOutputLimiter,
    /// The messages that arrived a second time.
    again: BurstOutputLimiter,
    meanwhile_at: Instant,
}

/// Limits the output for a burst of messages, by showing the first few and counting the rest.
#[derive(Default)]
struct BurstOutputLimiter {
    shown: usize,
    hidden: usize,
}

impl BurstOutputLimiter {
    /// Counts a message, and returns whether it should be shown.
    fn shows(&mut self) -> bool {
        let shows = self.shown < BURST_SHOWN;
        *if shows { &mut self.shown } else { &mut self.hidden } += 1;
        shows
    }
}

impl RelayOutageProgress {
    fn pace(&self, committed: Instant, arrived: Instant) -> LatencyClass {
        let before = arrived < self.killed;
        let after = self.resumed.is_some_and(|resumed| committed > resumed);
        if before || after { LatencyClass::Normal } else { LatencyClass::Delayed }
    }
}

impl DemoRunner<'_> {
    /// Runs the first transaction, and shows both its SQL and its message.
    async fn first(&mut self, orders: &mut OrderWriter, session: &SqlSession) -> Fallible {
        self.screen.title(&format!("One transaction, and its record in the new topic {TOPIC}"))?;
        let written = orders.example(session, self.screen).await?;
        self.screen.print("")?;
        self.ledger.committed(written);
        let first = tokio::time::timeout(FIRST_WITHIN, self.reader.next()).await;
        let arrival =
            first.map_err(|_| self.relay.failure(&format!("delivered no message within {FIRST_WITHIN:?}")))??;
        self.arrived(&arrival, Some(LatencyClass::First))
    }

    /// Runs the remaining transactions and kills the relay once. It returns when all messages have arrived or the wait
    /// times out.
    async fn write_orders(&mut self, orders: &mut OrderWriter, session: &SqlSession) -> Fallible {
        self.screen
            .title(&format!("{TRANSACTIONS} transactions at ten per second, of which every seventh is rolled back"))?;
        let (announce, mut endings) = mpsc::channel(16);
        let mut write_orders = pin!(orders.write_orders(session, TRANSACTIONS, announce));
        let mut iterations = tokio::time::interval(ITERATION_EVERY);
        let mut written_at: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                // This branch comes first, so that the ledger knows each message before it can arrive.
                Some(ending) = endings.recv() => self.ending(ending)?,
                result = &mut write_orders, if written_at.is_none() => {
                    result.map_err(failed("a transaction of the demo failed"))?;
                    written_at = Some(Instant::now());
                }
                arrival = self.reader.next() => self.arrived(&arrival?, None)?,
                _ = iterations.tick() => self.run_iteration()?,
            }
            let Some(written_at) = written_at else { continue };
            if self.ledger.missing() == 0 && endings.is_empty() {
                break;
            }
            if written_at.elapsed() > ARRIVED_WITHIN {
                self.screen.warning(&format!(
                    "stopped waiting with {} still missing",
                    counted(self.ledger.missing() as u64, "message")
                ))?;
                break;
            }
        }
        while let Ok(arrival) = tokio::time::timeout(SETTLE, self.reader.next()).await {
            self.arrived(&arrival?, None)?;
        }
        self.report_hidden()
    }

    fn ending(&mut self, ending: TransactionEnd) -> Fallible {
        match ending {
            TransactionEnd::Commit(written) => self.ledger.committed(written),
            TransactionEnd::Rollback(written) => {
                let text = format!(
                    "-- ROLLBACK of order {}, {}: only its next attempt may arrive",
                    written.key, written.event
                );
                self.ledger.rolled_back(written);
                self.screen.note(&text)?;
            }
        }
        if self.ledger.written() >= KILL_AFTER && self.outage.is_none() {
            self.kill()?;
        }
        Ok(())
    }

    /// Kills the relay with `SIGKILL`, and restarts it.
    fn kill(&mut self) -> Fallible {
        let killed = self.relay.id();
        self.relay.kill();
        let now = Instant::now();
        self.screen
            .important_note(&format!("-- kill -9 of the relay (pid {killed}); the application keeps writing"))?;
        self.relay = self.launch.start()?;
        let pid = self.relay.id();
        self.screen.important_note(&format!(
            "-- restarted the relay (pid {pid}); it waits 5 s for any requests that the killed relay left in flight"
        ))?;
        self.outage = Some(RelayOutageProgress {
            killed: now,
            resumed: None,
            waited: BurstOutputLimiter::default(),
            again: BurstOutputLimiter::default(),
            meanwhile_at: now + MEANWHILE_EVERY,
        });
        Ok(())
    }

    /// Checks the relay, and reports the backlog during the outage.
    fn run_iteration(&mut self) -> Fallible {
        self.relay.check()?;
        let now = Instant::now();
        if let Some(outage) =
            self.outage.as_mut().filter(|outage| outage.resumed.is_none() && now >= outage.meanwhile_at)
        {
            outage.meanwhile_at = now + MEANWHILE_EVERY;
            self.screen.note(&format!(
                "-- waiting in the write-ahead log: {}",
                counted(self.ledger.missing() as u64, "message")
            ))?;
        }
        Ok(())
    }

    /// Records and shows an arriving message. If `pace` is `None`, the latency class depends on the outage.
    fn arrived(&mut self, arrival: &ConsumedRecord, pace: Option<LatencyClass>) -> Fallible {
        if let Some(outage) = self.outage.as_mut().filter(|outage| arrival.at >= outage.killed) {
            outage.resumed.get_or_insert(arrival.at);
        }
        let mut delayed = false;
        let outage = self.outage.as_ref();
        let seen = self.ledger.arrived(arrival.header("id"), arrival.key.as_deref(), arrival.at, |committed| {
            let pace = pace
                .unwrap_or_else(|| outage.map_or(LatencyClass::Normal, |outage| outage.pace(committed, arrival.at)));
            delayed = pace == LatencyClass::Delayed;
            pace
        });
        let burst = match (seen, &mut self.outage) {
            (ArrivalKind::New { .. }, Some(outage)) if delayed => Some(&mut outage.waited),
            (ArrivalKind::Duplicate, Some(outage)) => Some(&mut outage.again),
            _ => None,
        };
        match burst.map(BurstOutputLimiter::shows) {
            Some(true) => {}
            Some(false) => return Ok(()),
            None => self.report_hidden()?,
        }
        let outcome = match seen {
            ArrivalKind::New { wait } => &milliseconds(wait),
            ArrivalKind::Duplicate => "again",
            ArrivalKind::OutOfOrder => "OUT OF ORDER",
            ArrivalKind::RolledBack => "WAS ROLLED BACK",
            ArrivalKind::Unknown => "WAS NEVER WRITTEN",
            ArrivalKind::WrongKey => "HAS THE WRONG KEY",
        };
        Ok(self.screen.row(arrival, outcome)?)
    }

    /// Prints how many messages were not shown individually.
    fn report_hidden(&mut self) -> Fallible {
        let Some(outage) = &mut self.outage else { return Ok(()) };
        for (burst, what) in [(&mut outage.waited, "that were delayed"), (&mut outage.again, "that were duplicates")] {
            if burst.hidden > 0 {
                self.screen.note(&format!("... and {} more {what}", burst.hidden))?;
                burst.hidden = 0;
            }
        }
        Ok(())
    }
}

fn conclude(screen: &Screen, verdict: &DeliveryReport, is_kafka: bool) -> Fallible {
    let differences = verdict.differences();
    screen.title("Summary")?;
    let DeliveryReport { committed, arrived, lost, out_of_order, rolled_back, rolled_back_arrived, repeated, .. } =
        verdict;
    let of_those = if *rolled_back_arrived == 0 { "none" } else { "SOME" };
    let line = |label: &str, count: &dyn Display, text: &str| screen.item(&format!("  {label:<11} {count:>4}  "), text);
    line("committed", committed, &format!("arrived {arrived}, lost {lost}, out of order within a key {out_of_order}"))?;
    line("rolled back", rolled_back, &format!("{of_those} of them arrived"))?;
    line("duplicates", repeated, "a crash can cause them; consumers compare the header \"id\"")?;
    if let Some(wait) = verdict.first {
        line("first", &1, &format!("took {}, including the creation of its topic", milliseconds(wait)))?;
    }
    if let Some(latency) = &verdict.latency {
        let (median, p99) = (milliseconds(latency.median), milliseconds(latency.p99));
        line("undelayed", &latency.messages, &format!("median {median}, p99 {p99}, from COMMIT to a consumer"))?;
    }
    if verdict.delayed > 0 {
        line("delayed", &verdict.delayed, &format!("by the restart, for at most {}", milliseconds(verdict.delay_max)))?;
    }
    if !is_kafka {
        screen.warning(
            "This was NOT Apache Kafka but a mock broker. It shows what walpost does, but proves no guarantee.",
        )?;
    }
    if !differences.is_empty() {
        screen.verdict(false, &format!("The guarantees were violated: {}", differences.join("; ")))?;
        return Err(Failure::new(FailureKind::CheckFailed, format!("the demo failed: {}", differences.join("; ")), ""));
    }
    screen.verdict(true, "Every committed event arrived in order, and no other event arrived.")?;
    screen.title("Next")?;
    screen.item("  walpost init         ", "examines your own database, and writes the settings and the migration")?;
    screen.item("  README.md and docs/  ", "explain how to install walpost, write events, and consume them")?;
    Ok(())
}

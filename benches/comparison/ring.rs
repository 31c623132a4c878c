//! Measures the ring of partitions at a high volume, and compares its costs with those of the other tables. Each phase
//! has its own servers and its own block in the manual.

mod cleanup;
mod inserts;
mod volume;
mod writer;

use std::error::Error;

use clap::{Args, ValueEnum, value_parser};

use super::figure::{self, Figure};
use super::markdown;
use super::meter::processor;
use super::relay::Binaries;
use super::report;
use kit::{JvmProfile, Kafka, MAJOR, Postgres, Sql, WalpostCommand, seconds, walpost};

const RING: &str = "--partition-by ring";

#[derive(Args)]
pub struct RingArgs {
    /// Run only these phases
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Phase>,
    /// Events per second
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(100..))]
    rate: u64,
    /// The rows of a partition, which also set the sizes of the two comparisons
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1_000..))]
    partition_rows: u64,
    /// How often the ring goes around
    #[arg(long, default_value_t = 2.0)]
    laps: f64,
    /// Leave the manual unchanged
    #[arg(long)]
    print_only: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Phase {
    /// The cost of an insert, beside the daily table
    Inserts,
    /// The cost of cleanup, beside DELETE and the polling relay
    Cleanup,
    /// A steady load, under which the ring goes around
    Volume,
}

/// What a phase has measured.
struct Outcome {
    table: String,
    /// Describes the load, in sentences.
    load: String,
    misses_goal: bool,
}

impl Outcome {
    fn of(figures: &[Figure], load: String) -> Outcome {
        Outcome { table: figure::table(figures), load, misses_goal: figures.iter().any(Figure::misses_goal) }
    }
}

pub fn run(binaries: &Binaries, args: &RingArgs) -> Result<(), Box<dyn Error>> {
    let origin = format!(
        "These figures are from one run of commit {}, built with the profile `{}`, on {}.",
        binaries.revision(),
        binaries.profile()?,
        processor()
    );
    let mut has_missed = false;
    for phase in if args.only.is_empty() { Phase::value_variants() } else { &args.only } {
        let (block, outcome) = match phase {
            Phase::Inserts => ("ring-inserts", inserts::measure(binaries, args.partition_rows)),
            Phase::Cleanup => ("ring-cleanup", cleanup::measure(binaries, args.partition_rows)),
            Phase::Volume => ("ring-volume", volume::measure(binaries, args)),
        };
        let text = format!("{}\n{}", outcome.table, markdown::paragraph(&format!("{} {origin}", outcome.load)));
        if args.print_only {
            print!("{text}");
        } else {
            report::publish(block, &text)?;
        }
        has_missed |= outcome.misses_goal;
    }
    if has_missed {
        return Err("walpost has missed a goal in the tables above".into());
    }
    Ok(())
}

fn start_kafka() -> Kafka {
    Kafka::builder().heap("1g").jvm(JvmProfile::Lasting).start()
}

/// Creates the topic of an aggregate type, and returns its name.
fn create_topic(kafka: &Kafka, aggregate_type: &str) -> String {
    let topic = format!("outbox.event.{aggregate_type}");
    kafka.create_topic(&topic, 12, &[("message.timestamp.type", "LogAppendTime")]);
    topic
}

/// A server whose only database has an outbox, but no slot yet.
struct Database<'a> {
    binaries: &'a Binaries,
    sql: Sql,
    url: String,
    postgres: Postgres,
}

impl<'a> Database<'a> {
    /// `table_options` are those of `walpost setup`.
    fn start(binaries: &'a Binaries, table_options: &str, has_autovacuum: bool) -> Database<'a> {
        let postgres = Postgres::builder(MAJOR)
            .conf("fsync = on")
            .conf("shared_buffers = 512MB")
            .conf(&format!("autovacuum = {has_autovacuum}"))
            .start();
        let sql = postgres.create_database("shop");
        let database = Database { binaries, sql, url: format!("{}?sslmode=disable", postgres.url("shop")), postgres };
        let print = database.walpost(&format!("setup --print --without-slot --create-table {table_options}"));
        database.sql.execute(&print.succeeds(seconds(60)).stdout);
        database
    }

    fn walpost(&self, arguments: &str) -> WalpostCommand {
        walpost(arguments.trim()).installed_at(&self.binaries.walpost).env("WALPOST_DATABASE_URL", &self.url)
    }
}

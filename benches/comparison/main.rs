//! Compares walpost with other relays, on the same servers and in turns. `make bench` runs the whole plan and updates
//! the manual, and each measurement is also a subcommand. docs/development/running-benchmarks.md lists the
//! requirements.
//!
//! A `Spec` describes one measurement, and `plan` lists them. `runner` starts the servers and passes each measurement
//! to `drain`, `steady`, `business`, `transaction` or `events`. `results` stores the figures, which `goals` and `report`
//! present.

mod business;
mod chart;
mod cli;
mod cluster;
mod costs;
mod debezium;
mod drain;
mod events;
mod figure;
mod goals;
mod incidents;
mod latency;
mod limits;
mod link;
mod load;
mod markdown;
mod meter;
mod plan;
mod pruning;
mod published;
mod relay;
mod report;
mod results;
mod ring;
mod runner;
mod scheduled;
mod servers;
mod spec;
mod stalls;
mod steady;
mod tables;
mod tenants;
mod topics;
mod transaction;
mod warm_up;

use std::error::Error;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use cli::{Cli, Task};
use plan::Form;
use relay::Binaries;
use results::Results;
use runner::Runner;
use spec::Peer;

fn main() -> ExitCode {
    kit::disable_audit();
    let Err(error) = run(Cli::parse()) else { return ExitCode::SUCCESS };
    eprintln!("bench: {error}");
    ExitCode::FAILURE
}

fn run(cli: Cli) -> Result<(), Box<dyn Error>> {
    let path = cli.results.unwrap_or_else(|| folder().join("results.jsonl"));
    let cluster_file = path.with_file_name("cluster.json");
    let mut runner =
        Runner { binaries: Binaries::new(cli.walpost, cli.baseline, cli.build)?, cluster_file, warms_up: !cli.cold };
    let has_baseline = runner.binaries.baseline.is_some();
    let create_folder = || fs::create_dir_all(path.parent().expect("a file in a folder"));
    let (comparisons, path) = match cli.command {
        // `cargo bench` without a name runs every benchmark, and this one must run only on request.
        None => {
            eprintln!(
                "bench: no measurement was selected; `make bench` runs the plan, and `-- --help` lists the others"
            );
            return Ok(());
        }
        Some(Task::Walsender { slot, end }) => return limits::read(&slot, end),
        Some(Task::Producer { spec }) => return limits::produce(&serde_json::from_str(&spec)?),
        Some(Task::Report) => return report::write(&Results::open(&path)),
        Some(Task::Costs) => {
            return report::publish("costs", &costs::table(&runner.binaries));
        }
        Some(Task::Tenants) => return report::publish("tables", &tenants::table(&runner.binaries)),
        Some(Task::Incidents(args)) => return incidents::run(&runner.binaries, &args),
        Some(Task::Scheduled) => return scheduled::run(&runner.binaries),
        Some(Task::Ring(args)) => return ring::run(&runner.binaries, &args),
        Some(Task::Goals) => {
            print!("{}", goals::table(&goals::rows(&Results::open(&path))));
            return Ok(());
        }
        Some(Task::Cluster) => {
            create_folder()?;
            runner.keep_cluster()
        }
        Some(Task::Plan(plan)) => {
            let comparisons = plan.comparisons(has_baseline);
            if plan.list {
                for (spec, runs) in comparisons.iter().flatten() {
                    println!("{runs} x {}: {}", spec.peer.name(), spec.title());
                }
                return Ok(());
            }
            // The figures of a smoke test must never reach the report.
            let is_smoke = plan.form == Form::Smoke;
            runner.warms_up &= !is_smoke;
            (comparisons, if is_smoke { path.with_file_name("smoke.jsonl") } else { path.clone() })
        }
        Some(Task::Measure(measurement)) => (vec![measurement.jobs()], path.clone()),
    };
    let specs = || comparisons.iter().flatten().map(|(spec, _)| spec);
    if !has_baseline && specs().any(|spec| spec.peer == Peer::Baseline) {
        return Err("the peer `baseline` needs a binary; pass --baseline".into());
    }
    create_folder()?;
    let mut results = Results::open(&path);
    if cli.again {
        results.remove(|measured| specs().any(|spec| spec == measured));
    }
    let failures = runner.run(&comparisons, &mut results);
    print!("{}", goals::table(&goals::rows(&results)));
    match failures {
        0 => Ok(()),
        _ => Err(format!("{failures} measurements failed, as reported above; repeat the command to retry them").into()),
    }
}

/// Returns the folder `bench` in the target directory.
fn folder() -> PathBuf {
    kit::target_dir().join("bench")
}

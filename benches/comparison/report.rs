//! Writes the results to docs/performance/results.csv, with plots beside it. docs/performance.md repeats the headline figures.

use std::collections::{BTreeSet, HashSet};
use std::error::Error;
use std::fmt::Write;
use std::fs;
use std::process::Command;

use super::kit::{MAJOR, postgres_bindir, repository};
use super::plot;
use super::results::{Results, Spread};

/// One line for each figure of each measurement. A figure's name ends in its unit.
pub fn write(results: &Results) -> Result<(), Box<dyn Error>> {
    let folder = repository().join("docs/performance");
    let mut text = "measurement,peer,figure,runs,median,lowest,highest\n".to_owned();
    let mut written = HashSet::new();
    for outcome in results.all.iter().filter(|outcome| written.insert(&outcome.spec)) {
        let (title, peer) = (outcome.spec.title(), outcome.spec.peer.name());
        for figure in outcome.figures.keys() {
            let Spread { median, low, high, runs } = results.spread(&outcome.spec, figure).expect("it was measured");
            writeln!(text, "{title},{peer},{figure},{runs},{median:.2},{low:.2},{high:.2}")?;
        }
    }
    fs::write(folder.join("results.csv"), text)?;
    let mut page = format!(
        "# Results\n\n[All figures](results.csv), [the method](../performance.md#method).\n\n{}",
        machine(results)
    );
    for (file, title) in plot::all(results, &folder)? {
        writeln!(page, "\n![{title}]({file})")?;
    }
    fs::write(folder.join("results.md"), page)?;
    eprintln!("bench: {} results are written to {}", results.all.len(), folder.display());
    Ok(())
}

fn machine(results: &Results) -> String {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find(|line| line.starts_with("model name")).and_then(|line| line.split_once(": "));
    let model = model.map_or("unknown processor", |(_, model)| model);
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let memory_kib = meminfo.split_whitespace().nth(1).and_then(|kib| kib.parse::<f64>().ok()).unwrap_or(0.0);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let version = |program: &std::path::Path| {
        let output = Command::new(program).arg("--version").output();
        let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
        text.unwrap_or_else(|_| "not found".to_owned())
    };
    let pom = |name: &str, file: &str| {
        let text = fs::read_to_string(repository().join(file)).unwrap_or_default();
        let version = text.split_once(&format!("<{name}.version>")).and_then(|(_, rest)| rest.split_once('<'));
        version.map_or("unknown".to_owned(), |(version, _)| version.to_owned())
    };
    let revisions: BTreeSet<&str> = results.all.iter().map(|outcome| outcome.revision.as_str()).collect();
    let revisions = revisions.into_iter().collect::<Vec<_>>().join(", ");
    format!(
        "| part | what |\n|---|---|\n| machine | {cores} cores ({model}), {:.0} GiB, Linux {} |\n\
         | walpost | {} at {revisions}, `run` with its defaults |\n| Postgres | {} |\n| Kafka | {}, one broker, heap 1 GiB |\n\
         | Debezium | {} in Kafka Connect standalone |\n| pg_recvlogical | {} |\n",
        memory_kib / 1024.0 / 1024.0,
        kernel.trim(),
        env!("CARGO_PKG_VERSION"),
        version(&postgres_bindir(MAJOR).join("postgres")),
        pom("kafka", "scripts/kafka/pom.xml"),
        pom("debezium", "benches/debezium/pom.xml"),
        version(std::path::Path::new("pg_recvlogical")),
    )
}

//! Publishes the results in the repository: all figures, the goals, the chart, and the tables of the manual.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::Command;

use super::meter::processor;
use super::published::Published;
use super::results::Results;
use super::{chart, goals, markdown, tables};
use kit::{MAJOR, postgres_bindir, repository};

pub const RESULTS_PAGE: &str = "docs/development/benchmark.md";

pub fn write(results: &Results) -> Result<(), Box<dyn Error>> {
    if results.all.is_empty() {
        return Err("there are no results to report; run the plan first, or pass --results".into());
    }
    let published = Published::update(results)?;
    update_block(RESULTS_PAGE, "versions", &versions(&published))?;
    update_goals(results)?;
    for (page, name, render) in tables::BLOCKS {
        let Some(content) = render(results) else {
            eprintln!("bench: {page}: the table `{name}` is unchanged, because the results lack some of its figures");
            continue;
        };
        update_block(page, name, &content)?;
    }
    if let Some(chart) = chart::draw(&published) {
        fs::write(repository().join("docs/comparison.svg"), chart)?;
    }
    eprintln!("bench: {} results were written to {}", results.all.len(), Published::path().display());
    Ok(())
}

/// Prints a table, and replaces its block in the developers' page.
pub fn publish(name: &str, table: &str) -> Result<(), Box<dyn Error>> {
    print!("{table}");
    update_block(RESULTS_PAGE, name, table)
}

fn update_block(page: &str, name: &str, content: &str) -> Result<(), Box<dyn Error>> {
    let path = repository().join(page);
    let text = markdown::replace_block(&fs::read_to_string(&path)?, name, content);
    Ok(fs::write(path, text.ok_or_else(|| format!("{page} lacks the block `<!-- bench: {name} -->`"))?)?)
}

/// Replaces the goals that the results decide, and keeps the others.
fn update_goals(results: &Results) -> Result<(), Box<dyn Error>> {
    let mut rows = goals::rows(results);
    let page = fs::read_to_string(repository().join(RESULTS_PAGE))?;
    let mut others = markdown::rows_of_block(&page, "goals").unwrap_or_default();
    others.retain(|other| rows.iter().all(|row| row[..2] != other[..2]));
    rows.extend(others);
    update_block(RESULTS_PAGE, "goals", &goals::table(&rows))
}

fn versions(published: &Published) -> String {
    let commits: Vec<&str> = published.commits().into_iter().collect();
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let memory_kib = meminfo.split_whitespace().nth(1).and_then(|kib| kib.parse::<f64>().ok()).unwrap_or(0.0);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let version = |program: &Path| {
        let output = Command::new(program).arg("--version").output();
        let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
        text.unwrap_or_else(|_| "not found".to_owned())
    };
    let pom = |name: &str, file: &str| {
        let text = fs::read_to_string(repository().join(file)).unwrap_or_default();
        let version = text.split_once(&format!("<{name}.version>")).and_then(|(_, rest)| rest.split_once('<'));
        version.map_or("unknown".to_owned(), |(version, _)| version.to_owned())
    };
    let rows = [
        ("walpost", format!("commit {}", commits.join(" and "))),
        ("Machine", format!("{}, {:.0} GiB, Linux {}", processor(), memory_kib / 1024.0 / 1024.0, kernel.trim())),
        ("Postgres", version(&postgres_bindir(MAJOR).join("postgres"))),
        ("Kafka", format!("{}, with a heap of 1 GiB for each broker", pom("kafka", "scripts/kafka/pom.xml"))),
        ("Debezium", format!("{} in Kafka Connect standalone", pom("debezium", "benches/debezium/pom.xml"))),
        ("pg_recvlogical", version(Path::new("pg_recvlogical"))),
    ];
    markdown::table(2, &["Component", "Version"], &rows.map(|(name, version)| vec![name.to_owned(), version]))
}

//! Writes the Markdown report of a run, which lists the injected faults and the results.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::audit::DeliveryAuditReport;
use crate::cluster::STREAM_OUTCOMES;
use crate::plan::{Fault, FaultMode, SlotCopy};
use kit::{MAJOR, repository};

/// The parameters, injected faults and measurements of one torture run, from which `report.md` is written.
pub struct RunSummary<'a> {
    pub seed: u64,
    pub mix: FaultMode,
    pub read_back: bool,
    /// The duration of fault injection.
    pub fault_duration: Duration,
    pub restored_in: Duration,
    /// The time from the end of the load and the faults until every row was confirmed, or `None` after a timeout.
    pub caught_up_in: Option<Duration>,
    pub injected: &'a [Fault],
    pub audit: &'a DeliveryAuditReport,
    /// Converts Unix milliseconds to seconds since the run began.
    pub seconds_at: &'a dyn Fn(i64) -> f64,
    /// The longest time without a delivery, and the second of the run at which it ended.
    pub longest_stall: (Duration, f64),
    pub memory_peak: u64,
    pub starts: usize,
    /// The streamed transactions for each of [`STREAM_OUTCOMES`].
    pub streamed: [u64; 3],
    /// How often a relay switched to the direct producer.
    pub switches: u64,
    /// The promotions, by the kind of slot that the standby had.
    pub promotions: &'a BTreeMap<SlotCopy, usize>,
    pub recoveries: u64,
    /// The committed rows that the promoted standbys had not received.
    pub undone: usize,
    pub shutdown_longest: Duration,
    pub stop_longest: Duration,
    /// Selected messages, each with its number of occurrences in the relays' logs.
    pub counted: &'a [(&'static str, usize)],
    pub findings: &'a [String],
}

impl RunSummary<'_> {
    pub fn write(&self, path: &Path) {
        fs::write(path, self.text()).expect("a file for the report");
    }

    fn text(&self) -> String {
        let mut text = String::new();
        let report = &self.audit.report;
        let kills = self.injected.iter().filter(|fault| fault.is_kill()).count();
        let relay_kills = self.injected.iter().filter(|fault| fault.is_kill_of_the_active_relay()).count();
        let repeated = report.repeated.len();
        let verdict = if self.audit.is_good() && self.findings.is_empty() { "met" } else { "VIOLATED" };
        let _ = writeln!(text, "# Torture, seed {}\n", self.seed);
        let _ = writeln!(text, "Guarantees: **{verdict}**.\n");
        let _ = writeln!(text, "| | |\n| --- | --- |");
        let mut line = |name: &str, value: String| {
            let _ = writeln!(text, "| {name} | {value} |");
        };
        line("walpost", format!("{}, {}", env!("CARGO_PKG_VERSION"), commit()));
        line("servers", format!("Postgres {MAJOR}, three brokers (replication 3, min.insync.replicas 2), two relays"));
        line("read back", if self.read_back { "yes" } else { "no" }.to_owned());
        let mix = match self.mix {
            FaultMode::All => "all faults",
            FaultMode::Kills => "only kills",
            FaultMode::Limits => "only lowered size limits",
            FaultMode::Promotions => "all faults, and promotions",
        };
        line("kinds of fault", mix.to_owned());
        line("faults injected for", format!("{:.0} s", self.fault_duration.as_secs_f64()));
        line("restored after", format!("{:.1} s", self.restored_in.as_secs_f64()));
        let caught_up = self.caught_up_in.map(|took| format!("{:.1} s", took.as_secs_f64()));
        line("caught up after", caught_up.unwrap_or("**never**".to_owned()));
        line("rows committed", report.expected.to_string());
        line("records seen", report.seen.to_string());
        for (outcome, count) in STREAM_OUTCOMES.iter().zip(self.streamed) {
            line(&format!("streamed transactions: {outcome}"), count.to_string());
        }
        line("switches to the direct producer", self.switches.to_string());
        if self.mix == FaultMode::Promotions {
            line("promotions", self.promotions.values().sum::<usize>().to_string());
            for (slot, count) in self.promotions {
                line(&format!("promotions with {}", slot.name()), count.to_string());
            }
            line("automatic recoveries", self.recoveries.to_string());
            line("records from recoveries", report.from_table.to_string());
            line("additional rows that promotions undid", self.undone.to_string());
            line("phantoms (records of those rows)", self.audit.phantoms.to_string());
        }
        line("faults", self.injected.len().to_string());
        line(
            "kills (SIGKILL of relays, brokers, Postgres)",
            format!("{kills}, {relay_kills} of them of the active relay"),
        );
        for (name, list) in self.audit.violations() {
            line(name, if list.is_empty() { "0".to_owned() } else { format!("**{}**", list.len()) });
        }
        line("duplicates", repeated.to_string());
        line("duplicates per kill", format!("{:.2}", per(repeated, kills)));
        line("duplicates per kill of the active relay", format!("{:.2}", per(repeated, relay_kills)));
        let mut bursts = self.audit.bursts.clone();
        bursts.sort_by_key(|&(_, rows)| std::cmp::Reverse(rows));
        let largest = bursts.iter().take(5).map(|&(at, rows)| format!("{rows} at {:.0} s", (self.seconds_at)(at)));
        let largest: Vec<String> = largest.collect();
        line("bursts of duplicates", format!("{}, the largest: {}", bursts.len(), largest.join(", ")));
        let (longest_stall, at) = self.longest_stall;
        line("longest time without a delivery", format!("{:.1} s, until {at:.0} s", longest_stall.as_secs_f64()));
        line("longest fast shutdown of Postgres", format!("{:.1} s", self.shutdown_longest.as_secs_f64()));
        line("longest shutdown of a relay after SIGTERM", format!("{:.1} s", self.stop_longest.as_secs_f64()));
        line("starts of a relay", self.starts.to_string());
        line("largest resident memory of a relay", format!("{:.1} MiB", self.memory_peak as f64 / 1_048_576.0));
        for (name, count) in self.counted {
            line(&format!("log lines: {name}"), count.to_string());
        }
        let _ = writeln!(text, "\n## Faults\n\n| fault | times |\n| --- | --- |");
        let mut counts = BTreeMap::<&str, usize>::new();
        for fault in self.injected {
            *counts.entry(fault.name()).or_default() += 1;
        }
        for (name, count) in counts {
            let _ = writeln!(text, "| {name} | {count} |");
        }
        if !self.findings.is_empty() {
            let _ = writeln!(text, "\n## Violations\n");
            for finding in self.findings {
                let _ = writeln!(text, "- {finding}");
            }
        }
        if !self.audit.is_good() {
            let _ = writeln!(text, "\n## Rows\n\n```text\n{report}\n```");
        }
        text
    }
}

fn per(count: usize, by: usize) -> f64 {
    count as f64 / by.max(1) as f64
}

/// Returns the commit under test, if the source tree is a Git repository.
fn commit() -> String {
    let mut git = std::process::Command::new("git");
    let output = git.args(["describe", "--always", "--dirty"]).current_dir(repository()).output();
    let said = output.ok().filter(|output| output.status.success());
    said.map_or("no commit".to_owned(), |output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

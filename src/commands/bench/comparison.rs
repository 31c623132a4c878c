//! Formats the results of `walpost bench --compare-producers` side by side. It performs no I/O.

use std::fmt;

use serde_json::{Value, json};

use super::report::{BacklogResult, BenchReport, Bottleneck, SHORT_DRAIN_ADVICE};
use crate::status::human_count;

/// The results of the same measurements with both producers.
pub(super) struct Comparison<'a> {
    pub librdkafka: &'a BenchReport,
    pub direct: &'a BenchReport,
}

impl Comparison<'_> {
    pub(super) fn to_json(&self) -> Value {
        json!({ "librdkafka": self.librdkafka.to_json(), "direct": self.direct.to_json() })
    }
}

impl fmt::Display for Comparison<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{:<34}{:>12}{:>12}", "kafka.producer", "librdkafka", "direct")?;
        let mut row = |label: &str, cell: &dyn Fn(&BenchReport) -> Option<String>| {
            let Some((librdkafka, direct)) = cell(self.librdkafka).zip(cell(self.direct)) else { return Ok(()) };
            writeln!(f, "{label:<34}{librdkafka:>12}{direct:>12}")
        };
        let rounded = |value: f64| human_count(value.round() as u64);
        row("backlog, rows/s", &|report| Some(rounded(report.backlog.as_ref()?.rows_a_second())))?;
        row("backlog, bottleneck", &|report| {
            Some(Bottleneck::of(report.backlog.as_ref()?.shares).as_str().to_owned())
        })?;
        row("steady load, commits/s", &|report| Some(rounded(report.steady.as_ref()?.reached)))?;
        for (name, share) in [("p50", 0.5), ("p99", 0.99)] {
            row(&format!("commit to acknowledgement, {name} ms"), &|report| {
                Some(format!("{:.1}", report.steady.as_ref()?.latencies.quantile(share).as_secs_f64() * 1e3))
            })?;
        }
        let reports = [self.librdkafka, self.direct];
        if reports.iter().filter_map(|report| report.backlog.as_ref()).any(BacklogResult::is_too_short) {
            writeln!(f, "\n{SHORT_DRAIN_ADVICE}")?;
        }
        if reports.iter().filter_map(|report| report.steady.as_ref()).any(|it| !it.kept_up()) {
            writeln!(f, "\nThe writers did not reach --rate. Lower it, or raise --writers.")?;
        }
        writeln!(
            f,
            "\nThe difference grows with the number of partitions, so set --partitions to that of all your topics."
        )
    }
}

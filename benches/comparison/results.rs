//! Stores the results as JSON lines in the target directory. Each result is appended when its run ends, so a later
//! failure or interruption does not lose it.

use std::collections::HashSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::drain::Figures;
use super::spec::Spec;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    pub spec: Spec,
    /// The time of the run, in seconds since 1970.
    pub at_s: u64,
    /// The commit from which the measured binary of walpost was built.
    pub revision: String,
    pub figures: Figures,
}

pub struct Results {
    path: PathBuf,
    pub all: Vec<Outcome>,
}

impl Results {
    /// Reads the results from a file, which may be missing. An invalid line is reported and skipped.
    pub fn open(path: &Path) -> Results {
        let text = fs::read_to_string(path).unwrap_or_default();
        let mut all = Vec::new();
        for (number, line) in text.lines().enumerate() {
            match serde_json::from_str(line) {
                Ok(outcome) => all.push(outcome),
                Err(error) => eprintln!("bench: {}:{}: skipped an invalid line: {error}", path.display(), number + 1),
            }
        }
        Results { path: path.to_owned(), all }
    }

    pub fn add(&mut self, outcome: Outcome) {
        let mut file = fs::OpenOptions::new().create(true).append(true).open(&self.path).expect("the file of results");
        writeln!(file, "{}", serde_json::to_string(&outcome).expect("JSON")).expect("free disk space for a result");
        self.all.push(outcome);
    }

    /// Deletes all runs of some measurements from the file.
    pub fn remove(&mut self, is_obsolete: impl Fn(&Spec) -> bool) {
        self.all.retain(|outcome| !is_obsolete(&outcome.spec));
        let lines = self.all.iter().map(|outcome| serde_json::to_string(outcome).expect("JSON") + "\n");
        fs::write(&self.path, lines.collect::<String>()).expect("a writable file of results");
    }

    /// Returns each measurement once, in the order of the first runs.
    pub fn specs(&self) -> impl Iterator<Item = &Spec> {
        let mut seen = HashSet::new();
        self.all.iter().map(|outcome| &outcome.spec).filter(move |spec| seen.insert(*spec))
    }

    /// Returns the most recent measurement of a load, whatever its length.
    pub fn latest_spec(&self, load: &Spec) -> Option<&Spec> {
        self.all.iter().map(|outcome| &outcome.spec).rfind(|spec| spec.is_like(load))
    }

    /// Returns the median of a figure in the most recent measurement of a load.
    pub fn latest(&self, load: &Spec, figure: &str) -> Option<f64> {
        self.median(self.latest_spec(load)?, figure)
    }

    /// Returns whether the median latencies of a load's runs differ more than tenfold, so that they allow no comparison.
    pub fn is_unstable(&self, load: &Spec) -> bool {
        self.latest_spec(load).and_then(|spec| self.spread(spec, "p50_ms")).is_some_and(|it| it.high > 10.0 * it.low)
    }

    pub fn median(&self, spec: &Spec, figure: &str) -> Option<f64> {
        self.spread(spec, figure).map(|spread| spread.median)
    }

    /// Returns the number of recorded runs of a measurement.
    pub fn count(&self, spec: &Spec) -> usize {
        self.all.iter().filter(|outcome| outcome.spec == *spec).count()
    }

    /// Returns the median, minimum and maximum of a figure.
    pub fn spread(&self, spec: &Spec, figure: &str) -> Option<Spread> {
        let of_spec = self.all.iter().filter(|outcome| outcome.spec == *spec);
        let mut values: Vec<f64> = of_spec.filter_map(|outcome| outcome.figures.get(figure).copied()).collect();
        values.sort_by(f64::total_cmp);
        let (low, high) = (*values.first()?, *values.last()?);
        let middle = values.len() / 2;
        let median = if values.len() % 2 == 1 { values[middle] } else { (values[middle - 1] + values[middle]) / 2.0 };
        Some(Spread { median, low, high, runs: values.len() })
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Spread {
    pub median: f64,
    pub low: f64,
    pub high: f64,
    pub runs: usize,
}

//! The file of all published figures. A run replaces the lines of its own measurements, and keeps the others.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;

use super::plan::Group;
use super::results::{Results, Spread};
use super::spec::Spec;
use kit::repository;

const HEADER: &str = "measurement,peer,figure,runs,median,lowest,highest,commit";

/// Each line has one figure of one measurement.
pub struct Published {
    lines: Vec<String>,
}

impl Published {
    pub fn path() -> PathBuf {
        repository().join("docs/development/results.csv")
    }

    /// Adds the results to the file. Experiments with additional variables are not published.
    pub fn update(results: &Results) -> io::Result<Published> {
        let mut lines: Vec<String> = fs::read_to_string(Self::path())?.lines().skip(1).map(str::to_owned).collect();
        let is_planned =
            |spec: &&Spec| spec.variables.is_empty() || spec.has_lz4() || Group::of(spec) == Group::Visibility;
        for spec in results.specs().filter(is_planned) {
            let key = key(spec);
            lines.retain(|line| !line.starts_with(&key));
            let last = results.all.iter().rfind(|outcome| outcome.spec == *spec).expect("a run of the measurement");
            for figure in last.figures.keys() {
                let Spread { median, low, high, runs } = results.spread(spec, figure).expect("a measured figure");
                lines.push(format!("{key}{figure},{runs},{median:.2},{low:.2},{high:.2},{}", last.revision));
            }
        }
        fs::write(Self::path(), format!("{HEADER}\n{}\n", lines.join("\n")))?;
        Ok(Published { lines })
    }

    pub fn median(&self, spec: &Spec, figure: &str) -> Option<f64> {
        let start = format!("{}{figure},", key(spec));
        let rest = self.lines.iter().find_map(|line| line.strip_prefix(&start))?;
        rest.split(',').nth(1)?.parse().ok()
    }

    /// Returns the commits of walpost that were measured.
    pub fn commits(&self) -> BTreeSet<&str> {
        self.lines.iter().filter_map(|line| line.rsplit(',').next()).collect()
    }
}

fn key(spec: &Spec) -> String {
    format!("{},{},", spec.title(), spec.peer.name())
}

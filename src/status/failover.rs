//! Reports what follows a failover or a lost slot: automatic recoveries and phantoms. Neither changes the state.

use std::fmt;
use std::time::SystemTime;

use prometheus::{IntCounter, IntCounterVec, Opts, Registry};
use serde::{Deserialize, Serialize};

use super::Telemetry;
use super::metrics::add;
use crate::units::{counted, utc};

/// The values of the label `cause`.
const RECOVERY_CAUSES: [&str; 4] = ["failover", "invalidated", "dropped", "publication_changed"];

/// The field `last_recovery` of the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryStatus {
    pub cause: String,
    /// The number of rows that were published from the table.
    pub rows: u64,
    /// When the recovery ended, in UTC.
    pub at: String,
}

/// The field `phantoms` of the status, which describes the last failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PhantomStatus {
    pub records: u64,
    /// When a relay first streamed from the new primary, in UTC.
    pub at: String,
    /// Why there may be more phantoms than `records`.
    pub error: Option<String>,
}

pub(super) struct FailoverMetrics {
    recoveries: IntCounterVec,
    phantoms: IntCounter,
}

impl FailoverMetrics {
    pub(super) fn new(registry: &Registry) -> FailoverMetrics {
        let opts = Opts::new("walpost_auto_recoveries_total", "Recoveries that the relay completed by itself.");
        let recoveries = add(registry, IntCounterVec::new(opts, &["cause"]));
        for cause in RECOVERY_CAUSES {
            recoveries.with_label_values(&[cause]);
        }
        let help = "Records in Kafka whose transactions Postgres lost in a failover.";
        FailoverMetrics { recoveries, phantoms: add(registry, IntCounter::new("walpost_phantom_records_total", help)) }
    }
}

impl Telemetry {
    /// Reports a completed automatic recovery. `cause` is `failover`, `invalidated` or `dropped`.
    pub fn recovered(&self, cause: &'static str, rows: u64) {
        debug_assert!(RECOVERY_CAUSES.contains(&cause), "{cause} is a known cause");
        self.metrics.failover.recoveries.with_label_values(&[cause]).inc();
        let recovery = RecoveryStatus { cause: cause.to_owned(), rows, at: utc(SystemTime::now()) };
        self.update(|status| status.last_recovery = Some(recovery));
    }

    /// Reports the phantoms of a failover, of which no relay had counted `new_records` before.
    pub fn phantoms(&self, phantoms: PhantomStatus, new_records: u64) {
        self.metrics.failover.phantoms.inc_by(new_records);
        self.update(|status| {
            if status.phantoms.as_ref().is_none_or(|shown| shown.at <= phantoms.at) {
                status.phantoms = Some(phantoms);
            }
        });
    }
}

impl fmt::Display for RecoveryStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} published from the table at {} (cause: {})", counted(self.rows, "row"), self.at, self.cause)
    }
}

impl fmt::Display for PhantomStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = &self.at;
        let records = counted(self.records, "record");
        match (self.records, &self.error) {
            (0, None) => write!(f, "none after the failover at {at}"),
            (0, Some(error)) => write!(f, "unknown after the failover at {at}: {error}"),
            (_, None) => write!(f, "{records} after the failover at {at}; see `walpost phantoms`"),
            (_, Some(error)) => write!(f, "at least {records} after the failover at {at}: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{ProcessStatus, facts, page};

    #[test]
    fn the_recovery_and_the_phantoms_of_any_shard_are_shown() {
        let shards = [0, 1].map(|index| Telemetry::of_shard("1.2.3", &[], Some(index)));
        let process = ProcessStatus::of(shards[0].clone(), "");
        process.show(shards.to_vec());
        shards[1].recovered("failover", 7);
        shards[0].phantoms(PhantomStatus { records: 3, ..PhantomStatus::default() }, 2);
        let status = process.status();
        assert_eq!(status.last_recovery, status.shards[1].last_recovery);
        for text in [format!("{:?}", facts(&status)), page::main(&status)] {
            assert!(text.contains("7 rows published from the table") && text.contains("3 records after"), "{text}");
        }
        let metrics = process.metrics_text().unwrap();
        for line in [
            "walpost_auto_recoveries_total{cause=\"failover\",shard=\"1\"} 1",
            "walpost_auto_recoveries_total{cause=\"dropped\",shard=\"1\"} 0",
            "walpost_phantom_records_total{shard=\"0\"} 2",
        ] {
            assert!(metrics.contains(line), "{line} in {metrics}");
        }
    }
}

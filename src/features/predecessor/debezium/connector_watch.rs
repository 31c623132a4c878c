//! Notices if a connector that `walpost take-over` has replaced reads its slot again. It runs no statement once those
//! slots have been dropped.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::features::predecessor::debezium::take_over::TakeOver;
use crate::postgres::{Client, QueryError};
use crate::status::Telemetry;

/// Watches the slots of the replaced connectors during one session.
pub(crate) struct ConnectorWatch {
    telemetry: Arc<Telemetry>,
    take_over: TakeOver,
    warned: BTreeSet<String>,
}

impl ConnectorWatch {
    pub(crate) fn new(telemetry: Arc<Telemetry>, take_over: TakeOver) -> ConnectorWatch {
        ConnectorWatch { telemetry, take_over, warned: BTreeSet::new() }
    }

    pub(crate) async fn poll(&mut self, client: &Client) -> Result<(), QueryError> {
        let found = self.take_over.check_connectors(client).await?;
        self.take_over.connectors.retain(|slot, _| found.contains_key(slot));
        let mut restarted = 0;
        for (slot, diagnosis) in found {
            let Some(diagnosis) = diagnosis else { continue };
            restarted += 1;
            if self.warned.insert(slot) {
                tracing::warn!("events may be published twice and out of order, because {diagnosis}");
            }
        }
        self.telemetry.metrics.connectors_restarted.set(restarted);
        Ok(())
    }
}

impl Drop for ConnectorWatch {
    /// Only the leader reports the metric.
    fn drop(&mut self) {
        self.telemetry.metrics.connectors_restarted.set(0);
    }
}

//! The state of the rings of partitions that this process turns.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::diagnosis::Diagnosis;

/// An entry of the field `rings` of the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RingStatus {
    pub table: String,
    /// The partition that receives new rows.
    pub current: Option<String>,
    pub partitions: usize,
    pub empty_partitions: usize,
}

impl fmt::Display for RingStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RingStatus { table, partitions, empty_partitions, .. } = self;
        let current = self.current.as_deref().unwrap_or("an unknown partition");
        write!(f, "new rows of {table} go to {current}; empty partitions: {empty_partitions} of {partitions}")
    }
}

/// What cleanup has found in one ring.
pub struct RingReport {
    pub status: RingStatus,
    /// The reason why the ring has stopped turning or emptying.
    pub stall: Option<Diagnosis>,
}

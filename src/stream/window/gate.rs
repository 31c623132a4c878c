//! The interface through which a feature can hold back a record before the sink gets it.

use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::message::router::Record;

/// Decides whether records may be sent. It must never wait, because it runs in the main loop.
pub trait RecordGate: Send + Sync {
    fn admit(&self, record: &Record, now: Instant) -> GateDecision;
}

/// Whether a record may be sent.
pub enum GateDecision {
    Admitted,
    /// This record and all later ones may be sent.
    Open,
    /// The check is in progress, so the record must be offered again.
    Wait,
    Refused(Diagnosis),
}

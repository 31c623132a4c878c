//! The interface through which a feature checks a topic before the sink gets its first record. A publisher has at most
//! one gate, and asks it again every few milliseconds while a topic waits. It therefore suits only short checks.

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
    /// This record and all later ones may be sent, so the publisher drops the gate.
    Open,
    /// The check is in progress, so the record must be offered again. Until then, the sink holds its topic's records.
    Wait,
    /// The record must not be sent, which stops the publisher.
    Refused(Diagnosis),
}

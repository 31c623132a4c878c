//! Rows that continue a trace, from their commit to the broker's acknowledgement.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::SystemTime;

use crate::kafka::Ticket;
use crate::message::router::Record;
use crate::status::{Telemetry, Trace, Traces};

const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";

/// The records that are out and belong to a trace. Empty where nobody wants traces.
pub(super) struct Spans {
    traces: Option<Arc<Traces>>,
    out: HashMap<Ticket, (Trace, Arc<str>, Option<String>)>,
    /// Of records that were never acknowledged, because they were parked or skipped, some are left over.
    most: usize,
    id_header: String,
}

impl Spans {
    pub(super) fn new(telemetry: &Telemetry, window: usize, id_header: &str) -> Spans {
        let (traces, id_header) = (telemetry.traces(), id_header.to_owned());
        Spans { traces, out: HashMap::new(), most: window.saturating_mul(2), id_header }
    }

    /// A record goes out.
    pub(super) fn begin(&mut self, ticket: Ticket, record: &Record) {
        let Some(traces) = &self.traces else { return };
        let text = |name| record.header(name).and_then(|value| std::str::from_utf8(value).ok());
        let trace = text(TRACEPARENT).and_then(|parent| traces.of(parent, text(TRACESTATE)));
        let Some(trace) = trace else { return };
        if self.out.len() >= self.most {
            self.out.clear();
        }
        self.out.insert(ticket, (trace, record.topic.clone(), text(&self.id_header).map(str::to_owned)));
    }

    /// It was acknowledged.
    pub(super) fn end(&mut self, ticket: Ticket, committed: Option<SystemTime>) {
        if self.out.is_empty() {
            return;
        }
        if let (Some((trace, topic, id)), Some(traces), Some(committed)) =
            (self.out.remove(&ticket), &self.traces, committed)
        {
            traces.published(&trace, &topic, id, committed);
        }
    }
}

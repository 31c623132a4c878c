//! The results that the engine hands to the sink, and their conversion to a report for each record.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use crate::diagnosis::Diagnosis;
use crate::kafka::direct::batch::RecordBatch;
use crate::kafka::mailbox::{DeliveredReport, FailedReport, MailboxContents};

/// Something that the sink must learn.
#[derive(Debug)]
pub enum Outcome {
    Stored {
        tickets: Vec<usize>,
        offset: i64,
        broker: i32,
    },
    Failed {
        topic: Arc<str>,
        records: RecordBatch,
        tickets: Vec<usize>,
        may_be_stored: bool,
        cause: Cause,
    },
    /// A broker has delayed the producer because of a quota. The time is zero if it rejected records instead.
    Throttled(Duration),
    /// A broker has answered with an error after which the batch is sent again.
    Retried {
        broker: i32,
        error: String,
    },
    /// The cluster has refused to assign a producer id. The request is repeated.
    NoProducerId(Code),
}

/// Why a batch has failed.
#[derive(Debug)]
pub struct Cause {
    pub(super) code: Code,
    /// A text that applies to every record.
    pub(super) detail: Option<String>,
    /// The records that the broker has named, by position and in that order, each with its text. If there are any, the
    /// other records are not at fault.
    pub(super) culprits: Vec<(usize, String)>,
}

impl Cause {
    pub(super) fn new(code: Code, detail: Option<String>) -> Cause {
        Cause { code, detail, culprits: Vec::new() }
    }

    fn of_record(&self, position: usize) -> (Code, Option<String>) {
        match self.culprits.binary_search_by_key(&position, |(position, _)| *position) {
            Ok(index) => (self.code, Some(self.culprits[index].1.clone())),
            Err(_) if self.culprits.is_empty() => (self.code, self.detail.clone()),
            Err(_) if injected_bug!(BlamesEveryRecord) => (self.code, Some(self.culprits[0].1.clone())),
            Err(_) => (Code::InvalidDifferentRecord, None),
        }
    }
}

impl Outcome {
    /// Adds the outcome to the inbox of the sink.
    pub fn report(self, generation: u32, at: Instant, inbox: &mut MailboxContents) {
        match self {
            Outcome::Stored { tickets, offset, broker } => {
                for (position, ticket) in (0..).zip(tickets) {
                    let offset = offset.saturating_add(position);
                    inbox.delivered.push(DeliveredReport { generation, ticket, offset, broker: Some(broker), at });
                }
            }
            Outcome::Failed { topic, records, tickets, may_be_stored, cause } => {
                let first = inbox.failed.len();
                for (position, (ticket, record)) in tickets.into_iter().zip(records.decode(&topic)).enumerate() {
                    let (code, detail) = cause.of_record(position);
                    let report = FailedReport::new(generation, ticket, code, record);
                    inbox.failed.push(FailedReport { detail, possibly_persisted: may_be_stored, ..report });
                }
                // The sink logs the first report as the reason for the restart.
                inbox.failed[first..].sort_by_key(|report| report.code == Code::InvalidDifferentRecord);
            }
            Outcome::NoProducerId(code) => inbox.error = Some(crate::kafka::refusal::no_producer_id(code)),
            Outcome::Throttled(delay) => inbox.add_throttle(delay),
            Outcome::Retried { broker, error } => _ = inbox.broker_errors.insert(broker, Diagnosis::new(error, "")),
        }
    }
}

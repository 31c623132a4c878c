//! Implements `run --until-caught-up --to-stdout`, for testing an application without Kafka. The records go to a mock
//! broker in this process, and are then read back and printed as JSON lines in commit order.
//!
//! The relay is real, so the slot advances. The command therefore refuses to run if brokers are configured, or if the
//! slot has published to a real cluster.

use std::io::Write;

use serde_json::{Map, json};

use super::RunArgs;
use crate::config::{Settings, TopicsCreate};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::mock_broker::MockBroker;
use crate::kafka::reading::consumer::{self, ConsumedRecord};
use crate::pgoutput::JsonColumnValue;
use crate::status::Events;

/// Relays the pending rows to the mock broker, and prints their records.
pub(crate) async fn run(mut settings: Settings, args: &RunArgs, out: &mut (dyn Write + Send)) -> Fallible {
    if let Some(brokers) = &settings.kafka.brokers {
        return Err(Failure::new(
            FailureKind::Usage,
            format!(
                "--to-stdout is for use without Kafka, but kafka.brokers is set to {brokers}, which would not receive \
                 these records"
            ),
            "unset the brokers (including KAFKA_BOOTSTRAP_SERVERS and KAFKA_BROKERS), or omit --to-stdout",
        ));
    }
    let broker = MockBroker::start().map_err(|error| Failure::caused_by(FailureKind::Bug, error))?;
    settings.kafka = crate::config::Kafka { brokers: Some(broker.brokers()), ..Default::default() };
    settings.topics.create = TopicsCreate::Broker;
    // The mock broker does not answer the request that looks for further brokers.
    settings.topics.allow_single_replica = true;
    settings.http.listen = None;
    let token = settings.headers.token.clone();
    let brokers = broker.brokers();
    // The slot may have advanced even if the run fails, so the records are printed in any case.
    let outcome = super::run(settings, args, Events::default()).await;
    let read = tokio::task::spawn_blocking(move || consumer::everything(&brokers)).await;
    let mut records = read
        .expect("reading does not panic")
        .map_err(|error| Failure::caused_by(FailureKind::Bug, error).context("cannot read the records back"))?;
    // Only the token determines the order across topics and partitions.
    records.sort_by(|a, b| a.header(&token).cmp(&b.header(&token)));
    for record in &records {
        writeln!(out, "{}", json(record))?;
    }
    outcome
}

/// Formats a record in the same way as `tail --json`.
fn json(record: &ConsumedRecord) -> serde_json::Value {
    let text = |bytes: Option<&Vec<u8>>| json!(JsonColumnValue::of(bytes.map(Vec::as_slice)));
    let headers: Map<_, _> = record.headers.iter().map(|(name, value)| (name.clone(), text(value.as_ref()))).collect();
    json!({
        "topic": record.topic,
        "key": text(record.key.as_ref()),
        "headers": headers,
        "value": text(record.value.as_ref()),
    })
}

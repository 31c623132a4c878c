//! Implements `run --to-stdout`, for developing and testing an application without Kafka. The records go to a mock broker
//! in this process, and are then read back and printed as JSON lines. A run that catches up prints them at its end, in
//! commit order. Any other prints them as they arrive, which preserves the order of each key.
//!
//! The relay is real, so the slot advances. The command therefore refuses to run if brokers are configured, or if the
//! slot has published to a real cluster.

use std::cell::Cell;
use std::io::Write;
use std::time::Duration;

use serde_json::{Map, json};
use tokio::time::sleep;

use super::RunArgs;
use crate::config::{Settings, TopicsCreate};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::mock_broker::MockBroker;
use crate::kafka::reading::consumer::{ClusterReader, ConsumedRecord, ReadError};
use crate::pgoutput::JsonColumnValue;
use crate::status::Events;

const READ_EVERY: Duration = Duration::from_millis(100);

/// Relays the rows to the mock broker, and prints their records.
pub(crate) async fn run(
    mut settings: Settings,
    args: &RunArgs,
    events: Events,
    out: &mut (dyn Write + Send),
) -> Fallible {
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
    if args.until_caught_up {
        settings.http.listen = None;
    }
    let token = settings.headers.token.clone();
    let reader = ClusterReader::new(&broker.brokers()).map_err(unreadable)?;
    let has_ended = Cell::new(false);
    // The slot may have advanced even if the run fails, so the records are printed in any case.
    let relay = async {
        let outcome = super::run(settings, args, events).await;
        has_ended.set(true);
        Ok(outcome)
    };
    let (outcome, ()) = tokio::try_join!(relay, print(reader, args, &token, &has_ended, out))?;
    outcome
}

/// Prints records until the relay has ended and none is left. `token` names the header with their order.
async fn print(
    mut reader: ClusterReader,
    args: &RunArgs,
    token: &str,
    has_ended: &Cell<bool>,
    out: &mut (dyn Write + Send),
) -> Fallible {
    loop {
        sleep(READ_EVERY).await;
        let is_last = has_ended.get();
        if args.until_caught_up && !is_last {
            continue;
        }
        let read;
        (read, reader) =
            tokio::task::spawn_blocking(move || (reader.new_records(), reader)).await.expect("reading does not panic");
        let mut records = match read {
            Ok(records) => records,
            Err(error) if is_last => return Err(unreadable(error)),
            Err(error) => {
                tracing::warn!("{}", unreadable(error));
                continue;
            }
        };
        // Only the token determines the order across topics and partitions.
        records.sort_by(|a, b| a.header(token).cmp(&b.header(token)));
        for record in &records {
            writeln!(out, "{}", json(record))?;
        }
        out.flush()?;
        if is_last {
            return Ok(());
        }
    }
}

fn unreadable(error: ReadError) -> Failure {
    Failure::caused_by(FailureKind::Bug, error).context("cannot read the records back")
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

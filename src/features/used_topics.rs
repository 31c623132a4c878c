//! Tells the operator about topics in use that have got more partitions, or that lack replicas. Neither stops an event.
//!
//! [`TopicWatch`] runs beside a session, as a field of its `ControlContext`. It also keeps the sink's placements and
//! `walpost.topics` equal.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::database::state::topics::{self, UsedTopics};
use crate::diagnosis::Diagnosis;
use crate::kafka::placement::{GrownTopic, Placements};
use crate::kafka::refusal::ALLOW_SINGLE_REPLICA;
use crate::postgres::{Client, QueryError};
use crate::status::{Telemetry, WarningKind};
use crate::units::list_first;

/// The interval at which the placements of other shards are loaded.
const LOAD_EVERY: Duration = Duration::from_secs(60);
/// This interval applies while an operator may accept added partitions.
const LOAD_GROWN_EVERY: Duration = Duration::from_secs(2);

/// The number of topics that a message names.
const SHOWN: usize = 10;

/// Saves, loads and reports the placements during one session.
pub(crate) struct TopicWatch {
    outbox_name: String,
    placements: Arc<Placements>,
    telemetry: Arc<Telemetry>,
    loaded_at: Instant,
}

impl TopicWatch {
    /// This must precede the session's first record.
    pub(crate) async fn begin(
        client: &Client,
        outbox_name: &str,
        placements: Arc<Placements>,
        telemetry: Arc<Telemetry>,
    ) -> Result<TopicWatch, QueryError> {
        topics::load(client, outbox_name, &placements).await?;
        Ok(TopicWatch { outbox_name: outbox_name.to_owned(), placements, telemetry, loaded_at: Instant::now() })
    }

    pub(crate) async fn poll(&mut self, client: &Client) -> Result<(), QueryError> {
        let (unsaved, grown) = (self.placements.unsaved(), self.placements.grown());
        if !unsaved.is_empty() {
            topics::save(client, &self.outbox_name, &unsaved).await?;
        }
        let load_every = if grown.is_empty() { LOAD_EVERY } else { LOAD_GROWN_EVERY };
        if !unsaved.is_empty() || self.loaded_at.elapsed() >= load_every {
            topics::load(client, &self.outbox_name, &self.placements).await?;
            self.loaded_at = Instant::now();
        }
        self.telemetry.set_warning(WarningKind::AddedPartitions, added_partitions(&grown));
        self.telemetry.set_warning(WarningKind::SingleReplica, single_replica(&self.placements.unreplicated()));
        Ok(())
    }
}

/// Compares the stored numbers of partitions with the `real` ones.
pub(crate) fn grown(used: &UsedTopics, real: &BTreeMap<Arc<str>, u32>) -> Vec<GrownTopic> {
    let compared = used.iter().filter_map(|(name, topic)| {
        let (key_partitions, partitions) = (topic.placement.partitions?, *real.get(name)?);
        Some(GrownTopic { name: name.clone(), key_partitions, partitions })
    });
    compared.filter(|topic| topic.key_partitions < topic.partitions).collect()
}

pub(crate) fn added_partitions(grown: &[GrownTopic]) -> Option<Diagnosis> {
    let first = grown.first()?;
    let each = grown.iter().map(|it| format!("{} of {} in {}", it.key_partitions, it.partitions, it.name));
    Some(Diagnosis::new(
        format!(
            "partitions were added, and walpost keeps each key in its former partition, so it uses only {}",
            some_of(each)
        ),
        format!(
            "when the consumers have caught up, run `walpost setup --accept-partitions {}` to move the keys; the relay \
             can keep running",
            first.name
        ),
    ))
}

/// Describes topics that have a single replica in a cluster of several brokers.
pub(crate) fn single_replica(topics: &[Arc<str>]) -> Option<Diagnosis> {
    if topics.is_empty() {
        return None;
    }
    let names = some_of(topics.iter());
    Some(Diagnosis::new(
        format!("the cluster has several brokers, but these topics have a single replica: {names}"),
        format!(
            "give every partition of these topics more replicas with kafka-reassign-partitions.sh, or \
             {ALLOW_SINGLE_REPLICA}"
        ),
    ))
}

/// Lists the first of several topics, and counts the others.
pub(crate) fn some_of(topics: impl ExactSizeIterator<Item: Display>) -> String {
    list_first(topics, SHOWN)
}

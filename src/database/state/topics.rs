//! `walpost.topics` lists the topics to which an outbox has published, each with the number of partitions over which its
//! keys are hashed. Relays write it. Every command that publishes or searches reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::json;

use super::shard_layout::{self, ShardState};
use crate::config::Settings;
use crate::failure::Fallible;
use crate::kafka::KafkaSink;
use crate::kafka::placement::{Placement, Placements, UnsavedPlacement};
use crate::postgres::{Client, QueryError, query};
use crate::status::metrics::OTHER;

const WHAT: &str = "walpost.topics";

/// One topic of an outbox.
#[derive(Debug, Default)]
pub(crate) struct UsedTopic {
    pub placement: Placement,
    /// Every number of partitions over which walpost has hashed the topic's keys.
    pub all_partitions: BTreeSet<u32>,
}

/// The topics of an outbox, by name.
pub(crate) type UsedTopics = BTreeMap<Arc<str>, UsedTopic>;

pub(crate) async fn read(client: &Client, outbox_name: &str) -> Result<UsedTopics, QueryError> {
    let layout = shard_layout::read(client, outbox_name).await?;
    let shards = layout.in_state(ShardState::Closing).chain(layout.in_state(ShardState::Open));
    let slots = Vec::from_iter(shards.map(|shard| shard.slot.as_str()).chain([outbox_name]));
    let rows: Vec<(String, String, Option<i64>, Vec<i64>)> =
        query::read(client, WHAT).all(statement!(topics, all), &[&outbox_name, &slots, &OTHER]).await?;
    let mut topics = UsedTopics::new();
    for (name, id, partitions, former) in rows {
        let count = |number: i64| u32::try_from(number).ok();
        let placement = Placement { id, partitions: partitions.and_then(count) };
        let all_partitions = former.into_iter().chain(partitions).filter_map(count).collect();
        topics.insert(name.into(), UsedTopic { placement, all_partitions });
    }
    Ok(topics)
}

/// Gives a sink the stored placements.
pub(crate) async fn load(client: &Client, outbox_name: &str, placements: &Placements) -> Result<(), QueryError> {
    let topics = read(client, outbox_name).await?;
    placements.load(topics.into_iter().map(|(name, topic)| (name, topic.placement)).collect());
    Ok(())
}

/// Starts the sink of a command, which puts each key where the relay does.
pub(crate) async fn start_sink(client: &Client, settings: Arc<Settings>) -> Fallible<KafkaSink> {
    let sink = KafkaSink::start(settings.clone())?;
    match load(client, settings.postgres.outbox_name(), &sink.placements()).await {
        // The command's own check of the schema says what is missing.
        Err(error) if error.is_absent() => {}
        loaded => loaded?,
    }
    Ok(sink)
}

/// Saves placements, except those that another process has changed. The write becomes durable with the next checkpoint.
pub(crate) async fn save(client: &Client, outbox_name: &str, unsaved: &[UnsavedPlacement]) -> Result<(), QueryError> {
    let changes = unsaved.iter().map(|UnsavedPlacement { topic, saved, current }| {
        json!({
            "topic": &**topic,
            "id": current.id,
            "partitions": current.partitions,
            "saved_id": saved.as_ref().map(|saved| &saved.id),
            "saved_partitions": saved.as_ref().and_then(|saved| saved.partitions),
        })
    });
    let changes = json!(Vec::from_iter(changes)).to_string();
    query::write(client, WHAT).execute(statement!(topics, save), &[&outbox_name, &changes]).await.map(drop)
}

/// Lets the keys of these topics move to all partitions that the topics have now.
pub(crate) async fn accept_partitions(client: &Client, outbox_name: &str, topics: &[&str]) -> Result<(), QueryError> {
    query::write(client, WHAT).execute(statement!(topics, accept), &[&outbox_name, &topics]).await.map(drop)
}

pub(crate) async fn forget(client: &Client, outbox_name: &str) -> Result<(), QueryError> {
    query::write(client, WHAT).execute(statement!(topics, forget), &[&outbox_name]).await.map(drop)
}

//! Describes the phantoms of a failover from what Postgres knows about it. This changes nothing.

use std::sync::Arc;

use regex_lite::Regex;

use crate::catalog::history::timelines;
use crate::catalog::{self, checkpoint};
use crate::config::{OnPoison, Outbox, Table};
use crate::kafka::read_back::phantoms::PhantomQuery;
use crate::message::outbox::{Field, Mapping};
use crate::names::TableName;
use crate::postgres::{Client, ConnectError, Connector, QueryError};
use crate::status::metrics::OTHER;
use crate::store::failovers::{self, Failover, FailoverHistory};

/// Why Postgres could not describe a failover.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FailoverError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("the server's history does not include timeline {0}; compare the topics with the table")]
    NoFork(u32),
}

pub(crate) async fn query(
    client: &Client,
    connector: &Connector,
    config: &Arc<Outbox>,
    history: &FailoverHistory,
    Failover { old, new, count }: &Failover,
) -> Result<PhantomQuery, FailoverError> {
    let (fork, since_ms) = match count {
        Some(count) => (count.fork, count.since_ms),
        None => {
            let ends = timelines::since(connector, old.timeline, new.timeline).await?;
            let end = ends.first().filter(|end| end.timeline == old.timeline);
            let fork = end.ok_or(FailoverError::NoFork(old.timeline))?.lsn;
            (fork, failovers::last_replayed_ms(client, fork).await?.max(old.checkpoint_ms).unwrap_or(old.began_ms))
        }
    };
    let tables = config.sample_tables();
    let mut rows_name_topics = config.messages.prefix.is_some();
    for table in &tables {
        rows_name_topics |= has_topic_column(client, table).await.unwrap_or(true);
    }
    let mut topics = configured_topics(config);
    topics.extend(history.topics.iter().filter_map(|topic| pattern(topic)));
    let checkpoint = checkpoint::read(client, &history.counting_slot).await?;
    Ok(PhantomQuery {
        config: config.clone(),
        cluster_id: checkpoint.and_then(|checkpoint| checkpoint.kafka_cluster_id),
        topics,
        rows_name_topics,
        counts_any_topic: history.topics.contains(OTHER),
        is_sharded: history.is_sharded,
        old_epochs: old.epochs.clone(),
        new_epochs: new.epochs.clone(),
        fork,
        period_ms: since_ms..new.began_ms,
    })
}

/// Returns patterns for the topics that the settings name.
pub(super) fn configured_topics(config: &Outbox) -> Vec<Regex> {
    let dead_letters = (config.on_poison == OnPoison::DeadLetter).then_some(&config.dead_letter.topic);
    let templates = config.list.entries().iter().map(|entry| &entry.settings.topic);
    templates.chain(dead_letters).filter_map(|it| pattern(it)).collect()
}

async fn has_topic_column(client: &Client, config: &Table) -> Option<bool> {
    let lookup = catalog::table(client, &TableName::parse(&config.own.name).ok()?).await.ok()?;
    let mapping = Mapping::of_stream(&Arc::new(lookup.found()?.relation()), config).ok()?;
    Some(mapping.found(Field::Topic).or(mapping.topic_column()).is_some())
}

/// Returns a pattern for all topics that a valid template can produce.
pub(crate) fn pattern(template: &str) -> Option<Regex> {
    let literals = Vec::from_iter(template.split(['{', '}']).step_by(2).map(regex_lite::escape));
    Regex::new(&format!("^{}$", literals.join(".*"))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_matches_only_its_own_topics() {
        let pattern = pattern("app.{tenant}{kind|lower}.v1").unwrap();
        let topics = ["app.eu.order.v1", "app.order.v12", "appxorder.v1", "my.app.order.v1"];
        assert_eq!(topics.map(|topic| pattern.is_match(topic)), [true, false, false, false]);
    }
}

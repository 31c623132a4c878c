//! Describes the phantoms of a failover from what Postgres knows about it. This changes nothing.

use std::collections::HashSet;
use std::sync::Arc;

use regex_lite::Regex;

use crate::config::{OnPoison, Outbox, Table, TableState};
use crate::database::catalog::history::timelines;
use crate::database::catalog::{self, checkpoint};
use crate::database::state::definition::JoinRecord;
use crate::features::phantoms::failovers::{self, Failover, FailoverHistory};
use crate::kafka::reading::phantoms::PhantomQuery;
use crate::message::outbox::{Field, Mapping};
use crate::names::TableName;
use crate::postgres::{Client, ConnectError, Connector, QueryError};
use crate::status::metrics::OTHER;
use crate::units::Lsn;

const SURVIVING_IDS_MAX: usize = 100_000;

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
    outbox: &Arc<Outbox>,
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
    let tables = outbox.sample_tables();
    let mut rows_name_topics = outbox.messages.prefix.is_some();
    for table in &tables {
        rows_name_topics |= has_topic_column(client, table).await.unwrap_or(true);
    }
    let mut topics = configured_topics(outbox);
    topics.extend(history.topics.iter().filter_map(|topic| pattern(topic)));
    let checkpoint = checkpoint::read(client, &history.counting_slot).await?;
    Ok(PhantomQuery {
        outbox: outbox.clone(),
        cluster_id: checkpoint.and_then(|checkpoint| checkpoint.kafka_cluster_id),
        topics,
        rows_name_topics,
        counts_any_topic: history.topics.contains(OTHER),
        is_sharded: history.is_sharded,
        old_epochs: old.epochs.clone(),
        new_epochs: new.epochs.clone(),
        fork,
        surviving_ids: surviving_ids(client, outbox, fork).await?,
        period_ms: since_ms..new.began_ms,
    })
}

/// Returns the message ids in the tables that had not joined at the fork. They may have joined in the lost WAL.
async fn surviving_ids(client: &Client, outbox: &Outbox, fork: Lsn) -> Result<HashSet<String>, QueryError> {
    let mut ids = HashSet::new();
    let joined = JoinRecord::read_all(client, outbox).await?;
    let tables = outbox.tables_where(|table| {
        matches!(table.state, TableState::Waiting(_)) || joined.get(&table.oid).is_some_and(|it| it.position >= fork)
    });
    for inspected in catalog::inspect_tables(client, catalog::server_version(client).await?, tables).await? {
        let mapping = catalog::columns::mapping(&inspected.table, &inspected.facts);
        let Some(id) = mapping.ok().and_then(|mapping| mapping.message_id_sql()) else { continue };
        let name = inspected.facts.sql();
        let limit = SURVIVING_IDS_MAX.saturating_sub(ids.len());
        let select = format!("SELECT ({id})::text FROM {name} WHERE {id} IS NOT NULL LIMIT {limit}");
        // If the table is unreadable, its records are reported as phantoms.
        let found = crate::postgres::query::read(client, &name).all_with("SET LOCAL lock_timeout = '1s'", &select, &[]);
        ids.extend::<Vec<String>>(found.await.unwrap_or_default());
    }
    Ok(ids)
}

/// Returns patterns for the topics that the settings name.
pub(super) fn configured_topics(outbox: &Outbox) -> Vec<Regex> {
    let dead_letters = (outbox.on_poison == OnPoison::DeadLetter).then_some(&outbox.dead_letter.topic);
    let templates = outbox.list.entries().iter().map(|entry| &entry.settings.topic);
    templates.chain(dead_letters).filter_map(|it| pattern(&outbox.topics.prefixed(it))).collect()
}

async fn has_topic_column(client: &Client, table: &Table) -> Option<bool> {
    let lookup = catalog::table(client, &TableName::parse(&table.own.name).ok()?).await.ok()?;
    let mapping = Mapping::of_stream(&Arc::new(lookup.found()?.relation()), table).ok()?;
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

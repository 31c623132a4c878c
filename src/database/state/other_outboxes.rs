//! Finds the other outboxes of a database, so that settings with a missing or a new slot name are not taken for a new
//! outbox.

use serde::Deserialize;

use super::{definition, shard_layout, shards};
use crate::config::{Outbox, RecordSettings, Settings};
use crate::database::catalog::row_filter::RowFilter;
use crate::database::catalog::{self, InspectedTable, slot};
use crate::diagnosis::Diagnosis;
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;

/// An outbox that has a checkpoint.
#[derive(Deserialize)]
struct StoredOutbox {
    /// Its setting `postgres.slot`.
    name: String,
    kafka_cluster_id: Option<String>,
    publication: Option<String>,
    settings: Option<RecordSettings>,
    /// One of the given tables that it serves.
    shared_table: Option<u32>,
}

/// The outboxes of a database, as seen from one set of settings.
pub(crate) struct OtherOutboxes {
    outbox: Outbox,
    /// The tables of the settings that exist.
    tables: Vec<InspectedTable>,
    others: Vec<StoredOutbox>,
    has_own_checkpoint: bool,
}

/// Says whether a command can be meant for an outbox that has not been set up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// It may create an outbox, and even its table.
    Create,
    /// It may concern a table that has no outbox yet.
    Examine,
    /// It works only on an existing outbox.
    Use,
}

impl OtherOutboxes {
    pub(crate) async fn read(client: &Client, settings: &Settings) -> Result<OtherOutboxes, QueryError> {
        let outbox = definition::apply(client, settings).await?;
        let version = catalog::server_version(client).await?;
        let tables = catalog::inspect_tables(client, version, outbox.existing_tables()).await?;
        let has_shards = shard_layout::is_known(client).await?;
        let name = if has_shards { statement!(other_outboxes, of_shard) } else { "c.slot_name" };
        let statement = fill(statement!(other_outboxes, all), &[("outbox_name", &fill(name, &[]))]);
        let oids = Vec::from_iter(tables.iter().map(|table| table.facts.oid));
        let stored: Vec<Json<StoredOutbox>> = match query::checkpoint(client, "read").all(&statement, &[&oids]).await {
            Err(QueryError::NotSetUp { .. }) => Vec::new(),
            stored => stored?,
        };
        let (own, others): (Vec<_>, Vec<_>) =
            stored.into_iter().map(|stored| stored.0).partition(|it| it.name == settings.postgres.outbox_name());
        Ok(OtherOutboxes { outbox, tables, others, has_own_checkpoint: !own.is_empty() })
    }

    /// Returns the slots of all other outboxes.
    pub(crate) fn slots(&self) -> Vec<&str> {
        self.others.iter().map(|other| other.name.as_str()).collect()
    }

    /// Returns the slots of the outboxes that serve one of the tables.
    pub(crate) fn sharing_a_table(&self) -> Vec<&str> {
        self.others.iter().filter(|other| other.shared_table.is_some()).map(|other| other.name.as_str()).collect()
    }

    /// Returns a diagnosis if the settings name no slot, and the default is probably not the intended one.
    pub(crate) async fn unnamed_slot(&self, client: &Client, intent: Intent) -> Result<Option<Diagnosis>, QueryError> {
        let given = &self.outbox.record_settings;
        if given.names_slot || self.has_own_checkpoint {
            return Ok(None);
        }
        let may_mean_any = match intent {
            Intent::Create => false,
            Intent::Examine => !given.names_table && self.tables.is_empty(),
            Intent::Use => !given.names_table,
        };
        let mut slots = self.sharing_a_table();
        if may_mean_any {
            slots = self.slots();
        }
        let Some(first) = slots.first() else { return Ok(None) };
        let default = &self.outbox.postgres.slot;
        let database = catalog::identity(client).await?.database;
        if slot::facts(client, default).await?.is_some_and(|slot| slot.database == Some(database)) {
            return Ok(None);
        }
        let (found, choice) = match slots.len() {
            1 => (format!("a checkpoint for slot {first}"), format!("--slot {first}")),
            _ => (format!("checkpoints for the slots {}", slots.join(", ")), "one of them with --slot".to_owned()),
        };
        Ok(Some(Diagnosis::new(
            format!("postgres.slot is not set, and this database has {found}, but none for the default, {default}"),
            format!("pass {choice}, or use the relay's settings. If you do mean the default, pass --slot {default}"),
        )))
    }

    /// Returns a diagnosis if another slot has published the same rows to the same topics of this Kafka cluster. A new
    /// slot lacks the events that wait in that one, and some of them may be in no table.
    pub(crate) async fn renamed_slot(
        &self,
        client: &Client,
        kafka_cluster: Option<&str>,
    ) -> Result<Option<Diagnosis>, QueryError> {
        for other in &self.others {
            let Some(table) = self.tables.iter().find(|table| Some(table.facts.oid) == other.shared_table) else {
                continue;
            };
            let has_same_cluster = kafka_cluster.is_some() && kafka_cluster == other.kafka_cluster_id.as_deref();
            let changes = self.outbox.changes_since(&other.settings.clone().unwrap_or_default());
            let has_same_topics =
                !changes.iter().any(|change| change.key.ends_with(".topic") || change.key == "topics.prefix");
            if has_same_cluster && has_same_topics && has_same_filter(client, table, other).await? {
                return Ok(Some(renamed(&self.outbox.postgres.slot, &other.name, &table.facts.sql())));
            }
        }
        Ok(None)
    }
}

/// Two filters are comparable only as Postgres prints them, so one that is not in its publication yet differs from all.
async fn has_same_filter(client: &Client, table: &InspectedTable, other: &StoredOutbox) -> Result<bool, QueryError> {
    let without_shard = |filter: Option<&str>| RowFilter::parse(filter.map(shards::reopened)).own;
    let own = without_shard(table.row_filter());
    if own.is_none() && !table.table.own.row_filter.is_empty() {
        return Ok(false);
    }
    let Some(name) = &other.publication else { return Ok(own.is_none()) };
    let version = catalog::server_version(client).await?;
    let publication = catalog::publication(client, version, name, Some(&table.facts)).await?;
    Ok(own == without_shard(publication.as_ref().and_then(|publication| publication.row_filter())))
}

fn renamed(new: &str, old: &str, table: &str) -> Diagnosis {
    Diagnosis::new(
        format!(
            "slot {old} already serves {table} with the same topics. The new slot {new} would omit the events that \
             wait in it, and both would retain WAL"
        ),
        format!(
            "set postgres.slot to {old}, and remove a slot that was created by mistake with `walpost teardown --slot \
             {new}`. To use the new slot on purpose, run `walpost setup --slot {new} --accept-gap`. If it replaces the \
             old one, then run `walpost run --slot {old} --until-caught-up` and `walpost teardown --slot {old}` before \
             you start a relay for the new slot, so that the order is kept; the events in between arrive twice"
        ),
    )
}

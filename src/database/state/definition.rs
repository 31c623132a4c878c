//! `walpost.definitions` stores the columns that walpost has inferred for a table, and the relay's settings for records.
//! Every command maps rows through the stored definition, so that neither a new column, a new release nor the shell in
//! which the command runs changes a record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join3;
use serde::{Deserialize, Serialize};

use super::interval;
use super::shard_layout::{self, ShardState};
use crate::config::{
    ColumnDescription, Columns, Converter, InferredMapping, ListedTable, Outbox, Settings, StoredColumnFacts, Table,
    TableDescription,
};
use crate::database::catalog::checkpoint::{self, Checkpoint};
use crate::database::catalog::{self, TableFacts, columns};
use crate::database::encoding;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, FieldReader, Mapping, column_names};
use crate::names::TableName;
use crate::postgres::query::{self, Json, Params, QueryError};
use crate::postgres::{Client, ErrorKind};

mod joined;
mod known;
mod list;
mod settings;
mod sweep;
mod vanished;

pub(crate) use joined::{JoinRecord, retire, was_served};
pub(crate) use list::{refresh, store_all};
use settings::StoredSettings;
pub(crate) use settings::{changed_settings, complete, store_settings};
use sweep::FinishedSweep;
pub(crate) use sweep::{set_swept_to, swept_to};
pub(crate) use vanished::{emptied_columns, vanished_settings};

const WHAT: &str = "walpost.definitions";
/// The first Postgres version that has the predicate `IS JSON`.
const IS_JSON: u32 = 160_000;

/// The step that stores a definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DefinitionWriter {
    Setup,
    /// A backfill stores only its settings.
    Backfill,
    Relay,
    /// The table has just been created, and later steps of its migration may still add columns.
    Join,
}

/// The stored definition of one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredTableDefinition {
    mapping: InferredMapping,
    /// The column or expression of the message key, whether or not a setting names it.
    key: Option<String>,
    /// The setting `connect.key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_converter: Option<Converter>,
    /// The key's column as it was when `connect.key` was first used. The schema is part of the key, so a migration that
    /// adds NOT NULL or a default would otherwise move every key to another partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_column: Option<ColumnDescription>,
    /// The slots whose first run stopped because a topic's keys would move. Their next run checks the topics again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    refusals: BTreeMap<String, ProgressWhenCheckFailed>,
    /// See [`StoredColumnFacts::identity_column`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    identity_column: Option<i16>,
    /// See [`StoredColumnFacts::message_ids`].
    #[serde(default)]
    message_ids: Vec<String>,
    /// See [`swept_to`]. It is removed when a relay starts with another `after_publish`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sweep: Option<FinishedSweep>,
    /// Only `postgres.table` has settings. An earlier release removes them when it stores its own definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    settings: Option<StoredSettings>,
}

impl StoredTableDefinition {
    fn new(
        table: &Table,
        facts: &TableFacts,
        mapping: &Mapping,
        writer: DefinitionWriter,
        stored: Option<&(u32, StoredTableDefinition)>,
    ) -> StoredTableDefinition {
        let key = mapping.found(Field::AggregateId).map(|key| key.name().to_string());
        let key_converter = table.own.connect.key;
        let key_column = table
            .own
            .columns
            .described
            .columns
            .iter()
            .find(|it| key_converter.is_some() && Some(&it.name) == key.as_ref());
        let ids = [Field::MessageId, Field::Id].into_iter().filter_map(|field| mapping.found(field));
        let ids = ids.flat_map(FieldReader::alternatives).map(|id| id.name().to_string());
        let message_ids: BTreeSet<String> = ids.chain(table.own.columns.stored.message_ids.clone()).collect();
        let identity = columns::identity(table, facts).columns;
        let sweep = stored.filter(|(oid, _)| *oid == facts.oid).and_then(|(_, stored)| stored.sweep.clone());
        let mut inferred = mapping.inferred(&facts.relation(), &table.own.columns);
        inferred.fields.retain(|_, column| column.is_some() || writer != DefinitionWriter::Join);
        StoredTableDefinition {
            sweep: sweep.filter(|sweep| writer == DefinitionWriter::Setup || sweep.is_for(table)),
            identity_column: identity.first().map(|column| column.number).filter(|_| !facts.has_primary_key),
            message_ids: message_ids.into_iter().collect(),
            settings: None,
            refusals: stored.map(|(_, stored)| stored.refusals.clone()).unwrap_or_default(),
            mapping: inferred,
            key_column: key_column.cloned(),
            key,
            key_converter,
        }
    }

    fn column_facts(&self, table: &Table, is_same_table: bool) -> StoredColumnFacts {
        let inferred = |field: Field| self.mapping.fields.get(field.name()).map(|it| it.as_ref().map(|it| &it.column));
        let mut message_ids = self.message_ids.clone();
        message_ids.extend([Field::MessageId, Field::Id].into_iter().filter_map(inferred).flatten().cloned());
        StoredColumnFacts {
            identity_column: self.identity_column.filter(|_| is_same_table),
            message_ids,
            has_definition: true,
            publishes_created_at: !table.headers.created_at.is_empty(),
            // The mapping has no entry for a field that a setting named.
            id_setting_has_changed: match (inferred(Field::Id), table.own.columns.id.first()) {
                (Some(Some(inferred)), Some(named)) => inferred != named,
                (inferred, named) => inferred.is_none() && named.is_none(),
            },
            ..StoredColumnFacts::default()
        }
    }
}

/// The point at which a topic check stopped a first run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProgressWhenCheckFailed {
    /// No record was sent, so the slot is still considered unused.
    BeforeAnyRecord,
    AfterOtherTopics,
}

/// Finds the tables of the settings, and completes each with its stored definition.
pub(crate) async fn apply(client: &Client, settings: &Settings) -> Result<Outbox, QueryError> {
    let outbox = Outbox::declared(&complete(client, settings).await?);
    let Some(only) = outbox.only_table() else { return list::resolve(client, &outbox).await };
    let table = apply_to_table(client, &only).await?;
    let listed = ListedTable { columns: table.own.columns, ..Arc::unwrap_or_clone(table.listed) };
    Ok(outbox.with_list(outbox.list.with_tables(vec![Arc::new(listed)])))
}

/// Returns one table, completed with its stored definition.
pub(crate) async fn apply_to_table(client: &Client, table: &Table) -> Result<Table, QueryError> {
    let mut table = table.clone();
    let Ok(name) = TableName::parse(&table.own.name) else { return Ok(table) };
    let (lookup, is_set_up, server) =
        join3(catalog::table(client, &name), encoding::is_set_up(client), catalog::version_and_zone(client)).await;
    let lookup = lookup?;
    let stored = if is_set_up? { read(client, &table, lookup.found()).await? } else { None };
    let is_same_table = |oid: &u32| lookup.found().is_some_and(|table_facts| table_facts.oid == *oid);
    let facts = stored.as_ref().map(|(oid, stored)| stored.column_facts(&table, is_same_table(oid)));
    let (version, default_zone) = server?;
    let validates_json = version >= IS_JSON;
    table.own.columns.stored = StoredColumnFacts {
        validates_json,
        default_zone,
        table: lookup.found().map(TableFacts::table_name),
        in_catalog: lookup.found().map(|facts| column_names(&facts.relation())).unwrap_or_default(),
        ..facts.unwrap_or_default()
    };
    let stored_oid = stored.as_ref().map(|(oid, _)| *oid);
    let mut key_column = stored.as_ref().and_then(|(_, stored)| stored.key_column.clone());
    table.own.columns.inferred = match (lookup.found(), stored) {
        // In development mode, the relay may see a table between two steps of its migration.
        _ if table.is_development => None,
        (Some(_), Some((_, stored))) => Some(stored.mapping),
        (Some(table_facts), None) => streamed_so_far(client, &table, table_facts).await?,
        (None, Some((_, stored))) if table.outbox.kind().tables_can_change() => Some(stored.mapping),
        (None, _) => None,
    };
    if let Some(stored_oid) = stored_oid {
        let stored = known::read_one(client, &table, stored_oid).await?;
        let (oid, current) = lookup.found().map(|facts| (facts.oid, known::numbered(facts))).unwrap_or_default();
        known::apply(client, &mut table.own.columns, stored, oid, &current).await?;
        table.own.row_filter = table.own.columns.known.with_new_names(&table.own.row_filter);
    }
    if table.own.connect.is_used() {
        if let Some(key) = &mut key_column
            && let Some(name) = table.own.columns.known.new_name(&key.name)
        {
            name.clone_into(&mut key.name);
        }
        table.own.columns.described = describe(client, lookup.found(), key_column).await?;
    }
    Ok(table)
}

/// Returns the table's current columns. The key column keeps its stored description as long as its type is unchanged.
async fn describe(
    client: &Client,
    table: Option<&TableFacts>,
    key_column: Option<ColumnDescription>,
) -> Result<TableDescription, QueryError> {
    let Some(table) = table else {
        return Ok(TableDescription { name: String::new(), columns: Vec::from_iter(key_column) });
    };
    let query = query::read(client, "the table's columns");
    let Json(mut columns): Json<Vec<ColumnDescription>> =
        query.one(statement!(definition, described_columns), &[&table.oid]).await?;
    if let Some(key) = key_column
        && let Some(column) = columns.iter_mut().find(|it| it.name == key.name && it.base_type == key.base_type)
    {
        (column.not_null, column.default, column.labels) = (key.not_null, key.default, key.labels);
    }
    Ok(TableDescription { name: format!("{}.{}", table.schema, table.name), columns })
}

/// Returns the stored definition with the OID of its table. A missing privilege is treated as a missing definition, so
/// that such a role can still use `tail` and `doctor`.
async fn read(
    client: &Client,
    table: &Table,
    facts: Option<&TableFacts>,
) -> Result<Option<(u32, StoredTableDefinition)>, QueryError> {
    let params: Params<'_> = &[&table.postgres.outbox_name(), &table.own.name, &facts.map_or(0, |facts| facts.oid)];
    let stored = match query::read(client, WHAT).first(statement!(definition, read), params).await {
        Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => None,
        stored => stored?.map(|(oid, Json(stored)): (u32, Json<StoredTableDefinition>)| (oid, stored)),
    };
    let (Some((oid, definition)), Some(facts)) = (&stored, facts) else { return Ok(stored) };
    if *oid == facts.oid {
        return Ok(stored);
    }
    // Another table of the same name is a restored copy only if it has the same columns.
    let known = known::read_one(client, table, *oid).await?;
    let is_kept = |name: &str| facts.has_column(known.new_name(name).unwrap_or(name)) || known.was_dropped_empty(name);
    let is_copy = definition.mapping.fields.values().flatten().all(|field| is_kept(&field.column));
    Ok(if is_copy { stored } else { None })
}

/// Reconstructs the mapping of an earlier release, which stored no definition but chose among the columns that the
/// publication lists.
async fn streamed_so_far(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
) -> Result<Option<InferredMapping>, QueryError> {
    let layout = match shard_layout::read(client, table.postgres.outbox_name()).await {
        Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => return Ok(None),
        layout => layout?,
    };
    let shard = layout.in_state(ShardState::Open).next().map(|shard| shard.outbox(&table.outbox));
    let slot = shard.as_ref().unwrap_or(&table.outbox);
    let Ok(Some(checkpoint)) = checkpoint::read(client, &slot.postgres.slot).await else { return Ok(None) };
    // The checkpoint does not show that another table has been streamed, so a doubt about its columns remains.
    let has_streamed = table.listed.entry == 0 && !checkpoint.is_unused();
    if !has_streamed && columns::mapping(table, facts).is_err() {
        return Ok(None);
    }
    let version = catalog::server_version(client).await?;
    let Some(publication) = catalog::publication_of(client, version, slot, Some(facts)).await? else {
        return Ok(None);
    };
    let mut relation = facts.relation();
    relation.columns.retain(|column| publication.without(std::slice::from_ref(&column.name)).is_empty());
    let columns = Columns { published_at: Vec::new(), inferred: None, ..table.own.columns.clone() };
    let Ok(mapping) = Mapping::resolve(&relation, &columns, table.own.preset) else { return Ok(None) };
    let mut inferred = mapping.inferred(&relation, &columns);
    // Cleanup used these two fields even if the publication did not list them.
    let is_for_cleanup = |field: &str| matches!(Field::by_name(field), Some(Field::Id | Field::CreatedAt));
    inferred.fields.retain(|field, column| column.is_some() || !is_for_cleanup(field));
    Ok(Some(inferred))
}

/// Stores the definition that the settings give the table, if the role is permitted to.
///
/// Returns a diagnosis instead if the key changes while messages are parked. Parked records keep their key, so rows
/// with the new key would overtake them.
pub(crate) async fn store(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    writer: DefinitionWriter,
) -> Result<Option<Diagnosis>, QueryError> {
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(None) };
    let stored = read(client, table, Some(facts)).await?;
    let mut definition = StoredTableDefinition::new(table, facts, &mapping, writer, stored.as_ref());
    joined::follow_sibling(client, table, &mut definition.mapping).await?;
    let former_oid = stored.as_ref().map(|(oid, _)| *oid);
    if let Some((setting, old, new)) = stored.and_then(|(_, stored)| key_change(table, facts, &stored, &definition)) {
        let name = facts.sql();
        let parked = query::read(client, "walpost.parked_messages");
        if let count @ 1.. = parked.one::<i64>(statement!(definition, parked_records), &[&table.postgres.slot]).await? {
            return Ok(Some(Diagnosis::new(
                format!(
                    "the key of {name} cannot change from {old} to {new} while messages with the old key are parked \
                     ({count})"
                ),
                format!("set {setting} back to {old}, retry or discard the messages, and then change it again"),
            )));
        }
        tracing::warn!(
            "the key of {name} changes from {old} to {new}; records with the new key are not ordered with earlier ones"
        );
    }
    interval::adopt(client, table, facts, &mapping).await?;
    let table_of_definitions = query::write(client, WHAT);
    let json = serde_json::to_string(&definition).map_err(|error| table_of_definitions.unreadable(error))?;
    let params: Params<'_> = &[&table.postgres.outbox_name(), &table.own.name, &facts.oid, &json];
    table_of_definitions.execute(statement!(definition, write), params).await?;
    known::store(client, table, facts, &mapping, writer, former_oid).await.map(|()| None)
}

/// Returns whether a topic check stopped the slot's last run.
pub(crate) async fn topic_refusal(
    client: &Client,
    table: &Table,
    facts: Option<&TableFacts>,
) -> Result<Option<ProgressWhenCheckFailed>, QueryError> {
    Ok(read(client, table, facts).await?.and_then(|(_, stored)| stored.refusals.get(&table.postgres.slot).copied()))
}

pub(crate) async fn set_topic_refusal(
    client: &Client,
    settings: &Settings,
    refusal: Option<ProgressWhenCheckFailed>,
) -> Result<(), QueryError> {
    let refusal = serde_json::json!(refusal).to_string();
    let params: Params<'_> = &[&settings.postgres.outbox_name(), &settings.postgres.slot, &refusal];
    query::write(client, WHAT).execute(statement!(definition, set_refusal), params).await.map(drop)
}

/// Marks the slot as unused if its only run was stopped before the first record. The slot must be idle.
pub(crate) async fn forget_refused_run(
    client: &Client,
    settings: &Settings,
    checkpoint: &Checkpoint,
) -> Result<(), QueryError> {
    if checkpoint.was_refused {
        query::checkpoint(client, "write")
            .execute(statement!(checkpoint, forget_use), &[&settings.postgres.slot])
            .await?;
        set_topic_refusal(client, settings, None).await?;
    }
    Ok(())
}

/// Returns the setting that changes the key of rows, with its old and its new value.
fn key_change(
    table: &Table,
    facts: &TableFacts,
    stored: &StoredTableDefinition,
    current: &StoredTableDefinition,
) -> Option<(&'static str, String, String)> {
    let old = stored.key.as_ref()?;
    let new = current.key.as_ref()?;
    // If the old column was dropped or is still listed, the values have only moved to another column.
    let is_replaced = FieldReader::named(&facts.relation(), old).is_ok_and(|reader| reader.is_some())
        && !table.own.columns.aggregate_id.contains(old);
    if is_replaced && old != new {
        return Some(("columns.aggregate_id", old.clone(), new.clone()));
    }
    let [old, new] = [stored, current].map(|it| it.key_converter.map_or("its default", Converter::as_str));
    (old != new).then(|| ("connect.key", old.to_owned(), new.to_owned()))
}

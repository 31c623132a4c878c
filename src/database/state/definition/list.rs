//! Finds the tables of a list in the database, decides the state of each, and gives each its stored definition.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::settings::DefinitionRow;
use super::{DefinitionWriter, IS_JSON, StoredTableDefinition, WHAT, apply_to_table};
use crate::config::{ListedTable, Outbox, Settings, StoredColumnFacts, TABLES_MAX, TableList, TableOrigin, TableState};
use crate::database::catalog::members::{self, SurveyedTable};
use crate::database::catalog::{self, InspectedTable, columns};
use crate::database::encoding;
use crate::database::state::table_list::Watches;
use crate::diagnosis::Diagnosis;
use crate::names::TableName;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, ErrorKind, QueryError};

/// The number of dropped tables whose definitions are loaded. The rows of older ones are mapped by the settings alone.
const DROPPED_MAX: i64 = 500;

/// The stored definitions with the OIDs of their tables, by [`TableList::label`].
type Definitions = HashMap<String, (u32, StoredTableDefinition)>;

async fn read(
    client: &Client,
    settings: &Settings,
    labels: &[String],
    oids: &[u32],
) -> Result<Definitions, QueryError> {
    let params: Params<'_> = &[&settings.postgres.outbox_name(), &labels, &oids, &DROPPED_MAX];
    match query::read(client, WHAT).all::<DefinitionRow>(statement!(definition, listed), params).await {
        Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => Ok(Definitions::new()),
        rows => Ok(rows?.into_iter().map(|(label, oid, Json(definition))| (label, (oid, definition))).collect()),
    }
}

pub(super) async fn resolve(client: &Client, outbox: &Outbox) -> Result<Outbox, QueryError> {
    Ok(find(client, outbox, &TableList::default()).await?.unwrap_or_else(|| outbox.clone()))
}

/// Returns the settings with the current tables, or `None` if nothing has changed. An unchanged table keeps its
/// [`ListedTable`].
pub(crate) async fn refresh(client: &Client, outbox: &Outbox) -> Result<Option<Outbox>, QueryError> {
    find(client, outbox, &outbox.list).await
}

async fn find(client: &Client, outbox: &Outbox, known: &TableList) -> Result<Option<Outbox>, QueryError> {
    let Some((digest, found)) = members::survey(client, outbox, &known.digest).await? else { return Ok(None) };
    let watches = Watches::read(client, outbox).await?;
    let list = &outbox.list;
    if watches.last_run.is_none() && found.iter().filter(|table| table.entry.is_some()).count() > TABLES_MAX {
        return Err(QueryError::TooManyTables);
    }
    let named = list.entries().iter().map(|entry| entry.settings.name.clone());
    let labels = Vec::from_iter(found.iter().map(|table| table.table_name().to_string()).chain(named));
    let (mut stored, mut members) = (Definitions::new(), Vec::new());
    if encoding::is_set_up(client).await? {
        stored = read(client, outbox, &labels, &Vec::from_iter(found.iter().map(|table| table.oid))).await?;
        members = members::stored(client, &outbox.postgres.slot).await?;
    }
    let by_oid: HashMap<u32, &StoredTableDefinition> = stored.values().map(|(oid, it)| (*oid, it)).collect();
    let (version, default_zone) = catalog::version_and_zone(client).await?;
    let validates_json = version >= IS_JSON;
    let skipped: HashSet<u32> = members.iter().filter(|it| it.is_skipped).map(|it| it.oid).collect();
    let classified = classify(list, &found, &stored, &watches, &skipped);
    let unchanged =
        |table: &ListedTable| known.with_oid(table.oid).filter(|it| (&it.name, it.state) == (&table.name, table.state));
    let changed = Vec::from_iter(classified.iter().filter(|table| unchanged(table).is_none()).map(|table| table.oid));
    let names =
        query::read(client, "the tables' columns").all(statement!(definition, column_names), &[&changed]).await?;
    let numbered =
        |(oid, numbers, names): (u32, Vec<i16>, Vec<String>)| (oid, numbers.into_iter().zip(names).collect());
    let mut in_catalog: HashMap<u32, Vec<(i16, String)>> = names.into_iter().map(numbered).collect();
    let defined = Vec::from_iter(changed.iter().copied().filter(|oid| by_oid.contains_key(oid)));
    let mut stored_columns = super::known::read(client, outbox, &defined).await?;
    let (mut tables, mut incomplete) = (Vec::new(), Vec::new());
    for table in classified {
        if let Some(unchanged) = unchanged(&table) {
            tables.push(unchanged.clone());
            continue;
        }
        let mut table = Arc::new(table);
        let mut completed = outbox.for_table(&table);
        let definition = by_oid.get(&table.oid);
        let has_past = !completed.is_pattern_match() || stored.contains_key(&completed.own.name);
        if completed.own.connect.is_used() || definition.is_none() && has_past {
            incomplete.push((tables.len(), completed));
        } else {
            let facts = definition.map(|it| it.column_facts(&completed, true)).unwrap_or_default();
            let current = in_catalog.remove(&table.oid).unwrap_or_default();
            completed.own.columns.stored = StoredColumnFacts {
                validates_json,
                default_zone: default_zone.clone(),
                in_catalog: current.iter().map(|(_, name)| name.clone()).collect(),
                table: Some(table.name.clone()),
                ..facts
            };
            completed.own.columns.inferred = definition.filter(|_| !outbox.is_development).map(|it| it.mapping.clone());
            let stored = stored_columns.remove(&table.oid).unwrap_or_default();
            super::known::apply(client, &mut completed.own.columns, stored, table.oid, &current).await?;
            Arc::make_mut(&mut table).columns = completed.own.columns;
        }
        tables.push(table);
    }
    let completed = query::pipelined(&incomplete, |(_, table)| apply_to_table(client, table)).await;
    for ((index, _), completed) in incomplete.iter().zip(completed) {
        Arc::make_mut(&mut tables[*index]).columns = completed?.own.columns;
    }
    let mut list = list.with_tables(tables);
    list.foreign = found
        .iter()
        .filter(|it| !it.is_child && list.with_oid(it.oid).is_none())
        .map(SurveyedTable::table_name)
        .collect();
    // The catalogs do not change when a relay stops skipping a table.
    let is_settled = skipped.iter().all(|oid| list.with_oid(*oid).is_none());
    list.digest = if is_settled { digest } else { String::new() };
    Ok(Some(outbox.with_list(list)))
}

/// Returns the existing tables in the order of their entries, and then those that are gone or missing.
fn classify(
    list: &TableList,
    found: &[SurveyedTable],
    stored: &Definitions,
    watches: &Watches,
    skipped: &HashSet<u32>,
) -> Vec<ListedTable> {
    let served_before: HashSet<u32> = stored.values().map(|(oid, _)| *oid).collect();
    let existing = |found: &SurveyedTable| {
        let table = list.table(found.entry?, found.oid, found.table_name());
        let since = watches.of(&list.entries()[table.entry].settings.name);
        let state = match stored.get(&list.label(&table)) {
            _ if found.is_published && skipped.contains(&found.oid) => TableState::Waiting(TableOrigin::Older),
            _ if found.is_published || watches.last_run.is_none() || served_before.contains(&found.oid) => {
                TableState::Served
            }
            Some((earlier, _)) => TableState::Waiting(TableOrigin::Replaces(*earlier)),
            None if watches.is_after(found.created_by, since) => {
                TableState::Waiting(TableOrigin::New { absent_at: since.time })
            }
            None if list.is_pattern(table.entry) && found.created_by.is_some() => {
                TableState::Waiting(TableOrigin::Older)
            }
            // The checkpoint names the first table, so another one needs a decision.
            None if table.entry == 0 && !list.is_pattern(0) => TableState::Served,
            None if found.created_by.is_none() => TableState::Waiting(TableOrigin::Detached),
            None => TableState::Waiting(TableOrigin::Named { since: since.transaction }),
        };
        Some(ListedTable { state, ..table })
    };
    let mut tables = Vec::from_iter(found.iter().filter_map(existing));
    tables.sort_by_key(|table| table.entry);
    let current: HashSet<u32> = tables.iter().map(|table| table.oid).collect();
    let gone = stored.iter().filter(|(_, (oid, _))| !current.contains(oid)).filter_map(|(label, (oid, _))| {
        let name = TableName::parse(label.strip_suffix(&format!(" #{oid}")).unwrap_or(label)).ok()?;
        let first = (list.entries()[0].settings.name == *label).then_some(0);
        let entry = first.or_else(|| list.entry_of(name.schema.as_ref()?, &name.name))?;
        let is_renamed = found.iter().any(|table| table.oid == *oid);
        (list.is_pattern(entry) || !is_renamed)
            .then(|| ListedTable { state: TableState::Gone, ..list.table(entry, *oid, name) })
    });
    tables.extend(gone);
    let used: HashSet<usize> = tables.iter().map(|table| table.entry).collect();
    for (index, entry) in list.entries().iter().enumerate().filter(|(index, _)| !used.contains(index)) {
        let missing = entry.pattern.exact().map(|name| list.table(index, 0, name.clone()));
        tables.extend(missing.map(|table| ListedTable { state: TableState::Missing, ..table }));
    }
    tables
}

/// Does what [`super::store`] does for each table and stores the settings, without a statement for an unchanged match of
/// a pattern.
pub(crate) async fn store_all(
    client: &Client,
    outbox: &Outbox,
    tables: &[InspectedTable],
) -> Result<Option<Diagnosis>, QueryError> {
    let writer = DefinitionWriter::Relay;
    let oids = Vec::from_iter(tables.iter().filter(|it| it.table.is_pattern_match()).map(|it| it.facts.oid));
    let stored = if oids.is_empty() { Definitions::new() } else { read(client, outbox, &[], &oids).await? };
    let mut changed = Vec::new();
    for InspectedTable { table, facts, .. } in tables {
        let stored = stored.get(&table.own.name).filter(|(oid, _)| *oid == facts.oid && table.is_pattern_match());
        let is_unchanged = stored.zip(columns::mapping(table, facts).ok()).is_some_and(|((_, old), mapping)| {
            *old == StoredTableDefinition::new(table, facts, &mapping, writer, stored)
                && super::known::is_stored(table, facts, &mapping)
        });
        if !is_unchanged {
            changed.push((table, facts));
        }
    }
    for refusal in query::pipelined(&changed, |(table, facts)| super::store(client, table, facts, writer)).await {
        if let Some(refusal) = refusal? {
            return Ok(Some(refusal));
        }
    }
    super::store_settings(client, outbox, writer).await.map(|()| None)
}

//! Completes a command's settings with those that are stored in the definition of `postgres.table`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{DefinitionWriter, ProgressWhenCheckFailed, StoredTableDefinition, WHAT};
use crate::config::{Outbox, RecordSettings, SettingDifference, Settings, SettingsComparison, StoredSettingsUse};
use crate::database::{catalog, encoding};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::Field;
use crate::names::TableName;
use crate::postgres::query::{self, Json, QueryError};
use crate::postgres::{Client, ErrorKind};

/// The stored settings of an outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredSettings {
    #[serde(flatten)]
    pub(super) settings: RecordSettings,
    /// Whether a relay has stored them. `setup` stores its settings only until one has.
    pub(super) by_relay: bool,
    /// Whether a backfill has published rows with them, before any relay has stored its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    by_backfill: bool,
    /// See [`SettingsComparison::pruned`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pruned: Vec<String>,
}

impl StoredSettings {
    /// Names the process that has stored the settings.
    pub(super) fn author(&self) -> &'static str {
        match (self.by_relay, self.by_backfill) {
            (true, _) => "the previous relay",
            (false, true) => "the backfill",
            (false, false) => "the setup",
        }
    }
}

/// Stores the settings of the outbox, if the role is permitted to. This must follow the definitions of its tables.
pub(crate) async fn store_settings(
    client: &Client,
    outbox: &Outbox,
    writer: DefinitionWriter,
) -> Result<(), QueryError> {
    let own = &outbox.record_settings;
    let by_relay = writer == DefinitionWriter::Relay && own.stored_use == StoredSettingsUse::Replace;
    let by_backfill = writer == DefinitionWriter::Backfill;
    // A relay of an earlier release may be running with settings that this process was not given.
    let is_telling = by_backfill || !own.own.is_default();
    if !by_relay && !is_telling && !outbox.kind().tables_can_change() {
        return Ok(());
    }
    let (outbox_name, name) = (outbox.postgres.outbox_name(), &outbox.main.name);
    let stored: Option<StoredSettings> =
        query::read(client, WHAT).json(statement!(definition, read_settings), &[&outbox_name, &name]).await?;
    if by_relay || stored.as_ref().is_none_or(|stored| !stored.by_relay) {
        crate::database::state::pruning::store_ages(client, outbox).await?;
    }
    let pruned = outbox.list.entries().iter().filter(|entry| entry.settings.prune.older_than.is_some());
    let pruned = pruned.map(|entry| entry.settings.name.clone()).collect();
    let new = StoredSettings { settings: own.own.clone(), by_relay, by_backfill, pruned };
    if stored.is_none_or(|stored| stored != new && (by_relay || !stored.by_relay && is_telling)) {
        let json = serde_json::json!(new).to_string();
        query::write(client, WHAT)
            .execute(statement!(definition, write_settings), &[&outbox_name, &name, &json])
            .await?;
    }
    Ok(())
}

/// Describes how a starting relay's records would differ from those of the previous relay or of the backfill. Call it
/// before the relay stores its definitions. `is_unused` says that nothing has been published from the slot.
pub(crate) async fn changed_settings(
    client: &Client,
    outbox: &Outbox,
    is_unused: bool,
) -> Result<Option<Diagnosis>, QueryError> {
    const SHOWN: usize = 5;
    let rows: Vec<DefinitionRow> =
        query::read(client, WHAT).all(statement!(definition, all), &[&outbox.postgres.outbox_name()]).await?;
    let with_settings = rows.iter().find_map(|(.., Json(it))| Some((it, it.settings.as_ref()?)));
    let Some((definition, stored)) = with_settings.filter(|_| !outbox.is_development) else { return Ok(None) };
    let mut changes = outbox.changes_since(&stored.settings);
    changes.retain(|change| !names_inferred_column(change, definition, &rows));
    // The user is correcting a relay that has published nothing.
    if stored.by_relay && is_unused {
        return Ok(None);
    }
    // `setup` need not be given every setting.
    if !stored.by_relay && !stored.by_backfill {
        changes.retain(|change| change.stored.is_some() && stored.settings.is_given(&change.key));
    }
    let whose = stored.author();
    let listed = Vec::from_iter(changes.iter().take(SHOWN).map(SettingDifference::as_change)).join(", ");
    Ok((!changes.is_empty()).then(|| {
        Diagnosis::new(
            format!("this relay's settings for records differ from those of {whose}: {listed}"),
            "if that is intended, no action is needed, and this warning ends after an hour. Otherwise, restart the relay \
             with the right settings (-c FILE), and use `walpost replay --since` for the rows that were published with \
             the wrong ones",
        )
    }))
}

/// One row of `walpost.definitions`, as the table's name in the settings, its OID and its definition.
pub(super) type DefinitionRow = (String, u32, Json<StoredTableDefinition>);

/// Returns the stored definitions, or none if the schema is missing or the role may not read it.
pub(super) async fn definitions(client: &Client, settings: &Settings) -> Result<Vec<DefinitionRow>, QueryError> {
    if !encoding::is_set_up(client).await? {
        return Ok(Vec::new());
    }
    match query::read(client, WHAT).all(statement!(definition, all), &[&settings.postgres.outbox_name()]).await {
        Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => Ok(Vec::new()),
        rows => rows,
    }
}

/// Returns the settings, completed with the stored ones if the process uses them and has not read them yet.
pub(crate) async fn complete(client: &Client, settings: &Settings) -> Result<Settings, QueryError> {
    let state = &settings.record_settings;
    let mut settings = settings.clone();
    if state.stored_use == StoredSettingsUse::Replace || state.comparison.is_some() {
        return Ok(settings);
    }
    Arc::make_mut(&mut settings.record_settings).comparison = Some(SettingsComparison::default());
    let rows = definitions(client, &settings).await?;
    let Some((name, oid, Json(definition))) = main_table(client, &settings, &rows).await? else { return Ok(settings) };
    let unreadable = |error| query::read(client, WHAT).unreadable(error);
    let is_following = state.stored_use == StoredSettingsUse::Follow;
    // A relay that a topic check has stopped before its first record sets no precedent.
    let was_refused = definition.refusals.values().any(|when| *when == ProgressWhenCheckFailed::BeforeAnyRecord);
    let stored = definition.settings.clone().map(|it| StoredSettings { by_relay: it.by_relay && !was_refused, ..it });
    let Some(stored) = stored.filter(|stored| stored.by_relay || is_following) else {
        // Earlier releases stored only the columns that no setting named.
        let is_unknown = |field: &Field| {
            *oid != 0
                && field.is_detected(&settings.main.columns)
                && !definition.mapping.fields.contains_key(field.name())
        };
        let unknown = Field::ALL.into_iter().filter(is_unknown).map(|field| format!("columns.{}", field.name()));
        Arc::make_mut(&mut settings.record_settings).comparison =
            Some(SettingsComparison { unknown: unknown.collect(), ..Default::default() });
        return Ok(settings);
    };
    let StoredSettings { settings: mut recorded, by_relay, pruned, .. } = stored;
    if !is_following {
        // `setup --adopt` gives the checkpoint the command's own name.
        recorded.remove("name");
    }
    if !state.names_table && find(client, &settings.main.name).await?.is_none() {
        settings.main.name.clone_from(name);
    }
    let publication = settings.completed_with(&recorded).map_err(unreadable)?.postgres.publication;
    for (table, values) in std::mem::take(&mut recorded.tables) {
        let is_given = state.own.of_table(&table).is_some();
        if is_given || TableName::parse(&table).is_err() || is_still_served(client, &table, &publication).await? {
            recorded.tables.push((table, values));
        }
    }
    let mut settings = settings.completed_with(&recorded).map_err(unreadable)?;
    if let Some(comparison) = &mut Arc::make_mut(&mut settings.record_settings).comparison {
        comparison.pruned = pruned;
        comparison.differences.retain(|it| by_relay && !names_inferred_column(it, definition, &rows));
    }
    Ok(settings)
}

pub(super) async fn find(client: &Client, table: &str) -> Result<Option<catalog::TableFacts>, QueryError> {
    let Ok(name) = TableName::parse(table) else { return Ok(None) };
    Ok(catalog::table(client, &name).await?.found().cloned())
}

/// Returns the definition of `postgres.table`. If that setting was not given and its default names no table, it returns
/// the definition of the relay's main table.
async fn main_table<'a>(
    client: &Client,
    settings: &Settings,
    rows: &'a [DefinitionRow],
) -> Result<Option<&'a DefinitionRow>, QueryError> {
    let table = find(client, &settings.main.name).await?;
    let by_oid = rows.iter().find(|(_, oid, _)| table.as_ref().is_some_and(|table| table.oid == *oid));
    let by_name = || rows.iter().find(|(name, ..)| *name == settings.main.name);
    let may_be_any = table.is_none() && !settings.record_settings.names_table;
    let main = || rows.iter().find(|(.., Json(definition))| may_be_any && definition.settings.is_some());
    Ok(by_oid.or_else(by_name).or_else(main))
}

/// Returns false if a table has been dropped or removed from the publication since the settings were stored.
async fn is_still_served(client: &Client, table: &str, publication: &str) -> Result<bool, QueryError> {
    let Some(table) = find(client, table).await? else { return Ok(false) };
    let version = catalog::server_version(client).await?;
    Ok(catalog::publication(client, version, publication, Some(&table)).await?.is_none_or(|it| it.covers()))
}

/// Returns whether a given value only names the column that the relay has detected by itself.
fn names_inferred_column(difference: &SettingDifference, main: &StoredTableDefinition, rows: &[DefinitionRow]) -> bool {
    let of_table = |table: &String| rows.iter().find(|(name, ..)| name == table).map(|(.., Json(it))| it);
    let inferred = || {
        let definition = difference.table.as_ref().map_or(Some(main), of_table)?;
        definition.mapping.fields.get(difference.key.strip_prefix("columns.")?)
    };
    let names = inferred().map(|chosen| Vec::from_iter(chosen.iter().map(|chosen| &chosen.column)));
    difference.stored.is_none() && names.is_some_and(|names| difference.given == serde_json::json!(names))
}

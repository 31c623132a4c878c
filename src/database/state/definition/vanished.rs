//! Refuses a relay that was evidently started without its configuration, or that would miss events without a former
//! setting. Any other difference from the previous relay is the operator's choice, such as a rollback.

use std::sync::Arc;

use super::settings::{DefinitionRow, StoredSettings, definitions, find};
use super::{ProgressWhenCheckFailed, WHAT, apply};
use crate::config::{InferredColumn, NO_COLUMN, RecordSettings, SettingDifference, Settings, StoredSettingsUse, Table};
use crate::database::catalog::{TableFacts, columns};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::Field;
use crate::names::quote_ident;
use crate::postgres::Client;
use crate::postgres::query::{self, Json, QueryError};

/// The number of settings that a diagnosis names.
const SHOWN: usize = 5;

/// Returns a diagnosis if a relay with these settings must not follow the one that has stored its own.
pub(crate) async fn vanished_settings(client: &Client, settings: &Settings) -> Result<Option<Diagnosis>, QueryError> {
    // A command takes the settings that it lacks from the stored ones.
    if settings.record_settings.stored_use == StoredSettingsUse::Follow {
        return Ok(None);
    }
    let rows = definitions(client, settings).await?;
    if let Some(problem) = emptied_column(settings, &rows) {
        return Ok(Some(problem));
    }
    let with_settings = rows.iter().find_map(|(name, oid, Json(it))| Some((name, *oid, it, it.settings.as_ref()?)));
    let Some((table, oid, definition, stored)) = with_settings else { return Ok(None) };
    // A relay that a topic check has stopped before its first record sets no precedent.
    if definition.refusals.values().any(|when| *when == ProgressWhenCheckFailed::BeforeAnyRecord) {
        return Ok(None);
    }
    if returns_to_default_table(client, settings, table, oid).await? {
        let default = &settings.main.name;
        return Ok(Some(Diagnosis::new(
            format!(
                "settings of {} are missing, so walpost would read another table: postgres.table was {table:?}",
                stored.author()
            ),
            format!("{START_CONFIGURED}. To change the table, set postgres.table = {default:?}"),
        )));
    }
    if let Some(problem) = dropped_messages(settings, stored) {
        return Ok(Some(problem));
    }
    missing_configuration(client, settings, stored).await
}

const START_CONFIGURED: &str = "start walpost with the relay's configuration (-c FILE, or its variables)";

/// A logical message is in no table, so one that the relay has passed over cannot be published later.
fn dropped_messages(settings: &Settings, stored: &StoredSettings) -> Option<Diagnosis> {
    let prefix = stored.settings.messages_prefix()?;
    if settings.record_settings.own.is_given("messages.prefix") {
        return None;
    }
    Some(Diagnosis::new(
        format!(
            "settings of {} are missing, so the events in logical messages would be lost: messages.prefix was {prefix}",
            stored.author()
        ),
        format!("{START_CONFIGURED}. If the application emits no more messages, set messages.prefix = \"\""),
    ))
}

/// A process that has only the addresses of the servers was probably started in an operator's shell.
async fn missing_configuration(
    client: &Client,
    settings: &Settings,
    stored: &StoredSettings,
) -> Result<Option<Diagnosis>, QueryError> {
    if settings.record_settings.is_configured {
        return Ok(None);
    }
    let mut changes = settings.changes_since(&stored.settings);
    let is_detected = |change: &SettingDifference| change.key == "preset" || change.key.starts_with("columns.");
    if changes.iter().any(is_detected) && detects_same_columns(client, settings, &stored.settings).await? {
        changes.retain(|change| !is_detected(change));
    }
    if changes.is_empty() {
        return Ok(None);
    }
    let listed = Vec::from_iter(changes.iter().take(SHOWN).map(SettingDifference::as_change)).join(", ");
    Ok(Some(Diagnosis::new(
        format!(
            "settings of {} are missing, so events would go to other topics or have another form: {listed}",
            stored.author()
        ),
        format!("{START_CONFIGURED}. To return to the defaults, start it once with an empty file (-c /dev/null)"),
    )))
}

/// Returns a diagnosis if `setup` would forget a column that the relay reads although its setting is empty.
pub(crate) async fn emptied_columns(client: &Client, settings: &Settings) -> Result<Option<Diagnosis>, QueryError> {
    Ok(emptied_column(settings, &definitions(client, settings).await?))
}

/// Up to release 0.7.0, a relay detected the column of an empty setting, and stored both. The same setting would now
/// change the records, so it has to name the column or `NULL`.
fn emptied_column(settings: &Settings, rows: &[DefinitionRow]) -> Option<Diagnosis> {
    let stored = rows.iter().find_map(|(.., Json(it))| it.settings.as_ref()).filter(|stored| stored.by_relay)?;
    let empty = &serde_json::json!([]);
    for (name, _, Json(definition)) in rows {
        let section = stored.settings.of_table(name).map(|_| name.as_str());
        // Other rows can belong to dropped tables, whose definitions no relay updates.
        if section.is_none() && definition.settings.is_none() {
            continue;
        }
        for (field, detected) in &definition.mapping.fields {
            let Some(InferredColumn { column, .. }) = detected else { continue };
            let key = format!("columns.{field}");
            let was_empty = stored.settings.given(section, &key) == Some(empty);
            let is_undecided = settings.record_settings.own.given(section, &key).is_none_or(|value| value == empty);
            if was_empty && is_undecided {
                return Some(Diagnosis::new(
                    format!(
                        "the previous relay read the column {} of {name} although {key} was empty, but an empty \
                         setting now uses no column, so events would go to other topics or have another form",
                        quote_ident(column)
                    ),
                    format!("set {key} = {column:?} to keep the column, or {key} = {NO_COLUMN:?} to give it up"),
                ));
            }
        }
    }
    None
}

/// If the default table does not exist, the relay reports that instead.
async fn returns_to_default_table(
    client: &Client,
    settings: &Settings,
    stored_name: &str,
    stored_oid: u32,
) -> Result<bool, QueryError> {
    if settings.record_settings.names_table || stored_name == settings.main.name {
        return Ok(false);
    }
    Ok(find(client, &settings.main.name).await?.is_some_and(|table| table.oid != stored_oid))
}

/// Returns whether each table is mapped in the same way with and without the stored settings.
async fn detects_same_columns(client: &Client, own: &Settings, stored: &RecordSettings) -> Result<bool, QueryError> {
    let completed = own.completed_with(stored).map_err(|error| query::read(client, WHAT).unreadable(error))?;
    let former_tables = apply(client, &completed).await?.tables();
    let mut own = own.clone();
    Arc::make_mut(&mut own.record_settings).stored_use = StoredSettingsUse::Replace;
    for table in apply(client, &own).await?.sample_tables() {
        let Some(former) = former_tables.iter().find(|former| former.own.name == table.own.name) else { continue };
        let Some(facts) = find(client, &table.own.name).await? else { continue };
        // A setting has to go once its column has been dropped or renamed.
        let Some(before) = read_columns(former, &facts) else { continue };
        if read_columns(&table, &facts) != Some(before) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Lists what walpost reads for each field, followed by the published mark.
fn read_columns(table: &Table, facts: &TableFacts) -> Option<Vec<Vec<String>>> {
    let mapping = columns::mapping(table, facts).ok()?;
    let names = |field| {
        let readers = mapping.found(field).into_iter().flat_map(|found| found.alternatives());
        readers.map(|reader| reader.name().to_string()).collect()
    };
    let mark = Vec::from_iter(mapping.mark().map(|mark| mark.value.clone()));
    Some(Field::ALL.into_iter().map(names).chain([mark]).collect())
}

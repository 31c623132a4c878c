//! Refuses a relay that was evidently started without its configuration, or that would miss events without a former
//! setting. Any other difference from the previous relay is the operator's choice, such as a rollback.

use super::ProgressWhenCheckFailed;
use super::settings::{DefinitionRow, StoredSettings, definitions, find};
use crate::config::{InferredColumn, NO_COLUMN, SettingDifference, Settings, StoredSettingsUse};
use crate::diagnosis::Diagnosis;
use crate::names::quote_ident;
use crate::postgres::Client;
use crate::postgres::query::{Json, QueryError};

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
    Ok(dropped_messages(settings, stored).or_else(|| missing_configuration(settings, stored)))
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
fn missing_configuration(settings: &Settings, stored: &StoredSettings) -> Option<Diagnosis> {
    if settings.record_settings.is_configured {
        return None;
    }
    let changes = settings.changes_since(&stored.settings);
    if changes.is_empty() {
        return None;
    }
    let listed = Vec::from_iter(changes.iter().take(SHOWN).map(SettingDifference::as_change)).join(", ");
    Some(Diagnosis::new(
        format!(
            "settings of {} are missing, so events would go to other topics or have another form: {listed}",
            stored.author()
        ),
        format!("{START_CONFIGURED}. To return to the defaults, start it once with an empty file (-c /dev/null)"),
    ))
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

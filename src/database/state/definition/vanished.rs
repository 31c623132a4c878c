//! Finds the settings for records that the previous relay had and that a starting relay lacks. A changed value is a
//! decision, whereas a missing one usually means that the process was started without its configuration.

use std::sync::Arc;

use super::settings::{DefinitionRow, StoredSettings, find};
use super::{ProgressWhenCheckFailed, WHAT, apply};
use crate::config::{RecordSettings, Settings, StoredSettingsUse, Table, VanishedSetting};
use crate::database::catalog::{TableFacts, columns};
use crate::database::encoding;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::Field;
use crate::postgres::query::{self, Json, QueryError};
use crate::postgres::{Client, ErrorKind};

/// The number of settings that a diagnosis names.
const SHOWN: usize = 5;

/// Returns a diagnosis if a relay with these settings would return to a default without being told to.
pub(crate) async fn vanished_settings(client: &Client, settings: &Settings) -> Result<Option<Diagnosis>, QueryError> {
    // A command takes the settings that it lacks from the stored ones.
    if settings.record_settings.stored_use == StoredSettingsUse::Follow || !encoding::is_set_up(client).await? {
        return Ok(None);
    }
    let outbox_name = settings.postgres.outbox_name();
    let rows: Vec<DefinitionRow> =
        match query::read(client, WHAT).all(statement!(definition, all), &[&outbox_name]).await {
            Err(error) if error.kind() == Some(ErrorKind::NotPermitted) => return Ok(None),
            rows => rows?,
        };
    let with_settings = rows.iter().find_map(|(name, oid, Json(it))| Some((name, *oid, it, it.settings.as_ref()?)));
    let Some((table, oid, definition, stored)) = with_settings else { return Ok(None) };
    // A relay that a topic check has stopped before its first record sets no precedent.
    if definition.refusals.values().any(|when| *when == ProgressWhenCheckFailed::BeforeAnyRecord) {
        return Ok(None);
    }
    let mut vanished = settings.vanished_since(&stored.settings);
    if vanished.iter().any(VanishedSetting::is_detected)
        && detects_same_columns(client, settings, &stored.settings).await?
    {
        vanished.retain(|setting| !setting.is_detected());
    }
    if returns_to_default_table(client, settings, table, oid).await? {
        vanished.insert(0, VanishedSetting::table(table, &settings.main.name));
    }
    Ok((!vanished.is_empty()).then(|| diagnosis(stored, &vanished)))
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

fn diagnosis(stored: &StoredSettings, vanished: &[VanishedSetting]) -> Diagnosis {
    let list = |text: fn(&VanishedSetting) -> String| Vec::from_iter(vanished.iter().take(SHOWN).map(text)).join(", ");
    let more = match vanished.len().saturating_sub(SHOWN) {
        0 => String::new(),
        count => format!(", and {count} more"),
    };
    Diagnosis::new(
        format!(
            "settings of {} are missing, so events would go to other topics or have another form: {}{more}",
            stored.author(),
            list(VanishedSetting::former_value)
        ),
        format!(
            "start walpost with the relay's configuration (-c FILE, or its variables). To give a setting up, write its \
             new value explicitly: {}",
            list(VanishedSetting::explicit_value)
        ),
    )
}

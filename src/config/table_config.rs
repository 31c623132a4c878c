//! Defines the settings that can differ between the tables of one relay.

use std::collections::BTreeMap;

use super::{AfterPublish, Columns, Config, ConnectFormat, OnNullKey, OnNullPayload, Preset, Prune};

/// The settings of one table or pattern. All other settings are shared, and exist only once, in the [`Config`].
#[derive(Clone, Debug)]
pub struct TableConfig {
    /// The name or the pattern, as the settings spell it.
    pub name: String,
    pub preset: Option<Preset>,
    pub topic: String,
    pub row_filter: String,
    pub columns: Columns,
    pub header_columns: BTreeMap<String, String>,
    pub fixed_headers: BTreeMap<String, String>,
    pub connect: ConnectFormat,
    pub on_null_payload: OnNullPayload,
    pub on_null_key: OnNullKey,
    pub after_publish: AfterPublish,
    pub prune: Prune,
}

impl From<Config> for TableConfig {
    /// Keeps only the settings that belong to the configuration's own table.
    fn from(config: Config) -> TableConfig {
        TableConfig {
            name: config.postgres.table,

            preset: config.preset,
            topic: config.route.topic,
            row_filter: config.route.row_filter,
            columns: config.columns,
            header_columns: config.headers.columns,
            fixed_headers: config.headers.fixed,
            connect: config.connect,
            on_null_payload: config.on_null_payload,
            on_null_key: config.on_null_key,
            after_publish: config.after_publish,
            prune: config.prune,
        }
    }
}

impl TableConfig {
    pub(super) fn apply_to(&self, config: &mut Config) {
        // This pattern lists every field, so that the compiler rejects a new field that is not applied here.
        TableConfig {
            name: config.postgres.table,

            preset: config.preset,
            topic: config.route.topic,
            row_filter: config.route.row_filter,
            columns: config.columns,
            header_columns: config.headers.columns,
            fixed_headers: config.headers.fixed,
            connect: config.connect,
            on_null_payload: config.on_null_payload,
            on_null_key: config.on_null_key,
            after_publish: config.after_publish,
            prune: config.prune,
        } = self.clone();
    }
}

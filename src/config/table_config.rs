//! Defines the settings that can differ between the tables of one relay, and derives the complete configuration of each
//! table from them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::iter::once;

use super::{AfterPublish, Columns, Config, ConnectFormat, OnNullKey, OnNullPayload, Preset, Prune};
use crate::names::TableName;

/// The settings of one additional table. All other settings are shared, and exist only once, in the [`Config`].
#[derive(Clone, Debug)]
pub struct TableConfig {
    /// The table's name with its schema, as in SQL.
    pub name: String,
    /// The former OID of the table if it has been dropped. The WAL may still contain its rows.
    pub dropped_oid: Option<u32>,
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
            dropped_oid: config.postgres.dropped_oid,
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

impl Config {
    /// Returns the complete configuration of an additional table, which combines the shared settings with its own.
    pub(crate) fn for_table(&self, table: &TableConfig) -> Config {
        let names = once(&self.postgres.table).chain(self.additional_tables.iter().map(|other| &other.name));
        let others = names.filter(|name| **name != table.name).filter_map(|name| TableName::parse(name).ok());
        let mut config = self.clone();
        config.additional_tables = Vec::new();
        config.postgres.first_table = Some(self.postgres.table.clone());
        config.postgres.others = others.collect();
        // This pattern lists every field, so that the compiler rejects a new field that is not applied here.
        TableConfig {
            name: config.postgres.table,
            dropped_oid: config.postgres.dropped_oid,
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
        } = table.clone();
        config
    }

    /// Returns the complete configuration of each table that shares the slot, starting with `postgres.table`. Dropped
    /// tables are omitted.
    pub fn tables(&self) -> Vec<Config> {
        let additional = self.additional_tables.iter().filter(|table| table.dropped_oid.is_none());
        once(self.clone()).chain(additional.map(|table| self.for_table(table))).collect()
    }

    /// Returns the settings of the additional table with this name. It copies no settings, so it can run for each row.
    pub(crate) fn additional_table(&self, schema: &str, name: &str) -> Option<&TableConfig> {
        let has_name = |table: &&TableConfig| TableName::parse(&table.name).is_ok_and(|own| own.is(schema, name));
        self.additional_tables.iter().find(has_name)
    }

    /// Returns the complete configuration of the additional table with this name, or that of `postgres.table` if there
    /// is no such table.
    pub(crate) fn of_table(&self, schema: &str, name: &str) -> Cow<'_, Config> {
        self.additional_table(schema, name).map_or(Cow::Borrowed(self), |table| Cow::Owned(self.for_table(table)))
    }

    /// Returns the complete configuration of the table that the user names on the command line.
    pub(crate) fn named(&self, table: &str) -> Option<Config> {
        let wanted = TableName::parse(table).ok()?;
        let has_name = |config: &Config| TableName::parse(&config.postgres.table).is_ok_and(|name| name == wanted);
        self.tables().into_iter().find(has_name)
    }
}

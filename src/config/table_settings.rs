//! Defines the settings that can differ between the tables of one relay.

use std::collections::BTreeMap;

use super::{AfterPublish, Columns, ConnectFormat, OnNullKey, OnNullPayload, Preset, Prune};

/// The settings of one table or pattern. All other settings apply to every table.
#[derive(Clone, Debug)]
pub struct TableSettings {
    /// The name or the pattern as in SQL, such as `outbox_messages`, `tenant_*.outbox` or `"Odd Name"`.
    pub name: String,
    /// The table layout, or `None` to detect it from the table's columns.
    pub preset: Option<Preset>,
    /// The topic template, such as `outbox.event.{aggregate_type}`.
    pub topic: String,
    /// The SQL condition that `setup` adds to the publication. It is empty if every row is published.
    pub row_filter: String,
    pub columns: Columns,
    /// Maps the names of additional headers to their columns.
    pub header_columns: BTreeMap<String, String>,
    /// Maps the names of constant headers to their values.
    pub fixed_headers: BTreeMap<String, String>,
    pub connect: ConnectFormat,
    pub on_null_payload: OnNullPayload,
    pub on_null_key: OnNullKey,
    pub after_publish: AfterPublish,
    pub prune: Prune,
}

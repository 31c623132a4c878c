//! Defines the stored form of the column mapping that walpost infers from a table's column names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Preset;
use crate::names::TableName;

/// In a list of columns, this entry allows a row to have none of the others.
pub const NO_COLUMN: &str = "NULL";

/// The columns that were chosen for one table. A setting for a field takes precedence over its entry here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InferredMapping {
    pub preset: Preset,
    /// Whether the settings named the preset. The columns are chosen again if that setting changes.
    pub preset_is_set: bool,
    /// The column for each field, by the field's name. `None` means that the table had no such column, and a missing
    /// entry means that no choice has been made yet.
    pub fields: BTreeMap<String, Option<InferredColumn>>,
    /// The column that names the topic if neither a field nor the template does.
    pub topic_column: Option<String>,
}

/// The column that was chosen for one field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InferredColumn {
    pub column: String,
    /// True if the column has one of the field's usual names, and false if it has the preset's name.
    pub by_name: bool,
}

/// What the database adds to the settings of a table's columns, apart from the [`InferredMapping`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredColumnFacts {
    /// The name in the catalog, which the rows of a partition and parked rows do not carry.
    pub table: Option<TableName>,
    /// The names of the table's columns in their order. It is empty if the table does not exist.
    pub in_catalog: Vec<String>,
    /// Whether `walpost.definitions` has a row for the table.
    pub has_definition: bool,
    /// Whether the records have a header with the creation time.
    pub publishes_created_at: bool,
    /// The attribute number of the column that identifies a row, if the table has no primary key.
    pub identity_column: Option<i16>,
    /// The columns and expressions that have served as the message id.
    pub message_ids: Vec<String>,
    /// Whether `columns.id` selects another column than when the definition was stored.
    pub id_setting_has_changed: bool,
    /// Whether the server has the predicate `IS JSON`.
    pub validates_json: bool,
    /// The time zone that sessions of the database have by default.
    pub default_zone: String,
}

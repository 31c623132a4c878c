//! The part of a table's mapping that walpost infers from column names, in the form in which it is stored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Preset;

/// The columns that were chosen for one table. A setting for a field takes precedence over its entry here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InferredMapping {
    pub preset: Preset,
    /// Whether the settings named the preset. The choices are made again if that setting changes.
    pub preset_is_set: bool,
    /// By the field's name. None means that the table had no column for it, and a missing entry that nothing was chosen yet.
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

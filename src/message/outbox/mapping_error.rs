//! Explains why a table does not match the settings. The message lists the table's columns, and ends with a section of
//! the configuration file that fixes the problem.

use super::Field;
use super::expression::ExpressionError;
use crate::config::NO_COLUMN;
use crate::pgoutput::Relation;

/// The maximum number of columns that are suggested for one field.
const OFFERED: usize = 6;

/// The reasons why a table does not match the settings. Each message names the setting to change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MappingError {
    #[error(
        "table {table} {}. The columns that its publication sends are {}. Copy this section into a file, uncomment \
         the lines that apply, and pass the file with -c walpost.toml (docs/tables.md):\n{}",
        problems(.missing), existing.join(", "), section(.missing, .free, .payload)
    )]
    Missing {
        table: String,
        missing: Vec<UnresolvedField>,
        existing: Vec<String>,
        /// The columns that are not yet used for any field.
        free: Vec<String>,
        /// The column of the payload, if there is one.
        payload: Option<String>,
    },
    #[error("table {table} {}. The columns that its publication sends are {}", losses(.columns), existing.join(", "))]
    Vanished { table: String, columns: Vec<VanishedColumn>, existing: Vec<String> },
    #[error("columns.published_at does not match table {table}: {problem}")]
    Mark { table: String, problem: String },
    #[error("{setting} is {text:?}, which is not a valid column expression: {error}")]
    Expression { setting: String, text: String, error: ExpressionError },
    #[error(
        "the topic template {template} names \"{column}\", but table {table} has no such column{}. The columns that \
         its publication sends are {}. Set route.topic (--topic, WALPOST_TOPIC) to a topic name, or to a column in \
         braces",
        hint(.nearest), existing.join(", ")
    )]
    Template { template: String, table: String, column: String, nearest: Option<String>, existing: Vec<String> },
    #[error(
        "header \"{header}\" uses column \"{column}\", but table {table} has no such column{}. The columns that its \
         publication sends are {}. Fix headers.columns (WALPOST_HEADERS_COLUMNS)",
        hint(.nearest), existing.join(", ")
    )]
    Header { header: String, table: String, column: String, nearest: Option<String>, existing: Vec<String> },
    #[error("{setting} does not match table {table}: {problem}")]
    Conversion { setting: &'static str, table: String, problem: String },
}

impl MappingError {
    /// Returns the message on one line, without the section of the configuration file. A status and the error of a
    /// parked message have no room for that section.
    pub fn on_one_line(&self) -> String {
        match self {
            MappingError::Missing { table, missing, existing, .. } => {
                let (problems, existing) = (problems(missing), existing.join(", "));
                format!("table {table} {problems}. The columns that its publication sends are {existing}")
            }
            other => other.to_string(),
        }
    }
}

/// A field for which the table has either no column or several candidates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnresolvedField {
    pub field: Field,
    pub looked_for: Vec<String>,
    pub nearest: Option<String>,
    /// The columns that could hold the field.
    pub candidates: Vec<String>,
}

/// A field whose detected or configured column was renamed or dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VanishedColumn {
    pub field: Field,
    pub names: Vec<String>,
}

fn setting(field: Field) -> String {
    format!("columns.{} (WALPOST_COLUMNS_{})", field.name(), field.name().to_uppercase())
}

fn losses(columns: &[VanishedColumn]) -> String {
    let loss = |VanishedColumn { field, names }: &VanishedColumn| {
        let quoted = Vec::from_iter(names.iter().map(|name| toml::Value::from(name.as_str()).to_string())).join(", ");
        let (name, variable, plain) = (field.name(), field.name().to_uppercase(), names.join(","));
        let moved = format!(
            "lacks the column {quoted}, which the records use; if its values have moved to another column, set \
             columns.{name} = [\"OTHER_NAME\", {quoted}] (WALPOST_COLUMNS_{variable}=OTHER_NAME,{plain})"
        );
        match field {
            Field::Payload => moved,
            _ => format!(
                "{moved}; if they are no longer needed, set columns.{name} = [{quoted}, \"{NO_COLUMN}\"] \
                 (WALPOST_COLUMNS_{variable}={plain},{NO_COLUMN})"
            ),
        }
    };
    columns.iter().map(loss).collect::<Vec<_>>().join(", and it ")
}

fn problems(missing: &[UnresolvedField]) -> String {
    let problem = |missing: &UnresolvedField| {
        let name = missing.field.name();
        let hint = hint(&missing.nearest);
        let [looked_for, candidates] = [&missing.looked_for, &missing.candidates].map(|names| names.join("\" and \""));
        let setting = setting(missing.field);
        match missing.candidates.len() {
            0 => format!("has no column for {name}: looked for \"{looked_for}\"{hint}; set {setting} to its name"),
            1 => format!(
                "has a column that could be {name}: \"{candidates}\"; set {setting} to it, or to an empty string to \
                 leave it out of the records"
            ),
            _ => {
                format!("has several columns that could be {name}: \"{candidates}\"; set {setting} to the correct one")
            }
        }
    };
    missing.iter().map(problem).collect::<Vec<_>>().join(", and ")
}

/// Builds a `[columns]` section with a commented line for each candidate.
fn section(missing: &[UnresolvedField], free: &[String], payload: &Option<String>) -> String {
    let mut text = String::new();
    if missing.iter().any(|missing| missing.field == Field::AggregateId) {
        text += "\n# on_null_key = \"allow\"  # publish without a key, and therefore without ordering";
    }
    text += "\n[columns]";
    for UnresolvedField { field, candidates, .. } in missing {
        let offered = if candidates.is_empty() { free } else { candidates };
        let is_doubt = !candidates.is_empty() && matches!(field, Field::Topic | Field::Headers);
        let offers_json = !is_doubt && !matches!(field, Field::Payload | Field::Headers);
        let json = if offers_json { payload.as_ref() } else { None };
        for name in offered.iter().take(OFFERED).chain(&json.map(|json| format!("{json}->>'member'"))) {
            text += &format!("\n# {} = {}", field.name(), toml::Value::from(name.as_str()));
        }
        if is_doubt {
            text += &format!("\n# {0} = \"\"  # an empty columns.{0} uses no column", field.name());
        }
        if *field == Field::Payload {
            text += "\n# payload = \"*\"  # the whole row as a JSON object";
        }
    }
    text
}

fn hint(nearest: &Option<String>) -> String {
    nearest.as_ref().map_or(String::new(), |name| format!(" (did you mean \"{name}\"?)"))
}

/// Returns the name that is most similar to `wanted`, or `None` if no name is similar enough.
pub(crate) fn nearest_name<'a>(wanted: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let wanted = super::field::plain(wanted);
    names
        .map(|name| (strsim::normalized_damerau_levenshtein(&wanted, &super::field::plain(name)), name))
        .filter(|(likeness, _)| *likeness >= 0.6)
        .max_by(|(one, _), (other, _)| one.total_cmp(other))
        .map(|(_, name)| name)
}

pub(crate) fn table_name(relation: &Relation) -> String {
    format!("{}.{}", relation.schema, relation.name)
}

pub(crate) fn column_names(relation: &Relation) -> Vec<String> {
    relation.columns.iter().map(|column| column.name.clone()).collect()
}

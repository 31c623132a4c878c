//! Why a table does not fit the settings: the text lists what exists, and ends with the section of the configuration file that mends it.

use std::fmt;

use super::Field;
use super::expression::ExpressionError;
use crate::pgoutput::Relation;

/// So many columns are offered for one field.
const OFFERED: usize = 6;

/// The table does not fit the settings. The text lists what exists and names the setting that mends it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MappingError {
    #[error(
        "table {table} {}. The columns that its publication sends are {}. In the configuration file, with what is right \
         (docs/tables.md):\n{}",
        Sentences(.missing), existing.join(", "), Section { missing, free, payload }
    )]
    Missing {
        table: String,
        missing: Vec<MissingColumn>,
        existing: Vec<String>,
        /// Those that serve for nothing yet.
        free: Vec<String>,
        /// The column of the payload, if there is one.
        payload: Option<String>,
    },
    #[error("columns.published_at does not fit table {table}: {problem}")]
    Mark { table: String, problem: String },
    #[error("{setting} is {text:?}, which names no column and no member of one: {error}")]
    Expression { setting: String, text: String, error: ExpressionError },
    #[error(
        "the topic template {template} names \"{column}\", but table {table} has no such column{}. The columns that \
         its publication sends are {}. Mend route.topic (--topic, WALPOST_TOPIC): a topic's name, or a column in braces",
        Nearest(.nearest), existing.join(", ")
    )]
    Template { template: String, table: String, column: String, nearest: Option<String>, existing: Vec<String> },
    #[error(
        "header \"{header}\" is to hold column \"{column}\", but table {table} has no such column{}. The columns that \
         its publication sends are {}. Mend headers.columns (WALPOST_HEADERS_COLUMNS)",
        Nearest(.nearest), existing.join(", ")
    )]
    Header { header: String, table: String, column: String, nearest: Option<String>, existing: Vec<String> },
}

/// A field for which the table has no column, or several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingColumn {
    pub field: Field,
    pub looked_for: Vec<String>,
    pub nearest: Option<String>,
    /// Columns of which each could be it.
    pub candidates: Vec<String>,
}

struct Sentences<'a>(&'a [MissingColumn]);

impl fmt::Display for Sentences<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, missing) in self.0.iter().enumerate() {
            let name = missing.field.name();
            let quoted =
                |names: &[String]| names.iter().map(|name| format!("\"{name}\"")).collect::<Vec<_>>().join(" and ");
            f.write_str(if index == 0 { "" } else { ", and " })?;
            match missing.candidates.as_slice() {
                [] => write!(
                    f,
                    "has no column for {name}: looked for {}{}; set columns.{name} (WALPOST_COLUMNS_{}) to its name",
                    quoted(&missing.looked_for),
                    Nearest(&missing.nearest),
                    name.to_uppercase(),
                )?,
                several => write!(
                    f,
                    "has several columns that could be {name}: {}; set columns.{name} (WALPOST_COLUMNS_{}) to the right one",
                    quoted(several),
                    name.to_uppercase(),
                )?,
            }
        }
        Ok(())
    }
}

/// `[columns]` with a line for each column in question.
struct Section<'a> {
    missing: &'a [MissingColumn],
    free: &'a [String],
    payload: &'a Option<String>,
}

impl fmt::Display for Section<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.missing.iter().any(|missing| missing.field == Field::AggregateId) {
            f.write_str("\n# on_null_key = \"allow\"  # no key at all, and no order")?;
        }
        f.write_str("\n[columns]")?;
        for missing in self.missing {
            let offered = if missing.candidates.is_empty() { self.free } else { &missing.candidates };
            let member = match (missing.field, self.payload) {
                (Field::Payload | Field::Headers, _) | (_, None) => None,
                (_, Some(payload)) => Some(format!("{payload}->>'member'")),
            };
            let whole = (missing.field == Field::Payload).then(|| "*".to_owned());
            for text in offered.iter().take(OFFERED).chain(&member).chain(&whole) {
                write!(f, "\n# {} = {}", missing.field.name(), toml::Value::from(text.as_str()))?;
                if text == "*" {
                    f.write_str("  # the whole row as a JSON object")?;
                }
            }
        }
        Ok(())
    }
}

struct Nearest<'a>(&'a Option<String>);

impl fmt::Display for Nearest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(name) => write!(f, " (is it \"{name}\"?)"),
            None => Ok(()),
        }
    }
}

/// The name that somebody who wrote `wanted` may have meant; None where none is like it.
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

//! Finds the outbox tables among the tables that the connector captures.

use regex_lite::{Regex, RegexBuilder};

use super::router::RowToRecordMapping;
use super::{ConnectorTranslator, ImportError};
use crate::database::catalog::CatalogTable;
use crate::names::TableName;

const INCLUDE: &str = "table.include.list";
/// The name of the same option before Debezium 2.0.
const WHITELIST: &str = "table.whitelist";
const FILTERS: [&str; 3] = ["table.exclude.list", "schema.include.list", "schema.exclude.list"];

/// The information about the tables that is available in addition to the connector's options.
#[derive(Clone, Copy)]
pub(crate) enum TableNameSource<'a> {
    Unknown,
    /// The user has named the outbox.
    Named(&'a TableName),
    /// These are all tables of the database.
    Catalog(&'a [CatalogTable]),
}

impl ConnectorTranslator<'_> {
    /// Writes the settings for the tables, and returns what the transformations do with their rows.
    pub(super) fn outbox_tables(
        &mut self,
        source: TableNameSource<'_>,
    ) -> Result<Option<RowToRecordMapping>, ImportError> {
        let key = if self.options.has(INCLUDE) || !self.options.has(WHITELIST) { INCLUDE } else { WHITELIST };
        let transforms = self.transforms();
        let mut outboxes: Vec<(TableName, RowToRecordMapping)> = Vec::new();
        for (table, columns) in self.captured(key, source)? {
            if self.is_own_table(&table) {
                self.out
                    .differs(format!("{table} is used by Debezium itself, so walpost does not publish its changes."));
                continue;
            }
            let Some(mut routing) = self.follow_chain(&transforms, &table) else { continue };
            self.apply_column_lists(&table, &mut routing);
            // The router fails on a table that lacks its columns, so such a table cannot be an outbox.
            let has = |column: &String| columns.is_none_or(|columns| columns.contains(column));
            if has(&routing.payload) && has(&routing.routed_by) {
                outboxes.push((table, routing));
            }
        }
        let mut outboxes = outboxes.into_iter();
        let Some((first, routing)) = outboxes.next() else {
            if !self.out.has_refusals() {
                self.refuse(key, "none of the tables that it selects is an outbox; name the outbox table with --table");
            }
            return Ok(None);
        };
        self.set("postgres.table", first.to_string(), &[&[key][..], &FILTERS].concat());
        for (table, other) in outboxes {
            if other != routing {
                let remedy =
                    "import each table with --table, and put the settings that differ into [tables.\"schema.name\"]";
                self.refuse("transforms", format!("{first} and {table} are routed differently; {remedy}"));
            }
            self.out.additional_tables.push(table.to_string());
        }
        if !self.out.additional_tables.is_empty() {
            let tables = format!("={first},{}", self.out.additional_tables.join(","));
            self.out.step(format!("To avoid duplicates, append {tables} to the slot in `walpost take-over`."));
        }
        Ok(Some(routing))
    }

    /// Returns the captured tables, with their columns if those are known.
    fn captured<'c>(&mut self, key: &str, source: TableNameSource<'c>) -> Result<Vec<CapturedTable<'c>>, ImportError> {
        if let TableNameSource::Named(table) = source {
            [key].iter().chain(&FILTERS).for_each(|key| _ = self.options.take(key));
            return Ok(vec![(table.clone(), None)]);
        }
        let entries = self.list(key);
        if self.options.has(key) && entries.is_empty() {
            return Ok(Vec::new());
        }
        let literal: Option<Vec<TableName>> = entries.iter().map(|entry| literal_name(entry)).collect();
        let mut tables: Vec<CapturedTable<'c>> = match (literal.filter(|names| !names.is_empty()), source) {
            (Some(names), _) => names.into_iter().map(|name| (name, None)).collect(),
            (None, TableNameSource::Catalog(tables)) => {
                let patterns = self.patterns(key);
                let is_included = |it: &&CatalogTable| {
                    patterns.is_empty() || matches(&patterns, &format!("{}.{}", it.schema, it.name))
                };
                self.out.assume(
                    "The file lists only the outbox tables that exist now. Add a section for each table that is \
                     created later."
                        .to_owned(),
                );
                let name = |it: &CatalogTable| TableName { schema: Some(it.schema.clone()), name: it.name.clone() };
                tables.iter().filter(is_included).map(|it| (name(it), Some(it.columns.as_slice()))).collect()
            }
            (None, _) => return Err(ImportError::NeedsCatalog),
        };
        let [excluded, schemas, excluded_schemas] = FILTERS.map(|key| self.patterns(key));
        let mut seen = Vec::new();
        tables.retain(|(table, _)| {
            let schema = table.schema.as_deref().unwrap_or_default();
            let name = dotted(table);
            let is_captured = (schemas.is_empty() || matches(&schemas, schema))
                && !matches(&excluded_schemas, schema)
                && !matches(&excluded, &name)
                && !seen.contains(&name);
            seen.push(name);
            is_captured
        });
        Ok(tables)
    }

    /// Applies the connector's column filters. The router either omits a placed column that is not captured, or fails.
    fn apply_column_lists(&mut self, table: &TableName, routing: &mut RowToRecordMapping) {
        for (key, includes) in [("column.include.list", true), ("column.exclude.list", false)] {
            let patterns = self.patterns(key);
            let is_left_out = |column: &String| {
                !patterns.is_empty() && matches(&patterns, &format!("{}.{column}", dotted(table))) != includes
            };
            let placed = routing.headers.len() + routing.envelope.len();
            routing.headers.retain(|(_, column)| !is_left_out(column));
            routing.envelope.retain(|(_, column)| !is_left_out(column));
            let is_changed = placed > routing.headers.len() + routing.envelope.len();
            if routing.required_columns().any(is_left_out) || is_changed && !routing.ignores_missing_columns {
                self.refuse(key, "it excludes a column that the event router needs, so Debezium's task fails too");
            } else if is_changed {
                self.out.assume(format!(
                    "{} excludes a column of the additional field placement, so walpost does not publish that column \
                     either.",
                    self.options.name(key)
                ));
            } else {
                self.not_needed(key, "walpost reads only the columns that its settings name");
            }
        }
    }

    /// Returns whether Debezium uses the table for its heartbeats or signals.
    fn is_own_table(&self, table: &TableName) -> bool {
        let is_signals =
            self.options.peek("signal.data.collection").is_some_and(|it| it.eq_ignore_ascii_case(&dotted(table)));
        is_signals || table.name.to_lowercase().contains("heartbeat")
    }

    /// Returns the entries of a comma-separated option.
    pub(super) fn list(&mut self, key: &str) -> Vec<String> {
        /// This limit bounds the work, because every table is passed through every transformation.
        const ENTRIES_MAX: usize = 100;
        let value = self.value(key).unwrap_or_default();
        let entries: Vec<String> =
            value.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect();
        if entries.len() > ENTRIES_MAX {
            self.refuse(key, format!("it has more than {ENTRIES_MAX} entries"));
            return Vec::new();
        }
        entries
    }

    fn patterns(&mut self, key: &str) -> Vec<Regex> {
        self.list(key).iter().filter_map(|entry| self.pattern(key, entry, true)).collect()
    }

    /// Compiles a Java regular expression that must match a whole string.
    pub(super) fn pattern(&mut self, key: &str, text: &str, ignores_case: bool) -> Option<Regex> {
        let pattern =
            RegexBuilder::new(&format!("^(?:{text})$")).case_insensitive(ignores_case).size_limit(1 << 16).build();
        pattern
            .map_err(|error| self.refuse(key, format!("walpost cannot evaluate its regular expression: {error}")))
            .ok()
    }
}

/// A table that the connector captures, with its columns if they are known.
type CapturedTable<'a> = (TableName, Option<&'a [String]>);

/// Returns the name as Debezium writes it, without quotes.
pub(super) fn dotted(table: &TableName) -> String {
    format!("{}.{}", table.schema.as_deref().unwrap_or("public"), table.name)
}

fn matches(patterns: &[Regex], text: &str) -> bool {
    patterns.iter().any(|pattern| pattern.is_match(text))
}

/// Returns the table that a pattern names, if the pattern is a plain name.
fn literal_name(pattern: &str) -> Option<TableName> {
    let name = pattern.trim_start_matches('^').trim_end_matches('$').replace("\\.", ".").replace('"', "");
    let (schema, name) = name.split_once('.')?;
    let is_name =
        |part: &str| !part.is_empty() && part.chars().all(|it| it.is_alphanumeric() || matches!(it, '_' | '-'));
    (is_name(schema) && is_name(name)).then(|| TableName { schema: Some(schema.to_owned()), name: name.to_owned() })
}

//! Builds the trigger that rejects a change of a row in the transaction that inserted it.

use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::catalog::columns::{self, ColumnsError};
use crate::message::outbox::{Field, MARK};
use crate::names::{TableName, quote_literal};
use crate::sql::fill;

const FILE: &str = include_str!("../../../../sql/122_reject_updates.sql");
/// The word that stands for the trigger's function in the scripts.
pub(super) const FUNCTION: &str = "outbox_messages_reject_update";

/// Returns the quoted name of the function that belongs to a table.
pub(crate) fn function(table: &TableName) -> String {
    super::ring::part(table, "_reject_update")
}

/// Returns the statements that create or replace the trigger of an existing table.
pub(crate) fn creation(table: &Table, facts: &TableFacts, name: &TableName) -> Result<String, ColumnsError> {
    let mapping = columns::mapping(table, facts)?;
    let published = columns::mapped_columns(table, facts)?;
    let mut exempt = vec![MARK.to_owned(), Field::AvailableAt.name().to_owned()];
    exempt.extend(mapping.mark().into_iter().flat_map(|mark| mark.columns().cloned()));
    exempt.extend(mapping.column_name(Field::AvailableAt).map(ToString::to_string));
    // Postgres evaluates the row filter on the row as it was inserted, too.
    let filter = table.own.row_filter.to_lowercase();
    let is_used = |name: &String| published.contains(name) || filter.contains(&name.to_lowercase());
    exempt.extend(facts.columns.iter().map(|column| column.name.clone()).filter(|name| !is_used(name)));
    exempt.sort();
    exempt.dedup();
    let exempt = Vec::from_iter(exempt.iter().map(|name| quote_literal(name))).join(", ");
    Ok(fill(FILE, &[("outbox_messages", &name.to_string()), (FUNCTION, &function(name)), ("exempt_columns", &exempt)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Preset;
    use crate::database::catalog::setup_plan::{ring, table_file};

    #[test]
    fn every_script_that_creates_an_outbox_has_the_same_trigger() {
        let (trigger, _) = FILE[FILE.find("CREATE").unwrap()..].split_once("exempt_columns").unwrap();
        let presets = [Preset::Walpost, Preset::Laravel, Preset::LaravelTopic, Preset::Debezium];
        for script in presets.map(table_file).into_iter().chain([ring::TABLE_FILE]) {
            assert!(script.contains(&format!("{trigger}'published_at', 'available_at'")), "{script}");
        }
    }
}

//! Decides whether rows may lack a column that the records use. A row that is older than the column may. A renamed or
//! dropped column must never be read as NULL, or be replaced by another one, unless a setting says so.

use super::inference::stored_for;
use super::{Mapping, RelationSource};
use crate::config::{Columns, Preset, Table};
use crate::message::outbox::mapping_error::{MappingError, VanishedColumn, column_names, table_name};
use crate::message::outbox::{Field, FieldReader};
use crate::pgoutput::{Column, Relation};

/// Returns whether the records change if this field loses its column.
pub(super) fn shapes_records(field: Field, columns: &Columns) -> bool {
    match field {
        Field::Id => {
            let stored = columns.inferred.as_ref().and_then(|stored| stored.fields.get(Field::MessageId.name()));
            columns.message_id.is_empty() && (Field::MessageId.is_optional(columns) || matches!(stored, Some(None)))
        }
        Field::CreatedAt => columns.stored.publishes_created_at,
        Field::AvailableAt => false,
        _ => true,
    }
}

/// Returns the column that was detected for a field earlier, if `relation` lacks it.
pub(super) fn lost_column<'a>(
    relation: &Relation,
    columns: &'a Columns,
    preset: Option<Preset>,
    field: Field,
) -> Option<&'a String> {
    if !field.is_detected(columns) {
        return None;
    }
    let name = &stored_for(columns, preset)?.fields.get(field.name())?.as_ref()?.column;
    FieldReader::column(relation, name).is_none().then_some(name)
}

/// Returns whether the rows of `relation` can be older than the columns that `names` read.
fn may_predate(relation: &Relation, names: &[String], in_catalog: &[String]) -> bool {
    // The table has been dropped, or was never inspected.
    if in_catalog.is_empty() {
        return true;
    }
    let columns = in_catalog.iter().map(|name| Column { name: name.clone(), type_oid: 0, key: false }).collect();
    let table = Relation { columns, ..relation.clone() };
    let positions = Vec::from_iter(names.iter().filter_map(|name| FieldReader::named(&table, name).ok()??.index()));
    // Postgres never reorders columns, so an unknown column in the same place may be this one under another name.
    let has_other_name = |position: &usize| {
        let is_older = |column: &Column| in_catalog[..*position].contains(&column.name);
        let place = relation.columns.iter().rposition(is_older).map_or(0, |index| index + 1);
        relation.columns.get(place).is_some_and(|column| !in_catalog.contains(&column.name))
    };
    !positions.is_empty() && !positions.iter().any(has_other_name)
}

impl Mapping {
    /// Fails if a column is absent, unless the rows are from the WAL and can be older than the column.
    pub(super) fn check_absent(&self, relation: &Relation, columns: &Columns) -> Result<(), MappingError> {
        let is_excused = |column: &VanishedColumn| {
            self.rows == RelationSource::Wal && may_predate(relation, &column.names, &columns.stored.in_catalog)
        };
        vanished(relation, self.absent.iter().filter(|column| !is_excused(column)).cloned().collect())
    }

    /// Fails if a column that the records use is absent. This applies to rows that were written after the table was
    /// found to have all of its columns.
    pub fn require_all_columns(&self, relation: &Relation, table: &Table) -> Result<(), MappingError> {
        vanished(relation, self.absent.clone())?;
        match table.own.header_columns.iter().find(|(_, column)| self.lacking.contains(column)) {
            Some((header, column)) => Err(MappingError::Header {
                header: header.clone(),
                table: table_name(relation),
                column: column.clone(),
                nearest: None,
                existing: column_names(relation),
            }),
            None => Ok(()),
        }
    }
}

fn vanished(relation: &Relation, columns: Vec<VanishedColumn>) -> Result<(), MappingError> {
    if columns.is_empty() {
        return Ok(());
    }
    Err(MappingError::Vanished { table: table_name(relation), columns, existing: column_names(relation) })
}

//! Decides whether rows may lack a column that the records use. A row that is older than the column may. A renamed or
//! dropped column must never be read as NULL, or be replaced by another one, unless a setting says so.

use super::inference::stored_for;
use super::{Mapping, RelationSource};
use crate::config::{Columns, Preset, Settings, Table};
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
    /// Notes the absence of the column that has supplied the topic for lack of an aggregate type.
    pub(super) fn note_lost_topic_column(&mut self, relation: &Relation, table: &Table) {
        let columns = &table.own.columns;
        let Some(name) = stored_for(columns, None).and_then(|stored| stored.topic_column.as_ref()) else { return };
        let has_other_source = self.found(Field::Topic).is_some()
            || self.found(Field::AggregateType).is_some()
            || table.own.topic != Settings::default().main.topic;
        let is_lost = Field::Topic.is_detected(columns) && FieldReader::column(relation, name).is_none();
        let is_noted = self.absent.iter().any(|column| column.field == Field::Topic);
        if is_lost && !has_other_source && !is_noted {
            self.absent.push(VanishedColumn { field: Field::Topic, names: vec![name.clone()] });
        }
    }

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Outbox;
    use crate::message::outbox::tests::relation;

    /// Returns a table whose mapping was stored when it had these columns, which it still has.
    fn stored(names: &[&str]) -> Table {
        let mut table = Outbox::declared(&Settings::default()).reference_table();
        let first = relation(names);
        let mapping = Mapping::of_table(&first, &table).unwrap();
        table.own.columns.inferred = Some(mapping.inferred(&first, &table.own.columns));
        table.own.columns.stored.in_catalog = column_names(&first);
        table
    }

    #[test]
    fn no_other_column_takes_the_place_of_one_that_has_vanished() {
        for (before, after, lost) in [
            (["id", "aggregate_id", "payload", "data"], ["id", "aggregate_id", "old", "data"], "payload"),
            (["id", "aggregate_id", "payload", "key"], ["id", "old", "payload", "key"], "aggregate_id"),
            (["id", "aggregate_id", "payload", "uuid"], ["old", "aggregate_id", "payload", "uuid"], "id"),
            (["id", "aggregate_id", "payload", "queue"], ["id", "aggregate_id", "payload", "exchange"], "queue"),
        ] {
            let (table, after) = (stored(&before), relation(&after));
            for result in [Mapping::of_table(&after, &table), Mapping::of_stream(&after, &table)] {
                let error = result.unwrap_err().to_string();
                assert!(error.contains(&format!("lacks the column \"{lost}\"")), "{error}");
            }
        }
    }

    #[test]
    fn a_row_may_be_older_than_a_column_even_if_an_earlier_column_was_dropped_since() {
        let table = stored(&["id", "aggregate_id", "payload", "topic"]);
        let older = relation(&["id", "dropped", "aggregate_id", "payload"]);
        let mapping = Mapping::of_stream(&older, &table).unwrap();
        assert_eq!(mapping.lacking(), ["topic"]);
        assert!(mapping.require_all_columns(&older, &table).is_err());
    }
}

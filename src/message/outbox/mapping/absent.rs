//! Decides whether rows may lack a column that the records use. A row that is older than the column may. A dropped column
//! that has had a value must never be read as NULL, or be replaced by another one, unless a setting says so, because the
//! application may have moved that value.

use super::inference::stored_for;
use super::names::ColumnNames;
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

/// The fields that a record can do without if no row has a value for them.
const DISPENSABLE: [Field; 6] =
    [Field::AggregateType, Field::EventType, Field::Topic, Field::Headers, Field::SchemaId, Field::Partition];

impl Mapping {
    /// Returns the indexes of the columns whose loss changes no record as long as they are empty. The due time is not
    /// among them, because it matters only while a row waits.
    pub(crate) fn dispensable_columns(&self, relation: &Relation, table: &Table) -> Vec<usize> {
        let fields = DISPENSABLE.into_iter().filter_map(|field| self.found(field)).flat_map(FieldReader::alternatives);
        let headers = table.own.header_columns.values().filter_map(|text| self.names.column(relation, text)?.plain());
        fields.filter_map(FieldReader::plain).chain(headers).collect()
    }

    /// Returns the index and the current name of each such column in which no row has had a value so far.
    pub(crate) fn empty_columns(&self, relation: &Relation, table: &Table) -> Vec<(usize, String)> {
        let empty = |index| self.names.of(index).filter(|it| it.has_value == Some(false)).map(|it| it.name.clone());
        self.dispensable_columns(relation, table).into_iter().filter_map(|index| Some((index, empty(index)?))).collect()
    }

    pub(crate) fn was_dropped_empty(&self, name: &str) -> bool {
        self.names.known.was_dropped_empty(name)
    }

    /// Returns whether a field has lost these columns without any effect on the records.
    pub(super) fn were_dropped_empty(&self, field: Field, names: &[String]) -> bool {
        let is_dispensable = DISPENSABLE.contains(&field) || field == Field::AvailableAt;
        is_dispensable && !names.is_empty() && names.iter().all(|name| self.was_dropped_empty(name))
    }

    /// Notes the absence of the column that was detected for a field earlier.
    pub(super) fn note_lost_column(
        &mut self,
        relation: &Relation,
        columns: &Columns,
        preset: Option<Preset>,
        field: Field,
    ) {
        if !field.is_detected(columns) {
            return;
        }
        let stored = stored_for(columns, preset).and_then(|stored| stored.fields.get(field.name())?.as_ref());
        let Some(name) = stored.map(|stored| &stored.column) else { return };
        if self.names.column(relation, name).is_some() || self.were_dropped_empty(field, std::slice::from_ref(name)) {
            return;
        }
        self.lacking.push(name.clone());
        if shapes_records(field, columns) {
            self.found[field as usize] = None;
            self.absent.push(VanishedColumn { field, names: vec![name.clone()] });
        }
    }

    /// Returns whether the rows of `relation` can be older than the columns that `names` read.
    fn may_predate(&self, relation: &Relation, names: &[String], in_catalog: &[String]) -> bool {
        // The table has been dropped, or was never inspected.
        if in_catalog.is_empty() {
            return true;
        }
        let columns = in_catalog.iter().map(|name| Column { name: name.clone(), type_oid: 0, key: false }).collect();
        let table = Relation { columns, ..relation.clone() };
        let in_table = ColumnNames::new(&table, &self.names.known, false);
        let positions = Vec::from_iter(names.iter().filter_map(|name| in_table.named(&table, name).ok()??.index()));
        let own = self.names.current(relation);
        // Postgres never reorders columns, so an unknown column in the same place may be this one under another name.
        let has_other_name = |position: &usize| {
            let place =
                own.iter().rposition(|name| in_catalog[..*position].contains(name)).map_or(0, |index| index + 1);
            own.get(place).is_some_and(|name| !in_catalog.contains(name))
        };
        !positions.is_empty() && !positions.iter().any(has_other_name)
    }

    /// Notes the absence of the column that has supplied the topic for lack of an aggregate type.
    pub(super) fn note_lost_topic_column(&mut self, relation: &Relation, table: &Table) {
        let columns = &table.own.columns;
        let Some(name) = stored_for(columns, None).and_then(|stored| stored.topic_column.as_ref()) else { return };
        let has_other_source = self.found(Field::Topic).is_some()
            || self.found(Field::AggregateType).is_some()
            || table.own.topic != Settings::default().main.topic;
        let is_lost = Field::Topic.is_detected(columns) && self.names.column(relation, name).is_none();
        let is_noted = self.absent.iter().any(|column| column.field == Field::Topic);
        if is_lost && !has_other_source && !is_noted {
            self.absent.push(VanishedColumn { field: Field::Topic, names: vec![name.clone()] });
        }
    }

    /// Fails if a column is absent, unless the rows are from the WAL and can be older than the column.
    pub(super) fn check_absent(&self, relation: &Relation, columns: &Columns) -> Result<(), MappingError> {
        let is_excused = |column: &VanishedColumn| {
            self.rows == RelationSource::Wal && self.may_predate(relation, &column.names, &columns.stored.in_catalog)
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

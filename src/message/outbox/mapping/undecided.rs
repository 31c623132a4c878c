//! Finds the columns that are newer than the mapping, and whose names suggest a topic, headers or a due time. Until a
//! setting decides about such a column, a row whose fate it would change is not published. Every other row is.

use super::Mapping;
use crate::config::{KnownColumn, ListedTable, Table};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::due::DueColumn;
use crate::message::outbox::field::{TOPIC_NAMES, plain};
use crate::message::outbox::{Field, Moment, PoisonError, PoisonReason, column_bytes, has_value, is_schedule};
use crate::pgoutput::oid::INTEGERS;
use crate::pgoutput::{Column, Relation, Row};

/// A new column that may hold a field.
#[derive(Clone, Debug)]
pub struct UndecidedColumn {
    pub field: Field,
    pub name: String,
    index: usize,
    /// It exists only for a due time.
    due: Option<DueColumn>,
}

impl UndecidedColumn {
    /// Says which rows of the table are parked because of this column.
    pub fn diagnosis(&self, table_name: &str) -> Diagnosis {
        let value = match self.field {
            Field::Topic => "another topic",
            Field::Headers => "a value",
            _ => "a future time",
        };
        Diagnosis::new(
            format!(
                "the new column {:?} of {table_name} is not mapped, so a row with {value} in it is parked",
                self.name
            ),
            format!("{}; then run `walpost parked retry --all`", self.remedy()),
        )
    }

    fn remedy(&self) -> String {
        let (field, name) = (self.field.name(), &self.name);
        format!(
            "set columns.{field} = {name:?} to use the column, or columns.{field} = \"\" to ignore it; then run `walpost \
             setup` as the owner, with --grants if the relay has its own role, and restart the relay"
        )
    }

    fn poison(&self, reason: PoisonReason, meaning: &str) -> PoisonError {
        let sentence = format!("the new column {:?} is not mapped, but may {meaning}; {}", self.name, self.remedy());
        PoisonError::new(reason, sentence)
    }

    /// Fails if the column may say that the row is not due yet.
    pub(super) fn check_time(&self, row: &Row, moment: Moment) -> Result<(), PoisonError> {
        match self.due.as_ref().and_then(|due| due.of(row, moment)) {
            Some(_) => Err(self.poison(PoisonReason::UndecidedTime, "say that the row is not due yet")),
            None => Ok(()),
        }
    }

    /// Fails if the column may give the record headers, or another topic than `topic`, which has no prefix.
    pub(crate) fn check_record(&self, row: &Row, topic: &str) -> Result<(), PoisonError> {
        if !has_value(row, self.index) {
            return Ok(());
        }
        match self.field {
            Field::Topic if column_bytes(row, self.index) != Some(topic.as_bytes()) => {
                Err(self.poison(PoisonReason::UndecidedColumn, "name another topic for the row"))
            }
            Field::Headers => Err(self.poison(PoisonReason::UndecidedColumn, "hold headers of the row")),
            _ => Ok(()),
        }
    }
}

/// Returns whether a name belongs to the kind of names that suggest a field.
fn suggests(field: Field, name: &str) -> bool {
    match field {
        Field::Topic => TOPIC_NAMES.contains(&&*plain(name)),
        // A column such as `metadata` often has private details instead.
        Field::Headers => plain(name).contains("headers"),
        _ => is_schedule(name),
    }
}

/// Returns whether the column was already there, with such a name, when the mapping was stored.
fn was_seen(field: Field, column: Option<&KnownColumn>) -> bool {
    column.is_some_and(|column| !column.is_new && suggests(field, column.first_name()))
}

/// Returns the first other match of the table's pattern whose columns are stored.
pub(crate) fn known_sibling(table: &Table) -> Option<&ListedTable> {
    if !table.is_pattern_match() {
        return None;
    }
    let is_sibling = |other: &ListedTable| other.entry == table.listed.entry && other.oid != table.listed.oid;
    let mut tables = table.outbox.list.tables().iter().map(|other| &**other);
    tables.find(|other| is_sibling(other) && !other.columns.known.is_empty())
}

/// A match of a pattern ignores the columns that the earlier matches have always ignored.
fn is_ignored_by(sibling: &ListedTable, field: Field, name: &str) -> bool {
    let choice = sibling.columns.inferred.as_ref().and_then(|stored| stored.fields.get(field.name()));
    !matches!(choice, Some(Some(_))) && was_seen(field, sibling.columns.known.find(name))
}

impl Mapping {
    /// Returns the new columns about which no setting has decided.
    pub fn undecided(&self) -> &[UndecidedColumn] {
        &self.undecided
    }

    pub(super) fn find_undecided(&self, relation: &Relation, table: &Table) -> Vec<UndecidedColumn> {
        let columns = &table.own.columns;
        let mut undecided = Vec::new();
        for field in [Field::AvailableAt, Field::Topic, Field::Headers] {
            if self.found(field).is_some() || field.is_optional(columns) {
                continue;
            }
            for (index, column) in relation.columns.iter().enumerate() {
                let is_candidate = suggests(field, &column.name) && self.could_hold(field, column, relation, table);
                if is_candidate && !self.is_used(index, relation, table) && self.is_new(field, index, column, table) {
                    let created = self.column(Field::CreatedAt);
                    let due =
                        if field == Field::AvailableAt { Some(DueColumn::new(index, created, columns)) } else { None };
                    undecided.push(UndecidedColumn { field, name: column.name.clone(), index, due });
                }
            }
        }
        undecided
    }

    /// Returns whether a new outbox would use the column for the field, or would ask about it.
    fn could_hold(&self, field: Field, column: &Column, relation: &Relation, table: &Table) -> bool {
        match field {
            Field::AvailableAt => true,
            _ if self.preset_is_set => field.preset_names(self.preset).contains(&&*column.name),
            Field::Topic => self.ignored_topic_columns(relation, table).contains(&column.name),
            _ => !INTEGERS.contains(&column.type_oid),
        }
    }

    fn is_used(&self, index: usize, relation: &Relation, table: &Table) -> bool {
        let is_field = self.found.iter().flatten().flat_map(|it| it.alternatives()).any(|it| it.index() == Some(index));
        let mut headers = table.own.header_columns.values().filter_map(|text| self.place(relation, text).ok()?);
        is_field || headers.any(|header| header.index() == Some(index))
    }

    fn is_new(&self, field: Field, index: usize, column: &Column, table: &Table) -> bool {
        let sibling = known_sibling(table);
        if self.names.known.is_empty() {
            // The columns that a table has when they are first stored are not new, unless it is just joining others.
            let is_joining = sibling.is_some() && !table.own.columns.stored.has_definition;
            if !is_joining {
                return false;
            }
        }
        let is_ignored_by_sibling = sibling.is_some_and(|sibling| is_ignored_by(sibling, field, &column.name));
        !was_seen(field, self.names.of(index)) && !is_ignored_by_sibling
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::known_columns::tests::known;
    use crate::config::{Outbox, Settings};
    use crate::message::outbox::tests::relation;

    #[test]
    fn only_a_column_that_has_newly_got_a_suggestive_name_is_undecided() {
        let form = |last: &str| format!("id aggregate_type aggregate_id payload {last}");
        let relation_of = |last: &str| relation(&Vec::from_iter(form(last).split(' ')));
        for (before, after, expected) in [
            ("note", "note topic headers_json deliver_at", "deliver_at topic headers_json"),
            ("note", "note metadata expires_at", ""),
            ("deliver_at", "deliver_at", ""),
            ("deliver_at", "send_at", ""),
            ("note", "destination", "destination"),
            ("topic available_at", "topic available_at queue deliver_at", ""),
        ] {
            let mut table = Outbox::declared(&Settings::default()).reference_table();
            let (first, columns) = (relation_of(before), &mut table.own.columns);
            columns.inferred = Some(Mapping::resolve(&first, columns, None).unwrap().inferred(&first, columns));
            columns.known = known(&[&form(before), &form(after)]);
            let mapping = Mapping::of_stream(&relation_of(after), &table).unwrap();
            assert_eq!(Vec::from_iter(mapping.undecided().iter().map(|it| &*it.name)).join(" "), expected, "{after}");
        }
    }
}

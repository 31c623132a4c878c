//! Finds the columns of a relation under any name that they have had. The settings and the stored mapping keep the name
//! with which they were written, and each row in the WAL keeps the names that applied to it.

use crate::config::{KnownColumn, KnownColumns};
use crate::message::outbox::{ExpressionError, FieldReader};
use crate::pgoutput::Relation;

/// The [`KnownColumns`] of a table, matched with the columns of one relation.
#[derive(Clone, Debug)]
pub(super) struct ColumnNames {
    pub known: KnownColumns,
    /// For each column of the relation, its position among the known columns.
    positions: Vec<Option<usize>>,
}

impl ColumnNames {
    /// `is_older` says that the relation cannot be newer than the known columns.
    pub(super) fn new(relation: &Relation, known: &KnownColumns, is_older: bool) -> ColumnNames {
        let positions = relation.columns.iter().map(|column| known.position(&column.name)).collect();
        let mut names = ColumnNames { known: known.clone(), positions };
        let mut start = 0;
        while start < names.positions.len() {
            let unknown = names.positions[start..].iter().take_while(|position| position.is_none()).count();
            if unknown > 0 {
                names.match_by_place(start, start + unknown, is_older);
            }
            start += unknown + 1;
        }
        names
    }

    /// Matches a run of columns whose names walpost has never seen, as after a rename that was undone. The stream has no
    /// numbers, but Postgres never reorders columns, and adds new ones only at the end.
    fn match_by_place(&mut self, start: usize, end: usize, is_older: bool) {
        let after = start.checked_sub(1).and_then(|index| self.of(index)).map_or(0, |column| column.number);
        let is_missing = |(position, column): &(usize, &KnownColumn)| {
            !column.is_dropped && column.number > after && !self.positions.contains(&Some(*position))
        };
        let mut missing = Vec::from_iter(self.known.columns.iter().enumerate().filter(is_missing));
        if let Some(next) = self.of(end) {
            missing.retain(|(_, column)| column.number < next.number);
            if missing.len() != end - start {
                return;
            }
        } else if is_older {
            // After a gap in the numbers, the relation's column may be the one that was dropped there.
            let adjacent = missing.iter().zip(after + 1..).take_while(|((_, column), number)| column.number == *number);
            missing.truncate(adjacent.count());
        } else {
            return;
        }
        for (slot, (position, _)) in self.positions[start..end].iter_mut().zip(missing) {
            *slot = Some(position);
        }
    }

    /// Returns what is known about a column of the relation.
    pub(super) fn of(&self, index: usize) -> Option<&KnownColumn> {
        self.known.columns.get((*self.positions.get(index)?)?)
    }

    /// Returns the index in the relation of the column that has or has had this name.
    pub(super) fn index(&self, name: &str) -> Option<usize> {
        let wanted = self.known.position(name)?;
        self.positions.iter().position(|position| *position == Some(wanted))
    }

    /// Like [`FieldReader::column`], but also finds a column that has another name in the relation.
    pub(super) fn column(&self, relation: &Relation, name: &str) -> Option<FieldReader> {
        let renamed = || FieldReader::column(relation, &relation.columns.get(self.index(name)?)?.name);
        FieldReader::column(relation, name).or_else(renamed)
    }

    /// Like [`FieldReader::named`], but also finds a column that has another name in the relation.
    pub(super) fn named(&self, relation: &Relation, text: &str) -> Result<Option<FieldReader>, ExpressionError> {
        FieldReader::found_by(text, |name| self.column(relation, name))
    }

    /// Returns the current names of the relation's columns, without those that are known to have been dropped.
    pub(super) fn current<'a>(&'a self, relation: &'a Relation) -> Vec<&'a String> {
        let mut names = Vec::new();
        for (index, column) in relation.columns.iter().enumerate() {
            match self.of(index) {
                Some(known) if known.is_dropped => {}
                Some(known) => names.push(&known.name),
                None => names.push(&column.name),
            }
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::known_columns::tests::known;
    use crate::message::outbox::tests::relation;

    #[test]
    fn an_unseen_name_is_matched_only_if_its_place_leaves_no_doubt() {
        for (table, row, is_older, expected) in [
            ("id topic body", "id x body", false, Some(1)),
            ("id - topic body", "id x body", false, Some(1)),
            ("id topic note body", "id x body", true, None),
            ("id body topic", "id body x", true, Some(2)),
            // The topic may have been dropped, and another column added.
            ("id body topic", "id body x", false, None),
            // The row may be older than the topic, and have the column that was dropped.
            ("id body - topic", "id body x", true, None),
        ] {
            let relation = relation(&Vec::from_iter(row.split(' ')));
            assert_eq!(ColumnNames::new(&relation, &known(&[table]), is_older).index("topic"), expected, "{table}");
        }
    }
}

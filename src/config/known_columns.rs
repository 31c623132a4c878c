//! Remembers the columns that a table has had, so that walpost can tell a renamed column from a dropped one, and a new
//! column from one that the mapping ignores. This module does no I/O.
//!
//! A name always means the column that has it now. Only a name that has vanished is followed by its column's number.

use serde::{Deserialize, Serialize};

use crate::names::quote_ident;

/// One row of `walpost.columns`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownColumn {
    pub name: String,
    /// The attribute number.
    pub number: i16,
    /// The earlier names, beginning with the first.
    pub former_names: Vec<String>,
    pub is_dropped: bool,
    /// Whether the column was added after the mapping had been stored.
    pub is_new: bool,
    /// Whether a row has had a value in the column. It is `None` if walpost does not watch the column.
    pub has_value: Option<bool>,
}

impl KnownColumn {
    pub fn first_name(&self) -> &str {
        self.former_names.first().unwrap_or(&self.name)
    }

    fn add_former_names(&mut self, names: &[String]) {
        for name in names {
            if !self.former_names.contains(name) {
                self.former_names.push(name.clone());
            }
        }
    }
}

/// The columns of one table, ordered by their numbers. There are none until they have first been stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownColumns {
    /// The table to which the numbers refer.
    pub table_oid: u32,
    pub columns: Vec<KnownColumn>,
    /// Whether `walpost.columns` has other contents.
    pub has_changed: bool,
    /// Whether the rows in question may have been written after these columns were read.
    pub may_be_outdated: bool,
}

impl KnownColumns {
    pub fn is_empty(&self) -> bool {
        self.columns.is_empty()
    }

    /// Returns the position of the column that has this name, or else of the last one that has had it.
    pub fn position(&self, name: &str) -> Option<usize> {
        let has_had_it = |column: &KnownColumn| column.former_names.iter().any(|former| former == name);
        let current = self.columns.iter().position(|column| column.name == name);
        current.or_else(|| self.columns.iter().rposition(has_had_it))
    }

    pub fn find(&self, name: &str) -> Option<&KnownColumn> {
        self.columns.get(self.position(name)?)
    }

    pub fn find_mut(&mut self, name: &str) -> Option<&mut KnownColumn> {
        let position = self.position(name)?;
        self.columns.get_mut(position)
    }

    /// Returns the current name of a column that was renamed.
    pub fn new_name(&self, name: &str) -> Option<&str> {
        let column = self.find(name).filter(|column| !column.is_dropped && column.name != name)?;
        Some(&column.name)
    }

    /// Returns whether a column was dropped without ever having had a value.
    pub fn was_dropped_empty(&self, name: &str) -> bool {
        self.find(name).is_some_and(|column| column.is_dropped && column.has_value == Some(false))
    }

    /// Returns these columns after the changes that the catalog shows. `current` has the numbers and the names of the
    /// table's columns. A restored or recreated table has another OID, and its numbers then mean nothing.
    pub fn follow(&self, table_oid: u32, current: &[(i16, String)]) -> KnownColumns {
        let is_same_table = table_oid == self.table_oid;
        let exists = |name: &str| current.iter().any(|(_, own)| own == name);
        let mut vanished = Vec::from_iter(self.columns.iter().filter(|column| !exists(&column.name)));
        let mut columns = Vec::new();
        for (number, name) in current {
            let namesake = self.columns.iter().find(|column| column.name == *name);
            let was_renamed = |column: &&KnownColumn| is_same_table && !column.is_dropped && column.number == *number;
            let renamed = vanished.iter().position(was_renamed).map(|position| vanished.remove(position));
            let added = KnownColumn { is_new: true, ..KnownColumn::default() };
            let earlier = renamed.or(namesake).cloned().unwrap_or(added);
            let mut column = KnownColumn { name: name.clone(), number: *number, is_dropped: false, ..earlier };
            if let Some(renamed) = renamed {
                column.add_former_names(std::slice::from_ref(&renamed.name));
                column.add_former_names(namesake.map_or(&[], |namesake| &namesake.former_names));
            }
            columns.push(column);
        }
        columns.extend(vanished.into_iter().map(|column| KnownColumn { is_dropped: true, ..column.clone() }));
        columns.sort_by(|one, other| (one.number, &one.name).cmp(&(other.number, &other.name)));
        let has_changed = self.has_changed || !is_same_table || columns != self.columns;
        KnownColumns { table_oid, columns, has_changed, may_be_outdated: false }
    }

    /// Returns an SQL condition from the settings, with the current names of the columns that were renamed.
    pub fn with_new_names(&self, condition: &str) -> String {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let mut result = String::new();
        let mut rest = condition;
        while let Some(first) = rest.chars().next() {
            let length = match first {
                '\'' | '"' => rest[1..].find(first).map_or(rest.len(), |end| end + 2),
                _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
                _ => first.len_utf8(),
            };
            let (token, after) = rest.split_at(length);
            let is_type_or_function = result.ends_with("::") || after.starts_with('(');
            let new_name = match first {
                '"' => self.new_name(token.trim_matches('"')),
                _ if is_type_or_function => None,
                _ => self.new_name(token).or_else(|| self.new_name(&token.to_lowercase())),
            };
            result += &new_name.map_or_else(|| token.to_owned(), quote_ident);
            rest = after;
        }
        result
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Numbers the names by their places. A dash stands for a dropped column.
    pub(crate) fn catalog(names: &str) -> Vec<(i16, String)> {
        let numbered = (1..).zip(names.split(' ').map(str::to_owned));
        numbered.filter(|(_, name)| name != "-").collect()
    }

    /// Returns the columns of a table that has had each of these forms.
    pub(crate) fn known(forms: &[&str]) -> KnownColumns {
        let mut first = KnownColumns::default().follow(1, &catalog(forms[0]));
        first.columns.iter_mut().for_each(|column| column.is_new = false);
        forms.iter().fold(first, |known, form| known.follow(1, &catalog(form)))
    }

    #[test]
    fn a_name_is_followed_only_while_no_column_has_it() {
        assert_eq!(known(&["id a", "id b", "id c"]).new_name("a"), Some("c"));
        assert_eq!(known(&["id a", "id b", "id a"]).new_name("b"), Some("a"));
        assert_eq!(known(&["id a", "id b", "id b a"]).new_name("a"), None);
        assert_eq!(known(&["id a", "id - b"]).new_name("a"), None);
        assert_eq!(known(&["id a b", "id b -"]).new_name("a"), Some("b"));
    }

    #[test]
    fn the_numbers_of_a_restored_table_mean_nothing() {
        let restored = known(&["id a b", "id a c"]).follow(2, &catalog("id x c"));
        assert_eq!((restored.new_name("a"), restored.new_name("b")), (None, Some("c")));
        assert!(restored.find("x").unwrap().is_new && restored.find("a").unwrap().is_dropped);
    }

    #[test]
    fn a_condition_gets_the_new_names_outside_of_its_literals() {
        let known = known(&["kind lower", "Sort other"]);
        let condition = r#"lower(KIND) <> 'kind''s' AND "kind"::kind IS NULL AND ключ"#;
        assert_eq!(known.with_new_names(condition), r#"lower("Sort") <> 'kind''s' AND "Sort"::kind IS NULL AND ключ"#);
    }
}

//! Decides which tables a connector has published. This module performs no I/O.
//!
//! walpost skips a table's rows only if the connector has certainly published them. It publishes the rows that wait in
//! the connector's slot if the connector may be responsible for them. Doubt therefore causes duplicates, never a loss.

use std::collections::{BTreeMap, BTreeSet};

use crate::features::predecessor::debezium::connector::PublicationOfTable;

/// What is known about a connector's tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectorFacts {
    /// Each of the relay's tables, with what every publication of the database sends of it.
    pub tables: BTreeMap<u32, Vec<PublicationOfTable>>,
    /// The tables that the user has named for the connector.
    pub named: BTreeSet<u32>,
    /// The publications that the connector was seen to read.
    pub in_use: Vec<String>,
    /// Whether the slot's plugin is `pgoutput`. Other plugins use no publication.
    pub uses_publications: bool,
    /// The name of walpost's publication.
    pub own: String,
}

/// The relay's tables that a connector publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// It publishes every row that walpost would publish.
    pub certain: BTreeSet<u32>,
    /// It may publish some rows. This includes `certain`.
    pub possible: BTreeSet<u32>,
}

impl ConnectorFacts {
    pub(crate) fn coverage(&self) -> Coverage {
        let candidates = self.candidates();
        let is_sent = |table: u32| !self.uses_publications || candidates.iter().any(|name| self.sends(name, table));
        let is_allowed = |table: &u32| self.named.is_empty() || self.named.contains(table);
        let possible: BTreeSet<u32> =
            self.tables.keys().copied().filter(is_allowed).filter(|it| is_sent(*it)).collect();
        let is_complete = |table: &u32| match (self.uses_publications, self.in_use.is_empty()) {
            (false, _) => true,
            (true, false) => candidates.iter().any(|name| self.sends_all(name, *table)),
            (true, true) => candidates.iter().all(|name| self.sends_all(name, *table)),
        };
        // A connector may ignore tables of its publication, but the user has said that it serves at least one of ours.
        let is_included = !self.named.is_empty() || possible.len() == 1;
        let certain = possible.iter().copied().filter(|table| is_included && is_complete(table)).collect();
        Coverage { certain, possible }
    }

    /// Returns the publications that the connector may be reading.
    fn candidates(&self) -> Vec<&str> {
        if !self.in_use.is_empty() {
            return self.in_use.iter().map(String::as_str).collect();
        }
        let all = self.tables.values().next().into_iter().flatten().filter(|it| self.may_be_foreign(it));
        let has_named = |name: &&str| self.named.iter().all(|table| self.sends(name, *table));
        all.map(|publication| publication.name.as_str()).filter(has_named).collect()
    }

    /// Returns false for walpost's own publication, unless the connector may share it.
    fn may_be_foreign(&self, publication: &PublicationOfTable) -> bool {
        let is_the_only_one = self.tables.values().all(|publications| publications.len() == 1);
        publication.name != self.own || publication.predates_slot || is_the_only_one || self.in_use.contains(&self.own)
    }

    fn find(&self, name: &str, table: u32) -> Option<&PublicationOfTable> {
        self.tables.get(&table)?.iter().find(|publication| publication.name == name)
    }

    fn sends(&self, name: &str, table: u32) -> bool {
        self.find(name, table).is_some_and(|publication| publication.has_some)
    }

    /// Returns whether a publication has sent every row that walpost's publication has sent.
    fn sends_all(&self, name: &str, table: u32) -> bool {
        let own_filters = self.find(&self.own, table).map(|own| &own.row_filters);
        self.find(name, table).is_some_and(|it| {
            it.has_all && !it.is_newer_than_own && (it.row_filters.is_empty() || Some(&it.row_filters) == own_filters)
        })
    }

    /// Returns the publications through which the waiting rows of a table can be read, other than the `missing` ones.
    /// One is enough if it certainly sends them all, which also avoids a conflict between column lists.
    pub(crate) fn sources(&self, table: u32, missing: &BTreeSet<String>) -> Vec<&PublicationOfTable> {
        let all = self.tables.get(&table).into_iter().flatten();
        let usable = all.filter(|it| it.has_some && self.may_be_foreign(it) && !missing.contains(&it.name));
        let usable: Vec<&PublicationOfTable> = usable.collect();
        let sufficient = usable.iter().filter(|it| it.predates_slot && self.sends_all(&it.name, table));
        let preferred = sufficient.max_by_key(|it| (self.in_use.contains(&it.name), it.name != self.own)).copied();
        preferred.map_or(usable, |publication| vec![publication])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes a relay with `tables`, and publications that each send the listed tables completely.
    fn facts(tables: &[u32], publications: &[(&str, &[u32])]) -> ConnectorFacts {
        let of_table = |table: &u32| {
            let own = [("walpost", tables)];
            let all = publications.iter().chain(&own).map(|(name, sent)| PublicationOfTable {
                name: (*name).to_owned(),
                has_some: sent.contains(table),
                has_all: sent.contains(table),
                ..PublicationOfTable::default()
            });
            (*table, all.collect())
        };
        let tables = tables.iter().map(of_table).collect();
        ConnectorFacts { tables, uses_publications: true, own: "walpost".to_owned(), ..ConnectorFacts::default() }
    }

    fn covered(facts: &ConnectorFacts) -> (Vec<u32>, Vec<u32>) {
        let Coverage { certain, possible } = facts.coverage();
        (Vec::from_iter(certain), Vec::from_iter(possible))
    }

    #[test]
    fn a_publication_with_several_of_the_tables_proves_none_unless_they_are_named() {
        assert_eq!(covered(&facts(&[1], &[("all", &[1])])), (vec![1], vec![1]));
        let mut facts = facts(&[1, 2], &[("all", &[1, 2])]);
        assert_eq!(covered(&facts), (vec![], vec![1, 2]));
        facts.named = [2].into();
        assert_eq!(covered(&facts), (vec![2], vec![2]));
    }

    #[test]
    fn an_unknown_publication_may_be_any_of_them() {
        assert_eq!(covered(&facts(&[1], &[("a", &[1]), ("b", &[])])), (vec![], vec![1]));
        let mut facts = facts(&[1, 2], &[("a", &[1]), ("b", &[2]), ("c", &[])]);
        assert_eq!(covered(&facts), (vec![], vec![1, 2]));
        facts.in_use = vec!["b".to_owned()];
        assert_eq!(covered(&facts), (vec![2], vec![2]));
        facts.in_use = vec!["c".to_owned()];
        assert_eq!(covered(&facts), (vec![], vec![]));
    }

    #[test]
    fn a_publication_that_may_have_omitted_rows_proves_nothing() {
        let changes: [fn(&mut PublicationOfTable); 3] = [
            |it| it.has_all = false,
            |it| it.is_newer_than_own = true,
            |it| it.row_filters = vec!["(region = 1)".to_owned()],
        ];
        for change in changes {
            let mut facts = ConnectorFacts { named: [1].into(), ..facts(&[1], &[("a", &[1])]) };
            change(&mut facts.tables.get_mut(&1).unwrap()[0]);
            assert_eq!(covered(&facts), (vec![], vec![1]));
        }
    }
}

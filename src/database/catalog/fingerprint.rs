//! The fingerprint is a list of `key=value` pairs that changes whenever the publication or the table does. Postgres
//! computes it, and the checkpoint stores it.

use std::fmt;

use super::COLUMN_LISTS;
pub use crate::database::encoding::fingerprint::ObjectNewerThanSlot;
pub use crate::database::encoding::fingerprint::StoredFingerprint;
use crate::names::quote_literal;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

/// Returns the SQL expression that computes the fingerprint. `$1` is the publication, `$2` the table's schema and `$3`
/// its name.
pub fn expression(version: u32) -> String {
    let schemas = if version >= COLUMN_LISTS { statement!(fingerprint, schemas) } else { "'none'" };
    statement!(fingerprint, fingerprint).replace("{schemas}", schemas)
}

/// Returns [`expression`] with literals in place of its parameters.
pub fn expression_for(version: u32, publication: &str, schema: &str, table: &str) -> String {
    let [publication, schema, table] = [publication, schema, table].map(quote_literal);
    fill(
        &expression(version).replace('$', "given_"),
        &[("given_1", &publication), ("given_2", &schema), ("given_3", &table)],
    )
}

/// Reads the current fingerprint.
pub async fn read(
    client: &Client,
    version: u32,
    publication: &str,
    schema: &str,
    table: &str,
) -> Result<String, QueryError> {
    let statement = format!("SELECT {}", expression(version));
    query::read(client, "the publication's fingerprint")
        .recurring()
        .one(&statement, &[&publication, &schema, &table])
        .await
}

/// One way in which two fingerprints differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublicationChange {
    #[error("the publication was dropped")]
    PublicationDropped,
    #[error("the publication was dropped and recreated")]
    PublicationRecreated,
    #[error("the publication was altered")]
    PublicationAltered,
    #[error("the publication no longer lists any table")]
    NoTables,
    #[error("the publication's tables were changed, or the outbox was removed and added again")]
    Tables,
    #[error("the publication contains a different number of tables")]
    TableCount,
    #[error("one of the tables was renamed or replaced")]
    TableNames,
    #[error("a table inherits from the outbox but is not in the publication")]
    Children,
    #[error("the outbox has become a partition of another published table")]
    Ancestor,
    #[error("the publication's schemas were changed")]
    Schemas,
    #[error("the table was dropped")]
    TableDropped,
    #[error("the table was replaced by another table of the same name")]
    TableReplaced,
    #[error("the table is not the one that was previously read, which still exists and is published")]
    OtherTable,
    #[error("the table or one of its partitions was set to logged or unlogged")]
    Persistence,
    #[error("a change was made and later reverted")]
    Undone,
    #[error("the exact change is unknown")]
    Unknown,
}

/// The changes between two fingerprints, of which there is at least one. They are displayed as a clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FingerprintDifference(pub Vec<PublicationChange>);

impl fmt::Display for FingerprintDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(PublicationChange::to_string).collect::<Vec<_>>().join(", and "))
    }
}

/// Determines how the publication or the table has changed between two fingerprints.
pub fn difference(recorded: &StoredFingerprint, now: &str) -> FingerprintDifference {
    let same_oid = |key| oid(recorded, key) == oid(now, key);
    let change = |key| match (key, value(recorded, key), value(now, key)) {
        (_, before, after) if before == after => None,
        ("publication", _, None) => Some(PublicationChange::PublicationDropped),
        ("publication", ..) if same_oid(key) => Some(PublicationChange::PublicationAltered),
        ("publication", ..) => Some(PublicationChange::PublicationRecreated),
        // These keys always change when the publication is dropped.
        ("tables" | "schemas", ..) if !same_oid("publication") => None,
        ("tables", _, None) => Some(PublicationChange::NoTables),
        ("tables", ..) => Some(PublicationChange::Tables),
        ("names", Some(_), Some(_)) => Some(PublicationChange::TableNames),
        ("names", ..) => Some(PublicationChange::TableCount),
        ("children", _, after) => after.map(|_| PublicationChange::Children),
        ("ancestor", _, after) => after.map(|_| PublicationChange::Ancestor),
        ("schemas", ..) => Some(PublicationChange::Schemas),
        (_, _, None) => Some(PublicationChange::TableDropped),
        _ if same_oid(key) => Some(PublicationChange::Persistence),
        _ => Some(PublicationChange::TableReplaced),
    };
    let changes: Vec<_> = ["publication", "children", "ancestor", "tables", "names", "schemas", "table"]
        .into_iter()
        .filter_map(change)
        .collect();
    FingerprintDifference(match changes[..] {
        // A dropped table would have been removed from the publication. A publication for all tables lists none.
        [PublicationChange::TableReplaced] if value(now, "tables").is_some() => vec![PublicationChange::OtherTable],
        [] if recorded.has_changed() => vec![PublicationChange::Undone],
        [] => vec![PublicationChange::Unknown],
        _ => changes,
    })
}

fn value<'a>(fingerprint: &'a str, key: &str) -> Option<&'a str> {
    let value = fingerprint.split(' ').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
    value.filter(|value| !matches!(*value, "none" | ""))
}

/// Returns the OID from a value of the form `oid/version`.
fn oid<'a>(fingerprint: &'a str, key: &str) -> Option<&'a str> {
    value(fingerprint, key)?.split('/').next()
}

/// Returns the OID of the publication, or `None` if there was no publication.
pub fn publication(fingerprint: &str) -> Option<&str> {
    oid(fingerprint, "publication")
}

/// Returns the versions of the publication's entries. A long list is hashed, and then names none that exists.
pub(super) fn entries(fingerprint: &str) -> Vec<&str> {
    value(fingerprint, "tables").map_or_else(Vec::new, |entries| entries.split(',').collect())
}

/// Returns whether a fingerprint of several tables includes this table.
pub fn names(fingerprint: &str, table_oid: u32) -> bool {
    table_oids(fingerprint).is_some_and(|oids| oids.contains(&table_oid))
}

/// Returns whether a publication still has the only entry that it had. Its fingerprint does not name a pattern's table.
pub(crate) fn has_same_only_entry(recorded: &str, now: &str) -> bool {
    let entry = value(recorded, "tables").filter(|entries| entries.matches('/').count() == 1);
    entry.is_some() && entry == value(now, "tables")
}

/// Returns the OIDs that a fingerprint lists. One of a pattern with a single table lists none.
pub(super) fn table_oids(fingerprint: &str) -> Option<Vec<u32>> {
    let oids =
        value(fingerprint, "names").and_then(|names| Some(names.split_once(':')?.1)).or(oid(fingerprint, "table"));
    oids?.split(',').map(|oid| oid.parse().ok()).collect()
}

/// Returns whether two fingerprints differ at most in the tables that the publication lists.
pub(super) fn only_tables_differ(recorded: &StoredFingerprint, now: &str) -> bool {
    let is_unlogged = value(now, "table").is_some_and(|table| table.ends_with("/u"));
    agree(recorded, now, &["publication", "children", "ancestor", "schemas"]) && !recorded.has_changed() && !is_unlogged
}

/// Like [`only_tables_differ`], but the first table must also be the same.
pub(super) fn only_entries_differ(recorded: &StoredFingerprint, now: &str) -> bool {
    only_tables_differ(recorded, now) && agree(recorded, now, &["table"])
}

/// Returns whether the publication is unchanged, and only the table's name may lead elsewhere.
pub(crate) fn only_name_differs(recorded: &StoredFingerprint, now: &str) -> bool {
    only_tables_differ(recorded, now) && agree(recorded, now, &["tables", "names"])
}

/// Returns whether two fingerprints have the same values for these keys.
pub(crate) fn agree(one: &str, other: &str, keys: &[&str]) -> bool {
    keys.iter().all(|key| value(one, key) == value(other, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(recorded: &str, now: &str) -> String {
        super::difference(&recorded.into(), now).to_string()
    }

    #[test]
    fn the_publication_is_extracted_from_a_fingerprint() {
        let whole = "publication=16400/745 tables=16401/745 schemas=none table=16385/p";
        assert_eq!(publication(whole), Some("16400"));
        assert_eq!(publication("publication=none tables=none schemas=none table=none"), None);
        assert_eq!(publication(""), None);
    }

    #[test]
    fn the_fingerprint_records_objects_that_are_newer_than_the_slot() {
        let whole = "publication=16400/745 tables=16401/745 schemas=none table=16385/p";
        let stored = StoredFingerprint::from(whole);
        assert_eq!((stored.newer_than_slot(), stored.has_changed()), (None, false));
        assert_eq!(stored.changed(None).changed(None), format!("{whole} changed"));
        assert_eq!(stored.changed(Some(ObjectNewerThanSlot::Table)), format!("{whole} younger=table changed"));
        for lacks in [ObjectNewerThanSlot::Publication, ObjectNewerThanSlot::Table] {
            let recorded = stored.changed(Some(lacks));
            assert_eq!((recorded.newer_than_slot(), publication(&recorded)), (Some(lacks), Some("16400")));
            // Earlier releases interpret the marker as a reverted change.
            assert!(difference(&recorded, whole).contains("later reverted"));
        }
    }

    #[test]
    fn each_change_has_a_description() {
        let recorded = "publication=24800/4320 tables=24801/4320 schemas=none table=16526/p";
        for (now, words) in [
            (
                "publication=32992/4352 tables=32993/4352 schemas=none table=16526/p",
                "the publication was dropped and recreated",
            ),
            ("publication=none tables=none schemas=none table=16526/p", "the publication was dropped"),
            ("publication=24800/4400 tables=24801/4320 schemas=none table=16526/p", "the publication was altered"),
            (
                "publication=24800/4320 tables=none schemas=none table=16526/p",
                "the publication no longer lists any table",
            ),
            (
                "publication=24800/4320 tables=24801/4320 schemas=none table=999/p",
                "the table is not the one that was previously read, which still exists and is published",
            ),
            (
                "publication=24800/4320 tables=24801/4320 schemas=none table=16526/u",
                "the table or one of its partitions was set to logged or unlogged",
            ),
        ] {
            assert_eq!(difference(recorded, now), words);
        }
        let two = difference(recorded, "publication=24800/4320 tables=1/2 schemas=none table=none");
        assert!(two.contains("removed and added again, and the table was dropped"), "{two}");
        let of_all_tables = |oid: u32| format!("publication=24800/4320 tables=none schemas=none table={oid}/p");
        assert_eq!(
            difference(&of_all_tables(16526), &of_all_tables(999)),
            PublicationChange::TableReplaced.to_string()
        );
        assert_eq!(difference("", ""), "the exact change is unknown");
        let undone = difference("table=16526/p changed", "table=16526/p");
        assert!(undone.contains("later reverted"), "{undone}");
    }
}

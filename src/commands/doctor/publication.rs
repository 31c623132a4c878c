//! Does the publication carry every row and every mapped column of the outbox, and nothing that hurts others?

use super::{Check, Outcome};
use crate::catalog::setup_plan::{alter_locked, altered_by_hand};
use crate::catalog::{PublicationFacts, RelationKind, TableFacts};
use crate::names::quote_ident;
use crate::store::shards::reopened;
use crate::units::counted;

/// The input of the checks.
#[derive(Clone, Debug)]
pub struct PublicationInput<'a> {
    pub name: &'a str,
    pub publication: Option<&'a PublicationFacts>,
    pub table: Option<&'a TableFacts>,
    /// The mapped columns; None: not known.
    pub columns: Option<&'a [String]>,
    /// The SQL that adds what is missing; empty if there is none.
    pub script: String,
    /// It is to pass the rows of one shard.
    pub is_shard: bool,
    /// The settings name a row filter. Whether it is the same one is checked with the judgement of `run`.
    pub wants_filter: bool,
    /// The checkpoint says that it carried the rows before: some may have been missed, and `setup` leaves that to the operator.
    pub is_changed: bool,
}

pub fn checks(input: &PublicationInput<'_>) -> Vec<Check> {
    let name = quote_ident(input.name);
    let Some(publication) = input.publication else {
        return vec![Check::fail(
            "publication.exists",
            format!("there is no publication {name}"),
            "Postgres sends only what is published; up to 17 the stream breaks off, on 18 it stays silent",
            remedy(input, "walpost setup"),
        )];
    };
    let mut checks = vec![Check::ok("publication.exists", format!("{name}, owner {}", publication.owner))];
    let Some(table) = input.table else {
        checks.push(Check::skip("publication.table", "there is no table to look for in it"));
        return checks;
    };
    checks.push(covers(input, publication, table, &name));
    if publication.covers() {
        checks.push(columns(input, publication, &name));
        checks.push(row_filter(input, publication, table, &name));
        checks.push(via_root(publication, table, &name));
        checks.extend(children(publication, table));
        checks.extend(migrations(publication, &name));
    }
    checks.push(inserts(input, publication, &name));
    checks.push(others(publication, table, &name));
    checks
}

/// The statements of the plan for the publication, if it has some.
fn remedy(input: &PublicationInput<'_>, otherwise: &str) -> String {
    match (input.script.as_str(), input.is_changed) {
        ("", _) => otherwise.to_owned(),
        (script, false) => format!("walpost setup, or:\n{script}"),
        (script, true) => {
            format!(
                "as the owner of the table run this, and then walpost recover, for the rows that were missed:\n{script}"
            )
        }
    }
}

fn covers(input: &PublicationInput<'_>, publication: &PublicationFacts, table: &TableFacts, name: &str) -> Check {
    let check = "publication.table";
    if publication.covers() {
        return Check::ok(check, format!("carries {}", table.sql()));
    }
    let carried: Vec<String> = publication.tables.iter().map(|table| table.sql()).collect();
    let remedy = remedy(input, "walpost setup");
    let (saw, remedy) = match carried.join(", ") {
        none if none.is_empty() => ("no table".to_owned(), remedy),
        saw => {
            let own = "a publication and a slot of its own (postgres.publication, postgres.slot)";
            (saw.clone(), format!("if {saw} is another outbox, give {} {own}; else: {remedy}", table.sql()))
        }
    };
    Check::fail(
        check,
        format!("{name} does not carry {}; it carries {saw}", table.sql()),
        "no row of the outbox is sent, and no error says so; a table that was renamed or replaced stays published \
        under its new name",
        remedy,
    )
}

fn columns(input: &PublicationInput<'_>, publication: &PublicationFacts, name: &str) -> Check {
    let check = "publication.columns";
    let Some(mapped) = input.columns else { return Check::skip(check, "the mapping is not known") };
    let missing = publication.without(mapped);
    if missing.is_empty() {
        return Check::ok(check, "every mapped column");
    }
    Check::fail(
        check,
        format!("{name} leaves out {}", missing.join(", ")),
        "the rows come without them",
        remedy(input, "add them to the column list of the publication"),
    )
}

fn row_filter(input: &PublicationInput<'_>, publication: &PublicationFacts, table: &TableFacts, name: &str) -> Check {
    let check = "publication.row_filter";
    match publication.row_filter() {
        None if input.is_shard => Check::fail(
            check,
            format!("{name} passes the rows of all shards"),
            "each of them is published by its own shard, too: twice, and out of order",
            "stop the relays, then reshard the outbox: walpost setup --shards",
        ),
        None => Check::ok(check, "none: every row"),
        Some(filter) if reopened(filter) != filter => Check::ok(check, "no row any more: new shards have taken over"),
        Some(filter) if input.is_shard => Check::ok(check, format!("the rows of one shard: {filter}")),
        Some(filter) if input.wants_filter => Check::ok(check, format!("only rows for which {filter}")),
        Some(filter) => Check::warn(
            check,
            format!("only rows for which {filter}"),
            "all others never reach Kafka; right for a shard, a loss otherwise",
            alter_locked(name, &table.sql(), &["DROP", "ADD"].map(|verb| format!("{verb} TABLE {}", table.sql()))),
        ),
    }
}

fn via_root(publication: &PublicationFacts, table: &TableFacts, name: &str) -> Check {
    let check = "publication.via_root";
    match (table.kind, publication.via_root) {
        (RelationKind::Partitioned, false) => Check::warn(
            check,
            "publish_via_partition_root = false",
            "each partition is sent under its own name: it works, as long as the publication carries the outbox alone",
            altered_by_hand(&format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = true)")),
        ),
        (RelationKind::Partitioned, true) => Check::ok(check, "partitions are sent as the table itself"),
        _ => Check::ok(check, "the table is not partitioned"),
    }
}

/// Tables that inherit by hand, as chunks of time-series extensions: each must be published by itself.
fn children(publication: &PublicationFacts, table: &TableFacts) -> Option<Check> {
    let (check, count) = ("publication.children", counted(table.children.len() as u64, "table"));
    match publication.unpublished_children(table) {
        Some(missing) => Some(Check::of(Outcome::Fail, check, "rows that land in them are not sent", missing)),
        None => (!table.children.is_empty()).then(|| Check::ok(check, format!("all that inherit from it: {count}"))),
    }
}

/// A row filter blocks only its own columns, and is there because the user wants it, so only a column list is a warning.
fn migrations(publication: &PublicationFacts, name: &str) -> Option<Check> {
    let (check, blocked) = ("publication.migrations", publication.blocked_migrations()?);
    if !publication.has_column_list {
        return Some(Check::ok(check, blocked));
    }
    let remedy = "before such a migration, run `walpost setup --all-columns` as the owner; the relay can keep running";
    Some(Check::warn(check, format!("{name} lists the columns of the table"), blocked, remedy))
}

fn inserts(input: &PublicationInput<'_>, publication: &PublicationFacts, name: &str) -> Check {
    let check = "publication.inserts";
    if publication.inserts {
        return Check::ok(check, "publishes inserts");
    }
    Check::fail(
        check,
        format!("{name} publishes no inserts"),
        "new rows are not sent, and no error says so",
        remedy(input, "walpost setup"),
    )
}

/// What it publishes beyond the outbox's inserts.
fn others(publication: &PublicationFacts, table: &TableFacts, name: &str) -> Check {
    let check = "publication.only_inserts";
    let surplus = publication.surplus_operations();
    if let Some(problem) = publication.unusable() {
        return Check::of(Outcome::Fail, check, "walpost does not stream from such a publication", problem);
    }
    if surplus.is_empty() {
        return Check::ok(check, "inserts alone");
    }
    let no_identity = match table.replica_identity.as_str() {
        "n" => true,
        "d" => !table.has_primary_key,
        _ => false,
    };
    let identity = no_identity && (publication.other_operations.updates || publication.other_operations.deletes);
    let why = if identity {
        format!("{} has no replica identity, so UPDATE and DELETE on it fail for the application", table.sql())
    } else {
        "walpost relays inserts only; the rest is sent to be thrown away".to_owned()
    };
    let saw = format!("{name} also publishes {}", surplus.join(", "));
    let statement = altered_by_hand(&format!("ALTER PUBLICATION {name} SET (publish = 'insert')"));
    let remedy = format!("if nobody else reads it: {statement}");
    if identity { Check::fail(check, saw, why, remedy) } else { Check::warn(check, saw, why, remedy) }
}

#[cfg(test)]
mod tests;

//! Checks that the publication includes every row and every mapped column of the outbox, and has no harmful side
//! effects.

use super::{CheckResult, CheckSeverity};
use crate::database::catalog::row_filter::unrequested;
use crate::database::catalog::setup_plan::altered_by_hand;
use crate::database::catalog::{PublicationFacts, RelationKind, RelationName, TableFacts};
use crate::database::state::shards::reopened;
use crate::database::state::table_list::some_of;
use crate::diagnosis::Diagnosis;
use crate::names::quote_ident;
use crate::units::counted;

/// The facts that the publication checks need.
#[derive(Clone, Debug)]
pub(crate) struct PublicationInput<'a> {
    pub name: &'a str,
    pub publication: Option<&'a PublicationFacts>,
    pub table: Option<&'a TableFacts>,
    /// The mapped columns, or `None` if they are unknown.
    pub columns: Option<&'a [String]>,
    /// The SQL that repairs the publication, or an empty string if there is none.
    pub script: String,
    /// Whether the publication should include only the rows of one shard.
    pub is_shard: bool,
    /// Whether the settings specify a row filter. The check that `run` shares compares it with the publication's
    /// filter.
    pub wants_filter: bool,
    /// Whether the publication has changed since the checkpoint. Rows may then be missing, so `setup` leaves the
    /// decision to the operator.
    pub is_changed: bool,
}

pub(crate) fn checks(input: &PublicationInput<'_>) -> Vec<CheckResult> {
    let name = quote_ident(input.name);
    let Some(publication) = input.publication else {
        return vec![CheckResult::fail(
            "publication.exists",
            format!("there is no publication {name}"),
            "Postgres sends only the rows that a publication includes; without one, the stream fails up to version 17, \
             and is empty from version 18",
            remedy(input, "run `walpost setup`"),
        )];
    };
    let mut checks = vec![CheckResult::ok("publication.exists", format!("{name}, owner {}", publication.owner))];
    let Some(table) = input.table else {
        checks.push(CheckResult::skip("publication.table", "there is no table to look for in the publication"));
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

/// Returns a remedy with the repair script, or `otherwise` if there is no script.
fn remedy(input: &PublicationInput<'_>, otherwise: &str) -> String {
    match (input.script.as_str(), input.is_changed) {
        ("", _) => otherwise.to_owned(),
        (script, false) => format!("run `walpost setup`, or this SQL:\n{script}"),
        (script, true) => {
            format!(
                "run this SQL as the owner of the table, and then run `walpost recover` to publish the rows that were \
                 missed:\n\
                 {script}"
            )
        }
    }
}

fn covers(input: &PublicationInput<'_>, publication: &PublicationFacts, table: &TableFacts, name: &str) -> CheckResult {
    let check = "publication.table";
    if publication.covers() {
        return CheckResult::ok(check, format!("includes {}", table.sql()));
    }
    let carried: Vec<String> = publication.tables.iter().map(|table| table.sql()).collect();
    let remedy = remedy(input, "run `walpost setup`");
    let (saw, remedy) = match carried.join(", ") {
        none if none.is_empty() => ("no table".to_owned(), remedy),
        saw => {
            let own = "its own publication and slot (postgres.publication, postgres.slot)";
            (saw.clone(), format!("if {saw} is another outbox, give {} {own}; otherwise, {remedy}", table.sql()))
        }
    };
    CheckResult::fail(
        check,
        format!("{name} does not include {}; it includes {saw}", table.sql()),
        "Postgres sends no rows of the outbox, and reports no error; a table that was renamed or replaced stays in the \
         publication under its new name",
        remedy,
    )
}

fn columns(input: &PublicationInput<'_>, publication: &PublicationFacts, name: &str) -> CheckResult {
    let check = "publication.columns";
    let Some(mapped) = input.columns else { return CheckResult::skip(check, "the column mapping is unknown") };
    let missing = publication.without(mapped);
    if missing.is_empty() {
        return CheckResult::ok(check, "includes every mapped column");
    }
    CheckResult::fail(
        check,
        format!("{name} omits {}", missing.join(", ")),
        "Postgres sends the rows without these columns",
        remedy(input, "add the columns to the publication's column list"),
    )
}

fn row_filter(
    input: &PublicationInput<'_>,
    publication: &PublicationFacts,
    table: &TableFacts,
    name: &str,
) -> CheckResult {
    let check = "publication.row_filter";
    if !input.wants_filter
        && let Some(problem) = unrequested(table, publication)
    {
        let why = "`walpost run` does not stream while the publication omits rows that its settings select";
        return CheckResult::of(CheckSeverity::Fail, check, why, problem);
    }
    match publication.row_filter() {
        None if input.is_shard => CheckResult::fail(
            check,
            format!("{name} includes the rows of all shards"),
            "the other shards publish the same rows, so the rows arrive twice and out of order",
            "stop the relays, and then reshard the outbox with `walpost setup --shards`",
        ),
        None => CheckResult::ok(check, "none, so every row is published"),
        Some(filter) if reopened(filter) != filter => {
            CheckResult::ok(check, "excludes every row, because new shards have taken over")
        }
        Some(filter) if input.is_shard => CheckResult::ok(check, format!("the rows of one shard: {filter}")),
        Some(filter) => CheckResult::ok(check, format!("only rows for which {filter}")),
    }
}

fn via_root(publication: &PublicationFacts, table: &TableFacts, name: &str) -> CheckResult {
    let check = "publication.via_root";
    match (table.kind, publication.via_root) {
        (RelationKind::Partitioned, false) => CheckResult::warn(
            check,
            "publish_via_partition_root = false",
            "each partition is sent under its own name, which works only if the publication includes no other table",
            altered_by_hand(&format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = true)")),
        ),
        (RelationKind::Partitioned, true) => CheckResult::ok(check, "partitions are sent under the name of the table"),
        _ => CheckResult::ok(check, "the table is not partitioned"),
    }
}

/// Checks the tables that inherit from the outbox, such as the chunks of a time-series extension. Each of them must be
/// in the publication.
fn children(publication: &PublicationFacts, table: &TableFacts) -> Option<CheckResult> {
    let check = "publication.children";
    let count = counted(table.children.len() as u64, "table");
    match publication.unpublished_children(table) {
        Some(missing) => Some(
            CheckResult::of(
                CheckSeverity::Fail,
                check,
                "Postgres does not send the rows of these child tables",
                missing,
            )
            .with_sql_remedy(),
        ),
        None => {
            (!table.children.is_empty()).then(|| CheckResult::ok(check, format!("includes all child tables: {count}")))
        }
    }
}

/// Checks whether the publication blocks schema changes. Only a column list causes a warning, because a row filter is
/// deliberate and blocks changes only to its own columns.
fn migrations(publication: &PublicationFacts, name: &str) -> Option<CheckResult> {
    let check = "publication.migrations";
    let blocked = publication.blocked_migrations()?;
    if !publication.has_column_list {
        return Some(CheckResult::ok(check, blocked));
    }
    let remedy = "before such a migration, run `walpost setup --all-columns` as the owner; the relay can keep running";
    Some(CheckResult::warn(check, format!("{name} lists the columns of the table"), blocked, remedy))
}

fn inserts(input: &PublicationInput<'_>, publication: &PublicationFacts, name: &str) -> CheckResult {
    let check = "publication.inserts";
    if publication.inserts {
        return CheckResult::ok(check, "publishes inserts");
    }
    CheckResult::fail(
        check,
        format!("the publication {name} publishes no inserts"),
        "Postgres sends no new rows, and reports no error",
        remedy(input, "run `walpost setup`"),
    )
}

/// Names the published tables that the settings do not select.
pub(super) fn foreign_tables(tables: &[RelationName]) -> CheckResult {
    let names = some_of(&Vec::from_iter(tables.iter().map(RelationName::sql)));
    let problem = Diagnosis::new(
        format!("the publication also contains {names}"),
        "name each outbox among them in the settings, and remove the others from the publication",
    );
    CheckResult::of(
        CheckSeverity::Warn,
        "publication.foreign_tables",
        "walpost skips the rows of other tables",
        problem,
    )
}

/// Checks whether the publication includes more than the inserts into the outbox.
fn others(publication: &PublicationFacts, table: &TableFacts, name: &str) -> CheckResult {
    let check = "publication.only_inserts";
    let surplus = publication.surplus_operations();
    if let Some(problem) = publication.unusable() {
        return CheckResult::of(CheckSeverity::Fail, check, "walpost does not stream from such a publication", problem);
    }
    if surplus.is_empty() {
        return CheckResult::ok(check, "publishes only inserts");
    }
    let no_identity = match table.replica_identity.as_str() {
        "n" => true,
        "d" => !table.has_primary_key,
        _ => false,
    };
    let identity = no_identity && (publication.other_operations.updates || publication.other_operations.deletes);
    let why = if identity {
        format!("{} has no replica identity, so the application's UPDATE and DELETE statements on it fail", table.sql())
    } else {
        "walpost relays only inserts, so Postgres sends the other changes needlessly".to_owned()
    };
    let saw = format!("{name} also publishes {}", surplus.join(", "));
    let statement = altered_by_hand(&format!("ALTER PUBLICATION {name} SET (publish = 'insert')"));
    let remedy = format!("if no other subscriber uses the publication, run: {statement}");
    if identity { CheckResult::fail(check, saw, why, remedy) } else { CheckResult::warn(check, saw, why, remedy) }
}

#[cfg(test)]
mod tests;

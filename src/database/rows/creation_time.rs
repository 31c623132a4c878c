//! Compares the creation times of rows with points in time.
//!
//! A `timestamp` without a zone does not show how it was written. Defaults such as `now()` use the zone of the database,
//! while many frameworks write UTC, and a release writes `columns.time_zone`. walpost considers each of these readings, and
//! takes the one that does no harm.

use crate::database::catalog::{ColumnFacts, TableFacts};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::oid::{DATE, INTEGERS, TIMESTAMP, TIMESTAMPTZ};
use crate::postgres::{Client, DEFAULT_ZONE, QueryError, query};

/// The OIDs of `real`, `double precision` and `numeric`.
const FRACTIONS: [u32; 3] = [700, 701, 1700];

/// Says under which readings of its time a row must meet a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readings {
    /// A search or a replay must not overlook a row.
    Either,
    /// A deletion must not come early.
    Both,
}

fn column<'a>(table: &'a TableFacts, mapping: &Mapping) -> Option<&'a ColumnFacts> {
    table.columns.get(mapping.column(Field::CreatedAt)?)
}

/// Returns the quoted column of the creation time, if it has no zone.
fn without_zone(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    column(table, mapping).filter(|it| matches!(it.value_type_oid, DATE | TIMESTAMP)).map(|it| quote_ident(&it.name))
}

/// Returns `columns.time_zone` as an SQL literal.
fn application_zone(mapping: &Mapping) -> Option<String> {
    mapping.time_zone().map(|zone| quote_literal(&format!(":{zone}")))
}

/// Returns SQL expressions for the zones in which the creation time may have been written.
fn possible_zones(mapping: &Mapping) -> Vec<String> {
    let mut zones = vec!["'UTC'".to_owned(), DEFAULT_ZONE.to_owned()];
    zones.extend(application_zone(mapping));
    zones
}

/// Converts a time with each of these zones, and returns the list of the results.
fn in_each_zone(time: &str, mapping: &Mapping) -> String {
    Vec::from_iter(possible_zones(mapping).iter().map(|zone| format!("({time}) AT TIME ZONE {zone}"))).join(", ")
}

/// Explains why the column of the creation time cannot be used, if it has the wrong type.
pub(crate) fn wrong_type(table: &TableFacts, mapping: &Mapping) -> Option<Diagnosis> {
    let ColumnFacts { name, type_name, .. } = column(table, mapping)?;
    if created_at(table, mapping).is_some() {
        return None;
    }
    let (name, table) = (quote_ident(name), table.sql());
    Some(Diagnosis::new(
        format!(
            "the creation time {name} of {table} has the type {type_name}, which walpost cannot read as a timestamp"
        ),
        format!(
            "run `ALTER TABLE {table} ADD walpost_created_at timestamptz DEFAULT now()` as the table's owner, set \
             columns.created_at to walpost_created_at, and run `walpost setup`; the existing rows then count as created at that moment"
        ),
    ))
}

/// Returns an SQL expression for the latest time at which a row can have been created.
pub(crate) fn latest(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    match without_zone(table, mapping) {
        Some(time) => Some(format!("greatest({})", in_each_zone(&format!("{time}::timestamp"), mapping))),
        None => created_at(table, mapping),
    }
}

/// Returns an SQL expression for the creation time in the zone of the database, if it has no zone of its own.
pub(crate) fn in_default_zone(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    without_zone(table, mapping).map(|time| format!("({time}::timestamp AT TIME ZONE {DEFAULT_ZONE})"))
}

/// Returns an SQL expression for the creation time in `columns.time_zone`, if it has no zone of its own.
pub(crate) fn in_application_zone(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    let (time, zone) = (without_zone(table, mapping)?, application_zone(mapping)?);
    Some(format!("({time}::timestamp AT TIME ZONE {zone})"))
}

/// Returns a condition that a row was created before the SQL expression `bound`, or `None` if rows have no time.
pub(crate) fn is_before(table: &TableFacts, mapping: &Mapping, bound: &str, readings: Readings) -> Option<String> {
    compare(table, mapping, "<", bound, if readings == Readings::Both { "least" } else { "greatest" })
}

/// The counterpart of [`is_before`], which includes `bound`.
pub(crate) fn is_since(table: &TableFacts, mapping: &Mapping, bound: &str, readings: Readings) -> Option<String> {
    compare(table, mapping, ">=", bound, if readings == Readings::Both { "greatest" } else { "least" })
}

/// Returns a condition that a single reading of a time without a zone lies between both bounds. Each bound alone may be
/// met by another reading, which would also select the hours between the zones.
pub(crate) fn is_between_in_one_zone(
    table: &TableFacts,
    mapping: &Mapping,
    since: &str,
    until: &str,
) -> Option<String> {
    without_zone(table, mapping)?;
    let time = mapping.found(Field::CreatedAt)?.first_value_sql("timestamp")?;
    let length = format!("({until} - {since})");
    let in_zone = |zone: &String| {
        let (start, end) = (format!("({since} AT TIME ZONE {zone})"), format!("({until} AT TIME ZONE {zone})"));
        // The zone's offset can differ at the two bounds, and either one may apply to a row.
        format!("{time} >= least({start}, {end} - {length}) AND {time} < greatest({end}, {start} + {length})")
    };
    Some(format!("({})", Vec::from_iter(possible_zones(mapping).iter().map(in_zone)).join(" OR ")))
}

/// Converts the bound rather than the column, so that an index can be used.
fn compare(table: &TableFacts, mapping: &Mapping, operator: &str, bound: &str, choice: &str) -> Option<String> {
    let reader = mapping.found(Field::CreatedAt)?;
    if column(table, mapping)
        .is_some_and(|it| INTEGERS.contains(&it.value_type_oid) || FRACTIONS.contains(&it.value_type_oid))
    {
        return None;
    }
    Some(match without_zone(table, mapping) {
        Some(_) => {
            format!("{} {operator} {choice}({})", reader.first_value_sql("timestamp")?, in_each_zone(bound, mapping))
        }
        None => format!("{} {operator} {bound}", reader.first_value_sql("timestamptz")?),
    })
}

/// Returns a warning that says how the creation time is read, if it has no zone.
pub(crate) async fn ambiguity(
    client: &Client,
    table: &TableFacts,
    mapping: &Mapping,
    readings: Readings,
) -> Result<Option<String>, QueryError> {
    let Some(column) = without_zone(table, mapping) else { return Ok(None) };
    let mut zones = Vec::from_iter(zone_unless_utc(client).await?);
    zones.extend(mapping.time_zone().filter(|zone| *zone != "UTC").map(str::to_owned));
    zones.dedup();
    let zones = if zones.is_empty() { None } else { Some(zones.join(", ")) };
    let reading = match (zones, readings) {
        (None, _) => "It is read as UTC".to_owned(),
        (Some(zone), Readings::Either) => format!("A row is selected if it matches in UTC or in {zone}"),
        (Some(zone), Readings::Both) => format!("A row is selected only if it matches both in UTC and in {zone}"),
    };
    Ok(Some(format!(
        "the column {column} of {} has no time zone. {reading}. If the application writes another zone, run ALTER ROLE \
         ... SET timezone for walpost's role",
        table.sql()
    )))
}

/// Returns the default time zone of the role's sessions.
pub(crate) async fn zone_unless_utc(client: &Client) -> Result<Option<String>, QueryError> {
    let zone: String = query::read(client, "the time zone").one(&format!("SELECT {DEFAULT_ZONE}"), &[]).await?;
    let zone = zone.trim_start_matches(':');
    let is_utc = matches!(zone.trim_start_matches("Etc/"), "UTC" | "GMT");
    Ok(if is_utc { None } else { Some(zone.to_owned()) })
}

/// Returns the SQL expression for a row's creation time. Returns `None` if the table has none, or stores it as a number
/// of unknown unit.
pub(crate) fn created_at(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    let column = mapping.column(Field::CreatedAt).and_then(|index| table.columns.get(index));
    let is_time = column.is_none_or(|column| matches!(column.value_type_oid, DATE | TIMESTAMP | TIMESTAMPTZ));
    mapping.sql(Field::CreatedAt).filter(|_| is_time).map(|time| format!("{time}::timestamptz"))
}

//! Asks for the zone of a due column that has none, and proposes the one that the newest rows suggest. The rows cannot
//! decide the question, so nothing here may determine when a row is due. Each statement reads at most a thousand rows.

use std::ops::RangeInclusive;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::newest_rows;
use crate::config::{Outbox, Settings, Table};
use crate::database::catalog::due_column::{self, DueColumnFacts, OR_IGNORE};
use crate::database::catalog::{self, TableFacts, columns};
use crate::database::encoding;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::Mapping;
use crate::names::{TableName, quote_ident};
use crate::pgoutput::oid::{TIMESTAMP, TIMESTAMPTZ};
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

const IMPATIENT: &str = "SET LOCAL lock_timeout = '500ms'";
/// The application's clock may be this many seconds ahead of the server's.
const CLOCK_AHEAD_MAX: f64 = 120.0;
/// Every zone's offset is a multiple of this many seconds, within [`OFFSETS`].
const QUARTER_HOUR: f64 = 900.0;
const OFFSETS: RangeInclusive<i32> = -12 * 3600..=14 * 3600;
/// The first of these zones that has an offset stands for it.
const COMMON_ZONES: &str = "UTC America/New_York America/Chicago America/Los_Angeles America/Denver Europe/Berlin \
    Europe/London Europe/Athens Europe/Istanbul Asia/Dubai Asia/Tehran Asia/Karachi Asia/Kolkata Asia/Kathmandu \
    Asia/Dhaka Asia/Jakarta Asia/Shanghai Asia/Tokyo Australia/Sydney Australia/Brisbane Australia/Adelaide \
    Pacific/Auckland America/Sao_Paulo America/Halifax America/Anchorage Pacific/Honolulu";

/// Asks for `columns.time_zone` if the table needs it, or if Postgres does not know the zone that is set.
pub(crate) async fn question(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
) -> Result<Option<Diagnosis>, QueryError> {
    let Some((zone, reason)) = suggestion(client, table, facts).await? else {
        let has_due_column =
            columns::mapping(table, facts).is_ok_and(|mapping| DueColumnFacts::of(table, facts, &mapping).is_some());
        return if has_due_column { unknown_to_server(client, table).await } else { Ok(None) };
    };
    Ok(Some(Diagnosis::new(
        reason,
        format!(
            "set columns.time_zone = {zone:?} if the application writes the column in that zone, and otherwise name \
             its zone, {OR_IGNORE}"
        ),
    )))
}

/// If the table needs `columns.time_zone`, returns the most probable zone, and a sentence that explains the question.
pub(crate) async fn suggestion(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
) -> Result<Option<(String, String)>, QueryError> {
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(None) };
    let Some(due) = DueColumnFacts::of(table, facts, &mapping) else { return Ok(None) };
    let Some(unknown) = due_column::unknown_zone(table, facts) else { return Ok(None) };
    let offset = match suggested_offset(client, facts, &mapping, &due).await {
        // Streaming needs no privilege on the table, and a migration may have locked it.
        Err(error) if error.sqlstate().is_some() => None,
        offset => offset?,
    };
    let database_zone = table.own.columns.stored.default_zone.trim_start_matches(':');
    let (zone, evidence) = match offset.and_then(|offset| zone_with(offset, database_zone)) {
        Some("UTC") => ("UTC", "the newest rows suggest UTC".to_owned()),
        Some(zone) => (zone, format!("the newest rows suggest the time of {zone}, unless they are delayed or old")),
        None => (own_zone(database_zone).unwrap_or("UTC"), "the rows that this role can read suggest none".to_owned()),
    };
    Ok(Some((zone.to_owned(), format!("{}, and {evidence}", unknown.reason))))
}

/// Asks about the tables that the settings name, while the schema has an earlier format and no stored mapping can be read.
pub(crate) async fn question_before_upgrade(
    client: &Client,
    settings: &Settings,
) -> Result<Option<Diagnosis>, QueryError> {
    // Without this table, the earlier release has used no due column.
    if !encoding::has_table(client, "waiting_rows").await? {
        return Ok(None);
    }
    let (_, database_zone) = catalog::version_and_zone(client).await?;
    for mut table in Outbox::declared(settings).tables() {
        let Ok(name) = TableName::parse(&table.own.name) else { continue };
        let lookup = catalog::table(client, &name).await?;
        let Some(facts) = lookup.found() else { continue };
        table.own.columns.stored.default_zone.clone_from(&database_zone);
        if let Some(question) = question(client, &table, facts).await? {
            return Ok(Some(question));
        }
    }
    Ok(None)
}

async fn unknown_to_server(client: &Client, table: &Table) -> Result<Option<Diagnosis>, QueryError> {
    let (Some(name), Some(zone)) = (&table.own.columns.time_zone, due_column::zone_sql(table)) else { return Ok(None) };
    match query::read(client, "the time zone").batch(&format!("SELECT now() AT TIME ZONE {zone}")).await {
        // invalid_parameter_value
        Err(error) if error.sqlstate() == Some("22023") => Ok(Some(Diagnosis::new(
            format!("Postgres does not know the time zone {name}, so no due row could be released"),
            "set columns.time_zone to the name that the zone has in pg_timezone_names, such as America/New_York for \
             US/Eastern",
        ))),
        result => result.map(|()| None),
    }
}

/// Returns the seconds by which the due times seem to be ahead of UTC.
async fn suggested_offset(
    client: &Client,
    facts: &TableFacts,
    mapping: &Mapping,
    due: &DueColumnFacts,
) -> Result<Option<i32>, QueryError> {
    let Some(created) = &due.created else { return Ok(None) };
    if !matches!(created.value_type_oid, TIMESTAMP | TIMESTAMPTZ) {
        return Ok(None);
    }
    let times = format!("{}::timestamp, {}", quote_ident(&due.column.name), quote_ident(&created.name));
    let newest = newest_rows::query(facts, mapping, &times);
    let statement = fill(statement!(due_rule, usual_delay), &[("newest_rows", &newest)]);
    let delay: Option<i32> = query::read(client, &facts.sql()).all_with(IMPATIENT, &statement, &[]).await?.pop();
    if created.value_type_oid == TIMESTAMPTZ {
        return Ok(delay);
    }
    Ok(creation_offset(client, facts, mapping, due).await?.map(|offset| offset + delay.unwrap_or(0)))
}

/// Returns the offset of a creation time without a zone, on the assumption that the newest row was written just now.
pub(super) async fn creation_offset(
    client: &Client,
    facts: &TableFacts,
    mapping: &Mapping,
    due: &DueColumnFacts,
) -> Result<Option<i32>, QueryError> {
    let Some(created) = due.created.as_ref().filter(|it| it.value_type_oid == TIMESTAMP) else { return Ok(None) };
    let newest = newest_rows::query(facts, mapping, &quote_ident(&created.name));
    let statement = fill(statement!(due_rule, newest_creation), &[("newest_rows", &newest)]);
    let seconds_ahead: Option<f64> = query::read(client, &facts.sql()).one_with(IMPATIENT, &statement, &[]).await?;
    let offset = seconds_ahead.map(|ahead| (((ahead - CLOCK_AHEAD_MAX) / QUARTER_HOUR).ceil() * QUARTER_HOUR) as i32);
    Ok(offset.filter(|offset| OFFSETS.contains(offset)))
}

/// Returns a zone that has this offset now. That of the database takes precedence.
fn zone_with(offset: i32, database_zone: &str) -> Option<&str> {
    let has_offset =
        |name: &&str| TimeZone::get(name).is_ok_and(|zone| zone.to_offset(Timestamp::now()).seconds() == offset);
    own_zone(database_zone).into_iter().chain(COMMON_ZONES.split(' ')).find(has_offset)
}

/// Returns the database's zone, unless it is a name of UTC or could not be a setting.
fn own_zone(name: &str) -> Option<&str> {
    let is_utc = matches!(name.trim_start_matches("Etc/"), "UTC" | "GMT");
    if is_utc || TimeZone::get(name).is_err() { None } else { Some(name) }
}

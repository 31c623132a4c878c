//! Checks that a publication's row filter agrees with `route.row_filter` and with the message key.

use std::fmt::Display;

use super::setup_plan::alter_locked;
use super::{PublicationFacts, TableFacts, columns};
use crate::config::{StoredSettingsUse, Table};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::Field;
use crate::names::quote_ident;
use crate::postgres::error::may_pass;
use crate::postgres::{Client, ErrorKind, QueryError, query};

/// Objects with lower OIDs are built in.
const FIRST_USER_OID: u32 = 16_384;

/// The beginning of a closing shard's filter.
const CLOSED: &str = "(false AND ";

/// Returns a diagnosis unless the filters agree. Only a relay needs the setting, whereas a command without it follows the
/// publication. `setup` never replaces a filter, because the horizon would then cover the rows that the old one omitted.
pub(crate) async fn mismatch(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    publication: &PublicationFacts,
) -> Result<Option<Diagnosis>, QueryError> {
    if let mismatch @ Some(_) = shard_key_mismatch(table, facts, publication) {
        return Ok(mismatch);
    }
    let wanted = &table.own.row_filter;
    let name = quote_ident(&publication.name);
    let sql = facts.sql();
    let is_relay = table.record_settings.stored_use == StoredSettingsUse::Replace;
    let filter = match publication.row_filter() {
        _ if wanted.is_empty() && is_relay => return Ok(unrequested(facts, publication)),
        _ if wanted.is_empty() => return Ok(None),
        // A closing shard passes no new rows.
        Some(filter) if filter.starts_with(CLOSED) => return Ok(None),
        Some(filter) => filter,
        None => {
            let reason = format!("the publication {name} has no row filter for {sql}, but route.row_filter is set");
            return Ok(Some(Diagnosis::new(reason, "run `walpost setup`, which adds it")));
        }
    };
    let RowFilter { own, shard: of_shard } = RowFilter::parse(Some(filter));
    let actual = own.as_deref().unwrap_or("true");
    if are_equal(client, facts, wanted, actual).await? {
        return Ok(None);
    }
    let change = replacement(facts, publication, of_shard.is_some(), &format!(" WHERE ({wanted})"));
    let reason = format!("the publication {name} filters {sql} by {actual}, but route.row_filter is {wanted}");
    Ok(Some(Diagnosis::new(reason, format!("change the setting back, or {change}"))))
}

/// For a table without `route.row_filter`, returns a diagnosis if the publication omits rows nevertheless.
pub(crate) fn unrequested(facts: &TableFacts, publication: &PublicationFacts) -> Option<Diagnosis> {
    let filter = publication.row_filter()?;
    if filter.starts_with(CLOSED) {
        return None;
    }
    let RowFilter { own, shard } = RowFilter::parse(Some(filter));
    let (own, name, sql) = (own?, quote_ident(&publication.name), facts.sql());
    Some(Diagnosis::new(
        format!(
            "the publication {name} omits every row of {sql} for which {own} is not true, but route.row_filter is not set"
        ),
        format!(
            "to keep omitting them, set route.row_filter = {}. To publish all rows, {}",
            toml::Value::from(&*own),
            replacement(facts, publication, shard.is_some(), "")
        ),
    ))
}

/// Returns the steps that give the table's entry in the publication another WHERE clause, which may be empty.
fn replacement(facts: &TableFacts, publication: &PublicationFacts, is_sharded: bool, clause: &str) -> String {
    if is_sharded {
        return "stop all writers, let the relays catch up with the old filter, run `walpost teardown`, and set the \
                shards up again"
            .to_owned();
    }
    let sql = facts.sql();
    let changes = [format!("DROP TABLE {sql}"), format!("ADD TABLE {sql}{clause}")];
    format!(
        "stop the relay, run `{}`, then `walpost setup --accept-gap`; the change applies to rows that are inserted \
         afterwards",
        alter_locked(&quote_ident(&publication.name), &sql, &changes)
    )
}

/// A publication's row filter as Postgres prints it, split into its two parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowFilter {
    /// The user's condition.
    pub own: Option<String>,
    /// The term that selects a shard, which is the last one.
    pub shard: Option<String>,
}

/// The fixed parts of a [`shard_term`], before and after its hash.
const BEFORE_HASH: &str = "((COALESCE(";
const AFTER_HASH: &str = ", 0) & 2147483647) % ";

/// Returns the condition that passes the rows of one shard. It is written as Postgres prints it, apart from an outer pair
/// of parentheses, so that [`RowFilter::parse`] finds it again. A mask removes the sign, because abs() fails for the
/// smallest integer and the remainder of a negative number is negative.
pub(crate) fn shard_term(hash: &str, index: impl Display, count: impl Display) -> String {
    format!("{BEFORE_HASH}{hash}{AFTER_HASH}{count}) = {index}")
}

/// Returns the position at which the [`shard_term`] of a printed filter begins.
fn start_of_shard_term(filter: &str) -> Option<usize> {
    let start = filter.rfind(&format!("({BEFORE_HASH}"))?;
    filter[start..].contains(AFTER_HASH).then_some(start)
}

impl RowFilter {
    pub(crate) fn parse(filter: Option<&str>) -> RowFilter {
        let Some(filter) = filter else { return RowFilter::default() };
        let Some((own, shard)) = start_of_shard_term(filter).map(|start| filter.split_at(start)) else {
            return RowFilter { own: Some(filter.to_owned()), shard: None };
        };
        match own.strip_suffix(" AND ").zip(shard.strip_suffix(')')) {
            Some((own, shard)) => RowFilter { own: Some(format!("{own})")), shard: Some(shard.to_owned()) },
            None if own.is_empty() => RowFilter { own: None, shard: Some(filter.to_owned()) },
            None => RowFilter { own: Some(filter.to_owned()), shard: None },
        }
    }

    /// Returns the columns of the table that a condition names.
    pub(crate) fn columns_in<'a>(condition: &str, table: &'a TableFacts) -> Vec<&'a str> {
        // Every second part is a string literal. A quote within a column name would shift the parts, so quoted names
        // are searched for in the whole condition.
        let code: Vec<&str> = condition.split('\'').step_by(2).collect();
        let words: Vec<&str> =
            code.iter().flat_map(|code| code.split(|c: char| !c.is_alphanumeric() && c != '_')).collect();
        let is_named = |name: &&str| {
            let quoted = format!("\"{}\"", name.replace('"', "\"\""));
            condition.contains(&quoted) || words.contains(name)
        };
        table.columns.iter().map(|column| column.name.as_str()).filter(is_named).collect()
    }
}

/// Returns a diagnosis if the publication selects a shard by a column other than the message key. The rows of one key
/// would then arrive through several slots, in no defined order.
fn shard_key_mismatch(table: &Table, facts: &TableFacts, publication: &PublicationFacts) -> Option<Diagnosis> {
    let shard = RowFilter::parse(publication.row_filter()).shard?;
    let mapping = columns::mapping(table, facts).ok()?;
    let hashed = RowFilter::columns_in(&shard, facts);
    let key = mapping.found(Field::AggregateId)?;
    let is_hashed = key.alternatives().all(|it| it.plain().is_some() && hashed.contains(&&**it.name()));
    let hashed = hashed.join(", ");
    let key = key.alternatives().map(|it| &**it.name()).collect::<Vec<_>>().join(" or ");
    (!is_hashed).then(|| {
        Diagnosis::new(
            format!(
                "{} is sharded by {hashed}, but the message key is {key}, so its records would be reordered",
                facts.sql()
            ),
            format!(
                "set columns.aggregate_id back to {hashed}. To change the key, merge the shards first (`walpost setup \
                 --shards 1`), then change the setting and shard the table again"
            ),
        )
    })
}

/// Compares two filters by having the planner print both, because Postgres normalizes a stored filter. The query
/// declares the columns instead of naming the table or its row type, so it needs neither a privilege nor a lock.
async fn are_equal(client: &Client, table: &TableFacts, one: &str, other: &str) -> Result<bool, QueryError> {
    // A filter cannot use the other types, which this role may be unable to name.
    let built_in = table.columns.iter().filter(|column| column.type_oid < FIRST_USER_OID);
    let columns = Vec::from_iter(built_in.map(|column| format!("{} {}", quote_ident(&column.name), column.type_name)));
    let row = format!("jsonb_to_record('{{}}') AS {} ({})", quote_ident(&table.name), columns.join(", "));
    let plan = async |filter: &str| {
        let statement = format!("EXPLAIN (VERBOSE, COSTS OFF) SELECT ({filter}) FROM {row}");
        // The second line is the output expression.
        Ok::<_, QueryError>(
            query::read(client, "the row filter").all::<String>(&statement, &[]).await?.into_iter().nth(1),
        )
    };
    match (plan(one).await, plan(other).await) {
        // Without EXECUTE on the filter's functions, a relay can stream but cannot compare the filters.
        (_, Err(error)) if error.kind() == Some(ErrorKind::NotPermitted) => Ok(true),
        (Err(error), _) if !may_pass(error.sqlstate()) => Ok(false),
        (one, other) => Ok(one? == other?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Preset;
    use crate::database::catalog::setup_plan::preset_table;

    #[test]
    fn a_filter_is_split_into_the_users_condition_and_the_shard() {
        let shard = "(((COALESCE(hashtext(aggregate_id), 0) & 2147483647) % 2) = 0)";
        let parts = |own: Option<&str>, shard: Option<&str>| RowFilter {
            own: own.map(Into::into),
            shard: shard.map(Into::into),
        };
        assert_eq!(RowFilter::parse(Some(shard)), parts(None, Some(shard)));
        assert_eq!(RowFilter::parse(Some("(a = 1)")), parts(Some("(a = 1)"), None));
        assert_eq!(RowFilter::parse(Some(&format!("((a = 1) AND {shard})"))), parts(Some("((a = 1))"), Some(shard)));
        let table = preset_table(Preset::Walpost);
        assert_eq!(RowFilter::columns_in(shard, &table), ["aggregate_id"]);
        assert_eq!(RowFilter::columns_in("(topic <> 'payload'::text)", &table), ["topic"]);
    }
}

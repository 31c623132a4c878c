//! Whether the publication's row filter is the one that `route.row_filter` names.

use super::setup_plan::alter_locked;
use super::{PublicationFacts, TableFacts};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::names::quote_ident;
use crate::postgres::error::may_pass;
use crate::postgres::{Client, ErrorKind, QueryError, query};

/// None: the filters agree, or the settings name none. `setup` never replaces a filter: rows that the old one left out would then count as
/// published, and be cleaned up.
pub async fn mismatch(
    client: &Client,
    config: &Config,
    table: &TableFacts,
    publication: &PublicationFacts,
) -> Result<Option<Diagnosis>, QueryError> {
    let (wanted, name, sql) = (&config.route.row_filter, quote_ident(&publication.name), table.sql());
    let filter = match publication.row_filter() {
        _ if wanted.is_empty() => return Ok(None),
        // A closing shard passes no new rows.
        Some(filter) if filter.starts_with("(false AND ") => return Ok(None),
        Some(filter) => filter,
        None => {
            let reason = format!("the publication {name} has no row filter for {sql}, and route.row_filter names one");
            return Ok(Some(Diagnosis::new(reason, "run `walpost setup`, which adds it")));
        }
    };
    let of_shard = without_shard(filter);
    let actual = of_shard.as_deref().unwrap_or(filter);
    if are_equal(client, table, wanted, actual).await? {
        return Ok(None);
    }
    let change = match of_shard {
        Some(_) => {
            "stop all writers, let the relays catch up with the old filter, run `walpost teardown`, and set the shards up again"
        }
        None => &format!(
            "stop the relay, run `{}`, then `walpost setup --accept-gap`; the new filter applies to rows that are inserted afterwards",
            alter_locked(&name, &sql, &[format!("DROP TABLE {sql}"), format!("ADD TABLE {sql} WHERE ({wanted})")])
        ),
    };
    let reason = format!("the publication {name} filters {sql} by {actual}, but route.row_filter is {wanted}");
    Ok(Some(Diagnosis::new(reason, format!("change the setting back, or {change}"))))
}

/// A shard's filter, as Postgres prints it, without the last term, which selects the shard. None: it has no such term.
fn without_shard(filter: &str) -> Option<String> {
    let (own, _) = filter.rsplit_once("(((COALESCE(").filter(|(_, shard)| shard.contains("& 2147483647) %"))?;
    Some(own.strip_suffix(" AND ").map_or("true".to_owned(), |own| format!("{own})")))
}

/// Postgres stores a filter in its own spelling, so the planner prints both. The table's row type stands in for the table, which needs no
/// privilege on it.
async fn are_equal(client: &Client, table: &TableFacts, one: &str, other: &str) -> Result<bool, QueryError> {
    let row = format!("jsonb_populate_record(NULL::{}, '{{}}') AS {}", table.sql(), quote_ident(&table.name));
    let plan = async |filter: &str| {
        let statement = format!("EXPLAIN (VERBOSE, COSTS OFF) SELECT ({filter}) FROM {row}");
        // The second line is the output expression.
        Ok::<_, QueryError>(
            query::read(client, "the row filter").all::<String>(&statement, &[]).await?.into_iter().nth(1),
        )
    };
    match (plan(one).await, plan(other).await) {
        // Without USAGE on the table's schema a relay can stream, but not compare.
        (_, Err(error)) if error.kind() == Some(ErrorKind::NotPermitted) => Ok(true),
        (Err(error), _) if !may_pass(error.sqlstate()) => Ok(false),
        (one, other) => Ok(one? == other?),
    }
}

//! Whether the publication carries what a relay is to read.

use super::not_now::{StartBlocked, blocked, catalog_trouble};
use crate::catalog::setup_plan;
use crate::catalog::{self, PublicationFacts, RelationKind, TableFacts};
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::names::{TableName, quote_ident};
use crate::postgres::Session;
use crate::relay::session::KnownTable;

/// What of the publication would lose rows, and the statement that mends it.
pub(super) fn problem(
    publication: Option<&PublicationFacts>,
    name: &str,
    table: &TableFacts,
) -> Option<(String, String)> {
    let (publication_sql, table_sql) = (quote_ident(name), table.sql());
    let Some(publication) = publication else {
        return Some((format!("there is no publication {name}"), "run `walpost setup`".to_owned()));
    };
    if !publication.covers() {
        return Some((
            format!("the publication {name} does not carry the table {table_sql}: its rows are not in the stream"),
            format!(
                "run `walpost setup`, or as its owner: begin; set local lock_timeout = '10s'; lock table {table_sql} in \
                 share mode; alter publication {publication_sql} add table {table_sql}; commit"
            ),
        ));
    }
    if !publication.inserts {
        return Some((
            format!("the publication {name} does not publish inserts"),
            format!("alter publication {publication_sql} set (publish = 'insert')"),
        ));
    }
    publication.unusable()
}

/// The same where several tables come through it. Each row's table must then be told by its name, and the fingerprint knows of those
/// tables alone that the publication names.
pub(super) async fn of_several(
    client: &Session,
    version: u32,
    config: &Config,
    first: &TableFacts,
) -> Result<Result<Vec<KnownTable>, (String, String)>, StartBlocked> {
    let mut known: Vec<KnownTable> = Vec::new();
    for config in config.tables() {
        let postgres = &config.postgres;
        let name = match TableName::parse(&postgres.table) {
            Ok(_) if postgres.first_table.is_none() => first.table_name(),
            Ok(name) => name,
            Err(error) => return Err(blocked(error.text(), "mend the table's name in the settings")),
        };
        let lookup = catalog::table(client, &name).await.map_err(catalog_trouble)?;
        let table = match setup_plan::usable(&name, &lookup) {
            Ok(table) => table,
            Err(problem) => return Ok(Err(problem.parts())),
        };
        let sql = table.sql();
        if !name.is(&table.schema, &table.name) {
            // Rows are told by their table's name here.
            let reason = format!("the settings name the table {name}, but it is called {sql}");
            return Ok(Err((reason, "write its name in the settings with the quotes that it has in SQL".to_owned())));
        }
        if known.iter().any(|known| known.oid == table.oid) {
            let reason = format!("the settings name the table {sql} twice, as postgres.table and under [tables]");
            return Ok(Err((reason, "take one of the two away".to_owned())));
        }
        known.push(KnownTable::of(table));
        if let Err(error) = setup_plan::mapped_columns(config, table) {
            tracing::warn!("rows of {sql} will be parked, because its columns cannot be read: {}", error.text());
        }
        if let Some(problem) = setup_plan::without_own_ids(config, table) {
            return Ok(Err(problem));
        }
        let publication = catalog::publication(client, version, &postgres.publication, Some(table));
        let publication = publication.await.map_err(catalog_trouble)?.map(|found| found.knowing(&postgres.others));
        if let Some(problem) = problem(publication.as_ref(), &postgres.publication, table) {
            return Ok(Err(problem));
        }
        let Some(publication) = publication else { continue };
        let name = quote_ident(&publication.name);
        if !publication.in_itself {
            return Ok(Err((
                format!("the publication {name} carries {sql} without naming it, which is not enough among several tables"),
                "give walpost a publication of its own: set postgres.publication to a new name, then run `walpost setup`"
                    .to_owned(),
            )));
        }
        if table.kind == RelationKind::Partitioned && !publication.via_root {
            return Ok(Err((
                format!("the rows of {sql} come under the names of its partitions, and could be any table's"),
                format!(
                    "let a relay of this table alone catch up first, stop it, run ALTER PUBLICATION {name} SET (publish_via_partition_root = true), then walpost setup \
                     --accept-gap (no row is missed), and start this one"
                ),
            )));
        }
        if !table.children.is_empty() {
            return Ok(Err((
                format!("other tables inherit from {sql}, and their rows come under their own names"),
                "give this table a relay and a slot of its own".to_owned(),
            )));
        }
    }
    Ok(Ok(known))
}

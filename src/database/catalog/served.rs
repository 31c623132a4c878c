//! Inspects the tables of a relay, with a fixed number of statements for any number of tables.

use std::collections::HashMap;

use serde::Deserialize;

use super::{
    COLUMN_LISTS, GeneratedKind, PublicationFacts, PublishedTable, RelationName, TableFacts, TableLookup, columns,
    usable,
};
use crate::config::{Outbox, Table, TableState};
use crate::diagnosis::Diagnosis;
use crate::names::TableName;
use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;

/// A table with its settings, and the publication as it relates to that table.
#[derive(Clone, Debug)]
pub struct InspectedTable {
    pub table: Table,
    pub facts: TableFacts,
    pub publication: Option<PublicationFacts>,
}

impl InspectedTable {
    pub fn row_filter(&self) -> Option<&str> {
        self.publication.as_ref()?.row_filter()
    }

    /// Describes each new column about which no setting has decided.
    pub(crate) fn undecided_columns(&self) -> Vec<Diagnosis> {
        columns::undecided(&self.table, &self.facts, |column| {
            self.publication.as_ref().is_some_and(|it| it.omits(column))
        })
    }

    /// Returns the reason why a relay cannot stream the table.
    pub fn problem(&self) -> Option<Diagnosis> {
        let InspectedTable { table, facts, publication } = self;
        if let Err(problem) = usable(&facts.table_name(), &TableLookup::Found(Box::new(facts.clone()))) {
            return Some(problem.diagnosis);
        }
        let Some(publication) = publication else {
            let reason = format!("there is no publication {}", table.postgres.publication);
            return Some(Diagnosis::new(reason, "run `walpost setup`"));
        };
        let problem = publication.problem(facts).or_else(|| columns::unpublished(table, facts, publication));
        if !table.outbox.kind().separates_tables() {
            return problem;
        }
        // A migration of one table must not stop the others. Its rows are parked if they lack a message id. The first
        // table may have been relayed alone until now, with integer ids.
        let ids =
            columns::without_own_ids(table, facts).filter(|_| !table.is_pattern_match() && table.listed.entry == 0);
        ids.or(problem).or(publication.sharing_problem(facts))
    }
}

/// Inspects tables of one list, and omits those that no longer exist.
pub async fn inspect_tables(
    client: &Client,
    version: u32,
    tables: Vec<Table>,
) -> Result<Vec<InspectedTable>, QueryError> {
    let Some(first) = tables.first() else { return Ok(Vec::new()) };
    let recorded = if first.listed.is_found_by_name() { super::recorded_table(client, first).await?.oid } else { 0 };
    let oids = Vec::from_iter(tables.iter().map(|table| table.listed.oid_or(recorded)));
    let mut found: HashMap<u32, TableFacts> = super::tables_with_oids(client, &oids)
        .await?
        .into_iter()
        .map(|table_facts| (table_facts.oid, table_facts))
        .collect();
    let entries = PublicationEntries::read(client, version, &first.outbox, &oids).await?;
    let mut inspected = Vec::with_capacity(tables.len());
    for (table, oid) in tables.into_iter().zip(oids) {
        let Some(facts) = found.remove(&oid) else { continue };
        let publication = entries.of(client, version, &table.outbox, Some(&facts)).await?;
        inspected.push(InspectedTable { table, facts, publication });
    }
    Ok(inspected)
}

/// Inspects the tables that were renamed out of their pattern. They are still in the publication, so the stream sends
/// their rows.
pub async fn renamed_tables(client: &Client, version: u32, outbox: &Outbox) -> Result<Vec<InspectedTable>, QueryError> {
    let mut tables =
        inspect_tables(client, version, outbox.tables_where(|table| table.state == TableState::Gone)).await?;
    tables.retain(|table| table.publication.as_ref().is_some_and(|publication| publication.in_itself));
    Ok(tables)
}

/// Reads the publication of `outbox` as it relates to one table. The relay's other tables do not count as unrelated.
pub async fn publication_of(
    client: &Client,
    version: u32,
    outbox: &Outbox,
    table: Option<&TableFacts>,
) -> Result<Option<PublicationFacts>, QueryError> {
    let oids = Vec::from_iter(table.map(|table| table.oid));
    PublicationEntries::read(client, version, outbox, &oids).await?.of(client, version, outbox, table).await
}

/// A row of `pg_publication_rel`.
#[derive(Deserialize)]
struct PublicationEntry {
    version: String,
    columns: Option<Vec<i16>>,
    row_filter: Option<String>,
}

/// The publication of a shared slot, with some of its entries by the OIDs of their tables.
#[derive(Default)]
struct PublicationEntries {
    common: Option<PublicationFacts>,
    entries: HashMap<u32, PublicationEntry>,
    sends_generated: bool,
}

impl PublicationEntries {
    async fn read(client: &Client, version: u32, outbox: &Outbox, oids: &[u32]) -> Result<Self, QueryError> {
        if !outbox.kind().tables_can_change() {
            return Ok(PublicationEntries::default());
        }
        let words = [
            ("has_schemas", "EXISTS (SELECT FROM pg_publication_namespace WHERE pnpubid = p.oid)", "false"),
            ("entry_columns", "r.prattrs", "NULL"),
            ("entry_filter", statement!(table_list, entry_filter), "NULL"),
        ];
        let words = words.map(|(word, new, old)| (word, if version >= COLUMN_LISTS { new } else { old }));
        let statement = fill(statement!(table_list, entries), &words);
        let found =
            query::read(client, "the publication").first(&statement, &[&outbox.postgres.publication, &oids]).await?;
        let of_row =
            |(Json(common), Json(entries), sends_generated)| PublicationEntries { common, entries, sends_generated };
        Ok(found.map(of_row).unwrap_or_default())
    }

    async fn of(
        &self,
        client: &Client,
        version: u32,
        outbox: &Outbox,
        table: Option<&TableFacts>,
    ) -> Result<Option<PublicationFacts>, QueryError> {
        let mut publication = match &self.common {
            None if outbox.kind().tables_can_change() => return Ok(None),
            Some(common) if !common.all_tables && !common.in_schema => common.clone(),
            _ => return super::publication(client, version, &outbox.postgres.publication, table).await,
        };
        let relation = |it: &TableName| RelationName {
            oid: 0,
            schema: it.schema.clone().unwrap_or_default(),
            name: it.name.clone(),
        };
        publication.tables = outbox.list.foreign.iter().take(50).map(relation).collect();
        publication.other_tables.clone_from(&publication.tables);
        if let Some((table, entry)) = table.and_then(|table| Some((table, self.entries.get(&table.oid)?))) {
            let sent = table.columns.iter().filter(|column| match &entry.columns {
                Some(listed) => listed.contains(&column.number),
                None => column.generated == GeneratedKind::No || self.sends_generated,
            });
            let columns = Some(Vec::from_iter(sent.map(|column| column.name.clone())))
                .filter(|sent| sent.len() < table.columns.len());
            let (schema, name) = (table.schema.clone(), table.name.clone());
            publication.published =
                vec![PublishedTable { schema, name, columns, row_filter: entry.row_filter.clone() }];
            publication.in_itself = true;
            publication.has_column_list = entry.columns.is_some();
            publication.entry_version.clone_from(&entry.version);
        }
        Ok(Some(publication))
    }
}

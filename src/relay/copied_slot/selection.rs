//! Makes rows from another relay's publications look as if walpost's publication had sent them. It drops the rows of
//! other tables, applies the row filter and the column list, and gives the rows of partitions their table's name.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::CopiedSlotError;
use crate::catalog::row_filter::RowFilter;
use crate::catalog::{PublicationFacts, RelationKind, TableFacts, connector};
use crate::diagnosis::Diagnosis;
use crate::names::quote_ident;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row, SourceEvent};
use crate::postgres::query::{self, Param};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;
use crate::units::Lsn;

/// An outbox table, and what walpost's publication sends of it.
#[derive(Clone)]
pub struct WantedTable {
    pub facts: TableFacts,
    pub row_filter: Option<String>,
    /// Whether a row that lacks a column of the filter passes it. Otherwise, such a row is an error.
    pub filter_is_optional: bool,
    /// The filter applies only to the transactions that commit after this position.
    pub filtered_after: Lsn,
    descendants: Vec<u32>,
    omitted_columns: Vec<String>,
}

impl WantedTable {
    pub async fn read(client: &Client, facts: TableFacts, own: &PublicationFacts) -> Result<WantedTable, QueryError> {
        let columns: Vec<String> = facts.columns.iter().map(|column| column.name.clone()).collect();
        Ok(WantedTable {
            row_filter: own.row_filter().map(str::to_owned),
            filter_is_optional: false,
            filtered_after: Lsn::INVALID,
            descendants: connector::descendants(client, facts.oid).await?,
            omitted_columns: own.without(&columns).into_iter().map(str::to_owned).collect(),
            facts,
        })
    }

    fn contains(&self, relation: &Relation) -> bool {
        self.facts.oid == relation.oid || self.descendants.contains(&relation.oid)
    }

    /// Returns whether the relation has the columns of a partition of this table.
    fn resembles(&self, relation: &Relation) -> bool {
        self.facts.kind == RelationKind::Partitioned
            && relation.columns.len() == self.facts.columns.len()
            && relation.columns.iter().all(|column| self.facts.has_column(&column.name))
    }

    /// Returns for each row whether it passes `filter`. Only Postgres can evaluate the condition.
    async fn passes(&self, client: &Client, filter: &str, rows: &[&Row]) -> Result<Vec<bool>, CopiedSlotError> {
        let table = self.facts.sql();
        let places: Vec<i64> = (0..).take(rows.len()).collect();
        let mut typed = vec!["walpost_place".to_owned()];
        let mut names = typed.clone();
        let mut arrays = vec!["$1::int8[]".to_owned()];
        let mut values: Vec<Vec<Option<String>>> = Vec::new();
        let used = RowFilter::columns_in(filter, &self.facts);
        for column in self.facts.columns.iter().filter(|column| used.contains(&column.name.as_str())) {
            let name = quote_ident(&column.name);
            // The second operand gives the value the column's collation.
            typed.push(format!("coalesce({name}::{}, (NULL::{table}).{name}) AS {name}", column.type_name));
            arrays.push(format!("${}::text[]", arrays.len() + 1));
            let value = |row: &&Row| {
                let index = row.relation.columns.iter().position(|it| it.name == column.name)?;
                Some(row.text(index).map(|text| String::from_utf8_lossy(&text).into_owned()))
            };
            let texts = rows.iter().map(value).collect::<Option<Vec<_>>>();
            if texts.is_none() && self.filter_is_optional {
                return Ok(vec![true; rows.len()]);
            }
            values.push(texts.ok_or_else(|| {
                CopiedSlotError::Stopped(Diagnosis::new(
                    format!("the row filter {filter} needs the column {name}, which the waiting rows of {table} lack"),
                    "start the connector, so that it publishes these rows",
                ))
            })?);
            names.push(name);
        }
        let words = [
            ("row_filter", filter),
            ("typed_columns", &typed.join(", ")),
            ("column_arrays", &arrays.join(", ")),
            ("column_names", &names.join(", ")),
            ("table_name", &quote_ident(&self.facts.name)),
        ];
        let mut params: Vec<&dyn Param> = vec![&places];
        params.extend(values.iter().map(|column| column as &dyn Param));
        let statement = fill(statement!(connector, passes_filter), &words);
        Ok(query::to(client, "apply", "the row filter").all(&statement, &params).await?)
    }
}

/// How the rows of one streamed relation become rows of a wanted table.
struct Conversion {
    table: usize,
    relation: Arc<Relation>,
    /// The positions of the columns that are kept.
    columns: Vec<usize>,
}

/// Selects the rows of the wanted tables from one stream.
pub(super) struct RowSelector<'a> {
    tables: Vec<&'a WantedTable>,
    commit_lsn: Lsn,
    /// The latest form of each streamed relation, and its conversion if it belongs to a wanted table.
    relations: HashMap<u32, (Arc<Relation>, Option<Arc<Conversion>>)>,
}

impl<'a> RowSelector<'a> {
    pub(super) fn new(tables: Vec<&'a WantedTable>) -> RowSelector<'a> {
        RowSelector { tables, commit_lsn: Lsn::INVALID, relations: HashMap::new() }
    }

    /// Removes the unwanted rows from `events`, and converts the others.
    pub(super) async fn select(
        &mut self,
        client: &Client,
        events: Vec<SourceEvent>,
    ) -> Result<VecDeque<SourceEvent>, CopiedSlotError> {
        let mut wanted = Vec::new();
        for event in events {
            match &event {
                SourceEvent::Row(row) if row.relation.oid != MESSAGES_OID => {
                    let conversion = self.conversion(client, &row.relation).await?;
                    wanted.extend(conversion.map(|conversion| (event, Some(conversion))));
                }
                _ => wanted.push((event, None)),
            }
        }
        let mut verdicts = Vec::new();
        for (index, table) in self.tables.iter().enumerate() {
            let of_table = wanted.iter().filter_map(|(event, conversion)| match event {
                SourceEvent::Row(row) if conversion.as_ref()?.table == index => Some(row),
                _ => None,
            });
            let rows: Vec<&Row> = of_table.collect();
            verdicts.push(match &table.row_filter {
                Some(filter) if !rows.is_empty() => table.passes(client, filter, &rows).await?.into_iter(),
                _ => Vec::new().into_iter(),
            });
        }
        let converted = wanted.into_iter().filter_map(|entry| match entry {
            (SourceEvent::Row(row), Some(conversion)) => {
                let passes = verdicts[conversion.table].next().unwrap_or(true);
                (passes || self.commit_lsn <= self.tables[conversion.table].filtered_after).then(|| {
                    let values =
                        conversion.columns.iter().filter_map(|index| row.values.get(*index).cloned()).collect();
                    SourceEvent::Row(Row { relation: conversion.relation.clone(), frame: row.frame, values })
                })
            }
            (event @ SourceEvent::Begin { final_lsn, .. }, _) => {
                self.commit_lsn = final_lsn;
                Some(event)
            }
            (event, _) => Some(event),
        });
        Ok(converted.collect())
    }

    async fn conversion(
        &mut self,
        client: &Client,
        streamed: &Arc<Relation>,
    ) -> Result<Option<Arc<Conversion>>, QueryError> {
        if let Some((_, conversion)) = self.relations.get(&streamed.oid).filter(|(known, _)| known == streamed) {
            return Ok(conversion.clone());
        }
        let conversion = self.table_of(client, streamed).await?.map(|index| {
            let WantedTable { facts, omitted_columns, .. } = self.tables[index];
            let kept = streamed.columns.iter().enumerate().filter(|(_, it)| !omitted_columns.contains(&it.name));
            let (positions, columns) = kept.map(|(position, column)| (position, column.clone())).unzip();
            let relation = Relation { oid: facts.oid, schema: facts.schema.clone(), name: facts.name.clone(), columns };
            // Partitions with the same columns share one relation, and therefore one mapping.
            let mut known = self.relations.values().filter_map(|(_, conversion)| Some(&conversion.as_ref()?.relation));
            let relation = known.find(|known| ***known == relation).cloned().unwrap_or_else(|| Arc::new(relation));
            Arc::new(Conversion { table: index, relation, columns: positions })
        });
        self.relations.insert(streamed.oid, (streamed.clone(), conversion.clone()));
        Ok(conversion)
    }

    /// Returns the position of the table to which a relation belongs.
    async fn table_of(&self, client: &Client, relation: &Relation) -> Result<Option<usize>, QueryError> {
        let has_name = |table: &&WantedTable| table.facts.table_name().is(&relation.schema, &relation.name);
        let by_oid = self.tables.iter().position(|table| table.contains(relation));
        if let index @ Some(_) = by_oid.or_else(|| self.tables.iter().position(has_name)) {
            return Ok(index);
        }
        // The catalogs no longer show to which table a dropped or detached partition belonged.
        let similar = self.tables.iter().enumerate().filter(|(_, table)| table.resembles(relation));
        let is_prefix = |table: &WantedTable| relation.name.starts_with(&table.facts.name);
        let Some((index, table)) = similar.max_by_key(|(_, table)| (is_prefix(table), table.facts.name.len())) else {
            return Ok(None);
        };
        match connector::is_partition(client, relation.oid).await? {
            None if is_prefix(table) => return Ok(Some(index)),
            Some(true) => {}
            None | Some(false) => tracing::warn!(
                "the waiting rows of {}.{} are not published, because that table is not a partition of {}, although it \
                 has the same columns",
                relation.schema,
                relation.name,
                table.facts.sql()
            ),
        }
        Ok(None)
    }
}

//! Makes rows from another relay's publications look as if walpost's publication had sent them. It drops the rows of
//! other tables, applies the row filter and the column list, and gives the rows of partitions their table's name.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::RowLookup;
use super::operand::Operand;
use crate::database::catalog::lineage::{self, TableParts};
use crate::database::catalog::row_filter::RowFilter;
use crate::database::catalog::{PublicationFacts, TableFacts};
use crate::database::state::table_list::some_of;
use crate::diagnosis::Diagnosis;
use crate::features::republish::PublishError;
use crate::names::{TableName, quote_ident};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row, SourceEvent};
use crate::postgres::query::{self, Param};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;
use crate::units::Lsn;

/// An outbox table, and what walpost's publication sends of it.
#[derive(Clone)]
pub(crate) struct WantedTable {
    pub facts: TableFacts,
    pub row_filter: Option<String>,
    /// Selects only the rows that the table lacks. A row is also selected if it lacks a necessary column, if its value does
    /// not fit the column's current type, or if the role may not read the table.
    pub lookup: Option<RowLookup>,
    /// Only the transactions that commit in this range are selected.
    pub commits: Range<Lsn>,
    parts: TableParts,
    /// Whether a dropped or detached relation counts as a part only if its name begins with the table's name.
    requires_prefix: bool,
    omitted_columns: Vec<String>,
}

impl WantedTable {
    /// Selects all rows that walpost's own publication sends of a table.
    pub(crate) fn in_own_slot(facts: TableFacts, own: Option<&PublicationFacts>) -> WantedTable {
        WantedTable {
            row_filter: None,
            lookup: None,
            commits: Lsn::INVALID..Lsn(u64::MAX),
            parts: TableParts::of(&facts, own.is_none_or(|publication| publication.via_root)),
            requires_prefix: false,
            omitted_columns: Vec::new(),
            facts,
        }
    }

    /// Selects what the publication `own` would have sent. Another relay's publication may have every table of the
    /// database, so similar columns alone do not identify a former partition.
    pub(crate) fn in_other_slot(facts: TableFacts, own: &PublicationFacts) -> WantedTable {
        let columns: Vec<String> = facts.columns.iter().map(|column| column.name.clone()).collect();
        WantedTable {
            row_filter: own.row_filter().map(str::to_owned),
            lookup: None,
            commits: Lsn::INVALID..Lsn(u64::MAX),
            parts: TableParts::of(&facts, false),
            requires_prefix: true,
            omitted_columns: own.without(&columns).into_iter().map(str::to_owned).collect(),
            facts,
        }
    }

    /// Returns for each row whether it is selected. The result is empty if there is no condition.
    async fn selects(&self, client: &Client, rows: &[&Row]) -> Result<Vec<bool>, PublishError> {
        let mut verdicts = Vec::new();
        if let Some(lookup) = &self.lookup {
            let operands = Vec::from_iter(rows.iter().map(|row| lookup.operands(&self.facts, row)));
            for alike in operands.chunk_by(PartialEq::eq) {
                let (used, rows) = (&alike[0], &rows[verdicts.len()..][..alike.len()]);
                verdicts.extend(self.passes(client, &lookup.is_missing(&self.facts, used), used, rows).await?);
            }
        } else if let Some(filter) = self.row_filter.as_ref().filter(|_| !rows.is_empty()) {
            let names = RowFilter::columns_in(filter, &self.facts);
            let used = self.facts.columns.iter().filter(|column| names.contains(&column.name.as_str()));
            verdicts = self.passes(client, filter, &Vec::from_iter(used.map(Operand::of)), rows).await?;
        }
        Ok(verdicts)
    }

    /// Returns for each row whether it passes `filter` on the columns `used`. Only Postgres can evaluate the condition.
    async fn passes(
        &self,
        client: &Client,
        filter: &str,
        used: &[Operand<'_>],
        rows: &[&Row],
    ) -> Result<Vec<bool>, PublishError> {
        let table = self.facts.sql();
        let places: Vec<i64> = (0..).take(rows.len()).collect();
        let mut typed = vec!["walpost_place".to_owned()];
        let mut names = typed.clone();
        let mut arrays = vec!["$1::int8[]".to_owned()];
        let mut values: Vec<Vec<Option<String>>> = Vec::new();
        for operand in used {
            let name = quote_ident(&operand.column.name);
            typed.push(operand.typed(&table));
            arrays.push(format!("${}::text[]", arrays.len() + 1));
            let texts = operand.texts(rows);
            if texts.is_none() && self.lookup.is_some() {
                return Ok(vec![true; rows.len()]);
            }
            values.push(texts.ok_or_else(|| {
                PublishError::Stopped(Diagnosis::new(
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
        let is_undecidable = |code: &str| code.starts_with("22") || code.starts_with("23") || code == "42501";
        match query::to(client, "apply", "the row filter").all(&statement, &params).await {
            Err(error) if self.lookup.is_some() && error.sqlstate().is_some_and(is_undecidable) => {
                Ok(vec![true; rows.len()])
            }
            verdicts => Ok(verdicts?),
        }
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
    publications: &'a [String],
    commit_lsn: Lsn,
    /// The latest form of each streamed relation, and its conversion if it belongs to a wanted table.
    relations: HashMap<u32, (Arc<Relation>, Option<Arc<Conversion>>)>,
}

impl<'a> RowSelector<'a> {
    pub(super) fn new(tables: Vec<&'a WantedTable>, publications: &'a [String]) -> RowSelector<'a> {
        RowSelector { tables, publications, commit_lsn: Lsn::INVALID, relations: HashMap::new() }
    }

    /// Removes the unwanted rows from `events`, and converts the others.
    pub(super) async fn select(
        &mut self,
        client: &Client,
        events: Vec<SourceEvent>,
    ) -> Result<VecDeque<SourceEvent>, PublishError> {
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
            verdicts.push(table.selects(client, &rows).await?.into_iter());
        }
        let converted = wanted.into_iter().filter_map(|entry| match entry {
            (SourceEvent::Row(row), Some(conversion)) => {
                let passes = verdicts[conversion.table].next().unwrap_or(true);
                (passes && self.tables[conversion.table].commits.contains(&self.commit_lsn)).then(|| {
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
        let by_oid = self.tables.iter().position(|table| table.facts.oid == relation.oid);
        if let index @ Some(_) = by_oid.or_else(|| self.tables.iter().position(has_name)) {
            return Ok(index);
        }
        let lineage = lineage::read(client, relation.oid, self.publications).await?;
        let owners = self.tables.iter().enumerate().filter(|(_, table)| table.parts.include(relation, &lineage));
        let is_prefix = |table: &WantedTable| relation.name.starts_with(&table.facts.name);
        let Some((index, table)) = owners.max_by_key(|(_, table)| (is_prefix(table), table.facts.name.len())) else {
            return Ok(None);
        };
        if lineage.is_orphan && table.requires_prefix && !is_prefix(table) {
            tracing::warn!(
                "the waiting rows of {} are not published, because that table is not a partition of {}, although it has \
                 similar columns",
                some_of(&[TableName::qualified(&relation.schema, &relation.name).to_string()]),
                table.facts.sql()
            );
            return Ok(None);
        }
        Ok(Some(index))
    }
}

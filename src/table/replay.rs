//! Selects the rows that `walpost replay` publishes. A replay needs no evidence, but it leaves out the rows that must
//! not be sent.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::creation_time::Readings;
use super::criteria::{CriteriaError, RowCriteria, RowIds};
use super::evidence::InspectedOutbox;
use super::order;
use super::recovery::{self, RowSelection};
use super::scans::ScanKind;
use super::unsent::UnsentKind;
use crate::catalog::row_filter::RowFilter;
use crate::catalog::{ColumnFacts, TableFacts};
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::Relation;
use crate::postgres::Client;
use crate::postgres::query::{self, Params, QueryError};
use crate::sql::fill;
use crate::store::interval::integer_id;
use crate::store::shards::reopened;

/// The reasons why rows cannot be selected for a replay.
#[derive(Debug, thiserror::Error)]
pub enum ReplayFilterError {
    #[error("no single column identifies the rows of {0}; set columns.id or columns.message_id to such a column")]
    NoId(String),
    #[error(transparent)]
    Criteria(#[from] CriteriaError),
    #[error(transparent)]
    Read(#[from] QueryError),
}

/// The rows that a replay has selected in one table.
#[derive(Clone, Debug)]
pub struct RowsToReplay {
    /// They are in the order in which they are published.
    rows: Vec<SelectedRow>,
    layout: ReplayLayout,
}

/// One of the [`RowsToReplay`].
#[derive(Clone, Debug)]
struct SelectedRow {
    id: String,
    /// A text that is equal for the rows that have the same topic and key.
    key: String,
    left_out: Option<Omission>,
}

/// The reason why a selected row is not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Omission {
    Parked,
    Discarded,
    Filtered,
}

/// The SQL that identifies and orders the rows. All selections of one replay share it.
#[derive(Clone, Debug)]
struct ReplayLayout {
    /// The ORDER BY list.
    order_by: String,
    row_id: String,
    /// The SQL type of `row_id`.
    id_type: String,
    has_integer_ids: bool,
    /// The expression for [`SelectedRow::key`], if the later rows of a key are selected too.
    ordering_scope: Option<String>,
    /// The condition for the keys that the user has named.
    named_keys: String,
    /// Whether the user has named each chosen row by its id.
    names_rows: bool,
    scan: ScanKind,
}

/// The numbers of selected rows that a replay does not publish.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct SkippedRowCounts {
    pub parked: u64,
    pub discarded: u64,
    /// Rows that the publication excludes.
    pub filtered: u64,
}

/// Selects the chosen rows. If `ordering_scope` is given, all later rows for which that SQL expression has the same
/// value are included.
pub async fn rows(
    client: &Client,
    outbox: &InspectedOutbox,
    choice: &RowCriteria,
    scan: ScanKind,
    ordering_scope: Option<&str>,
) -> Result<RowsToReplay, ReplayFilterError> {
    let InspectedOutbox { table, mapping, .. } = outbox;
    let has_integer_ids = integer_id(table, mapping).is_some();
    let id_column = id_column(table, mapping).ok_or_else(|| ReplayFilterError::NoId(table.sql()))?;
    let chosen = choice.sql(table, mapping, Readings::Either)?;
    let named_keys = RowCriteria { keys: choice.keys.clone(), ..RowCriteria::default() }.values_sql(table, mapping)?;
    let columns = recovery::columns(client, table.oid).await?;
    let order_by = order::of_old_rows(client, table, mapping, &columns, &named_keys).await?;
    let layout = ReplayLayout {
        order_by: order_by.unwrap_or_else(|| recovery::BY_AGE.to_owned()),
        row_id: quote_ident(&id_column.name),
        id_type: if has_integer_ids { "bigint".to_owned() } else { id_column.type_name.clone() },
        has_integer_ids,
        ordering_scope: ordering_scope.map(str::to_owned),
        named_keys,
        names_rows: matches!(choice.ids, Some(RowIds::One(_))) || !choice.message_ids.is_empty(),
        scan,
    };
    let is_concerned = if ordering_scope.is_none() {
        chosen.clone()
    } else if !choice.keys.is_empty() && choice.since.is_none() {
        layout.named_keys.clone()
    } else {
        layout.since_first(client, outbox, &chosen, &[]).await?
    };
    let rows = layout.select(client, outbox, &chosen, &is_concerned, &[]).await?;
    Ok(RowsToReplay { rows, layout })
}

impl ReplayLayout {
    /// Returns a condition that excludes the rows before the first chosen one, as far as an index can do that.
    async fn since_first(
        &self,
        client: &Client,
        InspectedOutbox { table, mapping, .. }: &InspectedOutbox,
        chosen: &str,
        params: Params<'_>,
    ) -> Result<String, QueryError> {
        let ReplayLayout { order_by, row_id, named_keys, .. } = self;
        let name = table.sql();
        let first_chosen = async |column: &str| {
            // Without OFFSET, Postgres would walk the column's index from the oldest row to the first chosen one.
            let values = format!("(SELECT {column} FROM {name} WHERE {chosen} OFFSET 0) chosen (value)");
            let first = format!("SELECT quote_nullable((SELECT value FROM {values} ORDER BY value LIMIT 1))");
            query::read(client, &name).one_with::<String>(self.scan.settings(), &first, params).await
        };
        if self.has_integer_ids && order_by == row_id {
            let first = first_chosen(row_id).await?;
            return Ok(format!("{row_id} BETWEEN {first} AND (SELECT max({row_id}) FROM {name}) AND {named_keys}"));
        }
        match mapping.column_name(Field::CreatedAt).map(|time| quote_ident(time)) {
            Some(time) if *order_by == order::by_time(&time) => {
                Ok(format!("({time} >= {} OR {time} IS NULL) AND {named_keys}", first_chosen(&time).await?))
            }
            _ => Ok(named_keys.clone()),
        }
    }

    async fn select(
        &self,
        client: &Client,
        outbox: &InspectedOutbox,
        chosen: &str,
        is_concerned: &str,
        params: Params<'_>,
    ) -> Result<Vec<SelectedRow>, QueryError> {
        let name = outbox.table.sql();
        let mut is_discarded = outbox.is_discarded();
        if self.names_rows {
            // A mark hides whether the row of a discarded message was corrected, so the user is trusted.
            let is_unchanged = outbox.is_unsent(&[UnsentKind::Discarded]);
            is_discarded = format!("CASE WHEN {chosen} THEN {is_unchanged} ELSE {is_discarded} END");
        }
        let words = [
            ("is_concerned", is_concerned),
            ("outbox_messages", &*name),
            ("row_id", &self.row_id),
            ("row_key", self.ordering_scope.as_deref().unwrap_or("''::text")),
            ("ordering", &self.order_by),
            ("chosen", chosen),
            ("is_passed", &outbox.passes()),
            ("has_no_receipt", &outbox.has_no_receipt(client).await?),
            ("is_parked", &outbox.is_unsent(&[UnsentKind::Parked])),
            ("is_discarded", &is_discarded),
            ("followed", if self.ordering_scope.is_some() { "true" } else { "false" }),
        ];
        let statement = fill(statement!(replay, replayed_rows), &words);
        let rows: Vec<(String, String, Option<String>)> =
            query::read(client, &name).all_with(self.scan.settings(), &statement, params).await?;
        let omission = |reason: &str| match reason {
            "parked" => Omission::Parked,
            "discarded" => Omission::Discarded,
            _ => Omission::Filtered,
        };
        let row = |(id, key, reason): (_, _, Option<String>)| {
            let left_out = reason.as_deref().map(omission);
            SelectedRow { id, key, left_out }
        };
        Ok(rows.into_iter().map(row).collect())
    }

    /// Returns the condition for the rows whose ids are in `$1`.
    fn has_listed_id(&self) -> String {
        is_listed(&self.row_id, &self.id_type)
    }
}

fn is_listed(value: &str, sql_type: &str) -> String {
    fill(statement!(replay, is_listed), &[("row_value", value), ("value_type", sql_type)])
}

/// Returns the column by which a replay fetches its rows and resumes: an integer id, a primary key of one column, or
/// the message id.
fn id_column<'a>(table: &'a TableFacts, mapping: &Mapping) -> Option<&'a ColumnFacts> {
    let of = |field| table.columns.get(mapping.column(field)?);
    let keys: Vec<&ColumnFacts> = table.columns.iter().filter(|column| column.key).collect();
    let key = keys.first().copied().filter(|_| keys.len() == 1);
    let others = [Field::Id, Field::MessageId].into_iter().filter_map(of).find(|column| column.not_null);
    integer_id(table, mapping).and(of(Field::Id)).or(key).or(others)
}

impl RowsToReplay {
    fn sendable(&self) -> impl Iterator<Item = &SelectedRow> {
        self.rows.iter().filter(|row| row.left_out.is_none())
    }

    /// Returns the ids of the rows that are published.
    pub fn ids(&self) -> Vec<&str> {
        self.sendable().map(|row| row.id.as_str()).collect()
    }

    pub(crate) fn count(&self) -> u64 {
        self.sendable().count() as u64
    }

    pub fn left_out(&self) -> SkippedRowCounts {
        let count = |omission| self.rows.iter().filter(|row| row.left_out == Some(omission)).count() as u64;
        SkippedRowCounts {
            parked: count(Omission::Parked),
            discarded: count(Omission::Discarded),
            filtered: count(Omission::Filtered),
        }
    }

    /// Returns whether no row is published or parked.
    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0 && self.left_out().parked == 0
    }

    /// Returns the id after which a replay resumes if it has published nothing yet. Only an integer has a predecessor.
    pub(crate) fn before_first(&self) -> Option<String> {
        if !self.layout.has_integer_ids {
            return None;
        }
        let first: i64 = self.sendable().next()?.id.parse().ok()?;
        Some(first.checked_sub(1)?.to_string()).filter(|id| self.sendable().all(|row| row.id != *id))
    }

    /// Skips the rows up to the one with this id, at which an earlier replay ended. Returns false if that row cannot be
    /// found.
    pub(crate) fn resume_after(&mut self, id: &str) -> bool {
        if let (true, Ok(id)) = (self.layout.order_by == self.layout.row_id, id.parse::<i64>()) {
            self.rows.retain(|later| later.id.parse().is_ok_and(|later: i64| later > id));
            return true;
        }
        let position = self.rows.iter().position(|row| row.id == id && row.left_out.is_none());
        position.map(|position| self.rows.drain(..=position)).is_some()
    }

    /// Selects the rows that now follow the last published row of their key. Also returns the keys whose last row no
    /// longer exists, and whose later rows are therefore unknown.
    pub async fn successors(
        &self,
        client: &Client,
        outbox: &InspectedOutbox,
    ) -> Result<(RowsToReplay, Vec<String>), QueryError> {
        let layout = self.layout.clone();
        let id_by_key = HashMap::<&str, &str>::from_iter(self.sendable().map(|row| (&*row.key, &*row.id)));
        let ids = Vec::from_iter(id_by_key.values().copied());
        let (chosen, params): (_, Params<'_>) = (layout.has_listed_id(), &[&ids]);
        let is_concerned = layout.since_first(client, outbox, &chosen, params).await?;
        let found = layout.select(client, outbox, &chosen, &is_concerned, params).await?;
        let last_ids = HashSet::<&str>::from_iter(ids.iter().copied());
        let (last_rows, rows): (Vec<_>, Vec<_>) = found.into_iter().partition(|row| last_ids.contains(&*row.id));
        let found_ids = HashSet::<&str>::from_iter(last_rows.iter().map(|row| &*row.id));
        let vanished = id_by_key.iter().filter(|(_, id)| !found_ids.contains(*id)).map(|(key, _)| (*key).to_owned());
        Ok((RowsToReplay { rows, layout }, vanished.collect()))
    }

    /// Returns the keys of the rows that are published.
    pub(crate) fn keys(&self) -> BTreeSet<&str> {
        self.sendable().map(|row| row.key.as_str()).collect()
    }

    pub(crate) fn remove_keys(&mut self, keys: &BTreeSet<&str>) {
        self.rows.retain(|row| !keys.contains(row.key.as_str()));
    }

    /// Returns those of the `ids` whose rows belong to `slot`, and were written since its `horizon`. If `trusts_marks`,
    /// marked rows are excluded too, since marking renews a row's transaction id.
    pub async fn ahead_of(
        &self,
        client: &Client,
        outbox: &InspectedOutbox,
        ids: &[String],
        (slot, horizon): (&str, u64),
        trusts_marks: bool,
    ) -> Result<Vec<String>, QueryError> {
        let mut conditions = vec![self.layout.has_listed_id(), recovery::written_since(horizon)];
        if trusts_marks && let Some(mark) = outbox.mapping.mark() {
            conditions.push(format!("{} IS NULL", mark.value));
        }
        let publication = outbox.publications.iter().find(|it| it.slot == slot).and_then(|it| it.facts.as_ref());
        conditions.extend(publication.and_then(|it| RowFilter::parse(it.row_filter().map(reopened)).shard));
        let name = outbox.table.sql();
        let select = format!("SELECT {}::text FROM {name} WHERE {}", self.layout.row_id, conditions.join(" AND "));
        query::read(client, &name).all(&select, &[&ids]).await
    }

    /// Counts the published rows whose messages may be parked now. With `whole_keys`, it counts all rows of their keys,
    /// which can take a scan of the table.
    pub async fn count_parked(
        &self,
        client: &Client,
        outbox: &InspectedOutbox,
        whole_keys: bool,
    ) -> Result<u64, QueryError> {
        let (condition, listed) = match &self.layout.ordering_scope {
            Some(key) if whole_keys => {
                (format!("{} AND {}", self.layout.named_keys, is_listed(key, "text")), Vec::from_iter(self.keys()))
            }
            _ => (self.layout.has_listed_id(), self.ids()),
        };
        let (name, is_parked) = (outbox.table.sql(), outbox.may_be_unsent(&[UnsentKind::Parked]));
        let select = format!("SELECT count(*) FROM {name} WHERE {condition} AND {is_parked}");
        Ok(query::read(client, &name).one::<i64>(&select, &[&listed]).await?.unsigned_abs())
    }

    /// Returns the statement that reads some of the rows as the stream would send them.
    pub(crate) fn select(&self, table: &TableFacts, relation: &Relation, ids: &[&str]) -> String {
        let listed = ids.iter().map(|id| quote_literal(id)).collect::<Vec<_>>().join(",");
        let among = format!("{} = ANY (ARRAY[{listed}]::{}[])", self.layout.row_id, self.layout.id_type);
        let selection = RowSelection {
            table,
            columns: &relation.columns,
            condition: &among,
            order_by: Some(&self.layout.order_by),
            mark: None,
            successors: None,
        };
        selection.sql()
    }
}

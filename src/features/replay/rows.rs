//! Reads a selection from its cursor, a page at a time and as often as the replay needs it. The cursor outlasts its
//! transaction, so it holds back neither vacuum nor a migration.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::try_join;

use super::{Doubt, KeyEnds, ReplayLayout, Summary};
use crate::database::catalog::TableFacts;
use crate::database::rows::selection::{self, RowSelection};
use crate::features::evidence::InspectedOutbox;
use crate::features::evidence::unsent::UnsentKind;
use crate::names::quote_literal;
use crate::pgoutput::Relation;
use crate::postgres::query::{self, FromRow, Params, QueryError};
use crate::postgres::{Client, SqlError};
use crate::sql::fill;

const WHAT: &str = "the selected rows";
/// The number of rows that are confirmed together. An interrupted replay duplicates at most this many.
const PAGE_ROWS: u64 = 5_000;

static CURSORS: AtomicU64 = AtomicU64::new(0);

/// The rows that a replay has selected in one table, in the order in which they are published.
#[derive(Debug)]
pub struct RowsToReplay {
    cursor: String,
    /// The part of the cursor that is left after [`RowsToReplay::resume_after`].
    places: Range<u64>,
    /// The selection has seen the rows of all older transactions.
    horizon: u64,
    pub(super) layout: Arc<ReplayLayout>,
    pub summary: Summary,
}

/// One of the [`RowsToReplay`].
#[derive(Clone, Debug)]
pub struct SelectedRow {
    pub id: String,
    /// A text that is equal for the rows that have the same topic and key. It is empty if no later row has to follow.
    pub key: String,
    pub(super) left_out: Option<Omission>,
    is_last_of_key: bool,
    /// Whether the key would end with an older, replayed event if this row were not sent.
    pub replaces_older: bool,
    /// Whether the row's message was once skipped, or sent as a dead letter.
    pub was_withheld: bool,
    pub(super) doubt: Option<Doubt>,
}

/// The reason why a selected row is not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Omission {
    Parked,
    Discarded,
    Filtered,
    /// The row waits for its due time, or was cancelled.
    NotDue,
    /// An earlier round has sent the row.
    Sent,
}

impl FromRow for SelectedRow {
    fn from_row(row: &tokio_postgres::Row) -> Result<SelectedRow, SqlError> {
        let omission = |word| match word {
            "parked" => Omission::Parked,
            "discarded" => Omission::Discarded,
            "not_due" => Omission::NotDue,
            "sent" => Omission::Sent,
            _ => Omission::Filtered,
        };
        let doubt = |word| match word {
            "pruned" => Doubt::Pruned,
            "overtaking" => Doubt::Overtaking,
            _ => Doubt::Unordered,
        };
        Ok(SelectedRow {
            id: row.try_get(0)?,
            key: row.try_get(1)?,
            left_out: row.try_get::<_, Option<&str>>(2)?.map(omission),
            is_last_of_key: row.try_get(3)?,
            replaces_older: row.try_get(4)?,
            was_withheld: row.try_get(5)?,
            doubt: row.try_get::<_, Option<&str>>(6)?.map(doubt),
        })
    }
}

/// One pass over the [`RowsToReplay`].
pub struct Pages<'a> {
    client: &'a Client,
    rows: &'a RowsToReplay,
    place: u64,
}

impl Pages<'_> {
    async fn next_with_omitted(&mut self) -> Result<Option<Vec<SelectedRow>>, QueryError> {
        let RowsToReplay { cursor, places, .. } = self.rows;
        if self.place >= places.end {
            return Ok(None);
        }
        let selection = query::read(self.client, WHAT);
        let position = format!("MOVE ABSOLUTE {} IN {cursor}", self.place);
        let fetch = format!("FETCH FORWARD {PAGE_ROWS} FROM {cursor}");
        let ((), page) = try_join(selection.batch(&position), selection.all::<SelectedRow>(&fetch, &[])).await?;
        self.place += page.len() as u64;
        Ok((!page.is_empty()).then_some(page))
    }

    /// Returns the next rows that are published. A page can be empty.
    pub async fn next_page(&mut self) -> Result<Option<Vec<SelectedRow>>, QueryError> {
        let Some(mut page) = self.next_with_omitted().await? else { return Ok(None) };
        page.retain(|row| row.left_out.is_none());
        Ok(Some(page))
    }

    /// Returns the last published rows of the next keys, until they take about `bytes_max` of memory.
    pub async fn next_key_ends(&mut self, bytes_max: usize) -> Result<KeyEnds, QueryError> {
        let mut ends = KeyEnds::new(self.rows.layout.clone(), self.rows.horizon);
        while ends.bytes() < bytes_max
            && let Some(page) = self.next_page().await?
        {
            page.into_iter().filter(|row| row.is_last_of_key).for_each(|row| ends.insert(row));
        }
        Ok(ends)
    }
}

impl RowsToReplay {
    pub(super) async fn declare(
        client: &Client,
        table: &TableFacts,
        layout: Arc<ReplayLayout>,
        statement: &str,
        params: Params<'_>,
    ) -> Result<RowsToReplay, QueryError> {
        let cursor = format!("walpost_replay_{}", CURSORS.fetch_add(1, Ordering::Relaxed));
        let horizon = selection::oldest_transaction(client).await?;
        let (name, scan) = (table.sql(), layout.scan.settings());
        let table = query::read(client, &name);
        let transaction =
            table.begin(&format!("SET TRANSACTION READ ONLY; SET LOCAL cursor_tuple_fraction = 1; {scan}")).await?;
        table.execute(&format!("DECLARE {cursor} SCROLL CURSOR WITH HOLD FOR {statement}"), params).await?;
        let hold = fill(statement!(replay, hold), &[("cursor_name", &cursor)]);
        transaction.commit_with(&hold).await.map_err(|error| table.failed(error))?;
        let mut rows = RowsToReplay { cursor, places: 0..u64::MAX, horizon, layout, summary: Summary::default() };
        rows.summarize(client).await?;
        Ok(rows)
    }

    async fn summarize(&mut self, client: &Client) -> Result<(), QueryError> {
        let (mut pages, mut summary) = (self.pages(client), Summary::default());
        while let Some(page) = pages.next_with_omitted().await? {
            page.iter().for_each(|row| summary.add(row));
        }
        (self.places.end, self.summary) = (pages.place, summary);
        Ok(())
    }

    /// Frees the cursor before the session ends.
    pub async fn close(self, client: &Client) -> Result<(), QueryError> {
        query::to(client, "release", WHAT).batch(&format!("CLOSE {}", self.cursor)).await
    }

    pub fn pages<'a>(&'a self, client: &'a Client) -> Pages<'a> {
        Pages { client, rows: self, place: self.places.start }
    }

    /// Returns whether any row has met the criteria, even if it is not published.
    pub(crate) fn has_matches(&self) -> bool {
        self.places.end > 0
    }

    /// Returns whether no row is published or parked.
    pub(crate) fn is_empty(&self) -> bool {
        self.summary.rows == 0 && self.summary.left_out.parked == 0
    }

    /// Returns the id after which a replay resumes if it has published nothing yet. Only an integer has a predecessor.
    pub(crate) fn before_first(&self) -> Option<String> {
        if self.layout.has_integer_ids { self.summary.before_first.clone() } else { None }
    }

    /// Skips the rows up to the one with this id, at which an earlier replay ended. Returns false if that row cannot be
    /// found.
    pub(crate) async fn resume_after(&mut self, client: &Client, id: &str) -> Result<bool, QueryError> {
        let number = if self.layout.order_by == self.layout.row_id { id.parse::<i64>().ok() } else { None };
        let (mut pages, mut start) = (self.pages(client), None);
        while start.is_none()
            && let Some(page) = pages.next_with_omitted().await?
        {
            let index = match number {
                Some(number) => page.iter().position(|row| row.id.parse().is_ok_and(|later: i64| later > number)),
                None => page.iter().position(|row| row.id == id && row.left_out.is_none()).map(|index| index + 1),
            };
            start = index.map(|index| pages.place - (page.len() - index) as u64);
        }
        if start.is_none() && number.is_none() {
            return Ok(false);
        }
        self.places.start = start.unwrap_or(self.places.end);
        self.summarize(client).await.map(|()| true)
    }

    /// Returns those of the `ids` whose rows belong to `slot`, and were written since its `horizon`. If `trusts_marks`,
    /// marked rows are excluded too.
    pub async fn ahead_of(
        &self,
        client: &Client,
        outbox: &InspectedOutbox,
        ids: &[String],
        (slot, horizon): (&str, u64),
        trusts_marks: bool,
    ) -> Result<Vec<String>, QueryError> {
        let (name, is_listed) = (outbox.table.sql(), self.layout.has_listed_id());
        let is_ahead = super::undelivered::is_ahead(outbox, slot, horizon, trusts_marks);
        let select = format!("SELECT {}::text FROM {name} WHERE {is_listed} AND {is_ahead}", self.layout.row_id);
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
        let (name, is_parked) = (outbox.table.sql(), outbox.may_be_unsent(&[UnsentKind::Parked]));
        let table = query::read(client, &name);
        let mut by_key = HashMap::<String, i64>::new();
        if whole_keys {
            let (key, named_keys) = (self.layout.row_key(), &self.layout.named_keys);
            let select = format!("SELECT {key}, count(*) FROM {name} WHERE {named_keys} AND {is_parked} GROUP BY 1");
            by_key.extend(table.all::<(String, i64)>(&select, &[]).await?);
        }
        let by_id = format!("SELECT count(*) FROM {name} WHERE {} AND {is_parked}", self.layout.has_listed_id());
        let (mut pages, mut parked) = (self.pages(client), 0);
        while let Some(page) = pages.next_page().await? {
            let (of_keys, single): (Vec<_>, Vec<_>) = page.iter().partition(|row| whole_keys && !row.key.is_empty());
            parked += of_keys.iter().filter_map(|row| by_key.remove(&row.key)).sum::<i64>();
            if !single.is_empty() {
                parked += table.one::<i64>(&by_id, &[&Vec::from_iter(single.iter().map(|row| &row.id))]).await?;
            }
        }
        Ok(parked.unsigned_abs())
    }

    /// Returns the statement that reads some of the rows as the stream would send them.
    pub(crate) fn select(&self, table: &TableFacts, relation: &Relation, rows: &[SelectedRow]) -> String {
        let listed = rows.iter().map(|row| quote_literal(&row.id)).collect::<Vec<_>>().join(",");
        let among = format!("{} = ANY (ARRAY[{listed}]::{}[])", self.layout.row_id, self.layout.id_type);
        let selection = RowSelection {
            table,
            columns: &relation.columns,
            condition: &among,
            order_by: Some(&self.layout.order_by),
            mark: None,
            standing: None,
            successors: None,
        };
        selection.sql()
    }
}

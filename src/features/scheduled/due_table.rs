//! Runs the statements on the waiting rows of one outbox table. `sql/statements/waiting_rows.sql` explains each of them.

use std::time::Duration;

use super::{BATCH_ROWS, COUNTED_MAX, LATE_SECONDS, LateRows, ReleaseAccess, cannot_release, zone_setting};
use crate::config::Table;
use crate::database::catalog::due_column::{self, DueColumnFacts};
use crate::database::catalog::{TableFacts, columns};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::message::outbox::Field;
use crate::names::{quote_ident, quote_literal};
use crate::parking::queues::OrderingScope;
use crate::parking::waiting_rows::{self, TABLE};
use crate::postgres::query::{self, Params};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;

/// The lock timeout is below the default `deadlock_timeout`, so that a release gives way to a migration. A policy must
/// cause an error instead of hiding rows, which would then count as cancelled.
pub(super) const SETTINGS: &str = "SET LOCAL lock_timeout = '500ms'; SET LOCAL row_security = off; \
    SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; SET LOCAL jit = off";

/// The key of an entry in `walpost.waiting_rows`.
pub(super) type Key = Vec<String>;

/// The result of comparing some entries with their rows.
#[derive(Default)]
pub(super) struct Page {
    pub entries: i64,
    /// The number of entries that were moved or dropped.
    pub changed: i64,
    pub last_key: Key,
    /// An SQL row with the place that the last entry had in the order of the release.
    last_place: String,
}

/// The result of an attempt to release one batch.
#[derive(Debug)]
pub(super) enum Release {
    Done {
        rows: i32,
        /// Whether more rows may be ready.
        was_full: bool,
    },
    /// Another relay is releasing rows of the table.
    Busy,
    /// The stream has ended, or the table's rows are being parked.
    NotStreamed,
    /// No row may be deleted.
    Refused(Diagnosis),
}

/// An outbox table whose rows can wait.
#[derive(Debug)]
pub(super) struct DueTable {
    pub facts: TableFacts,
    pub due: Option<DueColumnFacts>,
    /// An SQL expression that is NULL for an unmarked row.
    pub mark: Option<String>,
    /// The values of the placeholders that all statements share.
    words: Vec<(&'static str, String)>,
    created_at: String,
    outbox_name: String,
}

impl DueTable {
    pub(super) fn new(table: &Table, facts: TableFacts) -> Result<DueTable, Diagnosis> {
        let mapping = columns::mapping(table, &facts).map_err(|error| {
            cannot_release(&facts.sql(), &error.text(), "the rows wait until the settings match the table")
        })?;
        if let Some(problem) = due_column::unknown_zone(table, &facts) {
            return Err(problem);
        }
        let due = DueColumnFacts::of(table, &facts, &mapping);
        let identity = columns::identity(table, &facts);
        let key_columns = identity.columns.iter().filter_map(|column| facts.column(&column.name));
        let equalities = key_columns.zip(1..).map(|(column, place)| {
            format!("{} = walpost_key[{place}]::{}", quote_ident(&column.name), column.type_name)
        });
        let mut is_row = Vec::from_iter(equalities);
        if is_row.is_empty() {
            is_row.push("false".to_owned());
        }
        let mark = mapping.mark().map(|mark| mark.value.clone());
        // IS TRUE keeps the planner from using the index of a polling relay.
        is_row.extend(mark.iter().map(|mark| format!("({mark} IS NULL) IS TRUE")));
        let words = vec![
            ("outbox_messages", facts.sql()),
            ("outbox_oid", format!("{}::oid", facts.oid)),
            ("is_row", is_row.join(" AND ")),
            ("row_key", waiting_rows::key_sql(&identity)),
            // If the settings no longer name a due column, the rows that are listed keep their times.
            ("row_due", due.as_ref().map_or_else(|| "coalesce(walpost_due, now())".to_owned(), DueColumnFacts::sql)),
        ];
        Ok(DueTable {
            words,
            due,
            mark,
            created_at: mapping.column_name(Field::CreatedAt).map(ToString::to_string).unwrap_or_default(),
            outbox_name: table.postgres.outbox_name().to_owned(),
            facts,
        })
    }

    pub(super) fn sql(&self, statement: &str, more: &[(&str, &str)]) -> String {
        let own = self.words.iter().map(|(word, value)| (*word, value.as_str()));
        fill(statement, &Vec::from_iter(own.chain(more.iter().copied())))
    }

    /// Compares some entries with their rows, in a transaction with [`SETTINGS`]. `in_page` is the end of their query.
    pub(super) async fn compare(&self, client: &Client, in_page: &str, params: Params<'_>) -> Result<Page, QueryError> {
        let statement = self.sql(statement!(waiting_rows, compare), &[("in_page", in_page)]);
        let (entries, changed, key, place): (i64, i64, Option<Key>, Option<String>) =
            query::read(client, &self.facts.sql()).one(&statement, params).await?;
        Ok(Page { entries, changed, last_key: key.unwrap_or_default(), last_place: place.unwrap_or_default() })
    }

    /// Releases one batch of the rows that have been due for at least `lag`. With a slot, that happens only while it is
    /// being streamed.
    pub(super) async fn release(
        &self,
        client: &Client,
        slot: Option<&str>,
        lag: Duration,
    ) -> Result<Release, QueryError> {
        let name = self.facts.sql();
        let rows = query::to(client, "release the rows of", &name);
        let transaction = rows.begin(SETTINGS).await?;
        let table_queue = OrderingScope::table(self.facts.oid).topic;
        match rows.first(statement!(waiting_rows, lock_outbox), &[&self.facts.oid, &slot, &&*table_queue]).await? {
            Some(true) => {}
            Some(false) => return Ok(Release::Busy),
            None => return Ok(Release::NotStreamed),
        }
        // The lock keeps the columns, the triggers and the foreign keys from changing.
        rows.batch(&format!("LOCK TABLE ONLY {name} IN ROW EXCLUSIVE MODE")).await?;
        if let Some(effect) = due_column::deletion_effect(client, &self.facts).await? {
            return Ok(Release::Refused(effect));
        }
        let (is_own, own_slot) = (is_own(&self.outbox_name, slot), slot_sql(slot));
        let until = format!("now() - interval '{} ms'", lag.as_millis());
        let words = [("is_own", &*is_own), ("own_slot", &own_slot), ("released_until", &until)];
        let page = self.compare(client, &self.sql(statement!(waiting_rows, page_by_time), &words), &[]).await?;
        let was_full = page.entries >= BATCH_ROWS;
        // An entry beyond the page may have been postponed, and would then overtake the rows that are due before it.
        let is_compared = if was_full { &format!("(try_at, listed_order) <= {}", page.last_place) } else { "true" };
        let lock_batch =
            self.sql(statement!(waiting_rows, lock_batch), &[&words[..], &[("is_compared", is_compared)]].concat());
        let move_rows = self.move_rows(client).await?;
        if let Some(zone) = self.due.as_ref().and_then(|due| due.zone.as_deref()) {
            rows.batch(&zone_setting(zone)).await?;
        }
        let params: Params<'_> = &[&lock_batch, &move_rows, &statement!(waiting_rows, reject_row)];
        let released = rows.one(statement!(waiting_rows, release), params).await?;
        rows.commit(transaction).await?;
        Ok(Release::Done { rows: released, was_full })
    }

    async fn move_rows(&self, client: &Client) -> Result<String, QueryError> {
        let due_at = self.due.as_ref().map_or("", |due| &due.column.name);
        let columns: Vec<(String, Option<String>)> = query::read(client, "the table's columns")
            .all(statement!(waiting_rows, released_columns), &[&self.facts.oid, &self.created_at, &due_at])
            .await?;
        let (targets, sources): (Vec<String>, Vec<String>) =
            columns.into_iter().filter_map(|(name, source)| Some((quote_ident(&name), source?))).unzip();
        let words = [("target_columns", &*targets.join(", ")), ("source_values", &sources.join(", "))];
        Ok(self.sql(statement!(waiting_rows, move_rows), &words))
    }
}

/// Returns the SQL condition for the entries that the relay of a slot releases. Without a slot, those are all.
pub(super) fn is_own(outbox_name: &str, slot: Option<&str>) -> String {
    let words = [("outbox_name", &*quote_literal(outbox_name)), ("own_slot", &slot_sql(slot))];
    fill(statement!(waiting_rows, is_own), &words)
}

fn slot_sql(slot: Option<&str>) -> String {
    slot.map_or("NULL".to_owned(), quote_literal)
}

/// Returns what `role`, or else the session's role, may do with the rows of a table.
pub(crate) async fn access(client: &Client, table_oid: u32, role: Option<&str>) -> Result<ReleaseAccess, QueryError> {
    let (has_privileges, has_row_security) = query::read(client, "the table's privileges")
        .one(statement!(waiting_rows, access), &[&role, &table_oid])
        .await?;
    Ok(ReleaseAccess { has_privileges, has_row_security })
}

pub(crate) async fn late_rows(client: &Client, table_oid: u32) -> Result<LateRows, QueryError> {
    let params: Params<'_> = &[&table_oid, &LATE_SECONDS, &COUNTED_MAX];
    let (overdue, rejected) = query::read(client, TABLE).one(statement!(waiting_rows, late_rows), params).await?;
    Ok(LateRows { overdue, rejected })
}

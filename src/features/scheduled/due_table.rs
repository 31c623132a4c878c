//! Runs the statements on the waiting rows of one outbox table. `sql/statements/waiting_rows.sql` explains each of them.

use super::{COUNTED_MAX, LATE_SECONDS, LateRows, ReleaseAccess};
use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::catalog::columns::{self, ColumnsError};
use crate::database::catalog::due_column::{self, DueColumnFacts};
use crate::database::rows::due_times::OffsetQuery;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::Field;
use crate::names::quote_ident;
use crate::parking::waiting_rows::TABLE;
use crate::postgres::query::{self, Params};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;

/// The lock timeout is below the default `deadlock_timeout`, so that a release gives way to a migration. A policy must
/// cause an error instead of hiding rows, which would then count as cancelled.
const SETTINGS: &str = "SET LOCAL lock_timeout = '500ms'; SET LOCAL row_security = off; SET LOCAL enable_seqscan = off; \
                        SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; SET LOCAL jit = off";
/// The name of an entry's offset in the statements.
const OFFSET: &str = "walpost_offset";

/// The key of an entry in `walpost.waiting_rows`.
pub(super) type Key = Vec<String>;

/// The result of an attempt to release one batch.
#[derive(Debug, Default)]
pub(super) struct Released {
    pub rows: i32,
    /// Whether more rows may be ready.
    pub was_full: bool,
}

/// An outbox table whose rows can wait.
#[derive(Debug)]
pub(super) struct DueTable {
    pub facts: TableFacts,
    /// The values of the placeholders that all statements share.
    words: Vec<(&'static str, String)>,
    created_at: String,
    /// The creation time of a released row, if it must be written in the zone of the due time.
    local_now: Option<String>,
    offset_query: Option<OffsetQuery>,
}

impl DueTable {
    pub(super) fn new(table: &Table, facts: TableFacts) -> Result<DueTable, ColumnsError> {
        let mapping = columns::mapping(table, &facts)?;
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
        // IS TRUE keeps the planner from using the index of a polling relay.
        is_row.extend(mapping.mark().map(|mark| format!("({} IS NULL) IS TRUE", mark.value)));
        let words = vec![
            ("outbox_messages", facts.sql()),
            ("outbox_oid", format!("{}::oid", facts.oid)),
            ("is_row", is_row.join(" AND ")),
            // If the settings no longer name a due column, the rows that are listed keep their times.
            ("row_due", due.as_ref().map_or_else(|| "coalesce(walpost_due, now())".to_owned(), |due| due.sql(OFFSET))),
        ];
        Ok(DueTable {
            words,
            created_at: mapping.column_name(Field::CreatedAt).map(ToString::to_string).unwrap_or_default(),
            local_now: due.filter(|due| due.local_creation.is_some()).and_then(|due| due.local_now(OFFSET)),
            offset_query: OffsetQuery::of(table, &facts, &mapping),
            facts,
        })
    }

    fn sql(&self, statement: &str, more: &[(&str, &str)]) -> String {
        let own = self.words.iter().map(|(word, value)| (*word, value.as_str()));
        fill(statement, &Vec::from_iter(own.chain(more.iter().copied())))
    }

    /// Completes the entries that were listed without an offset.
    pub(super) async fn set_offset(&self, client: &Client) -> Result<(), QueryError> {
        let offset = match &self.offset_query {
            Some(query) => query.run(client).await?,
            None => 0,
        };
        query::write(client, TABLE).execute(statement!(waiting_rows, set_offset), &[&self.facts.oid, &offset]).await?;
        Ok(())
    }

    /// Compares the entries that follow a key with their rows. Returns their number and the last key.
    pub(super) async fn compare_after(&self, client: &Client, key: &Key) -> Result<(i64, Option<Key>), QueryError> {
        let statement = self.sql(statement!(waiting_rows, compare), &[("in_page", "key > $1::text[] ORDER BY key")]);
        let name = self.facts.sql();
        let rows = query::read(client, &name);
        let transaction = rows.begin(SETTINGS).await?;
        let page = rows.one(&statement, &[key]).await?;
        rows.commit(transaction).await?;
        Ok(page)
    }

    /// Releases one batch, or returns why no row may be deleted. With a slot, that happens only while it is being streamed.
    pub(super) async fn release(
        &self,
        client: &Client,
        slot: Option<&str>,
    ) -> Result<Result<Released, Diagnosis>, QueryError> {
        let name = self.facts.sql();
        let rows = query::to(client, "release the rows of", &name);
        let transaction = rows.begin(SETTINGS).await?;
        if !rows.one::<bool>(statement!(waiting_rows, lock_outbox), &[&self.facts.oid, &slot]).await? {
            return Ok(Ok(Released::default()));
        }
        // The lock keeps the columns, the triggers and the foreign keys from changing.
        rows.batch(&format!("LOCK TABLE ONLY {name} IN ROW EXCLUSIVE MODE")).await?;
        if let Some(effect) = due_column::deletion_effect(client, &self.facts).await? {
            return Ok(Err(effect));
        }
        let first_page = [("in_page", "try_at <= now() ORDER BY try_at, listed_order")];
        let (ready, _): (i64, Option<Key>) =
            rows.one(&self.sql(statement!(waiting_rows, compare), &first_page), &[]).await?;
        let move_rows = self.move_rows(client).await?;
        let lock_batch = self.sql(statement!(waiting_rows, lock_batch), &[]);
        let statements: Params<'_> = &[&lock_batch, &move_rows, &statement!(waiting_rows, reject_row)];
        let released = rows.one(statement!(waiting_rows, release), statements).await?;
        rows.commit(transaction).await?;
        Ok(Ok(Released { rows: released, was_full: ready >= super::BATCH_ROWS }))
    }

    async fn move_rows(&self, client: &Client) -> Result<String, QueryError> {
        let catalog = query::read(client, "the table's columns");
        let columns: Vec<(String, Option<String>)> =
            catalog.all(statement!(waiting_rows, released_columns), &[&self.facts.oid, &self.created_at]).await?;
        let (mut targets, mut sources) = (Vec::new(), Vec::new());
        for (name, source) in columns {
            let local_now = if name == self.created_at { self.local_now.clone() } else { None };
            if let Some(source) = local_now.or(source) {
                targets.push(quote_ident(&name));
                sources.push(source);
            }
        }
        let words = [("target_columns", &*targets.join(", ")), ("source_values", &sources.join(", "))];
        Ok(self.sql(statement!(waiting_rows, move_rows), &words))
    }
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

//! Uses a column that stores the inserting transaction's id, so that a recovery reads only the pages of the gap. Unlike
//! `xmin`, such a column can be indexed, and survives an UPDATE. It is recognized by its default, whatever its name is.
//!
//! An application can write a false value, as `INSERT ... SELECT *` does. The stream notices that, and the column is no
//! longer trusted. If the first false value is written during the gap, its row looks like a published one that was
//! updated. A recovery that reads the whole table anyway publishes such rows. One that takes the *shortcut* through the
//! index cannot find them, and cleanup keeps them.

use serde::Deserialize;

use super::last_row::{LastRowWatch, QUICK};
use crate::config::Settings;
use crate::database::catalog::TableFacts;
use crate::database::encoding::Schema;
use crate::database::rows::creation_time::created_at;
use crate::database::rows::scans;
use crate::database::rows::selection::{StreamedColumn, written_since};
use crate::database::state::checkpoint::{COMPARABLE, SettledSnapshot};
use crate::database::state::interval::integer_id;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::{Row, is_transaction_id};
use crate::postgres::query::{self, Params};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;
use crate::units::human_bytes;

/// A smaller table is read so quickly that it needs no shortcut.
pub(crate) const LARGE_TABLE: u64 = 16 << 20;
const WHAT: &str = "walpost.definitions";

/// The column of one table.
#[derive(Debug, Deserialize)]
pub(crate) struct InsertedBy {
    name: String,
    number: i16,
    default_set_by: u32,
    /// Whether the rows from before the column have a zero in it.
    has_old_zeros: bool,
    is_indexed: bool,
}

impl InsertedBy {
    pub(super) async fn read(client: &Client, table: &TableFacts) -> Result<Option<InsertedBy>, QueryError> {
        if !table.children.is_empty()
            || !table.columns.iter().any(|column| column.has_default && column.type_name == "bigint" && !column.key)
        {
            return Ok(None);
        }
        let words = [("is_transaction_id", statement!(inserted_by, is_transaction_id))];
        let statement = fill(statement!(inserted_by, column), &words);
        query::read(client, "the table's columns").json(&statement, &[&table.oid]).await
    }

    pub(super) fn sql(&self) -> String {
        quote_ident(&self.name)
    }

    /// Returns whether the stream has carried a row whose value was not the id of its transaction.
    async fn has_false_values(
        &self,
        client: &Client,
        settings: &Settings,
        table: &TableFacts,
    ) -> Result<bool, QueryError> {
        let params: Params<'_> = &[&settings.postgres.outbox_name(), &table.oid, &self.number];
        query::read(client, WHAT).one(statement!(inserted_by, has_false_values), params).await
    }
}

/// What is known about a table at the horizon.
pub(crate) struct ColumnHistory<'a> {
    pub horizon: u64,
    pub is_after_upgrade: bool,
    pub watch: &'a LastRowWatch,
    /// The last published row at the horizon, if that is not the stored one.
    pub last_row: Option<&'a serde_json::Value>,
    /// The condition for the rows for which the horizon will be evidence.
    pub is_covered: Option<&'a str>,
}

/// An [`InsertedBy`] column that should have a true value in every row since the horizon.
#[derive(Debug)]
pub(crate) struct TrustedColumn {
    column: InsertedBy,
    horizon: u64,
    pub uses_index: bool,
    /// The quoted column and the value of the last published row's ascending id.
    last_id: Option<(String, i64)>,
    /// The savepoints of the published transactions have lower ids than this, although they can be above the horizon.
    savepoints_end: u64,
    /// The transaction that has since updated or rewritten the last published row, and probably all others.
    rewritten_by: Option<u32>,
    /// The condition for the rows that cleanup could delete, if they are published whenever their value is in doubt.
    is_protected: Option<String>,
}

impl TrustedColumn {
    pub(crate) async fn read(
        client: &Client,
        settings: &Settings,
        mapping: &Mapping,
        columns: &[StreamedColumn],
        ColumnHistory { horizon, is_after_upgrade, watch, last_row, is_covered }: ColumnHistory<'_>,
    ) -> Result<Option<TrustedColumn>, QueryError> {
        let table = &watch.table;
        let Some(column) = InsertedBy::read(client, table).await? else { return Ok(None) };
        if column.has_false_values(client, settings, table).await? {
            return Ok(None);
        }
        let last_row = if let Some(last_row) = last_row { last_row } else { &watch.read(client).await? };
        let stored_by = watch.stored_by(last_row).unwrap_or(horizon);
        let words = [
            ("row_inserted_by", &*column.sql()),
            ("is_rewritten", &written_since(stored_by)),
            ("default_set_by", &format!("'{}'::xid", column.default_set_by)),
            ("horizon", &format!("'{horizon}'::xid8")),
        ];
        let list = fill(statement!(inserted_by, of_last_row), &words);
        let (has_value, is_false, rewritten_by) = watch.select(client, last_row, &list).await?.unwrap_or_default();
        let is_older_than_gap: bool = if is_after_upgrade {
            // pg_upgrade has renewed the catalog's rows, but a published row with a value shows that the default existed.
            has_value
        } else {
            let statement = fill(statement!(inserted_by, is_older), &[("is_new", &written_since(horizon))]);
            let params: Params<'_> = &[&table.oid, &column.number, &settings.postgres.publication];
            query::read(client, "the table's columns").one(&statement, params).await?
        };
        if is_false || !is_older_than_gap {
            return Ok(None);
        }
        let size = statement!(inserted_by, current_bytes);
        let bytes: i64 = query::read(client, &table.sql()).one_with(QUICK, size, &[&table.oid]).await?;
        let uses_index = column.is_indexed && bytes.unsigned_abs() >= LARGE_TABLE;
        let ascends = |name: &str| columns.iter().any(|column| column.sequence && quote_ident(&column.name) == name);
        let mark = mapping.mark().map_or("NULL", |mark| &mark.value);
        Ok(Some(TrustedColumn {
            column,
            horizon,
            uses_index,
            last_id: watch.integer_key(last_row).filter(|(name, _)| ascends(name)),
            savepoints_end: stored_by.max(horizon),
            rewritten_by,
            is_protected: match is_covered {
                Some(is_covered) if !uses_index => Some(format!("{is_covered} AND {mark} IS NULL")),
                _ => None,
            },
        }))
    }

    /// Returns the quoted name.
    pub(crate) fn sql(&self) -> String {
        self.column.sql()
    }

    /// Returns whether a streamed row has another value in this column than the id of its transaction.
    pub(crate) fn is_false_in(&self, row: &Row, xid: u32) -> bool {
        let index = row.relation.columns.iter().position(|column| column.name == self.column.name);
        index.and_then(|index| row.text(index)).is_some_and(|text| !is_transaction_id(&text, xid))
    }

    /// Returns the condition that distinguishes the rows that may have been inserted since the horizon from older rows
    /// that were only updated.
    pub(crate) fn condition(&self) -> String {
        let column = self.column.sql();
        // The upper bound lets the index skip the values that a dump has brought from another cluster.
        let next = statement!(inserted_by, next_transaction);
        let mut terms = vec![format!("{column} BETWEEN {} AND {next}", self.horizon), format!("{column} IS NULL")];
        terms.extend((!self.column.has_old_zeros).then(|| format!("{column} = 0")));
        terms.extend(self.last_id.as_ref().map(|(id, last)| format!("{id} > {last}")));
        let rewriter = self.rewritten_by.unwrap_or_default();
        terms.extend(
            self.is_protected.as_ref().map(|is_protected| format!("{is_protected} AND xmin <> '{rewriter}'::xid")),
        );
        terms.join(" OR ")
    }

    /// Returns the condition for the rows that are settled although an older transaction has held the horizon back.
    pub(crate) fn is_settled_in(&self, snapshot: &SettledSnapshot) -> String {
        // These are the rows that only the first term of `condition` selects.
        let mut needs_no_proof = vec!["true".to_owned()];
        if let Some((id, last)) = &self.last_id {
            needs_no_proof.push(format!("{id} <= {last}"));
        }
        if let Some(is_protected) = &self.is_protected {
            needs_no_proof.push(format!("({is_protected}) IS NOT TRUE"));
        }
        let in_progress: Vec<String> = snapshot.in_progress.iter().map(i64::to_string).collect();
        let words = [
            ("row_inserted_by", &*self.column.sql()),
            ("horizon", &self.horizon.to_string()),
            ("snapshot_xmax", &snapshot.xmax.to_string()),
            ("in_progress", &format!("'{{{}}}'", in_progress.join(","))),
            ("needs_no_proof", &needs_no_proof.join(" AND ")),
        ];
        fill(statement!(inserted_by, is_settled), &words)
    }

    /// Stores that a recovery has relied on the column for the transactions from the horizon until now, if it has.
    pub(crate) async fn note_shortcut(
        &self,
        client: &Client,
        settings: &Settings,
        table: &TableFacts,
    ) -> Result<(), QueryError> {
        if self.is_protected.is_some() {
            return Ok(());
        }
        let exceptions = serde_json::json!({
            "savepoints_end": self.savepoints_end,
            "rewritten_by": self.rewritten_by,
            "id_column": self.last_id.as_ref().map(|(id, _)| id),
            "last_id": self.last_id.as_ref().map(|(_, last)| last),
        });
        let (horizon, comparable) = (self.horizon.cast_signed(), COMPARABLE.cast_signed());
        let params: Params<'_> =
            &[&settings.postgres.outbox_name(), &table.oid, &horizon, &comparable, &exceptions.to_string()];
        query::write(client, WHAT).execute(statement!(inserted_by, note_shortcut), params).await.map(drop)
    }
}

/// Returns an SQL condition for the unmarked rows that a shortcut may have missed because of a false value.
pub(super) async fn is_doubtful(
    client: &Client,
    settings: &Settings,
    table: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<String>, QueryError> {
    let Some(column) = InsertedBy::read(client, table).await? else { return Ok(None) };
    let id = integer_id(table, mapping).unwrap_or_else(|| "NULL".to_owned());
    let words = [
        ("outbox_name", &*quote_literal(settings.postgres.outbox_name())),
        ("outbox_oid", &table.oid.to_string()),
        ("id_name", &quote_literal(&id)),
    ];
    let shortcuts = fill(statement!(inserted_by, shortcuts), &words);
    let words = [("shortcuts", &*shortcuts), ("row_inserted_by", &column.sql()), ("row_id", &id)];
    let mark = mapping.mark().map_or("NULL", |mark| &mark.value);
    Ok(Some(format!("{mark} IS NULL AND {}", fill(statement!(inserted_by, is_doubtful), &words))))
}

/// If a recovery would read the whole table, this returns its size, and a diagnosis with the missing statements.
pub(crate) async fn full_scan(
    client: &Client,
    settings: &Settings,
    table: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<(u64, Diagnosis)>, QueryError> {
    let column = InsertedBy::read(client, table).await?;
    let mut distrusted = None;
    if let Some(column) = &column {
        if Schema::read(client).await? == Schema::Usable && column.has_false_values(client, settings, table).await? {
            distrusted = Some(column.sql());
        } else if column.is_indexed {
            return Ok(None);
        }
    }
    let name = table.sql();
    let bytes = scans::table_bytes(client, table).await?;
    let reason = format!("a recovery reads all of {name}, which has about {}", human_bytes(bytes));
    if let Some(column) = distrusted {
        let reason = format!("{reason}, because a row was inserted with a value of its own in {column}");
        let remedy = format!(
            "omit {column} from every INSERT, including INSERT ... SELECT *, and then run `UPDATE walpost.definitions SET \
             definition = definition - 'false_values' WHERE table_oid = {}`",
            table.oid
        );
        return Ok(Some((bytes, Diagnosis::new(reason, remedy))));
    }
    // A payload that is the whole row would include the new column.
    let is_whole_row = mapping.found(Field::Payload).is_some_and(|payload| payload.is_whole_row());
    let remedy = if is_whole_row || !table.children.is_empty() {
        "keep the table small with prune.older_than".to_owned()
    } else {
        statements(table, mapping, column)
    };
    Ok(Some((bytes, Diagnosis::new(reason, remedy))))
}

/// No statement rewrites the table. The old rows get a 1, so that a 0 can only be an application's own value.
fn statements(table: &TableFacts, mapping: &Mapping, existing: Option<InsertedBy>) -> String {
    let name = table.sql();
    let free = if table.has_column("inserted_by") { "walpost_inserted_by" } else { "inserted_by" };
    let column = existing.as_ref().map_or(free.to_owned(), |column| quote_ident(&column.name));
    let time = created_at(table, mapping).and(mapping.column_name(Field::CreatedAt));
    let time = time.map(|time| format!(", {}", quote_ident(time))).unwrap_or_default();
    let index =
        format!("USING brin ({column} int8_minmax_multi_ops (values_per_range = 8){time}) WITH (autosummarize = on)");
    let mut steps = Vec::new();
    if existing.is_none() {
        steps.push(format!("`ALTER TABLE {name} ADD {column} bigint NOT NULL DEFAULT 1, ALTER {column} SET DEFAULT pg_current_xact_id()::text::bigint`"));
    }
    steps.push(scans::index_creation(table, &index));
    format!("as the table's owner, run {}", steps.join(", and then "))
}

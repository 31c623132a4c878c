//! `walpost.first_rows`: where walpost's rows begin in an outbox. It has not published the earlier rows, which predate its slot or lie in
//! an accepted gap.
//!
//! Without an integer id, the earlier rows are listed in `walpost.earlier_rows`. A snapshot would not do: any UPDATE or table rewrite gives
//! an earlier row a new `xmin`, and it would be deleted unpublished.

use tokio_postgres::Client;

use crate::catalog::{TableFacts, has_own_table};
use crate::diagnosis::ErrorText as _;
use crate::message::outbox::{Field, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

const FIRST_ROWS: &str = "first_rows";
const WHAT: &str = "walpost.first_rows";
const EARLIER_ROWS: &str = "earlier_rows";

/// In place of a first row: the earlier rows are unknown.
const UNLISTED: i64 = i64::MAX;
/// In place of a first row: the earlier rows are listed. Older releases only write `UNLISTED`, so they cannot leave a stale list valid.
const LISTED: i64 = i64::MAX - 1;
/// Bounds the time that `setup` takes, and the list to about 100 MB.
const MAX_LISTED_ROWS: &str = "10000000";

/// Where walpost's rows begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstRow {
    /// At the start: all existing rows have been published.
    All,
    /// After the existing rows.
    Next,
    /// The same, unless a first row is already recorded.
    NextUnlessKnown,
}

/// The column of [`Field::Id`] in SQL, if it is an integer.
pub fn integer_id(table: &TableFacts, mapping: &Mapping) -> Option<String> {
    let id = table.columns.get(mapping.column(Field::Id)?)?;
    matches!(id.type_name.as_str(), "bigint" | "integer").then(|| quote_ident(&id.name))
}

/// Identifies the rows of a table without an integer id, by a hash of their key.
#[derive(Clone, Debug)]
pub struct KeyHash {
    /// The hash, in SQL.
    pub expression: String,
    /// Names and types of the hashed columns. A list of other hashes is invalid.
    definition: String,
    list_id: String,
    table: String,
}

impl KeyHash {
    /// Hashes the primary key, or else the message id. Columns that are expected to change are left out.
    pub fn new(outbox: &str, table: &TableFacts, mapping: &Mapping) -> KeyHash {
        let changes =
            |name| table.moving_columns.contains(name) || mapping.mark().is_some_and(|mark| mark.column == *name);
        let key = table.columns.iter().filter(|column| column.key && !changes(&column.name));
        let mut key: Vec<_> = key.map(|column| (quote_ident(&column.name), column)).collect();
        if key.is_empty() {
            let ids = [Field::MessageId, Field::Id].into_iter().filter_map(|field| mapping.found(field));
            key.extend(ids.filter_map(|id| Some((id.sql()?, table.columns.get(id.index()?)?))));
        }
        let (values, types): (Vec<&str>, Vec<&str>) =
            key.iter().map(|(sql, column)| (&**sql, &*column.type_name)).unzip();
        KeyHash {
            expression: format!("hashtextextended(ROW({})::text, 0)", values.join(", ")),
            definition: quote_literal(&[values, types].concat().join(", ")),
            list_id: format!("{}, {}::oid", quote_literal(outbox), table.oid),
            table: table.sql(),
        }
    }

    fn sql(&self, statement: &str) -> String {
        let words = [
            ("key_hash", self.expression.as_str()),
            ("key_definition", &self.definition),
            ("list_id", &self.list_id),
            ("outbox_messages", &self.table),
            ("max_rows", MAX_LISTED_ROWS),
        ];
        fill(statement, &words)
    }

    /// SQL condition: the row is listed, or the list was removed in the meantime.
    pub fn is_earlier(&self) -> String {
        self.sql(&format!("NOT ({}) OR {}", statement!(first_rows, has_list), statement!(first_rows, is_listed)))
    }

    async fn has_list(&self, client: &Client) -> Result<bool, QueryError> {
        query::read(client, "walpost.earlier_rows").one(&self.sql(statement!(first_rows, has_list)), &[]).await
    }

    /// False: the table has too many rows.
    async fn list_rows(&self, client: &Client) -> Result<bool, QueryError> {
        create_if_missing(client, EARLIER_ROWS, include_str!("../../sql/008_earlier_rows.sql")).await?;
        query::to(client, "list the rows of", &self.table).batch(&self.sql(statement!(first_rows, list))).await?;
        self.has_list(client).await
    }
}

/// The recorded first row. None also if it was recorded for another key than the table has now.
pub async fn read(
    client: &Client,
    outbox: &str,
    table: &TableFacts,
    mapping: &Mapping,
) -> Result<Option<i64>, QueryError> {
    if !is_known(client).await? {
        return Ok(None);
    }
    let first = query::read(client, WHAT).first::<i64>(statement!(first_rows, read), &[&outbox, &table.oid]).await?;
    let is_valid = match first {
        None | Some(UNLISTED) => false,
        Some(0) => true,
        Some(LISTED) => KeyHash::new(outbox, table, mapping).has_list(client).await?,
        Some(_) => integer_id(table, mapping).is_some(),
    };
    Ok(first.filter(|_| is_valid))
}

/// SQL condition: the row is from before walpost. `first` is what [`read`] returned.
pub fn is_earlier(outbox: &str, table: &TableFacts, mapping: &Mapping, first: i64) -> String {
    match (first, integer_id(table, mapping)) {
        (LISTED, _) => KeyHash::new(outbox, table, mapping).is_earlier(),
        (first, Some(id)) => format!("{id} < {first}"),
        (first, None) => (first > 0).to_string(),
    }
}

/// SQL condition: the row was last written after the first row was recorded, which must have happened.
pub async fn is_written_since(client: &Client, outbox: &str, table: &TableFacts) -> Result<String, QueryError> {
    let xid: String =
        query::read(client, WHAT).one(statement!(first_rows, recorded_by), &[&outbox, &table.oid]).await?;
    Ok(format!("age(xmin) BETWEEN -100000000 AND age({}::xid)", quote_literal(&xid)))
}

/// Records the first row.
pub async fn record_first_row(
    client: &Client,
    outbox: &str,
    table: &TableFacts,
    mapping: &Mapping,
    first: FirstRow,
) -> Result<(), QueryError> {
    create_if_missing(client, FIRST_ROWS, include_str!("../../sql/005_first_rows.sql")).await?;
    if first == FirstRow::NextUnlessKnown && read(client, outbox, table, mapping).await?.is_some() {
        return Ok(());
    }
    let name = table.sql();
    let row_id: i64 = match (first, integer_id(table, mapping)) {
        (FirstRow::All, _) => 0,
        (_, Some(id)) => {
            query::read(client, &name).one(&format!("SELECT coalesce(max({id})::int8 + 1, 0) FROM {name}"), &[]).await?
        }
        // Only clean-up needs the list, so neither setup nor a recovery fails without it.
        (_, None) => match KeyHash::new(outbox, table, mapping).list_rows(client).await {
            Ok(true) => LISTED,
            failed => {
                let too_many = format!("it has over {MAX_LISTED_ROWS} rows and no integer id (docs/published-rows.md)");
                let why = failed.err().map_or(too_many, |error| error.text());
                tracing::warn!("published rows of {name} cannot be marked or deleted: {why}");
                UNLISTED
            }
        },
    };
    query::write(client, WHAT).execute(statement!(first_rows, set), &[&outbox, &table.oid, &row_id]).await.map(drop)
}

/// Whether a first row was ever recorded in this database.
pub async fn is_known(client: &Client) -> Result<bool, QueryError> {
    has_own_table(client, FIRST_ROWS).await
}

/// Creates one of the optional tables of schema `walpost`.
pub(super) async fn create_if_missing(client: &Client, table: &str, script: &str) -> Result<(), QueryError> {
    if !has_own_table(client, table).await? {
        query::to(client, "create", &format!("walpost.{table}")).batch(&format!("{script}{}", grants(table))).await?;
    }
    Ok(())
}

fn grants(table: &str) -> String {
    fill(statement!(setup, record_keepers), &[("kept_table", table)])
}

/// Lets every role that may write checkpoints write first rows. The table must exist.
pub async fn grant(client: &Client) -> Result<(), QueryError> {
    if has_own_table(client, EARLIER_ROWS).await? {
        query::to(client, "grant privileges on", "walpost.earlier_rows").batch(&grants(EARLIER_ROWS)).await?;
    }
    query::to(client, "grant privileges on", WHAT).batch(&grants(FIRST_ROWS)).await
}

/// Removes the first rows of all tables of an outbox.
pub async fn forget(client: &Client, outbox: &str) -> Result<(), QueryError> {
    forget_table(client, outbox, None).await
}

/// The same for one table.
pub async fn forget_table(client: &Client, outbox: &str, table_oid: Option<u32>) -> Result<(), QueryError> {
    if is_known(client).await? {
        query::write(client, WHAT).execute(statement!(first_rows, forget), &[&outbox, &table_oid]).await?;
    }
    if has_own_table(client, EARLIER_ROWS).await? {
        let query = query::write(client, "walpost.earlier_rows");
        query.execute(statement!(first_rows, forget_list), &[&outbox, &table_oid]).await?;
    }
    Ok(())
}

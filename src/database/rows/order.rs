//! Chooses the order in which rows are published from the table. The table does not record the order of commits, so
//! this uses the server's commit timestamps, or else the best substitute: a sequence, a clock or the transaction id.

use crate::config::{AfterPublish, Table};
use crate::database::catalog::TableFacts;
use crate::database::rows::creation_time::created_at;
use crate::database::rows::selection::{BY_AGE, StreamedColumn};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::pgoutput::oid::INTEGERS;
use crate::postgres::Client;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

/// A transaction has no timestamp only if it committed before tracking was last turned on. A savepoint has its own
/// transaction id, but shares the timestamp and the command counter with its parent.
const BY_COMMIT: &str = "pg_xact_commit_timestamp(xmin) NULLS FIRST, \
                         CASE WHEN pg_xact_commit_timestamp(xmin) IS NOT NULL THEN cmin::text::int8 END";

/// Like [`BY_AGE`], but the statements of a transaction keep their order even if a later one reuses free space.
const BY_TRANSACTION: &str = "age(xmin) < -100000000 DESC, age(xmin) DESC, cmin::text::int8, ctid";

/// The order of rows that were written recently, as in a recovery.
pub(crate) struct RecentOrder {
    /// The ORDER BY list.
    pub order_by: String,
    pub column: Option<OrderColumn>,
    /// This is set if the rows of a key can be reordered although their writers lock the key.
    pub warning: Option<Diagnosis>,
    /// The condition for the rows that only their transaction id orders, if there can be any.
    pub is_unordered: Option<String>,
}

/// A column that records the order of the inserts. Unlike the other facts, it survives an UPDATE.
pub(crate) struct OrderColumn {
    /// The quoted name.
    pub name: String,
    pub is_sequence: bool,
}

/// Chooses the best fact that the table has about the order of its rows since `horizon`, or else of its future rows.
pub(crate) async fn of_new_rows(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
    columns: &[StreamedColumn],
    horizon: Option<u64>,
) -> Result<RecentOrder, QueryError> {
    let recorded = |column: &StreamedColumn, order_by: String| {
        let column = OrderColumn { name: quote_ident(&column.name), is_sequence: column.sequence };
        RecentOrder { order_by, column: Some(column), warning: None, is_unordered: None }
    };
    if let Some(id) = id_column(mapping, columns).filter(is_counter) {
        return Ok(recorded(id, quote_ident(&id.name)));
    }
    if let Some(counter) = columns.iter().find(is_counter) {
        return Ok(recorded(counter, by_column(counter)));
    }
    let tracks_commits = has_commit_timestamps(client, horizon).await?;
    // Marking a row gives it the commit timestamp of the UPDATE.
    let is_marked = table.own.after_publish == AfterPublish::Mark;
    let trusts_commits = tracks_commits && !is_marked;
    Ok(match columns.iter().find(|column| column.clock) {
        Some(clock) if trusts_commits => recorded(clock, format!("{BY_COMMIT}, {}", by_column(clock))),
        // The rows from before the column was added have no time.
        Some(clock) => RecentOrder {
            is_unordered: Some(format!("{} IS NULL", quote_ident(&clock.name))),
            ..recorded(clock, by_column(clock))
        },
        None => RecentOrder {
            order_by: if tracks_commits { format!("{BY_COMMIT}, {BY_AGE}") } else { BY_TRANSACTION.to_owned() },
            column: None,
            warning: (!trusts_commits).then(|| unknown_order(facts, is_marked)),
            is_unordered: (!trusts_commits).then(|| "true".to_owned()),
        },
    })
}

/// pg_upgrade discards the timestamps, and so does a restart with the setting turned off.
async fn has_commit_timestamps(client: &Client, horizon: Option<u64>) -> Result<bool, QueryError> {
    let timestamps = query::read(client, "the commit timestamps");
    timestamps.one(statement!(recovery, has_commit_timestamps), &[&horizon.map(u64::cast_signed)]).await
}

/// Returns an SQL expression for the time at which a row since `horizon` was committed, if Postgres knows that time. A
/// column gives only the order of the inserts, which differs if the application locks the aggregate after its insert.
/// `inserted_by` is the quoted column with the inserting transaction, if that can be trusted.
pub(crate) async fn commit_time(
    client: &Client,
    table: &Table,
    facts: &TableFacts,
    mapping: &Mapping,
    inserted_by: Option<&str>,
    horizon: u64,
) -> Result<Option<String>, QueryError> {
    const OF_LAST_WRITE: &str = "pg_xact_commit_timestamp(xmin)";
    if !has_commit_timestamps(client, Some(horizon)).await? {
        return Ok(None);
    }
    if let Some(column) = inserted_by {
        let of_insert = format!("pg_xact_commit_timestamp(nullif({column} & 4294967295, 0)::text::xid)");
        return Ok(Some(format!("coalesce({of_insert}, {OF_LAST_WRITE})")));
    }
    // An UPDATE renews a row's timestamp. The statistics count none from before a crash or a failover.
    let expects_updates = table.own.after_publish == AfterPublish::Mark || mapping.found(Field::AvailableAt).is_some();
    let has_updates: bool =
        query::read(client, &facts.sql()).one(statement!(recovery, has_updates), &[&facts.oid]).await?;
    Ok(if expects_updates || has_updates { None } else { Some(OF_LAST_WRITE.to_owned()) })
}

fn unknown_order(table: &TableFacts, is_marked: bool) -> Diagnosis {
    let name = table.sql();
    let alternative = if is_marked { "" } else { ", or keep track_commit_timestamp on" };
    Diagnosis::new(
        format!("{name} does not record the order of its inserts, so a recovery can reorder the rows of a key"),
        format!("{}{alternative}", column_remedy(table)),
    )
}

/// Says how to add a column that records the order. The statement does not rewrite the table.
pub(crate) fn column_remedy(table: &TableFacts) -> String {
    format!(
        "run `ALTER TABLE {} ADD walpost_order timestamptz, ALTER walpost_order SET DEFAULT clock_timestamp()` as the \
         table's owner",
        table.sql()
    )
}

/// Returns the quoted column that records the order of the inserts, by which [`of_old_rows`] sorts first.
pub(crate) fn recorded(mapping: &Mapping, columns: &[StreamedColumn]) -> Option<String> {
    let counter = id_column(mapping, columns).filter(is_counter).or(columns.iter().find(is_counter));
    counter.or(columns.iter().find(|column| column.clock)).map(|column| quote_ident(&column.name))
}

fn is_counter(column: &&StreamedColumn) -> bool {
    column.sequence && !column.pooled
}

/// The column is NULL in the rows that are older than its default.
fn by_column(column: &StreamedColumn) -> String {
    format!("{} NULLS FIRST, {BY_AGE}", quote_ident(&column.name))
}

/// Returns the ORDER BY list for a quoted column with the creation time. Rows without a time come last.
pub(crate) fn by_time(column: &str) -> String {
    format!("{column}, {BY_AGE}")
}

/// Returns the ORDER BY list for rows that may have been updated, as in a backfill or a replay. An UPDATE changes the
/// transaction id, so that is the last resort here. `condition` selects the rows.
pub(crate) async fn of_old_rows(
    client: &Client,
    table: &TableFacts,
    mapping: &Mapping,
    columns: &[StreamedColumn],
    condition: &str,
) -> Result<Option<String>, QueryError> {
    let by_time = mapping.column_name(Field::CreatedAt).map(|time| by_time(&quote_ident(time)));
    let Some(id) = id_column(mapping, columns).filter(|id| INTEGERS.contains(&id.type_oid) && !id.pooled) else {
        // The creation time is usually that of the transaction's start, so it decides only among rows without a value.
        let recorded = columns.iter().find(is_counter).or(columns.iter().find(|column| column.clock));
        let recorded =
            recorded.filter(|column| mapping.column_name(Field::CreatedAt).is_none_or(|time| **time != *column.name));
        let Some(recorded) = recorded else { return Ok(by_time) };
        return Ok(Some(format!(
            "{} NULLS FIRST, {}",
            quote_ident(&recorded.name),
            by_time.as_deref().unwrap_or(BY_AGE)
        )));
    };
    let name = table.sql();
    let by_id = quote_ident(&id.name);
    if let Some(recorded) = recorded(mapping, columns).filter(|recorded| *recorded != by_id) {
        return Ok(Some(format!("{recorded} NULLS FIRST, {by_id}")));
    }
    // The application assigns the ids, perhaps from a block for each of its instances.
    if let Some(time) = created_at(table, mapping).filter(|_| !id.sequence) {
        let words = [
            ("outbox_messages", &*name),
            ("row_id", &by_id),
            ("row_key", &aggregate(mapping)),
            ("row_created_at", &time),
            ("conditions", condition),
        ];
        if query::read(client, &name).one(&fill(statement!(recovery, ids_are_out_of_order), &words), &[]).await? {
            return Ok(by_time);
        }
    }
    Ok(Some(by_id))
}

/// Returns an SQL expression that is equal for the rows of one aggregate.
fn aggregate(mapping: &Mapping) -> String {
    let fields = [Field::Topic, Field::AggregateType, Field::AggregateId];
    let key = fields.into_iter().filter_map(|field| mapping.found(field)?.first_value_sql("text"));
    format!("ROW({})::text", key.collect::<Vec<_>>().join(", "))
}

fn id_column<'a>(mapping: &Mapping, columns: &'a [StreamedColumn]) -> Option<&'a StreamedColumn> {
    let name = mapping.column_name(Field::Id)?;
    columns.iter().find(|column| *column.name == **name)
}

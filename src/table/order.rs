//! Chooses the order in which rows are published from the table. The table does not record the order of commits, so
//! this picks the best substitute: a sequence, a timestamp or the transaction id.

use tokio_postgres::Client;

use super::evidence::created_at;
use super::recovery::{BY_AGE, StreamedColumn};
use crate::catalog::TableFacts;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::pgoutput::oid::INTEGERS;
use crate::postgres::query::{self, QueryError};
use crate::sql::fill;

/// A transaction has no timestamp only if it committed before tracking was last turned on. A savepoint has its own
/// transaction id, but shares the timestamp and the command counter with its parent.
const BY_COMMIT: &str = "pg_xact_commit_timestamp(xmin) NULLS FIRST, \
                         CASE WHEN pg_xact_commit_timestamp(xmin) IS NOT NULL THEN cmin::text::int8 END";

/// Returns the ORDER BY list for rows that were written recently, as in a recovery. `None` stands for [`BY_AGE`], which
/// can reverse the rows of a key: see [`unknown_order`].
pub(crate) async fn of_new_rows(
    client: &Client,
    mapping: &Mapping,
    columns: &[StreamedColumn],
) -> Result<Option<String>, QueryError> {
    if let Some(id) = id_column(mapping, columns).filter(is_counter) {
        return Ok(Some(quote_ident(&id.name)));
    }
    if let Some(counter) = columns.iter().find(is_counter) {
        return Ok(Some(by_column(counter)));
    }
    let by_clock = columns.iter().find(|column| column.clock).map(by_column);
    // Marking a row gives it the commit timestamp of the UPDATE.
    if by_clock.is_some() && mapping.mark().is_some() {
        return Ok(by_clock);
    }
    let setting = query::read(client, "track_commit_timestamp");
    if setting.one("SELECT current_setting('track_commit_timestamp')::bool", &[]).await? {
        let marked_first = mapping.mark().map_or(String::new(), |mark| format!("{} IS NULL, ", mark.value));
        return Ok(Some(format!("{marked_first}{BY_COMMIT}, {}", by_clock.as_deref().unwrap_or(BY_AGE))));
    }
    Ok(by_clock)
}

/// Returns the warning for a table for which [`of_new_rows`] finds no order. The remedy does not rewrite the table.
pub(crate) fn unknown_order(table: &TableFacts) -> Diagnosis {
    let name = table.sql();
    Diagnosis::new(
        format!("{name} does not record the order of its inserts, so a recovery can reorder the rows of a key"),
        format!(
            "turn on track_commit_timestamp, or run `ALTER TABLE {name} ADD walpost_order timestamptz, ALTER \
             walpost_order SET DEFAULT clock_timestamp()` as the table's owner"
        ),
    )
}

fn is_counter(column: &&StreamedColumn) -> bool {
    column.sequence && !column.pooled
}

/// The column is NULL in the rows that are older than its default.
fn by_column(column: &StreamedColumn) -> String {
    format!("{} NULLS FIRST, {BY_AGE}", quote_ident(&column.name))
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
    let by_time = mapping.column_name(Field::CreatedAt).map(|time| format!("{}, {BY_AGE}", quote_ident(time)));
    let Some(id) = id_column(mapping, columns).filter(|id| INTEGERS.contains(&id.type_oid) && !id.pooled) else {
        let recorded = columns.iter().find(is_counter).or(columns.iter().find(|column| column.clock));
        return Ok(by_time.or(recorded.map(by_column)));
    };
    let name = table.sql();
    let by_id = quote_ident(&id.name);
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

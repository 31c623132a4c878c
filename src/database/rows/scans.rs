//! Finds out whether an index serves a command's selection, and otherwise says what is read and which index would help.

use super::creation_time::Readings;
use super::criteria::{self, RowCriteria};
use crate::database::catalog::{RelationKind, TableFacts};
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::postgres::{Client, QueryError, query};
use crate::units::human_bytes;

/// Begins a transaction that looks rows up by their keys. The statistics of a queue are often those of an empty table,
/// for which the planner would choose a sequential scan.
pub(crate) const BY_INDEX: &str = "SET LOCAL enable_seqscan = off";
/// The planner's cost of a sequential scan of about 50,000 narrow rows.
const LARGE_SCAN_COST: f64 = 1_000.0;

/// How Postgres finds the rows that meet a condition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ScanKind {
    /// The table is small, or the planner chooses an index.
    #[default]
    Cheap,
    /// The planner would pass over an index. It does so with BRIN once new rows have filled the space of pruned ones,
    /// although the rows of a period still lie together.
    ForcedIndex,
    WholeTable,
}

impl ScanKind {
    pub(crate) async fn of(client: &Client, table: &TableFacts, condition: &str) -> Result<ScanKind, QueryError> {
        let name = table.sql();
        let (plans, explain) = (query::read(client, &name), format!("EXPLAIN SELECT FROM {name} WHERE {condition}"));
        let plan: Vec<String> = plans.all_with("", &explain, &[]).await?;
        if plan.iter().filter_map(|line| sequential_cost(line)).sum::<f64>() < LARGE_SCAN_COST {
            return Ok(ScanKind::Cheap);
        }
        let forced = plans.all_with::<String>(BY_INDEX, &explain, &[]).await?.concat();
        let is_indexed = forced.contains("Index Cond") && !forced.contains("Seq Scan");
        Ok(if is_indexed { ScanKind::ForcedIndex } else { ScanKind::WholeTable })
    }

    /// Returns the statement that begins a transaction which reads the rows.
    pub(crate) fn settings(self) -> &'static str {
        if self == ScanKind::ForcedIndex { BY_INDEX } else { "SET LOCAL enable_seqscan = on" }
    }
}

/// Returns a narrower condition that an index serves, if the rows of all message ids were created at the times in these
/// ids. It returns `None` if the whole condition is cheap.
pub(crate) async fn near_message_ids(
    client: &Client,
    (table, mapping): (&TableFacts, &Mapping),
    criteria: &RowCriteria,
    condition: &str,
) -> Result<Option<String>, QueryError> {
    let period = criteria.near_message_ids().and_then(|near| near.period_sql(table, mapping, Readings::Either).ok());
    let Some(period) = period else { return Ok(None) };
    if ScanKind::of(client, table, condition).await? != ScanKind::WholeTable {
        return Ok(None);
    }
    let narrower = format!("{condition} AND {period}");
    let scan = ScanKind::of(client, table, &narrower).await?;
    if scan == ScanKind::WholeTable {
        return Ok(None);
    }
    let ids = &criteria.message_ids;
    let found = criteria::found(client, (table, mapping), Field::MessageId, ids, &narrower, scan).await?;
    Ok((found.len() == ids.len()).then_some(narrower))
}

fn sequential_cost(line: &str) -> Option<f64> {
    let (_, node) = line.split_once("Seq Scan")?;
    let (_, total) = node.rsplit_once("..")?;
    total.split(' ').next()?.parse().ok()
}

/// Estimates the size of a table with its partitions.
pub(crate) async fn table_bytes(client: &Client, table: &TableFacts) -> Result<u64, QueryError> {
    let bytes: i64 = query::read(client, &table.sql()).one(statement!(inserted_by, table_bytes), &[&table.oid]).await?;
    Ok(bytes.unsigned_abs())
}

/// Returns the steps that create an index without blocking writers.
pub(crate) fn index_creation(table: &TableFacts, definition: &str) -> String {
    let name = table.sql();
    match table.kind {
        RelationKind::Partitioned => format!(
            "CREATE INDEX CONCURRENTLY ON each partition {definition}, and then `CREATE INDEX ON {name} {definition}`"
        ),
        _ => format!("`CREATE INDEX CONCURRENTLY ON {name} {definition}`"),
    }
}

/// Returns the warning for [`ScanKind::WholeTable`].
pub(crate) async fn whole_table_warning(
    client: &Client,
    table: &TableFacts,
    mapping: &Mapping,
    criteria: &RowCriteria,
) -> Result<String, QueryError> {
    let size = match table_bytes(client, table).await? {
        // The table has not been analyzed yet.
        0 => String::new(),
        bytes => format!(" (about {})", human_bytes(bytes)),
    };
    let mut warning = format!("reading all of {}{size}, because no index serves this selection", table.sql());
    let field = match criteria {
        RowCriteria { ids: Some(_), .. } => Field::Id,
        RowCriteria { since: Some(_), .. } => Field::CreatedAt,
        RowCriteria { message_ids, .. } if !message_ids.is_empty() => Field::MessageId,
        RowCriteria { keys, .. } if !keys.is_empty() => Field::AggregateId,
        RowCriteria { aggregate_type: Some(_), .. } => Field::AggregateType,
        RowCriteria { event_type, conditions, .. } if event_type.is_some() || !conditions.is_empty() => {
            return Ok(warning + ". To avoid that, try --since");
        }
        _ => Field::CreatedAt,
    };
    if let Some(column) = mapping.column_name(field).map(|name| quote_ident(name)) {
        // BRIN keeps the times of deleted rows, so it cannot find the oldest rows.
        let definition = match field {
            Field::CreatedAt if criteria.since.is_some() => format!("USING brin ({column}) WITH (autosummarize = on)"),
            _ => format!("({column})"),
        };
        let alternative = if field == Field::CreatedAt { "" } else { "try --since, or " };
        warning += &format!(". To avoid that, {alternative}run {} as its owner", index_creation(table, &definition));
    }
    Ok(warning)
}

/// Tunes a session for cleanup. Its statements look up ids in hash tables, which the planner uses only if they fit into
/// memory.
pub(crate) async fn tune_session(client: &Client) -> Result<(), QueryError> {
    query::to(client, "set", "work_mem").batch("SET work_mem = '64MB'").await
}

//! Selects the rows that `walpost replay` publishes, and finds the keys whose newest event the table cannot vouch for.
//! A replay needs no evidence, but it leaves out the rows that must not be sent.
//!
//! Only the command uses it, and passes the rows to `republish`.
//!
//! Postgres keeps each selection in a cursor, so the command's memory does not depend on the number of rows.

use std::sync::Arc;

use super::evidence::InspectedOutbox;
use crate::database::catalog::{ColumnFacts, TableFacts};
use crate::database::rows::creation_time::Readings;
use crate::database::rows::criteria::{CriteriaError, RowCriteria, RowIds};
use crate::database::rows::scans::ScanKind;
use crate::database::rows::{order, selection};
use crate::database::state::interval::integer_id;
use crate::features::evidence::unsent::UnsentKind;
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::postgres::Client;
use crate::postgres::query::{self, Params, QueryError};
use crate::sql::fill;

mod key_ends;
pub(crate) mod not_due;
mod preview;
mod rows;
mod summary;
pub(crate) mod undelivered;

pub use key_ends::KeyEnds;
pub use preview::{Preview, ShownRow};
pub use rows::{Pages, RowsToReplay, SelectedRow};
pub use summary::{Doubt, KeyList, SkippedRowCounts, Summary};

/// Up to this many chosen rows, Postgres sorts only the rows of their keys.
const FEW_ROWS: i64 = 10_000;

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

/// How a replay to the rows' own topics treats their keys.
#[derive(Clone, Debug)]
pub struct KeyRules {
    /// An SQL expression that is equal for the rows with the same topic and key, and empty for a row without a key.
    pub key: String,
    /// Whether `key` omits neither the topic nor the key. Otherwise, several keys count as one.
    pub is_exact: bool,
    /// `None` if the user accepts that keys end with old events.
    pub checks: Option<KeyChecks>,
}

/// The SQL conditions on a row from which a [`Doubt`] follows.
#[derive(Clone, Debug)]
pub struct KeyChecks {
    /// No later row can have been deleted.
    pub is_recent: String,
    /// The row is waiting in a slot that no relay reads.
    pub is_undelivered: String,
}

/// The SQL that identifies and orders the rows. All selections of one replay share it.
#[derive(Debug)]
struct ReplayLayout {
    /// The ORDER BY list.
    order_by: String,
    /// The quoted column that records the order of the inserts.
    recorded_order: Option<String>,
    row_id: String,
    /// The SQL type of `row_id`.
    id_type: String,
    has_integer_ids: bool,
    /// `None` if the rows go to another topic, so that no later rows follow them.
    rules: Option<KeyRules>,
    /// The condition for the keys that the user has named.
    named_keys: String,
    /// Whether the user has named each chosen row by its id.
    names_rows: bool,
    /// The condition for the rows that are not due yet.
    is_not_due: String,
    scan: ScanKind,
}

/// One selection of a replay.
struct Choice<'a> {
    /// The SQL condition for the chosen rows, which may refer to `ids` as `$1`.
    chosen: &'a str,
    ids: &'a [&'a str],
    /// If the chosen rows were already sent, this is a transaction id below which their selection has seen every row.
    sent_at: Option<u64>,
}

/// The rows that Postgres must sort, which include the chosen ones and the later ones of their keys.
struct Reach {
    /// An SQL condition that an index can serve.
    in_range: String,
    /// The keys of the chosen rows, if there are few.
    keys: Option<Vec<String>>,
}

/// Selects the chosen rows, except those that meet `is_not_due`. With `rules`, all later rows of their keys are included.
pub async fn rows(
    client: &Client,
    outbox: &InspectedOutbox,
    criteria: &RowCriteria,
    is_not_due: &str,
    scan: ScanKind,
    rules: Option<KeyRules>,
) -> Result<RowsToReplay, ReplayFilterError> {
    let InspectedOutbox { table, mapping, .. } = outbox;
    let has_integer_ids = integer_id(table, mapping).is_some();
    let id_column = id_column(table, mapping).ok_or_else(|| ReplayFilterError::NoId(table.sql()))?;
    let chosen = criteria.sql(table, mapping, Readings::Either)?;
    let named_keys =
        RowCriteria { keys: criteria.keys.clone(), ..RowCriteria::default() }.values_sql(table, mapping)?;
    let columns = selection::columns(client, table.oid).await?;
    let order_by = order::of_old_rows(client, table, mapping, &columns, &named_keys).await?;
    let layout = Arc::new(ReplayLayout {
        order_by: order_by.unwrap_or_else(|| selection::BY_AGE.to_owned()),
        recorded_order: order::recorded(mapping, &columns),
        row_id: quote_ident(&id_column.name),
        id_type: if has_integer_ids { "bigint".to_owned() } else { id_column.type_name.clone() },
        has_integer_ids,
        rules,
        named_keys,
        names_rows: matches!(criteria.ids, Some(RowIds::One(_))) || !criteria.message_ids.is_empty(),
        is_not_due: is_not_due.to_owned(),
        scan,
    });
    let choice = Choice { chosen: &chosen, ids: &[], sent_at: None };
    let reach = if layout.rules.is_none() {
        Reach { in_range: chosen.clone(), keys: None }
    } else if !criteria.keys.is_empty() && criteria.since.is_none() {
        Reach { in_range: "true".to_owned(), keys: None }
    } else {
        layout.reach(client, outbox, &choice).await?
    };
    Ok(layout.select(client, outbox, &choice, reach).await?)
}

impl ReplayLayout {
    fn row_key(&self) -> &str {
        self.rules.as_ref().map_or("''::text", |rules| &rules.key)
    }

    fn checks(&self) -> Option<&KeyChecks> {
        self.rules.as_ref()?.checks.as_ref()
    }

    /// Returns the quoted column by which the rows before the first chosen one can be excluded.
    fn range_column(&self, mapping: &Mapping) -> Option<String> {
        // Without a recorded order, any row of a key may be its newest.
        if self.checks().is_some() && self.recorded_order.is_none() {
            return None;
        }
        if self.has_integer_ids && self.order_by == self.row_id {
            return Some(self.row_id.clone());
        }
        let time = quote_ident(mapping.column_name(Field::CreatedAt)?);
        (self.order_by == order::by_time(&time)).then_some(time)
    }

    async fn reach(&self, client: &Client, outbox: &InspectedOutbox, choice: &Choice<'_>) -> Result<Reach, QueryError> {
        let (name, column) = (outbox.table.sql(), self.range_column(&outbox.mapping));
        let (table, params): (_, Params<'_>) = (query::read(client, &name), &[&choice.ids]);
        let words = [
            ("outbox_messages", &*name),
            ("row_position", column.as_deref().unwrap_or("0")),
            ("row_key", self.row_key()),
            ("chosen", choice.chosen),
            ("rows_max", &FEW_ROWS.to_string()),
        ];
        let (count, mut first, keys): (i64, String, Vec<String>) =
            table.one_with(self.scan.settings(), &fill(statement!(replay, few_chosen), &words), params).await?;
        let keys = (count < FEW_ROWS).then_some(keys);
        let Some(column) = &column else { return Ok(Reach { in_range: "true".to_owned(), keys }) };
        if keys.is_none() {
            let statement = fill(statement!(replay, first_chosen), &words);
            first = table.one_with(self.scan.settings(), &statement, params).await?;
        }
        let in_range = match *column == self.row_id {
            true => format!("{column} BETWEEN {first} AND (SELECT max({column}) FROM {name})"),
            false => format!("({column} >= {first} OR {column} IS NULL)"),
        };
        Ok(Reach { in_range, keys })
    }

    async fn select(
        self: &Arc<Self>,
        client: &Client,
        outbox: &InspectedOutbox,
        &Choice { chosen, ids, sent_at }: &Choice<'_>,
        Reach { mut in_range, keys }: Reach,
    ) -> Result<RowsToReplay, QueryError> {
        let mut has_chosen_key = self.named_keys.clone();
        if keys.is_some() {
            // Without IS TRUE, the planner could join the list in a nested loop.
            has_chosen_key += &format!(" AND ({}) IS TRUE", is_listed(self.row_key(), "text", "$2"));
        }
        if let Some(horizon) = sent_at {
            in_range += &format!(" AND ({} OR {chosen})", selection::written_since(horizon));
        }
        in_range = format!("({in_range})");
        let [is_parked, is_discarded, is_withheld] = self.unsent_conditions(client, outbox, chosen).await?;
        // The first selection has settled these two questions for its keys.
        let first_checks = if sent_at.is_none() { self.checks() } else { None };
        let is_undelivered =
            first_checks.map_or("false".to_owned(), |it| format!("{} AND NOT {}", it.is_undelivered, self.is_not_due));
        let words = [
            ("in_range", &*in_range),
            ("has_chosen_key", &has_chosen_key),
            ("outbox_messages", &outbox.table.sql()),
            ("row_id", &self.row_id),
            ("row_key", self.row_key()),
            ("row_order", self.recorded_order.as_deref().unwrap_or("NULL::int")),
            ("ordering", &self.order_by),
            ("chosen", chosen),
            ("is_passed", &outbox.passes()),
            ("has_no_receipt", &outbox.has_no_receipt(client).await?),
            ("is_not_due", &self.is_not_due),
            ("is_parked", &is_parked),
            ("is_discarded", &is_discarded),
            ("is_withheld", &is_withheld),
            ("is_recent", first_checks.map_or("true", |checks| &checks.is_recent)),
            ("is_undelivered", &is_undelivered),
            ("is_checked", &self.checks().is_some().to_string()),
            ("is_exact", &self.rules.as_ref().is_none_or(|rules| rules.is_exact).to_string()),
            ("were_sent", &sent_at.is_some().to_string()),
        ];
        let statement = fill(statement!(replay, replayed_rows), &words);
        RowsToReplay::declare(client, &outbox.table, self.clone(), &statement, &[&ids, &keys]).await
    }

    /// Returns the SQL conditions that a row's message is parked, discarded and withheld.
    async fn unsent_conditions(
        &self,
        client: &Client,
        outbox: &InspectedOutbox,
        chosen: &str,
    ) -> Result<[String; 3], QueryError> {
        use UnsentKind::{Discarded, Parked, Withheld};
        // Each condition computes a digest of every row.
        let has_any = outbox.has_unsent(&[Parked, Discarded, Withheld]);
        if !query::read(client, "the unsent messages").one::<bool>(&has_any, &[]).await? {
            return Ok(["false"; 3].map(str::to_owned));
        }
        let mut is_discarded = outbox.is_discarded();
        if self.names_rows {
            // A mark hides whether the row of a discarded message was corrected, so the user is trusted.
            let is_unchanged = outbox.is_unsent(&[Discarded]);
            is_discarded = format!("CASE WHEN {chosen} THEN {is_unchanged} ELSE {is_discarded} END");
        }
        Ok([outbox.is_unsent(&[Parked]), is_discarded, outbox.is_unsent(&[Withheld])])
    }

    /// Returns the condition for the rows whose ids are in `$1`.
    fn has_listed_id(&self) -> String {
        is_listed(&self.row_id, &self.id_type, "$1")
    }
}

fn is_listed(value: &str, sql_type: &str, parameter: &str) -> String {
    fill(statement!(replay, is_listed), &[("row_value", value), ("value_type", sql_type), ("listed_texts", parameter)])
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

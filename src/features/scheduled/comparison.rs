//! Notices that the application has given a waiting row an earlier time, or has cancelled it. The stream shows neither.
//!
//! A table's entries are compared with their rows page by page. If they fill several pages, the rows that are due are
//! also read through the table's own index, provided that it has one.

use std::time::Duration;

use tokio::time::Instant;

use super::BATCH_ROWS;
use super::due_table::{DueTable, Key, Page, SETTINGS};
use crate::database::catalog::due_column::{DueColumnFacts, has_no_zone};
use crate::names::quote_ident;
use crate::pgoutput::oid::INTEGERS;
use crate::postgres::{Client, QueryError, query};

/// The limit for the pages of one turn.
const PAGES_MAX: usize = 50;
/// Beside an index, the pages mainly find cancellations. They are smaller, so that both together cost no more.
const ROWS_BESIDE_INDEX: i64 = 500;
/// A migration can create or drop the index.
const FIND_INDEX_EVERY: Duration = Duration::from_secs(30);
/// A row is read in consecutive turns for this long, because its change may commit later.
const WINDOW_OVERLAP: Duration = Duration::from_secs(5);
/// The window of the first turn.
const FIRST_WINDOW: Duration = Duration::from_secs(365 * 86_400);

/// The progress of the comparison of one table.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// The key after which the next page begins.
    after: Key,
    has_had_turn: bool,
    index: Option<DueIndex>,
    index_sought_at: Option<Instant>,
    index_read_at: Option<Instant>,
}

/// How an index returns the rows that were due most recently.
#[derive(Debug)]
struct DueIndex {
    condition: String,
    order: String,
}

/// The result of [`Comparison::take_turn`].
#[derive(Default)]
pub(super) struct Turn {
    pub entries: i64,
    pub has_changes: bool,
    /// The duration of the slowest page.
    pub slowest: Duration,
}

impl Comparison {
    /// Compares one page. It continues if most entries have changed, and in the first turn, because the changes of an
    /// outage must be known before the first release.
    pub(super) async fn take_turn(&mut self, client: &Client, table: &DueTable) -> Result<Turn, QueryError> {
        let mut turn = Turn::default();
        for _ in 0..PAGES_MAX {
            let began = Instant::now();
            let (page, advanced) = self.next_page(client, table).await?;
            turn.slowest = turn.slowest.max(began.elapsed());
            turn.entries += page.entries;
            turn.has_changes |= page.changed + advanced > 0;
            let is_outdated = !self.has_had_turn || page.changed * 2 > page.entries;
            let needs_next_page = is_outdated && !self.after.is_empty();
            if !needs_next_page && advanced < BATCH_ROWS {
                break;
            }
        }
        self.has_had_turn = true;
        Ok(turn)
    }

    /// Compares all entries, and returns their number.
    pub(super) async fn of_all(client: &Client, table: &DueTable) -> Result<i64, QueryError> {
        let mut comparison = Comparison::default();
        let mut entries = 0;
        loop {
            entries += comparison.next_page(client, table).await?.0.entries;
            if comparison.after.is_empty() {
                return Ok(entries);
            }
        }
    }

    /// Also returns the number of entries that the index has shown to be outdated.
    async fn next_page(&mut self, client: &Client, table: &DueTable) -> Result<(Page, i64), QueryError> {
        let (name, began) = (table.facts.sql(), Instant::now());
        let rows = query::read(client, &name);
        let transaction = rows.begin(SETTINGS).await?;
        let size = if self.index.is_some() { ROWS_BESIDE_INDEX } else { BATCH_ROWS };
        let in_page = table.sql(statement!(waiting_rows, page_by_key), &[("page_size", &size.to_string())]);
        let page = table.compare(client, &in_page, &[&self.after]).await?;
        let has_one_page = self.after.is_empty() && page.entries < size;
        let advanced = if has_one_page { 0 } else { self.compare_due_rows(client, table).await? };
        rows.commit(transaction).await?;
        self.after = if page.entries < size { Key::new() } else { page.last_key.clone() };
        if advanced < BATCH_ROWS {
            self.index_read_at = Some(began);
        }
        Ok((page, advanced))
    }

    async fn compare_due_rows(&mut self, client: &Client, table: &DueTable) -> Result<i64, QueryError> {
        // The unit of a number is known only for each row, so no range of an index corresponds to a period.
        let Some(due) = table.due.as_ref().filter(|due| !INTEGERS.contains(&due.column.value_type_oid)) else {
            return Ok(0);
        };
        if self.index_sought_at.is_none_or(|at| at.elapsed() >= FIND_INDEX_EVERY) {
            self.index = DueIndex::find(client, table, due).await?;
            self.index_sought_at = Some(Instant::now());
        }
        let Some(index) = &self.index else { return Ok(0) };
        let window = self.index_read_at.map_or(FIRST_WINDOW, |at| at.elapsed() + WINDOW_OVERLAP);
        let due_rows = index.due_rows(table, due, window);
        let in_page = table.sql(statement!(waiting_rows, page_by_due_rows), &[("due_rows", &due_rows)]);
        Ok(table.compare(client, &in_page, &[]).await?.changed)
    }

    /// Forgets the index, whose columns a migration may have changed.
    pub(super) fn on_failure(&mut self) {
        (self.index, self.index_sought_at) = (None, None);
    }
}

impl DueIndex {
    /// Lets the planner say whether an index has the order of the due times.
    async fn find(client: &Client, table: &DueTable, due: &DueColumnFacts) -> Result<Option<DueIndex>, QueryError> {
        let by_time = format!("{} DESC", quote_ident(&due.column.name));
        let mut forms = vec![DueIndex { condition: "true".to_owned(), order: by_time.clone() }];
        if let Some(mark) = &table.mark {
            let condition = format!("{mark} IS NULL");
            forms.insert(0, DueIndex { condition: condition.clone(), order: format!("{mark} DESC, {by_time}") });
            // A partial index comes last, because this form would read all marked rows through a complete one.
            forms.push(DueIndex { condition, order: by_time });
        }
        for form in forms {
            let explain = format!("EXPLAIN (COSTS OFF) {}", form.due_rows(table, due, WINDOW_OVERLAP));
            let plan: Vec<String> = query::read(client, &table.facts.sql()).all(&explain, &[]).await?;
            if !plan.iter().any(|step| step.ends_with("Sort") || step.contains("Seq Scan")) {
                return Ok(Some(form));
            }
        }
        Ok(None)
    }

    fn due_rows(&self, table: &DueTable, due: &DueColumnFacts, window: Duration) -> String {
        let bound = |time: &str| match &due.zone {
            Some(zone) if has_no_zone(&due.column) => format!("(({time}) AT TIME ZONE {zone})"),
            _ => format!("({time})"),
        };
        let words = [
            ("is_indexed", &*self.condition),
            ("index_order", &self.order),
            ("due_column", &quote_ident(&due.column.name)),
            ("window_start", &bound(&format!("now() - interval '{} ms'", window.as_millis()))),
            // A row that is about to fall due is then released on time.
            ("window_end", &bound("now() + interval '2 s'")),
        ];
        table.sql(statement!(waiting_rows, due_rows), &words)
    }
}

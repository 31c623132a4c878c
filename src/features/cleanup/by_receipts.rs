//! Marks or deletes the rows that receipts identify, and removes the receipts that are no longer needed. Rows are found
//! by their keys, so the cost does not depend on the size of the table.
//!
//! ```text
//!  parked ──resolved──▶ new ──marked, and pruning will need it──▶ marked ──its rows are gone──▶ removed
//!                        └──a row is not visible yet──▶ waiting ──older transactions have ended──▶ as new
//! ```

use std::collections::HashSet;

use tokio_postgres::Row;

use crate::database::catalog::{self, RowAccessKind};
use crate::database::rows::scans::BY_INDEX;
use crate::database::state::receipts::BATCH_ROWS;
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::evidence::mode::CleanupMode;
use crate::features::evidence::{InspectedOutbox, lookup};
use crate::postgres::query::{self, FromRow, Param, Params, QueryError};
use crate::postgres::{Client, SqlError};
use crate::sql::fill;

const WHAT: &str = "walpost.receipts";

/// The limit of the statement `next`.
const BATCH_RECEIPTS: usize = 1_000;
/// The limit of the statement `are_young`.
const SAMPLE_ROWS: usize = 20;
/// The stages in which a receipt is evidence, starting with the stage that has the oldest receipts.
const STAGES: [&str; 3] = ["marked", "waiting", "new"];

/// One row of `walpost.receipts`.
struct StoredReceipt {
    id: i64,
    key_columns: Vec<String>,
    witness_columns: Vec<String>,
    keys: Vec<Vec<u8>>,
    witnesses: Vec<Vec<u8>>,
    /// Whether a row that is not found now can never appear later.
    is_final: bool,
}

impl FromRow for StoredReceipt {
    fn from_row(row: &Row) -> Result<StoredReceipt, SqlError> {
        let (id, key_columns, witness_columns, keys, witnesses, is_final) = FromRow::from_row(row)?;
        Ok(StoredReceipt { id, key_columns, witness_columns, keys, witnesses, is_final })
    }
}

/// The progress of one pass over the receipts of a table.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReceiptScan {
    /// The index into [`STAGES`].
    stage: usize,
    /// The last id that was read in that stage.
    after: i64,
    /// The number of consecutive batches in which most rows were too young to be deleted.
    pub young_batches: u32,
    /// Whether a row still needs its receipt, because it was locked or is too young.
    pub has_left_rows: bool,
    /// The number of newly published rows that were found to be marked or deleted already.
    pub marked_before: u64,
    /// If this is set, only the marks of this and later transactions count.
    marks_since: Option<u64>,
    is_sampling: bool,
}

impl ReceiptScan {
    pub(crate) fn counting_marks_since(transaction: Option<u64>) -> ReceiptScan {
        ReceiptScan { marks_since: transaction, ..ReceiptScan::default() }
    }

    /// Starts a pass that leaves a batch alone if a small sample of its rows exists and is too young to be deleted. Such
    /// a pass is cheap enough to be repeated.
    pub fn sampling() -> ReceiptScan {
        ReceiptScan { is_sampling: true, ..ReceiptScan::default() }
    }

    pub fn is_over(&self) -> bool {
        self.stage >= STAGES.len()
    }

    /// Skips the rest of the current stage.
    pub(crate) fn next_stage(&mut self) {
        *self = ReceiptScan { stage: self.stage + 1, after: 0, young_batches: 0, ..*self };
    }

    /// Handles the next batch, and returns how many rows were marked or deleted. Without a `cleaner`, this only removes
    /// the receipts whose rows the application has deleted.
    pub async fn step(
        &mut self,
        client: &Client,
        outbox: &InspectedOutbox,
        cleaner: Option<&Cleaner>,
    ) -> Result<u64, QueryError> {
        let marks = cleaner.is_some_and(|cleaner| cleaner.mode == CleanupMode::Mark);
        let stage = STAGES.get(self.stage).filter(|stage| !(marks && **stage == "marked"));
        let mut receipts: Vec<StoredReceipt> = Vec::new();
        if let Some(stage) = stage {
            let params: Params<'_> = &[&outbox.name, &outbox.table.oid, stage, &self.after, &(BATCH_ROWS as i64)];
            receipts = query::read(client, WHAT).all(statement!(receipts, next), params).await?;
        }
        let Some(last) = receipts.last() else {
            self.next_stage();
            return Ok(0);
        };
        self.after = last.id;
        let size: usize = receipts.iter().map(|receipt| receipt.keys.len()).sum();
        receipts.sort_by(|a, b| (&a.key_columns, &a.witness_columns).cmp(&(&b.key_columns, &b.witness_columns)));
        let mut changed = 0;
        let mut remaining = 0;
        for batch in
            receipts.chunk_by(|a, b| (&a.key_columns, &a.witness_columns) == (&b.key_columns, &b.witness_columns))
        {
            let result = apply(client, outbox, cleaner, batch, self).await?;
            changed += result.changed;
            remaining += result.remaining;
            self.marked_before += if stage == Some(&"new") { result.marked_before } else { 0 };
        }
        self.young_batches = if remaining * 2 > size { self.young_batches + 1 } else { 0 };
        // A pass must not follow the arriving receipts one small batch after another.
        if stage == Some(&"new") && size < BATCH_ROWS && receipts.len() < BATCH_RECEIPTS {
            self.stage += 1;
        }
        self.has_left_rows |= remaining > 0;
        Ok(changed)
    }
}

/// The numbers of rows in one batch of receipts.
#[derive(Default)]
struct AppliedRows {
    changed: u64,
    remaining: usize,
    marked_before: u64,
}

/// Takes values from all parts of a batch, because an application can write creation times in any order.
fn sample<'a>(values: &[&'a [u8]]) -> Vec<&'a [u8]> {
    values.iter().copied().step_by(values.len().div_ceil(SAMPLE_ROWS).max(1)).collect()
}

/// Applies receipts that have the same columns, in one transaction.
async fn apply(
    client: &Client,
    outbox: &InspectedOutbox,
    cleaner: Option<&Cleaner>,
    receipts: &[StoredReceipt],
    scan: &ReceiptScan,
) -> Result<AppliedRows, QueryError> {
    let table = outbox.table.sql();
    let mode = cleaner.map(|cleaner| cleaner.mode);
    let rows = query::to(client, mode.map_or("read", CleanupMode::verb), &table);
    let witnesses: Vec<&[u8]> = receipts.iter().flat_map(|receipt| &receipt.witnesses).map(Vec::as_slice).collect();
    let keys = || receipts.iter().flat_map(|receipt| &receipt.keys);
    let key_column = |index| keys().map(|key| key.split(|byte| *byte == 0).nth(index).unwrap_or_default()).collect();
    let key_columns: Vec<Vec<&[u8]>> = (0..receipts[0].key_columns.len()).map(key_column).collect();
    let params: Vec<&dyn Param> = [&witnesses].into_iter().chain(&key_columns).map(|array| array as _).collect();
    let mut changed = 0;
    let mut remaining = HashSet::new();
    let mut marked_before = 0;
    let transaction;
    // The receipts prove nothing if one of their columns was dropped or renamed.
    let has_key = lookup::has_key(&outbox.table, &receipts[0].key_columns, &key_columns);
    if let Some((has_key, witness)) = has_key.zip(outbox.witness(&receipts[0].witness_columns)) {
        let words = [("has_key", &*has_key), ("row_witness", &witness), ("outbox_messages", &table)];
        let has_receipt = fill(statement!(cleanup, has_receipt), &words);
        let sql = |statement: &str, more: &[(&str, &str)]| {
            let words = [more, &words, &[("has_receipt", &*has_receipt)]].concat();
            let unchanged = [("is_candidate", "true"), ("is_due", "false"), ("row_created_at", "now()")];
            cleaner.map_or_else(|| fill(statement, &[&words[..], &unchanged].concat()), |it| it.sql(statement, &words))
        };
        let are_young = || sql(statement!(cleanup, are_young), &[]);
        let samples = Vec::from_iter([&witnesses].into_iter().chain(&key_columns).map(|values| sample(values)));
        let samples: Vec<&dyn Param> = samples.iter().map(|array| array as _).collect();
        if scan.is_sampling && rows.one_with(BY_INDEX, &are_young(), &samples).await? {
            return Ok(AppliedRows { remaining: witnesses.len(), ..AppliedRows::default() });
        }
        let change = |words: &[(&str, &str)]| sql(statement!(cleanup, by_receipt), words);
        match cleaner {
            Some(cleaner) => (transaction, changed) = cleaner.begin_change(client, &change, &params).await?,
            None => transaction = rows.begin(BY_INDEX).await?,
        }
        if changed < witnesses.len() as u64 || !outbox.identity.is_unique {
            remaining.extend(rows.all::<Vec<u8>>(&sql(statement!(cleanup, remaining), &[]), &params).await?);
        }
        if mode == Some(CleanupMode::Mark) && changed + (remaining.len() as u64) < witnesses.len() as u64 {
            let is_recent =
                scan.marks_since.map_or("true".to_owned(), |id| format!("age(xmin) <= age('{id}'::xid8::xid)"));
            let statement = fill(statement!(cleanup, marked), &[("is_recent", &is_recent)]);
            let marked: i64 = rows.one(&sql(&statement, &[]), &params).await?;
            marked_before = marked.unsigned_abs().saturating_sub(changed);
        }
        // No polling relay has read walpost's own table.
        let may_be_polled = outbox.mapping.mark().is_none() && !outbox.table.has_column("inserted_by");
        // A receipt that waits for a locked row also lists the rows that earlier passes have deleted.
        let lacks_rows = changed < witnesses.len() as u64 && remaining.is_empty();
        if mode == Some(CleanupMode::DELETE_ALL) && may_be_polled && lacks_rows {
            // A row that was published twice has two receipts.
            let published: HashSet<&[u8]> = witnesses.iter().copied().collect();
            marked_before = (published.len() as u64).saturating_sub(changed);
        }
    } else {
        transaction = rows.begin("").await?;
    }
    // Row security may have been enabled since the table was inspected, and a hidden row would lose its receipt. With
    // `row_security = off`, the server reports that as an error.
    if changed < witnesses.len() as u64
        && catalog::hidden_rows(client, &outbox.table, mode.map_or(RowAccessKind::Select, CleanupMode::access))
            .await?
            .is_some()
    {
        rows.batch(&format!("SET LOCAL row_security = off; SELECT FROM {table} LIMIT 0")).await?;
    }
    let mut removed = Vec::new();
    let mut marked = Vec::new();
    let mut waiting = Vec::new();
    for receipt in receipts.iter().filter(|it| !it.witnesses.iter().any(|witness| remaining.contains(witness))) {
        match mode {
            _ if !receipt.is_final && changed < witnesses.len() as u64 => waiting.push(receipt.id),
            Some(CleanupMode::Mark) => marked.push(receipt.id),
            _ => removed.push(receipt.id),
        }
    }
    if removed.len() + marked.len() + waiting.len() > 0 {
        query::write(client, WHAT).execute(statement!(receipts, advance), &[&removed, &marked, &waiting]).await?;
    }
    rows.commit(transaction).await?;
    Ok(AppliedRows { changed, remaining: remaining.len(), marked_before })
}

/// Returns those of these tables that have receipts to apply.
pub(crate) async fn pending(client: &Client, outbox_name: &str, tables: &[u32]) -> Result<Vec<u32>, QueryError> {
    query::read(client, WHAT).all(statement!(receipts, pending), &[&outbox_name, &tables]).await
}

/// Returns for how many seconds the oldest receipt has waited to be applied, or the oldest message has been parked.
pub(crate) async fn oldest_wait(client: &Client, outbox: &InspectedOutbox) -> Result<f64, QueryError> {
    let slots: Vec<&str> = outbox.publications.iter().map(|publication| publication.slot.as_str()).collect();
    query::read(client, WHAT).one(statement!(receipts, oldest_wait), &[&outbox.name, &outbox.table.oid, &slots]).await
}

/// Returns the highest id among the parked messages with an id up to `limit`, and how many there are. It omits the
/// messages that have receipts if `trusts_receipts` is true.
pub(crate) async fn parked_up_to(client: &Client, limit: i64, trusts_receipts: bool) -> Result<(i64, i64), QueryError> {
    let is_counted = if trusts_receipts { statement!(cleanup, lacks_receipt) } else { "true" };
    let statement = fill(statement!(cleanup, parked_up_to), &[("is_counted", is_counted)]);
    query::read(client, "walpost.parked_messages").one(&statement, &[&limit]).await
}

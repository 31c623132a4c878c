//! Marks or deletes the rows that receipts identify, and removes the receipts that are no longer needed. Rows are found
//! by their keys, so the cost does not depend on the size of the table.
//!
//! ```text
//!  parked ──resolved──▶ new ──marked, and pruning will need it──▶ marked ──its rows are gone──▶ removed
//!                        └──a row is not visible yet──▶ waiting ──older transactions have ended──▶ as new
//! ```

use std::collections::HashSet;

use tokio_postgres::{Client, Row};

use super::cleanup::{Cleaner, CleanupMode};
use super::evidence::InspectedOutbox;
use crate::catalog::{self, RowAccessKind};
use crate::names::quote_ident;
use crate::postgres::SqlError;
use crate::postgres::query::{self, FromRow, Param, Params, QueryError};
use crate::sql::fill;
use crate::store::receipts::{BATCH_ROWS, ReceiptAccess};

const WHAT: &str = "walpost.receipts";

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
}

impl ReceiptScan {
    pub fn is_over(&self) -> bool {
        self.stage >= STAGES.len()
    }

    /// Skips the rest of the current stage.
    pub fn next_stage(&mut self) {
        *self = ReceiptScan { stage: self.stage + 1, ..ReceiptScan::default() };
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
        if let Some(stage) = stage.filter(|_| outbox.receipts != ReceiptAccess::Missing) {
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
            let result = apply(client, outbox, cleaner, batch).await?;
            (changed, remaining) = (changed + result.0, remaining + result.1);
        }
        self.young_batches = if remaining * 2 > size { self.young_batches + 1 } else { 0 };
        Ok(changed)
    }
}

/// Applies receipts that have the same columns, in one transaction. Returns how many rows were changed, and how many
/// were too young to be deleted. An error leaves the session in a failed transaction.
async fn apply(
    client: &Client,
    outbox: &InspectedOutbox,
    cleaner: Option<&Cleaner>,
    receipts: &[StoredReceipt],
) -> Result<(u64, usize), QueryError> {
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
    // The statistics of a queue are often those of an empty table, for which the planner would choose a sequential
    // scan.
    let has_index = outbox.table.has_primary_key;
    rows.batch(if has_index { "BEGIN; SET LOCAL enable_seqscan = off" } else { "BEGIN" }).await?;
    if let Some((has_receipt, witness)) = condition(outbox, &receipts[0]) {
        let words = [("has_receipt", &*has_receipt), ("row_witness", &witness), ("outbox_messages", &table)];
        if let Some(cleaner) = cleaner {
            changed = rows.execute(&cleaner.sql(statement!(cleanup, by_receipt), &words), &params).await?;
        }
        if !mode.is_some_and(CleanupMode::is_immediate) {
            remaining.extend(rows.all::<Vec<u8>>(&fill(statement!(cleanup, remaining), &words), &params).await?);
        }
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
    if outbox.receipts == ReceiptAccess::Writable {
        query::write(client, WHAT).execute(statement!(receipts, advance), &[&removed, &marked, &waiting]).await?;
    }
    rows.batch("COMMIT").await?;
    Ok((changed, remaining.len()))
}

/// Returns the SQL condition for the rows of such receipts, and the expression of their witness. Returns `None` if one
/// of their columns was dropped or renamed, so that they no longer prove anything.
fn condition(outbox: &InspectedOutbox, receipt: &StoredReceipt) -> Option<(String, String)> {
    let witness = outbox.witness(&receipt.witness_columns)?;
    let mut names = Vec::new();
    let mut values = Vec::new();
    let mut arrays = Vec::new();
    let mut aliases = Vec::new();
    for (index, name) in receipt.key_columns.iter().enumerate() {
        let type_name = &outbox.table.column(name)?.type_name;
        names.push(quote_ident(name));
        values.push(format!("convert_from(key_{index}, {})::{type_name}", statement!(receipts, encoding)));
        arrays.push(format!("${}::bytea[]", index + 2));
        aliases.push(format!("key_{index}"));
    }
    let keys = format!("SELECT {} FROM unnest({}) keys ({})", values.join(", "), arrays.join(", "), aliases.join(", "));
    let has_key = match names.as_slice() {
        [] => "true".to_owned(),
        [name] => format!("{name} = ANY (ARRAY({keys}))"),
        names => format!("({}) IN ({keys})", names.join(", ")),
    };
    Some((fill(statement!(cleanup, has_receipt), &[("has_key", &has_key), ("row_witness", &witness)]), witness))
}

/// Returns for how many seconds the oldest receipt has waited to be applied, or the oldest message has been parked.
pub async fn oldest_wait(client: &Client, outbox: &InspectedOutbox) -> Result<f64, QueryError> {
    if outbox.receipts != ReceiptAccess::Writable {
        return Ok(0.0);
    }
    let slots: Vec<&str> = outbox.publications.iter().map(|publication| publication.slot.as_str()).collect();
    query::read(client, WHAT).one(statement!(receipts, oldest_wait), &[&outbox.name, &outbox.table.oid, &slots]).await
}

/// Returns the highest id among the parked messages with an id up to `limit`, and how many there are.
pub async fn parked_up_to(client: &Client, limit: i64) -> Result<(i64, i64), QueryError> {
    query::read(client, "walpost.parked_messages").one(statement!(cleanup, parked_up_to), &[&limit]).await
}

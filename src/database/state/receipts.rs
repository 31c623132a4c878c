//! Writes `walpost.receipts` and `walpost.unsent_messages`.
//!
//! The publisher adds to a [`ReceiptQueue`], and an SQL session writes the queue before each checkpoint. The queue
//! outlives a replication session, because the next session skips the rows that this one has delivered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::interval;
use crate::diagnosis::ErrorChainText as _;
use crate::message::identity::{IdentityColumns, KeyValues, RowIdentity, RowKey};
use crate::message::receipt::{Receipt, ReceiptColumns, Witness};
use crate::postgres::query::{self, Params, QueryError};
use crate::postgres::{Client, grants_command};
use crate::sql::fill;

const WHAT: &str = "walpost.receipts";

/// The number of outbox rows in one row of `walpost.receipts`, and in one cleanup statement.
pub(crate) const BATCH_ROWS: usize = 5_000;
/// Receipts beyond this number are dropped while the queue cannot be written. They take about 20 MB.
const QUEUED_MAX: usize = 250_000;
/// Begins a transaction with a short lock timeout, so that a lock on the table cannot delay the checkpoint for long.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '1s'";

/// Removes the receipts and the unsent messages of an outbox that is torn down, and its definitions unless they are
/// kept.
pub(crate) async fn forget(client: &Client, outbox_name: &str, keeps_definitions: bool) -> Result<(), QueryError> {
    query::write(client, WHAT)
        .execute(statement!(receipts, forget), &[&outbox_name, &keeps_definitions])
        .await
        .map(drop)
}

/// What happened to a row that has a receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReceiptOutcome {
    Published,
    /// The settings specify that the row is not an event.
    Discarded,
    /// The outcome is known when the parked message with this `parked_as` is resolved.
    Parked(String),
}

/// The reason why a message will never be in its own topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsentReason {
    Skipped,
    DeadLetter,
}

/// A row of `walpost.unsent_messages` that is not committed yet.
#[derive(Clone, Debug)]
struct UnsentMessage {
    message_id: String,
    identity: Option<String>,
    reason: UnsentReason,
}

/// The receipts that one statement writes.
#[derive(Debug)]
struct ReceiptBatch {
    columns: Arc<ReceiptColumns>,
    outlives_mark: bool,
    /// `None` for parked messages.
    outcome: Option<&'static str>,
    keys: Vec<KeyValues>,
    witnesses: Vec<Witness>,
    parked_as: Vec<String>,
}

/// The contents of a [`ReceiptQueue`].
#[derive(Debug, Default)]
struct QueuedReceipts {
    open: Vec<ReceiptBatch>,
    /// A batch stays here until it is committed, so that a cancelled write loses nothing.
    closed: VecDeque<Arc<ReceiptBatch>>,
    count: usize,
    dropped: u64,
    unsent: Vec<UnsentMessage>,
    /// For each table, the newest row that is settled together with all earlier rows.
    last_rows: BTreeMap<u32, RowKey>,
    /// The relations and the names of the columns that did not hold the id of their row's transaction.
    other_ids: BTreeSet<(u32, String)>,
    /// The tables and the names of the columns in which a row has had the first value.
    first_values: BTreeSet<(u32, String)>,
    is_failing: bool,
}

/// The last rows and the unwritten receipts of a [`ReceiptQueue`] at one moment.
#[derive(Debug, Default)]
pub(crate) struct SettledRows {
    pub last_rows: BTreeMap<u32, RowKey>,
    batches: VecDeque<Arc<ReceiptBatch>>,
}

impl SettledRows {
    /// Returns the key of a table's newest receipt. Cleanup cannot have used that receipt yet.
    pub(crate) fn newest_receipt(&self, table: &IdentityColumns) -> Option<&[u8]> {
        let is_of_table =
            |columns: &ReceiptColumns| columns.table_oid == table.table_oid && columns.key == table.names();
        let batch = self.batches.iter().rfind(|batch| is_of_table(&batch.columns))?;
        batch.keys.last().map(KeyValues::as_slice)
    }
}

/// Receipts and unsent messages that are not committed yet. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct ReceiptQueue(Arc<(Mutex<QueuedReceipts>, Notify)>);

impl ReceiptQueue {
    fn lock(&self) -> MutexGuard<'_, QueuedReceipts> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a receipt. `outlives_mark` is true if the receipt is the only evidence for its row, so that pruning still
    /// needs it after the row is marked.
    pub fn push(&self, receipt: Receipt, outcome: ReceiptOutcome, outlives_mark: bool) {
        let queued = &mut *self.lock();
        if queued.count >= QUEUED_MAX {
            queued.dropped += 1;
            return;
        }
        let Receipt { columns, key, witness } = receipt;
        let (outcome, parked_as) = match outcome {
            ReceiptOutcome::Published => (Some("published"), None),
            ReceiptOutcome::Discarded => (Some("discarded"), None),
            ReceiptOutcome::Parked(parked_as) => (None, Some(parked_as)),
        };
        let fits = |batch: &ReceiptBatch| {
            (batch.outcome, batch.outlives_mark) == (outcome, outlives_mark) && batch.columns == columns
        };
        let index = queued.open.iter().position(fits).unwrap_or_else(|| {
            let (keys, witnesses, parked_as) = Default::default();
            queued.open.push(ReceiptBatch { columns, outlives_mark, outcome, keys, witnesses, parked_as });
            queued.open.len() - 1
        });
        let batch = &mut queued.open[index];
        batch.keys.push(key);
        batch.witnesses.push(witness);
        batch.parked_as.extend(parked_as);
        queued.count += 1;
        if batch.keys.len() >= BATCH_ROWS {
            queued.closed.push_back(Arc::new(queued.open.swap_remove(index)));
        }
        // One transaction can be larger than the queue, so writing cannot wait for its checkpoint.
        if queued.count.is_multiple_of(BATCH_ROWS) {
            self.0.1.notify_one();
        }
    }

    pub fn push_unsent(&self, message_id: &[u8], identity: Option<&RowIdentity>, reason: UnsentReason) {
        let message_id = String::from_utf8_lossy(message_id).replace('\0', "\u{fffd}");
        let mut queued = self.lock();
        queued.unsent.push(UnsentMessage { message_id, identity: identity.map(RowIdentity::to_json), reason });
        if queued.unsent.len().is_multiple_of(BATCH_ROWS) {
            self.0.1.notify_one();
        }
    }

    /// Returns the ids of the unsent messages that are queued.
    #[cfg(feature = "simulation")]
    pub fn unsent_ids(&self) -> Vec<String> {
        self.lock().unsent.iter().map(|message| message.message_id.clone()).collect()
    }

    /// Removes the oldest unsent messages, because they have been committed.
    pub fn on_unsent_written(&self, count: usize) {
        self.lock().unsent.drain(..count);
    }

    pub(crate) fn push_other_id(&self, relation: u32, column: &str) {
        self.lock().other_ids.insert((relation, column.to_owned()));
    }

    pub(crate) fn push_first_value(&self, table_oid: u32, column: String) {
        self.lock().first_values.insert((table_oid, column));
    }

    pub fn set_last_row(&self, key: RowKey) {
        self.lock().last_rows.insert(key.columns().table_oid, key);
    }

    pub fn forget_last_rows(&self) {
        self.lock().last_rows.clear();
    }

    /// Closes the open batches, and describes the rows that have been settled since the previous call.
    pub(crate) fn take_settled(&self) -> SettledRows {
        let queued = &mut *self.lock();
        queued.closed.extend(queued.open.drain(..).map(Arc::new));
        SettledRows { last_rows: take(&mut queued.last_rows), batches: queued.closed.clone() }
    }

    /// Returns the number of receipts that are not committed yet.
    pub(crate) fn count(&self) -> usize {
        self.lock().count
    }

    /// Waits until a full batch is ready to be written. This is cancel safe.
    pub async fn filled(&self) {
        self.0.1.notified().await;
    }

    /// Returns how many receipts were dropped since the last call.
    pub fn take_dropped(&self) -> u64 {
        take(&mut self.lock().dropped)
    }
}

/// Writes the queued receipts of one outbox to the database.
#[derive(Clone, Debug)]
pub struct ReceiptStore {
    pub outbox_name: String,
    pub queue: ReceiptQueue,
}

impl ReceiptStore {
    /// Commits what is queued. If the server rejects receipts, they stay in the queue and this still succeeds, because
    /// a missing receipt only leaves a row in the table. After an error, no checkpoint may be written.
    pub async fn flush(&self, client: &Client) -> Result<(), QueryError> {
        self.write(client, self.queue.take_settled()).await
    }

    /// Like [`ReceiptStore::flush`], but leaves the receipts that were queued after `settled`.
    pub(crate) async fn write(&self, client: &Client, settled: SettledRows) -> Result<(), QueryError> {
        self.flush_unsent(client).await?;
        self.flush_other_ids(client).await?;
        self.flush_first_values(client).await?;
        let batches = settled.batches;
        if batches.is_empty() {
            return Ok(());
        }
        let insert = async {
            for batch in &batches {
                self.insert(client, batch).await?;
            }
            Ok(())
        };
        let rejection = in_transaction(client, insert).await?;
        let mut queued = self.queue.lock();
        match (&rejection, std::mem::replace(&mut queued.is_failing, rejection.is_some())) {
            (Some(error), false) => tracing::warn!(
                "{}; walpost keeps up to {QUEUED_MAX} receipts in memory and retries; beyond that number, published \
                 rows stay in the table",
                error.text()
            ),
            (None, true) => tracing::info!("receipts are being written again"),
            _ => {}
        }
        if rejection.is_none() {
            queued.closed.drain(..batches.len());
            queued.count -= batches.iter().map(|batch| batch.keys.len()).sum::<usize>();
        }
        Ok(())
    }

    async fn insert(&self, client: &Client, batch: &ReceiptBatch) -> Result<u64, QueryError> {
        let ReceiptColumns { table_oid, key, witness } = &*batch.columns;
        let keys: Vec<&[u8]> = batch.keys.iter().map(KeyValues::as_slice).collect();
        let witnesses: Vec<&[u8]> = batch.witnesses.iter().map(Witness::as_slice).collect();
        let common: Params<'_> = &[&self.outbox_name, table_oid, key, witness, &keys, &witnesses, &batch.outlives_mark];
        let (statement, last): (_, Params<'_>) = match &batch.outcome {
            Some(outcome) => (statement!(receipts, insert), &[outcome]),
            None => (statement!(receipts, insert_parked), &[&batch.parked_as]),
        };
        query::write(client, WHAT).execute(statement, &[common, last].concat()).await
    }

    /// Records the unsent messages, which the horizon would otherwise cover. If they cannot be recorded, the horizon is
    /// disabled instead.
    async fn flush_unsent(&self, client: &Client) -> Result<(), QueryError> {
        let unsent = self.queue.lock().unsent.clone();
        if unsent.is_empty() {
            return Ok(());
        }
        let outcome = |outcome| if outcome == UnsentReason::Skipped { "skipped" } else { "dead_letter" };
        let (ids, outcomes): (Vec<&str>, Vec<&str>) =
            unsent.iter().map(|it| (&*it.message_id, outcome(it.reason))).unzip();
        let identities: Vec<Option<&str>> = unsent.iter().map(|message| message.identity.as_deref()).collect();
        let params: Params<'_> = &[&self.outbox_name, &ids, &outcomes, &identities];
        let insert = async {
            let table = query::write(client, "walpost.unsent_messages");
            table.execute(statement!(receipts, insert_unsent), params).await.map(drop)
        };
        if let Some(error) = in_transaction(client, insert).await? {
            let consequence = match interval::end(client, &self.outbox_name, None).await {
                Ok(()) => "cleanup now keeps all earlier rows, so that it does not delete those of unsent messages",
                Err(error) if error.sqlstate().is_none() => return Err(error),
                Err(_) => "cleanup may delete the rows of messages that were skipped or sent as dead letters",
            };
            tracing::warn!("{}; {consequence}. Run `{}` as the owner", error.text(), grants_command());
        }
        self.queue.on_unsent_written(unsent.len());
        Ok(())
    }

    /// Stores which tables have shown a false value in their column for the inserting transaction.
    async fn flush_other_ids(&self, client: &Client) -> Result<(), QueryError> {
        let seen = self.queue.lock().other_ids.clone();
        if seen.is_empty() {
            return Ok(());
        }
        let (relations, columns): (Vec<u32>, Vec<&str>) = seen.iter().map(|(oid, name)| (*oid, &**name)).unzip();
        let words = [("is_transaction_id", statement!(inserted_by, is_transaction_id))];
        let statement = fill(statement!(inserted_by, note_false_values), &words);
        let store = async {
            let params: Params<'_> = &[&self.outbox_name, &relations, &columns];
            for column in query::write(client, "walpost.definitions").all::<String>(&statement, params).await? {
                tracing::warn!(
                    "a row was inserted with a value of its own in {column}, so a recovery will read that whole table \
                     (docs/recovery.md#recovering-a-large-table)"
                );
            }
            Ok(())
        };
        if in_transaction(client, store).await?.is_none() {
            self.queue.lock().other_ids.retain(|column| !seen.contains(column));
        }
        Ok(())
    }

    /// Stores which columns are no longer empty, so that their loss is not taken for harmless.
    pub(crate) async fn flush_first_values(&self, client: &Client) -> Result<(), QueryError> {
        let seen = self.queue.lock().first_values.clone();
        if seen.is_empty() {
            return Ok(());
        }
        let (tables, columns): (Vec<u32>, Vec<&str>) = seen.iter().map(|(oid, name)| (*oid, &**name)).unzip();
        let store = async {
            let params: Params<'_> = &[&self.outbox_name, &tables, &columns];
            query::write(client, "walpost.columns")
                .execute(statement!(known_columns, note_values), params)
                .await
                .map(drop)
        };
        if in_transaction(client, store).await?.is_none() {
            self.queue.lock().first_values.retain(|column| !seen.contains(column));
        }
        Ok(())
    }

    /// Sets the outcome of the receipts of resolved messages. It must run in the transaction that deletes the messages.
    pub(crate) async fn resolve_parked(
        &self,
        client: &Client,
        done: &[i64],
        discarded: &[i64],
    ) -> Result<(), QueryError> {
        if !done.is_empty() {
            let params: Params<'_> = &[&self.outbox_name, &done, &discarded];
            query::write(client, WHAT).execute(statement!(receipts, resolve_parked), params).await?;
        }
        Ok(())
    }
}

/// Runs `statements` in a transaction. If the server rejects one and the session is still usable, returns that error as
/// `Ok(Some(_))`.
async fn in_transaction(
    client: &Client,
    statements: impl Future<Output = Result<(), QueryError>>,
) -> Result<Option<QueryError>, QueryError> {
    let table = query::write(client, WHAT);
    let transaction = table.begin(LOCK_TIMEOUT).await?;
    match statements.await {
        Ok(()) => table.commit(transaction).await.map(|()| None),
        Err(error) => match transaction.roll_back().await {
            Ok(()) => Ok(Some(error)),
            Err(_) => Err(error),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_is_not_written_drops_receipts_but_no_unsent_message() {
        let queue = ReceiptQueue::default();
        let columns = Arc::new(ReceiptColumns { table_oid: 1, key: Vec::new(), witness: Vec::new() });
        for _ in 0..QUEUED_MAX + 3 {
            let receipt = Receipt { columns: columns.clone(), key: KeyValues::new(), witness: Witness::default() };
            queue.push(receipt, ReceiptOutcome::Published, false);
        }
        queue.push_unsent(b"7", None, UnsentReason::Skipped);
        assert_eq!((queue.take_dropped(), queue.take_dropped()), (3, 0));
        let queued = queue.lock();
        assert_eq!((queued.closed.len(), queued.unsent.len()), (QUEUED_MAX / BATCH_ROWS, 1));
    }
}

//! Provides a transaction that never outlives its scope.

use futures_util::FutureExt as _;

use super::{Client, SqlError};

/// Makes the server release the locks of a process that is frozen or cut off.
const IDLE_TIMEOUT: &str = "SET LOCAL idle_in_transaction_session_timeout = '10s'";

/// An open transaction. Its statements run on the client itself. Dropping it rolls it back, whether the cause is an
/// error, an early return or a cancelled future. The server ends its session after ten seconds without a statement.
#[must_use = "a transaction is rolled back when it is dropped"]
pub struct Transaction<'a> {
    client: &'a Client,
    is_open: bool,
}

impl<'a> Transaction<'a> {
    /// The first statement of a transaction that waits for Kafka. It must lock none of the user's tables.
    pub(crate) const MAY_IDLE: &'static str = "SET LOCAL idle_in_transaction_session_timeout = 0";

    /// Begins a transaction, and runs `first_statements` in the same round trip. The client must not be in a transaction.
    pub async fn begin(client: &'a Client, first_statements: &str) -> Result<Transaction<'a>, SqlError> {
        let transaction = Transaction { client, is_open: true };
        client.batch_execute(&Transaction::opening(first_statements)).await?;
        Ok(transaction)
    }

    /// Runs a whole transaction in one round trip. The statements may end with a comment.
    pub(crate) async fn run(client: &Client, statements: &str) -> Result<(), SqlError> {
        Transaction { client, is_open: true }.commit_with(&format!("{}\n", Transaction::opening(statements))).await
    }

    pub(super) fn opening(first_statements: &str) -> String {
        format!("BEGIN; {IDLE_TIMEOUT}; {first_statements}")
    }

    pub async fn commit(self) -> Result<(), SqlError> {
        self.end("COMMIT").await
    }

    /// Rolls back, and waits for the server's response, which shows that the session is still usable.
    pub async fn roll_back(self) -> Result<(), SqlError> {
        self.end("ROLLBACK").await
    }

    /// Runs `last_statement` and commits in one round trip, so that its locks are held as briefly as possible.
    pub async fn commit_with(mut self, last_statement: &str) -> Result<(), SqlError> {
        self.client.batch_execute(&format!("{last_statement}; COMMIT")).await?;
        self.is_open = false;
        Ok(())
    }

    async fn end(mut self, statement: &str) -> Result<(), SqlError> {
        // The transaction ends even if this statement fails.
        self.is_open = false;
        self.client.batch_execute(statement).await
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if self.is_open {
            // The first poll queues the statement ahead of all later ones, and the connection's own task sends it.
            let _ = self.client.batch_execute("ROLLBACK").now_or_never();
        }
    }
}

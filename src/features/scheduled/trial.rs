//! Lets Postgres judge whether it would accept a release. The trial moves no row, and is rolled back. It takes the locks of
//! an ordinary `DELETE` and `INSERT` for a moment.

use super::cannot_release;
use crate::diagnosis::Diagnosis;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

const SETTINGS: &str = "SET LOCAL lock_timeout = '500ms'; SET LOCAL enable_seqscan = off; SET LOCAL jit = off";
/// A lock, a timeout, a read-only session and the privileges of the present role say nothing about the relay's release.
const INCONCLUSIVE: [&str; 4] = ["55P03", "57014", "25006", "42501"];

/// Returns why Postgres refuses to move rows from a table, which may be the outbox itself, into the outbox.
pub(crate) async fn obstacle(client: &Client, from: &str, outbox: &str) -> Result<Option<Diagnosis>, QueryError> {
    let statement = fill(statement!(scheduled, trial), &[("waiting_events", from), ("outbox_messages", outbox)]);
    let table = query::to(client, "try a release of", from);
    let transaction = table.begin(SETTINGS).await?;
    let outcome = table.batch(&statement).await;
    transaction.roll_back().await.map_err(|source| table.failed(source))?;
    let Err(error) = outcome else { return Ok(None) };
    let (Some(sqlstate), Some(message)) = (error.sqlstate(), error.server_explanation()) else { return Err(error) };
    if INCONCLUSIVE.contains(&sqlstate) {
        return Ok(None);
    }
    let remedy = match sqlstate {
        // These are the two errors about a replica identity.
        "55000" | "42P10" => &format!(
            "walpost deletes a due row and inserts it again, so run `ALTER TABLE {from} REPLICA IDENTITY FULL` as the \
             owner, or remove the table from the publication that publishes its deletes"
        ),
        _ => "walpost deletes a due row and inserts it again, so change the object that prevents this",
    };
    Ok(Some(cannot_release(from, &message, remedy)))
}

//! The time limit of statements that read all parked messages. A fixed limit would end every attempt once the table is
//! large enough, and the relay could then never publish the messages that make it so.

use std::time::Duration;

use tokio::time::timeout;

use super::read;
use crate::postgres::query::within;
use crate::postgres::{Client, QueryError};

/// Even an overloaded server sorts or updates this much in a second.
const BYTES_PER_SECOND: u64 = 1 << 20;

/// Returns the time that the size of the table adds to a limit.
pub(crate) async fn scan_time(client: &Client) -> Result<Duration, QueryError> {
    let bytes: i64 = within(read(client).one(statement!(parked, file_size), &[])).await?;
    Ok(Duration::from_secs(bytes.unsigned_abs() / BYTES_PER_SECOND))
}

/// Runs a statement with the usual time limit, plus the [`scan_time`].
pub(crate) async fn within_scan<T>(
    client: &Client,
    statement: impl Future<Output = Result<T, QueryError>>,
) -> Result<T, QueryError> {
    let scan_time = scan_time(client).await?;
    let mut statement = std::pin::pin!(statement);
    match timeout(scan_time, &mut statement).await {
        Ok(result) => result,
        Err(_) => within(statement).await,
    }
}

//! A statement whose answer somebody waits for: it fails, or hangs, or the connection ends under it.

use std::error::Error;
use std::future::Future;
use std::time::Duration;

use tokio::time::timeout;

use crate::postgres::error::{ErrorKind, kind_of};

/// One that takes longer is given up, with its connection.
const STATEMENT_WITHIN: Duration = Duration::from_secs(10);

/// A statement that failed, or hung.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Trouble<E: Error + 'static> {
    #[error("a statement failed")]
    Failed(#[source] E),
    #[error("a statement took longer than {} s", STATEMENT_WITHIN.as_secs())]
    Slow,
}

/// Waits for it, and no longer than for ten seconds.
pub(crate) async fn within<T, E: Error + 'static>(
    statement: impl Future<Output = Result<T, E>>,
) -> Result<T, Trouble<E>> {
    match timeout(STATEMENT_WITHIN, statement).await {
        Ok(result) => result.map_err(Trouble::Failed),
        Err(_) => Err(Trouble::Slow),
    }
}

/// The kind of the SQL client's error in a chain of causes.
pub(crate) fn kind_in(error: &(dyn Error + 'static)) -> Option<ErrorKind> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<tokio_postgres::Error>() {
            return Some(kind_of(error));
        }
        cause = error.source();
    }
    None
}

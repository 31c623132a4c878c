//! Provides the client of an SQL session, which remembers the statements that it has prepared.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures_util::future::{TryFutureExt as _, try_join};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Row, Statement};

use super::SqlError;

/// The client of one connection. The functions of `super::query` run statements on it.
#[derive(Debug)]
pub struct Client {
    driver: tokio_postgres::Client,
    /// The recurring statements by their text. The value is `None` for one that has run only once.
    recurring: Mutex<HashMap<String, Option<Statement>>>,
}

impl Client {
    /// Prepares a statement beside its second use. Like every other statement, it is sent at the first poll.
    pub(super) async fn query_recurring(
        &self,
        text: &str,
        params: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<Row>, SqlError> {
        let (values, types): (Vec<_>, Vec<_>) = params.iter().cloned().unzip();
        let known = self.recurring().get(text).cloned();
        let (rows, prepared) = match known {
            None => (self.driver.query_typed(text, params).await?, None),
            Some(None) => {
                let preparing = self.driver.prepare_typed(text, &types).map_ok(Some);
                try_join(self.driver.query_typed(text, params), preparing).await?
            }
            Some(Some(prepared)) => return self.driver.query(&prepared, &values).await,
        };
        self.recurring().insert(text.to_owned(), prepared);
        Ok(rows)
    }

    fn recurring(&self) -> MutexGuard<'_, HashMap<String, Option<Statement>>> {
        self.recurring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<tokio_postgres::Client> for Client {
    fn from(driver: tokio_postgres::Client) -> Client {
        Client { driver, recurring: Mutex::default() }
    }
}

impl Deref for Client {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &tokio_postgres::Client {
        &self.driver
    }
}

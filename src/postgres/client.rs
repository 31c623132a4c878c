//! Provides the client of an SQL session, which remembers the statements that it has prepared.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio_postgres::Statement;
use tokio_postgres::types::Type;

use super::SqlError;

/// The client of one connection. The functions of `super::query` run statements on it.
#[derive(Debug)]
pub struct Client {
    driver: tokio_postgres::Client,
    /// The recurring statements by their text. The value is `None` for one that has run only once.
    recurring: Mutex<HashMap<String, Option<Statement>>>,
}

impl Client {
    /// Prepares a statement at its second use, so that a command which runs it once needs no additional round trip.
    pub(super) async fn prepared(&self, text: &str, types: &[Type]) -> Result<Option<Statement>, SqlError> {
        let known = self.recurring().get(text).cloned();
        let statement = match known {
            None => None,
            Some(None) => Some(self.driver.prepare_typed(text, types).await?),
            Some(prepared) => return Ok(prepared),
        };
        self.recurring().insert(text.to_owned(), statement.clone());
        Ok(statement)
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

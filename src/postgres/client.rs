//! The handle through which statements run on one SQL connection.

use std::any::Any;
use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};

type Finding = Option<Box<dyn Any + Send>>;

/// The driver's client, and one finding about the database that its user need not read again on this connection.
#[derive(Debug)]
pub struct Client {
    driver: tokio_postgres::Client,
    finding: Mutex<Finding>,
}

impl From<tokio_postgres::Client> for Client {
    fn from(driver: tokio_postgres::Client) -> Client {
        Client { driver, finding: Mutex::new(None) }
    }
}

impl Client {
    /// Keeps a finding until a statement fails, because a failure may mean that the database has changed.
    pub(crate) fn remember<T: Any + Send>(&self, finding: T) {
        *self.finding() = Some(Box::new(finding));
    }

    pub(crate) fn remembered<T: Any + Copy>(&self) -> Option<T> {
        self.finding().as_ref()?.downcast_ref().copied()
    }

    pub(super) fn forget(&self) {
        *self.finding() = None;
    }

    fn finding(&self) -> MutexGuard<'_, Finding> {
        self.finding.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Deref for Client {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &tokio_postgres::Client {
        &self.driver
    }
}

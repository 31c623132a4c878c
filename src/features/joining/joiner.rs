//! Lets waiting tables join while the relay streams. The task has its own connection, which is open only while it works.
//! It outlives a session, because the transaction of a large table can itself make the relay switch the protocol.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::config::{ListedTable, Outbox, TableOrigin, TableState};
use crate::database::catalog::history::RECOVER_ALL;
use crate::database::state::table_list::{RowRange, some_of};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::features::joining::{self, JoinError, OlderRows};
use crate::postgres::Connector;
use crate::status::State;
use crate::stream::control::TableProblem;
use crate::units::counted;

const APPLICATION_NAME: &str = "walpost tables";
/// The pause after a failure grows by the first value each time, up to the second.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Each attempt reads the whole table, and the operator's command lets it join without waiting for the next one.
const UNDECIDED_RETRY_AFTER: Duration = Duration::from_secs(600);
/// The first attempts may find a table in the middle of its migration, so their failures are not reported.
const QUIET_ATTEMPTS: u32 = 3;

/// The failed attempts of one table.
#[derive(Clone, Debug)]
struct Failure {
    error: JoinError,
    attempts: u32,
    retry_at: Instant,
}

/// The failures of the waiting tables, by OID.
#[derive(Clone, Debug, Default)]
pub(crate) struct JoinAttempts(BTreeMap<u32, Failure>);

impl JoinAttempts {
    /// Makes one attempt for each waiting table that is due.
    pub(crate) async fn run(&mut self, connector: &Connector, outbox: &Outbox) {
        self.0.retain(|oid, _| {
            outbox.list.with_oid(*oid).is_some_and(|table| matches!(table.state, TableState::Waiting(_)))
        });
        let mut session = None;
        for table in outbox.list.tables() {
            let TableState::Waiting(origin) = table.state else { continue };
            let is_due = self.0.get(&table.oid).is_none_or(|failure| failure.retry_at <= Instant::now());
            if !is_due {
                continue;
            }
            let Some(rows) = RowRange::of(origin, outbox) else { continue };
            let connected = match session.take() {
                Some(connected) => connected,
                None => connector.sql(APPLICATION_NAME).await,
            };
            let result = match session.insert(connected) {
                Ok(session) => joining::join(session, &outbox.for_table(table), rows, OlderRows::of(origin)).await,
                Err(error) => Err(JoinError::temporary(error.text())),
            };
            let attempts = self.0.remove(&table.oid).map_or(0, |failure| failure.attempts) + 1;
            match result {
                Ok(None) => {}
                Ok(Some(rows)) => {
                    let name = some_of(&[table.name.to_string()]);
                    tracing::info!("table {name} has joined the publication with {}", counted(rows, "existing row"));
                }
                Err(error) => {
                    let pause = match error {
                        JoinError::Undecided(_) => UNDECIDED_RETRY_AFTER,
                        _ => (RETRY_AFTER.0 * attempts).min(RETRY_AFTER.1),
                    };
                    self.0.insert(table.oid, Failure { error, attempts, retry_at: Instant::now() + pause });
                }
            }
        }
    }

    /// Describes the tables that need attention. Unless it `is_final`, it omits failures that may soon pass.
    pub(crate) fn problem(&self, outbox: &Outbox, is_final: bool) -> TableProblem {
        let failure = |table: &ListedTable| {
            if !matches!(table.state, TableState::Waiting(_)) {
                return None;
            }
            let Failure { error, attempts, .. } = self.0.get(&table.oid)?;
            let needs_operator = matches!(error, JoinError::NotPermitted(_) | JoinError::Undecided(_));
            (is_final || *attempts > QUIET_ATTEMPTS || needs_operator).then_some(error)
        };
        let names = |wanted: &dyn Fn(&ListedTable) -> bool| {
            let names: Vec<String> =
                outbox.list.tables().iter().filter(|table| wanted(table)).map(|table| table.name.to_string()).collect();
            (!names.is_empty()).then(|| some_of(&names))
        };
        let is_replaced = |table: &ListedTable| matches!(table.state, TableState::Waiting(TableOrigin::Replaces(_)));
        if !outbox.is_development
            && let Some(tables) = names(&is_replaced)
        {
            let reason = format!(
                "the rows of {tables} are not published, because a table that is recreated may hold a restored \
                 history; the other tables continue"
            );
            return Some((State::PublicationChanged, Diagnosis::new(reason, RECOVER_ALL)));
        }
        let why = if let Some(error) = outbox.list.tables().iter().find_map(|table| failure(table)) {
            let (tables, Diagnosis { reason, remedy }) =
                (names(&|table| failure(table) == Some(error))?, error.diagnosis());
            let remedy = match error {
                JoinError::Temporary(_) if !is_final => "this relay retries automatically, and loses no row",
                _ => remedy,
            };
            Diagnosis::new(
                format!("the rows of {tables} are waiting, while the other tables continue: {reason}"),
                remedy,
            )
        } else {
            let tables = names(&|table| table.state == TableState::Missing)?;
            let remedy = "run the migration that creates it, or correct its name in the settings";
            Diagnosis::new(format!("there is no table {tables}; the other tables continue"), remedy)
        };
        Some((State::Stalled, why))
    }
}

/// A handle to the task, which ends after the last handle has been dropped.
#[derive(Clone)]
pub(crate) struct Joiner {
    tables: watch::Sender<Arc<Outbox>>,
    attempts: watch::Receiver<JoinAttempts>,
}

impl Joiner {
    pub(crate) fn start(connector: Connector, outbox: Arc<Outbox>) -> Joiner {
        let (tables, mut wanted) = watch::channel(outbox);
        let (results, attempts) = watch::channel(JoinAttempts::default());
        tokio::spawn(async move {
            let mut attempts = JoinAttempts::default();
            loop {
                let outbox = wanted.borrow_and_update().clone();
                attempts.run(&connector, &outbox).await;
                results.send_replace(attempts.clone());
                if let Ok(Err(_)) = timeout(RETRY_AFTER.0, wanted.changed()).await {
                    return;
                }
            }
        });
        Joiner { tables, attempts }
    }

    pub(crate) fn set_tables(&self, outbox: Arc<Outbox>) {
        self.tables.send_replace(outbox);
    }

    pub(crate) fn problem(&self) -> TableProblem {
        self.attempts.borrow().problem(&self.tables.borrow(), false)
    }
}

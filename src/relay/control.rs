//! Connects the stream's control connection to a real server, and to the features that run beside a session.
//!
//! [`postgres`] implements each operation that the [`ControlWorker`] orders. It calls the watches of this folder and
//! the features in the [`ControlContext`].

use tokio::sync::mpsc;

use crate::postgres::{Connector, SqlSession};
use crate::relay::control::context::ControlContext;
use crate::relay::control::postgres::PostgresControl;
use crate::relay::control::transactions::TransactionWorker;
use crate::stream::control::{ControlConnection, ControlWorker};

mod column_watch;
pub(crate) mod context;
pub(crate) mod list_watch;
mod postgres;
mod publication_change;
pub(crate) mod recovery_notes;
pub(crate) mod replication_check;
mod shutdown_watch;
pub(crate) mod status_writer;
pub(crate) mod table_watch;
mod transactions;

/// The name of the connection in `pg_stat_activity`.
pub(super) const APPLICATION_NAME: &str = "walpost control";

/// Starts the control connection's task, which takes over an open session.
pub(super) fn start(connector: Connector, session: SqlSession, context: ControlContext) -> ControlConnection {
    let (questions, asked) = mpsc::unbounded_channel();
    let connection = ControlConnection::over(|requests, events| async move {
        let answers = TransactionWorker::new(&connector, &context).serve(asked, events.clone());
        let server = context.server.clone();
        let worker = ControlWorker::new(PostgresControl::new(connector, context), server, requests, events);
        tokio::select! {
            never = answers => match never {},
            () = worker.run(session) => {}
        }
    });
    connection.with_questions(questions)
}

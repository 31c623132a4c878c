//! Answers the questions about transactions for which rows are waiting. They have their own connection, which is opened
//! at the first question, because the commit of a checkpoint can wait for the disk and for a standby.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::config::{Outbox, WaitUntilVisible};
use crate::database::catalog::{self, DatabaseIdentity, subtransactions};
use crate::database::state::checkpoint;
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::query::{self, ParsedText, within};
use crate::postgres::{Connector, QueryError, SqlSession};
use crate::relay::control::context::ControlContext;
use crate::relay::control::replication_check::ReplicationCheck;
use crate::stream::control::{ControlConnectionEvent, TransactionAnswer, TransactionQuestion};
use crate::stream::visibility::Snapshot;
use crate::units::Lsn;

const APPLICATION_NAME: &str = "walpost visibility";
/// A timer cannot measure a shorter pause, and a round trip serves as one.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const MAY_BE_CANCELLED_AFTER: Duration = Duration::from_millis(50);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Puts the questions to the server whose WAL is streamed.
pub(super) struct TransactionWorker {
    connector: Connector,
    server: DatabaseIdentity,
    outbox: Arc<Outbox>,
    recorded_table: u32,
    tables_can_join: bool,
    session: Option<SqlSession>,
}

impl TransactionWorker {
    pub(super) fn new(connector: &Connector, context: &ControlContext) -> TransactionWorker {
        TransactionWorker {
            connector: connector.clone(),
            server: context.server.clone(),
            outbox: context.outbox.clone(),
            recorded_table: context.recorded_table.oid,
            tables_can_join: context.list.is_some(),
            session: None,
        }
    }

    pub(super) async fn serve(
        mut self,
        mut questions: mpsc::UnboundedReceiver<TransactionQuestion>,
        events: mpsc::UnboundedSender<ControlConnectionEvent>,
    ) -> Infallible {
        while let Some(question) = questions.recv().await {
            if let TransactionQuestion::Snapshot(pause, _) = question
                && pause >= PAUSE_MIN
            {
                sleep(pause).await;
            }
            self.session.take_if(|session| session.is_closed());
            let was_connected = self.session.is_some();
            let answer = match self.ask(&question).await {
                Ok(answer) => answer,
                Err(error) => self.answer_after_error(&question, error).await,
            };
            let _ = events.send(ControlConnectionEvent::Transactions(answer));
            // Only the request for a snapshot is repeated at once if it fails.
            let cannot_connect = !was_connected && self.session.is_none();
            if cannot_connect && matches!(question, TransactionQuestion::Snapshot(..)) {
                sleep(RECONNECT_DELAY).await;
            }
        }
        std::future::pending().await
    }

    async fn answer_after_error(&self, question: &TransactionQuestion, error: String) -> TransactionAnswer {
        match question {
            TransactionQuestion::Snapshot(..) => TransactionAnswer::Snapshot(Err(error)),
            TransactionQuestion::RolledBack(_) => TransactionAnswer::RolledBack(Err(error)),
            // If `max_connections` is used up, the relay could not begin the session of a fallback either.
            TransactionQuestion::StableTables(xid) => {
                let check = ReplicationCheck::of_condition(self.has_stable_tables(*xid));
                let are_stable = check.passes(&self.connector, &self.server, Lsn::INVALID).await;
                TransactionAnswer::StableTables(if are_stable { Ok(true) } else { Err(error) })
            }
        }
    }

    async fn ask(&mut self, question: &TransactionQuestion) -> Result<TransactionAnswer, String> {
        let session = match self.session.take() {
            Some(session) => session,
            None => connect(&self.connector, &self.server).await?,
        };
        let answer = match question {
            TransactionQuestion::Snapshot(_, committed) => {
                let slot = &self.outbox.postgres.slot;
                snapshot(&session, slot, *committed).await.map(Ok).map(TransactionAnswer::Snapshot)
            }
            TransactionQuestion::RolledBack(of) => {
                within(subtransactions::rolled_back(&session, of)).await.map(Ok).map(TransactionAnswer::RolledBack)
            }
            TransactionQuestion::StableTables(xid) => {
                let (catalogs, statement) = (query::read(&session, "the catalogs"), self.has_stable_tables(*xid));
                within(catalogs.one(&statement, &[])).await.map(Ok).map(TransactionAnswer::StableTables)
            }
        };
        let answer = answer.map_err(|error| error.text())?;
        self.session = Some(session);
        Ok(answer)
    }

    fn has_stable_tables(&self, xid: u32) -> String {
        let listed = self.outbox.list.tables();
        let tables = listed.iter().map(|table| table.oid).chain([self.recorded_table]);
        subtransactions::has_stable_tables(&self.outbox, tables, self.tables_can_join, xid)
    }
}

/// Takes a snapshot. A commit also becomes visible if its client gives up waiting for the standby. For a transaction that
/// is old enough for that, this then waits for a later commit of its own.
async fn snapshot(session: &SqlSession, slot: &str, committed: SystemTime) -> Result<Snapshot, QueryError> {
    let server = query::read(session, "a snapshot");
    let due_ms = (committed + MAY_BE_CANCELLED_AFTER).duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64;
    let (ParsedText(mut snapshot), is_due): (ParsedText<Snapshot>, bool) =
        within(server.one(statement!(server, snapshot), &[&due_ms])).await?;
    // This has no timeout, because an abandoned session would keep waiting on the server.
    if is_due && let Some(own) = server.first(statement!(checkpoint, touch), &[&slot]).await? {
        snapshot.add(own);
    }
    Ok(snapshot)
}

async fn connect(connector: &Connector, server: &DatabaseIdentity) -> Result<SqlSession, String> {
    let session = connector.sql(APPLICATION_NAME).await.map_err(|error| error.text())?;
    let found = within(catalog::identity(&session)).await.map_err(|error| error.text())?;
    // A promoted server gives the ids of the transactions that it never received to others.
    if !found.same_database(server) || found.timeline != server.timeline {
        return Err("the connection string now leads to a different server".to_owned());
    }
    // The session commits only while rows wait until they are visible.
    within(checkpoint::make_durable(&session, WaitUntilVisible::Always)).await.map_err(|error| error.text())?;
    Ok(session)
}

//! Answers the questions about transactions for which rows are waiting. They have their own connection, which is opened
//! at the first question, because the commit of a checkpoint can wait for the disk and for a standby.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::ControlConnectionEvent;
use crate::catalog::{self, DatabaseIdentity, subtransactions};
use crate::diagnosis::ErrorChainText as _;
use crate::pgoutput::decoder::Subtransactions;
use crate::postgres::query::{self, ParsedText, within};
use crate::postgres::{Connector, SqlSession};

const APPLICATION_NAME: &str = "walpost visibility";
/// A timer cannot measure a shorter pause, and a round trip serves as one.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// What the relay must know before it can publish a transaction.
pub enum TransactionQuestion {
    /// Take a snapshot after this pause.
    Snapshot(Duration),
    /// Find out which of these subtransactions were rolled back.
    RolledBack(Subtransactions),
}

/// Puts each question to `server`.
pub(super) async fn serve(
    connector: Connector,
    server: DatabaseIdentity,
    mut questions: mpsc::UnboundedReceiver<TransactionQuestion>,
    events: mpsc::UnboundedSender<ControlConnectionEvent>,
) -> Infallible {
    let mut session: Option<SqlSession> = None;
    while let Some(question) = questions.recv().await {
        if let TransactionQuestion::Snapshot(pause) = question
            && pause >= PAUSE_MIN
        {
            sleep(pause).await;
        }
        session.take_if(|session| session.is_closed());
        let was_connected = session.is_some();
        let answer = ask(&connector, &server, &mut session, &question).await;
        let _ = events.send(answer.unwrap_or_else(|error| match question {
            TransactionQuestion::Snapshot(_) => ControlConnectionEvent::Snapshot(Err(error)),
            TransactionQuestion::RolledBack(_) => ControlConnectionEvent::RolledBack(Err(error)),
        }));
        if !was_connected && session.is_none() {
            sleep(RECONNECT_DELAY).await;
        }
    }
    std::future::pending().await
}

async fn ask(
    connector: &Connector,
    server: &DatabaseIdentity,
    open: &mut Option<SqlSession>,
    question: &TransactionQuestion,
) -> Result<ControlConnectionEvent, String> {
    let session = match open.take() {
        Some(session) => session,
        None => connect(connector, server).await?,
    };
    let answer = within(async {
        Ok(match question {
            TransactionQuestion::Snapshot(_) => {
                let snapshot = query::read(&session, "a snapshot").one("SELECT pg_current_snapshot()::text", &[]);
                let ParsedText(snapshot) = snapshot.await?;
                ControlConnectionEvent::Snapshot(Ok(snapshot))
            }
            TransactionQuestion::RolledBack(of) => {
                ControlConnectionEvent::RolledBack(Ok(subtransactions::rolled_back(&session, of).await?))
            }
        })
    });
    let answer = answer.await.map_err(|error| error.text())?;
    *open = Some(session);
    Ok(answer)
}

async fn connect(connector: &Connector, server: &DatabaseIdentity) -> Result<SqlSession, String> {
    let session = connector.sql(APPLICATION_NAME).await.map_err(|error| error.text())?;
    let found = within(catalog::identity(&session)).await.map_err(|error| error.text())?;
    // A promoted server gives the ids of the transactions that it never received to others.
    if !found.same_database(server) || found.timeline != server.timeline {
        return Err("the connection string now leads to a different server".to_owned());
    }
    Ok(session)
}

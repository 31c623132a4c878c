//! Takes the snapshots for `postgres.wait_until_visible`. They have their own connection, which is opened at the first
//! request, because the commit of a checkpoint can wait for the disk and for a standby.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::ControlConnectionEvent;
use crate::catalog::{self, DatabaseIdentity};
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::query::{self, ParsedText, within};
use crate::postgres::{Connector, SqlSession};
use crate::relay::visibility::Snapshot;

const APPLICATION_NAME: &str = "walpost visibility";
/// A timer cannot measure a shorter pause, and a round trip serves as one.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Answers each request, after the pause that it names, with a snapshot of `server`.
pub(super) async fn serve(
    connector: Connector,
    server: DatabaseIdentity,
    mut requests: mpsc::UnboundedReceiver<Duration>,
    events: mpsc::UnboundedSender<ControlConnectionEvent>,
) -> Infallible {
    let mut session = None;
    while let Some(pause) = requests.recv().await {
        if pause >= PAUSE_MIN {
            sleep(pause).await;
        }
        let was_connected = session.is_some();
        let _ = events.send(ControlConnectionEvent::Snapshot(take(&connector, &server, &mut session).await));
        if !was_connected && session.is_none() {
            sleep(RECONNECT_DELAY).await;
        }
    }
    std::future::pending().await
}

async fn take(
    connector: &Connector,
    server: &DatabaseIdentity,
    open: &mut Option<SqlSession>,
) -> Result<Snapshot, String> {
    let session = match open.take() {
        Some(session) => session,
        None => connect(connector, server).await?,
    };
    let snapshot = query::read(&session, "a snapshot").one("SELECT pg_current_snapshot()::text", &[]);
    let ParsedText(snapshot) = within(snapshot).await.map_err(|error| error.text())?;
    *open = Some(session);
    Ok(snapshot)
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

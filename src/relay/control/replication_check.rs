//! Checks the publication while the control connection is failing. It uses a replication connection, which does not
//! count toward `max_connections`, and reads only the catalogs, so a locked checkpoint does not delay it.

use std::time::Duration;

use tokio::time::timeout;

use super::APPLICATION_NAME;
use crate::database::catalog::{DatabaseIdentity, TableFacts, fingerprint};
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::replication::connection::Connection;
use crate::postgres::{ConnectError, Connector};
use crate::units::Lsn;

const CHECK_WITHIN: Duration = Duration::from_secs(10);

/// Compares the fingerprint with the last one that the session has accepted.
pub(crate) struct ReplicationCheck {
    statement: String,
    /// The checkpoint may have a newer fingerprint, with tables whose gaps the session does not know yet.
    pub(super) accepted: String,
}

impl ReplicationCheck {
    pub(crate) fn new(version: u32, publication: &str, table: &TableFacts, accepted: String) -> ReplicationCheck {
        let expression = fingerprint::expression_for(version, publication, &table.schema, &table.name);
        ReplicationCheck { statement: format!("SELECT {expression}"), accepted }
    }

    /// Checks that a query returns true, instead of a fingerprint.
    pub(super) fn of_condition(statement: String) -> ReplicationCheck {
        ReplicationCheck { statement, accepted: "t".to_owned() }
    }

    /// Returns whether `server`, whose stream has reached `received`, is known to have the accepted fingerprint.
    pub(super) async fn passes(&self, connector: &Connector, server: &DatabaseIdentity, received: Lsn) -> bool {
        let check = async {
            let mut connection = Connection::connect(connector, APPLICATION_NAME).await?;
            let found = connection.identify_system().await?;
            let is_streamed = found.system_identifier == server.system_identifier
                && found.dbname == server.database
                && Some(found.timeline) == server.timeline
                && found.xlogpos >= received;
            let rows = connection.simple_query(&self.statement).await?;
            Ok::<bool, ConnectError>(is_streamed && rows == [[Some(self.accepted.clone())]])
        };
        timeout(CHECK_WITHIN, check).await.unwrap_or(Ok(false)).unwrap_or_else(|error| {
            tracing::debug!(error = error.text(), "the publication could not be checked over a replication connection");
            false
        })
    }
}

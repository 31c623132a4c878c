//! Avoids searching the parked messages while none of them can have become actionable.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::Client;

use super::{ActionableMessage, ParkedStore, read};
use crate::postgres::QueryError;
use crate::store::parked_queues::{OrderingScope, ParkedMessage, ParkingCause};

/// Statistics can be lost, so the search is repeated at this interval regardless.
const SEARCH_EVERY: Duration = Duration::from_secs(300);

/// Returns a number that changes soon after any parked message was updated or deleted, if the server counts that.
pub async fn changes(client: &Client) -> Result<Option<i64>, QueryError> {
    read(client).one(statement!(parked, changes), &[]).await
}

/// Remembers that a search for actionable messages has found nothing.
#[derive(Default)]
pub struct RequestWatch {
    /// The [`changes`] before that search, and its time.
    empty_search: Option<(i64, Instant)>,
    /// The queues to which this relay has added. If a search has found nothing since, they are blocked.
    extended: HashSet<OrderingScope>,
}

impl RequestWatch {
    /// Returns the result of [`ParkedStore::resolved`].
    pub async fn resolved(
        &mut self,
        client: &Client,
        store: &ParkedStore,
    ) -> Result<Vec<ActionableMessage>, QueryError> {
        let changes = changes(client).await?;
        if self.empty_search.is_some_and(|(seen, at)| changes != Some(seen) || at.elapsed() >= SEARCH_EVERY) {
            *self = RequestWatch::default();
        }
        if self.empty_search.is_some() {
            return Ok(Vec::new());
        }
        let messages = store.resolved(client).await?;
        match messages.is_empty() {
            true => self.empty_search = changes.map(|changes| (changes, Instant::now())),
            false => self.extended.clear(),
        }
        Ok(messages)
    }

    /// Notes messages that are about to be parked. One that waits is actionable if its queue has just been emptied.
    pub fn on_parking(&mut self, messages: &[ParkedMessage]) {
        for message in messages {
            // A key can be a slice of the stream's buffer, all of which it would keep in memory.
            let scope = message.scope().map(|scope| OrderingScope { key: scope.key.to_vec().into(), ..scope });
            let is_first = scope.is_none_or(|scope| self.extended.insert(scope));
            self.empty_search.take_if(|_| is_first && matches!(message.state, ParkingCause::Waiting));
        }
    }
}

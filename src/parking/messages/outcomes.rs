//! Tells whether messages that have left `walpost.parked_messages` were published or discarded. The request does not
//! say that, because another request can replace it, and the settings can skip a retried row.

use std::collections::HashMap;

use serde::Deserialize;

use crate::postgres::{Client, QueryError, query};

/// The state before a request, to which the later one is compared.
#[derive(Deserialize)]
pub(crate) struct OutcomeWatch {
    last_unsent: i64,
    /// The message id of each selected message, by its id in the table.
    message_ids: HashMap<i64, String>,
}

impl OutcomeWatch {
    pub(crate) async fn begin(
        client: &Client,
        slots: &[String],
        ids: &[i64],
        all: bool,
    ) -> Result<OutcomeWatch, QueryError> {
        query::read(client, "walpost.unsent_messages")
            .json(statement!(parked_outcomes, before), &[&slots, &ids, &all])
            .await
    }

    /// Returns how many of the messages that are `gone` were discarded.
    pub(crate) async fn discarded(&self, client: &Client, outbox_name: &str, gone: &[i64]) -> Result<u64, QueryError> {
        let message_ids = Vec::from_iter(gone.iter().filter_map(|id| self.message_ids.get(id)));
        let count: i64 = query::read(client, "walpost.unsent_messages")
            .one(statement!(parked_outcomes, discarded), &[&outbox_name, &self.last_unsent, &message_ids])
            .await?;
        // Other messages can have the same message ids.
        Ok(count.unsigned_abs().min(gone.len() as u64))
    }
}

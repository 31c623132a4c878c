//! Recognizes the rows of a table whose messages are already parked, so that a recovery or a replay can omit them.
//!
//! A row is omitted only if a parked message has its content and, where one was stored, its identity. Any doubt costs
//! a duplicate.

use std::collections::HashMap;

use openssl::sha::Sha256;
use tokio_postgres::Client;

use crate::message::identity::RowIdentity;
use crate::postgres::QueryError;
use crate::postgres::query::Json;

/// The parked messages of some slots, by their message ids.
#[derive(Clone, Debug, Default)]
pub(crate) struct ParkedRows(HashMap<String, Vec<Candidate>>);

/// A parked message that has a given message id.
#[derive(Clone, Debug)]
struct Candidate {
    identity: Option<RowIdentity>,
    /// The [`content_digest`], or `None` if the value stayed in the outbox.
    content: Option<Vec<u8>>,
}

/// Computes the digest of a record's topic, key and value, or of the columns of a row that has no record.
/// `statement!(parked, contents)` computes the same value.
pub(crate) fn content_digest(parts: &[&[u8]]) -> Vec<u8> {
    let mut digest = Sha256::new();
    parts.iter().for_each(|part| digest.update(&openssl::sha::sha256(part)));
    digest.finish().to_vec()
}

impl ParkedRows {
    pub(crate) async fn read(client: &Client, slots: &[String]) -> Result<ParkedRows, QueryError> {
        let mut rows = ParkedRows::default();
        for (id, content, Json(identity)) in super::read(client).all(statement!(parked, contents), &[&slots]).await? {
            rows.0.entry(id).or_default().push(Candidate { identity, content });
        }
        Ok(rows)
    }

    /// Returns whether a row is parked. `describe` returns its identity and the digests of the forms in which it could
    /// have been parked. A parked message without an identity stands for only one row.
    pub(crate) fn take(
        &mut self,
        message_id: &[u8],
        describe: impl FnOnce() -> (Option<RowIdentity>, Vec<Vec<u8>>),
    ) -> bool {
        let Some(candidates) = str::from_utf8(message_id).ok().and_then(|id| self.0.get_mut(id)) else { return false };
        let (identity, contents) = describe();
        let is_this_row = |parked: &Candidate| match &parked.content {
            Some(content) => contents.contains(content) && (parked.identity.is_none() || parked.identity == identity),
            None => parked.identity.is_some() && parked.identity == identity,
        };
        // Rows are read in roughly the order in which they were parked, and the oldest candidate is last.
        candidates.iter().rposition(is_this_row).map(|index| candidates.remove(index)).is_some()
    }
}

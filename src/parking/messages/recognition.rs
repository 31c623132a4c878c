//! Recognizes the rows of a table whose messages are already parked, so that a recovery or a replay can omit them.
//!
//! A row is omitted only if a parked message has its content and, where one was stored, its identity. Any doubt costs
//! a duplicate.

use std::collections::HashMap;

use openssl::sha::Sha256;

use crate::message::identity::RowIdentity;
use crate::parking::gaps::Gap;
use crate::parking::queues::OrderingScope;
use crate::postgres::query::Json;
use crate::postgres::{Client, QueryError};
use crate::units::Lsn;

/// The parked messages of some slots, by their message ids.
#[derive(Clone, Debug, Default)]
pub(crate) struct ParkedRows(HashMap<String, Vec<Candidate>>);

/// A parked message that has a given message id.
#[derive(Clone, Debug)]
struct Candidate {
    identity: Option<RowIdentity>,
    /// The [`content_digest`], or `None` if the value stayed in the outbox.
    content: Option<Vec<u8>>,
    /// The queue that begins with this message.
    head_of: Option<Box<OrderingScope>>,
    /// The name for its receipt, if it has none. A crash can come between a message and its receipt, and a relay
    /// issues none for a table that it does not know.
    needs_receipt: Option<String>,
}

/// The identity of a row, and the digests of the forms in which it could have been parked.
pub(crate) type RowDescription = (Option<RowIdentity>, Vec<Vec<u8>>);

impl Candidate {
    fn matches(&self, (identity, contents): &RowDescription) -> bool {
        match &self.content {
            Some(content) => contents.contains(content) && (self.identity.is_none() || self.identity == *identity),
            None => self.identity.is_some() && self.identity == *identity,
        }
    }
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
        ParkedRows::read_where(client, slots, None, Lsn::INVALID).await
    }

    /// Reads the rows that the stream has parked behind a gap.
    pub(crate) async fn behind(client: &Client, slot: &str, gap: &Gap) -> Result<ParkedRows, QueryError> {
        let topic = OrderingScope::table(gap.details.table_oid).topic;
        ParkedRows::read_where(client, &[slot.to_owned()], Some(&topic), gap.ends_at).await
    }

    async fn read_where(
        client: &Client,
        slots: &[String],
        topic: Option<&str>,
        from: Lsn,
    ) -> Result<ParkedRows, QueryError> {
        let mut rows = ParkedRows::default();
        let statement = statement!(parked, contents);
        let messages = super::read(client).all(statement, &[&slots, &topic, &from]).await?;
        for (id, content, Json(identity), topic, key, needs_receipt) in messages {
            let head_of = Option::zip(topic, key).map(super::scope).map(Box::new);
            rows.0.entry(id).or_default().push(Candidate { identity, content, head_of, needs_receipt });
        }
        Ok(rows)
    }

    /// Returns whether the first message of some queue has not been taken.
    pub(crate) fn has_heads(&self) -> bool {
        self.0.values().flatten().any(|parked| parked.head_of.is_some())
    }

    /// Returns the queue that begins with this row's message.
    pub(crate) fn head_of(
        &self,
        message_id: &[u8],
        describe: impl FnOnce() -> RowDescription,
    ) -> Option<&OrderingScope> {
        let candidates = self.0.get(str::from_utf8(message_id).ok()?)?;
        let row = describe();
        candidates.iter().rfind(|parked| parked.matches(&row))?.head_of.as_deref()
    }

    /// Returns `None` unless the row is parked, and otherwise the name for the receipt that it lacks, if it lacks one. A
    /// parked message without an identity stands for only one row.
    pub(crate) fn take(
        &mut self,
        message_id: &[u8],
        describe: impl FnOnce() -> RowDescription,
    ) -> Option<Option<String>> {
        let candidates = self.0.get_mut(str::from_utf8(message_id).ok()?)?;
        let row = describe();
        // Rows are read in roughly the order in which they were parked, and the oldest candidate is last.
        candidates.iter().rposition(|parked| parked.matches(&row)).map(|index| candidates.remove(index).needs_receipt)
    }
}

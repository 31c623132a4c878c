//! Summarizes the parked messages for an operator. Each function reads all of them once, and changes nothing.

use crate::parking;
use crate::parking::messages::ParkedMessageSummary;
use crate::postgres::{Client, QueryError, query};

const WHAT: &str = "walpost.parked_messages";
/// The parking reason if a topic rejects every record. The others are in `PoisonReason` and `kafka::refusal`.
pub(crate) const ROUTE: &str = "route";

/// A topic for which messages are parked, because it rejects every record.
pub(crate) struct AwaitedTopic {
    pub name: String,
    pub messages: u64,
    /// The age of the oldest message.
    pub age_seconds: f64,
    pub error: String,
    /// Whether the relay publishes some of the messages only on request, as with `on_route_error = "park"`.
    pub needs_retry: bool,
}

pub(crate) async fn awaited_topics(client: &Client, slots: &[String]) -> Result<Vec<AwaitedTopic>, QueryError> {
    let topics = query::read(client, WHAT).all(statement!(parked_overview, awaited_topics), &[&slots, &ROUTE]).await?;
    let topic = |(name, messages, age_seconds, error, needs_retry): (_, i64, _, _, _)| AwaitedTopic {
        name,
        messages: messages.unsigned_abs(),
        age_seconds,
        error,
        needs_retry,
    };
    Ok(topics.into_iter().map(topic).collect())
}

/// Lists the oldest messages that wait neither for a topic nor behind another message.
pub(crate) async fn unsendable(
    client: &Client,
    slots: &[String],
    limit: i64,
) -> Result<Vec<ParkedMessageSummary>, QueryError> {
    parking::messages::list_without(client, slots, false, limit, Some(ROUTE)).await
}

/// Counts the messages behind which nothing can wait, because they lack a valid topic or key, or may not be due yet.
pub(crate) async fn without_queue(client: &Client, slots: &[String]) -> Result<u64, QueryError> {
    let count: i64 =
        query::read(client, WHAT).one(statement!(parked_overview, without_queue), &[&slots, &ROUTE]).await?;
    Ok(count.unsigned_abs())
}

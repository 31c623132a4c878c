//! Messages that were set aside, and wait for a person.

use super::Check;
use crate::postgres::Client;
use crate::store::parked;

/// The check, where messages are parked. Where that cannot be read, other checks say why.
pub(super) async fn check(client: &Client, slot: &str) -> Option<Check> {
    let parked = parked::size(client, slot).await.ok()?;
    (parked.messages > 0).then(|| {
        Check::warn(
            "slot.parked",
            format!("parked messages: {}", parked.messages),
            "they are not in Kafka, and later messages of their keys wait behind them",
            "walpost parked list says why each is there and what has to be changed first; then: walpost parked retry, or discard",
        )
    })
}

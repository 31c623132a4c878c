//! Reports the parked messages of a slot, and whether later events wait for them.

use super::CheckResult;
use crate::parking::overview;
use crate::postgres::Client;

const TOPICS_NAMED_MAX: usize = 5;

pub(super) async fn check(client: &Client, slot: &str, messages: u64) -> CheckResult {
    let slots = [slot.to_owned()];
    let mut saw = format!("parked messages: {messages}");
    for topic in overview::awaited_topics(client, &slots).await.unwrap_or_default().iter().take(TOPICS_NAMED_MAX) {
        saw += &format!("; waiting for the topic {}: {}", topic.name, topic.messages);
    }
    let consequence = match overview::without_queue(client, &slots).await.unwrap_or_default() {
        0 => "later messages with the same topic and key are queued behind them".to_owned(),
        overtaken if overtaken >= messages => {
            "later events overtake them, because they lack a valid topic or key, or may not be due yet".to_owned()
        }
        overtaken => {
            format!("later events overtake the {overtaken} that lack a valid topic or key, or may not be due yet")
        }
    };
    let why = format!("these messages are not in Kafka, and {consequence}");
    CheckResult::warn("slot.parked", saw, why, "run `walpost parked list` to see the causes and what to do")
}

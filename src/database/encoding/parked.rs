//! The rows of `walpost.parked_messages` that are more than a message that could not be sent.

/// The end of the column `row` of a record that only waits for its topic. Statements compare this text, because
/// Postgres would otherwise parse every row, and refuses JSON that contains U+0000.
pub const DEFERRED_END: &str = r#","deferred":true}"#;

/// The message id of an open gap, and also its reason.
pub const OPEN_GAP: &str = "gap";
/// The message id of a gap whose rows have been read.
pub const CLOSED_GAP: &str = "closed gap";
/// The start of the column `row` of a gap, which tells it from an application's message with the same id.
pub(super) const GAP_START: &str = r#"{"gap""#;

/// The prefix of the topic of a whole table's queue. No real topic has a space in its name.
pub(super) const TABLE_TOPIC: &str = "table ";
/// The key of a whole table's queue.
pub const TABLE_KEY: &[u8] = b"*";

/// Returns the column `row` of a gap. The empty `in_table` keeps every release from taking the message for a record.
pub fn gap_row(details: &serde_json::Value) -> String {
    format!(r#"{GAP_START}:{details},"in_table":{{}}}}"#)
}

/// Returns the topic of a whole table's queue.
pub fn table_topic(table_oid: u32) -> String {
    format!("{TABLE_TOPIC}{table_oid}")
}

pub fn is_table_topic(topic: &str) -> bool {
    topic.starts_with(TABLE_TOPIC)
}

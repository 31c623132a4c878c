//! The errors of messages that can never be sent in their current form. The relay decides what happens to such a
//! message according to `on_poison`.

use std::fmt;

/// The remedy for an invalid value. An UPDATE alone does not help, because walpost keeps the row as it was committed.
const REPLACE_ROW: &str = "insert a corrected row (if it is parked, follow walpost parked list instead)";
/// The remedy for an invalid value if the row will be read from the table again.
const CORRECT_VALUE: &str = "correct the value";

/// An error that is caused by the message itself, whether walpost or the broker has detected it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoisonError {
    pub reason: PoisonReason,
    /// One sentence that names the column and says what to do. It reaches the log and the status, so it quotes no value.
    pub sentence: String,
    /// The form of the sentence for a row that an UPDATE can correct, if it differs.
    sentence_for_table: Option<Box<str>>,
}

impl PoisonError {
    pub fn new(reason: PoisonReason, sentence: impl Into<String>) -> Self {
        PoisonError { reason, sentence: sentence.into(), sentence_for_table: None }
    }

    /// Describes a value that the user must correct. `sentence` is given the words that say how.
    pub(crate) fn invalid_value(reason: PoisonReason, sentence: impl Fn(&str) -> String) -> Self {
        PoisonError {
            reason,
            sentence: sentence(REPLACE_ROW),
            sentence_for_table: Some(sentence(CORRECT_VALUE).into()),
        }
    }

    /// Returns the sentence for a row that will be read from the table again.
    pub(crate) fn sentence_for_table(&self) -> &str {
        self.sentence_for_table.as_deref().unwrap_or(&self.sentence)
    }
}

impl fmt::Display for PoisonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence)
    }
}

impl std::error::Error for PoisonError {}

/// The category of a [`PoisonError`], which is stored with a parked message and used as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PoisonReason {
    /// `aggregate_id` is NULL or empty.
    NullKey,
    /// The key or the partition cannot be read or converted.
    BadKey,
    /// `payload` is NULL.
    NullPayload,
    /// The payload or its schema id cannot be read or converted.
    BadPayload,
    /// Neither `message_id` nor `id` has a value.
    NoMessageId,
    /// The topic cannot be determined, or Kafka does not allow its name.
    BadTopic,
    /// `headers` is not a JSON object, or cannot be written as Kafka headers.
    BadHeaders,
    /// `headers` uses the name of a header that walpost writes.
    ReservedHeader,
    /// The record exceeds the size limit of the client or the broker.
    TooLarge,
    /// The broker rejected the record as invalid.
    InvalidRecord,
    /// A parked value was left in the outbox because of its size, and can no longer be read from there.
    ValueGone,
    /// The row's table is not configured, or its columns do not match the settings.
    BadTable,
    /// A new column may give the row another topic, or headers.
    UndecidedColumn,
    /// A new column may say that the row is not due yet.
    UndecidedTime,
}

impl PoisonReason {
    pub const ALL: [PoisonReason; 14] = [
        PoisonReason::NullKey,
        PoisonReason::BadKey,
        PoisonReason::NullPayload,
        PoisonReason::BadPayload,
        PoisonReason::NoMessageId,
        PoisonReason::BadTopic,
        PoisonReason::BadHeaders,
        PoisonReason::ReservedHeader,
        PoisonReason::TooLarge,
        PoisonReason::InvalidRecord,
        PoisonReason::ValueGone,
        PoisonReason::BadTable,
        PoisonReason::UndecidedColumn,
        PoisonReason::UndecidedTime,
    ];

    /// Returns the value of the metric label.
    pub fn as_str(self) -> &'static str {
        match self {
            PoisonReason::NullKey => "null_key",
            PoisonReason::BadKey => "bad_key",
            PoisonReason::NullPayload => "null_payload",
            PoisonReason::BadPayload => "bad_payload",
            PoisonReason::NoMessageId => "no_message_id",
            PoisonReason::BadTopic => "bad_topic",
            PoisonReason::BadHeaders => "bad_headers",
            PoisonReason::ReservedHeader => "reserved_header",
            PoisonReason::TooLarge => "too_large",
            PoisonReason::InvalidRecord => "invalid_record",
            PoisonReason::ValueGone => "value_gone",
            PoisonReason::BadTable => "bad_table",
            PoisonReason::UndecidedColumn => "undecided_column",
            PoisonReason::UndecidedTime => "undecided_time",
        }
    }
}

impl fmt::Display for PoisonReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

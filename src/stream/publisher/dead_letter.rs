//! Builds dead letters. A message that cannot be sent unchanged goes to a separate topic, with the reason in its
//! headers.

use bytes::Bytes;

use crate::config::Settings;
use crate::message::router::{Header, Record};

/// Returns the record for `dead_letter.topic`.
pub(crate) fn of(settings: &Settings, mut record: Record, reason: &str, sentence: &str) -> Record {
    let header =
        |name: &str, value: &str| Header { name: name.into(), value: Some(Bytes::copy_from_slice(value.as_bytes())) };
    record.headers.extend([
        header("dead_letter.topic", &record.topic),
        header("dead_letter.reason", reason),
        header("dead_letter.error", sentence),
    ]);
    // The row's own timestamp may be the reason for the refusal.
    record.timestamp = None;
    record.topic = settings.dead_letter_topic().into();
    record
}

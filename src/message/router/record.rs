//! The record that is sent to Kafka.

use std::num::NonZeroI64;
use std::sync::Arc;

use bytes::Bytes;

use crate::message::outbox::QuotedBytes;

/// A Kafka record that is ready to be produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub topic: Arc<str>,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    /// The headers in the order in which they are written. A name may repeat.
    pub headers: Vec<Header>,
    /// The partition is `partition_hash % partitions`, once the topic's count is known.
    pub partition_hash: u32,
    /// Milliseconds since 1970. If it is `None`, the record gets the time at which it is sent.
    pub timestamp: Option<NonZeroI64>,
}

impl Record {
    /// Identifies the record for a log line, without its key or its headers.
    pub fn describe(&self, message_id: Option<&[u8]>) -> String {
        let id = message_id.map(|id| format!("message_id {}, ", QuotedBytes(id))).unwrap_or_default();
        let bytes = self.value.as_ref().map_or(0, Bytes::len);
        format!("{id}topic {:?}, a payload of {bytes} bytes", &*self.topic)
    }

    /// Returns the value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.headers.iter().find(|header| &*header.name == name)?.value.as_ref()
    }

    /// Formats the whole record as a JSON object on one line, like [`crate::message::outbox::row_json`].
    pub fn to_json(&self) -> String {
        let headers = self.headers.iter().map(|header| (&*header.name, header.value.as_deref()));
        let fixed =
            [("topic", Some(self.topic.as_bytes())), ("key", self.key.as_deref()), ("value", self.value.as_deref())];
        crate::message::outbox::object_json(fixed.into_iter().chain(headers))
    }
}

/// A header of a Kafka record, whose value may be null.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub name: Arc<str>,
    pub value: Option<Bytes>,
}

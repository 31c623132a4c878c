//! The record that is sent to Kafka.

use std::num::NonZeroI64;
use std::sync::Arc;

use bytes::Bytes;

use super::partition;
use crate::config::Partitioner;
use crate::message::outbox::QuotedBytes;

/// A Kafka record that is ready to be produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub topic: Arc<str>,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    /// The headers in the order in which they are written. A name may repeat.
    pub headers: Vec<Header>,
    /// See [`Record::partition`].
    pub partition_hash: u32,
    /// Milliseconds since 1970. If it is `None`, the record gets the time at which it is sent.
    pub timestamp: Option<NonZeroI64>,
}

/// The numbers of a topic's partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionCounts {
    pub all: u32,
    /// This is lower while added partitions are not accepted.
    pub for_keys: u32,
}

impl Record {
    /// Returns the hash modulo the number of partitions. Only a record that its key has placed has a partition to keep.
    pub fn partition(&self, partitioner: Partitioner, counts: PartitionCounts) -> u32 {
        let follows_key = |key: &Bytes| partition::hash(partitioner, key) == self.partition_hash;
        let stays = counts.for_keys < counts.all && self.key.as_ref().is_some_and(follows_key);
        let count = if stays { counts.for_keys } else { counts.all };
        self.partition_hash % count.max(1)
    }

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

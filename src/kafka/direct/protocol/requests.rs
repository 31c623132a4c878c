//! Encodes requests.

use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut as _;

use super::{Api, PartitionBatch, ProducerId};
use crate::kafka::direct::codec::Codec;

/// Records of more than this size are not copied into the request. Smaller ones are, which saves system calls.
const COPIED_BYTES_MAX: usize = 32 * 1024;
/// The value of `acks` with which a broker waits for all in-sync replicas.
const ALL_REPLICAS: i16 = -1;
/// The length of a null string.
const NULL: i16 = -1;

/// A request that is being encoded. Its body follows from one of the `put_` methods.
pub(in crate::kafka::direct) struct Frame {
    pub version: i16,
    /// The parts that precede `bytes`.
    parts: Vec<Arc<Vec<u8>>>,
    bytes: Vec<u8>,
}

impl Frame {
    pub(crate) fn new(api: Api, version: i16, correlation_id: i32, client_id: &str) -> Frame {
        let mut frame = Frame { version, parts: Vec::new(), bytes: Vec::with_capacity(1024) };
        // `finish` fills in the length.
        frame.bytes.put_u32(0);
        frame.bytes.put_i16(api as i16);
        frame.bytes.put_i16(version);
        frame.bytes.put_i32(correlation_id);
        frame.put_string(client_id);
        frame
    }

    /// Returns the bytes to write, in order.
    pub(crate) fn finish(mut self) -> Vec<Arc<Vec<u8>>> {
        self.parts.push(Arc::new(self.bytes));
        let length = self.parts.iter().map(|part| part.len()).sum::<usize>() - 4;
        Arc::make_mut(&mut self.parts[0])[..4].copy_from_slice(&(length as u32).to_be_bytes());
        self.parts
    }

    pub(crate) fn put_produce(
        &mut self,
        producer: ProducerId,
        batches: &[PartitionBatch],
        codec: Codec,
        timeout: Duration,
    ) {
        // There is no transactional id.
        self.bytes.put_i16(NULL);
        self.bytes.put_i16(ALL_REPLICAS);
        self.bytes.put_i32(i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX));
        let topics = batches.chunk_by(|one, next| one.topic == next.topic);
        self.put_count(topics.clone().count());
        for of_topic in topics {
            self.put_string(&of_topic[0].topic);
            self.put_count(of_topic.len());
            for PartitionBatch { partition, batch, .. } in of_topic {
                let (header, records) = batch.encode(producer, codec);
                self.bytes.put_u32(*partition);
                self.put_count(header.len() + records.len());
                self.bytes.extend_from_slice(&header);
                if records.len() > COPIED_BYTES_MAX {
                    self.parts.extend([Arc::new(std::mem::take(&mut self.bytes)), records]);
                } else {
                    self.bytes.extend_from_slice(&records);
                }
            }
        }
    }

    pub(crate) fn put_metadata(&mut self, topics: &[Arc<str>]) {
        self.put_count(topics.len());
        topics.iter().for_each(|topic| self.put_string(topic));
        // A missing topic is not created.
        self.bytes.put_u8(0);
        if self.version >= 8 {
            // The privileges on the cluster and on the topics are not needed.
            self.bytes.put_bytes(0, 2);
        }
    }

    pub(crate) fn put_init_producer_id(&mut self) {
        // Without a transactional id, the timeout of transactions has no effect.
        self.bytes.put_i16(NULL);
        self.bytes.put_i32(-1);
    }

    pub(crate) fn put_sasl_handshake(&mut self, mechanism: &str) {
        self.put_string(mechanism);
    }

    pub(crate) fn put_sasl_authenticate(&mut self, message: &[u8]) {
        self.put_count(message.len());
        self.bytes.extend_from_slice(message);
    }

    fn put_count(&mut self, count: usize) {
        self.bytes.put_u32(count as u32);
    }

    /// Only a client id can exceed the limit of the protocol. It is then truncated.
    fn put_string(&mut self, text: &str) {
        let length = text.len().min(i16::MAX as usize);
        self.bytes.put_u16(length as u16);
        self.bytes.extend_from_slice(&text.as_bytes()[..length]);
    }
}

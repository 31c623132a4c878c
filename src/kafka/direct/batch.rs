//! Encodes records as a batch in Kafka's format 2, and decodes them again if the batch fails. The batch holds the only
//! copy of its records. This module does no I/O.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};

use super::codec::Codec;
use super::protocol::ProducerId;
use crate::message::router::intern::InternedNames;
use crate::message::router::{Header, Record};

/// The size of a batch without its records.
pub const HEADER_BYTES: usize = 61;
/// The batch's length counts the bytes from this position on.
const LENGTH_ENDS_AT: usize = 12;
/// The checksum covers the bytes that follow it.
const CHECKSUM_AT: std::ops::Range<usize> = 17..21;
/// The most bytes that a record's length, attributes, timestamp and offset can take.
const RECORD_PREFIX_MAX: usize = 5 + 1 + 10 + 5;

/// The records of one batch. A clone shares them.
#[derive(Clone, Debug)]
pub struct RecordBatch {
    /// The sequence number of the first record.
    pub base_sequence: i32,
    count: i32,
    first_timestamp: i64,
    max_timestamp: i64,
    records: Arc<Vec<u8>>,
}

impl RecordBatch {
    pub(super) fn new(base_sequence: i32, first_timestamp: i64) -> RecordBatch {
        let records = Arc::default();
        RecordBatch { base_sequence, count: 0, first_timestamp, max_timestamp: first_timestamp, records }
    }

    pub(super) fn record_count(&self) -> usize {
        self.count as usize
    }

    pub(super) fn push(&mut self, record: &Record, timestamp: i64) {
        let timestamp_delta = timestamp.wrapping_sub(self.first_timestamp);
        let offset_delta = i64::from(self.count);
        let length = 1 + varint_size(timestamp_delta) + varint_size(offset_delta) + contents_size(record);
        let buffer = Arc::make_mut(&mut self.records);
        buffer.reserve(length_size(length) + length);
        put_length(buffer, length);
        // A record's attributes are unused.
        buffer.put_u8(0);
        put_varint(buffer, timestamp_delta);
        put_varint(buffer, offset_delta);
        put_nullable(buffer, record.key.as_deref());
        put_nullable(buffer, record.value.as_deref());
        put_length(buffer, record.headers.len());
        for header in &record.headers {
            put_nullable(buffer, Some(header.name.as_bytes()));
            put_nullable(buffer, header.value.as_deref());
        }
        self.count += 1;
        self.max_timestamp = self.max_timestamp.max(timestamp);
    }

    /// Returns the header and the records as they are sent. The same batch always gives the same bytes.
    pub(super) fn encode(&self, producer: ProducerId, codec: Codec) -> (Vec<u8>, Arc<Vec<u8>>) {
        let (codec, records) = match codec.compress(&self.records) {
            Some(compressed) => (codec, Arc::new(compressed)),
            None => (Codec::None, self.records.clone()),
        };
        let mut header = Vec::with_capacity(HEADER_BYTES);
        // The broker assigns the base offset and the leader's epoch.
        header.put_i64(0);
        header.put_u32((HEADER_BYTES - LENGTH_ENDS_AT + records.len()) as u32);
        header.put_i32(-1);
        // The format's number precedes the checksum, which is filled in last.
        header.put_i8(2);
        header.put_u32(0);
        header.put_i16(codec.attribute());
        header.put_i32(self.count - 1);
        header.put_i64(self.first_timestamp);
        header.put_i64(self.max_timestamp);
        header.put_i64(producer.id);
        header.put_i16(producer.epoch);
        header.put_i32(self.base_sequence);
        header.put_i32(self.count);
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&header[CHECKSUM_AT.end..]), &records);
        header[CHECKSUM_AT].copy_from_slice(&checksum.to_be_bytes());
        (header, records)
    }

    /// Returns copies of the records. They lack their partition hashes and timestamps, which the sink keeps.
    pub fn decode(&self, topic: &Arc<str>) -> Vec<Record> {
        let mut rest = self.records.as_slice();
        let mut names = InternedNames::default();
        let records = (0..self.count).map(|_| take_record(&mut rest, topic, &mut names));
        records.collect::<Option<_>>().expect("a batch contains only records that it has encoded")
    }
}

/// Returns an upper bound of the record's size in a batch.
pub(super) fn size_bound(record: &Record) -> usize {
    RECORD_PREFIX_MAX + contents_size(record)
}

fn contents_size(record: &Record) -> usize {
    let header_size =
        |header: &Header| nullable_size(Some(header.name.as_bytes())) + nullable_size(header.value.as_deref());
    nullable_size(record.key.as_deref())
        + nullable_size(record.value.as_deref())
        + length_size(record.headers.len())
        + record.headers.iter().map(header_size).sum::<usize>()
}

/// Maps small negative numbers to small positive ones.
fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn varint_size(number: i64) -> usize {
    (zigzag(number) | 1).ilog2() as usize / 7 + 1
}

fn length_size(length: usize) -> usize {
    varint_size(length as i64)
}

fn nullable_size(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| length_size(bytes.len()) + bytes.len())
}

fn put_varint(buffer: &mut Vec<u8>, number: i64) {
    let mut rest = zigzag(number);
    while rest >= 0x80 {
        buffer.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    buffer.push(rest as u8);
}

fn put_length(buffer: &mut Vec<u8>, length: usize) {
    put_varint(buffer, length as i64);
}

fn put_nullable(buffer: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(buffer, bytes.map_or(-1, |bytes| bytes.len() as i64));
    buffer.extend_from_slice(bytes.unwrap_or_default());
}

fn take_record(rest: &mut &[u8], topic: &Arc<str>, names: &mut InternedNames) -> Option<Record> {
    let _length = take_varint(rest)?;
    let _attributes = rest.split_off_first()?;
    let _timestamp_delta = take_varint(rest)?;
    let _offset_delta = take_varint(rest)?;
    let key = take_nullable(rest)?.map(Bytes::copy_from_slice);
    let value = take_nullable(rest)?.map(Bytes::copy_from_slice);
    let mut headers = Vec::new();
    for _ in 0..take_varint(rest)? {
        let name = names.intern(std::str::from_utf8(take_nullable(rest)??).ok()?);
        headers.push(Header { name, value: take_nullable(rest)?.map(Bytes::copy_from_slice) });
    }
    Some(Record { topic: topic.clone(), key, value, headers, partition_hash: 0, timestamp: None })
}

fn take_varint(rest: &mut &[u8]) -> Option<i64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((number >> 1).cast_signed() ^ -(number & 1).cast_signed());
        }
    }
    None
}

/// The inner `None` is a null value.
fn take_nullable<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match usize::try_from(take_varint(rest)?) {
        Ok(length) => rest.split_off(..length).map(Some),
        Err(_) => Some(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    fn nullable() -> impl Strategy<Value = Option<Bytes>> {
        option::of(vec(any::<u8>(), 0..200).prop_map(Bytes::from))
    }

    fn record() -> impl Strategy<Value = Record> {
        let header = ("[aä]{0,2}", nullable()).prop_map(|(name, value)| Header { name: name.into(), value });
        (nullable(), nullable(), vec(header, 0..4)).prop_map(|(key, value, headers)| Record {
            topic: "t".into(),
            key,
            value,
            headers,
            partition_hash: 0,
            timestamp: None,
        })
    }

    proptest! {
        #[test]
        fn every_record_returns_from_its_batch_unchanged(records in vec((record(), any::<i64>()), 1..6)) {
            let mut batch = RecordBatch::new(0, records[0].1);
            records.iter().for_each(|(record, timestamp)| batch.push(record, *timestamp));
            let records = Vec::from_iter(records.into_iter().map(|(record, _)| record));
            prop_assert!(batch.records.len() <= records.iter().map(size_bound).sum());
            let mut rest = batch.records.as_slice();
            for _ in &records {
                prop_assert!(take_nullable(&mut rest).flatten().is_some(), "a record begins with its length");
            }
            prop_assert!(rest.is_empty());
            prop_assert_eq!(batch.decode(&"t".into()), records);
        }
    }

    #[test]
    fn a_batch_is_compressed_only_if_that_makes_it_smaller() {
        for name in ["gzip", "snappy", "lz4", "zstd"] {
            let codec = Codec::new(name, None);
            for (value, attribute) in [(vec![7], 0), (vec![7; 1000], codec.attribute())] {
                let value = Some(value.into());
                let record =
                    Record { topic: "t".into(), key: None, value, headers: vec![], partition_hash: 0, timestamp: None };
                let mut batch = RecordBatch::new(0, 1);
                batch.push(&record, 1);
                let (header, records) = batch.encode(ProducerId { id: 1, epoch: 0 }, codec);
                assert_eq!(header.len(), HEADER_BYTES);
                assert_eq!(header[CHECKSUM_AT.end..][..2], attribute.to_be_bytes(), "{name}");
                assert!(records.len() <= batch.records.len());
            }
        }
    }
}

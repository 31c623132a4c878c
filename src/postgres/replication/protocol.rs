//! Encodes and decodes the frames of the streaming replication protocol, and the messages that carry them. This module
//! performs no I/O, trusts no length or count from the wire, and never panics on input.
//!
//! ```text
//!  message  = tag (1 byte), length (4 bytes, counts itself), body
//!  CopyData = message 'd' whose body is XLogData ('w') or PrimaryKeepalive ('k'); from us StandbyStatusUpdate ('r')
//! ```

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::pgoutput::Value;
use crate::units::Lsn;

/// The first version of Postgres that can synchronize slots to standbys.
const FAILOVER_SLOTS: u32 = 170_000;

/// The maximum size of a message. Postgres builds no message above 1 GiB, so a longer one means that the peer is not
/// Postgres or the stream is corrupt.
pub const MESSAGE_BYTES_MAX: usize = (1 << 30) + 1024;

/// The size of a message header, which consists of the tag and the length.
const HEADER_BYTES: usize = 5;

/// The offset from the Unix epoch to 2000-01-01, from which Postgres counts its timestamps.
const POSTGRES_EPOCH: Duration = Duration::from_secs(946_684_800);

/// A frame that the server sends inside CopyData.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// One `pgoutput` message.
    XLogData {
        /// The position of the change. A row's position lies inside its transaction and must never be confirmed.
        start: Lsn,
        wal_end: Lsn,
        /// The server's clock when it sent the frame.
        sent: SystemTime,
        data: Bytes,
    },
    /// The server is alive, and has nothing unsent before `wal_end`.
    PrimaryKeepalive { wal_end: Lsn, sent: SystemTime, reply_requested: bool },
}

impl Frame {
    /// Returns the furthest position in the frame, which status updates report as written.
    pub fn received(&self) -> Lsn {
        match self {
            Frame::XLogData { start, wal_end, .. } => (*start).max(*wal_end),
            Frame::PrimaryKeepalive { wal_end, .. } => *wal_end,
        }
    }

    /// Reads the body of a CopyData message.
    pub fn parse(mut body: Bytes) -> Result<Frame, ProtocolError> {
        let tag = body.try_get_u8().map_err(|_| ProtocolError::Truncated("CopyData"))?;
        match tag {
            b'w' => {
                let short = |_| ProtocolError::Truncated("XLogData");
                let start = Lsn(body.try_get_u64().map_err(short)?);
                let wal_end = Lsn(body.try_get_u64().map_err(short)?);
                let sent = system_time(body.try_get_i64().map_err(short)?);
                Ok(Frame::XLogData { start, wal_end, sent, data: body })
            }
            b'k' => {
                let short = |_| ProtocolError::Truncated("PrimaryKeepalive");
                let wal_end = Lsn(body.try_get_u64().map_err(short)?);
                let sent = system_time(body.try_get_i64().map_err(short)?);
                let reply_requested = body.try_get_u8().map_err(short)? != 0;
                Ok(Frame::PrimaryKeepalive { wal_end, sent, reply_requested })
            }
            tag => Err(ProtocolError::UnknownFrame(tag)),
        }
    }
}

/// A report of the client's progress to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StandbyStatusUpdate {
    /// The received position, which the server only shows in `pg_stat_replication`.
    pub write: Lsn,
    /// The confirmed position. The server may discard everything before it.
    pub flush: Lsn,
    /// The applied position, which `remote_apply` waits for. walpost sets it to `flush`.
    pub apply: Lsn,
    pub sent: SystemTime,
    /// Whether the server should respond with a keepalive immediately. This is used to detect a dead peer.
    pub reply_requested: bool,
}

impl StandbyStatusUpdate {
    /// Creates an update that reports `write` as received and `confirmed` as flushed and applied.
    pub fn new(write: Lsn, confirmed: Lsn) -> Self {
        // A restarted server may not have sent the confirmed position, but `write` must never be less than `flush`.
        let write = write.max(confirmed);
        Self { write, flush: confirmed, apply: confirmed, sent: SystemTime::now(), reply_requested: false }
    }

    /// Removes the flushed position. The slot keeps its previous one, and Postgres does not count a walsender as a
    /// synchronous standby if its latest update has none.
    pub fn without_flush(self) -> Self {
        Self { flush: Lsn::INVALID, apply: Lsn::INVALID, reply_requested: false, ..self }
    }

    /// Appends the whole message, CopyData header included.
    pub fn encode(&self, out: &mut BytesMut) {
        const BODY_BYTES: u32 = 1 + 8 + 8 + 8 + 8 + 1;
        out.reserve(1 + 4 + BODY_BYTES as usize);
        out.put_u8(b'd');
        out.put_u32(4 + BODY_BYTES);
        out.put_u8(b'r');
        out.put_u64(self.write.0);
        out.put_u64(self.flush.0);
        out.put_u64(self.apply.0);
        out.put_i64(postgres_micros(self.sent));
        out.put_u8(self.reply_requested.into());
    }
}

/// A message from the server whose body has not been parsed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawBackendMessage {
    pub tag: u8,
    pub body: Bytes,
}

/// Returns the size of the first message in `buffer`, including its header, or None if the header is incomplete.
pub fn message_bytes(buffer: &[u8], max: usize) -> Result<Option<usize>, ProtocolError> {
    let mut header = buffer;
    let (Ok(tag), Ok(length)) = (header.try_get_u8(), header.try_get_u32()) else { return Ok(None) };
    let length = length as usize;
    if length < 4 || length >= max {
        return Err(ProtocolError::Length { tag, length, max });
    }
    Ok(Some(1 + length))
}

/// Removes the first message from `buffer` without copying it. Returns None if the message is incomplete.
pub fn take_message(buffer: &mut BytesMut, max: usize) -> Result<Option<RawBackendMessage>, ProtocolError> {
    match message_bytes(buffer, max)? {
        Some(total) if buffer.len() >= total => {
            let mut body = buffer.split_to(total).freeze();
            let tag = body.first().copied().unwrap_or_default();
            body.advance(HEADER_BYTES);
            Ok(Some(RawBackendMessage { tag, body }))
        }
        _ => Ok(None),
    }
}

/// Reads a null-terminated string. Invalid UTF-8 is replaced, because the server may send an error before the encoding
/// is set.
pub fn take_text(body: &mut &[u8]) -> Result<String, ProtocolError> {
    let end = body.iter().position(|byte| *byte == 0).ok_or(ProtocolError::Truncated("text"))?;
    let (text, rest) = body.split_at(end);
    *body = rest.get(1..).unwrap_or_default();
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Reads a DataRow in text format, as simple queries return it.
pub fn data_row(body: &[u8]) -> Result<Vec<Option<String>>, ProtocolError> {
    let text = |value| match value {
        Value::Null => None,
        Value::Text(range) => body.get(range).map(|text| String::from_utf8_lossy(text).into_owned()),
    };
    Ok(data_row_values(body)?.into_iter().map(text).collect())
}

/// Locates the values of a DataRow without copying them.
pub fn data_row_values(body: &[u8]) -> Result<Vec<Value>, ProtocolError> {
    let short = |_| ProtocolError::Truncated("DataRow");
    let mut rest = body;
    let count = rest.try_get_u16().map_err(short)?;
    // A value takes at least 4 bytes, so the size of the message limits the allocation even if the count is wrong.
    let mut values = Vec::with_capacity(usize::from(count).min(rest.len() / 4));
    for _ in 0..count {
        let length = rest.try_get_i32().map_err(short)?;
        let Ok(length) = usize::try_from(length) else {
            values.push(Value::Null);
            continue;
        };
        let start = body.len() - rest.len();
        (_, rest) = rest.split_at_checked(length).ok_or(ProtocolError::Truncated("DataRow"))?;
        values.push(Value::Text(start..start + length));
    }
    Ok(values)
}

/// Quotes an SQL identifier.
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The optional features of `pgoutput` that a stream uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct PgoutputOptions {
    /// The server also sends logical decoding messages.
    pub messages: bool,
    /// The server sends large transactions before they end, which requires protocol version 2.
    pub streaming: bool,
}

/// Builds the START_REPLICATION command for one slot. The server sends a row once if any of the publications has it.
///
/// `publication_names` is a list of identifiers inside a string literal, so each name is quoted twice.
pub fn start_replication(slot: &str, publications: &[&str], at: Lsn, options: PgoutputOptions) -> String {
    let names: Vec<String> = publications.iter().map(|name| quote_identifier(name)).collect();
    format!(
        "START_REPLICATION SLOT {} LOGICAL {at} ({}, publication_names '{}'{})",
        quote_identifier(slot),
        if options.streaming { "proto_version '2', streaming 'on'" } else { "proto_version '1'" },
        names.join(",").replace('\'', "''"),
        if options.messages { ", messages 'true'" } else { "" },
    )
}

/// Builds the command that creates a temporary pgoutput slot, which the server drops when the connection ends.
pub fn create_temporary_slot(slot: &str) -> String {
    format!("CREATE_REPLICATION_SLOT {} TEMPORARY LOGICAL pgoutput NOEXPORT_SNAPSHOT", quote_identifier(slot))
}

/// Builds the command that creates a pgoutput slot and uses its snapshot for the current transaction. That transaction
/// then sees exactly what was committed before the slot's consistent point. `version` is the server's version.
pub fn create_slot_with_snapshot(slot: &str, version: u32) -> String {
    let options = if version >= FAILOVER_SLOTS { "(SNAPSHOT 'use', FAILOVER)" } else { "USE_SNAPSHOT" };
    format!("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput {options}", quote_identifier(slot))
}

/// Like [`create_slot_with_snapshot`], but the server drops the slot when the connection ends.
pub fn create_temporary_slot_with_snapshot(slot: &str) -> String {
    format!("CREATE_REPLICATION_SLOT {} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT", quote_identifier(slot))
}

/// Builds the command that enables failover for a slot on PostgreSQL 17 or later. It fails while the slot is in use.
pub fn mark_for_failover(slot: &str) -> String {
    format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", quote_identifier(slot))
}

/// Converts a Postgres timestamp, which counts microseconds since 2000-01-01. A value that is out of range becomes the
/// epoch.
pub fn system_time(micros: i64) -> SystemTime {
    let epoch = UNIX_EPOCH + POSTGRES_EPOCH;
    let distance = Duration::from_micros(micros.unsigned_abs());
    let time = if micros < 0 { epoch.checked_sub(distance) } else { epoch.checked_add(distance) };
    time.unwrap_or(epoch)
}

fn postgres_micros(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH + POSTGRES_EPOCH) {
        Ok(after) => i64::try_from(after.as_micros()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_micros()).map_or(i64::MIN, |micros| -micros),
    }
}

/// The server's bytes violate the protocol, so the peer is not Postgres or the stream is corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("a {0} message ends too early")]
    Truncated(&'static str),
    #[error("message {:?} claims a length of {length} bytes; the limit is {max}", char::from(*.tag))]
    Length { tag: u8, length: usize, max: usize },
    #[error("unknown replication frame {:?}", char::from(*.0))]
    UnknownFrame(u8),
    #[error("unexpected message {:?} {during}", char::from(*.tag))]
    Unexpected { tag: u8, during: &'static str },
    #[error("{0}")]
    Other(String),
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn copy_data(body: &[u8]) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u8(b'd');
        out.put_u32(4 + body.len() as u32);
        out.put_slice(body);
        out
    }

    #[test]
    fn an_xlogdata_frame_is_read_without_copying() {
        let mut body = vec![b'w'];
        body.extend(0x16_B374_D848_u64.to_be_bytes());
        body.extend(0x16_B374_D900_u64.to_be_bytes());
        body.extend(1_000_000_i64.to_be_bytes());
        body.extend(b"Irow");
        let mut buffer = copy_data(&body);
        let lies_at = buffer.as_ptr();
        let message = take_message(&mut buffer, MESSAGE_BYTES_MAX).unwrap().unwrap();
        assert_eq!((message.tag, buffer.len()), (b'd', 0));
        let frame = Frame::parse(message.body).unwrap();
        assert_eq!(frame.received(), Lsn(0x16_B374_D900));
        let Frame::XLogData { start, sent, data, .. } = frame else { panic!("{frame:?}") };
        assert_eq!((start, &data[..]), (Lsn(0x16_B374_D848), &b"Irow"[..]));
        assert_eq!(sent, UNIX_EPOCH + POSTGRES_EPOCH + Duration::from_secs(1));
        assert_eq!(data.as_ptr(), lies_at.wrapping_add(5 + 25));
    }

    #[test]
    fn a_keepalive_tells_whether_it_wants_an_answer() {
        for asked in [false, true] {
            let mut body = vec![b'k'];
            body.extend(77_u64.to_be_bytes());
            body.extend(0_i64.to_be_bytes());
            body.push(asked.into());
            let frame = Frame::parse(body.into()).unwrap();
            let expected =
                Frame::PrimaryKeepalive { wal_end: Lsn(77), sent: UNIX_EPOCH + POSTGRES_EPOCH, reply_requested: asked };
            assert_eq!(frame, expected);
        }
    }

    #[test]
    fn a_status_update_has_the_layout_that_the_server_reads() {
        let update = StandbyStatusUpdate {
            write: Lsn(3),
            flush: Lsn(2),
            apply: Lsn(1),
            sent: UNIX_EPOCH + POSTGRES_EPOCH + Duration::from_micros(5),
            reply_requested: true,
        };
        let mut out = BytesMut::new();
        update.encode(&mut out);
        let mut expected = vec![b'd', 0, 0, 0, 38, b'r'];
        for number in [3_u64, 2, 1, 5] {
            expected.extend(number.to_be_bytes());
        }
        expected.push(1);
        assert_eq!(out, expected);
    }

    #[test]
    fn what_is_confirmed_is_never_ahead_of_what_is_written() {
        let update = StandbyStatusUpdate::new(Lsn(5), Lsn(9));
        assert_eq!((update.write, update.flush, update.apply), (Lsn(9), Lsn(9), Lsn(9)));
    }

    #[test]
    fn a_message_waits_for_its_last_byte() {
        let whole = copy_data(b"k123");
        for cut in 0..whole.len() {
            let mut part = BytesMut::from(&whole[..cut]);
            assert_eq!(take_message(&mut part, MESSAGE_BYTES_MAX), Ok(None), "{cut}");
            assert_eq!(part.len(), cut);
        }
    }

    #[test]
    fn an_impossible_length_is_an_error() {
        for length in [0_u32, 3, 0x4000_0500, u32::MAX] {
            let mut header = vec![b'd'];
            header.extend(length.to_be_bytes());
            assert!(message_bytes(&header, MESSAGE_BYTES_MAX).is_err(), "{length}");
        }
        assert_eq!(
            message_bytes(b"HTTP/1.1 400", 1 << 20).unwrap_err().to_string(),
            "message 'H' claims a length of 1414811695 bytes; the limit is 1048576"
        );
    }

    #[test]
    fn odd_names_stay_inside_their_quotes() {
        assert_eq!(
            start_replication("walpost", &["O'Brien \"x\", y"], Lsn(0x16_B374_D848), PgoutputOptions::default()),
            "START_REPLICATION SLOT \"walpost\" LOGICAL 16/B374D848 \
             (proto_version '1', publication_names '\"O''Brien \"\"x\"\", y\"')"
        );
        let command = start_replication("a", &["b"], Lsn::INVALID, PgoutputOptions { messages: true, streaming: true });
        assert!(command.ends_with("(proto_version '2', streaming 'on', publication_names '\"b\"', messages 'true')"));
    }

    #[test]
    fn a_slot_is_copied_to_standbys_where_the_version_can() {
        assert_eq!(
            create_slot_with_snapshot("relay_1", 160_000),
            "CREATE_REPLICATION_SLOT \"relay_1\" LOGICAL pgoutput USE_SNAPSHOT"
        );
        assert!(create_slot_with_snapshot("relay_1", 170_000).ends_with("(SNAPSHOT 'use', FAILOVER)"));
    }

    #[test]
    fn a_row_knows_null_from_empty() {
        let mut body = 3_u16.to_be_bytes().to_vec();
        body.extend((-1_i32).to_be_bytes());
        body.extend(0_i32.to_be_bytes());
        body.extend(2_i32.to_be_bytes());
        body.extend(b"hi");
        assert_eq!(data_row(&body).unwrap(), [None, Some(String::new()), Some("hi".to_owned())]);
        assert!(data_row(&body[..body.len() - 1]).is_err());
        assert_eq!(data_row_values(&body).unwrap(), [Value::Null, Value::Text(10..10), Value::Text(14..16)]);
        assert!(data_row_values(&body[..body.len() - 1]).is_err());
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_parsers_panic(bytes: Vec<u8>) {
            let _ = Frame::parse(bytes.clone().into());
            let _ = data_row(&bytes);
            let _ = data_row_values(&bytes);
            let _ = take_text(&mut &bytes[..]);
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(message)) = take_message(&mut buffer, MESSAGE_BYTES_MAX) {
                let _ = Frame::parse(message.body);
            }
        }

        #[test]
        fn messages_come_out_as_they_went_in_however_they_are_cut(
            bodies in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..40), 0..8),
            step in 1_usize..50,
        ) {
            let wire: Vec<u8> = bodies.iter().flat_map(|body| copy_data(body).to_vec()).collect();
            let mut buffer = BytesMut::new();
            let mut seen = Vec::new();
            for chunk in wire.chunks(step) {
                buffer.extend_from_slice(chunk);
                while let Some(message) = take_message(&mut buffer, MESSAGE_BYTES_MAX).unwrap() {
                    seen.push(message.body.to_vec());
                }
            }
            prop_assert_eq!(seen, bodies);
        }

        #[test]
        fn times_read_back(micros in -900_000_000_000_000_i64..4_000_000_000_000_000) {
            prop_assert_eq!(postgres_micros(system_time(micros)), micros);
        }

        #[test]
        fn no_time_is_too_odd(micros: i64) {
            let _ = system_time(micros);
        }
    }
}

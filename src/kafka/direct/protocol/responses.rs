//! Parses responses. Each parser returns `None` for a malformed one, and never panics. No count in a response reserves
//! memory, so the result is at most a small multiple of the response's size.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Buf as _;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::types::RDKafkaRespErr;

use super::{BatchResult, Metadata, ProduceResponse, ProducerId, TopicMetadata};

/// A broker's message is shortened to this length, because every record of a batch may get a copy.
const MESSAGE_CHARS_MAX: usize = 500;

/// The unread part of a response, and the version of its request.
pub(in crate::kafka::direct) struct Reader<'a> {
    rest: &'a [u8],
    version: i16,
}

/// The versions that a broker accepts, by the key of the request.
pub(in crate::kafka::direct) type ApiVersions = Vec<(i16, RangeInclusive<i16>)>;

/// A broker's step in a SASL exchange.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::kafka::direct) struct SaslStep {
    pub code: Code,
    pub message: Option<String>,
    pub challenge: Vec<u8>,
    /// The broker closes the connection at the first request after this time.
    pub session_lifetime: Option<Duration>,
}

impl<'a> Reader<'a> {
    /// Returns `None` if the response belongs to another request.
    pub(crate) fn new(response: &'a [u8], version: i16, correlation_id: i32) -> Option<Reader<'a>> {
        let mut reader = Reader { rest: response, version };
        (reader.i32()? == correlation_id).then_some(reader)
    }

    pub(crate) fn produce(&mut self) -> Option<ProduceResponse> {
        let topics = self.array(|reader| Some((reader.string()?, reader.array(Reader::batch_result)?)))?;
        Some(ProduceResponse { topics, throttle_ms: self.i32()? })
    }

    fn batch_result(&mut self) -> Option<BatchResult> {
        let (partition, code, offset) = (self.i32()?, self.code()?, self.i64()?);
        let _append_time = self.i64()?;
        if self.version >= 5 {
            let _start_offset = self.i64()?;
        }
        let mut result = BatchResult { partition, code, offset, culprits: Vec::new(), message: None };
        if self.version >= 8 {
            result.culprits = self.array(|reader| Some((reader.i32()?, reader.message()?)))?;
            result.message = self.message()?;
        }
        Some(result)
    }

    pub(crate) fn metadata(&mut self) -> Option<Metadata> {
        let _throttle_ms = self.i32()?;
        let brokers = self.array(Reader::broker)?;
        let cluster_id = self.string()?;
        let _controller = self.i32()?;
        Some(Metadata { cluster_id, brokers, topics: self.array(Reader::topic)? })
    }

    fn broker(&mut self) -> Option<(i32, String)> {
        let (id, host, port) = (self.i32()?, self.string()?, self.i32()?);
        let _rack = self.string()?;
        Some((id, if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }))
    }

    fn topic(&mut self) -> Option<TopicMetadata> {
        let (code, name) = (self.code()?, self.string()?);
        let _is_internal = self.take(1)?;
        let leaders = self.array(Reader::leader)?;
        if self.version >= 8 {
            let _privileges = self.i32()?;
        }
        Some(TopicMetadata { name, code, leaders })
    }

    fn leader(&mut self) -> Option<(i32, i32)> {
        // The error of a partition that has a leader concerns only its other replicas.
        let _code = self.code()?;
        let (partition, leader) = (self.i32()?, self.i32()?);
        if self.version >= 7 {
            let _leader_epoch = self.i32()?;
        }
        let _replicas = self.array(|reader| reader.i32().map(drop))?;
        let _in_sync = self.array(|reader| reader.i32().map(drop))?;
        if self.version >= 5 {
            let _offline = self.array(|reader| reader.i32().map(drop))?;
        }
        Some((partition, leader))
    }

    pub(crate) fn producer_id(&mut self) -> Option<Result<ProducerId, Code>> {
        let _throttle_ms = self.i32()?;
        let (code, id, epoch) = (self.code()?, self.i64()?, self.i16()?);
        match code {
            // A negative id would turn the broker's check for duplicates off.
            Code::NoError => (id >= 0 && epoch >= 0).then_some(Ok(ProducerId { id, epoch })),
            _ => Some(Err(code)),
        }
    }

    pub(crate) fn api_versions(&mut self) -> Option<ApiVersions> {
        // A broker lists its versions even if it reports an error.
        let _code = self.code()?;
        self.array(|reader| Some((reader.i16()?, reader.i16()?..=reader.i16()?)))
    }

    /// Returns the error, and the mechanisms that the broker offers.
    pub(crate) fn sasl_handshake(&mut self) -> Option<(Code, Vec<String>)> {
        Some((self.code()?, self.array(|reader| reader.message().map(Option::unwrap_or_default))?))
    }

    pub(crate) fn sasl_step(&mut self) -> Option<SaslStep> {
        let (code, message) = (self.code()?, self.message()?);
        let length = usize::try_from(self.i32()?).unwrap_or(0);
        let challenge = self.take(length)?.to_vec();
        let lifetime_ms = if self.version >= 1 { self.i64()? } else { 0 };
        let session_lifetime = (lifetime_ms > 0).then(|| Duration::from_millis(lifetime_ms.cast_unsigned()));
        Some(SaslStep { code, message, challenge, session_lifetime })
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..length)
    }

    fn i16(&mut self) -> Option<i16> {
        self.rest.try_get_i16().ok()
    }

    fn i32(&mut self) -> Option<i32> {
        self.rest.try_get_i32().ok()
    }

    fn i64(&mut self) -> Option<i64> {
        self.rest.try_get_i64().ok()
    }

    /// Codes below -1 belong to librdkafka itself, and must not be taken from a broker.
    fn code(&mut self) -> Option<Code> {
        let number = i32::from(self.i16()?).max(-1);
        Some(RDKafkaRespErr::try_from(number).map_or(Code::Unknown, Code::from))
    }

    /// A null string becomes an empty one.
    fn string(&mut self) -> Option<String> {
        let length = usize::try_from(self.i16()?).unwrap_or(0);
        Some(String::from_utf8_lossy(self.take(length)?).into_owned())
    }

    /// Reads a text that is shown to the user. The inner `None` means that it is null or empty.
    fn message(&mut self) -> Option<Option<String>> {
        let printable = |character: char| if character.is_control() { ' ' } else { character };
        let text: String = self.string()?.chars().take(MESSAGE_CHARS_MAX).map(printable).collect();
        Some(Some(text).filter(|text| !text.is_empty()))
    }

    /// Every element takes at least one byte, so the loop ends with the response. A null array becomes an empty one.
    fn array<T>(&mut self, mut element: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut elements = Vec::new();
        for _ in 0..self.i32()? {
            elements.push(element(self)?);
        }
        Some(elements)
    }
}

#[cfg(test)]
mod tests;
